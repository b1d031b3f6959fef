//! Which nodes of the region host each shard.

use tombolo_proto::v1::{self, cluster_service_client::ClusterServiceClient};

use super::{Admin, call_any};
use crate::error::Result;
use crate::retry::Safety;

impl Admin {
    /// Returns the hosts of each shard, the share of each node, and the running and blocked moves.
    ///
    /// # Errors
    /// As any read.
    pub async fn placement(&self) -> Result<v1::GetPlacementResponse> {
        let request = v1::GetPlacementRequest {};
        call_any!(self, Safety::Idempotent, ClusterServiceClient, get_placement, request)
    }

    /// Sets how many nodes host each shard. The replicas are added or dropped in the background.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn set_replicas(&self, replicas: u32) -> Result<()> {
        self.update_placement(Some(replicas), None).await
    }

    /// Lets no replica begin to move by itself, not even from a lost node. Survives restarts.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn pause_placement(&self) -> Result<()> {
        self.update_placement(None, Some(true)).await
    }

    /// Lets replicas move by themselves again.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn resume_placement(&self) -> Result<()> {
        self.update_placement(None, Some(false)).await
    }

    /// Begins to move a replica. Unless placement is paused, balancing may move it again.
    ///
    /// # Errors
    /// If the move is impossible or unsafe, and as any write. Idempotent.
    pub async fn move_replica(&self, shard: u32, from_node_id: u64, to_node_id: u64) -> Result<()> {
        let request = v1::MoveReplicaRequest { shard, from_node_id, to_node_id };
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, move_replica, request).map(drop)
    }

    /// Ends the running move of a shard. Unless placement is paused, a move that is needed begins again.
    ///
    /// # Errors
    /// If a new host votes already, and as any write. Idempotent.
    pub async fn cancel_move(&self, shard: u32) -> Result<()> {
        let request = v1::CancelMoveRequest { shard };
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, cancel_move, request).map(drop)
    }

    /// Keeps a node that is leaving.
    ///
    /// # Errors
    /// If it has left, and as any write. Idempotent.
    pub async fn cancel_removal(&self, node_id: u64) -> Result<()> {
        let request = v1::CancelRemovalRequest { node_id };
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, cancel_removal, request)
            .map(drop)
    }

    /// Lets the shards that have lost their majority for good continue with one surviving replica each. That can lose
    /// acknowledged writes. The deadline is at least a minute.
    ///
    /// # Errors
    /// If a lost node responds, another one does not, or no shard has lost its majority. Safe to repeat.
    pub async fn recover_shards(
        &self,
        request: v1::RecoverShardsRequest,
    ) -> Result<v1::RecoverShardsResponse> {
        let recover = self.client.call(self.slow_plan(), request, |node, request| async move {
            ClusterServiceClient::new(node.channel).recover_shards(request).await
        });
        recover.await
    }

    async fn update_placement(&self, replicas: Option<u32>, paused: Option<bool>) -> Result<()> {
        let request = v1::UpdatePlacementRequest { replicas, paused };
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, update_placement, request)
            .map(drop)
    }
}
