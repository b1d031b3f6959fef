//! Nodes that encrypt their files, each with a master key of its own.

use std::path::{Path, PathBuf};

use tombolo::config::Config;
pub use tombolo_demo::key_file::KeyFile;
use tombolo_encryption::Keyring;

use crate::{SMALL_FILES, Server, TestNode, server_ports};

/// Gives a node a master key, next to its data directory.
pub fn encrypted(config: &mut Config) {
    config.storage.key_file = Some(create_key(&config.data_dir));
}

/// Creates a master key next to a data directory, and returns the argument that gives it to a server.
pub fn key_argument(data_dir: &Path) -> String {
    format!("--set=storage.key_file={}", create_key(data_dir).display())
}

fn create_key(data_dir: &Path) -> PathBuf {
    let file = KeyFile::beside(data_dir);
    file.create().expect("written");
    file.0
}

/// The files below a directory that have any marker, as they are or decrypted with the keyring.
pub fn files_with(dir: &Path, keyring: Option<&Keyring>, markers: &[&str]) -> Vec<PathBuf> {
    tombolo_demo::search::files_with(dir, keyring, markers).expect("the files are readable")
}

impl TestNode {
    /// The files that have any marker, also after decrypting them.
    pub fn files_with(&self, markers: &[&str]) -> Vec<PathBuf> {
        let dir = &self.config.data_dir;
        let keyring = dir.join(Keyring::FILES[0]).exists().then(|| self.stored_keyring());
        files_with(dir, keyring.as_ref(), markers)
    }

    pub fn key_file(&self) -> KeyFile {
        KeyFile(self.config.storage.key_file.clone().expect("the node has a key"))
    }

    /// What the files of the keyring have now.
    pub fn stored_keyring(&self) -> Keyring {
        self.key_file().open_keyring(&self.config.data_dir).expect("the key fits")
    }
}

impl Server {
    /// As [`Server::start`], with a master key.
    pub fn start_encrypted(data_dir: PathBuf, join: Option<&Self>) -> Self {
        let ports = server_ports();
        let mut arguments = Self::arguments(ports, join);
        arguments.extend(SMALL_FILES.map(str::to_owned));
        arguments.push(key_argument(&data_dir));
        Self::start_with(data_dir, ports, &arguments)
    }

    pub fn key_file(&self) -> KeyFile {
        KeyFile::beside(&self.data_dir)
    }

    /// What the files of the keyring have now.
    pub fn stored_keyring(&self) -> Keyring {
        self.key_file().open_keyring(&self.data_dir).expect("the key fits")
    }
}
