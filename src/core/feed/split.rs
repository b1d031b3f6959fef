//! The order in which a watcher passes from a shard that has split to its children.
//!
//! Consumers store keys and dots by shard, so a cursor cannot silently continue in a child. They get:
//!
//! 1. a reset of the parent;
//! 2. for each child, a reset, its snapshot and the end of that;
//! 3. the end of the parent's snapshot, which is empty. The keys that a consumer still has under the
//!    parent's id are then exactly the deleted ones.
//!
//! A child that has split follows the same rule, and so does a new snapshot, from the founding shards on.

use std::collections::BTreeSet;

use super::{Cursor, Progress};
use crate::{codec::fields, id::ShardId, split::ShardMap};

/// What a watcher keeps for one shard.
pub trait ShardCursor {
    fn at(shard: ShardId, cursor: Cursor) -> Self;
    fn shard(&self) -> ShardId;
    fn cursor(&self) -> &Cursor;
}

impl ShardCursor for (ShardId, Cursor) {
    fn at(shard: ShardId, cursor: Cursor) -> Self {
        (shard, cursor)
    }

    fn shard(&self) -> ShardId {
        self.0
    }

    fn cursor(&self) -> &Cursor {
        &self.1
    }
}

/// An event that a split causes, apart from those of the children's snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitEvent {
    ParentReset { parent: ShardId, children: [ShardId; 2] },
    ChildReset(ShardId),
    ParentDone(ShardId),
}

/// The events that a watcher has yet to receive for the splits that it has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingSplits {
    /// The children that have had no reset.
    pub children: BTreeSet<ShardId>,
    /// The parents whose snapshot has not ended.
    pub parents: BTreeSet<ShardId>,
}

fields!(PendingSplits { children, parents });

impl PendingSplits {
    /// The event to send before any shard is read. `map` is that of the serving region.
    pub fn next(&self, map: &ShardMap, cursors: &[impl ShardCursor]) -> Option<SplitEvent> {
        let tree = map.tree();
        if let Some(parent) = cursors.iter().map(ShardCursor::shard).find(|&id| map.has_split(id)) {
            return Some(SplitEvent::ParentReset { parent, children: tree.children(parent)? });
        }
        if let Some(&child) = self.children.first() {
            return Some(SplitEvent::ChildReset(child));
        }
        if self.parents.is_empty() {
            return None;
        }
        let in_snapshot = cursors.iter().filter(|it| !it.cursor().is_live());
        let unfinished: BTreeSet<_> = in_snapshot.flat_map(|it| tree.lineage(it.shard())).collect();
        // Descendants have higher ids, and end first.
        let finished = self.parents.iter().rfind(|id| !unfinished.contains(id));
        finished.copied().map(SplitEvent::ParentDone)
    }

    /// Advances past the result of [`next`](Self::next). The cursors stay in order of their shards.
    pub fn advance<C: ShardCursor>(&mut self, event: SplitEvent, cursors: &mut Vec<C>) {
        match event {
            SplitEvent::ParentReset { parent, children } => {
                let Some(at) = cursors.iter().position(|it| it.shard() == parent) else { return };
                // The snapshots wait for what the watcher has, so that no key goes back.
                let delivered = cursors.remove(at).cursor().delivered.clone();
                let start = Cursor { delivered, progress: Progress::Start };
                cursors.extend(children.map(|child| C::at(child, start.clone())));
                cursors.sort_by_key(C::shard);
                self.children.remove(&parent);
                self.children.extend(children);
                self.parents.insert(parent);
            }
            SplitEvent::ChildReset(child) => _ = self.children.remove(&child),
            SplitEvent::ParentDone(parent) => _ = self.parents.remove(&parent),
        }
    }

    /// The number of snapshots that have not ended, those of parents included.
    pub fn shards_left(&self, cursors: &[impl ShardCursor]) -> usize {
        self.parents.len() + cursors.iter().filter(|it| !it.cursor().is_live()).count()
    }
}

#[cfg(test)]
mod tests;
