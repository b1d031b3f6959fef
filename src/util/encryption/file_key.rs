//! The key of one file, and the header that stores it.
//!
//! ```text
//! "TOMBENC" | version u8 | data key id u32 | encrypted file key 32 | tag 16 | nonce 12
//! ```

use std::{fmt, sync::Arc};

use zeroize::Zeroizing;

use crate::{
    Damaged, DataKeyId, Keyring, RecordCipher, StreamCipher, TRAILER_BYTES,
    cipher::{KEY_BYTES, Secret, random_secret},
    keyring::DataKey,
};

/// The size of [`FileKey::header`].
pub const HEADER_BYTES: usize = CONTEXT_BYTES + KEY_BYTES + TRAILER_BYTES;
const MAGIC: &[u8] = b"TOMBENC\x01";
const CONTEXT_BYTES: usize = MAGIC.len() + size_of::<DataKeyId>();

/// The key of one file, for one of the two ciphers.
pub struct FileKey {
    secret: Secret,
    header: Vec<u8>,
    data_key: Arc<DataKey>,
}

impl FileKey {
    /// Creates a key under the active data key. Keep it until the file has the header: the keyring does
    /// not [remove](Keyring::remove_unused) the data key while it exists.
    pub fn generate(keyring: &Keyring) -> Self {
        let (secret, data_key) = (random_secret(), keyring.active());
        let mut header = [MAGIC, &data_key.info.id.to_le_bytes()].concat();
        data_key.cipher().append(&mut header, &*secret);
        Self { secret, header, data_key }
    }

    /// Decrypts the header with which `bytes` start.
    ///
    /// # Errors
    /// If it is damaged, or its data key is unknown.
    pub fn from_header(keyring: &Keyring, bytes: &[u8]) -> Result<Self, Damaged> {
        let header = bytes.get(..HEADER_BYTES).ok_or(Damaged)?.to_vec();
        let data_key = Self::data_key_in(&header).and_then(|id| keyring.get(id)).ok_or(Damaged)?;
        let mut record = Zeroizing::new(header[CONTEXT_BYTES..].to_vec());
        let mut secret = Secret::default();
        secret.copy_from_slice(data_key.cipher().decrypt(&header[..CONTEXT_BYTES], &mut record)?);
        Ok(Self { secret, header, data_key })
    }

    /// The data key that a header names, unverified. `None` if `bytes` start with no header.
    pub fn data_key_in(bytes: &[u8]) -> Option<DataKeyId> {
        bytes.strip_prefix(MAGIC)?.first_chunk().copied().map(DataKeyId::from_le_bytes)
    }

    pub fn data_key(&self) -> DataKeyId {
        self.data_key.info.id
    }

    pub fn header(&self) -> &[u8] {
        &self.header
    }

    pub fn stream_cipher(&self) -> StreamCipher {
        StreamCipher::new(&self.secret)
    }

    pub fn record_cipher(&self) -> RecordCipher {
        RecordCipher::new(&self.secret)
    }

    /// Returns the whole of a small file: the header, and `content` as one record.
    pub fn encrypt_file(&self, content: &[u8]) -> Vec<u8> {
        let mut file = self.header.clone();
        self.record_cipher().append(&mut file, content);
        file
    }

    /// Reverses [`Self::encrypt_file`].
    ///
    /// # Errors
    /// If the file is damaged, or its data key is unknown.
    pub fn decrypt_file(keyring: &Keyring, file: &[u8]) -> Result<Vec<u8>, Damaged> {
        let key = Self::from_header(keyring, file)?;
        let mut content = file[HEADER_BYTES..].to_vec();
        let length = key.record_cipher().decrypt(&key.header, &mut content)?.len();
        content.truncate(length);
        Ok(content)
    }
}

impl fmt::Debug for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileKey").field("data_key", &self.data_key()).finish_non_exhaustive()
    }
}
