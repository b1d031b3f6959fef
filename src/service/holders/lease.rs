//! Confirmations among the holders of a namespace.

use std::sync::Arc;

use tombolo_core::Actor;
use tombolo_proto::internal::v1 as internal;
use tonic::{Request, Status};

use crate::edge::{gateway::Gateway, status::not_implemented};

pub(super) async fn serve(
    _gateway: &Arc<Gateway>,
    _caller: Actor,
    _request: Request<internal::ConfirmRequest>,
) -> Result<internal::ConfirmResponse, Status> {
    Err(not_implemented("Confirm"))
}

/// Asks the other holders for confirmations, and begins automatic failovers, until `shutdown` fires.
pub async fn keep_leases(_gateway: Arc<Gateway>, _shutdown: tokio_util::sync::CancellationToken) {}
