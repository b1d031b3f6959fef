//! Calls several nodes of this region at once, and says why a node is missing.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use tombolo_core::NodeId;
use tombolo_proto::{
    unary::{Outgoing, decode},
    v1 as pb,
};
use tombolo_shard::catalog::Node;
use tonic::{Code, Request, Status, metadata::MetadataValue};

use crate::{
    access::Caller,
    forward::{Repeatable, THIS_NODE_ONLY, is_set, send_untyped},
    memory::ReadMemory,
    methods::{EveryNode, ForwardedRequest},
    reason::Reason,
    routing::Routing,
};

/// The outcome of each node that was called.
pub type Replies<T> = BTreeMap<NodeId, Result<T, Absence>>;

/// Why a node has given no reply.
pub enum Absence {
    /// Its release lacks the method.
    TooOld,
    Late,
    /// With a reason if the node has refused, and without one if the connection has failed.
    Failed(Status),
}

/// Runs `call` for all of these nodes at once.
pub async fn call_nodes<'a, T, F: Future<Output = Result<T, Status>>>(
    nodes: &'a [Node],
    timeout: Duration,
    call: impl Fn(&'a Node) -> F,
) -> Replies<T> {
    let replies = join_all(nodes.iter().map(|node| tokio::time::timeout(timeout, call(node))));
    let outcomes = replies.await.into_iter().map(|reply| match reply {
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(Absence::TooOld),
        Ok(reply) => reply.map_err(Absence::Failed),
        Err(_) => Err(Absence::Late),
    });
    nodes.iter().map(|node| node.id).zip(outcomes).collect()
}

impl Routing {
    /// [`Self::call_other_nodes`] for a caller that needs only the responses, beginning with the `local` one,
    /// and the names of the missing nodes.
    pub async fn fan_out<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        request: &Request<M>,
        timeout: Duration,
        local: M::Reply,
    ) -> (Vec<M::Reply>, Vec<String>) {
        let others = self.call_other_nodes(request, timeout).await;
        let missing = self.missing_names(&others);
        ([local].into_iter().chain(others.into_values().flatten()).collect(), missing)
    }

    /// Sends a request to every other node of the region, unless it came from one. The nodes check again what
    /// the caller may do.
    pub async fn call_other_nodes<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        request: &Request<M>,
        timeout: Duration,
    ) -> Replies<M::Reply> {
        if is_set(request.metadata(), THIS_NODE_ONLY) {
            return Replies::new();
        }
        let caller = self.access.caller(request.extensions());
        let mut replies = Replies::new();
        for (id, reply) in self.call_others(M::PATH, request.get_ref(), caller, timeout).await {
            replies.insert(id, reply.and_then(|bytes| decode(bytes).map_err(Absence::Failed)));
        }
        replies
    }

    fn call_others<'a>(
        &'a self,
        path: &'static str,
        message: &'a dyn Repeatable,
        caller: Caller,
        timeout: Duration,
    ) -> BoxFuture<'a, Replies<Bytes>> {
        Box::pin(async move {
            let others = self.topology().other_nodes();
            call_nodes(&others, timeout, |node| {
                self.call_untyped(node, &caller, path, message.to_outgoing())
            })
            .await
        })
    }

    /// Sends a request that concerns only one node to that node.
    pub async fn call_node<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        node: &Node,
        caller: &Caller,
        message: M,
    ) -> Result<M::Reply, Status> {
        decode(self.call_untyped(node, caller, M::PATH, Outgoing::new(message)).await?)
    }

    async fn call_untyped(
        &self,
        node: &Node,
        caller: &Caller,
        path: &'static str,
        message: Outgoing,
    ) -> Result<Bytes, Status> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(THIS_NODE_ONLY, MetadataValue::from_static("1"));
        caller.forward_in(request.metadata_mut());
        send_untyped(self.channels.get(&node.client)?, path, request, ReadMemory::default()).await
    }

    /// The names of the nodes without a reply, such as `us-2`.
    pub fn missing_names<T>(&self, replies: &Replies<T>) -> Vec<String> {
        replies.iter().filter(|(_, it)| it.is_err()).map(|(&id, _)| self.node_name(id)).collect()
    }

    /// The nodes without a reply, each with its cause.
    pub fn missing_nodes<T>(&self, replies: &Replies<T>) -> Vec<pb::MissingNode> {
        let missing = replies.iter().filter_map(|(&id, it)| Some((id, it.as_ref().err()?)));
        let describe = |(id, absence): (NodeId, &Absence)| {
            let cause = match absence {
                Absence::TooOld => "runs an earlier release".to_owned(),
                Absence::Late => "did not respond in time".to_owned(),
                Absence::Failed(it) if Reason::of(it).is_none() => "is unreachable".to_owned(),
                Absence::Failed(it) => format!("refused: {}", it.message()),
            };
            let text = format!("{} {cause}", self.node_name(id));
            pb::MissingNode { node_id: id.0, too_old: matches!(absence, Absence::TooOld), text }
        };
        missing.map(describe).collect()
    }

    fn node_name(&self, node: NodeId) -> String {
        format!("{}-{node}", self.topology().local_name())
    }
}
