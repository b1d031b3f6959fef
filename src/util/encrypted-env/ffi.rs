//! The functions that `shim.cc` calls.
//!
//! The shim passes only pointers that it got from here and has not released, C strings, and buffers that
//! are not empty. No panic reaches C++, and these functions call no C++ that could throw.

#![expect(unsafe_code, reason = "C++ calls these functions")]

use std::{
    ffi::{CStr, OsStr, c_char, c_int, c_void},
    fs, io,
    os::unix::ffi::OsStrExt as _,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    slice,
    sync::Arc,
};

use librocksdb_sys::rocksdb_env_t;
use rocksdb::Env;

use crate::{
    EncryptedFiles,
    open_file::{OpenFile, content_bytes},
};

const DAMAGED: c_int = -1;

type Name = *const c_char;

/// `TomboloCalls` of the shim, in the same order.
#[repr(C)]
struct Calls {
    release: unsafe extern "C" fn(*const EncryptedFiles),
    open: unsafe extern "C" fn(&EncryptedFiles, Name, bool, &mut *const OpenFile) -> c_int,
    size_of: unsafe extern "C" fn(Name, &mut u64) -> c_int,
    rename: unsafe extern "C" fn(&EncryptedFiles, Name, Name) -> c_int,
    link: unsafe extern "C" fn(&EncryptedFiles, Name, Name) -> c_int,
    remove: unsafe extern "C" fn(&EncryptedFiles, Name) -> c_int,
    close: unsafe extern "C" fn(*const OpenFile),
    size: unsafe extern "C" fn(&OpenFile, *mut u64) -> c_int,
    read: unsafe extern "C" fn(&OpenFile, u64, *mut u8, usize, &mut usize) -> c_int,
    append: unsafe extern "C" fn(&OpenFile, *const u8, usize) -> c_int,
    sync: extern "C" fn(&OpenFile) -> c_int,
    start_read: extern "C" fn(&OpenFile, u64, u64) -> c_int,
    start_sync: extern "C" fn(&OpenFile, u64, u64) -> c_int,
}

static CALLS: Calls = Calls {
    release,
    open,
    size_of,
    rename,
    link,
    remove,
    close: release,
    size,
    read,
    append,
    sync,
    start_read,
    start_sync,
};

unsafe extern "C" {
    fn tombolo_encrypted_env(calls: *const c_void, files: *const c_void) -> *mut rocksdb_env_t;
    fn tombolo_cached_env() -> *mut rocksdb_env_t;
}

/// Returns an `Env` for plain files that leaves what it writes in the page cache. With the default one, a
/// [`TableWriter`](crate::TableWriter) evicts its file, and the bindings cannot turn that off.
pub fn cached_env() -> Env {
    // SAFETY: the shim returns a new object, which it has allocated as `rocksdb_env_destroy` expects.
    unsafe { Env::from_raw(tombolo_cached_env()) }
}

impl EncryptedFiles {
    /// Returns an `Env` that uses these files. It refuses to create `LOG`, so the options need a logger.
    pub fn env(self: &Arc<Self>) -> Env {
        let files = Arc::into_raw(Arc::clone(self));
        // SAFETY: the shim returns a new object, which it has allocated as `rocksdb_env_destroy` expects.
        unsafe { Env::from_raw(tombolo_encrypted_env((&raw const CALLS).cast(), files.cast())) }
    }
}

fn code(call: impl FnOnce() -> io::Result<()>) -> c_int {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(())) => 0,
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => DAMAGED,
        // Not EIO, which the store takes for damage.
        Ok(Err(error)) => error.raw_os_error().unwrap_or(libc::ENOTRECOVERABLE),
        Err(_) => libc::ENOTRECOVERABLE,
    }
}

/// # Safety
/// `name` is a C string that outlives the result.
unsafe fn path<'a>(name: Name) -> &'a Path {
    // SAFETY: the caller's promise.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

/// The bounds check that RocksDB's threads may share all that the shim holds.
unsafe extern "C" fn release<T: Send + Sync>(shared: *const T) {
    // SAFETY: it is from `Arc::into_raw`, and a `unique_ptr` releases it once.
    drop(unsafe { Arc::from_raw(shared) });
}

unsafe extern "C" fn open(
    files: &EncryptedFiles,
    name: Name,
    create: bool,
    file: &mut *const OpenFile,
) -> c_int {
    // SAFETY: the string outlives the call.
    let path = unsafe { path(name) };
    code(|| {
        *file = Arc::into_raw(if create { files.create(path) } else { files.open(path) }?);
        Ok(())
    })
}

unsafe extern "C" fn size_of(name: Name, size: &mut u64) -> c_int {
    // SAFETY: the string outlives the call.
    let path = unsafe { path(name) };
    code(|| fs::metadata(path).map(|found| *size = content_bytes(&found)))
}

unsafe extern "C" fn rename(files: &EncryptedFiles, from: Name, to: Name) -> c_int {
    // SAFETY: the strings outlive the call.
    let (from, to) = unsafe { (path(from), path(to)) };
    code(|| files.changing_names(|| fs::rename(from, to)))
}

unsafe extern "C" fn link(files: &EncryptedFiles, from: Name, to: Name) -> c_int {
    // SAFETY: the strings outlive the call.
    let (from, to) = unsafe { (path(from), path(to)) };
    code(|| files.changing_names(|| fs::hard_link(from, to)))
}

unsafe extern "C" fn remove(files: &EncryptedFiles, name: Name) -> c_int {
    // SAFETY: the string outlives the call.
    let path = unsafe { path(name) };
    code(|| files.changing_names(|| fs::remove_file(path)))
}

unsafe extern "C" fn size(file: &OpenFile, size: *mut u64) -> c_int {
    // SAFETY: it points to a number, which need not be initialized.
    code(|| file.size().map(|found| unsafe { size.write(found) }))
}

unsafe extern "C" fn read(
    file: &OpenFile,
    offset: u64,
    buffer: *mut u8,
    length: usize,
    count: &mut usize,
) -> c_int {
    // SAFETY: the buffer has this length, only this call uses it, and it is initialized first.
    let buffer = unsafe {
        buffer.write_bytes(0, length);
        slice::from_raw_parts_mut(buffer, length)
    };
    code(|| file.read_at(offset, buffer).map(|found| *count = found))
}

unsafe extern "C" fn append(file: &OpenFile, data: *const u8, length: usize) -> c_int {
    // SAFETY: the data has this length, and does not change during the call.
    let data = unsafe { slice::from_raw_parts(data, length) };
    code(|| file.append(data))
}

extern "C" fn sync(file: &OpenFile) -> c_int {
    code(|| file.sync())
}

extern "C" fn start_read(file: &OpenFile, offset: u64, length: u64) -> c_int {
    code(|| {
        file.start_read(offset, length);
        Ok(())
    })
}

extern "C" fn start_sync(file: &OpenFile, offset: u64, length: u64) -> c_int {
    code(|| file.start_sync(offset, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_an_error_that_is_not_damage() {
        assert_eq!(code(|| panic!("a bug")), libc::ENOTRECOVERABLE);
        assert_eq!(code(|| Err(io::Error::from_raw_os_error(libc::ENOSPC))), libc::ENOSPC);
    }
}
