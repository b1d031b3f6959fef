//! Removes the data of erased namespaces, erased keys and dropped shards from the store's files.
//!
//! An erasure or a drop only hides data behind tombstones. It is then still in:
//! * table files, until they are compacted while no older snapshot exists;
//! * blob files, until their other blobs are moved;
//! * the manifest, which has the first and the last key of every table file that it has seen;
//! * replaced files, until the last iterator over them has ended, and those that a drop holds;
//! * partly received Raft snapshots;
//! * the temporary files of a renewal and of a split.
//!
//! Not here: when to purge, and the Raft log (`tombolo-upkeep`); copies of the whole store (`copy`,
//! `damage`).

mod notes;
mod tables;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

use tombolo_core::{NamespaceId, ShardId};

pub use self::notes::{PurgedKeys, PurgedNamespace, PurgedShard};
use self::tables::UpperLevel;
use crate::{
    BlobCompaction, StorageError, Store,
    database::{name_of, names_in},
    files::CURRENT,
    layout::{self, Keys, Kind, STORE_FILLER_PREFIX},
};

/// The length of the key that makes the manifest grow.
const FILLER_BYTES: usize = 64 << 10;

/// The purge of erased namespaces and dropped shards, in steps.
pub struct Purge {
    store: Store,
    /// The shards with erased namespaces or keys.
    shards: BTreeSet<ShardId>,
    dropped: BTreeSet<ShardId>,
    dropped_bytes: u64,
    /// The ranges with the erased data.
    ranges: Vec<Range<Vec<u8>>>,
    /// The ranges that had erased data among other data.
    mixed_ranges: Vec<Range<Vec<u8>>>,
    /// The size of each namespace's data in the table files, at the start.
    table_bytes: BTreeMap<NamespaceId, u64>,
    /// A sequence number of RocksDB that is not before any of the erasures and drops.
    erased_at: u64,
    phase: Phase,
    /// Set during the phases that compact.
    upper_level: Option<UpperLevel>,
}

enum Phase {
    Snapshots,
    /// The ranges that are not compacted yet.
    Tables(VecDeque<Range<Vec<u8>>>),
    Blobs(BlobCompaction),
    /// The manifest that has to be replaced.
    Manifest(String),
    /// The files that have to be deleted, unless they were only being written.
    Replaced(BTreeSet<String>),
    Done,
}

/// What a purge waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeWait {
    /// A reader that began before the purge, and still needs the old files.
    Reader,
    /// The end of a snapshot transfer to this shard.
    Transfer(ShardId),
}

impl Store {
    /// Begins to purge namespaces that these shards have erased, and shards that were dropped. Blocks
    /// on disk I/O.
    ///
    /// # Errors
    /// If the store cannot be flushed.
    pub fn purge(
        &self,
        erased: &[(NamespaceId, ShardId)],
        dropped: BTreeSet<ShardId>,
    ) -> Result<Purge, StorageError> {
        // A copy that began after the erasure has the results and reviews that were removed later.
        let erased = &self.with_copies(erased);
        let (mut ranges, mut table_bytes) = (Vec::new(), BTreeMap::new());
        for &(namespace, shard) in erased {
            for range in ranges_of(namespace, shard) {
                *table_bytes.entry(namespace).or_default() += self.engine.table_bytes_in(&range);
                ranges.push(range);
            }
        }
        self.release_files();
        self.engine.buffers.write_back()?;
        self.engine.finish_portions()?;
        let erased_at = self.engine.db.latest_sequence_number();
        self.flush_slowly()?;
        let shards: BTreeSet<_> = erased.iter().map(|&(_, shard)| shard).collect();
        let dropped_bytes = dropped.iter().map(|&shard| self.engine.disk_bytes(shard)).sum();
        let (store, phase) = (self.clone(), Phase::Snapshots);
        // The removed results of requests are among those of other namespaces.
        let mixed = |&shard: &ShardId| {
            [Kind::Meta, Kind::Dedup, Kind::DedupBlock]
                .map(|kind| Keys::new(shard).kind_range(kind))
        };
        let mixed_ranges = shards.iter().flat_map(mixed).collect();
        Ok(Purge {
            store,
            shards,
            dropped,
            dropped_bytes,
            ranges,
            mixed_ranges,
            table_bytes,
            erased_at,
            phase,
            upper_level: None,
        })
    }

    /// Adds the same namespaces in the copies of shards that are splitting.
    fn with_copies(&self, places: &[(NamespaceId, ShardId)]) -> Vec<(NamespaceId, ShardId)> {
        let in_copies = places.iter().flat_map(|&(namespace, shard)| {
            let children = self.engine.db.inventory.lock().copies_of(shard);
            children.into_iter().map(move |child| (namespace, child))
        });
        in_copies.chain(places.iter().copied()).collect()
    }
}

fn ranges_of(namespace: NamespaceId, shard: ShardId) -> impl Iterator<Item = Range<Vec<u8>>> {
    let mut keys = Keys::new(shard);
    // The deletion of a dismissed value has its key.
    let reviews = keys.range(Kind::Review, namespace, b"", None);
    keys.data_ranges(namespace).into_iter().chain([reviews])
}

impl Purge {
    /// Also purges all that these shards had removed from these namespaces when the purge began, by rewriting the
    /// files that may have it. Call it before the first step.
    #[must_use]
    pub fn with_keys_of(mut self, places: &[(NamespaceId, ShardId)]) -> Self {
        for (namespace, shard) in self.store.with_copies(places) {
            self.shards.insert(shard);
            // The metadata has users' keys, such as the cursor of an index that was being built.
            let cursors = Keys::new(shard).kind_range(Kind::Meta);
            self.mixed_ranges.extend(ranges_of(namespace, shard).chain([cursors]));
        }
        self
    }

    pub fn is_done(&self) -> bool {
        matches!(self.phase, Phase::Done)
    }

    /// Returns about how much of the table files each namespace had at the start.
    pub fn table_bytes(&self) -> &BTreeMap<NamespaceId, u64> {
        &self.table_bytes
    }

    /// Returns about how much of all files the dropped shards had at the start.
    pub fn dropped_bytes(&self) -> u64 {
        self.dropped_bytes
    }

    /// Takes the next step, or returns what it waits for. Blocks for a long time. No other compaction of
    /// blob files may run meanwhile.
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`] if the disk has no room for the new files, or if RocksDB
    /// fails. The step can be repeated.
    pub fn step(&mut self) -> Result<Option<PurgeWait>, StorageError> {
        let store = &self.store;
        // The data and the transfers of a shard that has returned are new.
        let gone = &self.dropped - &store.stored_shards();
        match &mut self.phase {
            Phase::Snapshots => {
                for &shard in self.shards.union(&gone) {
                    if !store.discard_received(shard)? {
                        return Ok(Some(PurgeWait::Transfer(shard)));
                    }
                }
                if store.engine.db.has_snapshot_before(self.erased_at) {
                    return Ok(Some(PurgeWait::Reader));
                }
                let mut ranges = [&self.ranges[..], &self.mixed_ranges].concat();
                ranges.extend(self.dropped.iter().copied().map(layout::shard_range));
                ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
                self.upper_level = UpperLevel::of(store)?;
                store.divide_level_0()?;
                self.phase = Phase::Tables(store.steps_over(&ranges)?);
            }
            Phase::Tables(steps) => match steps.front() {
                Some(step) => {
                    let gone = gone.into_iter().map(layout::shard_range);
                    store.rewrite(step, &Vec::from_iter(gone.chain(self.ranges.clone())))?;
                    steps.pop_front();
                }
                None if store.engine.db.inventory.lock().hides_garbage(&self.dropped) => {
                    self.phase = Phase::Blobs(store.blob_merge()?);
                }
                // Every file with garbage: RocksDB does not know whose it is.
                None => self.phase = Phase::Blobs(store.blob_compaction(u64::MAX)?),
            },
            Phase::Blobs(blobs) if !blobs.is_done() => blobs.step()?,
            Phase::Blobs(_) => self.phase = Phase::Manifest(store.manifest_name()?),
            Phase::Manifest(old) if *old == store.manifest_name()? => store.grow_manifest()?,
            Phase::Manifest(_) => {
                let filler = filler_key();
                store.compact(None, &filler, &filler)?;
                self.upper_level = None;
                self.phase = Phase::Replaced(store.unused_files()?);
            }
            Phase::Replaced(files) => {
                *files = &*files & &store.unused_files()?;
                if !files.is_empty() {
                    return Ok(Some(PurgeWait::Reader));
                }
                let dir = store.engine.db.path();
                tombolo_files::sync_dir(dir).map_err(|source| StorageError::io(dir, source))?;
                store.finish_rewrite()?;
                self.phase = Phase::Done;
            }
            Phase::Done => {}
        }
        Ok(None)
    }
}

fn filler_key() -> Vec<u8> {
    let mut key = STORE_FILLER_PREFIX.to_vec();
    key.resize(FILLER_BYTES, 0);
    key
}

impl Store {
    fn manifest_name(&self) -> Result<String, StorageError> {
        let path = self.engine.db.path().join(CURRENT);
        let name = self.engine.db.files.read(&path);
        let name = name.map_err(|source| StorageError::io(&path, source))?;
        Ok(String::from_utf8_lossy(&name).trim_end().to_owned())
    }

    /// Adds a table file with a long last key. RocksDB replaces its manifest only when that has grown
    /// enough, and the bindings cannot lower the limit of an open database.
    fn grow_manifest(&self) -> Result<(), StorageError> {
        let db = &self.engine.db;
        let deleted = db.delete_opt(filler_key(), &db.write_options).and_then(|()| db.flush());
        deleted.map_err(|error| self.engine.error(None, &error))
    }

    /// Returns the table files, blob files and manifests that are not part of the current state: they are
    /// replaced, or still being written.
    fn unused_files(&self) -> Result<BTreeSet<String>, StorageError> {
        let mut files = names_in(self.engine.db.path())?;
        files.retain(|it| {
            it.ends_with(".sst") || it.ends_with(".blob") || it.starts_with("MANIFEST")
        });
        for table in self.table_files()? {
            files.remove(name_of(&table));
        }
        for name in self.engine.blob_file_names()?.into_iter().chain([self.manifest_name()?]) {
            files.remove(&name);
        }
        Ok(files)
    }
}

#[cfg(test)]
mod tests;
