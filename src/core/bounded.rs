//! Bounded counters: counters that never fall below zero.

use bytes::Bytes;

/// A subtraction for which this region lacks rights, although the visible sum is large enough.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    pub key: Bytes,
    pub missing: u64,
}
