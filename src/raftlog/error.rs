//! Errors of the log, grouped by the operator's next action.
//!
//! Messages name the file, the offset and the remedy.

use std::{io, path::PathBuf};

use crate::types::{Identity, LogId, Mark};

/// The remedy if acknowledged data is damaged or missing.
const REMEDY: &str = "replace this node with a new one (empty data directory, new node id)";

/// A failure to open the log, or a rejected operation.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    // Fix the environment, then restart.
    /// An I/O error.
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// Another process, or another handle in this one, has the directory open.
    #[error("{} is in use by another process; stop it before starting this one", dir.display())]
    Locked { dir: PathBuf },
    /// A setting is invalid.
    #[error("raft log configuration: {reason}")]
    InvalidConfig { reason: String },
    /// A newer release has written the file.
    #[error(
        "{} contains {what}, which this release does not support; start a newer release",
        file.display()
    )]
    Unsupported { file: PathBuf, what: String },
    /// The log was opened without its keyring.
    #[error(
        "{} is encrypted; set storage.key_file or storage.key_command, and restore the file \
         `keyring` of the data directory if it is missing",
        file.display()
    )]
    Encrypted { file: PathBuf },
    /// A plain log was opened with a keyring.
    #[error(
        "{} is not encrypted, and only an empty data directory can become encrypted; start \
         without a key, or replace this node with an encrypted one",
        file.display()
    )]
    NotEncrypted { file: PathBuf },
    /// The segment's header is intact, but the keyring does not have its data key.
    #[error(
        "the keyring does not have the data key of {}; one of the two is from another data \
         directory, or from an older copy of this one",
        file.display()
    )]
    WrongKeyring { file: PathBuf },
    /// The directory belongs to another node.
    #[error(
        "this directory belongs to {}, not to {}; correct data_dir or node_id",
        describe_identity(found),
        describe_identity(wanted)
    )]
    IdentityMismatch { found: Box<Identity>, wanted: Box<Identity> },

    // Acknowledged data is damaged or missing: replace this node.
    /// A header is damaged, records contradict each other, or a read has found damage.
    #[error(
        "{} is corrupt at offset {offset}: {reason}; this may be acknowledged data: keep the file \
         for analysis, and {}",
        file.display(), REMEDY
    )]
    Corrupt { file: PathBuf, offset: u64, reason: String },
    /// The file is not a segment of this log.
    #[error(
        "{} is not a raft log segment: {reason}; remove it if it does not belong here",
        file.display()
    )]
    NotASegment { file: PathBuf, reason: String },
    /// The newest segment is missing, or the one with the state of the groups.
    #[error("segment {} is missing ({reason}); restore it, or {}", file.display(), REMEDY)]
    MissingSegment { file: PathBuf, reason: String },
    /// The log is shorter than the watermark, without a sign of damage that bounds the loss.
    #[error(
        "group {group}: found {found}, but {watermark} was durable before; this replica lost \
         acknowledged data and must not vote again: {}",
        REMEDY
    )]
    BehindWatermark { group: u64, watermark: Mark, found: Mark },
    /// Neither copy in the watermark file is readable, so data loss cannot be ruled out.
    #[error(
        "both copies in {} are unreadable, so data loss cannot be ruled out; restore the file, or \
         {}",
        file.display(), REMEDY
    )]
    WatermarkUnreadable { file: PathBuf },
    /// Segments exist without a watermark file, so data loss cannot be ruled out.
    #[error(
        "{} is missing although segments exist, so data loss cannot be ruled out; restore the \
         file, or {}",
        file.display(), REMEDY
    )]
    WatermarkMissing { file: PathBuf },

    // The request is invalid; the log is unchanged.
    /// The entries do not follow the group's last entry.
    #[error("group {group}: entry {found} does not follow; expected index {expected}")]
    Gap { group: u64, expected: u64, found: u64 },
    /// The entry exceeds the size limit.
    #[error("group {group}: entry {index} has {bytes} bytes, the maximum is {max_bytes}")]
    TooLarge { group: u64, index: u64, bytes: u64, max_bytes: u64 },
    /// The log has too many groups for its segment size.
    #[error(
        "group {group} exceeds the limit of {max} groups for this segment size; raise segment_bytes"
    )]
    TooManyGroups { group: u64, max: usize },
    /// The entry has been purged.
    #[error("group {group}: entry {index} was purged (everything up to {purged})")]
    Purged { group: u64, index: u64, purged: LogId },
    /// The index is beyond the end of the log.
    #[error("group {group}: entry {index} does not exist; the log ends before {next}")]
    Missing { group: u64, index: u64, next: u64 },
    /// The log has a different entry at this index.
    #[error("group {group}: expected entry {wanted}, but the log has {found}")]
    IdMismatch { group: u64, wanted: LogId, found: LogId },

    // The process must stop.
    /// A write or sync failed, so it is unknown whether pending data is durable.
    #[error("the raft log has failed and can no longer be used: {reason}")]
    Failed { reason: String },
    /// `close` was called.
    #[error("the raft log is closed")]
    Closed,
}

impl LogError {
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }
}

fn describe_identity(identity: &Identity) -> String {
    let Identity { cluster_id, region, node_id, directory_id, incarnation, shard_count } = identity;
    format!(
        "node {node_id} of region {region} in cluster {cluster_id} (directory id {directory_id}, \
         incarnation {incarnation}, shard count {shard_count})"
    )
}
