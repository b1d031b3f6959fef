//! Backups in a directory, which may be on a file system without hard links (SMB, exFAT).
//!
//! An object is written under a temporary name, synced, and renamed; then its folder is synced.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use tempfile::{PathPersistError, TempPath};
use tombolo_files::if_found;
use tombolo_text::ReadError;

use crate::store::{Notes, Object, Store, StoreError};

/// The first write creates the directory.
#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
    notes: Notes,
    /// Whether the user was told that it does not exist.
    was_missing: AtomicBool,
}

impl Directory {
    pub(crate) fn new(root: PathBuf, notes: Notes) -> Self {
        Self { root, notes, was_missing: AtomicBool::new(false) }
    }

    /// Runs `work` with the path of an object, on a thread that may block.
    async fn run<T: Send + 'static>(
        &self,
        object: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (root, path) = (self.root.clone(), self.root.join(object));
        let work = move || {
            work(&path).map_err(|error| match error.kind() {
                ErrorKind::NotADirectory if !root.is_dir() => StoreError::NotADirectory,
                ErrorKind::PermissionDenied => StoreError::Denied(error.to_string()),
                _ => StoreError::Other(error.to_string()),
            })
        };
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| StoreError::Other(error.to_string()))?
    }
}

#[async_trait]
impl Store for Directory {
    async fn put(&self, object: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.run(object, move |path| {
            stage(path, &bytes)?.persist(path)?;
            sync_folder(parent(path))
        })
        .await
    }

    async fn create(&self, object: &str, bytes: Bytes) -> Result<bool, StoreError> {
        let rename = |staged: TempPath, path: &Path| staged.persist_noclobber(path);
        self.run(object, move |path| create(path, &bytes, rename)).await
    }

    async fn get(&self, object: &str, limit: u64) -> Result<Option<Bytes>, StoreError> {
        self.run(object, move |path| match tombolo_text::read(path, limit) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(ReadError::Io(error)) => if_found(Err(error)),
            Err(error) => Err(io::Error::other(error)),
        })
        .await
    }

    async fn folders(&self) -> Result<Vec<String>, StoreError> {
        let list = |root: &Path| {
            let Some(entries) = if_found(fs::read_dir(root))? else { return Ok(None) };
            let mut names = Vec::new();
            for entry in entries {
                let entry = entry?;
                if entry.path().is_dir() {
                    names.extend(entry.file_name().into_string());
                }
            }
            Ok(Some(names))
        };
        let names = self.run("", list).await?;
        if names.is_none() && !self.was_missing.swap(true, Ordering::Relaxed) {
            self.notes.add(&format!("the directory {} does not exist yet", self.root.display()));
        }
        Ok(names.unwrap_or_default())
    }

    async fn objects(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        self.run(folder, |folder| {
            let mut objects = Vec::new();
            for (path, metadata) in descendants(folder)? {
                let name = path.strip_prefix(folder).ok().and_then(Path::to_str);
                if let Some(name) = name.filter(|_| !metadata.is_dir()) {
                    let (bytes, modified) = (metadata.len(), metadata.modified()?);
                    objects.push(Object { name: name.to_owned(), bytes, modified });
                }
            }
            Ok(objects)
        })
        .await
    }

    async fn delete(&self, object: &str) -> Result<(), StoreError> {
        // Without the sync, a crash could bring back the summary of a backup, but not its parts.
        self.run(object, |path| {
            if_found(fs::remove_file(path).and_then(|()| sync_folder(parent(path)))).map(drop)
        })
        .await
    }

    async fn sync(&self, folder: &str) -> Result<(), StoreError> {
        let sync = |folder: &Path| {
            let folder = folder.canonicalize()?;
            for (path, metadata) in descendants(&folder)? {
                if metadata.is_dir() {
                    sync_folder(&path)?;
                } else if metadata.is_file() {
                    if_found(File::open(path).and_then(|file| file.sync_all()))?;
                }
            }
            sync_ancestors(&folder)
        };
        self.run(folder, sync).await
    }

    fn is_in_memory(&self) -> bool {
        tombolo_files::is_in_memory(&self.root)
    }

    async fn finish_deletion(&self, folder: &str) {
        // What remains needs only space.
        let _ = self.run(folder, |folder| fs::remove_dir_all(folder)).await;
    }
}

/// Writes a file, or returns false if it exists.
fn create(
    path: &Path,
    bytes: &[u8],
    rename_exclusively: fn(TempPath, &Path) -> Result<(), PathPersistError>,
) -> io::Result<bool> {
    let is_new = match rename_exclusively(stage(path, bytes)?, path) {
        Ok(()) => true,
        Err(failed) if failed.error.kind() == ErrorKind::AlreadyExists => false,
        // The file system may have neither exclusive renames nor hard links. Each reports that with
        // another error.
        Err(_) if path.try_exists()? => false,
        Err(failed) => failed.path.persist(path).map(|()| true)?,
    };
    // Also if it exists: its writer may have been killed before this step.
    sync_folder(parent(path)).map(|()| is_new)
}

/// Writes a synced temporary file beside `path`.
fn stage(path: &Path, bytes: &[u8]) -> io::Result<TempPath> {
    fs::create_dir_all(parent(path))?;
    let mut builder = tempfile::Builder::new();
    // The umask decides who may read backups.
    builder.prefix("incomplete-").permissions(Permissions::from_mode(0o666));
    let mut file = builder.tempfile_in(parent(path))?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    Ok(file.into_temp_path())
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Everything below a folder. Links are not followed.
fn descendants(folder: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let (mut found, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in if_found(fs::read_dir(folder))?.into_iter().flatten() {
            let entry = entry?;
            let Some(metadata) = if_found(entry.metadata())? else { continue };
            folders.extend(metadata.is_dir().then(|| entry.path()));
            found.push((entry.path(), metadata));
        }
    }
    Ok(found)
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    match File::open(folder)?.sync_all() {
        // File systems that cannot sync a folder, such as SMB, leave that to their server.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            Ok(())
        }
        result => result,
    }
}

/// Syncs a folder and those above it in its file system: an earlier attempt may have created any of them.
fn sync_ancestors(folder: &Path) -> io::Result<()> {
    let device = folder.metadata()?.dev();
    for folder in folder.ancestors() {
        if folder.metadata()?.dev() != device {
            break;
        }
        match sync_folder(folder) {
            // A folder that this user cannot read is not one that a backup has created.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_created_once_without_hard_links_and_exclusive_renames() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("index");
        let refuse = |path, _: &Path| {
            Err(PathPersistError { error: ErrorKind::PermissionDenied.into(), path })
        };
        assert!(create(&path, b"first", refuse).unwrap());
        assert!(!create(&path, b"second", refuse).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
