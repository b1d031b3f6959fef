//! Calls on regular files and directories. The kernel executes them, and their disk (`disk.rs`)
//! records how to undo those that change it.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Seek,
    os::{
        fd::AsRawFd,
        unix::{ffi::OsStringExt, fs::MetadataExt},
    },
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use nix::{errno::Errno, fcntl::OFlag};
use rand::Rng;
use syscalls::Sysno;
use tombolo_guest::{DiskFaults, FileOperation, Host, WORKING_DIRECTORY};

use super::{Call, DONE, Failure, Outcome, Step, machine, returning, streams::flags_of, wait};
use crate::{
    disk::{BLOCK_BYTES, Disk, NameChange, Removed},
    threads::Cause,
    tracee::int,
};

const AT_CWD: u64 = (libc::AT_FDCWD as i64).cast_unsigned();
/// How often a thread tries to get the lock of a file, or looks at a hanging disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
/// The rest of `/proc` and `/sys` describes the real machine, and is hidden.
const VISIBLE: [&str; 3] = ["/proc/self/maps", "/proc/self/exe", "/proc/self/fd"];
/// The magic number of ext4.
const FILE_SYSTEM: u64 = 0xef53;

impl Call<'_> {
    /// The directory and the address of the call's first or second path, and the argument after them.
    fn path_arguments(&self, index: usize) -> (u64, u64, u64) {
        let is_relative =
            self.name().is_some_and(|it| it.name().trim_end_matches('2').ends_with("at"));
        match (is_relative, self.arguments) {
            (true, [_, directory, path, ..]) if self.is(Sysno::symlinkat) => (directory, path, 0),
            (true, it) => (it[2 * index], it[2 * index + 1], it[2 * index + 2]),
            (false, it) => (AT_CWD, it[index], it[index + 1]),
        }
    }

    /// The call's first or second path, after the descriptor of the directory from which it starts.
    fn directory_and_path(&self, index: usize) -> Outcome<(u64, PathBuf)> {
        let (directory, address, _) = self.path_arguments(index);
        let path = PathBuf::from(OsString::from_vec(self.tracee().read_string(address)?));
        // For the scheduler, it would name its own.
        Ok(match path.strip_prefix(WORKING_DIRECTORY) {
            Ok(rest) => (AT_CWD, rest.to_owned()),
            Err(_) => (directory, path),
        })
    }

    pub(super) fn given_path(&self, index: usize) -> Outcome<PathBuf> {
        self.directory_and_path(index).map(|(_, path)| path)
    }

    /// The host whose disk has the call's first or second path, and the absolute form of that path.
    fn path_on_disk(&self, index: usize) -> Outcome<Option<(Host, PathBuf)>> {
        let (tid, (directory, path)) = (self.tracee().tid, self.directory_and_path(index)?);
        let base = match int(directory) {
            libc::AT_FDCWD => format!("/proc/{tid}/cwd"),
            directory => format!("/proc/{tid}/fd/{directory}"),
        };
        let path = Path::new(&base).join(path);
        // The last part need not exist.
        let resolve = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        Ok(resolve().and_then(|it| Some((self.world.owner_of(&it)?, it))))
    }

    pub(super) fn owner_of(&self, file: &File) -> Option<Host> {
        self.world.owner_of(&fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?)
    }

    fn disk(&mut self, owner: Host) -> Outcome<&mut Disk> {
        Ok(self.world.disk(owner).ok_or(Errno::EIO)?)
    }

    /// Lets the disk's faults strike before an operation.
    fn begin(&mut self, owner: Host, operation: FileOperation) -> Outcome<&mut Disk> {
        if operation != FileOperation::Read && self.disk(owner)?.count_operation() {
            self.world.cut_power(owner)?;
            return Err(Errno::EIO.into());
        }
        let disk = self.disk(owner)?;
        if disk.faults.failing.contains(&operation) { Err(Errno::EIO.into()) } else { Ok(disk) }
    }

    /// Gives a file the virtual time, unless it is out of reach.
    fn touch(&self, file: &File) {
        let _ = file.set_modified(UNIX_EPOCH + self.wall_clock());
    }

    /// Executes a call that changes a directory.
    fn change_name(&mut self, owner: Host, change: NameChange) -> Outcome {
        self.begin(owner, FileOperation::Name)?;
        let result = self.execute()?;
        let created = if let NameChange::Created(path) = &change { Some(&**path) } else { None };
        for path in change.directories().chain(created.filter(|it| !it.is_symlink())) {
            File::open(path).iter().for_each(|it| self.touch(it));
        }
        self.disk(owner)?.record_name(change);
        returning(result)
    }

    /// Executes a call that writes the range `start..end` of a file, or cuts it off.
    fn change_data(
        &mut self,
        owner: Host,
        file: &File,
        start: u64,
        end: Option<u64>,
    ) -> Outcome<u64> {
        let disk = self.begin(owner, FileOperation::Write)?;
        if !disk.has_room(file, end.unwrap_or(start))? {
            return Err(Errno::ENOSPC.into());
        }
        disk.record_data(file, start, end)?;
        let result = self.execute()?;
        self.touch(file);
        Ok(result)
    }
}

fn inode_at(path: &Path) -> Option<u64> {
    fs::symlink_metadata(path).ok().map(|it| it.ino())
}

pub(super) fn open(call: &mut Call<'_>) -> Outcome {
    let (given, flags) = (call.given_path(0)?, int(call.path_arguments(0).2));
    let is_below = |roots: &[&str]| roots.iter().any(|it| given.starts_with(it));
    if is_below(&["/proc", "/sys"]) && !is_below(&VISIBLE) {
        return Err(Errno::ENOENT.into());
    }
    if flags & (libc::O_CREAT | libc::O_TRUNC) == 0 {
        return machine::find_file(call);
    }
    let Some((owner, path)) = call.path_on_disk(0)? else { return Ok(Step::Continue) };
    match fs::metadata(&path) {
        Err(_) if flags & libc::O_CREAT != 0 => call.change_name(owner, NameChange::Created(path)),
        Ok(it) if it.is_file() && flags & (libc::O_TRUNC | libc::O_EXCL) == libc::O_TRUNC => {
            returning(call.change_data(owner, &File::open(path)?, 0, None)?)
        }
        _ => Ok(Step::Continue),
    }
}

/// Denies that [`WORKING_DIRECTORY`] has links, so that a guest that resolves a path never learns the real one.
pub(super) fn read_link(call: &Call<'_>) -> Outcome {
    let path = OsString::from_vec(call.tracee().read_string(call.arguments[0])?);
    let is_hidden = Path::new(WORKING_DIRECTORY).starts_with(&path) && !path.is_empty();
    if is_hidden { Err(Errno::EINVAL.into()) } else { Ok(Step::Continue) }
}

pub(super) fn create(call: &mut Call<'_>) -> Outcome {
    let is_link = !call.is(Sysno::mkdir) && !call.is(Sysno::mkdirat);
    match call.path_on_disk(is_link.into())? {
        Some((owner, path)) if inode_at(&path).is_none() => {
            call.change_name(owner, NameChange::Created(path))
        }
        _ => Ok(Step::Continue),
    }
}

pub(super) fn remove(call: &mut Call<'_>) -> Outcome {
    let Some((owner, path)) = call.path_on_disk(0)? else { return Ok(Step::Continue) };
    let Some(removed) = Removed::keep(&path)? else { return Ok(Step::Continue) };
    call.change_name(owner, NameChange::Removed(path, removed))
}

pub(super) fn rename(call: &mut Call<'_>) -> Outcome {
    if call.is(Sysno::renameat2) && call.arguments[4] & u64::from(libc::RENAME_EXCHANGE) != 0 {
        return Err(Errno::EINVAL.into());
    }
    match (call.path_on_disk(0)?, call.path_on_disk(1)?) {
        (None, None) => Ok(Step::Continue),
        (Some((owner, from)), Some((other, to))) if owner == other => {
            // Between two names of one file, the kernel does nothing.
            if inode_at(&from) == inode_at(&to) {
                return Ok(Step::Continue);
            }
            call.change_name(owner, NameChange::Renamed { replaced: Removed::keep(&to)?, from, to })
        }
        _ => Err(Errno::EXDEV.into()),
    }
}

pub(super) fn read(call: &mut Call<'_>, file: &File) -> Outcome {
    if let Some(owner) = call.owner_of(file) {
        call.begin(owner, FileOperation::Read)?;
    }
    Ok(Step::Continue)
}

pub(super) fn write(call: &mut Call<'_>, mut file: &File, length: u64) -> Outcome {
    let Some(owner) = call.owner_of(file) else { return Ok(Step::Continue) };
    let flags = flags_of(file)?;
    let start = if flags.contains(OFlag::O_APPEND) {
        file.metadata()?.len()
    } else if call.is(Sysno::pwrite64) || call.is(Sysno::pwritev) {
        call.arguments[3]
    } else {
        file.stream_position()?
    };
    let written = call.change_data(owner, file, start, Some(start.saturating_add(length)))?;
    if flags.contains(OFlag::O_DSYNC) {
        sync_file(call, owner, file, written)
    } else {
        returning(written)
    }
}

pub(super) fn resize(call: &mut Call<'_>) -> Outcome {
    let [descriptor, second, offset, length, ..] = call.arguments;
    let file = call.file(descriptor)?;
    let Some(owner) = call.owner_of(&file) else { return Ok(Step::Continue) };
    let size = file.metadata()?.len();
    let (start, end) = match int(second) {
        _ if call.is(Sysno::ftruncate) => (second, None),
        0 => (size, Some(size.max(offset.saturating_add(length)))),
        // The disk counts the length of files, and not their blocks.
        libc::FALLOC_FL_KEEP_SIZE => return DONE,
        _ => return Err(Errno::EOPNOTSUPP.into()),
    };
    returning(call.change_data(owner, &file, start, end)?)
}

pub(super) fn sync(call: &mut Call<'_>) -> Outcome {
    let file = call.file(call.arguments[0])?;
    call.owner_of(&file).map_or(DONE, |owner| sync_file(call, owner, &file, 0))
}

/// Makes the changes so far durable after the time of a sync, and then returns `result`.
fn sync_file(call: &mut Call<'_>, owner: Host, file: &File, result: u64) -> Outcome {
    let metadata = file.metadata()?;
    let disk = call.begin(owner, FileOperation::Sync)?;
    let (changes, time) = (disk.changes(), disk.faults.sync_time.clone());
    let time = call.world.rng.random_range(time);
    wait_for_disk(call, owner, time, move |disk| {
        if !disk.faults.ignores_syncs {
            let sync = if metadata.is_dir() { Disk::sync_names } else { Disk::sync_data };
            sync(disk, metadata.ino(), changes);
        }
        returning(result)
    })
}

/// Waits for a time, and then for as long as the disk hangs.
fn wait_for_disk(
    call: &Call<'_>,
    owner: Host,
    time: Duration,
    then: impl FnOnce(&mut Disk) -> Outcome + 'static,
) -> Outcome {
    wait(Cause::Hardware, Some(call.world.now + time), move |call, _| match call.disk(owner)? {
        disk if disk.faults.hangs => wait_for_disk(call, owner, RETRY_INTERVAL, then),
        disk => then(disk),
    })
}

/// Writes a `statfs`. Files outside the disks are on an empty one.
pub(super) fn space(call: &mut Call<'_>) -> Outcome {
    call.execute()?;
    let owner = if call.is(Sysno::statfs) {
        let path = Path::new(&format!("/proc/{}/cwd", call.tracee().tid)).join(call.given_path(0)?);
        path.canonicalize().ok().and_then(|it| call.world.owner_of(&it))
    } else {
        call.owner_of(&call.file(call.arguments[0])?)
    };
    let (total, free) = match owner.and_then(|it| call.world.disk(it)) {
        Some(disk) => (disk.faults.capacity, disk.free_bytes()?),
        None => [DiskFaults::default().capacity; 2].into(),
    };
    let [total, free] = [total, free].map(|it| it / BLOCK_BYTES);
    let words = [FILE_SYSTEM, BLOCK_BYTES, total, free, free, total, free, 0, 255, BLOCK_BYTES];
    call.tracee().write_words(call.arguments[1], &words)?;
    DONE
}

pub(super) fn lock(call: &mut Call<'_>) -> Outcome {
    let [descriptor, operation, ..] = call.arguments;
    match call.execute_with([descriptor, operation | libc::LOCK_NB as u64, 0, 0, 0, 0]) {
        Err(Failure::Guest(Errno::EAGAIN)) if int(operation) & libc::LOCK_NB == 0 => {
            wait(Cause::Nothing, Some(call.deadline_in(RETRY_INTERVAL)), |_, _| Ok(Step::Restart))
        }
        result => returning(result?),
    }
}
