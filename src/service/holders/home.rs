//! Calls to the home of a key.

use std::sync::Arc;

use tombolo_core::Actor;
use tombolo_proto::internal::v1 as internal;
use tonic::{Request, Status};

use crate::edge::{gateway::Gateway, status::not_implemented};

pub(super) async fn serve_write(
    _gateway: &Arc<Gateway>,
    _caller: Actor,
    _request: Request<internal::ForwardWriteRequest>,
) -> Result<internal::ForwardWriteResponse, Status> {
    Err(not_implemented("ForwardWrite"))
}

pub(super) async fn serve_frontier(
    _gateway: &Arc<Gateway>,
    _caller: Actor,
    _request: Request<internal::ReadFrontierRequest>,
) -> Result<internal::ReadFrontierResponse, Status> {
    Err(not_implemented("ReadFrontier"))
}
