//! Flushes the data store and purges the log.
//!
//! Entries are applied in memory, and replayed from the log after a crash. So the log may be purged
//! only up to the *flushed* position. To bound both the log and the replay, the store is flushed
//! when the log after the last flush has grown enough, or after some time.
//!
//! Replicas apply the same writes, so they would reach each limit at the same moment, and no quorum could
//! avoid the flushes and the compactions after them. So each flush comes at a random part of the limits,
//! including the size at which RocksDB itself would flush.
//!
//! Retained are:
//! * all entries after the flushed position;
//! * `raft_log.retain_bytes` over all groups, on every replica, since each may become the next
//!   leader. With it, a follower that was away for a short time can catch up from the log. Small
//!   logs are retained completely; the others share the rest equally;
//! * on a leader, the entries that a responsive follower still lacks, and those after a snapshot
//!   that is being sent. Without them the follower would need another snapshot, again and again.
//!   Bounded by the free disk space.
//!
//! An erasure purges the log regardless of the last two ([`Group::purge_through`]).
//!
//! Entries leave the log's cache earlier: when they are applied, and no responsive follower lacks them.
//!
//! A follower that lacks older entries gets a snapshot. Any leader can create one at any time,
//! because the store itself is the snapshot.
//!
//! One task serves all groups, because they share one store. It wakes up every [`CHECK_INTERVAL`],
//! and does nothing on an idle node.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use tombolo_raftlog::{LogErasure, LogError};
use tombolo_storage::{StorageError, Store};
use tombolo_tasks::Worker;

use crate::config::ConsensusConfig;
use crate::group::{Failures, Group};
use crate::metrics::GroupMetrics;
use crate::open_groups::OpenGroups;
use crate::types::run_blocking;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The parts of its limits at which a flush can come. Smaller flushes cause more compactions.
const TURN_PERCENTS: RangeInclusive<u32> = 65..=95;
/// For followers that are catching up, a multiple of the usual log may be retained...
const CATCH_UP_FACTOR: u64 = 4;
/// ...or, if that is more, this fraction (1/n) of the disk space that would be free without the
/// log.
const CATCH_UP_DISK_PART: u64 = 4;
/// Maximum age of the last response of a responsive follower.
const RECENT: Duration = Duration::from_secs(10);

/// Flushes and purges the open groups.
pub(crate) struct PurgeDriver {
    store: Store,
    groups: OpenGroups,
    retain_bytes: u64,
    step_bytes: u64,
    flush_interval: Duration,
    flush_log_bytes: u64,
    flushed_at: Instant,
    /// The part of the limits at which the next flush comes.
    turn_percent: u32,
}

impl PurgeDriver {
    pub(crate) fn new(config: &ConsensusConfig, store: Store, groups: OpenGroups) -> Self {
        Self {
            store,
            retain_bytes: config.raft_log.retain_bytes,
            step_bytes: config.raft_log.purge_step_bytes(),
            flush_interval: config.storage.flush_interval,
            flush_log_bytes: config.storage.flush_log_bytes,
            groups,
            flushed_at: Instant::now(),
            turn_percent: rand::random_range(TURN_PERCENTS),
        }
    }

    /// A failed flush is a failure of the node. The caller must not cancel a running one.
    pub(crate) async fn run(mut self, worker: Worker, failures: Failures) {
        let mut worker = worker.after(CHECK_INTERVAL).every(CHECK_INTERVAL);
        let mut result = self.update_flushed().await;
        while result.is_ok()
            && let Some(_pass) = worker.next_pass().await
        {
            result = self.step().await;
        }
        if let Err(error) = result {
            failures.report(format!("flushing the data store: {error}"));
        }
    }

    async fn step(&mut self) -> Result<(), std::io::Error> {
        let groups = self.groups.all();
        for group in &groups {
            // The cheap check comes first: most groups have no snapshot.
            if group.snapshots().last_index().is_some() && !needs_snapshot(group) {
                group.snapshots().expire();
            }
            let applied = group.store().applied().map_or(0, |position| position.index);
            group.log().uncache(applied.min(slowest_responsive_follower(group).unwrap_or(applied)));
        }
        if self.flush_is_due(&groups) {
            self.flush().await?;
        }
        if let Some(bounds) = self.bounds(&groups) {
            for group in &groups {
                purge(group, &bounds).await;
            }
        }
        Ok(())
    }

    /// Returns how much log each group may retain; `None` if no group has to purge.
    fn bounds(&self, groups: &[Group]) -> Option<Bounds> {
        let sizes: Vec<u64> = groups.iter().map(Group::log_bytes).collect();
        let total: u64 = sizes.iter().sum();
        if total < self.retain_bytes.saturating_add(self.step_bytes) {
            return None;
        }
        let free = self.store.disk_free_bytes().unwrap_or(0);
        let by_disk = total.saturating_add(free) / CATCH_UP_DISK_PART;
        let catch_up = by_disk.max(self.retain_bytes.saturating_mul(CATCH_UP_FACTOR));
        let usual = fair_limit(sizes.clone(), self.retain_bytes);
        Some(Bounds { usual, catch_up: fair_limit(sizes, catch_up) })
    }

    fn flush_is_due(&self, groups: &[Group]) -> bool {
        let unflushed = |group: &Group| group.log().bytes_after(group.flushed().unwrap_or(0));
        let is_unflushed =
            |group: &Group| group.store().applied().map(|at| at.index) != group.flushed();
        // Flushing does not help groups whose data is being restored: their log cannot be purged.
        let complete = groups.iter().filter(|group| group.rebuilding().is_none());
        let log_bytes: u64 = complete.map(unflushed).sum();
        let percent = u64::from(self.turn_percent);
        let by_bytes = self.flush_log_bytes * percent / 100 <= log_bytes
            || percent <= self.store.memtable_percent();
        let by_time = self.flush_interval * self.turn_percent / 100 <= self.flushed_at.elapsed();
        (by_bytes || by_time) && groups.iter().any(is_unflushed)
    }

    async fn flush(&mut self) -> Result<(), std::io::Error> {
        let started = Instant::now();
        let store = self.store.clone();
        run_blocking(move || store.flush_slowly()).await?;
        self.flushed_at = Instant::now();
        self.turn_percent = rand::random_range(TURN_PERCENTS);
        tracing::debug!(millis = started.elapsed().as_millis(), "flushed the data store");
        self.update_flushed().await
    }

    async fn update_flushed(&self) -> Result<(), std::io::Error> {
        let (store, groups) = (self.store.clone(), self.groups.all());
        run_blocking(move || {
            for group in &groups {
                let durable = store.durable_position(group.shard())?;
                group.set_flushed(durable.map(|at| at.index));
            }
            Ok::<_, StorageError>(())
        })
        .await
    }
}

/// The steps that remove erased data from the log.
impl Group {
    /// The index of the last entry in this replica's log, committed or not; 0 if it never had one.
    pub fn last_index(&self) -> u64 {
        self.last_log_id().map_or(0, |last| last.index)
    }

    /// The size of the entries that this replica retains.
    pub fn log_bytes(&self) -> u64 {
        self.log().bytes_after(self.log().state().purged.map_or(0, |purged| purged.index))
    }

    /// Whether this is the leader, and a responsive follower lacks the entry at `index`.
    pub fn has_follower_before(&self, index: u64) -> bool {
        slowest_responsive_follower(self).is_some_and(|matched| matched < index)
    }

    /// Releases the snapshot that the group has pinned for sending, unless a follower needs it.
    pub fn release_unused_snapshot(&self) {
        if self.snapshots().last_index().is_some() && !needs_snapshot(self) {
            self.snapshots().clear();
        }
    }

    /// Takes the next step to purge the log up to `index`, which must be flushed. Returns whether it is
    /// purged.
    ///
    /// Cancellation safe.
    pub async fn purge_through(&self, index: u64) -> bool {
        if index <= self.log().state().purged.map_or(0, |purged| purged.index) {
            return true;
        }
        let (metrics, raft) = (self.raft_metrics(), self.raft());
        if self.rebuilding().is_none() && metrics.last_applied.is_some_and(|it| index <= it.index) {
            // The supervisor reports a stopped core.
            let _ = if metrics.snapshot.is_some_and(|snapshot| index <= snapshot.index) {
                raft.trigger().purge_log(index).await
            } else {
                raft.trigger().snapshot().await
            };
        }
        false
    }

    /// Begins to delete the files with entries that any group of this node has purged. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    /// If the log has failed or is closed, or the disk has no room for a segment.
    pub fn erase_purged(&self) -> Result<LogErasure, LogError> {
        self.log().erase_purged()
    }
}

/// Maximum log size of a group, in bytes.
struct Bounds {
    usual: u64,
    /// The limit while a follower is catching up.
    catch_up: u64,
}

/// Purges in two steps, on consecutive wake-ups: first openraft records the flushed position as a
/// snapshot, then it purges the log up to there.
async fn purge(group: &Group, bounds: &Bounds) {
    let state = group.log().state();
    let purged = state.purged.map_or(0, |purged| purged.index);
    let Some(flushed) = group.flushed().filter(|flushed| purged < *flushed) else { return };
    // Restored data can be ahead of openraft's applied position.
    if group.raft_metrics().last_applied.is_none_or(|applied| applied.index < flushed) {
        return;
    }
    if group.log().bytes_after(purged) <= bounds.usual {
        return;
    }
    let upto = purge_limit(group, bounds, purged, flushed);
    if upto <= purged {
        return;
    }
    let raft = group.raft();
    let snapshot = group.raft_metrics().snapshot.map_or(0, |snapshot| snapshot.index);
    let mut triggered = Ok(());
    // Under heavy writes, the limit is always beyond the snapshot of the last wake-up.
    if purged < snapshot {
        let upto = upto.min(snapshot);
        tracing::info!(shard = %group.shard(), upto, "purging the log");
        triggered = raft.trigger().purge_log(upto).await;
    }
    if snapshot < upto {
        triggered = triggered.and(raft.trigger().snapshot().await);
    }
    if triggered.is_err() {
        // The supervisor reports a stopped core.
        tracing::debug!(shard = %group.shard(), "the Raft core does not respond");
    }
}

/// Returns the last index that can be purged; at most `flushed`.
fn purge_limit(group: &Group, bounds: &Bounds, purged: u64, flushed: u64) -> u64 {
    let keeps = |bytes: u64| {
        last_index_with(purged, flushed, |index| bytes <= group.log().bytes_after(index))
    };
    let usual = keeps(bounds.usual);
    let follower = slowest_responsive_follower(group);
    // After a snapshot, the follower continues from its last index.
    let sent = group.snapshots().last_index().filter(|_| follower < Some(purged));
    // A transfer can begin before the first answer to a heartbeat, and can delay later ones.
    let in_transfer = group.snapshots().last_index_in_transfer();
    match follower.map(|matched| sent.unwrap_or(matched)).into_iter().chain(in_transfer).min() {
        Some(needed) if needed < usual => needed.max(keeps(bounds.catch_up)),
        Some(_) | None => usual,
    }
}

/// Whether a responsive follower lacks purged entries.
pub(crate) fn needs_snapshot(group: &Group) -> bool {
    let purged = group.log().state().purged.map_or(0, |purged| purged.index);
    slowest_responsive_follower(group).is_some_and(|matched| matched < purged)
}

fn slowest_responsive_follower(group: &Group) -> Option<u64> {
    let mut metrics = group.metrics();
    metrics.matched.retain(|peer, _| !group.withholds(*peer));
    slowest_follower_in(&metrics)
}

fn slowest_follower_in(metrics: &GroupMetrics) -> Option<u64> {
    if !metrics.is_leader {
        return None;
    }
    let recent = |peer: &u64| metrics.has_acked_within(*peer, RECENT);
    let followers = metrics.matched.iter().filter(|(peer, _)| recent(peer));
    followers.map(|(_, matched)| matched.unwrap_or(0)).min()
}

/// Returns the last index in `low..=high` for which `holds` is true, by binary search; `low` if
/// there is none.
fn last_index_with(mut low: u64, mut high: u64, holds: impl Fn(u64) -> bool) -> u64 {
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if holds(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

/// Returns the largest limit such that the sum of `sizes`, each capped at the limit, is within
/// `budget`.
fn fair_limit(mut sizes: Vec<u64>, budget: u64) -> u64 {
    sizes.sort_unstable();
    let (mut left, mut count) = (budget, sizes.len() as u64);
    for size in sizes {
        let part = left / count;
        if part < size {
            return part;
        }
        left -= size;
        count -= 1;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_last_index_is_found_at_every_position() {
        for edge in 3..=9 {
            assert_eq!(last_index_with(3, 9, |index| index <= edge), edge);
        }
        assert_eq!(last_index_with(3, 9, |_| false), 3);
    }

    #[test]
    fn large_logs_share_the_space_that_small_logs_leave() {
        assert_eq!(fair_limit(vec![10, 10, 10], 30), u64::MAX);
        assert_eq!(fair_limit(vec![10, 10, 10], 29), 9);
        assert_eq!(fair_limit(vec![0, 100, 4, 50], 84), 40);
        assert_eq!(fair_limit(vec![0, 100, 4, 50], 104), 50);
        assert_eq!(fair_limit(vec![7], 0), 0);
        assert_eq!(fair_limit(vec![], 5), u64::MAX);
    }

    #[test]
    fn only_responsive_followers_retain_the_log() {
        let metrics = GroupMetrics {
            is_leader: true,
            matched: BTreeMap::from([(2, Some(70)), (3, Some(5)), (4, None)]),
            acked_millis: BTreeMap::from([(2, Some(100)), (3, Some(60_000)), (4, None)]),
            ..GroupMetrics::default()
        };
        assert_eq!(slowest_follower_in(&metrics), Some(70));
        let follower = GroupMetrics { is_leader: false, ..metrics };
        assert_eq!(slowest_follower_in(&follower), None);
    }
}
