//! A node's disk, which can lose power, fail, fill up and hang.
//!
//! Modules: `image` (real file systems), `modelled` (the disks of virtual time).
//!
//! Not here: the choice of faults, and the required reactions (`nemesis`).

mod image;
mod modelled;

pub(crate) use self::image::{enter_mount_namespace, unsupported_reason};
use anyhow::Context;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tombolo_guest::Host;

const PROBE: &str = "probe";
/// The directory of the database's tables.
const TABLES: &str = "data/db";
/// At most the size of a block of a table.
const BLOCK_BYTES: usize = 4096;

/// Dropping it ends a fault.
pub(crate) type Guard = Box<dyn Send>;

pub(crate) trait Device: std::fmt::Debug + Send + Sync {
    /// Stops the file system: nothing more is written, and every call that needs the disk fails.
    ///
    /// All users of the disk must be suspended, because a concurrent sync could report success.
    fn shut_down(&self) -> anyhow::Result<()>;

    /// Remounts a disk after it was shut down, without unsynced data. It must not be in use.
    fn remount(&self) -> anyhow::Result<()>;

    /// Copies the whole disk. It must not be in use.
    fn create_copy(&self) -> anyhow::Result<()>;

    /// Swaps the disk and its copy. The disk must not be in use.
    fn swap_with_copy(&self) -> anyhow::Result<()>;

    /// Blocks the disk repeatedly, with pauses.
    fn hang(&self, frozen: Duration, pause: Duration) -> anyhow::Result<Guard>;

    /// Fills the disk, except for `free_bytes`.
    fn fill(&self, free_bytes: u64) -> anyhow::Result<Guard>;

    /// Unmounts the disk as soon as it is no longer in use: processes that were just killed may
    /// still have open files.
    fn unmount(&self) {}
}

#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) device: Box<dyn Device>,
    root: PathBuf,
}

impl Disk {
    /// Creates the disk for the data of a node, in the node's directory. In virtual time, it has a host.
    pub(crate) fn create(node: &Path, host: Option<Host>) -> anyhow::Result<Self> {
        let root = node.join("data");
        std::fs::create_dir(&root).with_context(|| root.display().to_string())?;
        let device: Box<dyn Device> = match host {
            Some(host) => Box::new(modelled::Modelled::create(host, &root)?),
            None => Box::new(image::Image::create(&root)?),
        };
        Ok(Self { device, root })
    }

    /// Damages one of the database's tables or blob files, selected by `choice`, and returns a
    /// description. The disk must not be in use.
    pub(crate) fn damage(&self, damage: Damage, choice: u64) -> anyhow::Result<String> {
        let mut tables = Vec::new();
        for file in std::fs::read_dir(self.root.join(TABLES))? {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "sst" || extension == "blob") {
                tables.push(path);
            }
        }
        // A flush that was interrupted can leave an empty one.
        tables.retain(|table| table.metadata().is_ok_and(|file| file.len() > 0));
        tables.sort_unstable();
        let index = usize::try_from(choice).unwrap_or(usize::MAX).checked_rem(tables.len());
        let table = &tables[index.context("there are no tables yet")?];
        match damage {
            Damage::MissingFile => {
                std::fs::remove_file(table)?;
                Ok(format!("removed {}", table.display()))
            }
            Damage::BitFlip => {
                let offset = choice % table.metadata()?.len();
                flip_bit(table, offset, choice % 8)?;
                Ok(format!("flipped a bit of byte {offset} in {}", table.display()))
            }
            Damage::AllTables => {
                for table in &tables {
                    for offset in (0..table.metadata()?.len() / 2).step_by(BLOCK_BYTES) {
                        flip_bit(table, offset, choice % 8)?;
                    }
                }
                Ok(format!("flipped bits in all {} tables", tables.len()))
            }
        }
    }

    /// Measures the time to write and sync a few bytes.
    pub(crate) fn sync_time(&self) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let mut file = File::create(self.root.join(PROBE))?;
        file.write_all(PROBE.as_bytes())?;
        file.sync_all()?;
        Ok(started.elapsed())
    }
}

/// A kind of damage to a table or blob file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Damage {
    BitFlip,
    MissingFile,
    /// A bit in every block of the first half of every table.
    AllTables,
}

fn flip_bit(path: &Path, offset: u64, bit: u64) -> anyhow::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    Ok(file.write_all_at(&[byte[0] ^ 1 << bit], offset)?)
}
