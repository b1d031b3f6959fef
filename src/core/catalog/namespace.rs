//! Namespaces as the catalog stores them.
//!
//! Each namespace has one key, and all of them are in one shard, so that a single commit with a
//! check creates a namespace. Numbers are never reused, but names may be.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer},
    hlc::HybridTime,
    id::{NamespaceId, RequestId},
    record::Rule,
};

/// Prefix of the catalog keys of all namespaces. Its hash tag determines the shard.
const PREFIX: &str = "{catalog}/namespace/";
/// The catalog key of the next number to assign.
pub const NEXT_ID_KEY: &[u8] = b"{catalog}/next-namespace";
/// The name of the namespace that always exists.
pub const DEFAULT_NAME: &str = "default";

const NAMESPACE_VERSION: u8 = 3;
/// The versions of store format 5: without a request, and the first also without a hold.
const PLAIN_VERSION: u8 = 1;
const HOLD_VERSION: u8 = 2;

/// The most namespaces that can be created beside the default one.
pub const NAMESPACES_MAX: usize = 10_000;

/// A named data set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    pub id: NamespaceId,
    pub name: String,
    pub rule: Rule,
    pub created: HybridTime,
    /// With the rule `siblings`: the time from the latest of several concurrent values until that
    /// one wins. `None` if only clients resolve conflicts.
    pub hold_ms: Option<u64>,
    /// The request that created it. A repeated request returns the same namespace.
    pub request: Option<RequestId>,
}

impl Namespace {
    /// The namespace that every cluster has from the start.
    pub fn default_namespace() -> Self {
        Self {
            id: NamespaceId::DEFAULT,
            name: DEFAULT_NAME.to_owned(),
            rule: Rule::Lww,
            created: HybridTime::ZERO,
            hold_ms: None,
            request: None,
        }
    }

    /// The catalog's own namespace.
    pub fn catalog() -> Self {
        let name = "catalog".to_owned();
        Self { id: NamespaceId::CATALOG, name, ..Self::default_namespace() }
    }

    /// The namespace of users, roles and tokens. It keeps concurrent versions, so that the more
    /// restrictive one wins ([`crate::access`]).
    pub fn access() -> Self {
        let name = "access".to_owned();
        Self { id: NamespaceId::ACCESS, name, rule: Rule::Siblings, ..Self::default_namespace() }
    }

    /// The system's own namespaces. They are not listed in the catalog, and exist only in its shard.
    pub fn system() -> [Self; 2] {
        [Self::catalog(), Self::access()]
    }

    /// The time at which the latest of several concurrent values, written at `latest`, wins.
    pub fn settles_at(&self, latest: HybridTime) -> Option<HybridTime> {
        let ms = latest.physical_ms().saturating_add(self.hold_ms?);
        Some(HybridTime::new(ms, 0).unwrap_or(HybridTime::MAX))
    }

    pub fn catalog_key(name: &str) -> Bytes {
        Bytes::from([PREFIX, name].concat())
    }

    /// The name in the catalog key of a namespace.
    pub fn name_in(key: &[u8]) -> Option<&str> {
        std::str::from_utf8(key.strip_prefix(PREFIX.as_bytes())?).ok()
    }

    /// The range of the catalog keys of all namespaces.
    pub fn catalog_keys() -> Range<Bytes> {
        Bytes::from_static(PREFIX.as_bytes())..Bytes::from_static(b"{catalog}/namespace0")
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.u8(NAMESPACE_VERSION);
        writer.varint(u64::from(self.id.0));
        writer.bytes(self.name.as_bytes());
        writer.u8(self.rule.to_byte());
        writer.fixed64(self.created.to_bits());
        self.hold_ms.encode(&mut writer);
        self.request.encode(&mut writer);
        writer.finish()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new("namespace", bytes);
        let version = reader.u8()?;
        if !(PLAIN_VERSION..=NAMESPACE_VERSION).contains(&version) {
            return Err(DecodeError::Version { what: "namespace", version });
        }
        let id = NamespaceId(reader.u32()?);
        let name = String::decode(&mut reader)?;
        let rule = reader.u8()?;
        let rule = Rule::from_byte(rule).ok_or_else(|| reader.invalid(u64::from(rule)))?;
        let created = HybridTime::from_bits(reader.fixed64()?);
        let (hold_ms, request) = match version {
            PLAIN_VERSION => (None, None),
            HOLD_VERSION => (Some(reader.varint()?), None),
            _ => Codec::decode(&mut reader)?,
        };
        reader.finish()?;
        Ok(Self { id, name, rule, created, hold_ms, request })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::key_hash::shard_of_key;

    proptest! {
        #[test]
        fn namespaces_round_trip(
            id in any::<u32>(),
            name in "[a-z][a-z0-9_-]{0,20}",
            created in any::<u64>(),
            hold_ms in any::<Option<u64>>(),
            request in any::<Option<(u64, u64)>>(),
        ) {
            let namespace = Namespace {
                id: NamespaceId(id),
                name,
                rule: Rule::Siblings,
                created: HybridTime::from_bits(created),
                hold_ms,
                request: request.map(|(client, number)| RequestId { client, number }),
            };
            prop_assert_eq!(Namespace::from_bytes(namespace.to_bytes()), Ok(namespace));
        }

        #[test]
        fn decoding_random_bytes_never_panics(
            version in PLAIN_VERSION..=NAMESPACE_VERSION,
            bytes in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let _ = Namespace::from_bytes(Bytes::from([vec![version], bytes].concat()));
        }

        #[test]
        fn all_catalog_keys_are_in_one_shard(name in "[a-z][a-z0-9_-]{0,20}", count in 1u16..1025) {
            let key = Namespace::catalog_key(&name);
            prop_assert_eq!(shard_of_key(&key, count), shard_of_key(NEXT_ID_KEY, count));
            prop_assert!(Namespace::catalog_keys().contains(&key));
        }
    }
}
