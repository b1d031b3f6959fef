//! Lets a running compaction wait. RocksDB's own pause waits for its end, and also stops flushes.

#![expect(unsafe_code, reason = "the bindings cannot define a rate limiter")]

use std::ffi::c_void;

use librocksdb_sys::{
    rocksdb_options_set_ratelimiter, rocksdb_ratelimiter_destroy, rocksdb_ratelimiter_t,
};
use rocksdb::{AsRawPtr as _, Options};

type Call = unsafe extern "C" fn(*const c_void);

unsafe extern "C" {
    fn tombolo_pacer(hook: *const c_void, call: Call, release: Call) -> *mut rocksdb_ratelimiter_t;
}

/// Makes compactions call `hook` before each write, of about a megabyte. A panic in it ends the process.
pub fn before_compaction_writes<F: Fn() + Send + Sync + 'static>(options: &mut Options, hook: F) {
    let hook = Box::into_raw(Box::new(hook));
    // SAFETY: both functions get only this `F`. The options are borrowed exclusively, and copy the shared
    // pointer of the limiter, which is allocated as `rocksdb_ratelimiter_destroy` expects.
    unsafe {
        let limiter = tombolo_pacer(hook.cast(), call::<F>, release::<F>);
        rocksdb_options_set_ratelimiter(options.as_raw_ptr(), limiter);
        rocksdb_ratelimiter_destroy(limiter);
    }
}

unsafe extern "C" fn call<F: Fn()>(hook: *const c_void) {
    // SAFETY: the limiter that calls this owns the hook.
    let hook = unsafe { &*hook.cast::<F>() };
    hook();
}

unsafe extern "C" fn release<F>(hook: *const c_void) {
    // SAFETY: it is from `Box::into_raw`, and a `unique_ptr` releases it once.
    drop(unsafe { Box::from_raw(hook.cast::<F>().cast_mut()) });
}
