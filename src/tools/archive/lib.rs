//! A region's history outside the region: a backup, and the changes that have followed it.
//!
//! * [`create`] makes a backup, and [`restore`] brings it back. [`reports`] tell the region about them.
//! * [`continuous`] adds the changes to a [`Chain`](tombolo_backup::Chain).
//! * [`Archive`] says which times they prove complete, and [`rebuild`] makes an ordinary backup of such a time.
//! * [`undo`] computes what each key would be without some writes, and writes the difference.
//!
//! Invariants:
//! * A gap or damage causes a refusal, never wrong data.
//! * Keys and values reach temporary files only encrypted, with a key that exists only in memory.
//! * Progress and warnings go to [`Target::note`].
//! * Memory use depends on the number of writes that are undone, and not on the size of the data.
//!
//! Not here: the stored formats (`tombolo-backup`), and the commands (`tombolo-commands`).

mod archive;
mod as_of;
mod base;
pub mod continuous;
pub mod create;
mod follow;
mod horizon;
mod log;
mod position;
mod rebuild;
pub mod reports;
pub mod restore;
mod spool;
#[cfg(test)]
mod testing;
pub mod undo;

use std::time::{Duration, SystemTime};

pub use archive::{Archive, Period};
pub use follow::{Round, check_encryption};
pub use rebuild::{Rebuilt, RestoreAt, rebuild};
pub use tombolo_backup::millis;
use tombolo_backup::{BackupError, Target, shard_map};
use tombolo_client::{Status, proto::GetClusterResponse};
use tombolo_core::{DecodeError, split::ShardMap};

/// The reason of a call to a shard that its children have replaced.
const SHARD_SPLIT: &str = "SHARD_SPLIT";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Client(#[from] tombolo_client::Error),
    /// An error of the client, with the key or the step at which it occurred.
    #[error("{place}: {error}")]
    ClientAt { place: String, error: tombolo_client::Error },
    /// The export of a shard has ended early.
    #[error("the backup is incomplete: {}; repeat the command", .0.message())]
    ExportEnded(Status),
    #[error("cannot use a temporary file in {folder}: {0}; TMPDIR names another directory", folder = std::env::temp_dir().display())]
    Temporary(#[from] std::io::Error),
    #[error("the archive is damaged: {0}")]
    Damaged(String),
    /// The archive cannot do what was asked.
    #[error("{0}")]
    Refused(String),
    /// Another region is unreachable or behind, or another undo is running.
    #[error("{0}")]
    Waiting(String),
    /// The options or the region do not suit the backup.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Other(String),
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl Error {
    /// Whether an object in the place is missing or damaged, or cannot be read.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Backup(BackupError::Damaged { .. }))
    }

    /// Whether the region's change log does not continue the archive.
    pub fn is_gap(&self) -> bool {
        matches!(self, Self::Client(error) if error.reason() == Some("CHANGES_MISSING"))
    }
}

fn map_of_region(cluster: &GetClusterResponse) -> ShardMap {
    shard_map(cluster.founding_shard_count, &cluster.shard_ids)
}

pub fn instant(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

/// A time as the commands accept it.
pub fn show(ms: u64) -> String {
    let time = tombolo_text::clamp_time(instant(ms));
    match ms % 1000 {
        0 => humantime::format_rfc3339_seconds(time).to_string(),
        _ => humantime::format_rfc3339_millis(time).to_string(),
    }
}

/// Tells the user how far a long step is, every few seconds.
struct Progress<'a> {
    target: &'a Target,
    last: std::time::Instant,
}

impl<'a> Progress<'a> {
    const INTERVAL: Duration = Duration::from_secs(5);

    fn new(target: &'a Target) -> Self {
        Self { target, last: std::time::Instant::now() }
    }

    fn show(&mut self, text: impl FnOnce() -> String) {
        if Self::INTERVAL <= self.last.elapsed() {
            self.last = std::time::Instant::now();
            self.target.note(&text());
        }
    }
}
