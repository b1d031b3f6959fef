//! How a watcher passes from a shard that has split to its children.
//!
//! Consumers store keys by shard, and drop them at that shard's reset. So for a new snapshot, they get:
//!
//! 1. a reset of the parent;
//! 2. for each child, a reset, its snapshot and the end of that;
//! 3. the end of the parent's snapshot, which is empty. The keys that a consumer still has under the
//!    parent's id are then exactly the deleted ones.
//!
//! A child that has split follows the same rule, and so does a first snapshot, from the founding shards on.
//!
//! A watcher that *continues* postpones this. Both children take a copy of the parent's cursor, and the parent is
//! *inherited*: the consumer may still have keys under its id. When a descendant needs a reset, the sequence begins at
//! the inherited shard.
//!
//! Invariants:
//! * No cursor below an inherited shard is at the start of a snapshot.
//! * The vectors of two children are never joined, because equal numbers mean different writes.

use std::collections::BTreeSet;

use super::{Cursor, Progress};
use crate::{
    id::ShardId,
    split::{ShardMap, ShardTree},
};

/// A token has a key for each unfinished snapshot. With more of them, it could exceed its limit.
const CONTINUED_SNAPSHOTS_MAX: usize = 128;

/// What a watcher keeps for one shard.
pub trait ShardCursor {
    fn at(shard: ShardId, cursor: Cursor) -> Self;
    fn shard(&self) -> ShardId;
    fn cursor(&self) -> &Cursor;
    fn rewind(&mut self, cursor: Cursor);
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

    fn rewind(&mut self, cursor: Cursor) {
        self.1 = cursor;
    }
}

/// A step that a split causes, apart from those of the children's snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitEvent {
    /// The only step without an event for the consumer.
    Continued {
        parent: ShardId,
        children: [ShardId; 2],
    },
    ParentReset {
        parent: ShardId,
        children: [ShardId; 2],
    },
    InheritedReset(ShardId),
    ChildReset(ShardId),
    ParentDone(ShardId),
}

/// The events that a watcher has yet to receive for the splits that it has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingSplits {
    /// The descendants that have had no reset.
    pub children: BTreeSet<ShardId>,
    /// The parents whose snapshot has not ended.
    pub parents: BTreeSet<ShardId>,
    /// The parents whose reset is postponed, without their descendants.
    pub inherited: BTreeSet<ShardId>,
}

impl PendingSplits {
    /// The step to take before any shard is read. `map` is that of the serving region.
    pub fn next(
        &self,
        map: &ShardMap,
        cursors: &[impl ShardCursor],
        continues: bool,
    ) -> Option<SplitEvent> {
        let tree = map.tree();
        if let Some(&ancestor) = self.inherited.first().filter(|_| !continues) {
            return Some(SplitEvent::InheritedReset(ancestor));
        }
        if let Some(&inner) = self.children.intersection(&self.parents).next() {
            return Some(SplitEvent::ChildReset(inner));
        }
        if let Some(split) = cursors.iter().find(|it| map.has_split(it.shard())) {
            let (parent, children) = (split.shard(), tree.children(split.shard())?);
            let keys =
                cursors.iter().filter(|it| matches!(it.cursor().progress, Progress::Before(_)));
            let can_continue = match split.cursor().progress {
                Progress::Start => false,
                Progress::Before(_) => keys.count() < CONTINUED_SNAPSHOTS_MAX,
                Progress::Live => true,
            };
            return Some(match self.inherited_above(tree, parent) {
                _ if continues && can_continue => SplitEvent::Continued { parent, children },
                Some(ancestor) => SplitEvent::InheritedReset(ancestor),
                None => SplitEvent::ParentReset { parent, children },
            });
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

    /// The ancestor at which a reset of this shard must begin, if there is one.
    pub fn inherited_above(&self, tree: ShardTree, shard: ShardId) -> Option<ShardId> {
        tree.lineage(shard).find(|id| self.inherited.contains(id))
    }

    /// Takes a step. The cursors stay in order of their shards.
    pub fn advance<C: ShardCursor>(
        &mut self,
        tree: ShardTree,
        event: SplitEvent,
        cursors: &mut Vec<C>,
    ) {
        match event {
            SplitEvent::Continued { parent, children } => {
                let Some(cursor) = divide(cursors, parent, children, Cursor::clone) else { return };
                self.parents.extend((!cursor.is_live()).then_some(parent));
                if self.inherited_above(tree, parent).is_none() {
                    self.inherited.insert(parent);
                }
            }
            SplitEvent::ParentReset { parent, children } => {
                divide(cursors, parent, children, restarted);
                self.children.remove(&parent);
                self.children.extend(children);
                self.parents.insert(parent);
            }
            SplitEvent::InheritedReset(ancestor) => {
                self.inherited.remove(&ancestor);
                for leaf in cursors.iter_mut().filter(|it| tree.is_within(it.shard(), ancestor)) {
                    for id in tree.lineage(leaf.shard()).take_while(|&id| id != ancestor) {
                        self.children.insert(id);
                        self.parents.extend(tree.parent(id));
                    }
                    leaf.rewind(restarted(leaf.cursor()));
                }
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

/// The start of a snapshot that waits for what the watcher has, so that no key goes back.
fn restarted(cursor: &Cursor) -> Cursor {
    Cursor { progress: Progress::Start, ..cursor.clone() }
}

/// Replaces the cursor of a parent by one for each child, and returns that.
fn divide<C: ShardCursor>(
    cursors: &mut Vec<C>,
    parent: ShardId,
    children: [ShardId; 2],
    derive: impl Fn(&Cursor) -> Cursor,
) -> Option<Cursor> {
    let at = cursors.iter().position(|it| it.shard() == parent)?;
    let cursor = derive(cursors.remove(at).cursor());
    cursors.extend(children.map(|child| C::at(child, cursor.clone())));
    cursors.sort_by_key(C::shard);
    Some(cursor)
}

#[cfg(test)]
mod tests;
