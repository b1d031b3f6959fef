//! The entry of a deleted namespace. While it exists, the regions publish their proofs of erasure.
//!
//! It erases nothing by itself, and versions that do not know these keys ignore them.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, fields},
    hlc::HybridTime,
    id::NamespaceId,
};

const VERSION: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    pub namespace: NamespaceId,
    pub name: String,
    pub time: HybridTime,
}

fields!(Deletion { namespace, name, time });

impl Deletion {
    pub fn catalog_key(&self) -> Bytes {
        Self::catalog_key_of(self.namespace)
    }

    pub fn catalog_key_of(namespace: NamespaceId) -> Bytes {
        format!("{{catalog}}/deleted/{:010}", namespace.0).into()
    }

    /// The namespace in the key of an entry.
    pub fn namespace_in(key: &[u8]) -> Option<NamespaceId> {
        let digits = key.strip_prefix(&Self::catalog_keys().start[..])?;
        std::str::from_utf8(digits).ok()?.parse().ok().map(NamespaceId)
    }

    /// The range of the catalog keys of all entries.
    pub fn catalog_keys() -> Range<Bytes> {
        Bytes::from_static(b"{catalog}/deleted/")..Bytes::from_static(b"{catalog}/deleted0")
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::versioned(VERSION, self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("deleted namespace", VERSION, bytes, Self::decode)
    }
}
