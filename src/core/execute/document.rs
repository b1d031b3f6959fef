//! Executes puts, patches and deletions of documents, as writes of single nodes ([`crate::document`]).
//!
//! The difference is computed here, against the state at this log position. So the writes of one region
//! are linearizable, and a repeated request is the same command however the document has changed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    ShardState,
    plan::{Plan, Replacement},
};
use crate::{
    command::{Check, Condition, WriteOutcome, WriteResult},
    document::{Document, Edit, NODES_MAX, Nodes, Refusal, hidden, is_unchanged, node_key},
    element,
    id::NamespaceId,
    ledger::Cause,
    record::{Content, Eviction, Record},
    typed::{Mutation, MutationError},
    vector::VersionVector,
};

/// Plans an edit; without one, the deletion of the document.
pub(super) fn mutate<S: ShardState>(
    plan: &mut Plan<'_, S>,
    Mutation { key, context, .. }: &Mutation,
    edit: Option<&Edit>,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let refused = |refusal| Ok(Err(MutationError::Document(refusal)));
    let context = context.as_ref();
    let prefix = element::prefix(key, &[]);
    let held = plan.elements(&prefix, element::prefix_end(&prefix), NODES_MAX)?;
    let nodes = Nodes::of(&held);
    let mut records: BTreeMap<Bytes, Record> = held.into_iter().collect();
    let mut take = |plan: &Plan<'_, S>, path: &[Bytes]| {
        let key = node_key(key, path);
        let record = records.remove(&key).map_or_else(|| plan.record(&key), Ok)?;
        Ok::<_, S::Error>((key, record))
    };
    let (root_key, root) = take(plan, &[])?;
    if edit.and_then(|it| it.basis.as_ref()).is_some_and(|basis| !is_unchanged(&root, basis)) {
        return refused(Refusal::Stale);
    }
    let before = nodes.document();
    let after = edit.map(|edit| edit.apply(before)).unwrap_or_default();
    if let Some(limit) = after.excess(key, before) {
        return refused(Refusal::Exceeds(limit));
    }
    let is_moved = |plan: &Plan<'_, S>, path: &[Bytes], key: &[u8], record: &Record| {
        let Some(context) = context.filter(|_| before.node(path) != after.node(path)) else {
            return Ok(false);
        };
        // No context has seen the earlier mutations of the same write.
        let replaced = plan.replaced_record(key)?;
        Ok::<_, S::Error>(!has_seen(context, replaced.as_ref().unwrap_or(record)))
    };
    if is_moved(plan, &[], &root_key, &root)? {
        return refused(Refusal::Moved);
    }
    let mut conflict = false;
    // Members before their object.
    for path in written_paths(before, &after, edit).into_iter().rev() {
        let (key, record) = take(plan, path)?;
        if is_moved(plan, path, &key, &record)? {
            return refused(Refusal::Moved);
        }
        conflict |= write_node(plan, key, record, after.node(path)).conflict;
    }
    let written = write_node(plan, root_key, root, after.node(&[]));
    Ok(Ok(WriteResult { conflict: conflict || written.conflict, ..written }))
}

/// Whether a write was rejected for a reason that is not the result of its request.
pub(super) fn is_stale(outcome: &WriteOutcome) -> bool {
    let stale = MutationError::Document(Refusal::Stale);
    matches!(outcome, WriteOutcome::MutationRejected(rejected) if rejected.error == stale)
}

/// Whether a context has seen the writes of a node. A node that never existed has no record.
fn has_seen(context: &VersionVector, record: &Record) -> bool {
    record.context().is_empty() || is_unchanged(record, context)
}

/// The nodes that a write assigns or removes, except for the root.
fn written_paths<'a>(
    before: &'a Document,
    after: &'a Document,
    edit: Option<&Edit>,
) -> BTreeSet<&'a [Bytes]> {
    let is_removed = |path: &&[Bytes]| !path.is_empty() && after.node(path).is_none();
    let is_assigned = |path: &&[Bytes]| {
        before.node(path) != after.node(path) || edit.is_some_and(|edit| edit.names_leaf(path))
    };
    let with_parents = |path: &'a [Bytes]| (1..=path.len()).map(move |depth| &path[..depth]);
    let assigned = after.paths().filter(is_assigned).flat_map(with_parents);
    before.paths().filter(is_removed).chain(assigned).collect()
}

/// Replaces all values of a node. Those that readers did not see are lost.
fn write_node<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: Bytes,
    record: Record,
    value: Option<&Bytes>,
) -> WriteResult {
    let lost: Vec<_> = hidden(&record).iter().map(|it| it.loser.dot).collect();
    let mut supersedes = record.superseded_by(None);
    supersedes.retain(|dot| !lost.contains(dot));
    let replacement = Replacement { supersedes, evicted: Eviction::new(lost, Cause::Rule) };
    plan.write(record, key, value.cloned().map_or(Content::Tombstone, Content::value), replacement)
}

/// Whether a check holds for a document. One dot does not identify a merged document.
pub(super) fn holds<S: ShardState>(
    state: &S,
    namespace: NamespaceId,
    Check { key, condition }: &Check,
) -> Result<bool, S::Error> {
    let root = state.record(namespace, &node_key(key, &[]))?.unwrap_or_default();
    Ok(match condition {
        Condition::Absent => root.is_dead(),
        Condition::Present => !root.is_dead(),
        Condition::ContextCurrent(context) => is_unchanged(&root, context),
        Condition::DataEquals(text) => {
            let prefix = element::prefix(key, &[]);
            let end = element::prefix_end(&prefix);
            let held = state.elements(namespace, &prefix, end.as_deref(), NODES_MAX)?;
            !held.is_empty() && Nodes::of(&held).document().to_text() == *text
        }
        Condition::DotEquals(_) => false,
        Condition::OnlySeen => true,
    })
}
