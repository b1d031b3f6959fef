//! Lets a running flush or compaction wait. RocksDB's own pause waits for its end, and stops both kinds.

#![expect(unsafe_code, reason = "the bindings cannot define a rate limiter")]

use std::ffi::c_void;

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options};

type Call = unsafe extern "C" fn(*const c_void, bool, bool);
type Release = unsafe extern "C" fn(*const c_void);

/// What a job of RocksDB is about to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackgroundIo {
    /// A write, or a read that verifies the new file.
    Flush,
    CompactionRead,
    CompactionWrite,
}

unsafe extern "C" {
    fn tombolo_hook_jobs(
        options: *mut rocksdb_options_t,
        hook: *const c_void,
        call: Call,
        release: Release,
    );
}

/// Makes flushes and compactions call `hook` before each read and write. A panic in it ends the process.
/// Also keeps the data that they read out of the block cache, which must have been set.
pub fn before_background_io<F: Fn(BackgroundIo) + Send + Sync + 'static>(
    options: &mut Options,
    hook: F,
) {
    let hook = Box::into_raw(Box::new(hook));
    // SAFETY: both functions get only this `F`. The options are borrowed exclusively, and no open database shares
    // their table factory.
    unsafe { tombolo_hook_jobs(options.as_raw_ptr(), hook.cast(), call::<F>, release::<F>) };
}

unsafe extern "C" fn call<F: Fn(BackgroundIo)>(
    hook: *const c_void,
    is_flush: bool,
    is_write: bool,
) {
    // SAFETY: the limiter that calls this owns the hook.
    let hook = unsafe { &*hook.cast::<F>() };
    hook(match (is_flush, is_write) {
        (true, _) => BackgroundIo::Flush,
        (false, false) => BackgroundIo::CompactionRead,
        (false, true) => BackgroundIo::CompactionWrite,
    });
}

unsafe extern "C" fn release<F>(hook: *const c_void) {
    // SAFETY: it is from `Box::into_raw`, and a `unique_ptr` releases it once.
    drop(unsafe { Box::from_raw(hook.cast::<F>().cast_mut()) });
}
