//! Finds the data key of every file. A missed file could lose its key.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{DirEntryExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use indexmap::IndexMap;
use tombolo_encryption::{DataKeyId, HEADER_BYTES};
use tombolo_files::if_found;

use crate::{
    EncryptedFiles,
    files::{Inode, inode},
};

/// A file that needs a data key.
#[derive(Clone, Debug)]
pub struct ListedFile {
    pub data_key: DataKeyId,
    /// With the header.
    pub bytes: u64,
    /// Its hard links below the root; at least one.
    pub(crate) paths: Vec<PathBuf>,
    pub(crate) inode: Inode,
    /// The number of all its hard links.
    pub(crate) links: u64,
}

impl ListedFile {
    pub fn path(&self) -> &Path {
        &self.paths[0]
    }
}

#[derive(Default)]
struct Tree {
    /// With the inode numbers in their directories.
    files: Vec<(PathBuf, u64)>,
    /// Parents are first.
    dirs: Vec<PathBuf>,
}

impl Tree {
    fn read(root: &Path) -> io::Result<Self> {
        let mut tree = Self::default();
        tree.add(root, fs::read_dir(root)?)?;
        Ok(tree)
    }

    /// Follows symbolic links. The kernel ends a loop of them.
    fn add(&mut self, dir: &Path, entries: fs::ReadDir) -> io::Result<()> {
        self.dirs.push(dir.to_owned());
        for entry in entries {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type().is_ok_and(|it| it.is_file()) {
                self.files.push((path, entry.ino()));
            } else if !path.ends_with("lost+found") {
                match if_found(fs::read_dir(&path)) {
                    Ok(Some(entries)) => self.add(&path, entries)?,
                    Ok(None) => {}
                    Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                        self.files.push((path, entry.ino()));
                    }
                    Err(error) => return Err(about(&path, &error)),
                }
            }
        }
        Ok(())
    }
}

fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl EncryptedFiles {
    /// Lists the files that need a data key. No key helps a file whose header is damaged.
    ///
    /// If the keyring has older keys, the list has the files of one moment, and a crash brings back no others.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn list(&self) -> io::Result<Vec<ListedFile>> {
        let mut known = BTreeMap::new();
        for entry in Tree::read(&self.root)?.files {
            let file = self.changing_names(|| self.inspect(&entry.0))?;
            known.extend(file.map(|file| (entry, file)));
        }
        if self.keyring().data_keys().len() == 1 {
            return Ok(join_links(known.into_values()));
        }
        // Only the few files that have appeared meanwhile are opened under the lock.
        let names = self.names.write();
        let Tree { files, dirs } = Tree::read(&self.root)?;
        let files = files
            .iter()
            .filter_map(|it| known.remove(it).map(Ok).or_else(|| self.inspect(&it.0).transpose()));
        let files = files.collect::<io::Result<Vec<_>>>()?;
        drop(names);
        for dir in dirs.iter().rev() {
            if_found(tombolo_files::sync_dir(dir))?;
        }
        Ok(join_links(files))
    }

    fn inspect(&self, path: &Path) -> io::Result<Option<ListedFile>> {
        let inspect = || {
            let found = fs::metadata(path)?;
            // Never opens `LOCK`, which is empty: closing any descriptor of it would release the lock.
            if !found.is_file() || found.len() < HEADER_BYTES as u64 {
                return Ok(None);
            }
            Ok(self.find(path)?.data_key().map(|data_key| ListedFile {
                data_key,
                bytes: found.len(),
                paths: vec![path.to_owned()],
                inode: inode(&found),
                links: found.nlink(),
            }))
        };
        if_found(inspect()).map(Option::flatten).map_err(|error| about(path, &error))
    }
}

fn join_links(files: impl IntoIterator<Item = ListedFile>) -> Vec<ListedFile> {
    let mut joined = IndexMap::<_, ListedFile>::new();
    for file in files {
        let entry = joined.entry((file.data_key, file.inode));
        entry.and_modify(|first| first.paths.extend_from_slice(&file.paths)).or_insert(file);
    }
    let mut files = Vec::from_iter(joined.into_values());
    files.sort_by(|one, other| (one.data_key, &one.paths).cmp(&(other.data_key, &other.paths)));
    files
}
