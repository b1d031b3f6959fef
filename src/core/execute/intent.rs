//! Finds the intents ([`crate::intent`]) of a write's operations and mutations.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::seen;
use crate::{
    command::{Condition, Operation, Write},
    document::{Edit, Mode, node_key},
    intent::{Intent, IntentKind, PatchIntent},
    record::{Content, Delta, Record, Rule},
    typed::{Action, Mutation},
};

fn conditions<'a>(write: &'a Write, key: &'a Bytes) -> impl Iterator<Item = &'a Condition> {
    write.checks.iter().filter(move |check| check.key == *key).map(|check| &check.condition)
}

/// For an operation that finds this record. The plan adds the numbers of the writes.
pub(super) fn of_operation(write: &Write, operation: &Operation, record: &Record) -> Intent {
    let Operation { key, content, context } = operation;
    if write.rule == Rule::Lww {
        let is_limited = *content == Content::Tombstone && seen::is_limited(write, key);
        let context = context.as_ref().filter(|_| is_limited).cloned();
        return Intent { context, ..Intent::default() };
    }
    let is_touch = content.expire().is_some()
        && record.live_at(write.time).any(|(_, data)| Some(data) == content.data())
        && conditions(write, key).any(|condition| matches!(condition, Condition::DotEquals(_)));
    let kind = if is_touch { IntentKind::Touch } else { IntentKind::Plain };
    Intent { context: context.clone(), kind, ..Intent::default() }
}

/// For a mutation that has made these writes.
pub(super) fn of_mutation(write: &Write, mutation: &Mutation, deltas: &[Delta]) -> Intent {
    let deadline = mutation.expire;
    match &mutation.action {
        Action::Add(_) => Intent { deadline, ..Intent::default() },
        Action::Document(edit) if edit.mode != Mode::Put => {
            let is_touch = deadline.is_some()
                && !edit.has_default_deadline
                && edit.document.paths().count() == 1
                && conditions(write, &mutation.key).any(|check| *check == Condition::Present);
            let kind = match is_touch {
                true => IntentKind::Touch,
                false => IntentKind::Patch(of_patch(&mutation.key, edit, deltas)),
            };
            Intent { deadline, kind, ..Intent::default() }
        }
        // The context of a document is only a condition.
        _ if write.rule == Rule::Json => Intent::default(),
        action => {
            let kind = match action {
                Action::Clear => IntentKind::Clear(mutation.path.len()),
                _ => IntentKind::Plain,
            };
            Intent { context: mutation.context.clone(), kind, ..Intent::default() }
        }
    }
}

fn of_patch(key: &Bytes, edit: &Edit, deltas: &[Delta]) -> PatchIntent {
    let removed = deltas.iter().filter(|delta| !delta.sibling.content.is_present());
    let removed = BTreeMap::from_iter(removed.map(|delta| (&delta.key, delta.sibling.dot.seq)));
    let mut patch =
        PatchIntent { has_default_deadline: edit.has_default_deadline, ..PatchIntent::default() };
    for path in edit.removed_paths() {
        match removed.get(&node_key(key, path)) {
            Some(&seq) => patch.removals.push(seq),
            None => patch.removes_absent = true,
        }
    }
    patch
}
