//! The receiving side of a snapshot: writes the chunks to table files, which one call ingests.
//!
//! The files are in `<dir>/snapshot-in/<shard>/<snapshot id>/`. Together they cover the shard's
//! whole key range. Each file starts with a range tombstone for its part of the range, which does
//! not affect the pairs of the same file. Ingesting all files in a single call is atomic: the shard
//! changes from the old content to the new, even if the node crashes.
//!
//! Invariants:
//! * The shard does not change before [`ShardStore::install`].
//! * A chunk is verified before any of it is written.
//! * Memory use: one chunk, and RocksDB's buffers for one file.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use rocksdb::{IngestExternalFileOptions, WriteBatch};
use tombolo_core::{ShardId, split::SHARD_IDS_MAX};
use tombolo_encrypted_env::TableWriter;

use crate::{
    Finding, Position, ShardStore, SnapshotTotals, StorageError, Store,
    engine::{Engine, table_options},
    files::Files,
    layout::{self, Kind, Meta, PREFIX_BYTES},
    seal::StoredSeal,
    shard::{decode_membership, decode_meta},
    snapshot::chunk::read_chunk,
    snapshot::progress::Progress,
};

/// Size at which a new table file is started, in bytes.
const FILE_BYTES: u64 = 32 << 20;
/// So many files must not land in level 0, where RocksDB would soon delay the writes of all shards.
const MANY_FILES: usize = 4;
/// Age at which a partially received snapshot is removed when the store opens.
const LEFTOVER_AGE: Duration = Duration::from_hours(1);

/// A snapshot that is being received. Dropping it keeps the received part, which
/// [`Store::begin_install`] continues for the same id.
pub struct SnapshotInstall {
    claim: Arc<Claim>,
    id: String,
    dir: PathBuf,
    /// The progress in complete files.
    done: Progress,
    /// The progress including the open file.
    current: Progress,
    open: Option<TableWriter>,
}

/// A complete received snapshot, ready to be installed.
pub struct ReceivedSnapshot {
    claim: Arc<Claim>,
    dir: PathBuf,
    files: Vec<PathBuf>,
    position: Option<Position>,
    membership: Option<(Position, Bytes)>,
    seal: Option<StoredSeal>,
    totals: SnapshotTotals,
    /// Only in a salvaged copy.
    pub(crate) finding: Option<Finding>,
}

/// The exclusive right to receive a snapshot for a shard.
struct Claim {
    engine: Arc<Engine>,
    shard: ShardId,
}

impl Claim {
    fn files(&self) -> &Files {
        &self.engine.db.files
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.engine.receiving.lock().remove(&self.shard);
    }
}

impl Store {
    /// Starts to receive a snapshot, or resumes an interrupted transfer. Deletes partial snapshots
    /// of the shard with other ids.
    ///
    /// # Errors
    /// [`StorageError::AlreadyReceiving`] while another snapshot is being received for the shard,
    /// [`StorageError::SnapshotId`] if the id is not a valid directory name, or an I/O error.
    pub fn begin_install(
        &self,
        shard: ShardId,
        snapshot_id: &str,
    ) -> Result<SnapshotInstall, StorageError> {
        if SHARD_IDS_MAX <= shard.0 {
            return Err(StorageError::UnknownShard { shard });
        }
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=128).contains(&snapshot_id.len()) || !snapshot_id.bytes().all(is_valid) {
            return Err(StorageError::SnapshotId { id: snapshot_id.to_owned() });
        }
        if !self.engine.receiving.lock().insert(shard) {
            return Err(StorageError::AlreadyReceiving { shard });
        }
        let claim = Arc::new(Claim { engine: Arc::clone(&self.engine), shard });
        {
            let _no_new_copy = self.engine.shards.lock();
            self.engine.abandon_copy(shard)?;
            self.engine.note_stored(shard);
        }

        let (files, shard_dir) = (claim.files(), shard_dir(&self.engine.dir, shard));
        let dir = shard_dir.join(snapshot_id);
        fs::create_dir_all(&dir).map_err(|source| StorageError::io(&dir, source))?;
        remove_all_but(files, &shard_dir, |path| path == dir)?;
        let done = Progress::load(files, &dir).unwrap_or_default();
        remove_incomplete(files, &dir, done.files.len())?;
        Ok(SnapshotInstall {
            claim,
            id: snapshot_id.to_owned(),
            dir,
            current: done.clone(),
            done,
            open: None,
        })
    }

    /// Returns the id of the snapshot of which a shard has received a part. Blocks on disk I/O.
    pub fn partial_snapshot_id(&self, shard: ShardId) -> Option<String> {
        let dirs = list(&shard_dir(&self.engine.dir, shard)).ok()?;
        let dir = dirs.iter().find(|dir| Progress::load(&self.engine.db.files, dir).is_some())?;
        Some(dir.file_name()?.to_str()?.to_owned())
    }

    /// Deletes what is left of interrupted transfers to a shard. Returns false, and deletes nothing,
    /// while the shard receives a snapshot.
    pub(crate) fn discard_received(&self, shard: ShardId) -> Result<bool, StorageError> {
        let dir = shard_dir(&self.engine.dir, shard);
        if !dir.exists() {
            return Ok(true);
        }
        if !self.engine.receiving.lock().insert(shard) {
            return Ok(false);
        }
        let claim = Claim { engine: Arc::clone(&self.engine), shard };
        remove(claim.files(), &dir).map(|()| true)
    }
}

impl SnapshotInstall {
    /// Returns the number of the next missing chunk.
    pub fn next_chunk(&self) -> u64 {
        self.current.totals.chunks
    }

    /// Returns the size of the received part on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.done.files.iter().sum::<u64>() + self.open.as_ref().map_or(0, |it| it.file_size())
    }

    /// Writes a chunk. Skips chunks that have already been received.
    ///
    /// # Errors
    /// [`StorageError::ChunkOrder`] if previous chunks are missing, [`StorageError::DamagedChunk`]
    /// if the chunk is damaged: then nothing of it is written. After an I/O error,
    /// [`next_chunk`](Self::next_chunk) may have decreased.
    pub fn write(&mut self, number: u64, data: &[u8], crc: u32) -> Result<(), StorageError> {
        let expected = self.next_chunk();
        if number < expected {
            return Ok(());
        }
        if expected < number {
            return Err(StorageError::ChunkOrder { expected, actual: number });
        }
        let damaged = |problem| StorageError::DamagedChunk { number, problem };
        if crc32fast::hash(data) != crc {
            return Err(damaged("checksum mismatch"));
        }
        let pairs =
            read_chunk(Bytes::copy_from_slice(data)).map_err(|_| damaged("invalid encoding"))?;
        let mut last: &[u8] = &self.current.last_key;
        for (key, _) in &pairs {
            if key <= last {
                return Err(damaged("keys are out of order"));
            }
            last = key;
        }
        if let Err(error) = self.write_pairs(&pairs) {
            // The open file may contain a part of the chunk. Returns to the last complete file.
            self.open = None;
            self.current = self.done.clone();
            return Err(error);
        }
        self.current.totals.add(pairs.len() as u64, data.len() as u64, crc);
        let is_full = self.open.as_ref().is_some_and(|file| FILE_BYTES <= file.file_size());
        if is_full { self.close_file(None) } else { Ok(()) }
    }

    /// Checks that the snapshot is complete, and closes the last file.
    ///
    /// # Errors
    /// [`StorageError::SnapshotMismatch`] if it differs from the source's totals. The received data
    /// is then deleted.
    pub fn finish(mut self, end: SnapshotTotals) -> Result<ReceivedSnapshot, StorageError> {
        if self.current.totals != end {
            self.open = None;
            let problem = if self.current.totals.chunks < end.chunks {
                "chunks are missing"
            } else {
                "the counts or checksums differ"
            };
            self.discard()?;
            return Err(StorageError::SnapshotMismatch { id: self.id.clone(), problem });
        }
        let shard = self.claim.shard;
        let range_end = layout::shard_end(shard);
        if self.done.part_start != range_end {
            // Even without any pairs left: the range tombstone must cover the rest of the shard.
            self.open_file()?;
            self.close_file(Some(range_end))?;
        }

        let position = self.done.applied.as_deref();
        let position = position.map(|bytes| Position::from_bytes(shard, bytes)).transpose()?;
        let membership = self.done.membership.clone();
        let membership = membership.map(|bytes| decode_membership(shard, bytes)).transpose()?;
        let count = self.done.files.len();
        let files = (0..count).map(|number| Progress::file_path(&self.dir, number)).collect();
        Ok(ReceivedSnapshot {
            claim: Arc::clone(&self.claim),
            dir: self.dir.clone(),
            files,
            position,
            membership,
            seal: self.done.seal.clone().map(|it| decode_meta(shard, "seal", it)).transpose()?,
            totals: self.done.totals,
            finding: None,
        })
    }

    fn write_pairs(&mut self, pairs: &[(Bytes, Bytes)]) -> Result<(), StorageError> {
        self.open_file()?;
        let Some(file) = &mut self.open else { return Ok(()) };
        let shard = self.claim.shard;
        let failed = |error| StorageError::engine(Some(shard), &error);
        let mut full = layout::shard_start(shard);
        for (key, value) in pairs {
            full.truncate(2);
            full.extend_from_slice(key);
            file.put(&full, value).map_err(failed)?;
            if layout::is_kind(&full, Kind::Meta)
                && let Some(meta) = Meta::from_rest(&full[PREFIX_BYTES..])
            {
                // The installation needs these.
                let kept = match meta {
                    Meta::Applied => &mut self.current.applied,
                    Meta::Membership => &mut self.current.membership,
                    Meta::Seal => &mut self.current.seal,
                    _ => continue,
                };
                *kept = Some(Bytes::copy_from_slice(value));
            }
        }
        if let Some((last, _)) = pairs.last() {
            self.current.last_key = Bytes::copy_from_slice(last);
        }
        file.sync_step().map_err(|source| StorageError::io(file.path(), source))
    }

    fn open_file(&mut self) -> Result<(), StorageError> {
        if self.open.is_none() {
            let path = Progress::file_path(&self.dir, self.done.files.len());
            let file = TableWriter::create(table_options(self.claim.files()), &path);
            let file =
                file.map_err(|error| StorageError::engine(Some(self.claim.shard), &error))?;
            self.open = Some(file);
        }
        Ok(())
    }

    /// Closes the open file. Its part of the key range ends at `end`, or right after its last key.
    fn close_file(&mut self, end: Option<Vec<u8>>) -> Result<(), StorageError> {
        let Some(mut file) = self.open.take() else { return Ok(()) };
        let shard = self.claim.shard;
        let start = match &self.done.part_start[..] {
            [] => layout::shard_start(shard),
            start => start.to_vec(),
        };
        let end = end.unwrap_or_else(|| {
            let mut next_key = layout::shard_start(shard);
            next_key.extend_from_slice(&self.current.last_key);
            next_key.push(0);
            next_key
        });
        let failed = |error| StorageError::engine(Some(shard), &error);
        file.delete_range(&start, &end).map_err(failed)?;
        file.finish().map_err(failed)?;
        let path = Progress::file_path(&self.dir, self.done.files.len());
        let size = fs::metadata(&path).map_err(|source| StorageError::io(&path, source))?.len();
        self.current.files.push(size);
        self.current.part_start = Bytes::from(end);
        self.current.store(self.claim.files(), &self.dir)?;
        self.done = self.current.clone();
        Ok(())
    }

    fn discard(&mut self) -> Result<(), StorageError> {
        self.done = Progress::default();
        self.current = Progress::default();
        remove(self.claim.files(), &self.dir)
    }
}

/// Keeps the received part.
impl Drop for SnapshotInstall {
    fn drop(&mut self) {
        let has_new = self.done.totals.chunks < self.current.totals.chunks;
        if has_new && let Err(error) = self.close_file(None) {
            let shard = self.claim.shard;
            tombolo_log::warn!(%shard, %error, "cannot save a part of a received snapshot");
        }
    }
}

impl Drop for ReceivedSnapshot {
    /// If it was installed, its files have been moved into the store. Otherwise, they are no longer
    /// needed.
    fn drop(&mut self) {
        if let Err(error) = self.claim.files().remove_dir_all(&self.dir) {
            let shard = self.claim.shard;
            tombolo_log::warn!(%shard, %error, "cannot delete the directory of a received snapshot");
        }
    }
}

impl ReceivedSnapshot {
    /// Returns the applied position of the snapshot.
    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the membership in the snapshot.
    pub fn membership(&self) -> Option<(Position, Bytes)> {
        self.membership.clone()
    }

    /// Returns the totals.
    pub fn totals(&self) -> SnapshotTotals {
        self.totals
    }
}

impl ShardStore {
    /// Replaces the shard's content by the snapshot, atomically and durably.
    ///
    /// # Errors
    /// If the snapshot belongs to another shard, or cannot be ingested. The shard is then
    /// unchanged.
    pub fn install(&self, received: ReceivedSnapshot) -> Result<(), StorageError> {
        let shard = &*self.inner;
        if received.claim.shard != shard.id {
            return Err(StorageError::UnknownShard { shard: received.claim.shard });
        }
        if MANY_FILES <= received.files.len() {
            let _hurry = shard.engine.db.pace.hurry();
            self.store().wait_for_level_0(|| shard.pairs.check_not_dropped().is_ok());
        }
        let mut applying = shard.applying.lock();
        shard.pairs.check_not_dropped()?;
        shard.engine.note_stored(shard.id);
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        options.set_snapshot_consistency(true);
        options.set_allow_global_seqno(true);
        options.set_allow_blocking_flush(true);
        let files = received.files.clone();
        if shard.engine.db.blob_usage().files > 0 {
            // Only a compaction of the replaced tables reveals that their blobs are garbage.
            self.assume_removed(100);
        }
        let deletes_user_data = !self.has_deleted_user_data()
            && received.seal.as_ref().is_some_and(|it| it.has_deleted_user_data);
        if deletes_user_data {
            // A purge could clear a drop mark before the ingestion.
            shard.engine.db.mark_pending(&[shard.id])?;
            self.store().flush()?;
        }
        shard.is_sealed.fetch_or(received.seal.is_some(), Ordering::SeqCst);
        shard.pairs.replace(|| {
            let ingested = shard.engine.db.ingest(&options, files);
            // An error here is not recorded as damage, because these files are not part of the
            // store yet.
            ingested.map_err(|error| StorageError::engine(Some(shard.id), &error))
        })?;
        if deletes_user_data {
            shard.engine.db.write_marked(shard.id, WriteBatch::default(), false)?;
        }

        shard.reload(&mut applying)?;
        received.finding.iter().for_each(|it| shard.report(it.clone()));
        Ok(())
    }
}

fn shard_dir(dir: &Path, shard: ShardId) -> PathBuf {
    dir.join("snapshot-in").join(shard.to_string())
}

/// Returns the shards that have a partial snapshot.
pub(crate) fn partly_received(dir: &Path) -> Result<BTreeSet<ShardId>, StorageError> {
    let (all, mut shards) = (dir.join("snapshot-in"), BTreeSet::new());
    if !all.exists() {
        return Ok(shards);
    }
    for path in list(&all)? {
        if path.is_dir() && !list(&path)?.is_empty() {
            shards.extend(path.file_name().and_then(|it| it.to_str()?.parse().ok()).map(ShardId));
        }
    }
    Ok(shards)
}

/// Removes partial snapshots that cannot be resumed: those without progress, and old ones.
pub(crate) fn clean_leftovers(files: &Files, dir: &Path) -> Result<(), StorageError> {
    let all = dir.join("snapshot-in");
    if !all.exists() {
        return Ok(());
    }
    let is_usable = |path: &Path| {
        let changed = fs::metadata(path).and_then(|dir| dir.modified());
        let age = changed.map(|changed| SystemTime::now().duration_since(changed));
        let is_expired = age.is_ok_and(|age| age.is_ok_and(|age| LEFTOVER_AGE < age));
        !is_expired && Progress::load(files, path).is_some()
    };
    for shard in list(&all)? {
        if shard.is_dir() {
            remove_all_but(files, &shard, is_usable)?;
        }
    }
    Ok(())
}

fn remove_all_but(
    files: &Files,
    dir: &Path,
    keep: impl Fn(&Path) -> bool,
) -> Result<(), StorageError> {
    for path in list(dir)? {
        if !keep(&path) {
            remove(files, &path)?;
        }
    }
    Ok(())
}

/// Removes table files that are not complete.
fn remove_incomplete(files: &Files, dir: &Path, complete: usize) -> Result<(), StorageError> {
    let complete_files: Vec<PathBuf> =
        (0..complete).map(|number| Progress::file_path(dir, number)).collect();
    let is_progress = |path: &Path| complete > 0 && path.ends_with("progress");
    remove_all_but(files, dir, |path| {
        is_progress(path) || complete_files.iter().any(|file| file == path)
    })
}

fn list(dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let read = || -> io::Result<Vec<PathBuf>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
    };
    read().map_err(|source| StorageError::io(dir, source))
}

fn remove(files: &Files, path: &Path) -> Result<(), StorageError> {
    let remove = || if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    files.changing_names(remove).map_err(|source| StorageError::io(path, source))
}

#[cfg(test)]
mod tests;
