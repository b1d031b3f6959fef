//! Opens and creates the encrypted files of a directory tree.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock};
use tombolo_encryption::{FileKey, HEADER_BYTES, Keyring};
use tombolo_files::if_found;

use crate::open_file::{OpenFile, fill, name_starts_with};

/// RocksDB does not mind damage in these files: it replaces or only copies them.
const EXPENDABLE: [&str; 2] = ["IDENTITY", "OPTIONS-"];

/// A device, and a number on it.
pub(crate) type Inode = (u64, u64);

/// The encrypted files below a directory.
pub struct EncryptedFiles {
    pub(crate) root: PathBuf,
    keyring: Keyring,
    /// Shared while a file is opened or a name changes. Listings and rewrites lock it briefly.
    pub(crate) names: RwLock<()>,
    /// The open files that have a key. Inode numbers differ between runs, so they must not decide the order.
    pub(crate) opened: Mutex<IndexMap<Inode, Weak<OpenFile>>>,
    /// Locked during a rewrite.
    pub(crate) rewriting: Mutex<()>,
}

impl EncryptedFiles {
    pub fn new(root: &Path, keyring: Keyring) -> Arc<Self> {
        let (names, opened, rewriting) = Default::default();
        Arc::new(Self { root: root.to_owned(), keyring, names, opened, rewriting })
    }

    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Runs code that renames, links or deletes files or directories. Otherwise a listing could miss a file,
    /// or a rewrite bring one back. Such calls do not wait for each other, and may be nested.
    pub fn changing_names<T>(&self, change: impl FnOnce() -> T) -> T {
        let _shared = self.names.read_recursive();
        change()
    }

    /// Returns the content of a small file.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if the header cannot be decrypted, or any I/O error.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut content = vec![0; file.size()?.try_into().map_err(io::Error::other)?];
        let count = file.read_at(0, &mut content)?;
        content.truncate(count);
        Ok(content)
    }

    /// Passes the whole of a small file to `write`, which must store it as a new file.
    pub fn write_with<T>(&self, content: &[u8], write: impl FnOnce(&[u8]) -> T) -> T {
        let key = FileKey::generate(&self.keyring);
        let mut file = [key.header(), content].concat();
        key.stream_cipher().apply(0, &mut file[HEADER_BYTES..]);
        self.changing_names(|| write(&file))
    }

    pub(crate) fn open(&self, path: &Path) -> io::Result<Arc<OpenFile>> {
        let file = self.changing_names(|| self.find(path))?;
        let is_damaged = file.data_key().is_none() && 0 < file.size()?;
        if is_damaged && !EXPENDABLE.iter().any(|name| name_starts_with(path, name)) {
            return Err(io::Error::new(ErrorKind::InvalidData, "the header cannot be decrypted"));
        }
        Ok(file)
    }

    /// Opens a file, even a damaged one. The caller has locked `names`.
    pub(crate) fn find(&self, path: &Path) -> io::Result<Arc<OpenFile>> {
        let file = File::open(path)?;
        let inode = inode(&file.metadata()?);
        if let Some(open) = self.opened.lock().get(&inode).and_then(Weak::upgrade) {
            return Ok(open);
        }
        let mut header = [0; HEADER_BYTES];
        Ok(match FileKey::from_header(&self.keyring, fill(&file, 0, &mut header)?) {
            Ok(key) => self.share(inode, OpenFile::new(path, file, Some(&key))),
            Err(_) => OpenFile::new(path, file, None),
        })
    }

    /// Creates a file with a new key. One with the same name is unlinked, because it may be open.
    pub(crate) fn create(&self, path: &Path) -> io::Result<Arc<OpenFile>> {
        self.changing_names(|| {
            if_found(fs::remove_file(path))?;
            let file =
                File::options().read(true).write(true).create_new(true).mode(0o644).open(path)?;
            let key = FileKey::generate(&self.keyring);
            // Before it has a header, so that no reader can share its own descriptor first.
            let file = self.share(inode(&file.metadata()?), OpenFile::new(path, file, Some(&key)));
            if let Err(error) = file.stored().file.write_all_at(key.header(), 0) {
                let _ = fs::remove_file(path);
                return Err(error);
            }
            Ok(file)
        })
    }

    /// Returns the open file of an inode: `file`, unless another thread was faster.
    fn share(&self, inode: Inode, file: Arc<OpenFile>) -> Arc<OpenFile> {
        let mut opened = self.opened.lock();
        if let Some(first) = opened.get(&inode).and_then(Weak::upgrade) {
            return first;
        }
        if opened.len() == opened.capacity() {
            opened.retain(|_, file| 0 < file.strong_count());
            let count = opened.len();
            opened.reserve(count);
        }
        opened.insert(inode, Arc::downgrade(&file));
        file
    }
}

pub(crate) fn inode(file: &Metadata) -> Inode {
    (file.dev(), file.ino())
}
