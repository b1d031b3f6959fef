//! The table files in which a large portion reaches the children.
//!
//! Writes pass through a memtable and every level, and so are written about five times. These files are
//! written once: RocksDB adds them to its last level, because the children have no keys in their range yet.
//! After an abandoned copy, they stay above its range tombstone until RocksDB has compacted that.
//!
//! Before the ingestion, they are temporary files in the database's directory, which RocksDB ignores.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rocksdb::IngestExternalFileOptions;
use tombolo_core::ShardId;
use tombolo_encrypted_env::TableWriter;
use tombolo_files::if_found;

use super::route::{Route, Router};
use crate::{StorageError, database::Database, engine::table_options, files::Files, layout};

const NAME_PREFIX: &str = "child-";

/// One file for each child that gets a pair. Dropping them deletes what RocksDB has not taken.
pub(super) struct Tables {
    db: Arc<Database>,
    children: [ShardId; 2],
    files: [Option<TableWriter>; 2],
    key: Vec<u8>,
}

impl Tables {
    pub(super) fn new(db: &Arc<Database>, router: &Router) -> Self {
        Self { db: Arc::clone(db), children: router.children, files: [None, None], key: Vec::new() }
    }

    /// Adds a pair of the parent. Keys must ascend.
    pub(super) fn put(
        &mut self,
        route: Route,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), StorageError> {
        key.clone_into(&mut self.key);
        for side in route.sides() {
            let child = self.children[side];
            let failed = |error| StorageError::engine(Some(child), &error);
            let table = match &mut self.files[side] {
                Some(table) => table,
                absent @ None => {
                    let options = table_options(&self.db.files);
                    let writer = TableWriter::create(options, &path_of(&self.db, child));
                    absent.insert(writer.map_err(failed)?)
                }
            };
            layout::set_shard(&mut self.key, child);
            table.put(&self.key, value).map_err(failed)?;
            table.sync_step().map_err(|source| StorageError::io(table.path(), source))?;
        }
        Ok(())
    }

    /// Completes and syncs the files.
    pub(super) fn finish(&mut self) -> Result<(), StorageError> {
        for (table, child) in self.files.iter_mut().zip(self.children) {
            let finished = table.as_mut().map_or(Ok(()), TableWriter::finish);
            finished.map_err(|error| StorageError::engine(Some(child), &error))?;
        }
        Ok(())
    }

    /// Gives RocksDB the finished files of these children. Unlike writes, they are durable at once.
    pub(super) fn ingest(&self, targets: [Option<ShardId>; 2]) -> Result<(), StorageError> {
        let children = targets.into_iter().zip(&self.files).filter(|(_, it)| it.is_some());
        let paths = Vec::from_iter(children.filter_map(|(it, _)| Some(path_of(&self.db, it?))));
        if paths.is_empty() {
            return Ok(());
        }
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        // The store does not record an error as damage, because it does not own the files yet.
        let ingested = self.db.ingest(&options, paths);
        ingested.map_err(|error| StorageError::engine(None, &error))
    }
}

impl Drop for Tables {
    fn drop(&mut self) {
        self.files = [None, None];
        for child in self.children {
            if let Err(error) = remove(&self.db.files, &path_of(&self.db, child)) {
                tracing::warn!(%child, %error, "cannot delete a temporary file of a split");
            }
        }
    }
}

fn path_of(db: &Database, child: ShardId) -> PathBuf {
    db.path().join(format!("{NAME_PREFIX}{child}.tmp"))
}

fn remove(files: &Files, path: &Path) -> io::Result<()> {
    if_found(files.changing_names(|| fs::remove_file(path))).map(drop)
}

/// Deletes the files that a crash or a failure has left. No copy may take a step meanwhile.
pub(crate) fn clean_leftovers(db: &Database) -> Result<(), StorageError> {
    let clean = || {
        for entry in fs::read_dir(db.path())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(NAME_PREFIX) {
                remove(&db.files, &entry.path())?;
            }
        }
        Ok(())
    };
    clean().map_err(|source| StorageError::io(db.path(), source))
}
