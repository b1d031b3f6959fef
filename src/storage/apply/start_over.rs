//! Drops the data of a region that starts over, except for values that operators must review.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, ShardState, VersionVector,
    branch::{Branch, Branches},
    codec::{Codec, Writer},
    execute::needs_review,
    record::Sibling,
    staging::each_unfolded,
};

use super::{Overlay, Run};
use crate::{
    Area, StorageError,
    layout::{self, Kind},
    shard::{Shard, decode_whole},
};

/// Format version of a value kept for review. It consists of the version, the branch on which it
/// was written, and the sibling.
const REVIEW_VERSION: u8 = 3;

impl Run<'_> {
    /// Keeps the values for review, then deletes all other data by ranges, which takes the same
    /// time for any amount of data. With `only`, keeps only the writes of that region.
    pub(super) fn try_start_over(
        &mut self,
        known: &BTreeMap<NamespaceId, VersionVector>,
        only: Option<tombolo_core::RegionId>,
    ) -> Result<(), StorageError> {
        let mut review: Vec<(NamespaceId, Bytes, Sibling)> = Vec::new();
        let mut keep = |namespace: NamespaceId, key: &[u8], record: &Record| {
            let known = known.get(&namespace);
            for sibling in record.siblings().iter().filter(|sibling| needs_review(sibling, known)) {
                review.push((namespace, Bytes::copy_from_slice(key), sibling.clone()));
            }
        };
        let mut repaired: BTreeSet<NamespaceId> = self.overlay.staging.keys().copied().collect();
        if !self.started_over {
            let changed = &self.overlay.records;
            for kind in [Kind::Record, Kind::Tombstone] {
                let range = self.keys.kind_range(kind);
                self.shard.each_pair(range, usize::MAX, |key, value| {
                    let parts = layout::key_namespace(key).zip(layout::user_key(key));
                    let (namespace, key) =
                        parts.ok_or_else(|| StorageError::key(self.shard.id, "record"))?;
                    let record = self.shard.decode_record(value)?;
                    if !changed.get(&namespace).is_some_and(|records| records.contains_key(key)) {
                        keep(namespace, key, &record);
                    }
                    Ok(())
                })?;
            }
            repaired.extend(self.shard.view.read().staging.keys());
        }
        for (&namespace, records) in &self.overlay.records {
            for (key, changed) in records {
                changed.record.iter().for_each(|record| keep(namespace, key, record));
            }
        }
        for namespace in repaired {
            each_unfolded(self, namespace, |key, record| keep(namespace, key, record))?;
        }
        review.retain(|(.., sibling)| only.is_none_or(|only| sibling.dot.actor.region == only));
        let namespaces: BTreeSet<NamespaceId> =
            review.iter().map(|(namespace, ..)| *namespace).collect();
        let branches: BTreeMap<NamespaceId, Branches> =
            namespaces.into_iter().map(|namespace| (namespace, self.branches(namespace))).collect();
        for range in [
            self.keys.kinds_range(Kind::Record, Kind::Expiry),
            self.keys.kinds_range(Kind::LedgerByTime, Kind::DedupBlock),
            self.keys.namespace_meta_range(),
        ] {
            self.batch.delete_range(range);
        }
        for (namespace, key, sibling) in review {
            let mut writer = Writer::with_capacity(64);
            writer.u8(REVIEW_VERSION);
            let branch = branches.get(&namespace).and_then(|branches| branches.at(sibling.dot));
            branch.unwrap_or_default().encode(&mut writer);
            sibling.encode(&mut writer);
            let key = self.keys.review(namespace, &key, sibling.dot);
            self.batch.put(key, writer.finish());
        }
        self.tally.count_removed(Area::Shard, self.shard.engine.disk_bytes(self.shard.id));
        self.started_over = true;
        self.overlay = Overlay::default();
        Ok(())
    }
}

impl Shard {
    /// Decodes a value that was kept for review.
    pub(crate) fn decode_review(&self, value: &[u8]) -> Result<(Branch, Sibling), StorageError> {
        let value = Bytes::copy_from_slice(value);
        if value.first() == Some(&crate::format::FORMAT_5_REVIEW_VERSION) {
            return crate::format::decode_review(self.id, value);
        }
        decode_whole(self.id, "value for review", REVIEW_VERSION, value, |reader| {
            Ok((Branch::decode(reader)?, Sibling::decode(reader)?))
        })
    }
}
