//! Writes files that are complete at any time, also after a crash.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub(crate) use tombolo_files::Access;

use crate::Error;

/// A [`tombolo_files::PreparedFile`] whose errors name it.
pub(crate) struct PreparedFile {
    file: tombolo_files::PreparedFile,
    path: PathBuf,
}

impl PreparedFile {
    pub(crate) fn new(path: PathBuf, content: &str, access: Access) -> Result<Self, Error> {
        match tombolo_files::PreparedFile::new(&path, content.as_bytes(), access) {
            Ok(file) => Ok(Self { file, path }),
            Err(error) => Err(Error::file(&path, format!("it cannot be written: {error}"))),
        }
    }

    /// Fails if there is a file with this name.
    pub(crate) fn create(self) -> Result<(), Error> {
        self.file.create().map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => {
                Error::file(&self.path, "it exists already and is not replaced; move it away")
            }
            _ => Error::file(&self.path, error),
        })
    }

    pub(crate) fn replace(self) -> Result<(), Error> {
        self.file.replace().map_err(|error| Error::file(&self.path, error))
    }
}

pub(crate) fn read_if_exists(path: &Path) -> Result<Option<String>, Error> {
    match tombolo_text::read_pem(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(Error::file(path, error)),
    }
}
