//! `HolderService`, on the link port.

mod execute;

use std::sync::Arc;

use tombolo_core::{Actor, NodeId};
use tombolo_data::values::Values;
use tombolo_edge::{reason::Reason, wrong_port::WrongPort};
use tombolo_peers::regions::{
    commits, cut, describe, fencing, handover, home, horizon, lease, marks, rights, sealing,
};
use tombolo_proto::internal::v1::{
    self as internal,
    holder_service_server::{HolderService, HolderServiceServer},
};
use tombolo_replication::{admit_call, caller_of, is_from_region, with_leader_hint};
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt as _;

/// Implements `HolderService`.
pub struct HolderApi {
    values: Arc<Values>,
    wrong_port: WrongPort,
}

impl HolderApi {
    /// The tonic service. Its largest requests are forwarded ones of clients.
    pub fn service(
        values: Arc<Values>,
        wrong_port: WrongPort,
        message_bytes_max: usize,
    ) -> HolderServiceServer<Self> {
        let api = Self { values, wrong_port };
        HolderServiceServer::new(api).max_decoding_message_size(2 * message_bytes_max)
    }

    /// Returns the calling region, if this one serves it.
    fn admit<T>(&self, request: Request<T>) -> Result<(Actor, Request<T>), Status> {
        let (metadata, extensions, message) = request.into_parts();
        if !is_from_region(&metadata) {
            return Err(self.wrong_port.status());
        }
        let head = Request::from_parts(metadata, extensions, ());
        let caller =
            admit_call(self.values.gateway().shards(), &head).map_err(|it| match it.code() {
                // With a reason, the caller knows that nothing ran, and tries the next node.
                Code::Unavailable => Reason::NoLeader.status(it.message(), &[]),
                _ => it,
            })?;
        Ok((caller, head.map(|()| message)))
    }

    /// `NOT_LEADER` names the leader's client address, and other regions need its link address.
    fn respond<T>(&self, result: Result<T, Status>) -> Result<Response<T>, Status> {
        result.map(Response::new).map_err(|status| {
            let info = status.get_details_error_info();
            let leader = info.and_then(|it| it.metadata.get("leader_node_id")?.parse().ok());
            with_leader_hint(status, self.values.gateway().topology(), leader.map(NodeId))
        })
    }

    /// `TryAttachment`. Chosen schemas could reveal values bit by bit, so only the region that decides
    /// on the holders may ask.
    async fn serve_trial(
        &self,
        caller: Actor,
        request: Request<internal::TryAttachmentRequest>,
    ) -> Result<internal::TryAttachmentResponse, Status> {
        let gateway = self.values.gateway();
        let topology = gateway.topology();
        if caller.region != topology.catalog_home() || !topology.is_home_authenticated() {
            let home = topology.region_name(topology.catalog_home());
            let text = format!("only the catalog's home `{home}` can ask for a trial");
            return Err(Reason::NotCatalogHome.status(text, &[("home", home)]));
        }
        self.values.try_attachment(request.get_ref(), gateway.call_options(&request).deadline).await
    }
}

#[tombolo_proto::handlers]
impl HolderService for HolderApi {
    async fn forward_write(
        &self,
        request: Request<internal::ForwardWriteRequest>,
    ) -> Result<Response<internal::ForwardWriteResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(execute::serve_write(&self.values, caller, request).await)
    }

    async fn read_frontier(
        &self,
        request: Request<internal::ReadFrontierRequest>,
    ) -> Result<Response<internal::ReadFrontierResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(home::serve_frontier(self.values.regions(), caller, request).await)
    }

    async fn confirm(
        &self,
        request: Request<internal::ConfirmRequest>,
    ) -> Result<Response<internal::ConfirmResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(lease::serve(self.values.gateway(), caller, request).await)
    }

    async fn raise_fencing_counter(
        &self,
        request: Request<internal::RaiseFencingCounterRequest>,
    ) -> Result<Response<internal::RaiseFencingCounterResponse>, Status> {
        let (_, request) = self.admit(request)?;
        self.respond(fencing::serve(self.values.gateway(), request).await)
    }

    async fn request_rights(
        &self,
        request: Request<internal::RequestRightsRequest>,
    ) -> Result<Response<internal::RequestRightsResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(rights::serve(self.values.regions(), caller, request).await)
    }

    async fn try_attachment(
        &self,
        request: Request<internal::TryAttachmentRequest>,
    ) -> Result<Response<internal::TryAttachmentResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(self.serve_trial(caller, request).await)
    }

    async fn get_sealing_key(
        &self,
        request: Request<internal::GetSealingKeyRequest>,
    ) -> Result<Response<internal::GetSealingKeyResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(sealing::serve(self.values.gateway(), caller, request).await)
    }

    async fn list_marks(
        &self,
        request: Request<internal::ListMarksRequest>,
    ) -> Result<Response<internal::ListMarksResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(marks::serve(self.values.gateway(), caller, request.into_inner()).await)
    }

    async fn read_finished(
        &self,
        request: Request<internal::ReadFinishedRequest>,
    ) -> Result<Response<internal::ReadFinishedResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(commits::serve(self.values.gateway(), caller, request).await)
    }

    async fn read_cut(
        &self,
        request: Request<internal::ReadCutRequest>,
    ) -> Result<Response<internal::ReadCutResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(cut::serve(self.values.gateway(), caller, request).await)
    }

    async fn read_mark(
        &self,
        request: Request<internal::ReadMarkRequest>,
    ) -> Result<Response<internal::ReadMarkResponse>, Status> {
        let (caller, request) = self.admit(request)?;
        self.respond(horizon::serve(self.values.regions(), caller, request).await)
    }

    async fn hand_over(
        &self,
        request: Request<internal::HandOverRequest>,
    ) -> Result<Response<internal::HandOverResponse>, Status> {
        let gateway = self.values.gateway();
        let (metadata, extensions, message) = request.into_parts();
        let head = Request::from_parts(metadata, extensions, ());
        caller_of(gateway.shards(), &head)?;
        let may_pause = admit_call(gateway.shards(), &head).is_ok();
        self.respond(handover::serve(gateway, may_pause, head.map(|()| message)).await)
    }

    async fn describe(
        &self,
        mut request: Request<internal::DescribeRequest>,
    ) -> Result<Response<internal::DescribeResponse>, Status> {
        let gateway = self.values.gateway();
        if request.get_ref().asks_membership {
            // As in the handshake of a link, a region tells its membership in any state.
            caller_of(gateway.shards(), &request)?;
        } else {
            request = self.admit(request)?.1;
        }
        let deadline = gateway.call_options(&request).deadline;
        self.respond(describe::answer(self.values.regions(), request.into_inner(), deadline).await)
    }
}
