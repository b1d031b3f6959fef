//! How guests read the virtual clock.
//!
//! Programs read clocks through the vDSO, without a system call, and do so too often to be stopped each
//! time. So each guest's vDSO is patched. Its clocks take the time from the base of the segment
//! GS, which programs do not use: the scheduler sets that register before a thread runs, and reads it at
//! the next stop. Its `getcpu`, which RocksDB calls for every statistic, has a fixed answer.

#![allow(unsafe_code, reason = "it has machine code, and looks up symbols")]

use std::{
    arch::global_asm,
    ffi::{CStr, c_void},
    ops::Range,
    time::Duration,
};

use crate::{
    error::{Error, Result},
    tracee::{Tracee, int},
};

/// The base of a segment must be an address of user space, so it holds 2^47 ns.
pub(crate) const END: Duration = Duration::from_secs(36 * 3600);
/// What a correct wall clock shows at the start: 2027-01-15 08:00 UTC.
pub(crate) const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// Each reading advances the clock, so that a loop that only watches the clock ends.
const READING_NANOS: u64 = 20;
/// The room at the end of the vDSO, where it has only section headers or padding.
const CODE_BYTES: usize = 256;
/// The code begins with the wall clock's offset, which these entries follow at this distance.
const ENTRY_BYTES: u64 = 16;
const FUNCTIONS: [&CStr; 5] = [
    c"__vdso_gettimeofday",
    c"__vdso_time",
    c"__vdso_getcpu",
    c"__vdso_getrandom",
    c"__vdso_clock_gettime",
];
/// `HWCAP2_FSGSBASE`: programs may read and write the bases of segments.
const HAS_SEGMENT_BASES: u64 = 1 << 1;

global_asm!(
    ".pushsection .rodata",
    ".balign {code_bytes}",
    ".globl TOMBOLO_VDSO_CODE",
    "TOMBOLO_VDSO_CODE:",
    "2: .quad 0",
    // The gate, for calls that the scheduler injects.
    "   syscall",
    ".balign {entry_bytes}",
    "   mov rsi, rdi",
    "   xor eax, eax",
    "   test rdi, rdi",
    "   jnz 8f",
    "   ret",
    // `time` keeps a `timespec` on the stack.
    ".balign {entry_bytes}",
    "   push rdi",
    "   push rdi",
    "   push rdi",
    "   mov rsi, rsp",
    "   jmp 9f",
    ".balign {entry_bytes}",
    "   jmp 5f",
    // The C library then makes the system call `getrandom`.
    ".balign {entry_bytes}",
    "   mov rax, -{enosys}",
    "   ret",
    ".balign {entry_bytes}",
    "7: rdgsbase rax",
    "   add rax, {reading}",
    "   wrgsbase rax",
    "   cmp edi, {realtime}",
    "   je 3f",
    "   cmp edi, {coarse}",
    "   jne 4f",
    "3: add rax, qword ptr [rip + 2b]",
    "4: xor edx, edx",
    "   mov ecx, 1000000000",
    "   div rcx",
    "   mov [rsi], rax",
    "   mov [rsi + 8], rdx",
    "   xor eax, eax",
    "   ret",
    // Processor 0, in NUMA node 0.
    "5: xor eax, eax",
    ".irp result, rdi, rsi",
    "   test \\result, \\result",
    "   jz 6f",
    "   mov [\\result], eax",
    "6:",
    ".endr",
    "   ret",
    // The rest of `gettimeofday`.
    "8: xor edi, edi",
    "   call 7b",
    "   xchg eax, edx",
    "   mov ecx, 1000",
    "   div ecx",
    "   mov [rsi + 8], rax",
    "   xor eax, eax",
    "   ret",
    // The rest of `time`.
    "9: xor edi, edi",
    "   call 7b",
    "   pop rax",
    "   pop rdi",
    "   pop rdi",
    "   test rdi, rdi",
    "   jz 6f",
    "   mov [rdi], rax",
    "6: ret",
    ".balign {code_bytes}",
    ".popsection",
    code_bytes = const CODE_BYTES,
    entry_bytes = const ENTRY_BYTES,
    enosys = const libc::ENOSYS,
    reading = const READING_NANOS,
    realtime = const libc::CLOCK_REALTIME,
    coarse = const libc::CLOCK_REALTIME_COARSE,
);

unsafe extern "C" {
    safe static TOMBOLO_VDSO_CODE: [u8; CODE_BYTES];
}

/// Whether a clock shows the date. All others count from the start of the world.
pub(crate) const fn is_wall_clock(id: u64) -> bool {
    matches!(int(id), libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE)
}

pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The layout of this kernel's vDSO, which is the same in all processes.
pub(crate) struct Vdso {
    /// The offset of each of [`FUNCTIONS`] that it has.
    functions: [Option<u64>; FUNCTIONS.len()],
}

/// The address of the code in a patched vDSO.
#[derive(Clone, Copy)]
pub(crate) struct Patch(u64);

impl Vdso {
    pub(crate) fn inspect() -> Result<Self> {
        // SAFETY: these calls only read tables that the kernel and the loader have made.
        let (start, features, library) = unsafe {
            let library = libc::dlopen(c"linux-vdso.so.1".as_ptr(), libc::RTLD_LAZY);
            (libc::getauxval(libc::AT_SYSINFO_EHDR), libc::getauxval(libc::AT_HWCAP2), library)
        };
        if library.is_null() || features & HAS_SEGMENT_BASES == 0 {
            return Err(Error::Unavailable("it needs Linux 5.9 with a vDSO and FSGSBASE".into()));
        }
        // SAFETY: the handle is valid, and the names end with a zero.
        let find = |name: &CStr| -> *mut c_void { unsafe { libc::dlsym(library, name.as_ptr()) } };
        Ok(Self { functions: FUNCTIONS.map(|it| (find(it).addr() as u64).checked_sub(start)) })
    }

    /// Patches a program before its first instruction.
    pub(crate) fn patch(&self, tracee: &Tracee, wall_clock_start: Duration) -> Result<Patch> {
        let Some(Range { start, end }) = tracee.mapping("[vdso]")? else {
            return Err(Error::Unavailable("a program has no vDSO".into()));
        };
        let code = end - CODE_BYTES as u64;
        tracee.patch(code, &TOMBOLO_VDSO_CODE)?;
        for (index, offset) in (1..).zip(self.functions) {
            let Some(function) = offset.map(|it| start + it) else { continue };
            // `jmp`, relative to the end of its five bytes.
            let distance = int(code + index * ENTRY_BYTES - (function + 5));
            tracee.patch(function, &[&[0xe9], &distance.to_le_bytes()[..]].concat())?;
        }
        Patch(code).set_wall_clock(tracee, wall_clock_start).map(|()| Patch(code))
    }
}

impl Patch {
    /// The address of an instruction `syscall`.
    pub(crate) const fn gate(self) -> u64 {
        self.0 + 8
    }

    /// Sets what the wall clock would have shown at the start of the world.
    pub(crate) fn set_wall_clock(self, tracee: &Tracee, start: Duration) -> Result<()> {
        Ok(tracee.patch(self.0, &nanos(start).to_ne_bytes())?)
    }
}
