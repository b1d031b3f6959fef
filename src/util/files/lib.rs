//! Writes small files so that they survive a crash: afterwards, a file has its old content or its
//! new one. A crash can leave a temporary file beside it, which nothing reads.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

use rustix::{fs::Mode, process::umask};
use tempfile::{Builder, NamedTempFile};

/// Who may use a new file. The umask applies, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The umask decides.
    Default,
    /// Everyone may read it, and only the owner write it.
    Everyone,
    /// Only the owner.
    Owner,
}

impl Access {
    fn builder<'a>(self) -> Builder<'a, 'a> {
        let mut builder = Builder::new();
        builder.permissions(Permissions::from_mode(match self {
            Self::Default => 0o666,
            Self::Everyone => 0o644,
            Self::Owner => 0o600,
        }));
        builder
    }
}

/// A file whose content is on disk, but not yet under its name. Dropping it removes the content.
#[derive(Debug)]
pub struct PreparedFile {
    temporary: NamedTempFile,
    /// Opened first, so that a directory that cannot be synced fails before anything has changed.
    directory: File,
    path: PathBuf,
}

impl PreparedFile {
    /// # Errors
    /// Any I/O error; nothing has changed.
    pub fn new(path: &Path, content: &[u8], access: Access) -> io::Result<Self> {
        Self::with_name(path, content, access.builder())
    }

    fn with_name(path: &Path, content: &[u8], name: Builder<'_, '_>) -> io::Result<Self> {
        let directory = File::open(parent(path))?;
        let mut temporary = name.tempfile_in(parent(path))?;
        // The errors of `temporary` itself would name a file that no longer exists.
        temporary.as_file_mut().write_all(content)?;
        temporary.as_file().sync_all()?;
        Ok(Self { temporary, directory, path: path.to_owned() })
    }

    /// Gives the file its name, durably.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if another file has the name, or any other I/O error.
    pub fn create(self) -> io::Result<()> {
        self.temporary.persist_noclobber(&self.path)?;
        self.directory.sync_all()
    }

    /// As [`Self::create`], but replaces a file with the same name.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn replace(self) -> io::Result<()> {
        self.temporary.persist(&self.path)?;
        self.directory.sync_all()
    }

    /// As [`Self::replace`], and gives the file the owner, group and mode of the one that it replaces.
    ///
    /// # Errors
    /// Any I/O error, also if there is no such file.
    pub fn replace_keeping_access(self) -> io::Result<()> {
        let (old, new) = (fs::metadata(&self.path)?, self.temporary.as_file());
        fchown(new, Some(old.uid()), Some(old.gid()))?;
        new.set_permissions(old.permissions())?;
        new.sync_all()?;
        self.replace()
    }
}

/// Creates or replaces a file atomically and durably.
///
/// # Errors
/// Any I/O error.
pub fn replace(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    PreparedFile::new(path, content, access)?.replace()
}

/// As [`replace`], for a file that only one writer has, such as those in a data directory. The
/// temporary file is always `NAME.new`, so crashes leave no more than one.
///
/// # Errors
/// Any I/O error.
pub fn replace_own(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".new");
    if_found(fs::remove_file(path.with_file_name(&name)))?;
    let mut builder = access.builder();
    builder.prefix(&name).rand_bytes(0);
    PreparedFile::with_name(path, content, builder)?.replace()
}

/// Checks that [`replace`] could create its temporary file, and changes nothing.
///
/// # Errors
/// Any I/O error.
pub fn check_replaceable(path: &Path) -> io::Result<()> {
    File::open(parent(path))?;
    NamedTempFile::new_in(parent(path)).map(drop)
}

/// Creates a directory unless it exists, and syncs the directory that contains it.
///
/// # Errors
/// Any I/O error.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    sync_dir(parent(dir))
}

/// Syncs a directory, which makes the creation, renaming and removal of its files durable.
///
/// # Errors
/// Any I/O error.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes the files and directories that this process and its children create accessible only to their owner. A umask
/// that already excludes other users stays, so that an operator can open them to a group.
pub fn keep_new_files_private() {
    let inherited = umask(Mode::RWXG | Mode::RWXO);
    umask(if inherited.contains(Mode::RWXO) {
        inherited
    } else {
        inherited | Mode::RWXG | Mode::RWXO
    });
}

/// Whether a path, which need not exist yet, is in tmpfs or ramfs.
pub fn is_in_memory(path: &Path) -> bool {
    let Ok(path) = std::path::absolute(path) else { return false };
    let system = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    system.is_some_and(|system| matches!(i128::from(system.f_type), 0x0102_1994 | 0x8584_58f6))
}

/// Returns `None` in place of the error that a file does not exist.
///
/// # Errors
/// Any other error of `result`.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_temporary_file_remains_even_if_the_replacement_fails() {
        let dir = tempfile::tempdir().unwrap();
        let (file, occupied) = (dir.path().join("file"), dir.path().join("directory"));
        create_dir(&occupied).unwrap();

        check_replaceable(&file).unwrap();
        replace(&file, b"first", Access::Default).unwrap();
        replace(&file, b"second", Access::Default).unwrap();
        replace(&occupied, b"third", Access::Default).unwrap_err();

        assert_eq!(fs::read(&file).unwrap(), b"second");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn the_remains_of_a_crash_are_removed_by_the_next_write() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.toml");
        fs::write(dir.path().join("cluster.toml.new"), "incomplete").unwrap();

        replace_own(&file, b"whole", Access::Owner).unwrap();

        assert_eq!(fs::read(&file).unwrap(), b"whole");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_private_file_is_created_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        let create = |content| PreparedFile::new(&file, content, Access::Owner)?.create();

        create(b"first").unwrap();

        assert_eq!(create(b"second").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&file).unwrap(), b"first");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
