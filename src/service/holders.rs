//! Calls between the regions that hold a namespace: `HolderService` on the link port, and its callers.
//!
//! * `home`: forwarded writes, and the frontiers for global reads.
//! * `lease`: the confirmations under `read_only`, and automatic failover.
//! * `rights`: transfers of the rights of bounded counters.
//! * `describe`: the sizes for dry runs.
//!
//! Not here: changes and repairs (`tombolo-replication`).

mod call;
pub(crate) mod describe;
pub(crate) mod home;
pub(crate) mod lease;
pub(crate) mod rights;

use std::sync::Arc;

use tombolo_core::Actor;
use tombolo_proto::internal::v1::{
    self as internal,
    holder_service_server::{HolderService, HolderServiceServer},
};
use tombolo_replication::{admit_call, is_from_region};
use tonic::{Code, Request, Response, Status};

pub(crate) use self::call::RegionCalls;
use crate::{
    api::namespace::trials,
    edge::{gateway::Gateway, reason::Reason, wrong_port::WrongPort},
};

/// Implements `HolderService`.
pub struct HolderApi {
    gateway: Arc<Gateway>,
    wrong_port: WrongPort,
}

impl HolderApi {
    pub fn new(gateway: Arc<Gateway>, wrong_port: WrongPort) -> Self {
        Self { gateway, wrong_port }
    }

    /// The tonic service. Its largest requests are forwarded ones of clients.
    pub fn into_service(self, message_bytes_max: usize) -> HolderServiceServer<Self> {
        HolderServiceServer::new(self).max_decoding_message_size(2 * message_bytes_max)
    }

    /// Returns the calling region, if this one serves it.
    fn admit<T>(&self, request: Request<T>) -> Result<(Actor, Request<T>), Status> {
        let (metadata, extensions, message) = request.into_parts();
        if !is_from_region(&metadata) {
            return Err(self.wrong_port.status());
        }
        let head = Request::from_parts(metadata, extensions, ());
        let caller = admit_call(self.gateway.shards(), &head).map_err(|it| match it.code() {
            // With a reason, the caller knows that nothing ran, and tries the next node.
            Code::Unavailable => Reason::NoLeader.status(it.message(), &[]),
            _ => it,
        })?;
        Ok((caller, head.map(|()| message)))
    }
}

#[tonic::async_trait]
impl HolderService for HolderApi {
    async fn forward_write(
        &self,
        request: Request<internal::ForwardWriteRequest>,
    ) -> Result<Response<internal::ForwardWriteResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        home::serve_write(&self.gateway, caller, request).await.map(Response::new)
    }

    async fn read_frontier(
        &self,
        request: Request<internal::ReadFrontierRequest>,
    ) -> Result<Response<internal::ReadFrontierResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        home::serve_frontier(&self.gateway, caller, request).await.map(Response::new)
    }

    async fn confirm(
        &self,
        request: Request<internal::ConfirmRequest>,
    ) -> Result<Response<internal::ConfirmResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        lease::serve(&self.gateway, caller, request).await.map(Response::new)
    }

    async fn request_rights(
        &self,
        request: Request<internal::RequestRightsRequest>,
    ) -> Result<Response<internal::RequestRightsResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        rights::serve(&self.gateway, caller, request).await.map(Response::new)
    }

    async fn try_attachment(
        &self,
        request: Request<internal::TryAttachmentRequest>,
    ) -> Result<Response<internal::TryAttachmentResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        trials::serve(&self.gateway, caller, request).await.map(Response::new)
    }

    async fn describe(
        &self,
        request: Request<internal::DescribeRequest>,
    ) -> Result<Response<internal::DescribeResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        describe::serve(&self.gateway, caller, request).await.map(Response::new)
    }
}
