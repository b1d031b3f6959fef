//! Relates the shards in replies from before and after a split.

use tombolo_client::proto as v1;
use tombolo_core::{ShardId, split::ShardTree};

/// The parents and children among the shard numbers of a cluster.
#[derive(Clone, Copy)]
pub(super) struct Lineage(ShardTree);

impl Lineage {
    pub(super) fn of(cluster: &v1::GetClusterResponse) -> Self {
        Self(ShardTree::new(u16::try_from(cluster.founding_shard_count).unwrap_or(u16::MAX)))
    }

    pub(super) fn is_ancestor(self, ancestor: u32, shard: u32) -> bool {
        ancestor < shard && self.0.is_within(id(shard), id(ancestor))
    }

    /// The largest parts of a shard whose keys are in none of `present`.
    pub(super) fn gaps_in(self, shard: u32, present: &[u32]) -> Vec<u32> {
        if present.contains(&shard) {
            return Vec::new();
        }
        let has_parts = present.iter().any(|&it| self.is_ancestor(shard, it));
        match self.0.children(id(shard)).filter(|_| has_parts) {
            Some(children) => {
                children.iter().flat_map(|it| self.gaps_in(it.0.into(), present)).collect()
            }
            None => vec![shard],
        }
    }

    /// The same for all keys.
    pub(super) fn gaps(self, present: &[u32]) -> Vec<u32> {
        (0..self.0.founding()).flat_map(|shard| self.gaps_in(shard.into(), present)).collect()
    }
}

fn id(number: u32) -> ShardId {
    ShardId(u16::try_from(number).unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_children_of_one_shard_do_not_make_up_for_another() {
        let lineage = Lineage(ShardTree::new(3));
        assert_eq!(lineage.gaps(&[0, 1, 3, 4, 5, 6]), [2]);
        assert_eq!(lineage.gaps(&[1, 2, 4, 9]), [10]);
        assert!(lineage.gaps(&[1, 2, 4, 9, 10]).is_empty());
    }
}
