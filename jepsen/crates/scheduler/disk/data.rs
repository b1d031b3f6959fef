//! The unsynced changes of one file, and what a loss of power leaves of them.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, MetadataExt},
    },
};

use rand::{Rng, rngs::StdRng};

use super::surviving;
use crate::tracee::size;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

pub(super) struct UnsyncedFile {
    file: File,
    changes: Vec<Change>,
}

struct Change {
    number: u64,
    start: u64,
    /// `None` if the file was cut off at `start`.
    end: Option<u64>,
    /// What was overwritten or cut off, from `start` on.
    old_bytes: Vec<u8>,
    old_length: u64,
}

impl UnsyncedFile {
    /// Opens a file again, because the guest's descriptor may not read. If this one could write, the file
    /// could not be executed.
    pub(super) fn open(file: &File) -> io::Result<Self> {
        Ok(Self { file: File::open(path_of(file))?, changes: Vec::new() })
    }

    pub(super) fn record(&mut self, number: u64, start: u64, end: Option<u64>) -> io::Result<()> {
        let old_length = self.file.metadata()?.len();
        let old_end = end.map_or(old_length, |it| it.min(old_length));
        let mut old_bytes = vec![0; size(old_end.saturating_sub(start))];
        self.file.read_exact_at(&mut old_bytes, start)?;
        self.changes.push(Change { number, start, end, old_bytes, old_length });
        Ok(())
    }

    pub(super) fn sync(&mut self, changes: u64) {
        self.changes.retain(|it| changes <= it.number);
    }

    pub(super) fn oldest_change(&self) -> Option<u64> {
        self.changes.first().map(|it| it.number)
    }

    pub(super) fn has_name(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.nlink() > 0)
    }

    /// Keeps the first changes, and undoes the others. In half of the cases the file is torn instead:
    /// each overwritten sector has any of its versions, and an append can end at any sector.
    pub(super) fn lose_power(self, rng: &mut StdRng) -> io::Result<()> {
        let (kept, is_torn) = (surviving(self.changes.len(), rng), rng.random_bool(0.5));
        let file = File::options().write(true).open(path_of(&self.file))?;
        let metadata = file.metadata()?;
        // A sector that has a change also has the earlier ones.
        let mut written = BTreeSet::new();
        for (index, change) in self.changes.iter().enumerate().rev() {
            let (mut at, mut rest) = (change.start, &change.old_bytes[..]);
            while !rest.is_empty() {
                let part;
                (part, rest) =
                    rest.split_at(rest.len().min(size(SECTOR_BYTES - at % SECTOR_BYTES)));
                let can_tear = is_torn && change.end.is_some();
                if if can_tear { rng.random_bool(0.5) } else { index < kept } {
                    written.insert(at / SECTOR_BYTES);
                } else if !written.contains(&(at / SECTOR_BYTES)) {
                    file.write_all_at(part, at)?;
                }
                at += part.len() as u64;
            }
        }
        let length = match self.changes.get(kept) {
            Some(&Change { old_length, end: Some(end), .. }) if is_torn && old_length < end => {
                let torn_at = rng.random_range(old_length..end);
                old_length.max(torn_at - torn_at % SECTOR_BYTES)
            }
            Some(first_lost) => first_lost.old_length,
            None => metadata.len(),
        };
        file.set_len(length)?;
        file.set_modified(metadata.modified()?)
    }
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
