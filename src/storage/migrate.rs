//! Upgrades the stores of earlier releases when they are opened for writing.
//!
//! The formats from 7 on only add forms, so such a store just gets the newest version. Earlier releases then refuse
//! it, instead of taking the new forms for damage.
//!
//! The upgrade from format 5 rewrites only the metadata of the shards, in one write batch with the
//! new version. So it needs neither time nor space, and after a crash the store has either format.
//! Changes, values for review and entries of the catalog keep their encodings, which have versions
//! of their own.

#![expect(clippy::disallowed_methods, reason = "it reads only before any shard is open")]

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path};

use bytes::Bytes;
use rocksdb::{DB, IteratorMode, WriteBatch};
use tombolo_core::{
    NamespaceId, ShardId, VersionVector,
    branch::{Branch, Branches},
    codec::Codec,
    execute::migrate::add_branches,
    key_hash::SHARDS_MAX,
    migrate::format5,
    record::Sibling,
};

use crate::{
    StorageError, StoreConfig,
    engine::db_options,
    files::Files,
    format::{NEWEST, version, write_with_version},
    layout::{Keys, Kind, Meta, PREFIX_BYTES},
    shard::{decode_meta, decode_whole, encode_meta},
};

/// The format of the first release.
pub(crate) const FORMAT_5: u32 = 5;
/// The oldest format that this version reads without an upgrade.
pub(crate) const OLDEST_READABLE: u32 = 7;
/// The version of a value for review in format 5, which has no branch.
pub(crate) const FORMAT_5_REVIEW_VERSION: u8 = 1;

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

/// Durably gives the store in `dir` the newest format, if it has an earlier format that this version reads.
pub(crate) fn upgrade(db: &DB, dir: &Path) -> Result<(), StorageError> {
    let (found, batch) = match version(db, dir)? {
        Some(FORMAT_5) => (FORMAT_5, upgrade_format_5(db, dir)?),
        Some(found @ OLDEST_READABLE..NEWEST) => (found, WriteBatch::default()),
        _ => return Ok(()),
    };
    write_with_version(db, batch, NEWEST)?;
    tracing::warn!(
        target: "tombolo_storage::format",
        dir = %dir.display(),
        "upgraded the data store from format {found}; earlier versions can no longer open it"
    );
    Ok(())
}

/// Returns the changes of the shards' metadata.
fn upgrade_format_5(db: &DB, dir: &Path) -> Result<WriteBatch, StorageError> {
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
    Ok(batch)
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
