//! The size of a namespace in another region.

use std::sync::Arc;

use tombolo_core::Actor;
use tombolo_proto::internal::v1 as internal;
use tonic::{Request, Status};

use crate::edge::{gateway::Gateway, status::not_implemented};

pub(super) async fn serve(
    _gateway: &Arc<Gateway>,
    _caller: Actor,
    _request: Request<internal::DescribeRequest>,
) -> Result<internal::DescribeResponse, Status> {
    Err(not_implemented("Describe"))
}
