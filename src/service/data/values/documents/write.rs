//! Proposes writes of documents, after checking their results against the namespace's schema.
//!
//! The result of a patch depends on the stored document, and the state machine runs no schema. So the
//! leader checks the result for the document that it has, and the patch takes effect only if that is
//! unchanged ([`Edit::basis`]). Otherwise the leader starts again.

use std::collections::{BTreeMap, btree_map::Entry};

use bytes::Bytes;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};
use tombolo_core::{
    command::Write,
    document::{Document, Edit, Mode, Refusal},
    key::BATCH_OPERATIONS_MAX,
    typed::{Action, Mutation, MutationError},
};
use tombolo_edge::reason::Reason;
use tombolo_shard::{Shard, WriteOutcome, WriteReply};
use tonic::Status;

use super::{read_nodes, refusal_status};
use crate::values::{Values, schema::InForce};

/// Maximum size of the documents and patches of one write, where each field has its whole path.
const EDITS_BYTES_MAX: usize = 8 << 20;
const LOCKS: usize = 1024;
/// How often a patch is checked again because its document has changed.
pub(in crate::values) const ATTEMPTS_MAX: usize = 64;

/// Lets checked patches of one key wait for each other, so that they do not all start again.
#[derive(Debug)]
pub(crate) struct PatchLocks(Vec<Mutex<()>>);

impl Default for PatchLocks {
    fn default() -> Self {
        Self((0..LOCKS).map(|_| Mutex::new(())).collect())
    }
}

impl PatchLocks {
    fn of(&self, key: &[u8]) -> &Mutex<()> {
        &self.0[crc32fast::hash(key) as usize % LOCKS]
    }
}

fn edit_of(mutation: &Mutation) -> Option<&Edit> {
    if let Action::Document(edit) = &mutation.action { Some(edit) } else { None }
}

/// Like [`Shard::write`], in a namespace of the rule `json`.
pub(in crate::values) async fn write_documents(
    values: &Values,
    shard: &Shard,
    schema: Option<InForce>,
    write: &Write,
    deadline: Instant,
) -> Result<WriteReply, Status> {
    let to_status = |error| values.gateway.status(error);
    check_size(write)?;
    let write = &restating(write);
    if schema.is_none() {
        return shard.write(write, deadline).await.map_err(to_status);
    }
    let is_patch = |it: &&Mutation| edit_of(it).is_some_and(|edit| edit.mode != Mode::Put);
    let turn = match write.mutations.iter().find(is_patch) {
        Some(patch) => {
            let lock = timeout_at(deadline, values.patch_locks.of(&patch.key).lock()).await;
            Some(lock.map_err(|_| refusal_status(Refusal::Stale))?)
        }
        None => None,
    };
    // After a wait, another schema may be in force.
    let mut known = schema.filter(|_| turn.is_none());
    for _ in 0..ATTEMPTS_MAX {
        let checked = checked(values, shard, known.take(), write, deadline).await?;
        let reply = shard.write(&checked, deadline).await.map_err(to_status)?;
        let stale = MutationError::Document(Refusal::Stale);
        if !matches!(&reply.outcome, WriteOutcome::MutationRejected(it) if it.error == stale) {
            return Ok(reply);
        }
    }
    Err(refusal_status(Refusal::Stale))
}

/// The same checks for a part of a commit. Returns the part to propose.
pub(in crate::values) async fn admit_documents(
    values: &Values,
    shard: &Shard,
    schema: Option<InForce>,
    write: &Write,
    deadline: Instant,
) -> Result<Write, Status> {
    check_size(write)?;
    let write = restating(write);
    if schema.is_none() {
        Ok(write)
    } else {
        checked(values, shard, schema, &write, deadline).await
    }
}

/// Like [`check`], with the schema that is `known` or else in force. A repeated request passes.
async fn checked(
    values: &Values,
    shard: &Shard,
    known: Option<InForce>,
    write: &Write,
    deadline: Instant,
) -> Result<Write, Status> {
    let current = || values.schema_of(shard.policy(write.namespace).as_deref());
    if let Ok(checked) =
        check(values, shard, known.or_else(current).as_ref(), write, deadline).await
    {
        return Ok(checked);
    }
    // This replica may lack the document's last write.
    values.gateway.read_latest(shard, write.namespace, deadline).await?;
    let keys = Vec::from_iter(write.written_keys().cloned());
    let finished =
        shard.commits().wait_for_writers((write.namespace, write.rule), &keys, deadline).await;
    finished.map_err(|error| values.gateway.status(error))?;
    match check(values, shard, current().as_ref(), write, deadline).await {
        Err(_) if !values.may_refuse(shard, write, deadline).await? => Ok(write.clone()),
        checked => checked,
    }
}

/// The write with edits that [restate](Edit::restates) their fields.
fn restating(write: &Write) -> Write {
    let mut write = write.clone();
    for mutation in &mut write.mutations {
        if let Action::Document(edit) = &mut mutation.action {
            edit.restates = true;
        }
    }
    write
}

fn check_size(write: &Write) -> Result<(), Status> {
    let too_large = |text: String, name, max: usize| {
        Err(Reason::BatchTooLarge.status(text, &[(name, max.to_string())]))
    };
    // The state machine reads the whole document for each, however small it is.
    let count = write.mutations.len();
    if BATCH_OPERATIONS_MAX < count {
        let text = format!(
            "the request has {count} operations on documents; the limit is {BATCH_OPERATIONS_MAX}"
        );
        return too_large(text, "max", BATCH_OPERATIONS_MAX);
    }
    let edits = write.mutations.iter().filter_map(edit_of);
    if EDITS_BYTES_MAX < edits.map(|it| it.document.bytes()).sum::<usize>() {
        let text = format!("the fields of the documents exceed {EDITS_BYTES_MAX} bytes");
        return too_large(text, "max_bytes", EDITS_BYTES_MAX);
    }
    Ok(())
}

/// Checks the documents that a write leaves. Returns the write with the bases of its patches.
async fn check(
    values: &Values,
    shard: &Shard,
    schema: Option<&InForce>,
    write: &Write,
    deadline: Instant,
) -> Result<Write, Status> {
    let mut checked = write.clone();
    let mut results: BTreeMap<Bytes, Document> = BTreeMap::new();
    for Mutation { key, action, .. } in &mut checked.mutations {
        let Action::Document(edit) = action else {
            results.insert(key.clone(), Document::default());
            continue;
        };
        let result = match results.entry(key.clone()) {
            Entry::Vacant(entry) if edit.mode != Mode::Put => {
                let read = read_nodes(shard, write.namespace, vec![key.clone()]).await;
                let (mut stored, frontier) = read.map_err(|error| values.gateway.status(error))?;
                let stored = stored.pop().unwrap_or_default();
                edit.basis = Some(stored.context(&frontier));
                entry.insert(stored.document().clone())
            }
            entry => entry.or_default(),
        };
        *result = edit.apply(result);
    }
    let present = results.iter().filter(|(_, result)| !result.is_absent());
    let texts: Vec<_> = present.map(|(key, result)| (key, result.to_text())).collect();
    let documents: Vec<_> = texts.iter().map(|(key, text)| (Some(*key), text)).collect();
    if let Some(schema) = schema {
        values.check_values(schema, &documents, deadline).await?;
    }
    Ok(checked)
}
