//! Regions as the catalog stores them.
//!
//! The configuration lists the initial regions of a cluster; the catalog records new regions, and
//! all membership decisions. Each region has one key. Any region may write it, so that an
//! unreachable region can be fenced. Entries are never removed, because numbers are never reused.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer},
    id::RegionId,
    members::Member,
    token::{TokenKey, encode_decision},
};

/// Prefix of the catalog keys of all regions. Its hash tag determines the shard.
const PREFIX: &str = "{catalog}/region/";
const REGION_VERSION: u8 = 2;
/// The version of store format 5, whose decisions are not authenticated.
const UNSIGNED_VERSION: u8 = 1;

/// A region, as described by the configuration, the catalog, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    pub id: RegionId,
    pub name: String,
    /// Link addresses of its nodes, `host:port`.
    pub link_addresses: Vec<String>,
    /// The latest membership decision; `None` for a configured region without one.
    pub decided: Option<Member>,
    /// That decision, authenticated with the cluster's key ([`encode_decision`]).
    pub decision: Bytes,
}

impl Region {
    /// A region without a membership decision.
    pub fn new(id: RegionId, name: String, link_addresses: Vec<String>) -> Self {
        Self { id, name, link_addresses, decided: None, decision: Bytes::new() }
    }

    /// Adds the decision that the region is `member`, authenticated with `key`.
    pub fn with_decision(self, member: Member, key: &TokenKey) -> Self {
        Self { decided: Some(member), decision: encode_decision(key, self.id, member), ..self }
    }

    pub fn member(&self) -> Member {
        self.decided.unwrap_or_default()
    }

    pub fn catalog_key(name: &str) -> Bytes {
        Bytes::from([PREFIX, name].concat())
    }

    /// The range of the catalog keys of all regions.
    pub fn catalog_keys() -> Range<Bytes> {
        Bytes::from_static(PREFIX.as_bytes())..Bytes::from_static(b"{catalog}/region0")
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.u8(REGION_VERSION);
        writer.varint(u64::from(self.id.0));
        writer.bytes(self.name.as_bytes());
        self.link_addresses.encode(&mut writer);
        self.member().encode(&mut writer);
        writer.bytes(&self.decision);
        writer.finish()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new("region", bytes);
        let is_signed = !reader.skip_if(UNSIGNED_VERSION);
        if is_signed {
            reader.version(REGION_VERSION)?;
        }
        let id = RegionId(reader.u16()?);
        let name = String::decode(&mut reader)?;
        let link_addresses = Vec::decode(&mut reader)?;
        let decided = Some(Member::decode(&mut reader)?);
        let decision = if is_signed { reader.bytes()? } else { Bytes::new() };
        reader.finish()?;
        Ok(Self { id, name, link_addresses, decided, decision })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        catalog::NEXT_ID_KEY, key_hash::shard_of_key, members::tests::any_member,
        token::decode_decision,
    };

    proptest! {
        #[test]
        fn regions_round_trip(
            id in any::<u16>(),
            name in "[a-z][a-z0-9-]{0,20}",
            links in prop::collection::vec("[a-z0-9.]{1,9}:[0-9]{1,5}", 0..4),
            member in any_member(),
        ) {
            let key = TokenKey::without_secret("test");
            let region = Region::new(RegionId(id), name, links).with_decision(member, &key);
            prop_assert_eq!(decode_decision(&key, &region.decision), Ok((region.id, member)));
            let other = TokenKey::without_secret("another cluster");
            prop_assert!(decode_decision(&other, &region.decision).is_err());
            prop_assert_eq!(Region::from_bytes(region.to_bytes()), Ok(region));
        }

        #[test]
        fn decoding_random_bytes_never_panics(
            version in UNSIGNED_VERSION..=REGION_VERSION,
            bytes in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let _ = Region::from_bytes(Bytes::from([vec![version], bytes].concat()));
        }

        #[test]
        fn regions_are_in_the_catalogs_shard(name in "[a-z][a-z0-9-]{0,20}", count in 1u16..1025) {
            let key = Region::catalog_key(&name);
            prop_assert_eq!(shard_of_key(&key, count), shard_of_key(NEXT_ID_KEY, count));
            prop_assert!(Region::catalog_keys().contains(&key));
        }
    }
}
