//! Takes a request to the node of this region that can execute it.
//!
//! `hosts` chooses the node, `forward` and `every_node` send requests, and `splits` follows a shard to its children.
//!
//! Not here: namespaces, sessions and read indexes (`gateway`).

use std::{sync::Arc, time::Duration};

use tombolo_control::{Control, Placement};
use tombolo_core::{NodeId, ShardId};
use tombolo_memory::Pools;
use tombolo_net::may_be_from;
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::{Shard, ShardError, Shards, catalog::Topology};
use tonic::{Extensions, Status, transport::Channel};

use crate::{access::Access, forward::NodeChannels, reason::Reason, status::explain};

/// This node's connections to the others of its region, and its view of their replicas.
pub struct Routing {
    pub(crate) control: Control,
    pub(crate) channels: NodeChannels,
    pub(crate) memory: Pools,
    /// Identifies the callers in whose name requests are forwarded.
    pub(crate) access: Arc<Access>,
    /// Identifies this node's data directory to other nodes.
    pub(crate) directory_id: String,
}

tombolo_tasks::thread_safe!(Routing { control, channels, memory, access, directory_id });

impl Routing {
    pub(crate) fn shards(&self) -> &Shards {
        &self.control.shards
    }

    pub(crate) fn topology(&self) -> &Topology {
        self.shards().topology()
    }

    pub(crate) fn placement(&self) -> &Placement {
        &self.control.placement
    }

    pub(crate) fn status(&self, error: ShardError) -> Status {
        explain(self.shards(), error)
    }

    /// The replica with which this node serves other nodes. Without one, the status makes the caller try another node.
    pub fn replica(&self, id: ShardId) -> Result<Shard, Status> {
        self.shards().serving(id).ok_or_else(|| self.not_leader(id))
    }

    /// Whether clients' requests reach a shard through the network even if this node hosts it.
    pub(crate) fn ignores_replica(&self, id: ShardId) -> bool {
        self.topology().placement.ignore_local_replicas && id != self.shards().catalog_shard().id()
    }

    /// Whether a replica has stopped serving, because its shard has moved to other nodes.
    pub fn has_moved(&self, shard: &Shard) -> bool {
        shard.check_open().is_err() || self.shards().serving(shard.id()).is_none()
    }

    /// [`Self::replica`] for the shard of a key.
    pub fn replica_of_key(&self, key: &[u8]) -> Result<Shard, Status> {
        self.replica(self.topology().shard_of(key))
    }

    /// The shard that a request names.
    pub fn shard_of_number(&self, number: u64) -> Result<ShardId, Status> {
        let missing = || Reason::ShardNotFound.status(format!("there is no shard {number}"), &[]);
        self.topology().shard_numbered(number).ok_or_else(missing)
    }

    pub fn channels(&self) -> &NodeChannels {
        &self.channels
    }

    pub fn directory_id(&self) -> &str {
        &self.directory_id
    }

    /// Identifies this node in calls to another node of the region.
    pub fn identity_to(&self, node: NodeId) -> internal::Identity {
        let topology = self.topology();
        internal::Identity {
            cluster_id: topology.cluster_id.clone(),
            region: topology.local_name(),
            from_node: topology.node.0,
            to_node: node.0,
            from_directory: self.directory_id.clone(),
            shard_count: u32::from(topology.tree().founding()),
            ..Default::default()
        }
    }

    /// Checks that a call comes from a node of this region, and is meant for this one.
    pub fn check_identity(
        &self,
        extensions: &Extensions,
        identity: Option<internal::Identity>,
    ) -> Result<(), Status> {
        let topology = self.topology();
        let mismatch = |text: String| Err(Reason::ClusterMismatch.status(text, &[]));
        let Some(identity) = identity else {
            return mismatch("the request has no identity".to_owned());
        };
        if identity.cluster_id != topology.cluster_id || identity.region != topology.local_name() {
            return mismatch(format!(
                "node {} of cluster `{}`, region `{}` called a node of cluster `{}`, region `{}`: \
                 check `advertise`, or the addresses in [[nodes]]",
                identity.from_node,
                identity.cluster_id,
                identity.region,
                topology.cluster_id,
                topology.local_name()
            ));
        }
        if !may_be_from(extensions, &identity.region, Some(identity.from_node)) {
            let (node, region) = (identity.from_node, identity.region);
            return mismatch(format!(
                "the caller's certificate is not that of node {node} of region `{region}`"
            ));
        }
        if identity.to_node != topology.node.0 {
            return mismatch(format!(
                "node {} called node {} but this is node {}: check `advertise`, or the \
                 addresses in [[nodes]]",
                identity.from_node, identity.to_node, topology.node
            ));
        }
        Ok(())
    }

    /// Runs `local` if this node leads the catalog's shard, and otherwise `remote` with the leader, once.
    pub async fn tell_catalog_leader<T, R: Future<Output = Result<T, Status>>>(
        &self,
        timeout: Duration,
        local: impl Future<Output = Result<(), Status>>,
        remote: impl FnOnce(NodeServiceClient<Channel>, Option<internal::Identity>) -> R,
    ) -> Result<(), Status> {
        let shard = self.shards().catalog_shard();
        let leader = shard.leader().and_then(|leader| self.topology().node(leader));
        let leader = leader.ok_or_else(|| self.no_leader(shard))?;
        if leader.id == self.topology().node {
            return local.await;
        }
        let client = NodeServiceClient::new(self.channels.get(&leader.raft)?);
        let response = remote(client, Some(self.identity_to(leader.id)));
        tokio::time::timeout(timeout, response).await.map_err(|_| leader_is_late())?.map(drop)
    }

    /// Fails with `NOT_LEADER` or `NO_LEADER` unless this node leads the shard.
    pub fn require_leader(&self, shard: &Shard) -> Result<(), Status> {
        if shard.is_leader() {
            return Ok(());
        }
        Err(self.not_leader(shard.id()))
    }

    /// `NOT_LEADER` with a hint, or `NO_LEADER`.
    pub fn not_leader(&self, shard: ShardId) -> Status {
        self.status(ShardError::NotLeader { shard, leader: self.shards().leader_of(shard) })
    }

    /// The status if no leader responded in time. It has no hint, because this node forwards the
    /// request.
    pub fn no_leader(&self, shard: &Shard) -> Status {
        self.status(ShardError::NotLeader { shard: shard.id(), leader: None })
    }
}

pub(crate) fn leader_is_late() -> Status {
    Reason::Deadline.status("the leader did not respond in time", &[])
}
