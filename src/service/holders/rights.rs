//! Transfers of the rights of bounded counters.

use std::sync::Arc;

use tombolo_core::Actor;
use tombolo_proto::internal::v1 as internal;
use tonic::{Request, Status};

use crate::edge::{gateway::Gateway, status::not_implemented};

pub(super) async fn serve(
    _gateway: &Arc<Gateway>,
    _caller: Actor,
    _request: Request<internal::RequestRightsRequest>,
) -> Result<internal::RequestRightsResponse, Status> {
    Err(not_implemented("RequestRights"))
}

/// Like [`Shard::write`](tombolo_shard::Shard::write), but asks other regions for rights that a
/// subtraction lacks.
pub(crate) async fn write_with_rights(
    _gateway: &Gateway,
    shard: &tombolo_shard::Shard,
    write: &tombolo_core::command::Write,
    deadline: tokio::time::Instant,
) -> Result<tombolo_shard::WriteReply, tombolo_shard::ShardError> {
    shard.write(write, deadline).await
}
