//! Adds the entries of secondary indexes to the batch of a run.

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    ShardState as _,
    index::{Changed, EntryChange, update},
};

use super::Run;
use crate::{
    Area, StorageError, in_memory, index::StoredRecords, layout::Meta, shard::encode_meta,
};

impl Run<'_> {
    pub(super) fn put_indexes(&mut self) -> Result<(), StorageError> {
        let (shard, overlay) = (self.shard, &self.overlay);
        if overlay.indexes.is_empty() && shard.view.read().indexes.is_empty() {
            return Ok(());
        }
        // A step of a build reads many records.
        if !overlay.indexes.is_empty() && in_memory::is_active() {
            return Err(StorageError::WouldBlock);
        }
        for &namespace in BTreeSet::from_iter(overlay.records.keys().chain(overlay.indexes.keys()))
        {
            let before = self.viewed(namespace, |view| Some(view.indexes.get(&namespace).cloned()));
            let (after, is_erased) = (self.indexes(namespace), self.has_erased(namespace));
            let changed =
                overlay.records.get(&namespace).into_iter().flatten().map(|(key, changed)| {
                    Changed {
                        key,
                        had_value: changed.before.is_live,
                        record: changed.record.as_ref(),
                    }
                });
            let (keys, batch, tally) = (&mut self.keys, &mut self.batch, &mut self.tally);
            let stored = StoredRecords { shard, namespace, is_erased, is_long: false };
            let around = (before.as_deref(), after.as_deref());
            let counted = update(&stored, changed, around, |id, change| match change {
                EntryChange::Add(entry) => {
                    batch.put(keys.entry(namespace, id, &entry), Bytes::new())
                }
                EntryChange::Remove(entry) => batch.delete(keys.entry(namespace, id, &entry)),
                EntryChange::Drop => {
                    let range = keys.entries(namespace, id, b"", None);
                    tally.count_removed(Area::Shard, shard.engine.table_bytes_in(&range));
                    batch.delete_range(range);
                }
            })?;
            shard.note_index_debt(namespace, after.as_deref(), counted);
            if overlay.indexes.contains_key(&namespace) {
                batch.set(keys.meta(Meta::Indexes(namespace)), after.as_deref().map(encode_meta));
            }
        }
        Ok(())
    }
}
