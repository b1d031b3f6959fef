//! Writes small files so that they survive a crash: afterwards, a file has its old content or its
//! new one. A crash can leave a hidden temporary file beside it, which nothing reads.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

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
        let permissions = Permissions::from_mode(match access {
            Access::Default => 0o666,
            Access::Everyone => 0o644,
            Access::Owner => 0o600,
        });
        let directory = File::open(parent(path))?;
        let mut temporary =
            tempfile::Builder::new().permissions(permissions).tempfile_in(parent(path))?;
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
}

/// Creates or replaces a file atomically and durably.
///
/// # Errors
/// Any I/O error.
pub fn replace(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    PreparedFile::new(path, content, access)?.replace()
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

        replace(&file, b"first", Access::Default).unwrap();
        replace(&file, b"second", Access::Default).unwrap();
        replace(&occupied, b"third", Access::Default).unwrap_err();

        assert_eq!(fs::read(&file).unwrap(), b"second");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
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
