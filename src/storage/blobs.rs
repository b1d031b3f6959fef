//! Blob files, which hold large values, so that compactions of table files do not rewrite them.
//!
//! A table file has only a reference to such a value. When a compaction drops the reference, the
//! blob becomes garbage. RocksDB deletes a blob file that has only garbage; `compaction` moves the
//! live blobs out of the others.
//!
//! Invariant: no blob file is written before [`enable`].

mod compaction;

use std::{collections::BTreeSet, fs, io::ErrorKind};

use rocksdb::{Cache, DB, DBCompressionType, Options, properties};
use tombolo_files::if_found;

pub use self::compaction::BlobCompaction;
use crate::{StorageError, Store, database::Database, engine::Engine};

/// The size from which a value is a blob, before compression.
pub(crate) const VALUE_BYTES_MIN: usize = 4000;
/// Limits the free space that is needed to move the blobs of one file.
const FILE_BYTES: u64 = 32 << 20;
/// Small, because a compaction has a buffer for each file that it reads.
const READAHEAD_BYTES: u64 = 64 << 10;
/// The size of a file's header and footer.
const FRAME_BYTES: u64 = 62;

/// Sets all options of blob files, but does not enable them. They share `cache` with the blocks,
/// and the limit on open files with the table files.
pub(crate) fn configure(options: &mut Options, cache: &Cache) {
    options.set_min_blob_size(VALUE_BYTES_MIN as u64);
    options.set_blob_file_size(FILE_BYTES);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_blob_cache(cache);
    options.set_blob_compaction_readahead_size(READAHEAD_BYTES);
    options.set_enable_blob_gc(true);
    // No file is old enough, except during a step of a `BlobCompaction`.
    options.set_blob_gc_age_cutoff(0.0);
}

/// Makes flushes and compactions write large values to blob files, until `db` is closed.
pub(crate) fn enable(db: &DB) -> Result<(), rocksdb::Error> {
    db.set_options(&[("enable_blob_files", "true")])
}

/// Checks that no blob file is missing or truncated. RocksDB would notice only when it reads one.
pub(crate) fn check_files(db: &DB, header_bytes: u64) -> Result<(), StorageError> {
    for file in list(db)? {
        let name = file.name();
        let path = db.path().join(&name);
        let expected = header_bytes + file.bytes + FRAME_BYTES;
        let detail = match fs::metadata(&path) {
            Ok(found) if found.len() == expected => continue,
            Ok(found) => format!("it has {} bytes, not {expected}", found.len()),
            Err(error) if error.kind() == ErrorKind::NotFound => "it is missing".to_owned(),
            Err(source) => return Err(StorageError::io(path, source)),
        };
        // A compaction may have deleted it in the meantime.
        if list(db)?.iter().any(|it| it.number == file.number) {
            return Err(StorageError::Corrupt { shard: None, location: name, detail });
        }
    }
    Ok(())
}

/// The blob files of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobUsage {
    pub files: u64,
    pub bytes: u64,
    /// The part of `bytes` that no table file refers to.
    pub garbage_bytes: u64,
}

impl BlobUsage {
    /// The blobs that table files refer to, including removed ones that no compaction has met yet.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage_bytes)
    }
}

impl Store {
    /// Returns the number and the size of the blob files.
    pub fn blob_usage(&self) -> BlobUsage {
        self.engine.db.blob_usage()
    }
}

impl Database {
    pub(crate) fn blob_usage(&self) -> BlobUsage {
        let number = |name: &str| self.property_int_value(name).ok().flatten().unwrap_or(0);
        BlobUsage {
            files: number("rocksdb.num-blob-files"),
            bytes: number("rocksdb.live-blob-file-size"),
            garbage_bytes: number("rocksdb.live-blob-file-garbage-size"),
        }
    }
}

impl Engine {
    /// Adds a proportional share of the live blobs to the size of a part of the table files.
    /// RocksDB does not know the blobs of a key range. The estimate suits shards, over which keys
    /// are spread evenly, but not namespaces.
    pub(crate) fn with_blobs(&self, table_bytes: u64) -> u64 {
        let all = self.db.property_int_value(properties::LIVE_SST_FILES_SIZE).ok().flatten();
        let all = all.unwrap_or(0).max(table_bytes).max(1);
        let share = u128::from(self.db.blob_usage().live_bytes()) * u128::from(table_bytes);
        table_bytes.saturating_add(u64::try_from(share / u128::from(all)).unwrap_or(u64::MAX))
    }

    /// Returns the names of the blob files that are in use.
    pub(crate) fn blob_file_names(&self) -> Result<Vec<String>, StorageError> {
        Ok(list(&self.db)?.iter().map(BlobFile::name).collect())
    }

    /// Returns the mean size of a blob on disk; 0 if there is none.
    pub(crate) fn mean_blob_bytes(&self) -> u64 {
        let files = list(&self.db).unwrap_or_default();
        let blobs: u64 = files.iter().map(|file| file.blobs).sum();
        files.iter().map(|file| file.bytes).sum::<u64>() / blobs.max(1)
    }
}

#[derive(Clone, Debug, Default)]
struct BlobFile {
    number: u64,
    blobs: u64,
    bytes: u64,
    garbage_bytes: u64,
    /// The numbers of the table files that refer to this file, and to no older one.
    tables: Vec<u64>,
}

impl BlobFile {
    fn parse(line: &str) -> Option<Self> {
        let number = |name| line.split_once(name)?.1.split_whitespace().next()?.parse().ok();
        let tables = line.split_once("linked_ssts: {")?.1.split_once('}')?.0.split_whitespace();
        Some(Self {
            number: number("blob_file_number:")?,
            blobs: number("total_blob_count:")?,
            bytes: number("total_blob_bytes:")?,
            garbage_bytes: number("garbage_blob_bytes:")?,
            tables: tables.map(|table| table.parse().ok()).collect::<Option<_>>()?,
        })
    }

    fn name(&self) -> String {
        format!("{:06}.blob", self.number)
    }

    fn live_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage_bytes)
    }
}

/// Removes the files that a crash has left unfinished. RocksDB never deletes a blob file without a footer.
///
/// `found` are the directory's files from before `db` was opened, because a compaction may be writing a new file already.
pub(crate) fn clean_leftovers(db: &DB, mut found: BTreeSet<String>) -> Result<(), StorageError> {
    for file in list(db)? {
        found.remove(&file.name());
    }
    for path in found.iter().filter(|it| it.ends_with(".blob")).map(|it| db.path().join(it)) {
        if_found(fs::remove_file(&path)).map_err(|source| StorageError::io(&path, source))?;
    }
    Ok(())
}

/// Returns the blob files, oldest first. The bindings offer them only as text.
fn list(db: &DB) -> Result<Vec<BlobFile>, StorageError> {
    let text = db.property_value(properties::SSTABLES);
    let text = text.map_err(|error| StorageError::engine(None, &error))?.unwrap_or_default();
    let parse = |line| {
        BlobFile::parse(line).ok_or_else(|| StorageError::Engine {
            shard: None,
            detail: format!("cannot parse the description of a blob file: {line}"),
        })
    };
    text.lines().skip_while(|line| !line.starts_with("--- blob files")).skip(1).map(parse).collect()
}

#[cfg(test)]
mod tests;
