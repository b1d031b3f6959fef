//! Erases namespaces: one at a time, or all without a policy when the region starts over. Values that
//! operators must review are kept.
//!
//! The data is deleted by ranges, which takes the same time for any amount of it. It stays in the files
//! until they are compacted (`crate::erasure::purge`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, RegionId, ShardState, VersionVector,
    branch::Branch,
    codec::{Codec, Writer},
    execute::{Erasure, needs_review},
    record::Sibling,
    staging::each_unfolded,
};

use super::{Overlay, Run};
use crate::{
    Area, StorageError, in_memory,
    layout::{Kind, Meta},
    requests::RequestChanges,
    shard::{Shard, decode_whole},
};

/// Format version of a value kept for review. It consists of the version, the branch on which it
/// was written, and the sibling.
const REVIEW_VERSION: u8 = 3;

/// In place of the branch of a value that a repair has dropped. The frontier covers it, but it has not come back.
pub(crate) const DROPPED_BY_REPAIR: Branch = Branch { id: u32::MAX, since: 1, follows: u32::MAX };

pub(super) fn encode_review(branch: Branch, sibling: &Sibling) -> Bytes {
    let mut writer = Writer::with_capacity(64);
    writer.u8(REVIEW_VERSION);
    branch.encode(&mut writer);
    sibling.encode(&mut writer);
    writer.finish()
}

/// A value for review, with its key in the store.
type Review = (Vec<u8>, Bytes);

impl Run<'_> {
    pub(super) fn try_erase(
        &mut self,
        namespace: NamespaceId,
        erasure: Erasure<'_>,
    ) -> Result<(), StorageError> {
        // The batch could not be written, so the scans would be wasted.
        if in_memory::is_active() {
            return Err(StorageError::WouldBlock);
        }
        match erasure {
            Erasure::Data => {}
            Erasure::Review(known) => {
                let reviews = self.reviews(namespace, Some(known), None)?;
                reviews.into_iter().for_each(|(key, value)| self.batch.put(&key, value));
            }
            Erasure::WithReviews => {
                self.batch.delete_range(self.keys.range(Kind::Review, namespace, b"", None));
            }
        }
        self.drop_data(namespace);
        Ok(())
    }

    /// Erases the namespaces without a policy, and the results of requests. With `only`, keeps only the
    /// writes of that region for review.
    pub(super) fn try_start_over(
        &mut self,
        known: &BTreeMap<NamespaceId, VersionVector>,
        only: Option<RegionId>,
    ) -> Result<(), StorageError> {
        let mut namespaces = self.shard.namespaces_with(&Kind::DATA)?;
        namespaces.extend(self.overlay.namespaces());
        namespaces.retain(|&namespace| self.policy(namespace).is_none());
        let mut reviews = Vec::new();
        for namespace in namespaces {
            reviews.extend(self.reviews(namespace, known.get(&namespace), only)?);
            self.drop_data(namespace);
        }
        for kind in [Kind::Dedup, Kind::DedupBlock] {
            self.batch.delete_range(self.keys.kind_range(kind));
        }
        // Last, because each deleted range is compared with all pairs of the batch.
        reviews.into_iter().for_each(|(key, value)| self.batch.put(&key, value));
        self.overlay.requests = RequestChanges::default();
        self.started_over = true;
        Ok(())
    }

    /// Returns the values of a namespace that `known` does not cover.
    fn reviews(
        &mut self,
        namespace: NamespaceId,
        known: Option<&VersionVector>,
        only: Option<RegionId>,
    ) -> Result<Vec<Review>, StorageError> {
        let mut found: Vec<(Bytes, Sibling)> = Vec::new();
        let mut keep = |key: &[u8], record: &Record| {
            let siblings = record.siblings().iter().filter(|sibling| {
                needs_review(sibling, known)
                    && only.is_none_or(|only| sibling.dot.actor.region == only)
            });
            found.extend(siblings.map(|sibling| (Bytes::copy_from_slice(key), sibling.clone())));
        };
        let changed = self.overlay.records.get(&namespace);
        if !self.has_erased(namespace) {
            for kind in [Kind::Record, Kind::Tombstone] {
                let range = self.keys.range(kind, namespace, b"", None);
                self.shard.each_pair(range, usize::MAX, |key, value| {
                    let key = self.shard.user_key(key)?;
                    if !changed.is_some_and(|records| records.contains_key(key)) {
                        keep(key, &self.shard.decode_record(value)?);
                    }
                    Ok(())
                })?;
            }
        }
        for (key, changed) in changed.into_iter().flatten() {
            changed.record.iter().for_each(|record| keep(key, record));
        }
        each_unfolded(self, namespace, |key, record| keep(key, record))?;
        let branches = self.branches(namespace);
        let encode = |(key, sibling): (Bytes, Sibling)| {
            let value = encode_review(branches.at(sibling.dot).unwrap_or_default(), &sibling);
            (self.keys.review(namespace, &key, sibling.dot).to_vec(), value)
        };
        Ok(found.into_iter().map(encode).collect())
    }

    /// Deletes the data of a namespace: what is stored, and what the run has written so far.
    fn drop_data(&mut self, namespace: NamespaceId) {
        self.overlay.forget(namespace);
        // The rest of a run's effects are added to the batch only at its end.
        if !self.erased.insert(namespace) {
            return;
        }
        let (engine, mut table_bytes) = (&self.shard.engine, 0);
        for range in self.keys.data_ranges(namespace) {
            table_bytes += engine.table_bytes_in(&range);
            self.batch.delete_range(range);
        }
        for meta in Meta::of_data(namespace) {
            self.batch.delete(self.keys.meta(meta));
        }
        self.tally.count_removed(Area::Shard, engine.with_blobs(table_bytes));
    }
}

impl Overlay {
    /// The namespaces whose data the run has changed.
    pub(super) fn namespaces(&self) -> BTreeSet<NamespaceId> {
        let mut all: BTreeSet<_> = self.appended.keys().map(|(namespace, _)| *namespace).collect();
        all.extend(self.records.keys().chain(self.frontiers.keys()).chain(self.trimmed.keys()));
        all.extend(self.branches.keys().chain(self.closed.keys()));
        all.extend(self.staging.keys().chain(self.staged.keys()));
        all.extend(self.ledger.namespaces());
        all.extend(self.annex.keys().map(|(namespace, _)| *namespace));
        all
    }

    fn forget(&mut self, namespace: NamespaceId) {
        self.records.remove(&namespace);
        self.read.get_mut().clear();
        self.frontiers.remove(&namespace);
        self.trimmed.remove(&namespace);
        self.branches.remove(&namespace);
        self.closed.remove(&namespace);
        self.integrity.remove(&namespace);
        self.indexes.remove(&namespace);
        self.staging.remove(&namespace);
        self.staged.remove(&namespace);
        self.ledger.forget(namespace);
        self.annex.retain(|(held, _), _| *held != namespace);
        self.appended.retain(|(logged, _), _| *logged != namespace);
        self.log_erasures.remove(&namespace);
    }
}

impl Shard {
    /// Decodes a value that was kept for review.
    pub(crate) fn decode_review(&self, value: &[u8]) -> Result<(Branch, Sibling), StorageError> {
        let value = Bytes::copy_from_slice(value);
        if value.first() == Some(&crate::migrate::FORMAT_5_REVIEW_VERSION) {
            return crate::migrate::decode_review(self.id, value);
        }
        decode_whole(self.id, "value for review", REVIEW_VERSION, value, |reader| {
            Ok((Branch::decode(reader)?, Sibling::decode(reader)?))
        })
    }
}
