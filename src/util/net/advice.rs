//! The metadata of an error that tells its caller what to do; see `docs/reference/errors.md`.

use std::{collections::HashMap, hash::BuildHasher};

/// Whether to retry: [`NEVER`], [`SAFE`] or [`SAME_ID`].
pub const RETRY: &str = "retry";
pub const NEVER: &str = "never";
pub const SAFE: &str = "safe";
pub const SAME_ID: &str = "same_id";
/// The outcome of a write.
pub const WRITE: &str = "write";
pub const MAY_STAND: &str = "may stand";

/// Turns the advice for a write into that for a read, which has no outcome and needs no request id.
pub fn for_read(metadata: &mut HashMap<String, String, impl BuildHasher>) {
    metadata.remove(WRITE);
    if let Some(retry) = metadata.get_mut(RETRY).filter(|it| *it == SAME_ID) {
        SAFE.clone_into(retry);
    }
}
