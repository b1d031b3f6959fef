//! Resume tokens: a watcher's position in every shard of a namespace.
//!
//! Vectors are valid in every region, so a watcher can resume in any of them.
//!
//! A token has the first format, which lists the founding shards, until the watcher passes a split. The
//! second one adds the ids of the shards, and the pending events of splits. The third one adds the inherited shards.

use bytes::Bytes;

use super::{TokenKey, authenticate, verify};
use crate::{
    codec::{Codec, DecodeError, Reader, Writer},
    element::RECORD_KEY_BYTES_MAX,
    feed::{Cursor, PendingSplits, Progress, ShardCursor},
    id::{NamespaceId, ShardId},
    key_hash::SHARDS_MAX,
    split::{ShardMap, ShardTree},
    vector::VersionVector,
    witness::Witnesses,
};

/// Maximum length of a resume token.
pub const RESUME_TOKEN_BYTES_MAX: usize = 1 << 20;

const RESUME: u8 = 0x41;
const RESUME_AFTER_SPLIT: u8 = 0x43;
const RESUME_INHERITED: u8 = 0x44;
const START: u8 = 0;
const BEFORE: u8 = 1;
const LIVE: u8 = 2;

/// A watcher's position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumeToken {
    pub namespace: NamespaceId,
    /// The hash of the watcher's filter ([`crate::feed::Filter::fingerprint`]).
    pub filter: u64,
    /// In order of the shards.
    pub cursors: Vec<(ShardId, Cursor)>,
    pub splits: PendingSplits,
}

impl ResumeToken {
    pub fn encode(&self, key: &TokenKey) -> Bytes {
        encode_resume(key, self.namespace, self.filter, &self.cursors, &self.splits)
    }

    /// Whether its shards cover every key of a cluster once.
    pub fn fits(&self, tree: ShardTree) -> bool {
        let ids = || self.cursors.iter().map(|&(id, _)| id);
        let map = ShardMap::with_shards(tree, ids());
        let PendingSplits { children, parents, inherited } = &self.splits;
        ids().eq(map.leaves())
            && children.difference(parents).all(|&id| map.is_leaf(id))
            && parents.union(inherited).all(|&id| map.has_split(id))
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// If the token is invalid, too long, or of another cluster.
    pub fn decode(key: &TokenKey, token: &Bytes) -> Result<Self, DecodeError> {
        let later = token.first().filter(|it| [RESUME_AFTER_SPLIT, RESUME_INHERITED].contains(it));
        let (kind, has_ids) = (later.copied().unwrap_or(RESUME), later.is_some());
        let mut reader = verify(key, "resume token", token, kind, RESUME_TOKEN_BYTES_MAX, &[])?;
        let namespace = NamespaceId(reader.u32()?);
        let filter = reader.fixed64()?;
        let count = reader.count(2)?;
        if count > usize::from(SHARDS_MAX) {
            return Err(reader.invalid(count as u64));
        }
        let mut cursors = Vec::with_capacity(count);
        for number in (0..).take(count) {
            let id = if has_ids { ShardId::decode(&mut reader)? } else { ShardId(number) };
            cursors.push((id, decode_cursor(&mut reader)?));
        }
        let mut splits = PendingSplits::default();
        if has_ids {
            (splits.children, splits.parents) = Codec::decode(&mut reader)?;
        }
        if kind == RESUME_INHERITED {
            splits.inherited = Codec::decode(&mut reader)?;
        }
        if kind != kind_of(&cursors, &splits) {
            return Err(reader.invalid(kind.into()));
        }
        reader.finish()?;
        Ok(Self { namespace, filter, cursors, splits })
    }
}

/// Encodes a token with borrowed cursors.
pub fn encode_resume(
    key: &TokenKey,
    namespace: NamespaceId,
    filter: u64,
    cursors: &[impl ShardCursor],
    splits: &PendingSplits,
) -> Bytes {
    let mut writer = Writer::with_capacity(32 + cursors.len() * 32);
    let kind = kind_of(cursors, splits);
    let has_ids = kind != RESUME;
    writer.u8(kind);
    writer.varint(u64::from(namespace.0));
    writer.fixed64(filter);
    writer.count(cursors.len());
    for (id, cursor) in cursors.iter().map(|it| (it.shard(), it.cursor())) {
        if has_ids {
            id.encode(&mut writer);
        }
        cursor.witnesses.encode(&mut writer);
        match &cursor.progress {
            Progress::Start => writer.u8(START),
            Progress::Before(next) => {
                writer.u8(BEFORE);
                writer.bytes(next);
            }
            Progress::Live => writer.u8(LIVE),
        }
        cursor.delivered.encode(&mut writer);
    }
    if has_ids {
        splits.children.encode(&mut writer);
        splits.parents.encode(&mut writer);
    }
    if kind == RESUME_INHERITED {
        splits.inherited.encode(&mut writer);
    }
    authenticate(key, writer, &[])
}

/// The earliest format that can express a position.
fn kind_of(cursors: &[impl ShardCursor], splits: &PendingSplits) -> u8 {
    let is_founding = cursors.iter().zip(0..).all(|(it, number)| it.shard() == ShardId(number));
    if !splits.inherited.is_empty() {
        RESUME_INHERITED
    } else if is_founding && *splits == PendingSplits::default() {
        RESUME
    } else {
        RESUME_AFTER_SPLIT
    }
}

fn decode_cursor(reader: &mut Reader) -> Result<Cursor, DecodeError> {
    let witnesses = Witnesses::decode(reader)?;
    let progress = match reader.u8()? {
        START => Progress::Start,
        BEFORE => {
            let next = reader.bytes()?;
            // A key's successor may be one byte longer than a key.
            if next.len() > RECORD_KEY_BYTES_MAX + 1 {
                return Err(reader.invalid(next.len() as u64));
            }
            Progress::Before(next)
        }
        LIVE => Progress::Live,
        tag => return Err(reader.invalid(u64::from(tag))),
    };
    Ok(Cursor { delivered: VersionVector::decode(reader)?, witnesses, progress })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        id::RegionId,
        members::{Member, MemberState},
        token::encode_decision,
        vector::tests::any_vector,
    };

    fn prod() -> TokenKey {
        TokenKey::without_secret("prod")
    }

    fn any_cursor() -> impl Strategy<Value = Cursor> {
        let progress = prop_oneof![
            Just(Progress::Start),
            Just(Progress::Live),
            prop::collection::vec(any::<u8>(), 0..20)
                .prop_map(|key| Progress::Before(Bytes::from(key))),
        ];
        (any_vector(), any_vector(), progress).prop_map(|(delivered, packed, progress)| Cursor {
            delivered,
            witnesses: Witnesses(packed),
            progress,
        })
    }

    fn any_token() -> impl Strategy<Value = ResumeToken> {
        let cursors = prop::collection::vec(any_cursor(), 0..6);
        (any::<u32>(), any::<u64>(), cursors, 0..3_u16).prop_map(
            |(namespace, filter, cursors, first)| ResumeToken {
                namespace: NamespaceId(namespace),
                filter,
                cursors: (first..).map(ShardId).zip(cursors).collect(),
                splits: PendingSplits {
                    parents: (0..first).map(ShardId).collect(),
                    inherited: (1..first).map(ShardId).collect(),
                    ..Default::default()
                },
            },
        )
    }

    #[test]
    fn the_shortest_resume_token_is_longer_than_any_decision() {
        let (namespace, filter, cursors) = (NamespaceId(0), 0, Vec::new());
        let shortest = ResumeToken { namespace, filter, cursors, splits: PendingSplits::default() }
            .encode(&prod());
        let member = Member { incarnation: u32::MAX, state: MemberState::Removed };
        let longest = encode_decision(&prod(), RegionId(u16::MAX), member);
        assert!(longest.len() < shortest.len());
    }

    proptest! {
        #[test]
        fn resume_tokens_round_trip_only_in_their_own_cluster(token in any_token()) {
            let bytes = token.encode(&prod());
            prop_assert!(ResumeToken::decode(&TokenKey::without_secret("test"), &bytes).is_err());
            prop_assert_eq!(ResumeToken::decode(&prod(), &bytes), Ok(token));
        }

        #[test]
        fn a_flipped_bit_is_detected(
            token in any_token(), at in any::<prop::sample::Index>(), bit in 0u8..8
        ) {
            let mut bytes = token.encode(&prod()).to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(ResumeToken::decode(&prod(), &bytes.into()).is_err());
        }

        #[test]
        fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = ResumeToken::decode(&prod(), &Bytes::from(bytes.clone()));
            for kind in [RESUME, RESUME_AFTER_SPLIT, RESUME_INHERITED] {
                let mut forged = Writer::default();
                forged.u8(kind);
                forged.raw(&bytes);
                let _ = ResumeToken::decode(&prod(), &authenticate(&prod(), forged, &[]));
            }
        }
    }
}
