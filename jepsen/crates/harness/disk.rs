//! A node's disk: its own file system in a sparse file, so that it can lose power, fail, fill up
//! and hang without affecting the machine.
//!
//! It requires util-linux, e2fsprogs and perl.
//!
//! Invariants:
//! * Mounts are in a mount namespace of this process, and a loop device is removed with its last
//!   mount. So both disappear when this process and its nodes have ended, even after SIGKILL.
//! * When this process ends, frozen file systems are unfrozen. Otherwise they would outlive their
//!   mounts.
//!
//! Not here: the choice of faults, and the required reactions (`nemesis`).

use anyhow::{Context, bail};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The environment variable of a process that has its own mount namespace.
const MOUNT_NAMESPACE: &str = "TOMBOLO_JEPSEN_OWN_MOUNTS";
const UNSHARE: [&str; 3] = ["--mount", "--propagation", "private"];
const IMAGE: &str = "disk.img";
/// Several times the size of a node's data and reserve. The file is sparse.
const IMAGE_BYTES: u64 = 1 << 30;
/// Disables zeroing of inode tables, now or later by the kernel, which would fill the sparse file.
const FORMAT: &str = "lazy_itable_init=1,lazy_journal_init=1,nodiscard";
const MOUNT: &str = "loop,noinit_itable";
/// A file that is written when a disk fails, but never synced.
const CANARY: &str = "unsynced";
const FILLER: &str = "filler";
const PROBE: &str = "probe";
/// The directory of the database's tables.
const TABLES: &str = "data/db";
/// At most the size of a block of a table.
const BLOCK_BYTES: usize = 4096;
/// Stops a file system without writing its journal: `EXT4_IOC_SHUTDOWN` with
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`. There is no command for it, and no safe function in Rust.
const SHUT_DOWN: &str = r#"
    open my $root, "<", $ARGV[0] or die "$ARGV[0]: $!\n";
    my $flags = pack "L", 2;
    ioctl $root, 0x8004587d, $flags or die "shutdown of $ARGV[0]: $!\n";
"#;
/// Repeatedly freezes a file system for some seconds, until standard input is closed, which also
/// happens when this process ends.
const FREEZE: &str = r#"
    while fsfreeze --freeze "$0"; do
        timeout "$1" cat
        state=$?
        fsfreeze --unfreeze "$0"
        [ $state -eq 124 ] || exit
        sleep "$2"
    done
"#;

/// Restarts this program in its own mount namespace, unless it already has one or is not permitted
/// to.
///
/// # Errors
/// If it could not be restarted.
pub(crate) fn enter_mount_namespace() -> anyhow::Result<()> {
    if has_mount_namespace() || run(Command::new("unshare").args(UNSHARE).arg("true")).is_err() {
        return Ok(());
    }
    let program = std::env::current_exe().context("finding this executable")?;
    let mut restart = Command::new("unshare");
    restart.args(UNSHARE).arg(program).args(std::env::args_os().skip(1)).env(MOUNT_NAMESPACE, "1");
    // Returns only after an error.
    Err(restart.exec()).context("unshare")
}

fn has_mount_namespace() -> bool {
    std::env::var_os(MOUNT_NAMESPACE).is_some()
}

/// Returns the reason why this machine does not support separate disks, if any.
pub(crate) fn unsupported_reason() -> Option<String> {
    if !has_mount_namespace() {
        return Some("disks need a mount namespace, which needs root".into());
    }
    let try_disk = || -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let disk = Disk::create(dir.path())?;
        run(Command::new("fsfreeze").arg("--freeze").arg(&disk.root))?;
        run(Command::new("fsfreeze").arg("--unfreeze").arg(&disk.root))?;
        disk.shut_down()?;
        disk.remount()
    };
    try_disk().err().map(|error| format!("disks in files: {error:#}"))
}

/// A disk. Dropping it unmounts it.
#[derive(Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    /// The mount point.
    root: PathBuf,
}

impl Disk {
    /// Creates the disk for the data of a node, in the node's directory.
    pub(crate) fn create(node: &Path) -> anyhow::Result<Self> {
        let disk = Self { image: node.join(IMAGE), root: node.join("data") };
        std::fs::create_dir(&disk.root).with_context(|| disk.root.display().to_string())?;
        let image = File::create_new(&disk.image);
        image.and_then(|image| image.set_len(IMAGE_BYTES)).context("the file of a disk")?;
        run(Command::new("mkfs.ext4").args(["-q", "-m", "0", "-E", FORMAT]).arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> anyhow::Result<()> {
        run(Command::new("mount").args(["-t", "ext4", "-o", MOUNT]).args([&self.image, &self.root]))
    }

    /// Stops the file system: nothing more is written, and every call that needs the disk fails.
    ///
    /// All users of the disk must be suspended, because a concurrent sync could report success.
    pub(crate) fn shut_down(&self) -> anyhow::Result<()> {
        std::fs::write(self.root.join(CANARY), CANARY).context("writing the canary")?;
        run(Command::new("perl").args(["-e", SHUT_DOWN]).arg(&self.root))
    }

    /// Remounts a disk after it was shut down. It must not be in use.
    ///
    /// # Errors
    /// If a command fails, or if unsynced data was not lost.
    pub(crate) fn remount(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.root))?;
        self.mount()?;
        let canary = self.root.join(CANARY);
        match std::fs::read(&canary) {
            Err(_) => Ok(()),
            // The journal may contain the file's creation, but not its content.
            Ok(content) if content.is_empty() => Ok(std::fs::remove_file(canary)?),
            Ok(_) => bail!("{} was not lost", canary.display()),
        }
    }

    /// Copies the whole disk. It must not be in use.
    pub(crate) fn create_copy(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.root))?;
        run(Command::new("cp").arg("--sparse=always").args([&self.image, &self.copy()]))?;
        self.mount()
    }

    /// Swaps the disk and its copy. The disk must not be in use.
    pub(crate) fn swap_with_copy(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.root))?;
        let temporary = self.image.with_extension("tmp");
        for (from, to) in
            [(&self.image, &temporary), (&self.copy(), &self.image), (&temporary, &self.copy())]
        {
            std::fs::rename(from, to).context("the copy of a disk")?;
        }
        self.mount()
    }

    fn copy(&self) -> PathBuf {
        self.image.with_extension("old")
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

    /// Blocks all writes repeatedly: for `frozen_secs`, with pauses of `pause_secs`.
    pub(crate) fn hang(&self, frozen_secs: &str, pause_secs: &str) -> anyhow::Result<DiskHang> {
        let mut freeze = Command::new("sh");
        freeze.args(["-c", FREEZE]).arg(&self.root).args([frozen_secs, pause_secs]);
        // In its own process group, so that Ctrl-C does not stop it before it has unfrozen the
        // disk.
        freeze.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        Ok(DiskHang(freeze.spawn().context("sh")?))
    }

    /// Fills the disk, except for `free_bytes`.
    pub(crate) fn fill(&self, free_bytes: u64) -> anyhow::Result<Filler> {
        let filler = Filler(self.root.join(FILLER));
        let bytes = self.free_bytes()?.saturating_sub(free_bytes);
        let size = bytes.to_string();
        run(Command::new("fallocate").args(["--length", &size]).arg(&filler.0))?;
        Ok(filler)
    }

    /// Unmounts the disk as soon as it is no longer in use: processes that were just killed may
    /// still have open files.
    pub(crate) fn unmount(&self) {
        // It may already be unmounted.
        run(Command::new("umount").arg("--lazy").arg(&self.root)).ok();
    }

    fn free_bytes(&self) -> anyhow::Result<u64> {
        let stats = rustix::fs::statvfs(&self.root)?;
        Ok(stats.f_bavail * stats.f_frsize)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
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

/// A hanging disk. Dropping it resumes the disk.
#[derive(Debug)]
pub(crate) struct DiskHang(Child);

impl Drop for DiskHang {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().ok();
    }
}

/// A file that fills a disk. Dropping it deletes the file.
#[derive(Debug)]
pub(crate) struct Filler(PathBuf);

impl Drop for Filler {
    fn drop(&mut self) {
        std::fs::remove_file(&self.0).ok();
    }
}

/// Runs a command and waits for it.
fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().with_context(|| program.clone())?;
    if !output.status.success() {
        bail!("{program}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
