//! Decides when a node compacts its replicas, to get back the disk space of removed data.
//!
//! Compaction is local to a node, and does not change what a replica holds. Table files are
//! compacted by area of a shard. That turns removed blobs into garbage. Blob files, which the
//! shards share, are compacted for the whole node.
//!
//! The newest table files span all shards and areas, so compacting even a small area can rewrite
//! hundreds of megabytes. Unless the disk is nearly full, it waits until that disturbs no one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{sync::Mutex, time::Instant};
use tokio_util::sync::CancellationToken;
use tombolo_core::ShardId;
use tombolo_metrics::{Counter, Gauge};
use tombolo_shard::{Shard, ShardError, Shards};
use tombolo_storage::{
    Area, BlobCompaction, BlobUsage, Compaction, ShardStore, StorageError, Usage,
};
use tombolo_tasks::blocking;

const INTERVAL: Duration = Duration::from_secs(3);
/// An area is compacted if it has this much removed data...
const REMOVED_BYTES_MIN: u64 = 1 << 20;
/// ...which is this fraction (1/n) of it...
const REMOVED_PART: u64 = 4;
/// ...and this many times what the shard has written and removed in the last interval. So a mass
/// deletion is compacted once, at its end, and a busy shard is left to RocksDB.
const QUIET_FACTOR: u64 = 64;
/// If all such areas together free less than the same fraction of the store, they also wait until no
/// shard has been busy for this many intervals: a minute.
const SETTLED_INTERVALS: u32 = 20;
/// They wait at most an hour.
const WAITED_INTERVALS_MAX: u32 = 1200;
/// A paused compaction is planned again after this much has changed, because its steps have grown.
const REPLAN_BYTES: u64 = 256 << 20;
/// This much need not wait in a store of any size.
const DUE_BYTES_ENOUGH: u64 = 1 << 30;
/// A node that writes and removes this much in an interval is busy.
const BUSY_INTERVAL_BYTES: u64 = 1 << 20;
/// The minimum and the fraction while the disk is nearly full...
const URGENT_BYTES_MIN: u64 = 256 << 10;
const URGENT_PART: u64 = 32;
/// ...when this much is enough in an area of any size.
const URGENT_BYTES_ENOUGH: u64 = 64 << 20;
/// Blob files are not left to RocksDB: a busy node compacts them at this minimum and fraction.
const BUSY_BYTES_MIN: u64 = 256 << 20;
const BUSY_PART: u64 = 2;
/// Each flush can add a small blob file. They are merged if there are this many...
const MERGE_FILES_MIN: u64 = 1024;
/// ...and the store has less than this for each.
const MERGE_FILE_BYTES: u64 = 4 << 20;

/// After compactions for scans, the next ones wait this many times as long as those took.
const MARKER_PAUSE_FACTOR: u32 = 10;

/// The result of [`Compactor::compact`].
#[derive(Clone, Copy, Debug)]
pub struct Compacted {
    /// The size of the node's table files and blob files.
    pub bytes_before: u64,
    pub bytes_after: u64,
    pub disk_free_bytes: u64,
}

/// Compacts the replicas of a node.
pub struct Compactor {
    shards: Shards,
    /// Locked during a compaction, so that only one needs disk space.
    areas: Mutex<BTreeMap<ShardId, Areas>>,
    /// Removed data that has not been compacted.
    pub(crate) removed_bytes: Gauge,
    pub(crate) compactions: Counter,
    /// Fires when the node stops.
    stopped: CancellationToken,
}

/// The removed data of a shard.
#[derive(Default)]
struct Areas {
    /// A replica that returns counts from 0 again.
    replica: Option<Shard>,
    usage: BTreeMap<Area, Usage>,
    /// The part of each area's `removed_bytes` that an earlier compaction has covered.
    compacted: BTreeMap<Area, u64>,
    /// The bytes that the shard had written and removed at the last update.
    changed_bytes: u64,
    /// Their increase since the update before.
    recent_bytes: u64,
    /// It pauses while its area is not due.
    running: Option<Running>,
    /// The areas whose entry in `compacted` lasts only until their readers have ended.
    hindered: BTreeMap<Area, Hindered>,
    /// The removed data that such readers have released. Later readers cannot keep it.
    released: BTreeMap<Area, u64>,
}

/// A compaction that has kept removed data for a reader. The bytes count as in [`Areas::compacted`].
struct Hindered {
    sequence: u64,
    covered_bytes: u64,
    freed_bytes: u64,
}

/// The compaction of an area, and the state of its shard when it began.
struct Running {
    area: Area,
    compaction: Compaction,
    usage: BTreeMap<Area, Usage>,
    trimmed: BTreeMap<Area, u64>,
    changed_bytes: u64,
}

/// Whether the node as a whole can afford compactions.
#[derive(Default)]
struct Load {
    quiet_intervals: u32,
    /// Since any area has been due.
    waited_intervals: u32,
}

impl Load {
    fn update(&mut self, recent_bytes: u64, due_bytes: u64) {
        self.waited_intervals =
            if due_bytes == 0 { 0 } else { self.waited_intervals.saturating_add(1) };
        let is_busy = BUSY_INTERVAL_BYTES <= recent_bytes;
        self.quiet_intervals = if is_busy { 0 } else { self.quiet_intervals.saturating_add(1) };
    }

    /// `due_bytes`: what they would free. `file_bytes`: the size of the store.
    fn allows(&self, due_bytes: u64, file_bytes: u64) -> bool {
        let enough = (file_bytes / REMOVED_PART).min(DUE_BYTES_ENOUGH);
        enough <= due_bytes
            || SETTLED_INTERVALS <= self.quiet_intervals
            || WAITED_INTERVALS_MAX <= self.waited_intervals
    }
}

impl Areas {
    fn update(&mut self, usage: BTreeMap<Area, Usage>, changed_bytes: u64) {
        for (area, compacted) in &mut self.compacted {
            *compacted = usage.get(area).map_or(0, |it| it.removed_bytes).min(*compacted);
        }
        self.recent_bytes = changed_bytes.saturating_sub(self.changed_bytes);
        (self.usage, self.changed_bytes) = (usage, changed_bytes);
        self.running.take_if(|it| it.changed_bytes.saturating_add(REPLAN_BYTES) < changed_bytes);
    }

    /// The removed data that is still on disk, at most.
    fn removed_bytes(&self, area: Area) -> u64 {
        let Usage { disk_bytes, blob_bytes, removed_bytes } =
            self.usage.get(&area).copied().unwrap_or_default();
        removed_bytes
            .saturating_sub(self.compacted.get(&area).copied().unwrap_or(0))
            .min(disk_bytes + blob_bytes)
    }

    fn total_removed_bytes(&self) -> u64 {
        self.usage.keys().map(|&area| self.removed_bytes(area)).sum()
    }

    /// The areas to compact now. Those come first that need the least space to free some.
    fn due(&self, is_urgent: bool) -> Vec<Area> {
        let is_due = |&(&area, usage): &(&Area, &Usage)| {
            let needed = if is_urgent {
                (usage.disk_bytes / URGENT_PART).clamp(URGENT_BYTES_MIN, URGENT_BYTES_ENOUGH)
            } else {
                let quiet = self.recent_bytes.saturating_mul(QUIET_FACTOR);
                (usage.disk_bytes / REMOVED_PART).max(REMOVED_BYTES_MIN).max(quiet)
            };
            needed <= self.removed_bytes(area)
        };
        self.usage.iter().filter(is_due).map(|(&area, _)| area).collect()
    }

    fn due_bytes(&self) -> u64 {
        self.due(false).into_iter().map(|area| self.removed_bytes(area)).sum()
    }

    /// `usage`: from the time when the compaction began.
    fn mark_compacted(
        &mut self,
        area: Area,
        usage: &BTreeMap<Area, Usage>,
        hindered_at: Option<u64>,
    ) {
        for (&area, usage) in usage.iter().filter(|(it, _)| area == Area::Shard || area == **it) {
            let covered_bytes = usage.removed_bytes;
            let earlier = self.compacted.insert(area, covered_bytes);
            if let Some(sequence) = hindered_at {
                let freed_bytes = earlier.max(self.released.get(&area).copied()).unwrap_or(0);
                // Overlapping readers must not postpone the repeat forever.
                let first = Hindered { sequence, covered_bytes, freed_bytes };
                self.hindered.entry(area).or_insert(first);
            } else {
                self.hindered.remove(&area);
            }
        }
    }

    /// Counts removed data again when the readers have ended for which a compaction has kept it.
    fn release(&mut self, has_reader_before: impl Fn(u64) -> bool) {
        for (area, it) in self.hindered.extract_if(.., |_, it| !has_reader_before(it.sequence)) {
            self.compacted.insert(area, it.freed_bytes);
            // The size of a trimmed area is not cumulative, and shows what is left.
            if !matches!(area, Area::Trimmed(..)) {
                self.released.insert(area, it.covered_bytes);
            }
        }
    }

    async fn measure(&mut self, shard: &ShardStore) {
        self.release(|sequence| shard.has_reader_before(sequence));
        let (store, changed_bytes) = (shard.clone(), changed_bytes(shard));
        let usage = blocking(move || store.usage()).await;
        self.update(usage, changed_bytes);
    }

    async fn plan(&self, shard: &ShardStore, area: Area) -> Result<Running, StorageError> {
        let removed_bytes =
            if area == Area::Shard { self.total_removed_bytes() } else { self.removed_bytes(area) };
        let (store, trimmed) = (shard.clone(), self.trim_positions(shard));
        let compaction = blocking(move || store.compaction(area, removed_bytes)).await?;
        let (usage, changed_bytes) = (self.usage.clone(), self.changed_bytes);
        Ok(Running { area, compaction, usage, trimmed, changed_bytes })
    }

    /// Begins or continues the compaction of an area, and pauses it between two steps if `must_pause`.
    /// Returns whether it is complete. Dropping the future ends it after the current step.
    async fn compact(
        &mut self,
        shard: &ShardStore,
        area: Area,
        must_pause: impl Fn() -> bool,
    ) -> Result<bool, StorageError> {
        let mut running = match self.running.take_if(|running| running.area == area) {
            Some(running) => running,
            None => self.plan(shard, area).await?,
        };
        while !running.compaction.is_done() {
            if must_pause() {
                self.running = Some(running);
                return Ok(false);
            }
            running = blocking(move || running.compaction.step().map(|()| running)).await?;
        }
        self.mark_compacted(area, &running.usage, running.compaction.hindered_at());
        self.measure(shard).await;
        self.unmark_trimmed(&running.trimmed, &self.trim_positions(shard));
        Ok(true)
    }

    /// The size of a trimmed area is not cumulative. What is left of it after a compaction could not
    /// be freed, unless its position has moved in the meantime.
    fn unmark_trimmed(&mut self, before: &BTreeMap<Area, u64>, after: &BTreeMap<Area, u64>) {
        self.compacted
            .retain(|area, _| after.get(area).is_none_or(|it| before.get(area) == Some(it)));
    }

    /// How far the change log of each trimmed area is trimmed now.
    fn trim_positions(&self, shard: &ShardStore) -> BTreeMap<Area, u64> {
        let position = |&area: &Area| match area {
            Area::Trimmed(namespace, actor) => Some((area, shard.trimmed(namespace).get(actor))),
            Area::Records(_) | Area::Other | Area::Shard => None,
        };
        self.usage.keys().filter_map(position).collect()
    }
}

/// The bytes that a shard has written and removed so far.
fn changed_bytes(shard: &ShardStore) -> u64 {
    let activity = shard.activity();
    activity.written_bytes + activity.removed_bytes
}

/// A reason to compact blob files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlobGoal {
    /// To free the garbage of files in which it is more than this fraction (1/n).
    Free(u64),
    Merge,
}

/// The compaction of the node's blob files.
#[derive(Default)]
struct Blobs {
    running: Option<(BlobGoal, BlobCompaction)>,
    /// The number of files that the last merge has left.
    merged_files: u64,
}

impl Blobs {
    /// `file_bytes`: the size of the store. `recent_bytes`: as in [`Areas`], for all shards.
    fn due(
        &self,
        usage: BlobUsage,
        file_bytes: u64,
        recent_bytes: u64,
        is_urgent: bool,
    ) -> Option<BlobGoal> {
        let BlobUsage { files, bytes, garbage_bytes } = usage;
        let (part, bytes_min) = if is_urgent {
            (URGENT_PART.max(file_bytes / URGENT_BYTES_ENOUGH), URGENT_BYTES_MIN)
        } else if recent_bytes.saturating_mul(QUIET_FACTOR) <= garbage_bytes {
            (REMOVED_PART, REMOVED_BYTES_MIN)
        } else {
            (BUSY_PART, BUSY_BYTES_MIN)
        };
        let files_max = MERGE_FILES_MIN.max(file_bytes / MERGE_FILE_BYTES);
        if !is_urgent && files_max.max(2 * self.merged_files) <= files {
            return Some(BlobGoal::Merge);
        }
        ((bytes / part).max(bytes_min) <= garbage_bytes).then_some(BlobGoal::Free(part))
    }
}

impl Compactor {
    pub(crate) fn new(shards: Shards) -> Self {
        Self {
            shards,
            areas: Mutex::default(),
            removed_bytes: Gauge::default(),
            compactions: Counter::default(),
            stopped: CancellationToken::new(),
        }
    }

    /// Compacts areas with much removed data, and blob files with much garbage, until `shutdown` fires.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        // Cancellation safe: what is not compacted now stays due.
        shutdown.run_until_cancelled(self.compact_when_due()).await;
        self.stopped.cancel();
    }

    async fn compact_when_due(&self) {
        let shards = self.shards.clone();
        // What was removed before this process started.
        blocking(move || {
            let percent = shards.catalog_shard().store().store().removed_percent();
            shards.local_replicas().for_each(|shard| shard.store().assume_removed(percent));
        })
        .await;
        let (mut load, mut blobs) = (Load::default(), Blobs::default());
        let mut markers_at = Instant::now();
        let mut worker = self.shards.tasks().worker("compaction").after(INTERVAL);
        while let Some(mut pass) = worker.next_pass().await {
            let result = self.compact_due_areas(&mut load).await;
            let result = result.and(self.compact_markers(&mut markers_at).await);
            let next = Instant::now() + INTERVAL;
            let result = result.and(self.compact_due_blobs(&mut blobs, next).await);
            pass.check("free the disk space of removed data", result.map_err(ShardError::from));
            pass.pause_for(next.saturating_duration_since(Instant::now()));
        }
    }

    /// Returns the open replicas, and forgets the others. A purge frees the space of dropped ones.
    fn track_replicas(&self, all: &mut BTreeMap<ShardId, Areas>) -> Vec<Shard> {
        let replicas = Vec::from_iter(self.shards.local_replicas());
        all.retain(|_, areas| areas.replica.as_ref().is_some_and(|it| it.check_open().is_ok()));
        for shard in &replicas {
            all.entry(shard.id()).or_default().replica.get_or_insert_with(|| shard.clone());
        }
        replicas
    }

    /// Continues after an error, because another area may free the space that one needs.
    async fn compact_due_areas(&self, load: &mut Load) -> Result<(), StorageError> {
        let mut result = Ok(());
        let mut all = self.areas.lock().await;
        let replicas = self.track_replicas(&mut all);
        for shard in &replicas {
            all.entry(shard.id()).or_default().measure(shard.store()).await;
        }
        self.publish(&all);
        let due_bytes = all.values().map(Areas::due_bytes).sum();
        load.update(all.values().map(|areas| areas.recent_bytes).sum(), due_bytes);
        let file_bytes = self.shards.catalog_shard().store().store().file_bytes();
        if !self.shards.headroom().is_low() && !load.allows(due_bytes, file_bytes) {
            return Ok(());
        }
        for shard in replicas {
            let areas = all.entry(shard.id()).or_default();
            // Only a new plan knows how much space its steps need.
            areas.running.take_if(|_| self.shards.headroom().is_low());
            let measured_bytes = areas.changed_bytes;
            for area in areas.due(self.shards.headroom().is_low()) {
                let removed_bytes = areas.removed_bytes(area);
                // The next pass continues if the shard is still quiet.
                let must_pause = || {
                    let recent_bytes = changed_bytes(shard.store()).saturating_sub(measured_bytes);
                    let is_busy = removed_bytes / QUIET_FACTOR < recent_bytes;
                    (is_busy && !self.shards.headroom().is_low()) || shard.check_open().is_err()
                };
                match areas.compact(shard.store(), area, must_pause).await {
                    Ok(false) => break,
                    Ok(true) => {
                        self.compactions.inc();
                        tombolo_log::debug!(shard = %shard.id(), ?area, removed_bytes, "compacted");
                    }
                    Err(error) => result = Err(error),
                }
            }
        }
        self.publish(&all);
        result
    }

    /// Removes the deletion markers that slow down scans, also on a busy node.
    async fn compact_markers(&self, not_before: &mut Instant) -> Result<(), StorageError> {
        let begun = Instant::now();
        if begun < *not_before || self.shards.headroom().is_low() {
            return Ok(());
        }
        let _alone = self.areas.lock().await;
        for shard in Vec::from_iter(self.shards.local_replicas()) {
            let store = shard.store().clone();
            let planned = blocking(move || store.marker_compaction()).await?;
            let Some(mut compaction) = planned else { continue };
            while !compaction.is_done()
                && shard.check_open().is_ok()
                && !self.shards.headroom().is_low()
            {
                compaction = blocking(move || compaction.step().map(|()| compaction)).await?;
            }
            self.compactions.inc();
            *not_before = Instant::now() + MARKER_PAUSE_FACTOR * begun.elapsed();
        }
        Ok(())
    }

    /// Pauses at `deadline`, so that a long compaction does not delay those of areas.
    async fn compact_due_blobs(
        &self,
        blobs: &mut Blobs,
        deadline: Instant,
    ) -> Result<(), StorageError> {
        let store = self.shards.catalog_shard().store().store();
        let all = self.areas.lock().await;
        let (goal, mut compaction) = if let Some(running) = blobs.running.take() {
            running
        } else {
            let recent_bytes = all.values().map(|areas| areas.recent_bytes).sum();
            let (usage, is_urgent) = (store.blob_usage(), self.shards.headroom().is_low());
            let Some(goal) = blobs.due(usage, store.file_bytes(), recent_bytes, is_urgent) else {
                return Ok(());
            };
            let store = store.clone();
            let plan = move || match goal {
                BlobGoal::Free(part) => store.blob_compaction(part),
                BlobGoal::Merge => store.blob_merge(),
            };
            (goal, blocking(plan).await?)
        };
        while !compaction.is_done() {
            if deadline <= Instant::now() {
                blobs.running = Some((goal, compaction));
                return Ok(());
            }
            compaction = blocking(move || compaction.step().map(|()| compaction)).await?;
        }
        if goal == BlobGoal::Merge {
            blobs.merged_files = store.blob_usage().files;
        }
        Ok(())
    }

    /// Compacts all replicas of this node.
    ///
    /// Dropping the future ends the compaction after some more files.
    ///
    /// # Errors
    /// If the disk has no room for the rewritten files, or fails, or if the node stops.
    pub async fn compact(&self) -> Result<Compacted, ShardError> {
        let compacted = self.stopped.run_until_cancelled(self.compact_all()).await;
        Ok(compacted.ok_or(ShardError::Stopped { shard: self.shards.catalog_shard().id() })??)
    }

    /// Waits for the running compaction, and prevents others until the result is dropped.
    pub(crate) async fn pause(&self) -> impl Send + '_ {
        self.areas.lock().await
    }

    async fn compact_all(&self) -> Result<Compacted, StorageError> {
        let store = self.shards.catalog_shard().store().store();
        let mut all = self.areas.lock().await;
        let flushed = store.clone();
        blocking(move || flushed.flush()).await?;
        let bytes_before = store.file_bytes();
        for shard in self.track_replicas(&mut all) {
            let areas = all.entry(shard.id()).or_default();
            areas.measure(shard.store()).await;
            areas.running = None;
            areas.compact(shard.store(), Area::Shard, || shard.check_open().is_err()).await?;
            self.compactions.inc();
        }
        self.publish(&all);
        let planned = store.clone();
        let mut blobs = blocking(move || planned.blob_compaction(u64::MAX)).await?;
        while !blobs.is_done() {
            blobs = blocking(move || blobs.step().map(|()| blobs)).await?;
        }
        let bytes_after = store.file_bytes();
        tombolo_log::info!(bytes_before, bytes_after, "compacted the data store for an operator");
        let disk_free_bytes = blocking(move || store.disk_free_bytes()).await?;
        Ok(Compacted { bytes_before, bytes_after, disk_free_bytes })
    }

    fn publish(&self, all: &BTreeMap<ShardId, Areas>) {
        let bytes: u64 = all.values().map(Areas::total_removed_bytes).sum();
        self.removed_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{Actor, NamespaceId, RegionId};
    use tombolo_storage::{Store, StoreConfig};

    use super::*;
    use tombolo_shard::testing::write;

    const MIB: u64 = 1 << 20;
    const AREA: Area = Area::Records(NamespaceId::DEFAULT);

    fn usage(disk_mib: u64, removed_mib: u64) -> Usage {
        Usage { disk_bytes: disk_mib * MIB, blob_bytes: 0, removed_bytes: removed_mib * MIB }
    }

    fn update(areas: &mut Areas, disk_mib: u64, removed_mib: u64) {
        areas.update([(AREA, usage(disk_mib, removed_mib))].into(), removed_mib * MIB);
    }

    #[test]
    fn removed_blobs_make_an_area_with_small_table_files_due() {
        for (blob_bytes, due) in [(0, vec![]), (100 * MIB, vec![AREA])] {
            let mut areas = Areas::default();
            areas.update([(AREA, Usage { blob_bytes, ..usage(0, 10) })].into(), 0);
            assert_eq!(areas.due(false), due);
        }
    }

    #[test]
    fn a_busy_node_allows_more_garbage_in_blob_files_and_a_full_one_less() {
        let due = |garbage_mib, recent_mib, is_urgent| {
            let usage =
                BlobUsage { files: 32, bytes: 1000 * MIB, garbage_bytes: garbage_mib * MIB };
            Blobs::default().due(usage, usage.bytes, recent_mib * MIB, is_urgent)
        };
        assert_eq!((due(200, 0, false), due(300, 0, false)), (None, Some(BlobGoal::Free(4))));
        assert_eq!((due(400, 50, false), due(600, 50, false)), (None, Some(BlobGoal::Free(2))));
        assert_eq!((due(20, 50, true), due(40, 50, true)), (None, Some(BlobGoal::Free(32))));
    }

    #[test]
    fn many_small_blob_files_are_merged_unless_that_did_not_help() {
        let usage = BlobUsage { files: 2000, bytes: 100 * MIB, garbage_bytes: 0 };
        let due = |merged_files, file_mib| {
            Blobs { running: None, merged_files }.due(usage, file_mib * MIB, 0, false)
        };
        assert_eq!(due(0, 1000), Some(BlobGoal::Merge));
        assert_eq!((due(1500, 1000), due(0, 100_000)), (None, None));
    }

    #[test]
    fn a_pause_after_a_bulk_load_does_not_rewrite_the_store_for_its_trimmed_changes() {
        let mut load = Load::default();
        for _round in 0..2 {
            load.update(100 * MIB, 0);
            for _ in 0..SETTLED_INTERVALS {
                assert!(!load.allows(20 * MIB, 340 * MIB));
                assert!(load.allows(100 * MIB, 340 * MIB) && load.allows(2048 * MIB, MIB * MIB));
                load.update(1000, 20 * MIB);
            }
            assert!(load.allows(20 * MIB, 340 * MIB));
        }
    }

    #[tokio::test]
    async fn a_paused_compaction_continues_its_plan_unless_much_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreConfig::default()).unwrap();
        let (shard, mut areas) = (store.shard(ShardId(0)).unwrap(), Areas::default());
        for (removed_mib, planned_mib) in [(10, 10), (20, 10), (500, 500)] {
            update(&mut areas, 1000, removed_mib);
            assert!(!areas.compact(&shard, AREA, || true).await.unwrap());
            assert_eq!(areas.running.as_ref().unwrap().changed_bytes, planned_mib * MIB);
            assert_eq!(areas.removed_bytes(AREA), removed_mib * MIB, "it stays due");
        }
        assert!(areas.compact(&shard, AREA, || false).await.unwrap());
        assert!(areas.running.is_none() && areas.compacted.contains_key(&AREA));
    }

    #[tokio::test]
    async fn a_compaction_that_a_reader_has_hindered_is_repeated_once_when_that_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreConfig::default()).unwrap();
        let (shard, mut areas) = (store.shard(ShardId(0)).unwrap(), Areas::default());
        let mut state = 1u64;
        let mut put = |keys: std::ops::Range<u32>, bytes: u32| {
            let mut noise = |_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                state.to_be_bytes()[0]
            };
            write(&shard, keys.map(|it| (it.to_string(), (0..bytes).map(&mut noise).collect())));
            store.flush().unwrap();
        };
        // Larger values would be blobs.
        put(0..1024, 2 << 10);
        let reader = shard.export().unwrap();
        put(0..1024, 1);
        areas.measure(&shard).await;
        assert_eq!(areas.due(true), [AREA]);

        assert!(areas.compact(&shard, AREA, || false).await.unwrap());
        assert!(MIB < areas.usage[&AREA].disk_bytes, "the reader needs the old values");
        assert_eq!(areas.due(true), [], "it would free nothing yet");

        let next_reader = shard.export().unwrap();
        drop(reader);
        put(2000..2512, 2 << 10);
        areas.measure(&shard).await;
        assert_eq!(areas.due(true), [AREA]);
        assert!(areas.compact(&shard, AREA, || false).await.unwrap());
        assert!(areas.usage[&AREA].disk_bytes < 2 * MIB);

        drop(next_reader);
        areas.measure(&shard).await;
        assert_eq!(areas.due(true), [], "the next reader has kept nothing");
    }

    #[test]
    fn overlapping_readers_neither_postpone_a_repeat_nor_cause_endless_ones() {
        let both = BTreeMap::from([(AREA, usage(100, 90)), (Area::Other, usage(100, 90))]);
        let mut areas = Areas::default();
        areas.update(both.clone(), 0);
        areas.mark_compacted(AREA, &both, Some(10));
        areas.mark_compacted(Area::Other, &both, Some(20));
        areas.mark_compacted(Area::Shard, &both, Some(30));
        let mut due_with_oldest_reader = |oldest| {
            areas.release(|sequence| oldest < sequence);
            let due = areas.due(true);
            for &area in &due {
                areas.mark_compacted(area, &both, Some(oldest + 10));
            }
            due
        };
        assert_eq!(due_with_oldest_reader(5), []);
        assert_eq!(due_with_oldest_reader(15), [AREA]);
        assert_eq!(due_with_oldest_reader(25), [Area::Other]);
        assert_eq!(due_with_oldest_reader(100), []);
    }

    #[test]
    fn a_node_that_is_never_quiet_does_not_wait_forever() {
        let mut load = Load::default();
        let allowed_at = (1..10_000).find(|_| {
            load.update(2 * MIB, 900 * MIB);
            load.allows(900 * MIB, 10_000 * MIB)
        });
        assert_eq!(allowed_at, Some(WAITED_INTERVALS_MAX));
    }

    #[test]
    fn a_mass_deletion_is_compacted_once_when_it_has_ended() {
        let mut areas = Areas::default();
        for removed in [100, 400, 900] {
            update(&mut areas, 1000, removed);
            assert_eq!(areas.due(false), []);
        }
        update(&mut areas, 1000, 901);
        assert_eq!(areas.due(false), [AREA]);
        areas.mark_compacted(AREA, &areas.usage.clone(), None);
        // Even if the data is still on disk.
        update(&mut areas, 1000, 901);
        assert_eq!((areas.due(false), areas.due(true)), (vec![], vec![]));
    }

    #[test]
    fn changes_that_are_trimmed_during_a_compaction_are_due_afterwards() {
        let log =
            Area::Trimmed(NamespaceId::DEFAULT, Actor { region: RegionId(1), incarnation: 1 });
        let trimmed = |mib| [(log, usage(mib, mib))].into();
        for (position, due) in [(100, vec![]), (150, vec![log])] {
            let mut areas = Areas::default();
            areas.update(trimmed(100), 0);
            areas.mark_compacted(log, &trimmed(100), None);
            areas.update(trimmed(50), 0);
            areas.unmark_trimmed(&[(log, 100)].into(), &[(log, position)].into());
            assert_eq!(areas.due(false), due);
        }
    }

    #[test]
    fn a_nearly_full_disk_does_not_wait_for_more_removed_data() {
        for (disk, removed, is_due) in [(16, 1, true), (1000, 1, false), (1 << 20, 64, true)] {
            let mut areas = Areas::default();
            update(&mut areas, disk, removed);
            assert_eq!(!areas.due(true).is_empty(), is_due, "{removed} of {disk}");
            update(&mut areas, disk, removed);
            assert_eq!(areas.due(false), []);
        }
    }
}
