//! The ids of all shards that a cluster can ever have.
//!
//! With n shards at the founding, position i after g doublings has the id n(2^g − 1) + i. So the children
//! of the shard s are n + 2s and n + 2s + 1.

use std::iter::successors;

use bytes::Bytes;

use crate::{
    catalog::NEXT_ID_KEY,
    codec::{Codec, DecodeError, Reader, Writer, fields},
    element::user_key,
    id::ShardId,
    key_hash::{SHARDS_MAX, hash_of_key, shard_of_hash, shard_of_key},
    record::Rule,
};

/// All ids are below this.
pub const SHARD_IDS_MAX: u16 = 2 * SHARDS_MAX;

/// The keys of a shard: part `index` of `count` equal parts of the hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub index: u16,
    pub count: u16,
}

fields!(Position { index, count });

impl Position {
    /// Takes the user's key, not that of an element.
    pub fn contains(self, user_key: &[u8]) -> bool {
        shard_of_key(user_key, self.count).0 == self.index
    }

    /// One of its hashes.
    pub fn middle(self) -> u64 {
        let width = u64::MAX / u64::from(self.count);
        width * u64::from(self.index) + width / 2
    }
}

/// Whether the record with this key belongs to a shard. A founding shard has no position, because its log
/// has only its own keys.
pub fn owns(position: Option<Position>, rule: Rule, stored_key: &Bytes) -> bool {
    position.is_none_or(|it| it.contains(&user_key(rule, stored_key)))
}

/// The relations among shard ids. They depend only on the number of shards at the founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardTree {
    founding: u16,
}

impl ShardTree {
    /// A count outside of `1..=SHARDS_MAX` is taken as the nearest one inside.
    pub fn new(founding: u16) -> Self {
        Self { founding: founding.clamp(1, SHARDS_MAX) }
    }

    pub const fn founding(self) -> u16 {
        self.founding
    }

    /// The numbers of shards that the cluster can have, in ascending order.
    pub fn counts(self) -> impl Iterator<Item = u16> {
        successors(Some(self.founding), |count| Some(count * 2).filter(|it| *it <= SHARDS_MAX))
    }

    /// The shards of a cluster with one of these [`counts`](Self::counts), by position.
    pub fn ids_at(self, count: u16) -> impl ExactSizeIterator<Item = ShardId> {
        let first = count.saturating_sub(self.founding);
        (first..first.saturating_add(count)).map(ShardId)
    }

    /// The shard of a key in a cluster with one of these [`counts`](Self::counts).
    pub fn shard_at(self, count: u16, user_key: &[u8]) -> ShardId {
        self.shard_with(count, hash_of_key(user_key))
    }

    /// The shard of a key after all possible splits. It overlaps exactly the shards that ever have the key.
    pub fn last_shard_of(self, user_key: &[u8]) -> ShardId {
        self.shard_at(self.counts().last().unwrap_or(self.founding()), user_key)
    }

    pub(super) fn shard_with(self, count: u16, hash: u64) -> ShardId {
        ShardId(count - self.founding + shard_of_hash(hash, count).0)
    }

    /// The shard of the catalog. It keeps the system namespaces when it splits.
    pub fn catalog(self) -> ShardId {
        shard_of_key(NEXT_ID_KEY, self.founding)
    }

    /// `None` if the cluster can never have this shard.
    pub fn position(self, id: ShardId) -> Option<Position> {
        self.counts().find_map(|count| {
            let index = id.0.checked_sub(count - self.founding).filter(|it| *it < count)?;
            Some(Position { index, count })
        })
    }

    pub fn contains(self, id: ShardId, user_key: &[u8]) -> bool {
        self.position(id).is_some_and(|it| it.contains(user_key))
    }

    pub fn parent(self, id: ShardId) -> Option<ShardId> {
        id.0.checked_sub(self.founding).map(|it| ShardId(it / 2))
    }

    /// `None` if the shard cannot split any further.
    pub fn children(self, id: ShardId) -> Option<[ShardId; 2]> {
        self.position(id).filter(|it| it.count * 2 <= SHARDS_MAX)?;
        let first = self.founding + 2 * id.0;
        Some([ShardId(first), ShardId(first + 1)])
    }

    /// The shard, its parent, and so on.
    pub fn lineage(self, id: ShardId) -> impl Iterator<Item = ShardId> {
        successors(Some(id), move |it| self.parent(*it))
    }

    /// Whether `id` is `ancestor`, or one of its descendants.
    pub fn is_within(self, id: ShardId, ancestor: ShardId) -> bool {
        self.lineage(id).any(|it| it == ancestor)
    }

    /// Whether two shards have keys in common.
    pub fn overlap(self, one: ShardId, other: ShardId) -> bool {
        self.is_within(one.max(other), one.min(other))
    }
}

impl Codec for ShardTree {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        self.founding.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u16()? {
            founding @ 1..=SHARDS_MAX => Ok(Self { founding }),
            other => Err(reader.invalid(other.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_distinct_and_below_the_limit() {
        for tree in (1..=SHARDS_MAX).map(ShardTree::new) {
            let ids: Vec<_> = tree.counts().flat_map(|count| tree.ids_at(count)).collect();
            assert!(ids.iter().zip(0..).all(|(id, number)| id.0 == number));
            let last = *ids.last().unwrap();
            assert!(last.0 < SHARD_IDS_MAX);
            assert_eq!(tree.children(last), None);
            assert_eq!(tree.position(ShardId(last.0 + 1)), None);
        }
    }

    #[test]
    fn a_key_goes_to_a_child_of_its_shard() {
        for tree in [1, 3, 16, 100].map(ShardTree::new) {
            for key in (0..200_u32).map(u32::to_le_bytes) {
                let path: Vec<_> = tree.counts().map(|count| tree.shard_at(count, &key)).collect();
                for pair in path.windows(2) {
                    let children = tree.children(pair[0]).unwrap();
                    assert_eq!(tree.parent(pair[1]), Some(pair[0]));
                    assert_eq!(
                        children.map(|it| tree.contains(it, &key)),
                        children.map(|it| it == pair[1])
                    );
                    assert!(
                        tree.overlap(path[0], pair[1]) && !tree.overlap(children[0], children[1])
                    );
                }
            }
        }
    }
}
