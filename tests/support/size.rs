//! Tests that are small in every run, and large on request.

/// Whether `TOMBOLO_FULL_SIZE` is set, as by `scripts/test full`.
pub fn is_full_size() -> bool {
    std::env::var_os("TOMBOLO_FULL_SIZE").is_some()
}

/// The amount of a test's work.
pub fn sized<T>(small: T, full: T) -> T {
    if is_full_size() { full } else { small }
}
