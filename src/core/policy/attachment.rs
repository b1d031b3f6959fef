//! Attachments: the schemas and modules that policies name by their hash.

use std::{fmt, ops::Range, str::FromStr};

use bytes::Bytes;

use crate::codec::fields;

const KEY_PREFIX: &str = "{catalog}/attachment/";

/// The BLAKE3 hash of a schema or a module, under which the catalog stores it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttachmentId {
    pub hash: Bytes,
}

impl AttachmentId {
    pub fn of(content: &[u8]) -> Self {
        Self { hash: Bytes::copy_from_slice(blake3::hash(content).as_bytes()) }
    }

    /// The key of the entry whose value is the content. The hash in a version authenticates it.
    pub fn catalog_key(&self) -> Bytes {
        format!("{KEY_PREFIX}{self}").into()
    }

    /// The range of all attachments.
    pub fn catalog_keys() -> Range<Bytes> {
        KEY_PREFIX.into().."{catalog}/attachment0".into()
    }
}

/// In hexadecimal.
impl fmt::Display for AttachmentId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.hash.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

impl FromStr for AttachmentId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let hash = blake3::Hash::from_hex(text).map_err(|_| "expected 64 hexadecimal digits")?;
        Ok(Self { hash: Bytes::copy_from_slice(hash.as_bytes()) })
    }
}

fields!(AttachmentId { hash });
