//! A region's history outside the region: a backup, and the changes that have followed it.
//!
//! * [`Follower`] adds the changes to a [`Chain`](tombolo_backup::Chain).
//! * [`Archive`] says which times they prove complete, and [`rebuild`] makes an ordinary backup of such a time.
//! * [`undo`] computes what each key would be without some writes, and writes the difference.
//!
//! Invariants:
//! * A gap or damage causes a refusal, never wrong data.
//! * Keys and values reach temporary files only encrypted, with a key that exists only in memory.
//! * Memory use depends on the number of writes that are undone, and not on the size of the data.
//!
//! Not here: the stored formats (`tombolo-backup`), and the commands (`tombolo-commands`).

mod archive;
mod as_of;
mod base;
mod follow;
mod horizon;
mod log;
mod position;
mod rebuild;
mod spool;
#[cfg(test)]
mod testing;
pub mod undo;

use std::time::{Duration, SystemTime};

pub use archive::{Archive, Period};
pub use follow::{FollowOptions, Follower, Round, check_encryption};
pub use rebuild::{Rebuilt, RestoreAt, rebuild};
pub use tombolo_backup::millis;
use tombolo_backup::{BackupError, Target};
use tombolo_core::DecodeError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Client(#[from] tombolo_client::Error),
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
