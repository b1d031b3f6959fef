//! `ReloadMasterKey` and `RenewDataKeys`. Each node has its own keys, so neither needs a quorum.

use std::fmt::Debug;

use tombolo_edge::{
    every_node::{Absence, call_nodes},
    forward::{THIS_NODE_ONLY, is_set},
    methods::{EveryNode, ForwardedRequest},
};
use tombolo_peers::nodes::Nodes;
use tombolo_proto::v1 as pb;
use tonic::{Request, Status};

use super::chosen_nodes;

/// The keys of an encrypted data directory. Callers may drop the futures. No text contains a key.
#[tonic::async_trait]
pub trait Encryption: Debug + Send + Sync {
    /// Does not wait for the disk, and shows a change as soon as the call that made it has returned.
    fn status(&self) -> pb::NodeEncryption;

    /// Reads the key source again, and changes to its first key.
    async fn reload_master_key(&self) -> Result<(), String>;

    /// The same, even if the source lacks the present key.
    async fn replace_master_key(&self) -> Result<(), String>;

    /// Reloads the master key, creates a data key, and begins to rewrite the files of the older ones.
    /// Creates none if the newest key is from the same renewal, other than 0, and the same master key.
    async fn renew_data_keys(&self, renewal_id: u64) -> Result<(), String>;
}

pub(crate) fn status_of(keys: Option<&dyn Encryption>) -> pb::NodeEncryption {
    keys.map(Encryption::status).unwrap_or_default()
}

#[derive(Clone, Copy)]
pub(super) enum KeyChange {
    ReloadMasterKey,
    ReplaceMasterKey,
    RenewDataKeys { renewal_id: u64 },
}

/// Changes the keys of one node, or of all if `node_id` is 0. `results` unpacks another node's reply.
pub(super) async fn change_keys<M: ForwardedRequest<Target = EveryNode> + Copy>(
    nodes: &Nodes,
    keys: Option<&dyn Encryption>,
    request: &Request<M>,
    (change, node_id): (KeyChange, u64),
    results: fn(M::Reply) -> Vec<pb::NodeKeyChange>,
) -> Result<Vec<pb::NodeKeyChange>, Status> {
    let (gateway, message) = (&**nodes.gateway(), *request.get_ref());
    let own = gateway.topology().node;
    if is_set(request.metadata(), THIS_NODE_ONLY) {
        return Ok(vec![change_here(change, own.0, keys).await]);
    }
    let chosen = chosen_nodes(gateway, node_id)?;
    let call = &gateway.call_options(request);
    // Key commands need a long deadline, which a node that hangs would use up.
    let responding = &nodes.responding_nodes().await;
    let changes = call_nodes(&chosen, call.time_left(), |node| async move {
        if node.id == own {
            Ok(vec![change_here(change, own.0, keys).await])
        } else if responding.contains_key(&node.id) {
            gateway.routing.call_node(node, &call.caller, message).await.map(results)
        } else {
            Err(Status::unavailable("it does not respond"))
        }
    });
    Ok(changes.await.into_iter().map(|(node, reply)| result_of(node.0, reply)).collect())
}

async fn change_here(
    change: KeyChange,
    node_id: u64,
    keys: Option<&dyn Encryption>,
) -> pb::NodeKeyChange {
    let changed = match (keys, change) {
        (Some(keys), KeyChange::ReloadMasterKey) => keys.reload_master_key().await,
        (Some(keys), KeyChange::ReplaceMasterKey) => keys.replace_master_key().await,
        (Some(keys), KeyChange::RenewDataKeys { renewal_id }) => {
            keys.renew_data_keys(renewal_id).await
        }
        (None, _) => Ok(()),
    };
    let error = changed.err().unwrap_or_default();
    pb::NodeKeyChange { node_id, encryption: Some(status_of(keys)), error }
}

fn result_of(node_id: u64, reply: Result<Vec<pb::NodeKeyChange>, Absence>) -> pb::NodeKeyChange {
    match reply {
        Ok(results) => {
            let own = results.into_iter().find(|it| it.node_id == node_id);
            own.unwrap_or_else(|| failed(node_id, "another node has its address"))
        }
        Err(Absence::TooOld) => pb::NodeKeyChange { node_id, ..Default::default() },
        Err(Absence::Late) => failed(node_id, "it did not finish in time"),
        Err(Absence::Failed(status)) => match status.message() {
            "" => failed(node_id, status.code().description()),
            message => failed(node_id, message),
        },
    }
}

fn failed(node_id: u64, error: &str) -> pb::NodeKeyChange {
    pb::NodeKeyChange { node_id, encryption: None, error: error.to_owned() }
}
