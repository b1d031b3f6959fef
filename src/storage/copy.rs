//! Copies of the whole store, created before the region starts over; and read-only stores.
//!
//! A region that starts over deletes its data before it has received the data of the other regions.
//! The copy is a backup in case their data is lost in the meantime. It consists of hard links to
//! the table and blob files, so it is created immediately, and only takes space as the store
//! replaces its files.
//!
//! Invariants:
//! * There is one copy per incarnation, made before the first shard of the node deletes its data. A
//!   replay finds the existing copy and keeps it.
//! * Copies do not affect how entries are applied.
//! * A directory with the name of a copy is complete.
//!
//! Not here: when a copy is removed (`src/server/copies.rs`).

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rocksdb::{DB, checkpoint::Checkpoint};
use rustix::fs::{FlockOperation, fcntl_lock};
use tombolo_core::{Actor, ShardId, split::SHARD_IDS_MAX};
use tombolo_encryption::Keyring;
use tombolo_files::if_found;

use crate::{
    ShardStore, StorageError, Store, StoreConfig,
    database::Database,
    engine::{Engine, check_format, db_options, open_error},
    files::{CURRENT, Files},
    layout::{self, Keys, Meta},
};

const COPY_PREFIX: &str = "before-incarnation-";
/// A copy that is being created or removed.
const UNFINISHED: &str = "unfinished-copy";
/// The temporary directory that RocksDB uses to create it.
const UNFINISHED_PART: &str = "unfinished-copy.tmp";

/// A copy of the store, created before the region began an incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptCopy {
    /// The incarnation that the region then began.
    pub incarnation: u32,
    /// The directory of the copy.
    pub dir: PathBuf,
}

impl KeptCopy {
    /// Returns the disk space that removing the copy would free: that of files which the store no
    /// longer uses.
    ///
    /// # Errors
    /// If the files' metadata cannot be read.
    pub fn reclaimable_bytes(&self) -> Result<u64, StorageError> {
        let sum = || {
            let files = fs::read_dir(&self.dir)?.map(|entry| entry?.metadata());
            let unshared = files.filter(|file| !file.as_ref().is_ok_and(|file| 1 < file.nlink()));
            unshared.map(|file| Ok(file?.len())).sum::<io::Result<u64>>()
        };
        sum().map_err(|source| StorageError::io(&self.dir, source))
    }
}

impl ShardStore {
    /// Creates a copy of the node's store, if the region is about to begin this incarnation and no
    /// other shard of the node has already created one. Errors do not stop the region from starting
    /// over: other replicas would continue anyway, and deleting the data may free a full disk.
    pub(crate) fn keep_copy(&self, actor: Actor) {
        // A replica that arrived after the incarnation had begun only replays its shard's log.
        let is_past =
            self.inner.members_at_arrival.as_ref().is_some_and(|it| !it.is_new_incarnation(actor));
        // A sealed shard rejects the command while it has user data.
        let is_rejected = self.sealed().is_some() && !self.has_deleted_user_data();
        if !is_past && !is_rejected && self.inner.view.read().members.is_new_incarnation(actor) {
            self.inner.engine.keep_copy(actor.incarnation);
        }
    }
}

impl Engine {
    fn keep_copy(&self, incarnation: u32) {
        // Other shards that start over wait here until their data has been copied.
        let mut copied = self.copied.lock();
        let dir = self.dir.join(format!("{COPY_PREFIX}{incarnation}"));
        if incarnation <= *copied || dir.exists() {
            return;
        }
        *copied = incarnation;
        match self.make_copy(&dir) {
            Ok(()) => tracing::warn!(
                incarnation,
                copy = %dir.display(),
                "the region starts over; until it has received the data of the other regions, this \
                 node keeps a copy of its old data, which `tombolo dump --data-dir` reads"
            ),
            Err(error) => tracing::error!(
                incarnation,
                %error,
                "the region starts over, but this node's old data could not be copied: do not stop \
                 the other regions before `tombolo ctl region list` shows this one as active"
            ),
        }
    }

    fn make_copy(&self, dir: &Path) -> Result<(), StorageError> {
        let files = &self.db.files;
        clean_leftovers(files, &self.dir)?;
        let unfinished = self.dir.join(UNFINISHED);
        // Without support for hard links, RocksDB would copy the files, which may take hours.
        let linked = files.changing_names(|| {
            fs::create_dir(&unfinished)?;
            fs::hard_link(self.dir.join("db").join(CURRENT), unfinished.join(CURRENT))
        });
        clean_leftovers(files, &self.dir)?;
        linked.map_err(|source| StorageError::io(&unfinished, source))?;
        self.buffers.write_back()?;
        let made = Checkpoint::new(&self.db).and_then(|it| it.create_checkpoint(&unfinished));
        made.map_err(|error| StorageError::engine(None, &error))?;
        files
            .changing_names(|| fs::rename(&unfinished, dir))
            .and_then(|()| tombolo_files::sync_dir(&self.dir))
            .map_err(|source| StorageError::io(dir, source))
    }
}

/// Removes unfinished copies after a crash.
pub(crate) fn clean_leftovers(files: &Files, dir: &Path) -> Result<(), StorageError> {
    for name in [UNFINISHED, UNFINISHED_PART] {
        let path = dir.join(name);
        if_found(files.remove_dir_all(&path)).map_err(|source| StorageError::io(path, source))?;
    }
    Ok(())
}

impl Store {
    /// Returns the copies, ordered by incarnation.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn copies(&self) -> Result<Vec<KeptCopy>, StorageError> {
        let dir = &self.engine.dir;
        let failed = |source| StorageError::io(dir, source);
        let mut copies = Vec::new();
        for entry in fs::read_dir(dir).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let incarnation = name.to_str().and_then(|name| name.strip_prefix(COPY_PREFIX));
            if let Some(incarnation) = incarnation.and_then(|number| number.parse().ok()) {
                copies.push(KeptCopy { incarnation, dir: dir.join(name) });
            }
        }
        copies.sort_by_key(|copy| copy.incarnation);
        Ok(copies)
    }

    /// Removes a copy.
    ///
    /// # Errors
    /// If it cannot be removed. The rest is removed when the store opens.
    pub fn remove_copy(&self, copy: &KeptCopy) -> Result<(), StorageError> {
        // Otherwise, after a crash, replaying the log would start over again, and create another,
        // less complete copy.
        if let Err(error) = self.flush() {
            // The disk may be full. Then removing the copy frees space.
            tracing::debug!(%error, "the flush before removing a copy failed");
        }
        let _copied = self.engine.copied.lock();
        let files = &self.engine.db.files;
        clean_leftovers(files, &self.engine.dir)?;
        files
            .changing_names(|| fs::rename(&copy.dir, self.engine.dir.join(UNFINISHED)))
            .map_err(|source| StorageError::io(&copy.dir, source))?;
        clean_leftovers(files, &self.engine.dir)
    }

    /// Opens a store read-only: a copy, or the data directory of a stopped node. No node can start
    /// on the directory in the meantime. A process must not use this for a store that it has open.
    ///
    /// # Errors
    /// [`StorageError::NoStore`] if there is none, [`StorageError::Locked`] if a node is running on
    /// it; otherwise as [`open`](Self::open).
    pub fn open_read_only(dir: &Path) -> Result<ReadOnlyStore, StorageError> {
        Self::open_read_only_with(dir, None)
    }

    /// Like [`open_read_only`](Self::open_read_only), with the keyring of an encrypted store.
    ///
    /// # Errors
    /// Also if the store was created with another keyring, or with none.
    pub fn open_read_only_with(
        dir: &Path,
        keyring: Option<Keyring>,
    ) -> Result<ReadOnlyStore, StorageError> {
        let candidates = [dir.to_owned(), dir.join("db"), dir.join("data").join("db")];
        let db_dir = candidates.into_iter().find(|path| path.join(CURRENT).exists());
        let db_dir = db_dir.ok_or_else(|| StorageError::NoStore { dir: dir.to_owned() })?;
        let lock = lock(&db_dir)?;
        let files = Files::new(&db_dir, keyring);
        files.check_keyring(&db_dir)?;
        files.check_manifest(&db_dir)?;
        let options = db_options(StoreConfig::default(), &files);
        let db = DB::open_for_read_only(&options, &db_dir, false)
            .map_err(|error| open_error(dir, &error))?;
        let version = check_format(&db, dir)?;
        let db = Database::new(db, files, version);
        Ok(ReadOnlyStore {
            store: Self { engine: Arc::new(Engine::read_only(db, dir, options)?) },
            _lock: lock,
        })
    }
}

/// Prevents nodes from opening the store, with the lock that a running node holds. A copy that was
/// never opened has no lock file.
fn lock(db_dir: &Path) -> Result<Option<File>, StorageError> {
    let path = db_dir.join("LOCK");
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|source| StorageError::io(&path, source))?,
    };
    match fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => {
            Err(StorageError::Locked { dir: db_dir.to_owned() })
        }
        Err(errno) => Err(StorageError::io(path, errno.into())),
    }
}

/// A store that was opened read-only.
pub struct ReadOnlyStore {
    store: Store,
    _lock: Option<File>,
}

impl ReadOnlyStore {
    /// Returns the owner that has [claimed](Store::claim) the store.
    ///
    /// # Errors
    /// If the store cannot be read.
    #[expect(clippy::disallowed_methods, reason = "the key belongs to no shard")]
    pub fn owner(&self) -> Result<Option<String>, StorageError> {
        let found = self.store.engine.db.get(layout::STORE_OWNER_KEY);
        let found = found.map_err(|error| StorageError::engine(None, &error))?;
        Ok(found.map(|owner| String::from_utf8_lossy(&owner).into_owned()))
    }

    /// Returns all shards that have data, except unfinished children.
    ///
    /// # Errors
    /// If the store cannot be read.
    #[expect(clippy::disallowed_methods, reason = "a read-only store buffers nothing")]
    pub fn shards(&self) -> Result<Vec<ShardStore>, StorageError> {
        let failed = |error| StorageError::engine(None, &error);
        let mut pairs = self.store.engine.db.raw_iterator();
        let mut shards = Vec::new();
        pairs.seek_to_first();
        while let Some(&[high, low, ..]) = pairs.key() {
            let shard = ShardId(u16::from_be_bytes([high, low]));
            if SHARD_IDS_MAX <= shard.0 {
                break;
            }
            let applied = self.store.engine.db.get_pinned(Keys::new(shard).meta(Meta::Applied));
            if applied.map_err(failed)?.is_some() {
                shards.push(self.store.shard(shard)?);
            }
            pairs.seek(layout::shard_end(shard));
        }
        pairs.status().map_err(failed)?;
        Ok(shards)
    }
}

#[cfg(test)]
mod tests;
