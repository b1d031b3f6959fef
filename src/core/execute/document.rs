//! Executes puts, patches, deletions and expiries of documents, as writes of single nodes
//! ([`crate::document`]).
//!
//! The difference is computed here, against the state at this log position. So the writes of one region
//! are linearizable, and a repeated request is the same command however the document has changed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    ShardState,
    plan::{Plan, Replacement},
    unseen::Unseen,
};
use crate::{
    command::{Check, Condition, Extent, WriteOutcome, WriteResult},
    document::{
        Document, Edit, Mode, NODES_MAX, Nodes, Refusal, assignment_of, has_expired, hidden,
        is_removed, is_shortened_to, is_unchanged, node_key, shown,
    },
    element,
    hlc::HybridTime,
    id::NamespaceId,
    ledger::Cause,
    record::{Content, Eviction, Record},
    typed::{Mutation, MutationError},
    vector::VersionVector,
};

/// Plans an edit; without one, the deletion of the document.
pub(super) fn mutate<S: ShardState>(
    plan: &mut Plan<'_, S>,
    Mutation { key, context, expire, .. }: &Mutation,
    edit: Option<&Edit>,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let refused = |refusal| Ok(Err(MutationError::Document(refusal)));
    let (held, now) = (records_of(plan, key)?, plan.time());
    let nodes = Nodes::of(&held).at_time(now);
    let has_removals = held.iter().any(|(_, record)| is_removed(record));
    let mut records: BTreeMap<Bytes, Record> = held.into_iter().collect();
    let mut take = |plan: &Plan<'_, S>, path: &[Bytes]| {
        let key = node_key(key, path);
        let record = records.remove(&key).map_or_else(|| plan.record(&key), Ok)?;
        Ok::<_, S::Error>((key, record))
    };
    let (root_key, root) = take(plan, &[])?;
    if edit.and_then(|it| it.basis.as_ref()).is_some_and(|basis| !is_current(&root, basis, now)) {
        return refused(Refusal::Stale);
    }
    let before = nodes.document();
    let after = edit.map(|edit| edit.apply(before)).unwrap_or_default();
    if let Some(limit) = after.excess(key, before)
        && !matches!(plan.extent(), Extent::Oversized(max) if after.fits_oversized(key, max))
    {
        return refused(Refusal::Exceeds(limit));
    }
    // No context has seen the earlier mutations of the same write.
    let replaced_root = plan.replaced_record(&root_key)?;
    let former_root = replaced_root.as_ref().unwrap_or(&root);
    let mut seen = Seen { key, context: context.as_ref(), root: former_root, unseen: None };
    let changes = |path: &[Bytes]| before.node(path) != after.node(path);
    if changes(&[]) && seen.is_moved(plan, &root_key, &root)? {
        return refused(Refusal::Moved);
    }

    let deadline = edit.and_then(|edit| edit.deadline(*expire, nodes.deadline()));
    // A region that does not know the new deadline may delete the document at the old one.
    let is_whole = edit.is_some_and(|edit| edit.restates && edit.mode == Mode::Put)
        || root.siblings().iter().any(|held| held.content.expire() != deadline);
    let written = written_paths(&nodes, &after, edit);
    let restated = after.paths().take_while(|_| is_whole || has_removals);
    for path in restated.filter(|path| !path.is_empty() && !written.contains(path)) {
        let (key, record) = take(plan, path)?;
        // A removal that no longer counts must not count again after the next merge.
        if is_whole || is_removed(&record) {
            restate(plan, key, record);
        }
    }

    let marks_removals = edit.is_some_and(|edit| edit.restates) && !before.is_absent();
    let removal = || if marks_removals { Content::Removed } else { Content::Tombstone };
    let mut conflict = false;
    // Members before their object.
    for path in written.into_iter().rev() {
        let (key, record) = take(plan, path)?;
        if changes(path) && seen.is_moved(plan, &key, &record)? {
            return refused(Refusal::Moved);
        }
        let content = after.node(path).cloned().map_or_else(removal, Content::value);
        conflict |= write_node(plan, key, record, content).conflict;
    }
    let content = match (after.node(&[]).cloned(), deadline) {
        (Some(data), Some(expire)) => {
            let is_shortened = !before.is_absent() && is_shortened_to(&root, expire);
            Content::Root { data, expire, is_shortened }
        }
        (Some(data), None) => Content::value(data),
        (None, _) => Content::Tombstone,
    };
    let written = write_node(plan, root_key, root, content);
    Ok(Ok(WriteResult { conflict: conflict || written.conflict, ..written }))
}

/// What the context of a mutation has seen of its document.
struct Seen<'a> {
    key: &'a Bytes,
    context: Option<&'a VersionVector>,
    /// As it was before the command.
    root: &'a Record,
    /// Searched when the first node needs it.
    unseen: Option<Unseen>,
}

impl Seen<'_> {
    /// Whether a node has a change that the context has not seen.
    fn is_moved<S: ShardState>(
        &mut self,
        plan: &mut Plan<'_, S>,
        node: &[u8],
        record: &Record,
    ) -> Result<bool, S::Error> {
        let Some(context) = self.context else { return Ok(false) };
        if has_expired(self.root, plan.time()) {
            return Ok(!context.is_empty());
        }
        let replaced = plan.replaced_record(node)?;
        let record = replaced.as_ref().unwrap_or(record);
        if !record.context().is_empty() {
            return Ok(!has_seen(context, record));
        }
        // An empty context has seen the node absent, as it is now.
        if context.is_empty() || !plan.features().has_whole_documents || !plan.searches_log {
            return Ok(false);
        }
        let found = match self.unseen.take() {
            Some(found) => found,
            None => Unseen::find(plan, self.key, self.root.context(), context)?,
        };
        Ok(self.unseen.insert(found).includes(node))
    }
}

/// Plans the deletion of a document if it has expired. Returns whether it has.
pub(super) fn expire<S: ShardState>(plan: &mut Plan<'_, S>, key: &Bytes) -> Result<bool, S::Error> {
    if !has_expired(&plan.record(&node_key(key, &[]))?, plan.time()) {
        return Ok(false);
    }
    // In the order of their keys, members precede their object.
    for (key, record) in records_of(plan, key)? {
        let Some(value) = record.siblings().last().map(|held| held.dot) else { continue };
        write_node(plan, key, record, Content::Expired { value, request: None });
    }
    Ok(true)
}

fn records_of<S: ShardState>(
    plan: &Plan<'_, S>,
    key: &[u8],
) -> Result<Vec<(Bytes, Record)>, S::Error> {
    let prefix = element::prefix(key, &[]);
    plan.elements(&prefix, element::prefix_end(&prefix), NODES_MAX)
}

/// Whether a write was rejected for a reason that is not the result of its request.
pub(super) fn is_stale(outcome: &WriteOutcome) -> bool {
    let stale = MutationError::Document(Refusal::Stale);
    matches!(outcome, WriteOutcome::MutationRejected(rejected) if rejected.error == stale)
}

/// Whether a read at `now` returns the document of the read that returned `context`.
pub(super) fn is_current(root: &Record, context: &VersionVector, now: HybridTime) -> bool {
    if has_expired(root, now) { context.is_empty() } else { is_unchanged(root, context) }
}

/// Whether a context has seen the changes of a node that has a record.
fn has_seen(context: &VersionVector, record: &Record) -> bool {
    let siblings = || record.siblings().iter();
    if !siblings().any(|held| held.content.is_restated()) {
        return is_unchanged(record, context);
    }
    let seen = record.superseded_by(Some(context));
    siblings().all(|held| seen.contains(&held.dot) || context.covers(assignment_of(held).1))
}

/// The nodes that a write assigns or removes, except for the root.
fn written_paths<'a>(
    nodes: &'a Nodes,
    after: &'a Document,
    edit: Option<&'a Edit>,
) -> BTreeSet<&'a [Bytes]> {
    let mut assigned = after.paths_unlike(nodes.document());
    if let Some(edit) = edit {
        let is_named = |path: &&[Bytes]| edit.names_value(path) && after.node(path).is_some();
        assigned.extend(edit.document.paths().filter(is_named));
    }
    let with_parents = |path: &'a [Bytes]| (1..=path.len()).map(move |depth| &path[..depth]);
    let gone = nodes.paths_missing_in(after).into_iter().filter(|path| !path.is_empty());
    gone.chain(assigned.into_iter().flat_map(with_parents)).collect()
}

/// Writes a copy of the value that readers see.
fn restate<S: ShardState>(plan: &mut Plan<'_, S>, key: Bytes, record: Record) {
    let Some((held, data)) = shown(&record) else { return };
    let (time, dot) = assignment_of(held);
    let content = Content::Restated { data: data.clone(), time, dot };
    write_node(plan, key, record, content);
}

/// Replaces all values of a node, except those that `content` restates. Those that readers did not see
/// are lost.
fn write_node<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: Bytes,
    record: Record,
    content: Content,
) -> WriteResult {
    let lost: Vec<_> = hidden(&record).iter().map(|it| it.loser.dot).collect();
    let is_kept = |held: &Content| content.is_restated() && matches!(held, Content::Value { .. });
    let replaced = record.siblings().iter().filter(|held| !is_kept(&held.content));
    let supersedes = replaced.map(|held| held.dot).filter(|dot| !lost.contains(dot)).collect();
    let replacement = Replacement { supersedes, evicted: Eviction::new(lost, Cause::Rule) };
    plan.write(record, key, content, replacement)
}

pub(crate) fn is_present_document(root: &Record, now: HybridTime) -> bool {
    !root.is_dead() && !has_expired(root, now)
}

/// Whether a check holds for a document. One dot does not identify a merged document.
pub(super) fn holds<S: ShardState>(
    state: &S,
    namespace: NamespaceId,
    Check { key, condition }: &Check,
    now: HybridTime,
) -> Result<bool, S::Error> {
    let root = state.record(namespace, &node_key(key, &[]))?.unwrap_or_default();
    let is_present = is_present_document(&root, now);
    Ok(match condition {
        Condition::Absent => !is_present,
        Condition::Present => is_present,
        Condition::ContextCurrent(context) | Condition::Unchanged(context, _) => {
            is_current(&root, context, now)
        }
        Condition::DataEquals(text) => {
            let prefix = element::prefix(key, &[]);
            let end = element::prefix_end(&prefix);
            let held = state.elements(namespace, &prefix, end.as_deref(), NODES_MAX)?;
            is_present && Nodes::of(&held).document().to_text() == *text
        }
        Condition::DotEquals(_) | Condition::FieldCurrent(..) | Condition::KeysAtMost(_) => false,
        Condition::OnlySeen => true,
    })
}
