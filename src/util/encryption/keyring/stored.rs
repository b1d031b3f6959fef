//! The files of a keyring. There are two, because one flipped bit would otherwise cost all data.
//!
//! ```text
//! "TOMBKEY" | version u8 | master key id 8 | encrypted keys | tag 16 | nonce 12 | crc32 u32
//! each key, the active one last: id u32 | created u64 | secret 32
//! ```
//!
//! The CRC tells damage from a wrong master key.

use std::{fs, io, path::Path, sync::Arc};

use tombolo_files::Access;
use zeroize::Zeroizing;

use super::{DataKey, DataKeyInfo, Keyring, Keys};
use crate::{
    KeyError, MasterKeyId, MasterKeys,
    cipher::{KEY_BYTES, Secret},
    master::MasterKey,
};

const MAGIC: &[u8] = b"TOMBKEY";
const VERSION: u8 = 1;
const ENTRY_BYTES: usize = 12 + KEY_BYTES;

/// A file whose CRC is right.
pub(super) struct StoredKeys {
    version: u8,
    pub(super) master: MasterKeyId,
    record: Vec<u8>,
}

impl StoredKeys {
    fn parse(file: &[u8]) -> Option<Self> {
        let (body, crc) = file.split_last_chunk()?;
        let (&version, rest) = body.strip_prefix(MAGIC)?.split_first()?;
        let (&master, record) = rest.split_first_chunk()?;
        let stored = Self { version, master: MasterKeyId(master), record: record.to_vec() };
        (crc32fast::hash(body).to_le_bytes() == *crc).then_some(stored)
    }

    pub(super) fn decrypt(&self, masters: &MasterKeys) -> Option<Keys> {
        let master = masters.get(self.master)?.clone();
        let entries = self.entries(&master)?;
        let mut older =
            entries.chunks(ENTRY_BYTES).map(decode_entry).collect::<Option<Vec<_>>>()?;
        Some(Keys { master, active: older.pop()?, older })
    }

    fn entries(&self, master: &MasterKey) -> Option<Zeroizing<Vec<u8>>> {
        let mut entries = Zeroizing::new(self.record.clone());
        let length = master.cipher().decrypt(&context(self.master), &mut entries).ok()?.len();
        entries.truncate(length);
        Some(entries)
    }
}

/// Returns the intact copies, the newer one first. There is none only if neither file exists.
pub(super) fn read(dir: &Path) -> Result<Vec<StoredKeys>, KeyError> {
    let (mut copies, mut failure) = (Vec::new(), None);
    for path in Keyring::FILES.map(|name| dir.join(name)) {
        match fs::read(&path).map(|file| StoredKeys::parse(&file)) {
            Ok(Some(copy)) if copy.version == VERSION => copies.push(copy),
            Ok(Some(_)) => return Err(KeyError::NewerFormat { dir: dir.to_owned() }),
            Ok(None) => failure = failure.or(Some(KeyError::LostKeyring { dir: dir.to_owned() })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => failure = Some(KeyError::Io { path, error }),
        }
    }
    failure.filter(|_| copies.is_empty()).map_or(Ok(copies), Err)
}

pub(super) fn create(dir: &Path, keys: &Keys) -> Result<(), KeyError> {
    if Keyring::exists_in(dir) {
        let path = dir.join(Keyring::FILES[0]);
        return Err(KeyError::Io { path, error: io::ErrorKind::AlreadyExists.into() });
    }
    update(dir, keys)
}

/// Replaces each copy that does not have exactly these keys.
pub(super) fn update(dir: &Path, keys: &Keys) -> Result<(), KeyError> {
    for path in Keyring::FILES.map(|name| dir.join(name)) {
        let found =
            fs::read(&path).ok().and_then(|it| StoredKeys::parse(&it)?.entries(&keys.master));
        let updated = if found == Some(encode_entries(keys)) {
            // An earlier attempt may have ended between the rename and this.
            tombolo_files::sync_dir(dir)
        } else {
            tombolo_files::replace_own(&path, &encode(keys), Access::Owner)
        };
        updated.map_err(|error| KeyError::Io { path, error })?;
    }
    Ok(())
}

fn context(master: MasterKeyId) -> Vec<u8> {
    [MAGIC, &[VERSION], &master.0].concat()
}

fn encode(keys: &Keys) -> Vec<u8> {
    let mut file = context(keys.master.id());
    keys.master.cipher().append(&mut file, &encode_entries(keys));
    file.extend(crc32fast::hash(&file).to_le_bytes());
    file
}

fn encode_entries(keys: &Keys) -> Zeroizing<Vec<u8>> {
    let mut entries = Zeroizing::new(Vec::with_capacity(keys.all().count() * ENTRY_BYTES));
    for key in keys.all() {
        entries.extend(key.info.id.to_le_bytes());
        entries.extend(key.info.created_seconds.to_le_bytes());
        entries.extend_from_slice(&*key.secret);
    }
    entries
}

fn decode_entry(entry: &[u8]) -> Option<Arc<DataKey>> {
    let (&id, rest) = entry.split_first_chunk()?;
    let (&created, secret) = rest.split_first_chunk()?;
    let info =
        DataKeyInfo { id: u32::from_le_bytes(id), created_seconds: u64::from_le_bytes(created) };
    Some(Arc::new(DataKey { info, secret: Secret::new(secret.try_into().ok()?) }))
}
