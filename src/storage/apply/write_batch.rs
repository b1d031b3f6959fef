//! Writes the results of a run: first the batch, then the state that readers see.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, NamespaceId, Record, element, level, merkle, recent::Recent,
    record::Sibling,
};
use tombolo_sabotage::Bug;

use super::{ChangedRecord, Run, tally::live_bytes};
use crate::{
    Position, StorageError, changes, in_memory,
    layout::{ExpiringValue, Meta, TreeKey},
    read::outlines::{OUTLINED_BYTES_MIN, encode_outline},
    shard::{encode_applied, encode_membership, encode_meta},
    sizes::{Sums, data_bytes},
    tree::{LeafChanges, PendingLeaves, encode_block, encode_changes},
};

/// How a record is stored and indexed. Tombstones have no digest and no index entries.
#[derive(Clone, Default)]
pub(super) struct RecordState {
    pub(super) is_live: bool,
    is_tombstone: bool,
    /// The approximate size of a record with a value.
    pub(super) bytes: u64,
    /// What a record with a value adds to the size of its namespace.
    data_bytes: Option<u64>,
    digest: u64,
    expiring: Vec<ExpiringValue>,
    /// The time of the latest sibling, if the record is an open conflict.
    conflict_time: Option<HybridTime>,
}

impl RecordState {
    pub(super) fn new(key: &[u8], record: Option<&Record>) -> Self {
        match record {
            None => Self::default(),
            Some(record) if record.is_dead() => Self { is_tombstone: true, ..Self::default() },
            Some(record) => Self {
                is_live: true,
                is_tombstone: false,
                bytes: live_bytes(key, Some(record)),
                data_bytes: Some(data_bytes(key, record)),
                digest: merkle::digest(key, record),
                expiring: record.siblings().iter().filter_map(|it| expiring(record, it)).collect(),
                conflict_time: conflict_time(key, record),
            },
        }
    }
}

fn expiring(record: &Record, sibling: &Sibling) -> Option<ExpiringValue> {
    Some(ExpiringValue { expires_at: record.expiry_of(sibling)?, dot: sibling.dot })
}

/// If a record is an open conflict, returns the time of its latest sibling. Siblings with equal
/// content, such as those of set entries, are no conflict. The result is the same in every region.
fn conflict_time(key: &[u8], record: &Record) -> Option<HybridTime> {
    let mut siblings = record.concurrent();
    let first = siblings.next()?;
    let differ = siblings.any(|other| other.content != first.content);
    (differ && !record.is_dead() && !only_marks_presence(key, record)).then(|| record.latest_time())
}

/// Whether a record is a set entry or a flag, whose siblings differ at most in their deadlines.
fn only_marks_presence(key: &[u8], record: &Record) -> bool {
    let is_empty =
        |it: &Sibling| matches!(&it.content, Content::Value { data, .. } if data.is_empty());
    let is_mark =
        |it: element::Element| matches!(it.part.kind(), element::Kind::Set | element::Kind::Flag);
    record.siblings().iter().all(is_empty) && element::Element::from_key(key).is_some_and(is_mark)
}

/// The effects of changed records on the counts and trees in memory.
#[derive(Default)]
struct RecordEffects {
    /// The number of added and removed tombstones.
    tombstones: BTreeMap<NamespaceId, (u64, u64)>,
    /// The number of added and removed open conflicts.
    open_conflicts: BTreeMap<NamespaceId, (u64, u64)>,
    /// The changes of the namespaces' sizes.
    sizes: BTreeMap<NamespaceId, Sums>,
    /// Changed leaves of the Merkle trees.
    leaves: BTreeMap<NamespaceId, LeafChanges>,
    /// The next [`View::roots`](crate::shard::View::roots).
    roots: Option<u64>,
}

/// Applies numbers of added and removed items to counts that have no zeros.
fn update_counts(
    counts: &mut BTreeMap<NamespaceId, u64>,
    changes: BTreeMap<NamespaceId, (u64, u64)>,
) {
    for (namespace, (added, removed)) in changes {
        let count = (counts.remove(&namespace).unwrap_or_default() + added).saturating_sub(removed);
        if count > 0 {
            counts.insert(namespace, count);
        }
    }
}

impl Run<'_> {
    /// Writes the batch, then updates the state that readers see.
    pub(super) fn write(mut self, last: Position) -> Result<(), StorageError> {
        if self.is_packed && !self.shard.view.read().is_packed {
            self.batch.put(self.keys.meta(Meta::Packed), encode_meta(&true));
        }
        self.put_erased_logs()?;
        self.put_indexes()?;
        self.count_bytes();
        let RecordEffects { tombstones, open_conflicts, sizes, leaves, roots } =
            self.fill_batch(last);
        let (shard, overlay) = (self.shard, self.overlay);
        // A reader checks the stage after the data, and must not take erased data for absent keys. A
        // thread that must not block cannot erase, and the run is then executed again.
        for namespace in self.erased.iter().filter(|_| !in_memory::is_active()) {
            let recorded = self.policies.get(namespace).cloned().flatten();
            if let Some(recorded) = recorded.filter(|it| it.check_read().is_err()) {
                shard.view.write().set_policy(*namespace, Some(recorded));
            }
        }
        if self.has_changed_seal {
            shard.is_sealed.store(true, Ordering::SeqCst);
        }
        shard.pairs.write(self.batch)?;
        shard.tally.lock().add(self.tally);

        let has_staged = !overlay.staging.is_empty() || !self.erased.is_empty();
        let has_advanced = !overlay.frontiers.is_empty() || has_staged;
        let new_members = self.members.clone();
        let has_new_policies = !self.policies.is_empty();
        {
            let mut view = shard.view.write();
            // These change what readers see of any record.
            let replaced =
                || self.erased.iter().chain(overlay.staging.keys()).chain(overlay.staged.keys());
            if self.started_over || replaced().any(|&it| it == NamespaceId::CATALOG) {
                view.changed.catalog_keys = Recent::default();
            } else if let Some(records) = overlay.records.get(&NamespaceId::CATALOG) {
                // Copied, because a key shares the memory of its log entry.
                view.changed
                    .catalog_keys
                    .extend(records.keys().map(|it| Bytes::copy_from_slice(it)));
            }
            let written = sizes.keys().filter(|&it| !overlay.frontiers.contains_key(it));
            let changed = written.chain(overlay.frontiers.keys()).chain(overlay.closed.keys());
            view.changed.data.extend(changed.chain(replaced()).copied());
            for &namespace in &self.erased {
                view.erase(namespace);
                self.applying.pending_leaves.remove(&namespace);
                self.applying.log_ends.retain(|(logged, _), _| *logged != namespace);
            }
            (view.applied, view.roots) = (Some(last), roots);
            view.is_packed = self.is_packed;
            view.seal = self.seal;
            if self.membership.is_some() {
                view.membership = self.membership;
            }
            update_counts(&mut view.tombstones, tombstones);
            update_counts(&mut view.open_conflicts, open_conflicts);
            for (namespace, changes) in sizes {
                view.sizes.add(namespace, changes);
            }
            overlay.ledger.count(&mut view.ledgers);
            for (&namespace, changes) in &leaves {
                let tree = view.trees.entry(namespace).or_default();
                changes.iter().for_each(|&(leaf, change)| tree.toggle(leaf, change));
                let pending_leaves = self.applying.pending_leaves.entry(namespace).or_default();
                if pending_leaves.is_full_with(changes) {
                    *pending_leaves = PendingLeaves::default();
                } else {
                    pending_leaves.add(changes);
                }
            }
            view.position = self.position;
            self.commits.publish(&mut view);
            view.frontiers.extend(overlay.frontiers);
            view.trimmed.extend(overlay.trimmed);
            view.branches.extend(overlay.branches);
            view.closed.extend(overlay.closed);
            view.integrity.extend(overlay.integrity);
            for (namespace, indexes) in overlay.indexes {
                match indexes {
                    Some(indexes) => view.indexes.insert(namespace, indexes),
                    None => view.indexes.remove(&namespace),
                };
            }
            for (namespace, staging) in overlay.staging {
                match staging {
                    Some(staging) => view.staging.insert(namespace, staging),
                    None => view.staging.remove(&namespace),
                };
            }
            for (namespace, recorded) in self.policies {
                view.set_policy(namespace, recorded);
            }
            if let Some(links) = self.links {
                view.links = links;
            }
            if let Some(members) = self.members {
                view.members = members;
            }
            if let Some(roster) = &self.roster {
                view.roster = roster.clone();
            }
        }
        for (log, appended) in overlay.appended {
            self.applying.log_ends.extend(appended.changes.last().map(|last| (log, last.end)));
        }
        if self.started_over {
            self.applying.marks = shard.load_marks()?;
        }
        if self.has_changed_seal {
            shard.publish_seal();
        }
        if let Some(members) = new_members {
            shard.members.send_replace(members);
        }
        if let Some(roster) = self.roster {
            shard.roster.send_replace(roster);
        }
        if has_new_policies {
            shard.policy_changes.send_replace(());
        }
        shard.applied.send_replace(last.index);
        if has_advanced {
            shard.frontier_advances.send_modify(|count| *count += 1);
        }
        if has_staged {
            shard.staging_changes.send_replace(());
        }
        Ok(())
    }

    /// Adds all changes to the batch.
    fn fill_batch(&mut self, last: Position) -> RecordEffects {
        let records: usize = self.overlay.records.values().map(BTreeMap::len).sum();
        self.batch.reserve(2 * records + 4);
        let mut effects = self.put_records();
        effects.roots = self.stores_roots.then(|| self.roots_after(&effects.leaves));
        self.put_changes();
        self.put_trees(&effects.leaves, last.index);
        std::mem::take(&mut self.overlay.requests).write(&mut self.keys, &mut self.batch);
        self.overlay.ledger.write(&mut self.keys, &mut self.batch);
        for (&namespace, frontier) in &self.overlay.frontiers {
            self.batch.put(self.keys.meta(Meta::Frontier(namespace)), encode_meta(frontier));
        }
        for (&namespace, trimmed) in &self.overlay.trimmed {
            self.batch.put(self.keys.meta(Meta::Trimmed(namespace)), encode_meta(trimmed));
        }
        for (&namespace, branches) in &self.overlay.branches {
            self.batch.put(self.keys.meta(Meta::Branches(namespace)), encode_meta(branches));
        }
        for (&namespace, closed) in &self.overlay.closed {
            self.batch.put(self.keys.meta(Meta::Closed(namespace)), encode_meta(closed));
        }
        for (&namespace, integrity) in &self.overlay.integrity {
            self.batch.put(self.keys.meta(Meta::Integrity(namespace)), encode_meta(&**integrity));
        }
        for (&(namespace, key), entry) in &self.overlay.annex {
            let key = self.keys.annex(namespace, key);
            self.batch.set(key, entry.as_ref().map(|it| it.to_bytes()));
        }
        self.commits.write(&mut self.keys, &mut self.batch);
        self.put_staged();
        for (&namespace, recorded) in &self.policies {
            let key = self.keys.meta(Meta::Policy(namespace));
            self.batch.set(key, recorded.as_deref().map(encode_meta));
        }
        if let Some(seal) = self.seal.as_deref().filter(|_| self.has_changed_seal) {
            self.batch.put(self.keys.meta(Meta::Seal), encode_meta(seal));
        }
        if let Some(links) = &self.links {
            self.batch.put(self.keys.meta(Meta::Links), encode_meta(links));
        }
        if let Some(members) = &self.members {
            self.batch.put(self.keys.meta(Meta::Members), encode_meta(members));
        }
        if let Some(roster) = &self.roster {
            self.batch.put(self.keys.meta(Meta::Roster), encode_meta(&**roster));
        }
        if let Some((position, membership)) = &self.membership {
            let value = encode_membership(*position, membership);
            self.batch.put(self.keys.meta(Meta::Membership), value);
        }
        let before = self.applied.filter(|_| Bug::RepeatedBatch.is_on());
        let applied = encode_applied(before.unwrap_or(last), effects.roots);
        self.batch.put(self.keys.meta(Meta::Applied), applied);
        effects
    }

    fn roots_after(&self, leaves: &BTreeMap<NamespaceId, LeafChanges>) -> u64 {
        let view = self.shard.view.read();
        let erased = self.erased.iter().filter_map(|it| Some(view.trees.get(it)?.root()));
        let changes = leaves.values().flatten().map(|(_, change)| *change);
        let before = view.roots.unwrap_or_else(|| view.sum_of_roots());
        erased.chain(changes).fold(before, |sum, it| sum ^ it)
    }

    /// Adds the changed records and their indexes.
    fn put_records(&mut self) -> RecordEffects {
        let mut effects = RecordEffects::default();
        for (&namespace, records) in &self.overlay.records {
            let mut leaves = LeafChanges::with_capacity(records.len());
            let sizes = effects.sizes.entry(namespace).or_default();
            for (key, ChangedRecord { before, record }) in records {
                let after = RecordState::new(key, record.as_ref());
                sizes.count(before.data_bytes, after.data_bytes);
                match record {
                    Some(record) if after.is_live => {
                        self.batch.put(self.keys.record(namespace, key), record.to_bytes());
                    }
                    _ if before.is_live => self.batch.delete(self.keys.record(namespace, key)),
                    _ => {}
                }
                match record.as_ref().filter(|_| level::OUTLINES <= self.level) {
                    Some(record) if OUTLINED_BYTES_MIN <= after.bytes => {
                        let outline = encode_outline(after.digest, record);
                        self.batch.put(self.keys.outline(namespace, key), outline);
                    }
                    _ if OUTLINED_BYTES_MIN <= before.bytes => {
                        self.batch.delete(self.keys.outline(namespace, key));
                    }
                    _ => {}
                }
                let change = before.digest ^ after.digest;
                if change != 0 {
                    leaves.push((merkle::leaf_of(key), change));
                }
                match (before.is_live, after.is_live) {
                    (false, true) => self.batch.put(self.keys.hash(namespace, key), Bytes::new()),
                    (true, false) => self.batch.delete(self.keys.hash(namespace, key)),
                    (true | false, _) => {}
                }
                for value in before.expiring.iter().filter(|it| !after.expiring.contains(it)) {
                    self.batch.delete(self.keys.expiry(namespace, key, *value));
                }
                for value in after.expiring.iter().filter(|it| !before.expiring.contains(it)) {
                    self.batch.put(self.keys.expiry(namespace, key, *value), Bytes::new());
                }
            }
            if !leaves.is_empty() {
                effects.leaves.insert(namespace, leaves);
            }
            for (key, ChangedRecord { before, record }) in records {
                let (old, new) =
                    (before.conflict_time, record.as_ref().and_then(|it| conflict_time(key, it)));
                if old == new {
                    continue;
                }
                let (added, removed) = effects.open_conflicts.entry(namespace).or_default();
                *added += u64::from(new.is_some());
                *removed += u64::from(old.is_some());
                if let Some(time) = old {
                    self.batch.delete(self.keys.open_conflict(namespace, time, key));
                }
                if let Some(time) = new {
                    self.batch.put(self.keys.open_conflict(namespace, time, key), Bytes::new());
                }
            }
            let (mut added, mut removed) = (0, 0);
            for (key, ChangedRecord { before, record }) in records {
                let tombstone = record.as_ref().filter(|record| record.is_dead());
                if let Some(tombstone) = tombstone {
                    self.batch.put(self.keys.tombstone(namespace, key), tombstone.to_bytes());
                }
                match (before.is_tombstone, tombstone.is_some()) {
                    (true, false) => {
                        self.batch.delete(self.keys.tombstone(namespace, key));
                        removed += 1;
                    }
                    (false, true) => added += 1,
                    (true, true) | (false, false) => {}
                }
            }
            if added + removed > 0 {
                effects.tombstones.insert(namespace, (added, removed));
            }
        }
        effects
    }

    /// Adds the appended changes, unless the run has also trimmed them.
    fn put_changes(&mut self) {
        for (&(namespace, actor), appended) in &self.overlay.appended {
            let trimmed = self.overlay.trimmed.get(&namespace).map_or(0, |it| it.get(actor));
            let kept = appended.changes.partition_point(|change| change.first_seq <= trimmed);
            changes::encode(&appended.changes[kept..], self.is_packed, |seq, value| {
                self.batch.put(self.keys.change(namespace, actor, seq), value);
            });
        }
    }

    /// Adds the changed diffs, and the progress of repairs.
    fn put_staged(&mut self) {
        for (&namespace, staging) in &self.overlay.staging {
            let key = self.keys.meta(Meta::Staging(namespace));
            self.batch.set(key, staging.as_ref().map(encode_meta));
        }
        for (&namespace, changes) in &self.overlay.staged {
            for (key, diff) in &changes.keys {
                let diff = diff.as_ref();
                self.batch.set(self.keys.staged(namespace, key), diff.map(|it| it.to_bytes()));
                self.batch.set(self.keys.staged_leaf(namespace, key), diff.map(|_| Bytes::new()));
            }
        }
    }

    /// Adds the changed leaves, or the blocks that contain them if enough changes are pending.
    fn put_trees(&mut self, leaves: &BTreeMap<NamespaceId, LeafChanges>, index: u64) {
        for (&namespace, changes) in leaves {
            let mut pending_leaves = match self.applying.pending_leaves.get(&namespace) {
                Some(pending_leaves) if !self.has_erased(namespace) => *pending_leaves,
                Some(_) | None => PendingLeaves::default(),
            };
            if !pending_leaves.is_full_with(changes) {
                let key = self.keys.tree(TreeKey::Changes(namespace, index));
                self.batch.put(key, encode_changes(changes));
                continue;
            }
            pending_leaves.add(changes);
            let mut tree = self.viewed(namespace, |view| view.trees.get(&namespace).cloned());
            changes.iter().for_each(|&(leaf, change)| tree.toggle(leaf, change));
            for high in pending_leaves.blocks() {
                let key = self.keys.tree(TreeKey::Block(namespace, high));
                self.batch.set(key, tree.block(high).as_ref().map(encode_block));
            }
            let from = self.keys.tree(TreeKey::Changes(namespace, 0)).to_vec();
            let to = self.keys.tree(TreeKey::Changes(namespace, index)).to_vec();
            self.batch.delete_range(from..to);
        }
    }
}
