//! A file that reserves disk space, so that a node can start on a full disk.
//!
//! Opening the Raft log and the data store needs free space. On a full disk neither opens, so
//! nothing could be deleted through the node. The file is deleted at such a start, and created
//! again at a later start with enough free space.

use std::{fmt::Display, fs, io, path::Path};

use rustix::fs::{FallocateFlags, fallocate};
use tombolo_storage::disk_free_bytes;

pub(crate) const FILE: &str = "ballast";
/// The file is created only if the disk has this many times its size free.
const FREE_SPACE_FACTOR: u64 = 8;

/// Creates or deletes the file in `dir`. Call it before opening anything else there. Errors are
/// only logged.
pub(crate) fn prepare(dir: &Path, bytes: u64) {
    let path = dir.join(FILE);
    let log_failure = |error: &dyn Display| {
        tracing::warn!(%error, file = %path.display(), "cannot create or delete the ballast file");
    };
    let free_bytes = match disk_free_bytes(dir) {
        Ok(free_bytes) => free_bytes,
        Err(error) => return log_failure(&error),
    };
    let file_bytes = fs::metadata(&path).map_or(0, |file| file.len());
    // A smaller file stays until the disk has room for the configured size.
    if file_bytes > 0 && (free_bytes < bytes || bytes < file_bytes) {
        if let Err(error) = fs::remove_file(&path) {
            return log_failure(&error);
        }
        if free_bytes < bytes {
            tracing::error!(
                free_bytes,
                deleted_bytes = file_bytes,
                "the disk is full: deleted the ballast file to start this node; free disk space now"
            );
        }
    }
    if 0 < bytes
        && file_bytes != bytes
        && bytes.saturating_mul(FREE_SPACE_FACTOR) <= free_bytes
        && let Err(error) = create(&path, bytes)
    {
        log_failure(&error);
    }
}

fn create(path: &Path, bytes: u64) -> io::Result<()> {
    let file = fs::File::create(path)?;
    fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_configured_size_if_the_disk_has_enough_space() {
        let dir = tempfile::tempdir().expect("a directory");
        let size = || fs::metadata(dir.path().join(FILE)).map_or(0, |file| file.len());
        for bytes in [1 << 20, 2 << 20, 0, 1 << 20] {
            prepare(dir.path(), bytes);
            assert_eq!(size(), bytes);
        }
        prepare(dir.path(), disk_free_bytes(dir.path()).expect("a size") / 3);
        assert_eq!(size(), 1 << 20);
        prepare(dir.path(), u64::MAX);
        assert_eq!(size(), 0);
    }
}
