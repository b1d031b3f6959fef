//! Restores the lost value of a field from the ledger.

use tokio::time::Instant;
use tombolo_core::{
    HybridTime, RequestId, VersionVector,
    catalog::Namespace,
    command::{Check, Condition, Write},
    document::Edit,
    element::Element,
    ledger::LedgerEntry,
    token::SessionToken,
    typed::MutationError,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, WriteOutcome};
use tonic::Status;

use super::{mutation, refusal_status};
use crate::{
    edge::{
        convert::{encode_dot, encode_revision, timestamp},
        reason::Reason,
    },
    values::{Scope, Values, write::WriteKind},
};

/// Assigns the value of a ledger entry to its field, if `context` is that of the present document. The
/// other fields stay as they are.
pub(crate) async fn restore_field(
    values: &Values,
    (shard, namespace): (&Shard, &Namespace),
    entry: &LedgerEntry,
    (context, request): (&VersionVector, Option<RequestId>),
    deadline: Instant,
) -> Result<pb::RestoreConflictResponse, Status> {
    let (Some(Element { key, path, .. }), Some(value)) =
        (Element::from_key(&entry.key), entry.loser.content.live_at(HybridTime::ZERO))
    else {
        return Err(Reason::Internal.status("the conflict has no value of a field", &[]));
    };
    let condition = Condition::ContextCurrent(context.clone());
    let write = Write {
        request,
        checks: vec![Check { key: key.clone(), condition }],
        mutations: vec![mutation(key.clone(), Edit::assign(path, value.clone()), None)],
        ..Write::new(namespace)
    };
    let reply = values.write(shard, namespace, &write, WriteKind::Settlement, deadline).await?;
    let written = match reply.outcome {
        WriteOutcome::Written(mut results) => results.pop().ok_or_else(|| {
            Reason::RequestIdInvalid
                .status("the request id was used for a commit without writes", &[])
        })?,
        WriteOutcome::ChecksFailed(_) => {
            let text = "the document has changed since its context was read; read it again";
            return Err(Reason::ConflictMoved.status(text, &[]));
        }
        WriteOutcome::MutationRejected(rejected) => {
            return Err(match rejected.error {
                MutationError::Document(refusal) => refusal_status(refusal),
                _ => Reason::TooManyElements.status("too many fields would change", &[]),
            });
        }
    };
    let mut session = SessionToken::default();
    session.observe(namespace.id, shard.id(), &written.context);
    Ok(pb::RestoreConflictResponse {
        dot: Some(encode_dot(written.dot)),
        context: Scope::new(&values.gateway, namespace.id).encode_context(&key, &written.context),
        session_token: values.gateway.session_token(session),
        write_time: Some(timestamp(written.time)),
        hybrid_time: written.time.to_bits(),
        revision: Some(encode_revision(reply.revision)),
        review: None,
    })
}
