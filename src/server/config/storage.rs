//! Section `[storage]`: the settings of the data store, and the source of the master key.

use std::{
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
};

use tombolo_encryption::KeySource;
use tombolo_settings::{Key, Kind, Reporter, Setting, Values, settings};
use tombolo_storage::StoreConfig;

use super::Secret;

settings! {
    /// The settings of `[storage]` that the data store does not get.
    pub struct KeySettings {
        /// File with the master key that encrypts the data directory, and in further lines the previous ones. Only an empty directory can become encrypted. Changes apply without a restart.
        pub key_file: Option<PathBuf> =
            Kind::Text.optional("none: files are not encrypted", "/etc/tombolo/master.key"),
        /// Shell command that prints what key_file would contain, within 30 seconds. It runs at the start, every 5 minutes, at SIGHUP, and at `ctl encryption reload`.
        pub key_command: Option<Secret> =
            Kind::Secret { min_bytes: 1 }.optional("none", "vault kv get -field=keys secret/tombolo"),
    }
}

/// Section `[storage]`. It dereferences to `store`, so that each field has the path of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    pub store: StoreConfig,
    pub key_file: Option<PathBuf>,
    pub key_command: Option<Secret>,
}

impl Storage {
    /// `None` if files are not encrypted.
    pub(crate) fn key_source(&self) -> Option<KeySource> {
        let command = self.key_command.as_ref().map(|it| it.expose().to_owned());
        self.key_file.clone().map(KeySource::File).or(command.map(KeySource::command))
    }

    pub(super) fn check(&self, data_dir: &Path, report: &mut Reporter<'_>) {
        let Some(file) = &self.key_file else { return };
        if self.key_command.is_some() {
            let problem = "storage.key_command is also set".to_owned();
            report("storage.key_file", problem, "keep only one of them");
        }
        let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if resolve(file).starts_with(resolve(data_dir)) {
            let problem = "is inside data_dir, so every copy of the data would have its key";
            report("storage.key_file", problem.to_owned(), "move it, preferably to another disk");
        }
    }
}

impl Setting for Storage {
    fn add_keys(path: &str, keys: &mut Vec<Key>) {
        StoreConfig::add_keys(path, keys);
        KeySettings::add_keys(path, keys);
    }

    fn read(values: &Values, path: &str) -> Option<Self> {
        let KeySettings { key_file, key_command } = KeySettings::read(values, path)?;
        Some(Self { store: StoreConfig::read(values, path)?, key_file, key_command })
    }
}

impl Deref for Storage {
    type Target = StoreConfig;

    fn deref(&self) -> &StoreConfig {
        &self.store
    }
}

impl DerefMut for Storage {
    fn deref_mut(&mut self) -> &mut StoreConfig {
        &mut self.store
    }
}
