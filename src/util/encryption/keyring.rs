//! The data keys of a directory.
//!
//! Invariant: a data key is durable in both copies of the keyring before a file uses it, and is removed
//! only after the last such file.

mod stored;

use std::{
    collections::BTreeSet,
    fmt,
    ops::AddAssign,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use parking_lot::{Mutex, RwLock};

use crate::{
    KeyError, KeySource, MasterKeyId, MasterKeys, RecordCipher,
    cipher::{Secret, random_secret},
    master::MasterKey,
};

/// The deepest part of a data directory that tools read is `data/COPY/db`.
const PART_DEPTH_MAX: usize = 3;

/// Counts the data keys of a directory from 1.
pub type DataKeyId = u32;

/// What may be shown of a data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataKeyInfo {
    pub id: DataKeyId,
    /// Seconds since 1970.
    pub created_seconds: u64,
}

/// The files that have one data key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUse {
    pub files: u64,
    pub bytes: u64,
}

impl AddAssign for KeyUse {
    fn add_assign(&mut self, other: Self) {
        self.files += other.files;
        self.bytes += other.bytes;
    }
}

pub(crate) struct DataKey {
    pub(crate) info: DataKeyInfo,
    secret: Secret,
}

impl DataKey {
    fn generate(id: DataKeyId) -> Arc<Self> {
        let created_seconds = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs());
        Arc::new(Self { info: DataKeyInfo { id, created_seconds }, secret: random_secret() })
    }

    pub(crate) fn cipher(&self) -> RecordCipher {
        RecordCipher::new(&self.secret)
    }
}

#[derive(Clone)]
struct Keys {
    master: MasterKey,
    active: Arc<DataKey>,
    /// By id.
    older: Vec<Arc<DataKey>>,
}

impl Keys {
    fn all(&self) -> impl Iterator<Item = &Arc<DataKey>> {
        self.older.iter().chain([&self.active])
    }

    /// Returns whether it is another key.
    fn set_master(&mut self, masters: &MasterKeys) -> bool {
        let former = std::mem::replace(&mut self.master, masters.current().clone());
        former.id() != self.master.id()
    }
}

/// The data keys of a directory. Clones share them. Only the process that has locked the directory may
/// change them. Changes block on the disk, and can be repeated after an error.
#[derive(Clone)]
pub struct Keyring(Arc<Shared>);

struct Shared {
    dir: PathBuf,
    /// Held while the files are written, so that readers of `keys` never wait for the disk.
    changing: Mutex<()>,
    keys: RwLock<Keys>,
}

impl Keyring {
    /// The names of the two copies in the directory.
    pub const FILES: [&str; 2] = ["keyring", "keyring.copy"];

    /// Creates a keyring in a directory that has none.
    ///
    /// # Errors
    /// If it has one, or cannot be written.
    pub fn create(dir: &Path, masters: &MasterKeys) -> Result<Self, KeyError> {
        let master = masters.current().clone();
        let keys = Keys { master, active: DataKey::generate(1), older: Vec::new() };
        stored::create(dir, &keys)?;
        Ok(Self::new(dir, keys))
    }

    /// Whether a directory has a copy of a keyring, even a damaged one.
    pub fn exists_in(dir: &Path) -> bool {
        Self::FILES.iter().any(|name| dir.join(name).is_file())
    }

    /// Opens the keyring of a data directory, or of the one that contains `path`, only for reading.
    /// `None` if there is none.
    ///
    /// # Errors
    /// If no copy is readable, or the master key is missing or wrong.
    pub fn find(path: &Path, source: Option<&KeySource>) -> Result<Option<Self>, KeyError> {
        // The path may be a link into a data directory, or from one to another disk.
        let paths = [path.canonicalize(), std::path::absolute(path)];
        let is_direct = |path: &&PathBuf| path.iter().all(|part| part != "..");
        let paths = paths.iter().flatten().filter(is_direct);
        let mut dirs = paths.flat_map(|it| it.ancestors().take(PART_DEPTH_MAX + 1));
        let Some(dir) = dirs.find(|dir| Self::exists_in(dir)) else { return Ok(None) };
        match (source, Self::needed_master_key(dir)?) {
            (Some(source), _) => Self::open(dir, &source.read()?).map(Some),
            (None, Some(needed)) => Err(KeyError::Missing { dir: dir.to_owned(), needed }),
            (None, None) => Ok(None),
        }
    }

    /// Returns the master key that a directory needs, or `None` if it has no keyring. That is the old one
    /// until a change has reached both copies, because a running node may still go back to it.
    ///
    /// # Errors
    /// If no copy is readable.
    pub fn needed_master_key(dir: &Path) -> Result<Option<MasterKeyId>, KeyError> {
        Ok(stored::read(dir)?.last().map(|it| it.master))
    }

    /// Reads a keyring, and changes nothing. Call [`Self::use_master_keys`] before writing files.
    ///
    /// # Errors
    /// If no copy is readable, or none of the keys fits.
    pub fn open(dir: &Path, masters: &MasterKeys) -> Result<Self, KeyError> {
        let copies = stored::read(dir)?;
        if let Some(keys) = copies.iter().find_map(|it| it.decrypt(masters)) {
            return Ok(Self::new(dir, keys));
        }
        Err(match copies.iter().find(|it| masters.get(it.master).is_none()) {
            Some(copy) => wrong_key(dir, masters, copy.master),
            None => KeyError::LostKeyring { dir: dir.to_owned() },
        })
    }

    fn new(dir: &Path, keys: Keys) -> Self {
        let (changing, keys) = (Mutex::default(), RwLock::new(keys));
        Self(Arc::new(Shared { dir: dir.to_owned(), changing, keys }))
    }

    pub fn master_key(&self) -> MasterKeyId {
        self.0.keys.read().master.id()
    }

    /// The data key of new files.
    pub fn active_key(&self) -> DataKeyId {
        self.0.keys.read().active.info.id
    }

    /// The active key is the last.
    pub fn data_keys(&self) -> Vec<DataKeyInfo> {
        self.0.keys.read().all().map(|it| it.info).collect()
    }

    /// Encrypts the keyring with the current one of these keys, and repairs a damaged or outdated copy.
    /// Returns whether the master key has changed.
    ///
    /// # Errors
    /// If the files cannot be written, or the present master key is not among the keys: the wrong file,
    /// deployed for a moment, must not become the only way to the data.
    pub fn use_master_keys(&self, masters: &MasterKeys) -> Result<bool, KeyError> {
        self.change(|keys| {
            let present = keys.master.id();
            masters.get(present).ok_or_else(|| wrong_key(&self.0.dir, masters, present))?;
            Ok(keys.set_master(masters))
        })
    }

    /// Like [`Self::use_master_keys`], although the present master key may be missing.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub fn replace_master_key(&self, masters: &MasterKeys) -> Result<bool, KeyError> {
        self.change(|keys| Ok(keys.set_master(masters)))
    }

    /// Creates a data key for all new files.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub fn add_data_key(&self) -> Result<DataKeyId, KeyError> {
        self.change(|keys| {
            let new = DataKey::generate(keys.active.info.id + 1);
            keys.older.push(std::mem::replace(&mut keys.active, new));
            Ok(keys.active.info.id)
        })
    }

    /// Destroys the older data keys that neither a [`FileKey`](crate::FileKey) nor a file uses, and returns
    /// them. `find_used` must see every file that has its header when it is called, even one that is
    /// renamed or linked meanwhile, or that a crash could bring back.
    ///
    /// # Errors
    /// Those of `find_used`, or if the files cannot be written.
    pub fn remove_unused<E: From<KeyError>>(
        &self,
        find_used: impl FnOnce() -> Result<BTreeSet<DataKeyId>, E>,
    ) -> Result<BTreeSet<DataKeyId>, E> {
        // First, because no new file can get these keys afterwards.
        let id_if_idle = |key: &Arc<DataKey>| (Arc::strong_count(key) == 1).then_some(key.info.id);
        let idle = BTreeSet::from_iter(self.0.keys.read().older.iter().filter_map(id_if_idle));
        let unused = &idle - &find_used()?;
        Ok(self.change(|keys| {
            keys.older.retain(|it| !unused.contains(&it.info.id));
            Ok(unused)
        })?)
    }

    pub(crate) fn active(&self) -> Arc<DataKey> {
        Arc::clone(&self.0.keys.read().active)
    }

    pub(crate) fn get(&self, id: DataKeyId) -> Option<Arc<DataKey>> {
        self.0.keys.read().all().find(|it| it.info.id == id).cloned()
    }

    fn change<T>(
        &self,
        edit: impl FnOnce(&mut Keys) -> Result<T, KeyError>,
    ) -> Result<T, KeyError> {
        let _changing = self.0.changing.lock();
        let mut keys = self.0.keys.read().clone();
        let result = edit(&mut keys)?;
        stored::update(&self.0.dir, &keys)?;
        *self.0.keys.write() = keys;
        Ok(result)
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("dir", &self.0.dir).finish_non_exhaustive()
    }
}

fn wrong_key(dir: &Path, masters: &MasterKeys, needed: MasterKeyId) -> KeyError {
    let (origin, given) = (masters.origin.clone(), masters.current().id());
    KeyError::Wrong { origin, dir: dir.to_owned(), needed, given }
}
