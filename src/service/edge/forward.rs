//! Requests to other nodes of this region: to the leader of a shard, or to every node.
//!
//! Not here: finding the leader, and retries (`gateway`); which requests are forwarded (`methods`).

use std::time::Duration;

use futures::future::join_all;
use tombolo_core::NodeId;
use tombolo_net::{ChannelConfig, ChannelSecurity, Channels, Ping, ping};
use tombolo_shard::{Shard, catalog::Node};
use tombolo_trace::Stage;
use tonic::{
    Request, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    metadata::{MetadataMap, MetadataValue},
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::edge::{
    access::Caller,
    gateway::{CallOptions, Gateway, RetrySafety, with_metadata},
    methods::{Audit, EveryNode, ForwardedRequest, Leader, Method},
    reason::Reason,
    trace::count_remote_wait,
};

/// Metadata of a request that must not be forwarded. If this node does not lead, it returns a
/// leader hint.
pub(crate) const NO_FORWARD: &str = "x-tombolo-no-forward";
/// Metadata of a request that concerns only the node that receives it.
pub(crate) const THIS_NODE_ONLY: &str = "x-tombolo-this-node-only";

/// Large, because a failed commit returns up to 128 values.
pub(crate) const RESPONSE_BYTES_MAX: usize = 192 << 20;
/// How long a leader has to answer the ping before a request that cannot be repeated.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// Connections to the other nodes of this region. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeChannels {
    channels: Channels,
    security: ChannelSecurity,
}

impl NodeChannels {
    pub fn new(security: ChannelSecurity) -> Self {
        Self { channels: Channels::new(ChannelConfig::default()), security }
    }

    /// The channel to `address`.
    pub(crate) fn get(&self, address: &str) -> Result<Channel, Status> {
        self.channels
            .get(address, &self.security)
            .map_err(|error| Reason::Internal.status(error.to_string(), &[]))
    }
}

/// Whether a metadata flag is set.
pub(crate) fn is_set(metadata: &MetadataMap, flag: &str) -> bool {
    metadata.get(flag).is_some_and(|value| value != "0")
}

/// Another request of the same caller.
pub(crate) fn with_caller_of<T, M>(request: &Request<T>, message: M) -> Request<M> {
    Request::from_parts(MetadataMap::new(), request.extensions().clone(), message)
}

/// Sends a request to another node.
pub(crate) async fn send<M: ForwardedRequest>(
    channel: Channel,
    request: Request<M>,
) -> Result<M::Reply, Status> {
    let mut client = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let ready = client.ready().await;
    ready.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
    let (path, codec) = (PathAndQuery::from_static(M::PATH), ProstCodec::default());
    let response = client.unary(request, path, codec).await;
    count_remote_wait(Stage::Forward, &response);
    Ok(response?.into_inner())
}

/// Whether a method reads or writes keys. Such requests are too frequent to wait for a ping.
fn is_data(path: &str) -> bool {
    Method::with_path(path).is_some_and(|method| method.audit == Audit::Data)
}

impl Gateway {
    /// Runs `local` if this node leads the shard, and otherwise sends `message` to the leader. See
    /// [`Self::on_leader`].
    pub(crate) async fn forward<M, L>(
        &self,
        shard: &Shard,
        call: &CallOptions,
        message: &M,
        local: impl FnMut() -> L,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let call = &CallOptions { retry_safety: message.retry_safety(), ..call.clone() };
        let remote = |channel: Channel, metadata| async move {
            // The request has one attempt, which must not go to a leader that has stopped.
            if call.retry_safety == RetrySafety::Unsafe
                && !is_data(M::PATH)
                && Box::pin(ping(channel.clone(), PING_TIMEOUT)).await != Ping::Answered
            {
                return Err(self.no_leader(shard));
            }
            send(channel, with_metadata(message.clone(), metadata)).await
        };
        self.on_leader(shard, call, local, remote).await
    }

    /// Sends a request to every other node of the region, unless it came from one. Returns the
    /// responses, beginning with the `local` one, and the names of the nodes that did not respond
    /// within `timeout`.
    pub(crate) async fn fan_out<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        request: &Request<M>,
        timeout: Duration,
        local: M::Reply,
    ) -> (Vec<M::Reply>, Vec<String>) {
        let (mut responses, mut unreachable) = (vec![local], Vec::new());
        if is_set(request.metadata(), THIS_NODE_ONLY) {
            return (responses, unreachable);
        }
        for (node, response) in self.call_other_nodes(request, timeout).await {
            match response {
                Some(response) => responses.push(response),
                None => unreachable.push(format!("{}-{node}", self.topology().local_name())),
            }
        }
        (responses, unreachable)
    }

    /// The response of each other node of the region, or `None` if it did not respond within
    /// `timeout`. The nodes check again what the caller may do.
    pub(crate) async fn call_other_nodes<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        request: &Request<M>,
        timeout: Duration,
    ) -> Vec<(NodeId, Option<M::Reply>)> {
        let caller = &self.access().caller(request.extensions());
        let others = self.topology().other_nodes();
        let responses = others.iter().map(|node| async move {
            let response = self.call_node(node, caller, Request::new(request.get_ref().clone()));
            (node.id, tokio::time::timeout(timeout, response).await.ok().and_then(Result::ok))
        });
        join_all(responses).await
    }

    /// Sends a request that concerns only one node to that node.
    pub(crate) async fn call_node<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        node: &Node,
        caller: &Caller,
        mut request: Request<M>,
    ) -> Result<M::Reply, Status> {
        request.metadata_mut().insert(THIS_NODE_ONLY, MetadataValue::from_static("1"));
        caller.forward_in(request.metadata_mut());
        send(self.channels().get(&node.client)?, request).await
    }
}
