//! Encrypts a file again, with a new file key under the active data key, while RocksDB uses it.
//!
//! The content is copied to a temporary file, which then takes all names of the old one, and its place in
//! the [`OpenFile`]. So readers and writers continue with the new file, and the old one's space is free
//! at once. Damaged content is copied as it is.
//!
//! Invariant: each name always has a complete file with the same content, so a crash loses nothing.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    sync::Arc,
};
use tombolo_files::if_found;

use crate::{EncryptedFiles, ListedFile, files::inode, open_file::OpenFile};

const TEMPORARY: &str = "rewritten.tmp";
/// A hard link to it, which is about to be renamed.
const TEMPORARY_LINK: &str = "rewritten-link.tmp";
/// Each part is synced, so that the syncs of the Raft log do not wait for that of a whole file.
const PART_BYTES: usize = 1 << 20;

/// The copy of a file, before it replaces the original.
pub(crate) struct Rewritten {
    old: Arc<OpenFile>,
    new: Arc<OpenFile>,
}

impl EncryptedFiles {
    /// Gives a file the active data key. Returns false if it has grown during the copy, or its names have
    /// changed since it was listed. Needs free space for the file.
    ///
    /// # Errors
    /// Any I/O error. The content is unchanged.
    pub fn rewrite(&self, file: &ListedFile) -> io::Result<bool> {
        let _rewriting = self.rewriting.lock();
        let replaced =
            self.copy(file).and_then(|it| it.map_or(Ok(false), |it| self.replace(file, &it)));
        self.remove_temporary().and(replaced)
    }

    /// Waits for a running rewrite, and durably removes what an interrupted one has left. Afterwards, there is
    /// no copy of any file that was deleted before.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn clean_leftovers(&self) -> io::Result<()> {
        let _rewriting = self.rewriting.lock();
        self.remove_temporary()?;
        tombolo_files::sync_dir(&self.root)
    }

    fn remove_temporary(&self) -> io::Result<()> {
        for name in [TEMPORARY, TEMPORARY_LINK] {
            if_found(fs::remove_file(self.root.join(name)))?;
        }
        Ok(())
    }

    pub(crate) fn copy(&self, file: &ListedFile) -> io::Result<Option<Rewritten>> {
        let old = if_found(self.changing_names(|| self.find(file.path())))?;
        let Some(old) = old.filter(|it| it.data_key() == Some(file.data_key)) else {
            return Ok(None);
        };
        let new = self.create(&self.root.join(TEMPORARY))?;
        let mut part = vec![0; PART_BYTES];
        for offset in (0..=old.size()?).step_by(PART_BYTES) {
            let count = old.read_at(offset, &mut part)?;
            new.append(&part[..count])?;
            new.sync()?;
        }
        Ok(Some(Rewritten { old, new }))
    }

    pub(crate) fn replace(&self, file: &ListedFile, copy: &Rewritten) -> io::Result<bool> {
        let Rewritten { old, new } = copy;
        // Closed after the locks are released: freeing the space takes time.
        let replaced = old.stored();
        let new_inode = inode(&new.stored().file.metadata()?);
        let names = self.names.write();
        let Some(mut writing) = old.writing.try_lock() else { return Ok(false) };
        let is_copied =
            inode(&replaced.file.metadata()?) == file.inode && old.size()? == new.size()?;
        if !is_copied || !has_same_names(file)? {
            return Ok(false);
        }
        // A writer must stay with its name even after an error, so that name changes last.
        let last = if file.paths.contains(&old.path) { old.path.as_path() } else { file.path() };
        let dir = File::open(last.parent().unwrap_or(&self.root))?;
        let link = self.root.join(TEMPORARY_LINK);
        for path in file.paths.iter().filter(|&path| path != last) {
            fs::hard_link(&new.path, &link)?;
            fs::rename(&link, path)?;
        }
        fs::rename(&new.path, last)?;
        *old.stored.write() = new.stored();
        writing.unsynced_dir = Some(dir);
        let mut opened = self.opened.lock();
        opened.swap_remove(&file.inode);
        opened.insert(new_inode, Arc::downgrade(old));
        drop((opened, writing, names));
        old.sync().map(|()| true)
    }
}

fn has_same_names(file: &ListedFile) -> io::Result<bool> {
    for path in &file.paths {
        let found = if_found(fs::metadata(path))?;
        if found.map(|it| (inode(&it), it.nlink())) != Some((file.inode, file.links)) {
            return Ok(false);
        }
    }
    Ok(true)
}
