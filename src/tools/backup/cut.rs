//! The common cut of a backup's shards.

use tombolo_core::split::ShardTree;
use tombolo_proto::v1::ShardPin;

use crate::{ShardIndex, layout::shard_id};

/// Snapshots of all shards that tear no commit over several of them. A region without such commits needs no pins:
/// all its counts are 0.
#[derive(Clone, Debug)]
pub struct Cut {
    pub tree: ShardTree,
    pub pins: Vec<ShardPin>,
    /// The regions whose commits the pins may tear nevertheless.
    pub partial_commits_of: Vec<String>,
}

impl Cut {
    /// The pin of a shard. A child that is newer than the cut has inherited the count of its parent's pin.
    pub fn pin_of(&self, shard: u32) -> ShardPin {
        self.pins_with_keys_of(shard).next().copied().unwrap_or_default()
    }

    /// Whether a stored shard has the same commits over several shards, whenever it was read.
    pub(crate) fn includes(&self, index: &ShardIndex) -> bool {
        let is_equal = |pin: &ShardPin| {
            (pin.commit_steps, pin.received_digest()) == (index.commit_steps, index.received_digest)
        };
        if index.from_survivors {
            return false;
        }
        index.catalog_only
            || (is_equal(&self.pin_of(index.shard))
                && self.pins_with_keys_of(index.shard).all(is_equal))
    }

    fn pins_with_keys_of(&self, shard: u32) -> impl Iterator<Item = &ShardPin> {
        self.pins.iter().filter(move |it| self.tree.overlap(shard_id(it.shard), shard_id(shard)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Backup, BackupError, Begin, Recipients, Target};

    fn cut(steps: &[(u32, u64)]) -> Cut {
        let pin = |&(shard, commit_steps)| ShardPin { shard, commit_steps, ..Default::default() };
        Cut {
            tree: ShardTree::new(1),
            pins: steps.iter().map(pin).collect(),
            partial_commits_of: Vec::new(),
        }
    }

    fn index(shard: u32, commit_steps: u64) -> ShardIndex {
        ShardIndex { shard, commit_steps, ..Default::default() }
    }

    #[test]
    fn a_stored_shard_needs_the_count_of_its_ancestor_or_of_all_its_descendants() {
        let later = cut(&[(2, 7), (3, 5), (4, 5)]);
        for (shard, steps) in [(2, 7), (1, 5), (5, 7)] {
            assert!(later.includes(&index(shard, steps)), "{shard}");
        }
        for (shard, steps) in [(2, 5), (0, 5), (0, 7), (5, 8), (3, 0)] {
            assert!(!later.includes(&index(shard, steps)), "{shard}");
        }
        assert!(later.includes(&ShardIndex { catalog_only: true, ..index(0, 0) }));
        assert!(!later.includes(&ShardIndex { received_digest: 1, ..index(2, 7) }));
        assert!(!cut(&[]).includes(&ShardIndex { from_survivors: true, ..index(0, 0) }));
        assert!(cut(&[]).includes(&index(0, 0)) && !cut(&[]).includes(&index(0, 1)));
    }

    #[tokio::test]
    async fn a_backup_is_not_completed_if_another_command_has_added_a_shard_of_another_cut() {
        let (target, none) = (Target::in_memory(), Recipients::default());
        let mut backup = Backup::begin(&target, Begin::new("c", "us", 1, &none)).await.unwrap();
        backup.set_cut(cut(&[(1, 4), (2, 4)]));
        for stored in [index(1, 4), index(2, 5), ShardIndex { catalog_only: true, ..index(0, 0) }] {
            backup.finish_shard(&stored).await.unwrap();
        }
        let error = backup.finish("1").await.unwrap_err();
        assert!(matches!(error, BackupError::Mixed(_)), "{error}");
        let next = backup.begin_again().await.unwrap();
        assert!(backup.name() < next.name());
    }
}
