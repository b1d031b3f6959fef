//! A host's disk: a real directory, its faults, and what a loss of power can undo in it.
//!
//! Invariants:
//! * A file's data is durable once a sync of the file, begun after the write, has returned.
//! * A name is durable once its directory is synced. Changes of names become durable in their order,
//!   as in a journal.

mod data;
mod names;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry},
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rand::{Rng, rngs::StdRng};
use tombolo_guest::DiskFaults;

use self::data::UnsyncedFile;
pub(crate) use self::names::{NameChange, Removed};

pub(crate) const BLOCK_BYTES: u64 = 4096;
/// More than the closed files that a node remembers by their inodes.
const RETIRED_MAX: usize = 256;

pub(crate) struct Disk {
    pub(crate) root: PathBuf,
    pub(crate) faults: DiskFaults,
    /// The number of changes so far. Each unsynced change has the number before it.
    changes: u64,
    /// By inode. The open files keep their numbers from being used again.
    files: BTreeMap<u64, UnsyncedFile>,
    names: Vec<UnsyncedName>,
    /// The last removals. Their open files keep the inode numbers from being reused, which would depend on other
    /// programs. `None` on tmpfs, which reuses no number, and has little space.
    retired: Option<VecDeque<NameChange>>,
    /// Its own, so that what a power cut undoes depends on nothing but the seed and the changes.
    rng: StdRng,
}

struct UnsyncedName {
    number: u64,
    /// The inodes of the directories that it has changed. Their paths may change later.
    directories: Vec<u64>,
    change: NameChange,
}

impl Disk {
    pub(crate) fn new(root: PathBuf, rng: StdRng) -> Self {
        let faults = DiskFaults::default();
        let is_tmpfs = rustix::fs::statfs(&root).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC);
        let retired = (!is_tmpfs).then(VecDeque::new);
        Self { root, faults, changes: 0, files: BTreeMap::new(), names: Vec::new(), retired, rng }
    }

    /// The length of the disk's own path, if the disk contains `path`.
    pub(crate) fn depth_at(&self, path: &Path) -> Option<usize> {
        path.starts_with(&self.root).then(|| self.root.as_os_str().len())
    }

    /// Counts an operation, and returns whether the power is cut before it.
    pub(crate) fn count_operation(&mut self) -> bool {
        let left = self.faults.operations_until_power_cut;
        self.faults.operations_until_power_cut = left.and_then(|it| it.checked_sub(1));
        left == Some(0)
    }

    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        let mut sizes = BTreeMap::new();
        add_sizes(&self.root, &mut sizes)?;
        Ok(self.faults.capacity.saturating_sub(sizes.values().sum()))
    }

    pub(crate) fn has_room(&self, file: &File, length: u64) -> io::Result<bool> {
        // Spares a walk through the directory at each write.
        if self.faults.capacity == DiskFaults::default().capacity {
            return Ok(length <= self.faults.capacity);
        }
        let allocated = file.metadata()?.len().next_multiple_of(BLOCK_BYTES);
        Ok(length <= allocated || length <= allocated + self.free_bytes()?)
    }

    /// Records that `start..end` of a file is about to be written, or that it will end at `start`.
    pub(crate) fn record_data(
        &mut self,
        file: &File,
        start: u64,
        end: Option<u64>,
    ) -> io::Result<()> {
        let unsynced = match self.files.entry(file.metadata()?.ino()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(UnsyncedFile::open(file)?),
        };
        unsynced.record(self.changes, start, end)?;
        self.changes += 1;
        Ok(())
    }

    pub(crate) fn record_name(&mut self, change: NameChange) {
        let directories = change.directories().flat_map(fs::metadata).map(|it| it.ino()).collect();
        self.names.push(UnsyncedName { number: self.changes, directories, change });
        self.changes += 1;
    }

    /// Makes the changes of a file durable that were among the first `changes`.
    pub(crate) fn sync_data(&mut self, inode: u64, changes: u64) {
        if let Entry::Occupied(mut entry) = self.files.entry(inode) {
            entry.get_mut().sync(changes);
            if entry.get().oldest_change().is_none() {
                entry.remove();
            }
        }
    }

    /// The same for the names in a directory.
    pub(crate) fn sync_names(&mut self, inode: u64, changes: u64) {
        let is_synced = |it: &UnsyncedName| it.number < changes && it.directories.contains(&inode);
        let Some(last) = self.names.iter().rposition(is_synced) else { return };
        let synced = self.names.drain(..=last).map(|it| it.change);
        let removals = Vec::from_iter(synced.filter(|it| it.removed_inode().is_some()));
        if let Some(retired) = &mut self.retired {
            retired.extend(removals);
            retired.drain(..retired.len().saturating_sub(RETIRED_MAX));
        }
        // Nothing can bring back a file without a name, unless its removal is undone.
        let removed =
            BTreeSet::from_iter(self.names.iter().filter_map(|it| it.change.removed_inode()));
        self.files.retain(|inode, file| file.has_name() || removed.contains(inode));
    }

    pub(crate) fn lose_power(&mut self) -> io::Result<()> {
        let rng = &mut self.rng;
        // Inode numbers differ between runs, so they must not decide the order.
        let mut files = Vec::from_iter(std::mem::take(&mut self.files).into_values());
        files.sort_by_key(UnsyncedFile::oldest_change);
        files.into_iter().try_for_each(|it| it.lose_power(rng))?;
        let kept = surviving(self.names.len(), rng);
        let lost = std::mem::take(&mut self.names).split_off(kept);
        lost.into_iter().rev().try_for_each(|it| it.change.undo())
    }
}

/// How many of the unsynced changes have reached the disk. The worst case is the most frequent.
fn surviving(count: usize, rng: &mut StdRng) -> usize {
    if rng.random_ratio(1, 3) { 0 } else { rng.random_range(0..=count) }
}

/// Collects the space of each file below a directory, by inode.
fn add_sizes(directory: &Path, sizes: &mut BTreeMap<u64, u64>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            add_sizes(&entry.path(), sizes)?;
        } else {
            sizes.insert(metadata.ino(), metadata.len().next_multiple_of(BLOCK_BYTES));
        }
    }
    Ok(())
}
