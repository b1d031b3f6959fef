//! Writes files that are complete at any time, also after a crash.

use std::fs::{File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::Error;

/// Who can read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Everyone,
    Owner,
}

/// A file whose content is on disk, but not yet under its name.
pub(crate) struct PreparedFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl PreparedFile {
    pub(crate) fn new(path: PathBuf, content: &str, access: Access) -> Result<Self, Error> {
        let mode = match access {
            Access::Everyone => 0o644,
            Access::Owner => 0o600,
        };
        let write = || {
            let directory = path.parent().unwrap_or(Path::new("."));
            let mut temporary = tempfile::Builder::new()
                .permissions(Permissions::from_mode(mode))
                .tempfile_in(directory)?;
            temporary.write_all(content.as_bytes())?;
            temporary.as_file().sync_all()?;
            Ok(temporary)
        };
        match write() {
            Ok(temporary) => Ok(Self { temporary, path }),
            Err(error) => {
                let error: std::io::Error = error;
                Err(Error::file(&path, format!("it cannot be written: {error}")))
            }
        }
    }

    /// Fails if there is a file with this name.
    pub(crate) fn create(self) -> Result<(), Error> {
        let Self { temporary, path } = self;
        temporary.persist_noclobber(&path).map_err(|error| match error.error.kind() {
            ErrorKind::AlreadyExists => {
                Error::file(&path, "it exists already and is not replaced; move it away")
            }
            _ => Error::file(&path, error.error),
        })?;
        sync_directory(&path)
    }

    pub(crate) fn replace(self) -> Result<(), Error> {
        let Self { temporary, path } = self;
        temporary.persist(&path).map_err(|error| Error::file(&path, error.error))?;
        sync_directory(&path)
    }
}

fn sync_directory(file: &Path) -> Result<(), Error> {
    let directory = file.parent().unwrap_or(Path::new("."));
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(|error| Error::file(directory, error))
}

pub(crate) fn read(path: &Path) -> Result<String, Error> {
    read_if_exists(path)?.ok_or_else(|| Error::file(path, "there is no such file"))
}

pub(crate) fn read_if_exists(path: &Path) -> Result<Option<String>, Error> {
    match tombolo_text::read_pem(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(Error::file(path, error)),
    }
}
