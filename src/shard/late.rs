//! Finds and keeps the late writes of a namespace ([`tombolo_core::late`]). The functions that are not
//! asynchronous block on the disk.
//!
//! Not here: when they are kept and dropped (`tombolo-upkeep`), and their list (`tombolo-service`).

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, Record,
    annex::{AnnexChange, AnnexEntry, AnnexKey},
    catalog::Namespace,
    late::{LateIndex, LateWrite, Takeover},
    ledger::{LedgerHead, LedgerPosition},
    record::Sibling,
    split::owns,
};
use tombolo_storage::{ScanRange, StorageError};

use crate::{error::ShardError, shard::Shard};

/// Most entries of one read from the store.
pub const STEP_ENTRIES_MAX: usize = 1000;
/// A read from the store ends at this size.
pub const STEP_BYTES_MAX: usize = 256 << 10;

/// Where a write can still be when the change log no longer has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Ledger,
    Records,
    Tombstones,
}

/// The writes of one record, or of one entry of the ledger.
#[derive(Debug)]
pub struct StoredWrites {
    /// A read from here begins with them.
    pub at: Bytes,
    pub key: Bytes,
    pub siblings: Vec<Sibling>,
}

/// The result of one read, and where the next begins, unless the place has ended.
pub type Step = (Vec<StoredWrites>, Option<Bytes>);

impl Shard {
    /// # Errors
    /// If the store cannot be read.
    pub fn stored_late_index(&self, id: NamespaceId) -> Result<LateIndex, StorageError> {
        Ok(match self.store().annex(id, AnnexKey::LateIndex)? {
            Some(AnnexEntry::LateIndex(index)) => index,
            _ => LateIndex::default(),
        })
    }

    /// The stored index, with what the regions have published since.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn late_index(&self, namespace: NamespaceId) -> Result<LateIndex, StorageError> {
        let Some(recorded) = self.store().policy(namespace) else {
            return Ok(LateIndex::default());
        };
        let (mut index, writers) = (self.stored_late_index(namespace)?, &recorded.policy.writers);
        for (epoch, cut) in self.policies().takeovers(namespace) {
            // Without its homes, the writes of other prefixes would count as late.
            if epoch <= writers.epoch {
                let homes = (epoch == writers.epoch).then(|| writers.homes.clone());
                index.merge(&Takeover { epoch, cut, homes, ..Takeover::default() });
            }
        }
        // A region's cut has all writes that it made before it recorded its epoch.
        let mut cuts = BTreeMap::new();
        let listed = self.topology().policies.of(namespace);
        for (&region, progress) in listed.iter().flat_map(|listed| &listed.progress) {
            if let Some(it) =
                progress.shard(self.topology().tree(), self.id()).filter(|it| it.stage.is_source())
            {
                cuts.insert(
                    Actor { region, incarnation: it.incarnation },
                    (it.stamp.epoch, &it.cut),
                );
            }
        }
        for takeover in index.takeovers.values_mut() {
            for (&actor, (_, cut)) in cuts.iter().filter(|(_, it)| takeover.epoch <= it.0) {
                takeover.ends.entry(actor).or_insert(cut.get(actor));
            }
        }
        Ok(index)
    }

    /// Reads a step of a place. `from` is empty at its start. Of the ledger, it returns only the entries
    /// whose heads are `wanted`.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub fn stored_writes(
        &self,
        namespace: NamespaceId,
        place: Place,
        from: Bytes,
        wanted: impl Fn(&LedgerHead) -> bool,
    ) -> Result<Step, ShardError> {
        let (records, next) = match place {
            Place::Ledger => return Ok(self.losers(namespace, from, wanted)?),
            Place::Records => {
                let range = ScanRange { start: from, ..ScanRange::default() };
                let page = self.scan(namespace, &range, STEP_ENTRIES_MAX, STEP_BYTES_MAX)?;
                (page.records, page.next)
            }
            Place::Tombstones => {
                let mut found = self.store().tombstones(namespace, &from, STEP_ENTRIES_MAX + 1)?;
                let next = found.get(STEP_ENTRIES_MAX).map(|(key, _)| key.clone());
                found.truncate(STEP_ENTRIES_MAX);
                (found, next)
            }
        };
        let writes = |(key, record): (Bytes, Record)| StoredWrites {
            at: key.clone(),
            key,
            siblings: record.siblings().to_vec(),
        };
        Ok((records.into_iter().map(writes).collect(), next))
    }

    /// Newest first. `at`: the last position that was read.
    fn losers(
        &self,
        namespace: NamespaceId,
        mut at: Bytes,
        wanted: impl Fn(&LedgerHead) -> bool,
    ) -> Result<Step, StorageError> {
        let (store, before) = (self.store(), LedgerPosition::from_bytes(&at));
        let (mut heads, mut bytes, mut has_room) = (Vec::new(), 0, true);
        store.each_conflict(namespace, HybridTime::ZERO, before, |position, head| {
            let is_wanted = wanted(&head);
            heads.push((position, is_wanted));
            bytes += if is_wanted { head.bytes } else { 0 };
            has_room = heads.len() < STEP_ENTRIES_MAX && bytes < STEP_BYTES_MAX as u64;
            has_room
        })?;
        let mut found = Vec::new();
        for (position, is_wanted) in heads {
            if is_wanted && let Some(entry) = store.ledger_entry(namespace, position.id)? {
                found.push(StoredWrites { at, key: entry.key, siblings: vec![entry.loser] });
            }
            at = Bytes::copy_from_slice(&position.to_bytes());
        }
        Ok((found, (!has_room).then_some(at)))
    }

    /// Adds late writes to the annex, in commands that fit into a log entry. Skips the keys of other shards,
    /// which a child finds in the changes of its parent.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn keep_late(
        &self,
        namespace: &Namespace,
        mut writes: Vec<LateWrite>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        writes.retain(|it| owns(self.store().position(), namespace.rule, &it.key));
        let bytes_max = STEP_BYTES_MAX.min(self.group().command_bytes_max() / 2) as u64;
        while !writes.is_empty() {
            let mut bytes = 0;
            let excess = writes.iter().position(|write| {
                bytes += write.bytes();
                bytes_max < bytes
            });
            let rest = writes.split_off(excess.map_or(writes.len(), |at| at.max(1)));
            self.change_annex(namespace.id, AnnexChange::KeepLate(writes), deadline).await?;
            writes = rest;
        }
        Ok(())
    }
}
