//! Finds the nodes of a document that were written after a context was read, in the change log.
//!
//! A removed node whose tombstone was collected has no record, like one that never existed. Without the log,
//! a write with an older context would bring it back.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{ShardState, plan::Plan};
use crate::{
    change::Change, document::node_key, element, id::Actor, record::Delta, vector::VersionVector,
};

/// What the searches of one command may still read, because they delay all commands of the shard.
#[derive(Clone, Copy)]
pub(super) struct SearchBudget {
    events: u64,
    bytes: usize,
}

impl SearchBudget {
    /// It decides outcomes, so changing it needs a release level.
    pub(super) const FULL: Self = Self { events: 8192, bytes: 2 << 20 };
}

/// The nodes of one document with a write that a context has not seen.
pub(super) enum Unseen {
    /// The keys of their records.
    Nodes(BTreeSet<Bytes>),
    /// The log does not tell.
    Any,
}

impl Unseen {
    /// Searches the changes from `context` to the document's `last_writes`, which are the context of its
    /// root's record. Without that record, it searches to the end of the log.
    pub(super) fn find<S: ShardState>(
        plan: &mut Plan<'_, S>,
        key: &Bytes,
        last_writes: &VersionVector,
        context: &VersionVector,
    ) -> Result<Self, S::Error> {
        let last = if last_writes.is_empty() { plan.frontier() } else { last_writes }.clone();
        let events = last.iter().map(|(actor, seq)| seq.saturating_sub(context.get(actor)));
        let events = events.fold(0, u64::saturating_add);
        let Some(left) = plan.search_budget.events.checked_sub(events) else {
            return Ok(Self::Any);
        };
        plan.search_budget.events = left;
        let (prefix, root_key) = (element::prefix(key, &[]), node_key(key, &[]));
        let mut nodes = BTreeSet::new();
        for (actor, last_seq) in last.iter() {
            let mut seq = context.get(actor);
            while seq < last_seq {
                let Some(change) = read_change(plan, actor, seq + 1)? else { return Ok(Self::Any) };
                seq = change.last().seq;
                for delta in change.deltas.into_iter().filter(|it| it.key.starts_with(&prefix)) {
                    // The document may have been deleted before, by an actor that `last_writes` lacks.
                    if delta.key == root_key && creates(&delta) {
                        return Ok(Self::Any);
                    }
                    nodes.insert(delta.key);
                }
            }
        }
        Ok(Self::Nodes(nodes))
    }

    pub(super) fn includes(&self, node_key: &[u8]) -> bool {
        match self {
            Self::Nodes(nodes) => nodes.contains(node_key),
            Self::Any => true,
        }
    }
}

/// `None` if no change of the log begins there, or the budget is spent.
fn read_change<S: ShardState>(
    plan: &mut Plan<'_, S>,
    actor: Actor,
    first_seq: u64,
) -> Result<Option<Change>, S::Error> {
    if plan.search_budget.bytes == 0 {
        return Ok(None);
    }
    let Some(logged) = plan.logged(actor, first_seq)? else { return Ok(None) };
    plan.search_budget.bytes = plan.search_budget.bytes.saturating_sub(logged.len());
    Ok(Change::from_bytes(logged).ok())
}

fn creates(delta: &Delta) -> bool {
    delta.sibling.content.is_present()
        && delta.supersedes.is_empty()
        && delta.evicted.dots.is_empty()
}
