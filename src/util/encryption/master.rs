//! The keys that the operator gives a node.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use tombolo_text::ReadError;
use zeroize::Zeroizing;

use crate::{
    KeyError, RecordCipher,
    cipher::{KEY_BYTES, Secret, random_secret},
};

/// The public name of a master key: the start of its SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MasterKeyId(pub(crate) [u8; 8]);

impl fmt::Display for MasterKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

#[derive(Clone)]
pub(crate) struct MasterKey(Secret);

impl MasterKey {
    pub(crate) fn id(&self) -> MasterKeyId {
        let hash = digest(&SHA256, &*self.0);
        MasterKeyId(std::array::from_fn(|index| hash.as_ref()[index]))
    }

    pub(crate) fn cipher(&self) -> RecordCipher {
        RecordCipher::new(&self.0)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Secret::new).map(Self)
    }

    fn from_text(text: &str) -> Option<Self> {
        let standard = Zeroizing::new(text.replace('-', "+").replace('_', "/"));
        let from_base64 = || STANDARD_NO_PAD.decode(standard.trim_end_matches('='));
        // Part of a hexadecimal key, in a file that is being written, could pass for base64.
        let is_hex = text.bytes().all(|it| it.is_ascii_hexdigit());
        let bytes = if is_hex { hex::decode(text).ok() } else { from_base64().ok() };
        Self::from_bytes(&Zeroizing::new(bytes?))
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterKey({})", self.id())
    }
}

/// The current master key, and during a rotation the previous ones.
#[derive(Clone, Debug)]
pub struct MasterKeys {
    /// Not empty. The current key is the first.
    keys: Vec<MasterKey>,
    pub(crate) origin: String,
}

impl MasterKeys {
    /// Returns a new key as a line for a key file.
    pub fn generate_line() -> String {
        hex::encode(random_secret()) + "\n"
    }

    /// Reads one key per line in hexadecimal or base64, with `#` for comments, or one key as 32 raw
    /// bytes. `origin` follows "the key in" in messages.
    ///
    /// # Errors
    /// If there is no key, or anything else.
    pub fn parse(content: &[u8], origin: &str) -> Result<Self, KeyError> {
        let origin = origin.to_owned();
        match parse_keys(content) {
            Ok(keys) => Ok(Self { keys, origin }),
            Err(detail) => Err(KeyError::Invalid { origin, detail }),
        }
    }

    /// Decodes a key file. Keys are ASCII, so comments may be in any legacy encoding.
    ///
    /// # Errors
    /// If it is not text.
    pub fn text_of(content: &[u8]) -> Result<String, ReadError> {
        let lossy = |_| tombolo_text::decode(String::from_utf8_lossy(content).as_bytes());
        tombolo_text::decode(content).or_else(lossy)
    }

    /// The current key is the first.
    pub fn ids(&self) -> Vec<MasterKeyId> {
        self.keys.iter().map(MasterKey::id).collect()
    }

    pub(crate) fn current(&self) -> &MasterKey {
        &self.keys[0]
    }

    pub(crate) fn get(&self, id: MasterKeyId) -> Option<&MasterKey> {
        self.keys.iter().find(|it| it.id() == id)
    }
}

fn parse_keys(content: &[u8]) -> Result<Vec<MasterKey>, String> {
    let text = tombolo_text::decode(content).map(Zeroizing::new);
    // A password of the same length is not a key.
    let is_text = str::from_utf8(content).is_ok() || text.as_ref().is_ok_and(|it| it.is_ascii());
    if let Some(key) = MasterKey::from_bytes(content).filter(|_| !is_text) {
        return Ok(vec![key]);
    }
    let text = Zeroizing::new(MasterKeys::text_of(content).map_err(|error| error.to_string())?);
    let mut keys = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let line = line.split_once('#').map_or(line, |(before, _)| before);
        // Concatenated files have a byte order mark in the middle, and JSON output has quotes.
        let line = line.trim_matches(|it: char| it.is_whitespace() || "\u{feff}\"'".contains(it));
        if !line.is_empty() {
            keys.push(MasterKey::from_text(line).ok_or_else(|| {
                format!("line {number} is not a key of {KEY_BYTES} bytes in hexadecimal or base64")
            })?);
        }
    }
    if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(keys) }
}
