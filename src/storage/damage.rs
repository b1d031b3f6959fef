//! Damage: recording it, replacing the damaged store, and salvaging its readable data.
//!
//! RocksDB cannot repair a damaged file, and would fail on it again in every compaction. So the
//! first error that indicates damage creates a marker file in the database directory, and the
//! process should exit. The next start renames the directory to `damaged-1`, and opens an empty
//! store. Each shard is restored from the damaged store if its data is readable
//! ([`Store::salvage`]), otherwise from another node. Finally, [`Store::discard_damaged`] deletes
//! the damaged files.
//!
//! Invariant: damaged files are not deleted before every shard is restored.
//!
//! Not here: the restoration itself (`tombolo-consensus`).
//!
//! The modules below find the damage that RocksDB misses (`audit`, `checkpoints`), note it (`findings`), and `mend` it.

pub(crate) mod audit;
pub(crate) mod checkpoints;
pub(crate) mod findings;
pub(crate) mod mend;

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use tombolo_core::{ShardId, roster::Roster};

use crate::{
    Finding, Position, ReceivedSnapshot, StorageError, Store,
    engine::Engine,
    files::Files,
    layout::{Keys, Meta},
    shard::decode_meta,
    snapshot::export::export,
};

/// The marker file, which contains the error. RocksDB ignores it.
const MARKER: &str = "DAMAGED";
const DAMAGED_PREFIX: &str = "damaged-";

/// Marks the database in `db` as damaged. An existing marker is kept.
pub(crate) fn mark_damaged(files: &Files, db: &Path, reason: &str) {
    let write = |content: &[u8]| {
        let mut file = File::create_new(db.join(MARKER))?;
        file.write_all(content)?;
        file.sync_all()?;
        tombolo_files::sync_dir(db)
    };
    if let Err(error) = files.write_with(reason.as_bytes(), write)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        tracing::warn!(%error, "cannot mark the data store as damaged");
    }
}

/// Renames the database in `db` if it is marked as damaged.
pub(crate) fn set_aside(files: &Files, dir: &Path, db: &Path) -> Result<(), StorageError> {
    let marker = db.join(MARKER);
    if !marker.is_file() {
        return Ok(());
    }
    // The marker itself may be torn or damaged.
    let reason = files.read(&marker).unwrap_or_default();
    let reason = String::from_utf8_lossy(&reason);
    let number = all_damaged(dir)?.last().map_or(1, |(number, _)| number + 1);
    let target = dir.join(format!("{DAMAGED_PREFIX}{number}"));
    let moved = fs::rename(db, &target).and_then(|()| tombolo_files::sync_dir(dir));
    moved.map_err(|source| StorageError::io(&target, source))?;
    let kept = target.display();
    tracing::warn!(%reason, %kept, "replaced the damaged data store with an empty one");
    Ok(())
}

/// Returns the damaged databases, oldest first.
pub(crate) fn all_damaged(dir: &Path) -> Result<Vec<(u32, PathBuf)>, StorageError> {
    let entries = fs::read_dir(dir).map_err(|source| StorageError::io(dir, source))?;
    let number =
        |path: &Path| path.file_name()?.to_str()?.strip_prefix(DAMAGED_PREFIX)?.parse().ok();
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut found: Vec<_> = paths.filter_map(|path| Some((number(&path)?, path))).collect();
    found.sort_unstable();
    Ok(found)
}

impl Store {
    /// Copies a shard from a damaged database, ready to be installed. Returns `None` unless all of
    /// its data is readable, and the log is applied at least up to `index_min`. Blocks on disk I/O.
    ///
    /// # Errors
    /// If this store cannot receive it now.
    pub fn salvage(
        &self,
        shard: ShardId,
        index_min: u64,
    ) -> Result<Option<ReceivedSnapshot>, StorageError> {
        for (number, dir) in all_damaged(&self.engine.dir)?.into_iter().rev() {
            match self.copy_from(&dir, shard, number) {
                Ok(copy) if copy.position().is_some_and(|it| index_min <= it.index) => {
                    return Ok(Some(copy));
                }
                Ok(copy) => {
                    let index = copy.position().map(|Position { index, .. }| index);
                    tracing::info!(%shard, ?index, index_min, "the damaged store is too old");
                }
                Err(error) if error.is_corruption() => {
                    tracing::warn!(%shard, %error, "the shard cannot be salvaged");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns the roster of a shard in a damaged database, if it is readable there. Blocks on disk
    /// I/O.
    pub fn salvage_roster(&self, shard: ShardId) -> Option<Roster> {
        let read = |(_, dir): (u32, PathBuf)| {
            let engine = Engine::open_damaged(&self.engine.db.files, &dir).ok()?;
            let value =
                engine.buffers.of(shard).get(Keys::new(shard).meta(Meta::Roster)).ok()??;
            decode_meta(shard, "roster", value).ok()
        };
        all_damaged(&self.engine.dir).ok()?.into_iter().rev().find_map(read)
    }

    fn copy_from(
        &self,
        dir: &Path,
        shard: ShardId,
        number: u32,
    ) -> Result<ReceivedSnapshot, StorageError> {
        let damaged = Engine::open_damaged(&self.engine.db.files, dir)?;
        let mut source = export(&damaged, damaged.buffers.of(shard), None)?;
        self.check_free_space(source.disk_bytes())?;
        let mut copy = self.begin_install(shard, &format!("{DAMAGED_PREFIX}{number}"))?;
        while let Some(chunk) = source.chunk(copy.next_chunk())? {
            copy.write(chunk.number, &chunk.data, chunk.crc)?;
        }
        // It may be the last copy of the other records, so a mismatch only makes a finding.
        let finding =
            damaged.db.stored_finding(shard).or(source.mismatch()?.as_ref().map(Finding::of));
        let mut copy = copy.finish(source.unchecked_totals()?)?;
        copy.finding = finding;
        Ok(copy)
    }

    /// Returns the directories of the damaged databases.
    ///
    /// # Errors
    /// If the store's directory cannot be read.
    pub fn damaged_dirs(&self) -> Result<Vec<PathBuf>, StorageError> {
        Ok(all_damaged(&self.engine.dir)?.into_iter().map(|(_, dir)| dir).collect())
    }

    /// Deletes all damaged databases. Call it when every shard is restored.
    ///
    /// # Errors
    /// If they cannot be deleted.
    pub fn discard_damaged(&self) -> Result<(), StorageError> {
        for (_, dir) in all_damaged(&self.engine.dir)? {
            let removed = self.engine.db.files.remove_dir_all(&dir);
            removed.map_err(|source| StorageError::io(&dir, source))?;
            tracing::info!(dir = %dir.display(), "all data is restored; deleted the damaged files");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
