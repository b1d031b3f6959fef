//! The format version of a store.
//!
//! Not here: stores with earlier versions ([`crate::migrate`]).

#![expect(clippy::disallowed_methods, reason = "it reads only before any shard is open")]

use std::path::Path;

use rocksdb::{DB, IteratorMode, WriteBatch, WriteOptions};

use crate::{
    StorageError,
    layout::STORE_FORMAT_KEY,
    migrate::{FORMAT_5, OLDEST_READABLE},
};

/// The format version of every store that this version has opened for writing.
pub const NEWEST: u32 = 11;

fn failed(error: &rocksdb::Error) -> StorageError {
    StorageError::engine(None, error)
}

fn corrupt(dir: &Path, detail: &str) -> StorageError {
    let (location, detail) = (dir.display().to_string(), detail.to_owned());
    StorageError::Corrupt { shard: None, location, detail }
}

pub(crate) fn version(db: &DB, dir: &Path) -> Result<Option<u32>, StorageError> {
    let Some(value) = db.get(STORE_FORMAT_KEY).map_err(|error| failed(&error))? else {
        return Ok(None);
    };
    let bytes = value.as_slice().try_into();
    let bytes = bytes.map_err(|_| corrupt(dir, "the format version has a wrong length"))?;
    Ok(Some(u32::from_le_bytes(bytes)))
}

/// Checks that this version supports the format, and writes the version to a new store. Returns
/// the version.
pub(crate) fn check_format(db: &DB, dir: &Path) -> Result<u32, StorageError> {
    if let Some(found) = version(db, dir)? {
        let (path, supported) = (dir.to_owned(), NEWEST);
        return match found {
            OLDEST_READABLE..=NEWEST => Ok(found),
            0 => Err(corrupt(dir, "the format version is 0")),
            FORMAT_5 => Err(StorageError::NotUpgraded { dir: path, found }),
            1..OLDEST_READABLE => Err(StorageError::OlderFormat { dir: path, found }),
            _ => Err(StorageError::NewerFormat { dir: path, found, supported }),
        };
    }
    match db.iterator(IteratorMode::Start).next() {
        Some(Ok(_)) => Err(corrupt(dir, "there is data, but no format version")),
        Some(Err(error)) => Err(failed(&error)),
        None => write_with_version(db, WriteBatch::default(), NEWEST).map(|()| NEWEST),
    }
}

/// Writes a batch and a format version, atomically and durably.
pub(crate) fn write_with_version(
    db: &DB,
    mut batch: WriteBatch,
    version: u32,
) -> Result<(), StorageError> {
    batch.put(STORE_FORMAT_KEY, version.to_le_bytes());
    let mut options = WriteOptions::new();
    options.disable_wal(true);
    db.write_opt(batch, &options).and_then(|()| db.flush()).map_err(|error| failed(&error))
}
