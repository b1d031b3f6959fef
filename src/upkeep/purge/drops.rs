//! When dropped replicas are purged, and which shards may have data in this node's files.
//!
//! Blob files mix shards, so a purge may rewrite all of them. It therefore waits for further drops. Most table
//! files need no purge, and return their space before it.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;
use tombolo_core::{ShardId, roster::Roster};
use tombolo_storage::DropMark;
use tombolo_tasks::{blocking, time_at_rate};

use super::{INTERVAL, Notes, Purges};

/// Long enough for the allocator to begin its next move.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// A purge does not wait with less room than this many times a shard that must split. Its copy takes up to
/// twice its size, and compactions need some, too.
const SPLIT_ROOM_FACTOR: u64 = 3;

const RELEASE_REST_FACTOR: u32 = 20;
/// The table files of a dropped replica are freed at about this rate, so that the disk stays
/// responsive. Until then, `df` shows more than `du`.
const RELEASE_BYTES_PER_SECOND: u64 = 32 << 20;
const RELEASE_REST_MAX: Duration = Duration::from_secs(1);

/// The pause after freeing a file, because reads and syncs wait while the disk discards its blocks. The time
/// of the call is not enough to go by: ext4 returns at once, and discards them seconds later.
fn release_rest(bytes: u64, work: Duration) -> Duration {
    let by_size = time_at_rate(bytes, RELEASE_BYTES_PER_SECOND);
    by_size.max(RELEASE_REST_FACTOR * work).min(RELEASE_REST_MAX)
}

/// Delays the purge of dropped replicas. Has the start of the delay, and the last time at which a further
/// drop was in sight.
#[derive(Debug, Default)]
pub(super) struct DropTimer(Option<(Instant, Instant)>);

impl DropTimer {
    /// Called regularly while there is something to purge.
    fn has_expired(&mut self, now: Instant, expects_more: bool, delay_max: Duration) -> bool {
        let (start, busy_at) = self.0.get_or_insert((now, now));
        if expects_more {
            *busy_at = now;
        }
        delay_max <= now - *start || QUIET_TIME <= now - *busy_at
    }
}

impl Purges {
    /// The marks that a purge which begins now can clear. The others are of drops that have not removed
    /// their log's entries yet. A replica that has returned answers for its log itself.
    pub(super) fn finished_drops(&self) -> Vec<DropMark> {
        let catalog = self.shards.catalog_shard();
        let mut marks = catalog.store().store().drop_marks();
        marks.retain(|it| {
            self.shards.replica(it.shard).is_ok() || !catalog.group().node_has_log(it.shard)
        });
        marks
    }

    /// Frees the space of the table files that drops remove. Never returns.
    pub(super) async fn release_files_gradually(&self) {
        let mut worker = self.shards.tasks().worker("file release").every(INTERVAL);
        while let Some(mut pass) = worker.next_pass().await {
            let (store, begun) = (self.shards.catalog_shard().store().store(), Instant::now());
            if store.holds_files() {
                let bytes = blocking(move || store.release_file()).await.unwrap_or(0);
                let (rest, roster) = (release_rest(bytes, begun.elapsed()), self.shards.roster());
                pass.pause_for(if self.needs_room(&roster) { Duration::ZERO } else { rest });
            }
        }
    }

    pub(super) fn are_drops_due(&self, timer: &mut DropTimer, notes: &Notes) -> bool {
        if self.finished_drops().is_empty() {
            *timer = DropTimer::default();
            return false;
        }
        let (roster, topology) = (self.shards.roster(), self.shards.topology());
        let expects_more = roster.is_splitting()
            || self.shards.ids().any(|id| {
                roster.next(id).is_some()
                    || (!roster.names(id, topology.node) && self.shards.replica(id).is_ok())
            });
        // The proof of a recent erasure may wait for a replica that had not erased yet.
        let (delay, now) =
            (topology.placement.purge_delay, self.shards.clock().now().physical_ms());
        let ages = notes.values().map(|note| now.saturating_sub(note.time.physical_ms()));
        let may_wait = ages.map(Duration::from_millis).all(|age| delay <= age);
        // A purge would free all held files at once.
        let waits_for_files = may_wait && self.shards.catalog_shard().store().store().holds_files();
        (timer.has_expired(Instant::now(), expects_more && may_wait, delay) && !waits_for_files)
            || self.needs_room(&roster)
    }

    fn needs_room(&self, roster: &Roster) -> bool {
        let room = self.shards.headroom().spare_bytes();
        let mut parents = roster.to_split().filter_map(|id| self.shards.replica(id).ok());
        self.shards.headroom().is_low()
            || parents.any(|it| room / SPLIT_ROOM_FACTOR < it.store().disk_bytes())
    }

    /// The shards of which this node has user data in a file, or can get some without a newer roster.
    pub(super) fn shards_in_files(&self, roster: &Roster) -> BTreeSet<ShardId> {
        let (catalog, node) = (self.shards.catalog_shard(), self.shards.topology().node);
        let map = self.shards.topology().splits.map();
        let replaced = roster.shard_map(map.tree());
        // In the order of a replica's life, so that one which advances meanwhile is not missed.
        let in_use = map.parents().chain(map.leaves()).filter(|&id| {
            (roster.names(id, node) && !replaced.has_split(id))
                || self.shards.replica(id).is_ok()
                || catalog.group().node_has_log(id)
        });
        let (mut shards, store) = (in_use.collect::<BTreeSet<_>>(), catalog.store().store());
        shards.extend(store.stored_shards());
        if catalog.store().has_deleted_user_data() {
            shards.remove(&catalog.id());
        }
        shards.extend(store.dropped_shards());
        shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_freed_slowly_even_if_closing_them_takes_no_time() {
        let cases = [(16 << 20, 0, 500), (16 << 20, 40, 800), (1 << 30, 0, 1000), (1000, 0, 0)];
        for (bytes, work_ms, rest_ms) in cases {
            assert_eq!(release_rest(bytes, Duration::from_millis(work_ms)).as_millis(), rest_ms);
        }
    }

    #[test]
    fn a_purge_waits_for_the_end_of_the_moves_but_not_forever() {
        for (moves_end, expected) in [(0, 3), (20, 23), (1000, 60)] {
            let (mut timer, start) = (DropTimer::default(), Instant::now());
            let expired_at = (0..100).find(|&second| {
                let now = start + Duration::from_secs(second);
                timer.has_expired(now, second <= moves_end, Duration::from_secs(60))
            });
            assert_eq!(expired_at, Some(expected));
        }
    }
}
