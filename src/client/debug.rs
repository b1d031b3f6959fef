//! The configuration, metrics and recent log lines of a node, for `tombolo debug zip`.

use tokio::time::{Instant, timeout_at};
use tombolo_proto::v1::{self, debug_service_client::DebugServiceClient};

use crate::admin::{Admin, call_any};
use crate::client::{deadline_error, unary_request};
use crate::error::{Error, Result};
use crate::retry::Safety;
use crate::router::Route;

impl Admin {
    /// Returns the configuration, metrics and recent log lines of any node of the region.
    ///
    /// # Errors
    /// As any read.
    pub async fn debug_info(&self) -> Result<v1::GetDebugInfoResponse> {
        let request = v1::GetDebugInfoRequest {};
        call_any!(self, Safety::Idempotent, DebugServiceClient, get_debug_info, request)
    }

    /// Like [`debug_info`](Self::debug_info), for one node of [`cluster`](Self::cluster). Makes one
    /// attempt.
    ///
    /// # Errors
    /// If that node does not respond, or refuses.
    pub async fn debug_info_of(&self, node: &v1::Node) -> Result<v1::GetDebugInfoResponse> {
        let (inner, until) = (&self.client.inner, Instant::now() + self.client.deadline(None));
        let address = tombolo_net::address_of(&node.client_address).into();
        let route = Route { node: inner.router.connection(&address)?, address, no_forward: false };
        let request = unary_request(v1::GetDebugInfoRequest {}, &route, until);
        let mut service = DebugServiceClient::new(route.node.channel.clone())
            .max_decoding_message_size(inner.config.max_reply_bytes);
        let reply = timeout_at(until, service.get_debug_info(request)).await;
        let reply = reply.map_err(|_| deadline_error(None, false))?;
        let info = reply.map_err(|status| Error::from_status(&status, false))?.into_inner();
        if info.node_id != node.node_id {
            let text = format!("node {} has responded at {}", info.node_id, route.address);
            return Err(Error::protocol(text));
        }
        Ok(info)
    }
}
