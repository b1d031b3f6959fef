//! Notices when the files with certificates and secrets are renewed.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf};
use tombolo_text::Warning;

use crate::{Error, Result, monitor::Monitor};

pub(super) struct Files {
    paths: Vec<PathBuf>,
    stamps: Vec<Option<Stamp>>,
    /// How many files were empty at the start.
    empty: usize,
}

/// The inode, the size, and the time of the last change of the content or the permissions.
type Stamp = (u64, u64, i64, i64);

impl Files {
    /// Call this before the files are read. If one is a pipe, none is read again.
    pub(super) fn new<'a>(paths: impl Iterator<Item = &'a PathBuf>) -> Self {
        let paths = Some(Vec::from_iter(paths.cloned()));
        let paths = paths.filter(|all| all.iter().all(|it| it.is_file())).unwrap_or_default();
        let stamps = stamps(&paths);
        Self { empty: count_empty(&stamps), stamps, paths }
    }

    pub(super) fn have_changed(&self) -> bool {
        stamps(&self.paths) != self.stamps
    }

    /// Calls `read` if a file has changed. That fails while only a part of them is renewed.
    pub(super) fn renew<T>(
        &mut self,
        monitor: &Monitor,
        read: impl FnOnce() -> Result<T>,
    ) -> Option<T> {
        if !self.have_changed() {
            return None;
        }
        self.stamps = stamps(&self.paths);
        // A shell empties a file before the command that fills it runs.
        let renewed = match count_empty(&self.stamps) > self.empty {
            true => Err(Error::Options("one of the files is empty".to_owned())),
            false => read(),
        };
        monitor.log(match &renewed {
            Ok(_) => "using the renewed certificates and secrets".to_owned(),
            Err(error) => {
                Warning::Advice.of(format!("keeping the earlier certificates and secrets: {error}"))
            }
        });
        renewed.ok()
    }
}

/// Follows links, which Kubernetes replaces to renew a Secret.
fn stamps(paths: &[PathBuf]) -> Vec<Option<Stamp>> {
    let stamp = |it: fs::Metadata| (it.ino(), it.size(), it.ctime(), it.ctime_nsec());
    paths.iter().map(|path| fs::metadata(path).ok().map(stamp)).collect()
}

fn count_empty(stamps: &[Option<Stamp>]) -> usize {
    stamps.iter().flatten().filter(|(_, size, ..)| *size == 0).count()
}
