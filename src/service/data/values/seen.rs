//! Keeps a deletion with a context under `lww` from removing a value that the context has not seen.
//!
//! The deletion gets a check, which the state machine executes ([`tombolo_core::execute::seen`]).

use tokio::time::Instant;
use tombolo_core::{
    Content, Rule,
    catalog::Namespace,
    command::{Check, Condition, Operation, Write},
};
use tombolo_shard::{Shard, WriteReply};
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
pub(super) fn limit_deletions(write: &Write) -> Write {
    let mut limited = write.clone();
    limited.checks.extend(
        deletions_of_seen(write)
            .map(|deletion| Check { key: deletion.key.clone(), condition: Condition::OnlySeen }),
    );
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
        let limited = limit_deletions(write);
        shard.mark_in_place(write.namespace);
        self.write(shard, namespace, &limited, WriteKind::Plain, deadline).await
    }
}
