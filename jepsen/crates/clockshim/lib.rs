//! A wall clock that tests can change, for unmodified programs.
//!
//! The library is preloaded into a program (`LD_PRELOAD`), and replaces `clock_gettime`,
//! `gettimeofday` and `time` of the C library. It applies the `Shift` in the file `CLOCKSHIM_FILE`
//! to the wall clock; monotonic clocks are not affected. The file is mapped into memory, so changes
//! take effect immediately.
//!
//! Invariants:
//! * The functions neither allocate nor wait for locks, because allocators call them, too.
//! * Without a valid file, the clock is correct.
//!
//! Not here: writing the file (the harness).

#![cfg(target_os = "linux")]
#![allow(unsafe_code, reason = "it replaces C functions, and shares memory with another process")]

use libc::{c_int, clockid_t, time_t, timespec, timeval};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

const FILE: &std::ffi::CStr = c"CLOCKSHIM_FILE";
const NANOS: i64 = 1_000_000_000;

/// The content of the file: 24 bytes, in native byte order.
#[repr(C)]
struct Shift {
    /// The offset of the clock, in nanoseconds.
    offset: AtomicI64,
    /// The start of the drift, in nanoseconds since the epoch.
    drift_start: AtomicI64,
    /// The drift, in nanoseconds per millisecond.
    drift_ppm: AtomicI64,
}

impl Shift {
    /// Returns the shifted time for the real time `now`, both in nanoseconds since the epoch.
    fn apply(&self, now: i64) -> i64 {
        let elapsed = i128::from(now - self.drift_start.load(Relaxed));
        let gained = elapsed * i128::from(self.drift_ppm.load(Relaxed)) / 1_000_000;
        now + self.offset.load(Relaxed) + i64::try_from(gained).unwrap_or(0)
    }
}

/// Returns the shift of this process, if it has one.
fn shift() -> Option<&'static Shift> {
    static SHIFT: OnceLock<Option<&'static Shift>> = OnceLock::new();
    *SHIFT.get_or_init(map)
}

fn map() -> Option<&'static Shift> {
    // SAFETY: both strings are terminated by 0. The file is never unmapped, has the length of a
    // `Shift`, and is valid for any content. Other processes only change it atomically.
    unsafe {
        let path = libc::getenv(FILE.as_ptr());
        if path.is_null() {
            return None;
        }
        let file = libc::open(path, libc::O_RDONLY | libc::O_CLOEXEC);
        let (length, flags) = (size_of::<Shift>(), libc::MAP_SHARED);
        let mapped = libc::mmap(ptr::null_mut(), length, libc::PROT_READ, flags, file, 0);
        libc::close(file);
        if mapped == libc::MAP_FAILED { None } else { mapped.cast::<Shift>().as_ref() }
    }
}

/// Reads a clock with a system call, because the library function is replaced.
///
/// # Safety
/// As for `clock_gettime`.
unsafe fn read_clock(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: guaranteed by the caller.
    let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
    if result == 0 { 0 } else { -1 }
}

/// # Safety
/// As in C: `time` must be writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: guaranteed by the caller.
    let result = unsafe { read_clock(clock, time) };
    let is_wall = matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE);
    if result == 0
        && is_wall
        && let Some(shift) = shift()
    {
        // SAFETY: the system call has just written to it.
        let time = unsafe { &mut *time };
        let shifted = shift.apply(time.tv_sec * NANOS + time.tv_nsec);
        *time = timespec { tv_sec: shifted.div_euclid(NANOS), tv_nsec: shifted.rem_euclid(NANOS) };
    }
    result
}

/// # Safety
/// As in C: `time` must be writable. The obsolete time zone is ignored.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn gettimeofday(time: *mut timeval, _zone: *mut libc::c_void) -> c_int {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is writable, and so is `time`, as guaranteed by the caller.
    unsafe {
        let result = clock_gettime(libc::CLOCK_REALTIME, &raw mut now);
        if result == 0 && !time.is_null() {
            *time = timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1000 };
        }
        result
    }
}

/// # Safety
/// As in C: `seconds` must be null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn time(seconds: *mut time_t) -> time_t {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is writable, and so is `seconds`, as guaranteed by the caller.
    unsafe {
        clock_gettime(libc::CLOCK_REALTIME, &raw mut now);
        if !seconds.is_null() {
            *seconds = now.tv_sec;
        }
    }
    now.tv_sec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_jumps_by_its_offset_and_gains_by_its_drift() {
        let shift = |offset, drift_start, drift_ppm| Shift {
            offset: AtomicI64::new(offset),
            drift_start: AtomicI64::new(drift_start),
            drift_ppm: AtomicI64::new(drift_ppm),
        };
        let now = 1_800_000_000 * NANOS;
        assert_eq!(shift(0, 0, 0).apply(now), now);
        assert_eq!(shift(-3600 * NANOS, 0, 0).apply(now), now - 3600 * NANOS);
        assert_eq!(shift(5, now - 10 * NANOS, 100_000).apply(now), now + NANOS + 5);
        assert_eq!(shift(0, now - 10 * NANOS, -100_000).apply(now), now - NANOS);
    }
}
