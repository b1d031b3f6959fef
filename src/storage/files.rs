//! The files of a store, which are all plain or all encrypted.

use std::{
    fs,
    io::{self, ErrorKind, Read as _},
    path::Path,
    sync::Arc,
};

use rocksdb::{InfoLogger, LogLevel, Options};
use tombolo_encrypted_env::EncryptedFiles;
use tombolo_encryption::{FileKey, HEADER_BYTES, Keyring};
use tombolo_files::Access;

use crate::StorageError;

/// The file with the name of the manifest.
pub(crate) const CURRENT: &str = "CURRENT";
const MANIFEST_PREFIX: &str = "MANIFEST-";
const MANIFEST_BLOCK_BYTES: usize = 32 << 10;

/// Access to the files below a store's directory. The default is for plain files.
#[derive(Clone, Default)]
pub(crate) struct Files(Option<Arc<EncryptedFiles>>);

impl Files {
    pub(crate) fn new(dir: &Path, keyring: Option<Keyring>) -> Self {
        Self(keyring.map(|keyring| EncryptedFiles::new(dir, keyring)))
    }

    pub(crate) fn encrypted(&self) -> Option<&EncryptedFiles> {
        self.0.as_deref()
    }

    /// Makes RocksDB use these files.
    pub(crate) fn configure(&self, options: &mut Options) {
        let Some(files) = &self.0 else { return };
        options.set_env(&files.env());
        // In place of the file `LOG`, whose messages can quote keys.
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, log));
    }

    /// Where RocksDB reports errors.
    pub(crate) fn log_name(&self) -> &'static str {
        if self.0.is_some() { "the server's log" } else { "`data/db/LOG`" }
    }

    /// How much larger a file is than its content.
    pub(crate) fn header_bytes(&self) -> u64 {
        if self.0.is_some() { HEADER_BYTES as u64 } else { 0 }
    }

    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.encrypted().map_or_else(|| fs::read(path), |files| files.read(path))
    }

    /// Passes the stored form of a small file to `write`, which must create a new file.
    pub(crate) fn write_with<T>(&self, content: &[u8], write: impl FnOnce(&[u8]) -> T) -> T {
        match &self.0 {
            Some(files) => files.write_with(content, write),
            None => write(content),
        }
    }

    /// Creates or replaces a small file, atomically and durably.
    pub(crate) fn replace(&self, path: &Path, content: &[u8]) -> Result<(), StorageError> {
        self.write_with(content, |file| tombolo_files::replace_own(path, file, Access::Default))
            .map_err(|source| StorageError::io(path, source))
    }

    /// Runs code that renames, links or deletes files of an open store, so that a renewal notices.
    pub(crate) fn changing_names<T>(&self, change: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(files) => files.changing_names(change),
            None => change(),
        }
    }

    pub(crate) fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.changing_names(|| fs::remove_dir_all(dir))
    }

    /// Ensures that a renewal has no copy of a deleted file. `dir`: the store's directory.
    pub(crate) fn clean_leftovers(&self, dir: &Path) -> Result<(), StorageError> {
        let cleaned = self.encrypted().map_or(Ok(()), EncryptedFiles::clean_leftovers);
        cleaned.map_err(|source| StorageError::io(dir, source))
    }

    /// Checks that the database in `db`, if there is one, has this keyring. RocksDB would report damage.
    pub(crate) fn check_keyring(&self, db: &Path) -> Result<(), StorageError> {
        let current = start_of(&db.join(CURRENT));
        let has_header = FileKey::data_key_in(&current).is_some();
        let problem = match &self.0 {
            None if has_header => "the data store is encrypted, but its `keyring` is missing",
            Some(_) if current.starts_with(MANIFEST_PREFIX.as_bytes()) => {
                "the data store is not encrypted, but its data directory is"
            }
            Some(_)
                if has_header && !self.decrypts(&current) && self.only_manifest(db).is_none() =>
            {
                "CURRENT cannot be decrypted: the data store may have another keyring"
            }
            Some(_) | None => return Ok(()),
        };
        Err(StorageError::io(db, io::Error::new(ErrorKind::InvalidInput, problem)))
    }

    /// Writes an encrypted `CURRENT` again if it is damaged, and its content is beyond doubt. An operator
    /// can do that only for a plain one.
    pub(crate) fn repair_current(&self, db: &Path) -> Result<(), StorageError> {
        let (Some(manifest), path) = (self.only_manifest(db), db.join(CURRENT)) else {
            return Ok(());
        };
        let is_damaged = match self.read(&path) {
            // One that names another manifest is damage that RocksDB reports: that one may be lost.
            Ok(found) => !is_manifest_line(&found),
            Err(error) => error.kind() == ErrorKind::InvalidData,
        };
        if is_damaged {
            self.replace(&path, format!("{manifest}\n").as_bytes())?;
            tracing::warn!(file = %path.display(), "repaired a damaged file");
        }
        Ok(())
    }

    /// Finds the damage at which RocksDB 11 loops forever while it opens `db`: a record of the manifest with a
    /// type that only recycled logs have. It reports all other damage, and all errors of reading, itself.
    pub(crate) fn check_manifest(&self, db: &Path) -> Result<(), StorageError> {
        let current = self.read(&db.join(CURRENT)).ok().filter(|it| is_manifest_line(it));
        let Some(current) = current else { return Ok(()) };
        let location = String::from_utf8_lossy(&current).trim_end().to_owned();
        let manifest = self.read(&db.join(&location)).unwrap_or_default();
        for mut block in manifest.chunks(MANIFEST_BLOCK_BYTES) {
            // A record begins with its checksum, length and type.
            while let [_, _, _, _, low, high, kind, rest @ ..] = block {
                if matches!(kind, 5..=8 | 11 | 131) {
                    let detail = format!("a record has the impossible type {kind}");
                    return Err(StorageError::Corrupt { shard: None, location, detail });
                }
                block =
                    rest.get(usize::from(u16::from_le_bytes([*low, *high]))..).unwrap_or_default();
            }
        }
        Ok(())
    }

    /// Returns the name of the manifest, if there is just one, and it is encrypted with this keyring.
    fn only_manifest(&self, db: &Path) -> Option<String> {
        self.encrypted()?;
        let entries = fs::read_dir(db).ok()?.collect::<io::Result<Vec<_>>>().ok()?;
        let names = entries.iter().filter_map(|it| it.file_name().into_string().ok());
        let manifests = Vec::from_iter(names.filter(|it| it.starts_with(MANIFEST_PREFIX)));
        let [name]: [String; 1] = manifests.try_into().ok()?;
        self.decrypts(&start_of(&db.join(&name))).then_some(name)
    }

    fn decrypts(&self, header: &[u8]) -> bool {
        self.encrypted().is_some_and(|files| FileKey::from_header(files.keyring(), header).is_ok())
    }
}

fn is_manifest_line(line: &[u8]) -> bool {
    let number =
        line.strip_prefix(MANIFEST_PREFIX.as_bytes()).and_then(|it| it.strip_suffix(b"\n"));
    number.is_some_and(|number| number.iter().all(u8::is_ascii_digit))
}

/// Returns as much of a header as can be read. RocksDB reports the errors.
fn start_of(path: &Path) -> Vec<u8> {
    let mut start = Vec::new();
    let _ =
        fs::File::open(path).and_then(|it| it.take(HEADER_BYTES as u64).read_to_end(&mut start));
    start
}

fn log(level: LogLevel, message: &str) {
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::warn!("RocksDB: {}", message.trim_end()),
        // A healthy store has these, too.
        LogLevel::Warn => tracing::debug!("RocksDB: {}", message.trim_end()),
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => {}
    }
}

#[cfg(test)]
pub(crate) mod tests;
