//! Makes `std::random_device` of the C++ library ask the kernel, and so the seed.
//!
//! It would use the instruction `rdseed`, which cannot be trapped. RocksDB takes the ids of its files from
//! there, and those decide which blocks its cache keeps.

#![allow(unsafe_code, reason = "it looks up a symbol")]

use std::{ffi::CStr, fs, mem::MaybeUninit};

use crate::{error::Result, tracee::Tracee};

const LIBRARY: &CStr = c"libstdc++.so.6";
/// `std::random_device::_M_getval()`.
const FUNCTION: &CStr = c"_ZNSt13random_device9_M_getvalEv";
#[rustfmt::skip]
const CODE: &[u8] = &[
    0x50,                   // push rax
    0x48, 0x89, 0xe7,       // mov rdi, rsp
    0xbe, 4, 0, 0, 0,       // mov esi, 4
    0x31, 0xd2,             // xor edx, edx
    0xb8, 0x3e, 0x01, 0, 0, // mov eax, SYS_getrandom
    0x0f, 0x05,             // syscall
    0x58,                   // pop rax
    0xc3,                   // ret
];

/// The function in this machine's library.
pub(crate) struct RandomDevice {
    library: String,
    offset: u64,
}

impl RandomDevice {
    /// `None` if the machine has no such library.
    pub(crate) fn find() -> Option<Self> {
        let mut place = MaybeUninit::<libc::Dl_info>::uninit();
        // SAFETY: the names end with a zero, and `dladdr` fills in the place unless it returns 0.
        let (function, start, path) = unsafe {
            let library = libc::dlopen(LIBRARY.as_ptr(), libc::RTLD_LAZY).as_mut()?;
            let function = libc::dlsym(library, FUNCTION.as_ptr());
            let place =
                (libc::dladdr(function, place.as_mut_ptr()) != 0).then(|| place.assume_init())?;
            (function, place.dli_fbase, CStr::from_ptr(place.dli_fname))
        };
        let library = fs::canonicalize(path.to_str().ok()?).ok()?.to_str()?.to_owned();
        Some(Self { library, offset: (function.addr() - start.addr()) as u64 })
    }

    /// Patches a program that has loaded the library.
    pub(crate) fn patch(&self, tracee: &Tracee) -> Result<()> {
        if let Some(mapping) = tracee.mapping(&self.library)? {
            tracee.patch(mapping.start + self.offset, CODE)?;
        }
        Ok(())
    }
}
