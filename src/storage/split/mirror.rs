//! Keeps unfinished children equal to the part of their parent that the copy has passed.
//!
//! The mirror is behind the write-back buffer, so the children get the same chunks as the parent. It is
//! protected by the lock under which the parent writes to RocksDB. Its failures abandon the copy, and do not
//! affect the parent.
//!
//! Invariant: a copy writes neither a key nor a deleted range ahead of itself. Otherwise RocksDB could not add
//! table files to its last level, and might stop all writes for a flush.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use tombolo_core::{NamespaceId, ShardId};

use super::{
    PrepareStep, Rules,
    census::Census,
    portion::{Plan, Portion, TABLE_BYTES_MAX, TABLE_BYTES_MIN},
    route::{self, Route, RouteError, Router, Writes},
};
use crate::{
    StorageError,
    database::Database,
    layout::{self, Keys, Meta, PREFIX_BYTES},
    pairs::{Key, Pairs, each_joined},
};

/// The state of a copy.
pub(crate) struct Mirror {
    db: Arc<Database>,
    pub(super) router: Arc<Router>,
    /// The children that are written.
    pub(super) targets: [Option<ShardId>; 2],
    pub(super) census: Census,
    /// The namespaces whose rule has decided where a pair goes.
    routed: BTreeSet<NamespaceId>,
    /// The first key of the parent that the copy has not passed.
    next: Vec<u8>,
    /// The bytes that the parent has written ahead of the copy, in the kind of keys that this is passing.
    /// As many are copied without throttling, or the copy might never reach the end of a growing log.
    backlog_bytes: u64,
    /// Whether the last portion had hardly any blobs. The first is in batches, which suits a small shard.
    suits_tables: bool,
    /// Whether a portion in table files has been planned.
    has_tables: bool,
    /// Set while a portion is being read.
    missed: Option<Missed>,
    /// Whether the parent has written its seal. The children inherit nothing that it writes later.
    is_sealed: bool,
    /// Why the children may differ from the parent, so that the copy can only be abandoned.
    fault: Option<String>,
}

/// What the parent has changed ahead of the copy.
#[derive(Default)]
struct Missed {
    trims: Vec<Range<Vec<u8>>>,
    keys: Vec<Key>,
}

impl Mirror {
    pub(super) fn begin(
        db: &Arc<Database>,
        router: Router,
        targets: [Option<ShardId>; 2],
        is_sealed: bool,
    ) -> Result<Self, StorageError> {
        db.begin_copies(router.parent, &Vec::from_iter(targets.into_iter().flatten()))?;
        Ok(Self {
            db: Arc::clone(db),
            next: layout::shard_start(router.parent),
            router: Arc::new(router),
            targets,
            census: Census::default(),
            routed: BTreeSet::new(),
            backlog_bytes: 0,
            suits_tables: false,
            has_tables: false,
            missed: None,
            is_sealed,
            fault: None,
        })
    }

    /// Deletes the children that are `chosen`. The copy ends with its last one.
    pub(crate) fn abandon(
        slot: &mut Option<Self>,
        chosen: impl Fn(ShardId) -> bool,
    ) -> Result<(), StorageError> {
        let Some(mirror) = slot else { return Ok(()) };
        for side in 0..mirror.targets.len() {
            if let Some(child) = mirror.targets[side].filter(|&it| chosen(it)) {
                mirror.db.delete_copy(child).inspect_err(|_| mirror.invalidate())?;
                mirror.targets[side] = None;
            }
        }
        if let Some(Self { router, fault: Some(reason), .. }) =
            slot.take_if(|it| it.targets == [None; 2])
        {
            tracing::info!(shard = %router.parent, reason, "abandoned the copy for a split");
        }
        Ok(())
    }

    /// Mirrors a batch, before RocksDB gets it. Fails only if the copy can be neither kept nor abandoned.
    pub(crate) fn follow<'a>(
        slot: &mut Option<Self>,
        parent: &Pairs,
        ranges: &[Range<Vec<u8>>],
        pairs: impl Iterator<Item = (&'a Key, &'a Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        let Some(mirror) = slot else { return Ok(()) };
        if mirror.fault.is_none() && !(mirror.is_sealed && mirror.is_complete()) {
            if ranges.iter().any(route::is_erasure) {
                mirror.fault = Some("the shard erases data".to_owned());
            } else if !mirror.is_sealed {
                mirror.fault =
                    mirror.add_batch(parent, ranges, pairs).err().map(|it| it.to_string());
            }
        }
        if mirror.fault.is_none() {
            return Ok(());
        }
        Self::abandon(slot, |_| true)
    }

    /// Notes that RocksDB has refused a write, such as the batch that was mirrored last.
    pub(crate) fn invalidate(&mut self) {
        self.fault.get_or_insert_with(|| "a write has failed".to_owned());
    }

    pub(super) fn is_complete(&self) -> bool {
        self.fault.is_none() && self.next == layout::shard_end(self.router.parent)
    }

    /// Adds or replaces rules, because nodes differ on those of deleted namespaces. Returns false if the copy must
    /// begin again.
    pub(super) fn continue_with(&mut self, rules: &Rules) -> bool {
        for (&namespace, &rule) in rules {
            if self.router.rules.get(&namespace).is_none_or(|it| it.is_typed() != rule.is_typed()) {
                if self.routed.contains(&namespace) {
                    self.fault.get_or_insert_with(|| "a namespace has another rule".to_owned());
                }
                Arc::make_mut(&mut self.router).rules.insert(namespace, rule);
            }
        }
        self.fault.is_none()
    }

    fn count(&mut self, route: Route) {
        self.census.add(route);
        if let Route::One { namespace, .. } = route {
            self.routed.insert(namespace);
        }
    }

    /// Plans the next portion, unless the copy is complete. Only one in batches may exceed `bytes_max`.
    pub(super) fn begin_portion(&mut self, bytes_max: u64) -> Option<Plan> {
        (!self.is_complete()).then(|| {
            self.missed = Some(Missed::default());
            let has_tables = self.suits_tables && TABLE_BYTES_MIN <= bytes_max;
            Plan {
                router: Arc::clone(&self.router),
                start: self.next.clone(),
                table_bytes: has_tables.then_some(bytes_max.min(TABLE_BYTES_MAX)),
                needs_flush: has_tables && !std::mem::replace(&mut self.has_tables, true),
            }
        })
    }

    /// Writes a portion, and what has changed in its range since [`begin_portion`](Self::begin_portion).
    /// After an error, the copy must be abandoned.
    pub(super) fn add_portion(
        &mut self,
        parent: &Pairs,
        portion: &mut Portion,
    ) -> Result<(), StorageError> {
        let Portion { keys, routes, tables, writes, suits_tables, outcome } = portion;
        let missed = self.missed.take().unwrap_or_default();
        let is_inside = |key: &Key| key[..] < keys.end[..];
        let changed: BTreeSet<Key> = missed.keys.into_iter().filter(is_inside).collect();
        routes.retain(|(key, _)| !changed.contains(key));
        let trims = missed.trims.into_iter().filter(|it| it.start < keys.end);
        trims.for_each(|it| writes.delete_range(it.start..it.end.min(keys.end.clone())));
        for key in changed {
            let value = parent.get_written_back(&key)?;
            match self.router.route(&key, value.as_deref()) {
                Ok(route) => {
                    writes.set(route, &key, value.as_deref());
                    routes.push((key, route));
                }
                Err(RouteError::UnknownRule(namespace)) => {
                    // The next step reads the portion again.
                    *outcome = PrepareStep::UnknownRule(namespace);
                    return Ok(());
                }
                Err(RouteError::Storage(error)) => return Err(error),
            }
        }
        tables.as_ref().map_or(Ok(()), |it| it.ingest(self.targets))?;
        self.write(writes)?;
        self.suits_tables = *suits_tables;
        routes.iter().for_each(|&(_, route)| self.count(route));
        if self.next.get(..PREFIX_BYTES) != keys.end.get(..PREFIX_BYTES) {
            self.backlog_bytes = 0;
        } else if let PrepareStep::Copied { bytes } = outcome
            && *bytes <= self.backlog_bytes
        {
            self.backlog_bytes -= std::mem::take(bytes);
        }
        self.next.clone_from(&keys.end);
        Ok(())
    }

    fn add_batch<'a>(
        &mut self,
        parent: &Pairs,
        ranges: &[Range<Vec<u8>>],
        pairs: impl Iterator<Item = (&'a Key, &'a Option<Bytes>)>,
    ) -> Result<(), RouteError> {
        parent.named_rules.complete(&mut self.router);
        let (mut writes, mut keys) = (Writes::new(&self.router), Keys::new(parent.shard));
        for range in ranges.iter().filter(|it| route::is_trim(it)) {
            if range.start < self.next {
                writes.delete_range(range.start.clone()..range.end.clone().min(self.next.clone()));
            }
            if let Some(missed) = self.missed.as_mut().filter(|_| self.next < range.end) {
                missed.trims.push(range.start.clone().max(self.next.clone())..range.end.clone());
            }
        }
        let (seal_key, mut result) = (keys.meta(Meta::Seal), Ok(()));
        each_joined(pairs, |key, value| {
            self.is_sealed |= key[..] == *seal_key;
            if self.next[..] <= key[..] {
                self.missed.iter_mut().for_each(|missed| missed.keys.push(key.clone()));
                if key.get(..PREFIX_BYTES) == self.next.get(..PREFIX_BYTES) {
                    self.backlog_bytes += value.map_or(0, |it| key.len() + it.len()) as u64;
                }
            } else if result.is_ok() {
                result = self.add_pair(parent, &mut writes, key, value);
            }
        });
        result?;
        Ok(self.write(&mut writes)?)
    }

    fn add_pair(
        &mut self,
        parent: &Pairs,
        writes: &mut Writes,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), RouteError> {
        // The run has just read the old value, so a cache usually has it.
        if route::is_counted(key)
            && let Some(old) = parent.get_written_back(key)?
        {
            self.census.remove(self.router.route(key, Some(&old))?);
        }
        let route = self.router.route(key, value)?;
        self.count(route);
        writes.set(route, key, value);
        Ok(())
    }

    fn write(&self, writes: &mut Writes) -> Result<(), StorageError> {
        for (batch, target) in writes.batches.iter_mut().zip(self.targets) {
            if let Some(child) = target.filter(|_| !batch.is_empty()) {
                self.db.write_batch(child, std::mem::take(batch))?;
            }
        }
        Ok(())
    }
}
