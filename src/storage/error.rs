//! Errors of the data store, grouped by the caller's next action.

use std::{io, path::PathBuf};

use tombolo_core::{Actor, DecodeError, NamespaceId, ShardId};

/// The location of a damaged blob, for which RocksDB names no file.
const SOME_BLOB_FILE: &str = "a blob file";

/// A failed operation of the data store.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// Stop the other process, or choose another directory.
    #[error("{}: another process has this data store open", dir.display())]
    Locked { dir: PathBuf },
    /// Choose a directory that contains a store.
    #[error(
        "{}: no data store found; pass a node's data directory, or a copy in it",
        dir.display()
    )]
    NoStore { dir: PathBuf },
    /// Start a newer version of the program.
    #[error(
        "{}: data format {found} is newer than {supported}, the latest that this version supports",
        dir.display()
    )]
    NewerFormat { dir: PathBuf, found: u32, supported: u32 },
    /// The store was written by a version that was never released. Its format has no upgrade.
    #[error(
        "{}: data format {found} is from a version that was never released: dump the data with that \
         version, and load it into a new data directory",
        dir.display()
    )]
    OlderFormat { dir: PathBuf, found: u32 },
    /// The store was opened read-only, and only a server can upgrade it.
    #[error(
        "{}: data format {found} must be upgraded first: start the server once with this directory",
        dir.display()
    )]
    NotUpgraded { dir: PathBuf, found: u32 },
    /// The directory belongs to another node.
    #[error("{}: belongs to `{found}`, not to `{expected}`", dir.display())]
    WrongOwner { dir: PathBuf, found: String, expected: String },
    /// Stored data is damaged: stop using it, and restore it from another replica.
    #[error("{}{location} is damaged: {detail}", shard_prefix(*shard))]
    Corrupt {
        /// The affected shard, if known.
        shard: Option<ShardId>,
        /// The file, or the kind of value.
        location: String,
        detail: String,
    },
    /// The replica must stop: it cannot execute an entry that other replicas execute.
    #[error("shard {shard}: log entry {index} cannot be applied: {source}")]
    Apply {
        shard: ShardId,
        index: u64,
        #[source]
        source: Box<StorageError>,
    },
    /// The commands of a log entry are damaged, or have a newer format.
    #[error("commands of a log entry: {0}")]
    Commands(#[from] DecodeError),
    /// Log entries arrived out of order. The replica must stop.
    #[error("shard {shard}: expected log entry {expected}, got {actual}")]
    OutOfOrder { shard: ShardId, expected: u64, actual: u64 },
    /// The change log no longer has these changes. Repair instead.
    #[error(
        "namespace {namespace}: the change log no longer has the changes of {actor} from \
         {from_seq} on"
    )]
    Trimmed { namespace: NamespaceId, actor: Actor, from_seq: u64 },
    /// The shard's number is too high.
    #[error("shard {shard} is out of range")]
    UnknownShard { shard: ShardId },
    /// Use another node.
    #[error("shard {shard}: this node has dropped its replica")]
    Dropped { shard: ShardId },
    /// Use the shard's children.
    #[error("shard {shard} has split")]
    Sealed { shard: ShardId },
    /// Use another region, or wait until this one has regained the records.
    #[error(
        "shard {shard} of this region has lost records that the request may need; it takes them from \
         another region if one has them, see `tombolo ctl status`"
    )]
    RecordsLost { shard: ShardId },
    /// Send this chunk of a snapshot again.
    #[error("snapshot chunk {number}: {problem}")]
    DamagedChunk { number: u64, problem: &'static str },
    /// Send chunks from `expected` on.
    #[error("received snapshot chunk {actual}, expected {expected}")]
    ChunkOrder { expected: u64, actual: u64 },
    /// Restart the transfer from the first chunk.
    #[error("received snapshot `{id}` differs from the one that was sent: {problem}")]
    SnapshotMismatch { id: String, problem: &'static str },
    /// Another transfer to this shard is open. Drop it first.
    #[error("shard {shard}: another snapshot is being received")]
    AlreadyReceiving { shard: ShardId },
    /// Free up disk space.
    #[error(
        "the shard needs about {} MiB, but the disk has only {} MiB left: free up disk space",
        needed_bytes >> 20, free_bytes >> 20
    )]
    InsufficientSpace { needed_bytes: u64, free_bytes: u64 },
    /// The id cannot be used as a directory name.
    #[error("invalid snapshot id `{id}`: expected 1 to 128 characters of a-z, A-Z, 0-9, `-`, `_`")]
    SnapshotId { id: String },
    /// The file system returned an error.
    #[error("{}: {source}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The operation would have to wait for the disk, for a flush or for a compaction. Nothing was
    /// written.
    #[error("the data store would block")]
    WouldBlock,
    /// RocksDB returned an error.
    #[error("{}data store: {detail}", shard_prefix(*shard))]
    Engine {
        /// The affected shard, if known.
        shard: Option<ShardId>,
        detail: String,
    },
}

impl StorageError {
    /// Whether stored data is damaged, so that only another replica can help.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Corrupt { .. } => true,
            Self::Apply { source, .. } => source.is_corruption(),
            Self::Locked { .. }
            | Self::NoStore { .. }
            | Self::NewerFormat { .. }
            | Self::OlderFormat { .. }
            | Self::NotUpgraded { .. }
            | Self::WrongOwner { .. }
            | Self::Commands(_)
            | Self::OutOfOrder { .. }
            | Self::Trimmed { .. }
            | Self::UnknownShard { .. }
            | Self::Dropped { .. }
            | Self::Sealed { .. }
            | Self::RecordsLost { .. }
            | Self::DamagedChunk { .. }
            | Self::ChunkOrder { .. }
            | Self::SnapshotMismatch { .. }
            | Self::AlreadyReceiving { .. }
            | Self::InsufficientSpace { .. }
            | Self::SnapshotId { .. }
            | Self::Io { .. }
            | Self::WouldBlock
            | Self::Engine { .. } => false,
        }
    }

    /// Whether the operation can succeed on a thread that may block.
    pub(crate) fn would_block(&self) -> bool {
        match self {
            Self::WouldBlock => true,
            Self::Apply { source, .. } => source.would_block(),
            _ => false,
        }
    }

    /// Whether a file of RocksDB is damaged or missing.
    pub(crate) fn is_damaged_file(&self) -> bool {
        let Self::Corrupt { location, .. } = self else { return false };
        is_data_file(location) || location == SOME_BLOB_FILE
    }

    /// Converts an error of RocksDB. `shard`: the affected shard, if known.
    pub(crate) fn engine(shard: Option<ShardId>, error: &rocksdb::Error) -> Self {
        let detail = error.to_string();
        let file = data_file(&detail);
        let is_read = |detail: &str| detail.contains("random read") || detail.contains("pread");
        let unreadable = file.is_some()
            && (detail.contains("No such file or directory")
                || (detail.contains("Input/output error") && is_read(&detail)));
        // Data of a newer version is not damaged. Records of a manifest have checksums, so one that
        // cannot be decoded ("VersionEdit") has a newer format.
        let is_foreign =
            ["nsupported", "nrecognized", "VersionEdit"].iter().any(|part| detail.contains(part));
        let corrupt = error.kind() == rocksdb::ErrorKind::Corruption && !is_foreign;
        if corrupt || unreadable {
            let is_blob = detail.split([' ', ':']).any(|word| word.eq_ignore_ascii_case("blob"));
            let unnamed = if is_blob { SOME_BLOB_FILE } else { "the data store" };
            let location = file.unwrap_or_else(|| unnamed.to_owned());
            return Self::Corrupt { shard, location, detail };
        }
        // Returned only if the caller has asked not to block.
        if error.kind() == rocksdb::ErrorKind::Incomplete {
            return Self::WouldBlock;
        }
        Self::Engine { shard, detail }
    }

    /// The error for a value that cannot be decoded.
    pub(crate) fn value(shard: ShardId, what: &str, error: &DecodeError) -> Self {
        Self::Corrupt { shard: Some(shard), location: what.to_owned(), detail: error.to_string() }
    }

    /// The error for a key that cannot be decoded.
    pub(crate) fn key(shard: ShardId, what: &str) -> Self {
        let detail = "a key has the wrong length".to_owned();
        Self::Corrupt { shard: Some(shard), location: what.to_owned(), detail }
    }

    /// The error for data that contradicts its Merkle tree or its hash index.
    pub(crate) fn mismatch(shard: ShardId, namespace: NamespaceId, detail: &str) -> Self {
        let (location, detail) = (format!("namespace {namespace}"), detail.to_owned());
        Self::Corrupt { shard: Some(shard), location, detail }
    }

    pub(crate) fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { path: path.into(), source }
    }
}

fn shard_prefix(shard: Option<ShardId>) -> String {
    shard.map(|shard| format!("shard {shard}: ")).unwrap_or_default()
}

/// Extracts the name of a table file, blob file or manifest from a message of RocksDB.
fn data_file(message: &str) -> Option<String> {
    let is_separator = |c: char| c.is_whitespace() || matches!(c, '/' | ':' | ',' | '\'' | '"');
    message.split(is_separator).find(|word| is_data_file(word)).map(str::to_owned)
}

fn is_data_file(name: &str) -> bool {
    name.ends_with(".sst") || name.ends_with(".blob") || name.starts_with("MANIFEST-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_damaged_file_is_extracted_from_a_message_of_rocksdb() {
        let message = "Corruption: block checksum mismatch: stored = 1, computed = 2 in \
                       /data/db/000012.sst offset 0 size 10";
        assert_eq!(data_file(message), Some("000012.sst".to_owned()));
        assert_eq!(data_file("Corruption: bad"), None);
    }
}
