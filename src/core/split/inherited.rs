//! Counts writes across shards. Both children continue their parent's sequence numbers, so a plain sum of
//! their counts has the parent's writes twice.

use std::{collections::BTreeSet, ops::Range};

use super::ShardTree;
use crate::{
    codec::fields,
    id::{Actor, ShardId},
};

/// Consecutive writes of one actor in one shard.
#[derive(Clone, Debug)]
pub struct WriteRange {
    pub shard: ShardId,
    pub actor: Actor,
    /// The sequence number before the first write.
    pub after: u64,
    pub last: u64,
    /// The actor's last sequence number at the seal of each ancestor, the parent first.
    pub seals: Vec<u64>,
}

impl WriteRange {
    /// The shard's term in a sum over all shards, which divide the writes of an ancestor evenly. It is 0
    /// only for an empty range.
    pub fn share(&self, tree: ShardTree) -> u64 {
        let index = tree.position(self.shard).map_or(0, |it| u64::from(it.index));
        let shares = self.by_origin(tree).enumerate().map(|(splits, (_, writes))| {
            let (count, heirs) = (writes.end - writes.start, 1_u64 << splits);
            count / heirs + u64::from(index % heirs < count % heirs)
        });
        shares.sum::<u64>().max(u64::from(self.after < self.last))
    }

    /// The part that the shard has applied itself, then that of its parent, and so on.
    fn by_origin(&self, tree: ShardTree) -> impl Iterator<Item = (ShardId, Range<u64>)> {
        let mut end = self.last.max(self.after);
        tree.lineage(self.shard).enumerate().map(move |(splits, origin)| {
            let seal = tree.parent(origin).and(self.seals.get(splits));
            let start = seal.copied().unwrap_or(0).clamp(self.after, end);
            (origin, start..std::mem::replace(&mut end, start))
        })
    }
}

/// Writes of one namespace, from any shards of one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSet {
    parts: BTreeSet<Part>,
}

/// Parts may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    origin: (ShardId, Actor),
    after: u64,
    last: u64,
}

fields!(WriteSet { parts });
fields!(Part { origin, after, last });

impl WriteSet {
    pub fn add(&mut self, tree: ShardTree, range: &WriteRange) {
        for (shard, writes) in range.by_origin(tree).filter(|(_, it)| !it.is_empty()) {
            let origin = (shard, range.actor);
            self.parts.insert(Part { origin, after: writes.start, last: writes.end });
        }
    }

    pub fn join(&mut self, other: Self) {
        self.parts.extend(other.parts);
    }

    /// The number of distinct writes. One that has arrived only after its shard's seal counts in each child.
    pub fn count(&self) -> u64 {
        let (mut count, mut origin, mut counted) = (0_u64, None, 0);
        for part in &self.parts {
            if origin.replace(part.origin) != Some(part.origin) {
                counted = 0;
            }
            count = count.saturating_add(part.last.saturating_sub(part.after.max(counted)));
            counted = part.last.max(counted);
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RegionId;

    /// Shard 0 made 7 writes. Its children 1 and 2 made 3 and 1, and the children of shard 1 made 2 and 0.
    fn leaves(after: [u64; 3]) -> Vec<WriteRange> {
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        let leaves = [(2, 8, vec![7]), (3, 12, vec![10, 7]), (4, 10, vec![10, 7])];
        let range = |((id, last, seals), after)| WriteRange {
            shard: ShardId(id),
            actor,
            after,
            last,
            seals,
        };
        leaves.into_iter().zip(after).map(range).collect()
    }

    #[test]
    fn a_set_counts_a_write_once_if_any_shard_has_added_it() {
        for (after, expected) in [([0; 3], 13), ([5, 12, 3], 8), ([8, 9, 9], 3), ([20; 3], 0)] {
            let mut set = WriteSet::default();
            leaves(after).iter().for_each(|it| set.add(ShardTree::new(1), it));
            assert_eq!(set.count(), expected, "{after:?}");
        }
    }

    #[test]
    fn shares_add_up_and_hide_no_shard_with_writes() {
        let shares =
            |after| Vec::from_iter(leaves(after).iter().map(|it| it.share(ShardTree::new(1))));
        assert_eq!(shares([0; 3]), [4, 6, 3]);
        assert_eq!(shares([8, 12, 9]), [0, 0, 1]);
    }
}
