//! Gives all files of an encrypted store the active data key, one after the other.
//!
//! Files are encrypted again, not compacted. So the same steps serve the database, kept copies, damaged
//! stores and partial snapshots, and no reader delays them. The headers of the files are the only record of
//! the progress.
//!
//! Not here: when to take a step, and the removal of old keys (`tombolo-server`).

use std::collections::BTreeMap;

use tombolo_encrypted_env::ListedFile;
use tombolo_encryption::{DataKeyId, KeyUse};

use crate::{StorageError, Store};

/// The size of the files at which a step takes no more.
const STEP_BYTES: u64 = 8 << 20;
/// What a small file counts, because of its syncs.
const FILE_BYTES_MIN: u64 = 1 << 20;

/// The state of a renewal after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// No file has an older data key.
    Done,
    More,
    /// The step has rewritten nothing, for this reason.
    Waits(&'static str),
}

impl Store {
    /// Rewrites a few small files that have an older data key, or a large one. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`] if a file does not fit beside the reserve, or an I/O error. The
    /// next steps take the other files, and then that one again.
    pub fn renew(&self) -> Result<Renewal, StorageError> {
        let files = self.engine.db.files.encrypted();
        let Some(files) = files.filter(|it| 1 < it.keyring().data_keys().len()) else {
            return Ok(Renewal::Done);
        };
        let mut queue = self.engine.to_renew.lock();
        if queue.is_empty() {
            *queue = self.encrypted_files()?;
            queue.retain(|file| file.data_key < files.keyring().active_key());
            if queue.is_empty() {
                return Ok(Renewal::Done);
            }
        }
        let (mut bytes, mut state) = (0, Renewal::Waits("the data store still writes an old file"));
        while bytes < STEP_BYTES
            && let Some(file) = queue.pop()
        {
            self.check_free_space(file.bytes)?;
            let rewritten = files.rewrite(&file);
            if rewritten.map_err(|source| StorageError::io(file.path(), source))?
                || !queue.is_empty()
            {
                state = Renewal::More;
            }
            bytes += file.bytes.max(FILE_BYTES_MIN);
        }
        Ok(state)
    }

    /// Waits until a renewal has no copy of any file that was deleted before the call.
    ///
    /// # Errors
    /// If such a copy cannot be removed.
    pub fn finish_rewrite(&self) -> Result<(), StorageError> {
        self.engine.db.files.clean_leftovers(self.dir())
    }

    /// Counts the files below the store's directory by data key, as `Keyring::remove_unused` requires. A
    /// file with several hard links counts once. Blocks on disk I/O, and opens every file.
    ///
    /// # Errors
    /// If a file or directory cannot be read.
    pub fn key_use(&self) -> Result<BTreeMap<DataKeyId, KeyUse>, StorageError> {
        let mut used = BTreeMap::<_, KeyUse>::new();
        for file in self.encrypted_files()? {
            *used.entry(file.data_key).or_default() += KeyUse { files: 1, bytes: file.bytes };
        }
        Ok(used)
    }

    fn encrypted_files(&self) -> Result<Vec<ListedFile>, StorageError> {
        let Some(files) = self.engine.db.files.encrypted() else { return Ok(Vec::new()) };
        files.list().map_err(|source| StorageError::io(self.dir(), source))
    }
}

#[cfg(test)]
mod tests;
