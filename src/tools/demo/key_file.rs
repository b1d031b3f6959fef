//! The file with a node's master keys, handled as an operator would.

use std::io;
use std::path::{Path, PathBuf};

use tombolo_encryption::{Keyring, MasterKeys};
use tombolo_files::Access;

/// A file for `storage.key_file`. Its first line is the current key. All methods fail if the file
/// cannot be read or written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFile(pub PathBuf);

impl KeyFile {
    /// The place next to a data directory where demos and tests keep its key.
    #[must_use]
    pub fn beside(data_dir: &Path) -> Self {
        Self(data_dir.with_extension("key"))
    }

    /// Writes a new key, unless the file exists.
    pub fn create(&self) -> io::Result<()> {
        if self.0.try_exists()? { Ok(()) } else { self.write(&MasterKeys::generate_line()) }
    }

    /// Puts a new key before the others.
    pub fn add_key(&self) -> io::Result<()> {
        self.write(&(MasterKeys::generate_line() + &std::fs::read_to_string(&self.0)?))
    }

    /// Keeps only the current key.
    pub fn remove_old_keys(&self) -> io::Result<()> {
        let text = std::fs::read_to_string(&self.0)?;
        self.write(text.split_inclusive('\n').next().unwrap_or_default())
    }

    /// The id of the current key, as nodes report it.
    pub fn current_id(&self) -> io::Result<String> {
        Ok(self.master_keys()?.ids()[0].to_string())
    }

    /// Reads the data keys of a directory, and changes nothing.
    pub fn open_keyring(&self, data_dir: &Path) -> io::Result<Keyring> {
        Keyring::open(data_dir, &self.master_keys()?).map_err(io::Error::other)
    }

    fn master_keys(&self) -> io::Result<MasterKeys> {
        let origin = self.0.display().to_string();
        MasterKeys::parse(&std::fs::read(&self.0)?, &origin).map_err(io::Error::other)
    }

    fn write(&self, text: &str) -> io::Result<()> {
        tombolo_files::replace_own(&self.0, text.as_bytes(), Access::Owner)
    }
}
