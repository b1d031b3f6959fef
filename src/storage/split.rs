//! Creates the children of a shard.
//!
//! A *copy* passes once over the parent's keys in RocksDB (`portion`), and writes each pair to the children
//! that inherit it (`route`), mostly as whole files (`tables`). Later writes of keys that it has passed are
//! mirrored (`mirror`). Both keep the children's trees and counts in memory (`census`). So after the seal,
//! only metadata is missing (`children`). A replica without a copy takes the same steps after the seal.
//!
//! Invariants:
//! * An unfinished child has no applied position, is not open, and has a pending mark (`crate::inventory`).
//!   The mark is durable before the child gets a table file.
//! * RocksDB gets a child's applied position after its data and its parent's seal. A crash loses only the
//!   newest batches, so a child that survives it is complete, and its parent is sealed.
//!
//! Locks, in order: `Shard::copying`, `Engine::portions`, `Engine::shards`, `Shard::applying`, the mirror, the
//! inventory.
//!
//! Not here: when to copy, and how fast (`tombolo-control`).

mod census;
mod children;
mod mirror;
mod named_rules;
mod portion;
mod route;
mod tables;

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rocksdb::properties;
use tombolo_core::{NamespaceId, Rule, ShardId, split::ShardTree};

pub(crate) use self::{
    children::Inherited, mirror::Mirror, named_rules::NamedRules, tables::clean_leftovers,
};
use self::{portion::Portion, route::Router};
use crate::{
    Position, ShardStore, StorageError, Store,
    compaction::check_step_space,
    copy_throttle::CopyThrottle,
    engine::Engine,
    layout::{self, Keys, Kind, Meta},
};

/// The copy waits at this many files in level 0. RocksDB slows down all writes at 20.
const LEVEL_0_FILES_MAX: u64 = 8;
/// The same for a prepared shard's flushes. The copy often ends at its own limit.
const FLUSH_LEVEL_0_FILES_MAX: u64 = 16;
/// From this many on, compactions do not pause for a seal.
const PAUSE_LEVEL_0_FILES_MAX: u64 = 12;
/// Nor do they for a smaller shard, because they are short.
const PAUSE_BYTES_MIN: u64 = 4 << 20;
/// Long enough for the start of the children, and the writes that have waited for them.
const SEAL_PAUSE: Duration = Duration::from_secs(2);
/// While a seal is delayed, compactions run for this long between two pauses.
const PAUSE_DISTANCE: Duration = Duration::from_secs(4);
/// From this many on, RocksDB compacts level 0, across all keys. New table files cannot pass that compaction.
const COMPACTING_LEVEL_0_FILES: u64 = 4;
/// How long finished table files wait for its end.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The copy's limit on the size of the compactions that are due, where RocksDB's limit is 64 GiB.
const COMPACTION_BYTES_MAX: u64 = 16 << 30;
/// Before a seal, the memtables are flushed at this size...
const UNFLUSHED_BYTES_MAX: u64 = 2 << 20;
/// ...or at this one, once level 0 has [`LEVEL_0_FILES_MAX`] files.
const BUSY_UNFLUSHED_BYTES_MAX: u64 = 8 << 20;

type Rules = BTreeMap<NamespaceId, Rule>;

/// The progress of a shard's copy for its children. The sizes are estimates of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preparation {
    pub copied_bytes: u64,
    pub total_bytes: u64,
    pub is_complete: bool,
}

/// The result of [`ShardStore::prepare_step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrepareStep {
    /// The step has read this much, and more follows. It is 0 if the step has only made up for new
    /// writes, and the caller must not pause then.
    Copied { bytes: u64 },
    /// RocksDB is behind with flushes or compactions. Try again later.
    Busy,
    /// The copy needs the rule of this namespace to continue.
    UnknownRule(NamespaceId),
    /// Nothing is left to copy.
    Prepared,
}

impl ShardStore {
    /// Returns the progress of the copy; `None` before it, and once it is abandoned or the children are
    /// built. Does not block.
    pub fn preparation(&self) -> Option<Preparation> {
        let has_copy = !self.inner.engine.db.inventory.lock().copies_of(self.id()).is_empty();
        has_copy.then(|| *self.inner.preparation.lock())
    }

    /// Whether the shard is sealed, and still has what its children inherit. Does not block.
    pub fn can_build_children(&self) -> bool {
        self.inner.seal().is_some_and(|seal| {
            !seal.has_deleted_user_data || self.preparation().is_some_and(|it| it.is_complete)
        })
    }

    /// Copies the next pairs for the children, and begins a copy if there is none. A sealed shard uses the
    /// rules of its seal. The calling thread takes locks that writes need, so it must have normal priority.
    /// It reads about `bytes_max` at most, or 512 KiB if that is more, and can take several seconds.
    ///
    /// Keep calling it until the seal, because an erasure abandons the copy.
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`] without room for the copy, [`StorageError::Sealed`] if the user
    /// data is deleted, or if the store fails. The step can be repeated.
    pub fn prepare_step(
        &self,
        tree: ShardTree,
        rules: &Rules,
        bytes_max: u64,
    ) -> Result<PrepareStep, StorageError> {
        let _copying = self.inner.copying.lock();
        let children = tree.children(self.id());
        let children = children.ok_or(StorageError::UnknownShard { shard: self.id() })?;
        let (store, sealed) = (self.store(), self.sealed());
        let rules = sealed.as_ref().map_or(rules, |it| &it.seal.rules);
        if self.inner.pairs.lock_mirror().as_mut().is_some_and(|it| !it.continue_with(rules)) {
            // Only the next step begins again, so that the caller can count abandoned copies.
            return self.abandon_preparation().map(|()| PrepareStep::Copied { bytes: 0 });
        }
        self.ensure_copy(tree, rules, &children)?;
        if self.preparation().is_some_and(|it| !it.is_complete) && store.is_behind() {
            return Ok(PrepareStep::Busy);
        }
        let step = self.copy_portion(bytes_max)?;
        if step == PrepareStep::Prepared {
            self.inner.preparation.lock().is_complete = true;
        }
        Ok(step)
    }

    /// Makes the memtables small before a seal, because writes wait for their flush after it. Returns false
    /// if that must wait for a compaction.
    ///
    /// # Errors
    /// If the store cannot be flushed.
    pub fn flush_ahead(&self) -> Result<bool, StorageError> {
        let store = self.store();
        if store.engine.pause.end().is_none_or(|it| PAUSE_DISTANCE <= it.elapsed()) {
            self.pause_compactions();
        }
        // The memtable grows during the first flush, which may be large.
        for flush in [Store::flush_slowly, Store::flush] {
            if self.sealed().is_some() || store.has_little_to_flush() {
                break;
            }
            if FLUSH_LEVEL_0_FILES_MAX <= store.engine.db.level_0_files() {
                return Ok(false);
            }
            flush(&store)?;
        }
        Ok(true)
    }

    /// Leaves the disk to the reads and syncs of a seal, for each of which clients wait.
    fn pause_compactions(&self) {
        let is_large = |it: Preparation| it.is_complete && PAUSE_BYTES_MIN <= it.total_bytes;
        if self.preparation().is_some_and(is_large)
            && self.inner.engine.db.level_0_files() < PAUSE_LEVEL_0_FILES_MAX
        {
            self.inner.engine.pause.begin(SEAL_PAUSE);
        }
    }

    /// Deletes the unfinished children, with drop marks.
    ///
    /// # Errors
    /// If the store cannot be written. The call can be repeated.
    pub fn abandon_preparation(&self) -> Result<(), StorageError> {
        Mirror::abandon(&mut self.inner.pairs.lock_mirror(), |_| true)
    }

    /// Completes these children of a sealed shard, durably, and abandons the copy of any other. They begin
    /// at the seal's position, with `membership` or else with that of the parent at the seal.
    ///
    /// Returns those that have data now. It does not touch a child that is open, stored or receiving a
    /// snapshot, nor any unless it [can build them](Self::can_build_children).
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`] without room for the copy, or if the store fails. The call can be
    /// repeated.
    pub fn build_children(
        &self,
        children: &[ShardId],
        membership: Option<(Position, Bytes)>,
    ) -> Result<Vec<ShardId>, StorageError> {
        let _copying = self.inner.copying.lock();
        self.pause_compactions();
        match self.complete_children(children, membership) {
            Ok(()) | Err(StorageError::Sealed { .. }) => {}
            Err(error) => return Err(error),
        }
        let mut built = Vec::new();
        for &child in children {
            let applied =
                self.inner.engine.buffers.of(child).get(Keys::new(child).meta(Meta::Applied))?;
            built.extend(applied.map(|_| child));
        }
        if !built.is_empty() {
            self.store().flush()?;
        }
        Ok(built)
    }

    /// Leaves children as [`build_children`](Self::build_children) does if its flush fails. For tests.
    ///
    /// # Errors
    /// As there.
    #[cfg(feature = "testing")]
    pub fn build_unflushed_children(&self, children: &[ShardId]) -> Result<(), StorageError> {
        let _copying = self.inner.copying.lock();
        self.complete_children(children, None)
    }

    fn complete_children(
        &self,
        children: &[ShardId],
        membership: Option<(Position, Bytes)>,
    ) -> Result<(), StorageError> {
        let Some(mut stored) = self.inner.seal().as_deref().cloned() else { return Ok(()) };
        stored.membership = membership.or(stored.membership);
        let seal = &stored.sealed.seal;
        Mirror::abandon(&mut self.inner.pairs.lock_mirror(), |it| !children.contains(&it))?;
        // A child that the present copy lacks gets another one.
        while self.ensure_copy(seal.tree, &seal.rules, children)? {
            match self.copy_portion(u64::MAX)? {
                PrepareStep::Prepared => children::complete(&self.inner, &stored)?,
                PrepareStep::UnknownRule(namespace) => {
                    let detail = format!("the seal lacks the rule of namespace {namespace}");
                    return Err(StorageError::Engine { shard: Some(self.id()), detail });
                }
                PrepareStep::Copied { .. } | PrepareStep::Busy => {}
            }
        }
        Ok(())
    }

    /// Gives the copy these rules, or begins a new one. Returns false if no child needs one.
    fn ensure_copy(
        &self,
        tree: ShardTree,
        rules: &Rules,
        children: &[ShardId],
    ) -> Result<bool, StorageError> {
        let shard = &*self.inner;
        if shard.pairs.lock_mirror().as_mut().is_some_and(|it| it.continue_with(rules)) {
            return Ok(true);
        }
        self.abandon_preparation()?;
        let (engine, total_bytes) = (&shard.engine, shard.engine.disk_bytes(shard.id));
        // It includes trimmed changes, so it must not stop a sealed shard.
        let doubled = if self.sealed().is_some() { 0 } else { engine.doubled_bytes(shard.id) };
        let (router, has_room) =
            (Router::new(tree, shard.id, rules)?, self.check_room(total_bytes + doubled));
        let (open, stored) = (engine.shards.lock(), self.store().stored_shards());
        let is_free = |id: &ShardId| {
            !stored.contains(id) && open.get(id).is_none_or(|it| it.strong_count() == 0)
        };
        let targets =
            router.children.map(|id| Some(id).filter(|id| children.contains(id) && is_free(id)));
        if targets == [None; 2] {
            return Ok(false);
        }
        // The view must not be behind RocksDB.
        let _applying = shard.applying.lock();
        shard.pairs.check_not_dropped()?;
        if self.has_deleted_user_data() {
            return Err(StorageError::Sealed { shard: shard.id });
        }
        has_room?;
        *shard.preparation.lock() = Preparation { total_bytes, ..Preparation::default() };
        let (is_sealed, mut mirror) = (self.sealed().is_some(), shard.pairs.lock_mirror());
        *mirror = Some(Mirror::begin(&engine.db, router, targets, is_sealed)?);
        Ok(true)
    }

    /// A sealed shard may use the reserve, because its keys are unavailable until it has children.
    fn check_room(&self, bytes: u64) -> Result<(), StorageError> {
        match self.sealed() {
            Some(_) => check_step_space(bytes, self.store().disk_free_bytes()?),
            None => self.store().check_free_space(bytes),
        }
    }

    /// Returns the next portion, unless the copy is complete or abandoned.
    fn read_portion(&self, bytes_max: u64) -> Result<Option<Portion>, StorageError> {
        let shard = &*self.inner;
        let plan = shard.pairs.lock_mirror().as_mut().and_then(|it| it.begin_portion(bytes_max));
        let Some(plan) = plan else { return Ok(None) };
        self.check_room(0)?;
        if plan.needs_flush {
            let flush = if self.sealed().is_some() { Store::flush } else { Store::flush_slowly };
            flush(&self.store())?;
        }
        let throttle = &mut CopyThrottle::new(&shard.engine);
        let portion = if self.sealed().is_some() {
            Portion::read(shard, plan, throttle, || false)
        } else {
            throttle.begin_step();
            let read = || Portion::read(shard, plan, throttle, || !self.copies_in_background());
            let portion = tombolo_tasks::run_at_lowest_priority("split", read);
            portion.map_err(|source| StorageError::io(&shard.engine.dir, source))?
        };
        portion.map(Some)
    }

    /// False once clients wait for the copy, or it is abandoned.
    fn copies_in_background(&self) -> bool {
        self.sealed().is_none() && self.preparation().is_some()
    }

    /// Reads a portion without the mirror's lock, and writes it with that.
    fn copy_portion(&self, bytes_max: u64) -> Result<PrepareStep, StorageError> {
        let (shard, engine) = (&*self.inner, &self.inner.engine);
        // Even if a purge waits for another shard's portion: clients may be waiting for this one.
        let _portion = engine.portions.read_recursive();
        let Some(read) = self.read_portion(bytes_max).transpose() else {
            return Ok(PrepareStep::Prepared);
        };
        let copied = read.and_then(|mut portion| {
            if portion.tables.is_some() {
                self.store().wait_for_level_0(|| self.copies_in_background());
            }
            let mut mirror = shard.pairs.lock_mirror();
            let Some(mirror) = mirror.as_mut() else { return Ok(None) };
            mirror.add_portion(&shard.pairs, &mut portion).map(|()| Some(portion))
        });
        // This also returns the space of the copy to a full disk.
        let copied = copied.or_else(|error| self.abandon_preparation().and(Err(error)))?;
        let Some(portion) = copied else { return Ok(PrepareStep::Copied { bytes: 0 }) };
        let total_bytes = engine.disk_bytes(shard.id);
        let passed = engine.table_bytes_in(&(layout::shard_start(shard.id)..portion.keys.end));
        let copied_bytes = engine.with_blobs(passed).min(total_bytes);
        *shard.preparation.lock() = Preparation { copied_bytes, total_bytes, is_complete: false };
        Ok(portion.outcome)
    }
}

impl Store {
    /// Waits for the end of a compaction of level 0, while the caller `may_wait`. Table files that came during
    /// it would be added to level 0, and have to pass through all levels.
    pub(crate) fn wait_for_level_0(&self, may_wait: impl Fn() -> bool) {
        let deadline = Instant::now() + COMPACTION_WAIT_MAX;
        while COMPACTING_LEVEL_0_FILES <= self.engine.db.level_0_files()
            && may_wait()
            && Instant::now() < deadline
        {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether a seal would gain nothing from [`ShardStore::flush_ahead`].
    pub fn has_little_to_flush(&self) -> bool {
        let is_busy = LEVEL_0_FILES_MAX <= self.engine.db.level_0_files();
        let bytes_max = if is_busy { BUSY_UNFLUSHED_BYTES_MAX } else { UNFLUSHED_BYTES_MAX };
        self.property(properties::CUR_SIZE_ALL_MEM_TABLES) < Some(bytes_max)
    }

    /// Whether more data or files could make RocksDB stall writes.
    fn is_behind(&self) -> bool {
        LEVEL_0_FILES_MAX <= self.engine.db.level_0_files()
            || Some(0) < self.property(properties::NUM_IMMUTABLE_MEM_TABLE)
            || Some(COMPACTION_BYTES_MAX)
                <= self.property(properties::ESTIMATE_PENDING_COMPACTION_BYTES)
    }
}

impl Engine {
    /// The size of what both children of a shard get.
    pub(crate) fn doubled_bytes(&self, shard: ShardId) -> u64 {
        let mut keys = Keys::new(shard);
        let ranges = [Kind::Change, Kind::Dedup, Kind::DedupBlock].map(|it| keys.kind_range(it));
        self.with_blobs(ranges.iter().map(|it| self.table_bytes_in(it)).sum())
    }

    /// Deletes a shard if it is an unfinished child. The caller has locked `shards`, so no copy begins.
    pub(crate) fn abandon_copy(&self, child: ShardId) -> Result<(), StorageError> {
        let Some(parent) = self.db.inventory.lock().source_of(child) else { return Ok(()) };
        Mirror::abandon(&mut self.buffers.of(parent).lock_mirror(), |it| it == child)
    }

    /// Waits for the steps that have begun. They may have read data that was erased since then.
    pub(crate) fn finish_portions(&self) -> Result<(), StorageError> {
        let _no_portion = self.portions.write();
        clean_leftovers(&self.db)
    }
}

#[cfg(test)]
mod tests;
