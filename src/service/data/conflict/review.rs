//! `ReviewConflict`, and the filter for reviewed entries.

use tombolo_core::{access::Verb, element, ledger::ReviewOutcome};
use tombolo_edge::{gateway::CallOptions, reason::Reason};
use tombolo_proto::v1 as pb;
use tonic::Status;

use super::{ConflictApi, encode_conflict};
use crate::values::ledger::Found;

impl ConflictApi {
    pub(super) async fn review(
        &self,
        message: &pb::ReviewConflictRequest,
        call: &CallOptions,
    ) -> Result<pb::ReviewConflictResponse, Status> {
        let name = &message.namespace;
        let namespace = self.gateway.namespace_or_system(name, &[Verb::Write], call).await?;
        self.gateway.require_held_here(namespace.id, call).await?;
        let (shard, entry) = match self.values.find_conflict(&namespace, &message.id, call).await? {
            Found::Here(shard, entry) => (shard, entry),
            Found::Elsewhere(shard, key) => {
                namespace.check_key(Verb::Write, &key)?;
                return self.gateway.routing.forward_to_host(shard, call, message).await;
            }
        };
        namespace.check_key(Verb::Write, &element::user_key(namespace.rule, &entry.key))?;
        let position = entry.position(namespace.id);
        let outcome = (!message.reopen).then_some(ReviewOutcome::Kept);
        let local = || async {
            let head = self
                .values
                .mark_conflict(&shard, (namespace.id, position), outcome, call.deadline)
                .await?;
            let conflict = Some(encode_conflict(shard.topology(), &namespace, position, head));
            Ok(pb::ReviewConflictResponse { conflict })
        };
        self.gateway.routing.forward(&shard, call, message, local).await
    }
}

/// Whether the listed entries must be reviewed; `None` for all.
pub(super) fn decode_filter(filter: i32) -> Result<Option<bool>, Status> {
    match pb::ReviewFilter::try_from(filter) {
        Ok(pb::ReviewFilter::Unspecified) => Ok(None),
        Ok(pb::ReviewFilter::Unreviewed) => Ok(Some(false)),
        Ok(pb::ReviewFilter::Reviewed) => Ok(Some(true)),
        Err(_) => {
            Err(Reason::RequestInvalid.status(format!("unknown review_filter {filter}"), &[]))
        }
    }
}
