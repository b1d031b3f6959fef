//! Writes with `if_unchanged`. They are commits with a check, which servers of every release obey.

use crate::error::{Error, Result};
use crate::keyspace::CallOptions;
use crate::types::WriteOutcome;
use bytes::Bytes;
use tombolo_proto::v1::{self, check::Condition};

/// The commit that applies a put, deletion or mutation. Their requests have these fields in common.
macro_rules! commit_of {
    ($request:ident, $action:expr, $expiration:expr) => {
        v1::CommitRequest {
            namespace: $request.namespace,
            writes: vec![v1::Write {
                key: $request.key,
                context: $request.context,
                action: Some($action),
                expiration: $expiration,
            }],
            request_id: $request.request_id,
            ack_regions: $request.ack_regions,
            ..Default::default()
        }
    };
}
pub(crate) use commit_of;

/// Applies the only write of `commit` if its key has not changed since `context`.
pub(crate) async fn write_if_unchanged(
    call: &CallOptions,
    mut commit: v1::CommitRequest,
    context: Bytes,
) -> Result<WriteOutcome> {
    let key = commit.writes.first().map(|write| write.key.clone()).unwrap_or_default();
    let condition = Some(Condition::ContextCurrent(context));
    commit.checks.push(v1::Check { key: key.clone(), condition });
    let plan = call.write_plan(&key, commit.ack_regions);
    let v1::CommitResponse { committed, mut results, session_token, revision, .. } =
        Box::pin(call.write(plan, commit)).await?;
    if !committed {
        let text = format!("key `{}` has changed since it was read", key.escape_ascii());
        return Err(Error::refused("CONFLICT_MOVED", text));
    }
    let v1::WriteResult { context, conflict, dot, hybrid_time, write_time, .. } =
        results.pop().unwrap_or_default();
    v1::PutResponse { context, session_token, conflict, dot, write_time, hybrid_time, revision }
        .try_into()
}
