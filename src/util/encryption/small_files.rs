//! The files directly in a data directory that are read and replaced as a whole.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use tombolo_files::{Access, if_found};

use crate::{DataKeyId, FileKey, HEADER_BYTES, KeyUse, Keyring, TRAILER_BYTES};

/// The small files that are encrypted if their directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SmallFile {
    /// The cluster key that the node has created or received. Only in encrypted directories.
    ClusterKey,
    /// The fingerprints of the first cluster keys, with which a guess could be checked.
    FirstKeys,
    Events,
    LastReports,
}

impl SmallFile {
    pub const ALL: [Self; 4] = [Self::ClusterKey, Self::FirstKeys, Self::Events, Self::LastReports];
    /// The size of an encrypted file without content.
    pub const EMPTY_BYTES: u64 = (HEADER_BYTES + TRAILER_BYTES) as u64;

    pub fn name(self) -> &'static str {
        match self {
            Self::ClusterKey => "cluster-key",
            Self::FirstKeys => "first-keys",
            Self::Events => "events",
            Self::LastReports => "last-reports",
        }
    }

    fn access(self) -> Access {
        match self {
            Self::ClusterKey | Self::FirstKeys => Access::Owner,
            Self::Events | Self::LastReports => Access::Default,
        }
    }
}

/// The small files of one directory. All its writers must use clones of one value. Methods block.
#[derive(Clone, Debug)]
pub struct SmallFiles {
    dir: PathBuf,
    keyring: Option<Keyring>,
    /// Keeps a renewal from undoing a write.
    writing: Arc<Mutex<()>>,
}

impl SmallFiles {
    pub fn new(dir: &Path, keyring: Option<Keyring>) -> Self {
        Self { dir: dir.to_owned(), keyring, writing: Arc::default() }
    }

    pub fn keyring(&self) -> Option<&Keyring> {
        self.keyring.as_ref()
    }

    pub fn path(&self, file: SmallFile) -> PathBuf {
        self.dir.join(file.name())
    }

    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it cannot be decrypted, or any I/O error.
    pub fn read(&self, file: SmallFile) -> io::Result<Vec<u8>> {
        let bytes = fs::read(self.path(file))?;
        let Some(keyring) = &self.keyring else { return Ok(bytes) };
        Ok(FileKey::decrypt_file(keyring, &bytes)?)
    }

    /// Creates or replaces a file atomically and durably.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write(&self, file: SmallFile, content: &[u8]) -> io::Result<()> {
        let _writing = self.writing.lock();
        self.replace(file, content)
    }

    /// Rewrites the files that have an older data key. Damaged ones stay as they are.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn renew(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        let active = self.keyring().map(Keyring::active_key);
        for file in SmallFile::ALL {
            if let Some((_, content)) = self.decrypt(file)?.filter(|it| Some(it.0) != active) {
                self.replace(file, &content)?;
            }
        }
        // An earlier write may have failed after its rename.
        tombolo_files::sync_dir(&self.dir)
    }

    /// The files that each data key can decrypt.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn key_use(&self) -> io::Result<BTreeMap<DataKeyId, KeyUse>> {
        let mut used = BTreeMap::<_, KeyUse>::new();
        for file in SmallFile::ALL {
            if let Some((id, content)) = self.decrypt(file)? {
                let bytes = SmallFile::EMPTY_BYTES + content.len() as u64;
                *used.entry(id).or_default() += KeyUse { files: 1, bytes };
            }
        }
        Ok(used)
    }

    /// `None` if the file is missing, damaged or not encrypted.
    fn decrypt(&self, file: SmallFile) -> io::Result<Option<(DataKeyId, Vec<u8>)>> {
        let Some(bytes) = if_found(fs::read(self.path(file)))? else { return Ok(None) };
        let content = self.keyring().and_then(|it| FileKey::decrypt_file(it, &bytes).ok());
        Ok(FileKey::data_key_in(&bytes).zip(content))
    }

    fn replace(&self, file: SmallFile, content: &[u8]) -> io::Result<()> {
        let key = self.keyring().map(FileKey::generate);
        let encrypted = key.as_ref().map(|key| key.encrypt_file(content));
        let bytes = encrypted.as_deref().unwrap_or(content);
        tombolo_files::replace_own(&self.path(file), bytes, file.access())
    }
}
