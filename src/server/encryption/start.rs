//! Gets the keys of a data directory in two steps: a check that only reads, and then the lock.

use std::{
    fs::{self, File, TryLockError},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, anyhow, bail};
use tombolo_encryption::{KeyError, KeySource, Keyring, MasterKeys, SmallFiles};

use super::{NodeKeys, contents};
use crate::{config::Config, refusal::refuse};

/// The configured master key, or the lack of one, does not fit the data directory.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct KeyProblem(pub(crate) anyhow::Error);

/// A master key, or the lack of one, that fits the data directory.
pub(crate) struct CheckedKey {
    dir: PathBuf,
    key: Option<(KeySource, MasterKeys)>,
    /// Only for reading.
    pub(crate) files: SmallFiles,
}

/// The keys of a directory that this process may write.
pub(crate) struct DirectoryKeys {
    pub(crate) files: SmallFiles,
    /// `None` if the directory is not encrypted.
    pub(crate) keys: Option<NodeKeys>,
    _lock: Option<Arc<Lock>>,
}

impl CheckedKey {
    /// Writes nothing. Blocks while the key command runs.
    pub(crate) fn read_blocking(config: &Config) -> Result<Self, KeyProblem> {
        Self::check(config.data_dir.clone(), config.storage.key_source()).map_err(KeyProblem)
    }

    /// The same for a tool, which shows the messages of the key command on a terminal.
    pub(crate) fn read_interactively(config: &Config) -> Result<Self, KeyProblem> {
        let source = config.storage.key_source().map(KeySource::interactive);
        Self::check(config.data_dir.clone(), source).map_err(KeyProblem)
    }

    pub(crate) async fn read(config: &Config) -> Result<Self, KeyProblem> {
        let (dir, source) = (config.data_dir.clone(), config.storage.key_source());
        tombolo_tasks::blocking(move || Self::check(dir, source)).await.map_err(KeyProblem)
    }

    fn check(dir: PathBuf, source: Option<KeySource>) -> anyhow::Result<Self> {
        let Some(source) = source else {
            check_needs_no_key(&dir)?;
            return Ok(Self { files: SmallFiles::new(&dir, None), dir, key: None });
        };
        if let KeySource::File(path) = &source
            && fs::metadata(path).is_ok_and(|it| !it.is_file())
        {
            // A pipe could not be read again.
            bail!("storage.key_file: {} is not a regular file", path.display());
        }
        let masters = source.read().map_err(|error| with_needed_key(error, &dir))?;
        let keyring = open_keyring(&dir, &masters)?;
        if keyring.is_none() && !source.read()?.ids().contains(&masters.ids()[0]) {
            bail!(
                "the master key differs each time it is read, so the data would be lost at the next \
                 start: storage.key_command must fetch a stored key, not create one"
            );
        }
        Ok(Self { files: SmallFiles::new(&dir, keyring), dir, key: Some((source, masters)) })
    }

    /// What the operator should change.
    pub(crate) fn warning(&self) -> Option<String> {
        let Some((KeySource::File(path), _)) = &self.key else { return None };
        let is_public = fs::metadata(path).ok()?.permissions().mode() & 0o007 != 0;
        let path = path.display();
        is_public.then(|| format!("all users can access the master key; run `chmod o= {path}`"))
    }

    /// Locks an encrypted directory. Creates its keyring, or gives it the current master key.
    pub(crate) fn lock(self) -> anyhow::Result<DirectoryKeys> {
        let Self { dir, key, files } = self;
        let Some((source, masters)) = key else {
            return Ok(DirectoryKeys { files, keys: None, _lock: None });
        };
        let lock = Arc::new(Lock::take(&dir)?);
        // Another process may have changed the directory since the check.
        let keyring = match open_keyring(&dir, &masters).map_err(KeyProblem)? {
            Some(keyring) => keyring,
            None => Keyring::create(&dir, &masters)?,
        };
        let files = SmallFiles::new(&dir, Some(keyring.clone()));
        let keys = Some(NodeKeys::new(keyring, source, masters, Arc::downgrade(&lock)));
        Ok(DirectoryKeys { files, keys, _lock: Some(lock) })
    }
}

/// Adds the id of the key that the operator has to find.
fn with_needed_key(error: KeyError, dir: &Path) -> anyhow::Error {
    match Keyring::needed_master_key(dir) {
        Ok(Some(needed)) => {
            anyhow!("{error}; {}", KeyError::Missing { dir: dir.to_owned(), needed })
        }
        Ok(None) | Err(_) => error.into(),
    }
}

fn check_needs_no_key(dir: &Path) -> anyhow::Result<()> {
    // A directory that cannot be read at all has no problem with its key.
    if Keyring::exists_in(dir)
        && let Some(needed) = Keyring::needed_master_key(dir)?
    {
        let missing = KeyError::Missing { dir: dir.to_owned(), needed };
        refuse!("{missing}: set storage.key_file or storage.key_command");
    }
    Ok(contents::check_not_encrypted(dir)?)
}

/// `None` if the directory is empty.
fn open_keyring(dir: &Path, masters: &MasterKeys) -> anyhow::Result<Option<Keyring>> {
    if !Keyring::exists_in(dir) {
        contents::check_not_encrypted(dir)?;
        return contents::check_empty(dir).map(|()| None);
    }
    let keyring = Keyring::open(dir, masters)?;
    contents::check_keyring(dir, &keyring)?;
    Ok(Some(keyring))
}

/// The lock of the directory itself. That of the Raft log is taken too late for the keyring.
pub(super) struct Lock(File);

impl Lock {
    fn take(dir: &Path) -> anyhow::Result<Self> {
        let name = dir.display();
        crate::directory::create(dir)?;
        let file = File::open(dir).with_context(|| format!("cannot open {name}"))?;
        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => bail!(
                "another process uses the data directory {name}: stop it, or choose another data_dir"
            ),
            Err(TryLockError::Error(error)) => bail!("cannot lock {name}: {error}"),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough while a child process that is being started shares the file.
        let _ = self.0.unlock();
    }
}
