//! `ReloadMasterKey` and `RenewDataKeys`. Each node has its own keys, so neither needs a quorum.

use std::fmt::Debug;

use futures::future::join_all;
use tombolo_proto::v1 as pb;
use tombolo_shard::catalog::Node;
use tonic::{Code, Request, Status};

use super::chosen_nodes;
use crate::{
    edge::{
        forward::{THIS_NODE_ONLY, is_set},
        methods::{EveryNode, ForwardedRequest},
    },
    nodes::Nodes,
};

/// The keys of an encrypted data directory. Callers may drop the futures. No text contains a key.
#[tonic::async_trait]
pub trait Encryption: Debug + Send + Sync {
    /// Does not wait for the disk, and shows a change as soon as the call that made it has returned.
    fn status(&self) -> pb::NodeEncryption;

    /// Reads the key source again, and changes to its first key.
    async fn reload_master_key(&self) -> Result<(), String>;

    /// Creates a data key, and begins to rewrite the files of the older ones.
    async fn renew_data_keys(&self) -> Result<(), String>;
}

pub(crate) fn status_of(keys: Option<&dyn Encryption>) -> pb::NodeEncryption {
    keys.map(Encryption::status).unwrap_or_default()
}

/// A request that changes the keys of one node, or of all.
pub(super) trait KeyRequest: ForwardedRequest<Target = EveryNode> + Copy {
    fn node_id(self) -> u64;
    fn execute(keys: &dyn Encryption) -> impl Future<Output = Result<(), String>> + Send;
    fn results(reply: Self::Reply) -> Vec<pb::NodeKeyChange>;
}

impl KeyRequest for pb::ReloadMasterKeyRequest {
    fn node_id(self) -> u64 {
        self.node_id
    }

    async fn execute(keys: &dyn Encryption) -> Result<(), String> {
        keys.reload_master_key().await
    }

    fn results(reply: Self::Reply) -> Vec<pb::NodeKeyChange> {
        reply.nodes
    }
}

impl KeyRequest for pb::RenewDataKeysRequest {
    fn node_id(self) -> u64 {
        self.node_id
    }

    async fn execute(keys: &dyn Encryption) -> Result<(), String> {
        keys.renew_data_keys().await
    }

    fn results(reply: Self::Reply) -> Vec<pb::NodeKeyChange> {
        reply.nodes
    }
}

pub(super) async fn change_keys<M: KeyRequest>(
    nodes: &Nodes,
    keys: Option<&dyn Encryption>,
    request: &Request<M>,
) -> Result<Vec<pb::NodeKeyChange>, Status> {
    let (gateway, message) = (&**nodes.gateway(), *request.get_ref());
    let own = gateway.topology().node;
    if is_set(request.metadata(), THIS_NODE_ONLY) {
        return Ok(vec![change_here::<M>(own.0, keys).await]);
    }
    let chosen = chosen_nodes(gateway, message.node_id())?;
    let call = &gateway.call_options(request);
    // Key commands need a long deadline, which a node that hangs would use up.
    let responding = &nodes.responding_nodes().await;
    let change = |node: Node| async move {
        let id = node.id.0;
        let attempt = async {
            if node.id == own {
                change_here::<M>(id, keys).await
            } else if responding.contains_key(&node.id) {
                let reply = gateway.call_node(&node, &call.caller, Request::new(message)).await;
                result_of(id, reply.map(M::results))
            } else {
                failed(id, "it does not respond")
            }
        };
        let result = tokio::time::timeout_at(call.deadline, attempt).await;
        result.unwrap_or_else(|_| failed(id, "it did not finish in time"))
    };
    Ok(join_all(chosen.into_iter().map(change)).await)
}

async fn change_here<M: KeyRequest>(
    node_id: u64,
    keys: Option<&dyn Encryption>,
) -> pb::NodeKeyChange {
    let error = match keys {
        Some(keys) => M::execute(keys).await.err().unwrap_or_default(),
        None => String::new(),
    };
    pb::NodeKeyChange { node_id, encryption: Some(status_of(keys)), error }
}

fn result_of(node_id: u64, reply: Result<Vec<pb::NodeKeyChange>, Status>) -> pb::NodeKeyChange {
    match reply {
        Ok(results) => {
            let own = results.into_iter().find(|it| it.node_id == node_id);
            own.unwrap_or_else(|| failed(node_id, "another node has its address"))
        }
        Err(status) if status.code() == Code::Unimplemented => {
            pb::NodeKeyChange { node_id, ..Default::default() }
        }
        Err(status) if status.message().is_empty() => failed(node_id, status.code().description()),
        Err(status) => failed(node_id, status.message()),
    }
}

fn failed(node_id: u64, error: &str) -> pb::NodeKeyChange {
    pb::NodeKeyChange { node_id, encryption: None, error: error.to_owned() }
}
