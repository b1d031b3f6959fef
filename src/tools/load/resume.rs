//! The resume file: how many leading records are loaded, and a digest of them.
//!
//! The digest covers the records, not the bytes of the input. So it also notices other options, works
//! for pipes, and allows any correction after the loaded part.

use crate::Error;
use crate::lines::{Expiry, Record};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::time::SystemTime;
use tombolo_files::Access;
use tombolo_text::{SMALL_FILE_BYTES_MAX, printable, read_text};

/// The content of the resume file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct SavedProgress {
    /// Number of leading records that are acknowledged.
    pub records: u64,
    pub namespace: String,
    /// Their [`Digest`].
    pub digest: String,
}

impl SavedProgress {
    /// `None` if there is no file.
    ///
    /// # Errors
    /// If the file cannot be read, or belongs to another namespace.
    pub fn read(path: &Path, namespace: &str) -> Result<Option<Self>, Error> {
        let failed = |problem: String| printable(&format!("{}: {problem}", path.display())).into();
        let text = match read_text(path, SMALL_FILE_BYTES_MAX) {
            Ok(text) => text,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(Error::Other(failed(error.to_string()))),
        };
        let saved: Self = serde_json::from_str(&text).map_err(|error| {
            Error::Other(failed(format!("{error}; delete this file to load all records again")))
        })?;
        if saved.namespace == namespace {
            return Ok(Some(saved));
        }
        let problem = format!("it belongs to a load into namespace `{}`", saved.namespace);
        Err(Error::Usage(failed(problem)))
    }

    pub fn save(&self, path: &Path) -> io::Result<()> {
        tombolo_files::replace(path, &serde_json::to_vec(self)?, Access::Default)
    }
}

/// A hash of a sequence of records.
#[derive(Clone, Copy, Debug, Default)]
pub struct Digest([u8; blake3::OUT_LEN]);

impl Digest {
    pub(super) fn add(&mut self, record: &Record) {
        let Record { key, value, expiry, kind, field, siblings } = record;
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        let mut add = |tag: u8, bytes: &[u8]| {
            hasher.update(&[tag]).update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        };
        let since_epoch = |time: &SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos().to_le_bytes()
        };
        add(b'k', key);
        add(b'v', value);
        match expiry {
            Some(Expiry::At(time)) => add(b'e', &since_epoch(time)),
            Some(Expiry::After(ttl)) => add(b'l', &ttl.as_nanos().to_le_bytes()),
            None => {}
        }
        kind.iter().for_each(|kind| add(b't', kind.name().as_bytes()));
        field.iter().for_each(|name| add(b'f', name.as_bytes()));
        for (value, expires_at) in siblings {
            add(b's', value);
            expires_at.iter().for_each(|time| add(b'e', &since_epoch(time)));
        }
        self.0 = hasher.finalize().into();
    }

    pub fn text(self) -> String {
        hex::encode(self.0)
    }
}
