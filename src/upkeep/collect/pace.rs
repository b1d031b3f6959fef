//! The pace of garbage collection.
//!
//! The collector shares a shard's queue of commands with clients. With steps of a fixed size, it
//! would fall behind clients that have more writes in the queue, or delay a single client for a
//! long time. So a step removes a small amount, plus half as much again as was written during the
//! previous step: always more than clients write, and never much more.

use std::time::Duration;

use tombolo_storage::{Activity, Quota};

/// The size of a step without writes.
pub(super) const BASE: Quota = Quota { items: 512, bytes: 4 << 20 };
/// Limit on the data that replicas read for one step, and may hold in memory.
const BYTES_MAX: usize = 64 << 20;
/// Limit on the pause after a step. With longer ones, each step would be larger than the last.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The size of the next step, given the shard's activity at the start of the previous step and now.
/// `follows_cleanup`: other kinds of collection create this kind of garbage, too.
pub(super) fn quota(before: Activity, now: Activity, follows_cleanup: bool) -> Quota {
    let scaled = |count: u64| usize::try_from(count + count / 2).unwrap_or(usize::MAX);
    let cleanup_writes =
        if follows_cleanup { now.cleanup_writes - before.cleanup_writes } else { 0 };
    let items = BASE.items.saturating_add(scaled(now.writes - before.writes + cleanup_writes));
    // Settling a conflict writes its value again, which must not enlarge the next step.
    let written =
        if now.writes == before.writes { 0 } else { now.written_bytes - before.written_bytes };
    Quota { items, bytes: BASE.bytes.saturating_add(scaled(written)).min(BYTES_MAX) }
}

/// The pause after a step that took `duration`, which leaves the shard to its clients.
pub(super) fn pause(duration: Duration, has_clients: bool) -> Duration {
    if has_clients { duration.min(PAUSE_MAX) } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients have `in_flight` writes in the queue with each step. Every value expires at once, and
    /// leaves a tombstone. Returns the remaining values and tombstones, and the largest step.
    fn simulate(in_flight: u64, backlog: u64, steps: usize) -> (u64, u64, u64) {
        let (mut before, mut now) = <(Activity, Activity)>::default();
        let (mut values, mut tombstones, mut largest) = (backlog, backlog, 0);
        for _ in 0..steps {
            let expired = values.min(quota(before, now, false).items as u64);
            let collected = tombstones.min(quota(before, now, true).items as u64);
            before = now;
            now.writes += in_flight;
            now.cleanup_writes += expired;
            values = values - expired + in_flight;
            tombstones = tombstones - collected + expired;
            largest = largest.max(expired);
        }
        (values, tombstones, largest)
    }

    #[test]
    fn a_backlog_disappears_at_any_write_rate_and_clients_keep_their_share() {
        for in_flight in [0, 1, 128, 1024, 100_000] {
            let (values, tombstones, largest) = simulate(in_flight, 1_000_000, 5000);
            assert_eq!((values, tombstones), (in_flight, in_flight));
            assert!(largest <= BASE.items as u64 + in_flight * 3 / 2, "{in_flight}: {largest}");
        }
    }

    #[test]
    fn a_step_grows_with_the_size_of_the_written_values_up_to_a_limit() {
        let bytes = |writes, written_bytes| {
            let now = Activity { writes, written_bytes, ..Activity::default() };
            quota(Activity::default(), now, false).bytes
        };
        assert_eq!(bytes(8, 8 << 20), BASE.bytes + (12 << 20));
        assert_eq!(bytes(1000, 1 << 30), BYTES_MAX);
        assert_eq!(bytes(0, 8 << 20), BASE.bytes);
    }
}
