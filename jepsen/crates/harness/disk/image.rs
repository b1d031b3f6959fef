//! A disk with its own file system in a sparse file, so that it can fail without affecting the machine.
//!
//! It requires util-linux, e2fsprogs and perl.
//!
//! Invariants:
//! * Mounts are in a mount namespace of this process, and a loop device is removed with its last
//!   mount. So both disappear when this process and its nodes have ended, even after SIGKILL.
//! * When this process ends, frozen file systems are unfrozen. Otherwise they would outlive their
//!   mounts.

use super::{Device, Guard};
use anyhow::{Context, bail};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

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
        let root = dir.path().join("data");
        std::fs::create_dir(&root)?;
        let disk = Image::create(&root)?;
        run(Command::new("fsfreeze").arg("--freeze").arg(&disk.root))?;
        run(Command::new("fsfreeze").arg("--unfreeze").arg(&disk.root))?;
        disk.shut_down()?;
        disk.remount()
    };
    try_disk().err().map(|error| format!("disks in files: {error:#}"))
}

/// Dropping it unmounts it.
#[derive(Debug)]
pub(super) struct Image {
    image: PathBuf,
    /// The mount point.
    root: PathBuf,
}

impl Image {
    pub(super) fn create(root: &Path) -> anyhow::Result<Self> {
        let disk = Self { image: root.with_file_name(IMAGE), root: root.to_owned() };
        let image = File::create_new(&disk.image);
        image.and_then(|image| image.set_len(IMAGE_BYTES)).context("the file of a disk")?;
        run(Command::new("mkfs.ext4").args(["-q", "-m", "0", "-E", FORMAT]).arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> anyhow::Result<()> {
        run(Command::new("mount").args(["-t", "ext4", "-o", MOUNT]).args([&self.image, &self.root]))
    }

    fn copy(&self) -> PathBuf {
        self.image.with_extension("old")
    }

    fn free_bytes(&self) -> anyhow::Result<u64> {
        let stats = rustix::fs::statvfs(&self.root)?;
        Ok(stats.f_bavail * stats.f_frsize)
    }
}

impl Device for Image {
    fn shut_down(&self) -> anyhow::Result<()> {
        std::fs::write(self.root.join(CANARY), CANARY).context("writing the canary")?;
        run(Command::new("perl").args(["-e", SHUT_DOWN]).arg(&self.root))
    }

    fn remount(&self) -> anyhow::Result<()> {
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

    fn create_copy(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.root))?;
        run(Command::new("cp").arg("--sparse=always").args([&self.image, &self.copy()]))?;
        self.mount()
    }

    fn swap_with_copy(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.root))?;
        let temporary = self.image.with_extension("tmp");
        for (from, to) in
            [(&self.image, &temporary), (&self.copy(), &self.image), (&temporary, &self.copy())]
        {
            std::fs::rename(from, to).context("the copy of a disk")?;
        }
        self.mount()
    }

    fn hang(&self, frozen: Duration, pause: Duration) -> anyhow::Result<Guard> {
        let mut freeze = Command::new("sh");
        let seconds = [frozen, pause].map(|it| it.as_secs_f64().to_string());
        freeze.args(["-c", FREEZE]).arg(&self.root).args(seconds);
        // In its own process group, so that Ctrl-C does not stop it before it has unfrozen the
        // disk.
        freeze.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        Ok(Box::new(DiskHang(freeze.spawn().context("sh")?)))
    }

    fn fill(&self, free_bytes: u64) -> anyhow::Result<Guard> {
        let filler = Filler(self.root.join(FILLER));
        let bytes = self.free_bytes()?.saturating_sub(free_bytes);
        let size = bytes.to_string();
        run(Command::new("fallocate").args(["--length", &size]).arg(&filler.0))?;
        Ok(Box::new(filler))
    }

    fn unmount(&self) {
        // It may already be unmounted.
        run(Command::new("umount").arg("--lazy").arg(&self.root)).ok();
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// A hanging disk. Dropping it resumes the disk.
#[derive(Debug)]
struct DiskHang(Child);

impl Drop for DiskHang {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().ok();
    }
}

/// A file that fills a disk. Dropping it deletes the file.
#[derive(Debug)]
struct Filler(PathBuf);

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
