//! The pauses of work that has a rate limit.

use std::time::Duration;

/// The time that `bytes` take at a rate. A rate of zero counts as one.
#[must_use]
pub fn time_at_rate(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / bytes_per_second.max(1))
}
