//! Keeps a deletion with a context under `lww` from removing a value that the context has not seen.
//!
//! At release level 3, the state machine does that ([`tombolo_core::execute::seen`]). Below it, the
//! deletion gets a check, which replicas of all releases execute.

use tokio::time::Instant;
use tombolo_core::{
    Content, Rule,
    catalog::Namespace,
    command::{Check, Condition, Operation, Write},
    execute::seen::spared,
    level,
};
use tombolo_edge::{reason::Reason, status::quoted};
use tombolo_shard::{Shard, WriteOutcome, WriteReply};
use tonic::Status;

use super::{Values, write::WriteKind};

/// The deletions to limit. One whose client checks the context is a compare-and-set instead.
pub(super) fn deletions_of_seen(write: &Write) -> impl Iterator<Item = &Operation> {
    write.operations.iter().filter(move |operation| {
        let is_checked =
            |check: &Check| check.key == operation.key && check.condition.context().is_some();
        operation.context.is_some()
            && write.rule == Rule::Lww
            && operation.content == Content::Tombstone
            && !write.checks.iter().any(is_checked)
    })
}

/// The write with a check for each of its [`deletions_of_seen`], after those of the client.
pub(super) fn limit_deletions(write: &Write, has_level: bool) -> Write {
    let mut limited = write.clone();
    limited.checks.extend(deletions_of_seen(write).map(|deletion| Check {
        key: deletion.key.clone(),
        condition: match &deletion.context {
            Some(context) if !has_level => Condition::ContextCurrent(context.clone()),
            Some(_) | None => Condition::OnlySeen,
        },
    }));
    limited
}

impl Values {
    /// Like [`Values::write`], for a write with [`deletions_of_seen`].
    pub(super) async fn delete_seen(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        write: &Write,
        deadline: Instant,
    ) -> Result<WriteReply, Status> {
        self.gateway.routing.require_leader(shard)?;
        let topology = self.gateway.topology();
        let has_level = level::SEEN_DELETIONS <= topology.levels.of(topology.region);
        let limited = limit_deletions(write, has_level);
        shard.mark_in_place(write.namespace);
        let mut reply = self.write(shard, namespace, &limited, WriteKind::Plain, deadline).await?;

        // The client's own checks come first.
        if let WriteOutcome::ChecksFailed(failed) = &reply.outcome
            && let Some(failed) = failed.first().filter(|it| write.checks.len() <= it.check)
        {
            let result = match (&write.operations[..], &failed.actual) {
                ([deletion], Some(record)) => {
                    spared(record, deletion.context.as_ref(), self.gateway.shards().clock().now())
                }
                _ => None,
            };
            let result = result.ok_or_else(|| {
                let key = limited.checks.get(failed.check).map(|it| quoted(&it.key));
                let text = format!("key {} has changed since it was read", key.unwrap_or_default());
                Reason::ConflictMoved.status(text, &[])
            })?;
            reply.outcome = WriteOutcome::Written(vec![result]);
        }
        Ok(reply)
    }
}
