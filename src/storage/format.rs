//! The format version of a store, and the upgrade from format 5.
//!
//! A store gets format 9 when its first shard is packed, which happens only at release level 2.
//! It gets format 10 with the first roster or log entry of level 3, and 11 with that of level 4.
//! Nothing is rewritten for any of them.
//!
//! The upgrade from format 5 rewrites only the metadata of the shards, in one write batch with the
//! new version. So it needs neither time nor space, and after a crash the store has either format.
//! Changes, values for review and entries of the catalog keep their encodings, which have versions
//! of their own.

#![expect(clippy::disallowed_methods, reason = "it reads only before any shard is open")]

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path, sync::atomic::Ordering};

use bytes::Bytes;
use rocksdb::{DB, IteratorMode, WriteBatch, WriteOptions};
use tombolo_core::{
    NamespaceId, ShardId, VersionVector,
    branch::{Branch, Branches},
    codec::Codec,
    execute::format5::add_branches,
    format5,
    key_hash::SHARDS_MAX,
    record::Sibling,
};

use crate::{
    StorageError, StoreConfig, blobs,
    database::Database,
    engine::db_options,
    files::Files,
    in_memory,
    layout::{Keys, Kind, Meta, PREFIX_BYTES, STORE_FORMAT_KEY},
    shard::{decode_meta, decode_whole, encode_meta},
};

/// The format version of a new store.
pub const FORMAT_VERSION: u32 = 7;
/// The format of the first release.
const FORMAT_5: u32 = 5;
/// The format of a store that had format 5: format 7, with values that versions which support only
/// format 7 cannot read.
const UPGRADED: u32 = 8;
/// The format version of a store that may also have packed shards and blob files.
pub(crate) const PACKED: u32 = 9;
/// The format version of a store that may also have the forms of release level 3.
const THIRD: u32 = 10;
/// The same for level 4.
pub const NEWEST: u32 = 11;
/// The version of a value for review in format 5, which has no branch.
pub(crate) const FORMAT_5_REVIEW_VERSION: u8 = 1;

fn failed(error: &rocksdb::Error) -> StorageError {
    StorageError::engine(None, error)
}

fn corrupt(dir: &Path, detail: &str) -> StorageError {
    let (location, detail) = (dir.display().to_string(), detail.to_owned());
    StorageError::Corrupt { shard: None, location, detail }
}

fn version(db: &DB, dir: &Path) -> Result<Option<u32>, StorageError> {
    let Some(value) = db.get(STORE_FORMAT_KEY).map_err(|error| failed(&error))? else {
        return Ok(None);
    };
    let bytes = value.as_slice().try_into();
    let bytes = bytes.map_err(|_| corrupt(dir, "the format version has a wrong length"))?;
    Ok(Some(u32::from_le_bytes(bytes)))
}

/// Whether the version of a database is readable, and is 5.
pub(crate) fn is_format_5(db: &DB, dir: &Path) -> bool {
    matches!(version(db, dir), Ok(Some(FORMAT_5)))
}

/// Whether `dir` has a readable store of format 5. Changes nothing, so a server may have it open.
pub fn has_format_5(dir: &Path) -> bool {
    let db_dir = dir.join("db");
    let config = StoreConfig { block_cache_bytes: 1 << 20, ..StoreConfig::default() };
    db_dir.join("CURRENT").exists()
        && Files::default().check_manifest(&db_dir).is_ok()
        && DB::open_for_read_only(&db_options(config, &Files::default()), &db_dir, false)
            .is_ok_and(|db| is_format_5(&db, dir))
}

/// Checks that this version supports the format, and writes the version to a new store. Returns
/// the version.
pub(crate) fn check_format(db: &DB, dir: &Path) -> Result<u32, StorageError> {
    if let Some(found) = version(db, dir)? {
        let (path, supported) = (dir.to_owned(), NEWEST);
        return match found {
            FORMAT_VERSION | UPGRADED | PACKED | THIRD | NEWEST => Ok(found),
            0 => Err(corrupt(dir, "the format version is 0")),
            FORMAT_5 => Err(StorageError::NotUpgraded { dir: path, found }),
            1..FORMAT_VERSION => Err(StorageError::OlderFormat { dir: path, found }),
            _ => Err(StorageError::NewerFormat { dir: path, found, supported }),
        };
    }
    match db.iterator(IteratorMode::Start).next() {
        Some(Ok(_)) => Err(corrupt(dir, "there is data, but no format version")),
        Some(Err(error)) => Err(failed(&error)),
        None => {
            write_with_version(db, WriteBatch::default(), FORMAT_VERSION).map(|()| FORMAT_VERSION)
        }
    }
}

/// Durably gives a store the format that packed shards need, before any of their data is written.
pub(crate) fn allow_packing(db: &Database) -> Result<(), StorageError> {
    raise(db, PACKED)
}

/// The same for the forms of a release level above 2. Earlier versions would take them for damage.
pub(crate) fn allow_level(db: &Database, level: u32) -> Result<(), StorageError> {
    match level {
        tombolo_core::level::FOURTH.. => raise(db, NEWEST),
        tombolo_core::level::THIRD.. => raise(db, THIRD),
        _ => Ok(()),
    }
}

fn raise(db: &Database, version: u32) -> Result<(), StorageError> {
    /// Shards apply in parallel, and a lower version must not be written after a higher one.
    static RAISING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    if version <= db.format.load(Ordering::Acquire) {
        return Ok(());
    }
    if in_memory::is_active() {
        return Err(StorageError::WouldBlock);
    }
    let _raising = RAISING.lock();
    if version <= db.format.load(Ordering::Acquire) {
        return Ok(());
    }
    write_with_version(db, WriteBatch::default(), version)?;
    if db.format.swap(version, Ordering::AcqRel) < PACKED {
        allow_blobs(db);
    }
    Ok(())
}

/// Lets a store of format 9 write blob files. It also works without, for example on a full disk.
pub(crate) fn allow_blobs(db: &DB) {
    if let Err(error) = blobs::enable(db) {
        tracing::warn!(%error, "large values may be stored in table files until the next start");
    }
}

/// Writes a batch and a format version, atomically and durably.
fn write_with_version(db: &DB, mut batch: WriteBatch, version: u32) -> Result<(), StorageError> {
    batch.put(STORE_FORMAT_KEY, version.to_le_bytes());
    let mut options = WriteOptions::new();
    options.disable_wal(true);
    db.write_opt(batch, &options).and_then(|()| db.flush()).map_err(|error| failed(&error))
}

/// Upgrades the store in `dir`, if it has format 5.
pub(crate) fn upgrade(db: &DB, dir: &Path) -> Result<(), StorageError> {
    if version(db, dir)? != Some(FORMAT_5) {
        return Ok(());
    }
    // Partly received snapshots have the old metadata, and must not be resumed.
    let snapshots = dir.join("snapshot-in");
    match fs::remove_dir_all(&snapshots).and_then(|()| tombolo_files::sync_dir(dir)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(StorageError::io(snapshots, error));
        }
        Ok(()) | Err(_) => {}
    }
    let mut batch = WriteBatch::default();
    for shard in (0..SHARDS_MAX).map(ShardId) {
        upgrade_shard(db, shard, &mut batch)?;
    }
    write_with_version(db, batch, UPGRADED)?;
    tracing::warn!(
        dir = %dir.display(),
        "upgraded the data store from format {FORMAT_5}; earlier versions can no longer open it"
    );
    Ok(())
}

/// Moves the links and the members to their new fields, and gives each actor a branch.
fn upgrade_shard(db: &DB, shard: ShardId, batch: &mut WriteBatch) -> Result<(), StorageError> {
    let mut keys = Keys::new(shard);
    let mut options = rocksdb::ReadOptions::default();
    options.set_iterate_range(keys.kind_range(Kind::Meta));
    let mut branches: BTreeMap<NamespaceId, Branches> = BTreeMap::new();
    for pair in db.iterator_opt(IteratorMode::Start, options) {
        let (key, value) = pair.map_err(|error| StorageError::engine(Some(shard), &error))?;
        match key[PREFIX_BYTES..] {
            [1 | 2] | [4, _, _, _, _] => {}
            // The frontier, or the writes beyond it that an unfinished repair has merged.
            [field @ (3 | 5), a, b, c, d] => {
                let namespace = NamespaceId(u32::from_be_bytes([a, b, c, d]));
                let writes: VersionVector = decode_meta(shard, "frontier", Bytes::from(value))?;
                if !writes.is_empty() {
                    add_branches(branches.entry(namespace).or_default(), &writes);
                }
                if field == 5 {
                    batch.delete(&key);
                }
            }
            [field @ (6 | 7)] => {
                batch.delete(&key);
                batch.put(keys.meta(if field == 6 { Meta::Links } else { Meta::Members }), value);
            }
            _ => return Err(StorageError::key(shard, "meta")),
        }
    }
    for (namespace, branches) in branches {
        batch.put(keys.meta(Meta::Branches(namespace)), encode_meta(&branches));
    }
    Ok(())
}

/// Decodes a value for review of format 5.
pub(crate) fn decode_review(
    shard: ShardId,
    value: Bytes,
) -> Result<(Branch, Sibling), StorageError> {
    decode_whole(shard, "value for review", FORMAT_5_REVIEW_VERSION, value, |reader| {
        Ok((format5::BRANCH, Sibling::decode(reader)?))
    })
}

#[cfg(test)]
mod tests;
