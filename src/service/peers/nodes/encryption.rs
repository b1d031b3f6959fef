//! Finds out whether all nodes of the region encrypt their files.

use std::collections::BTreeMap;

use tokio::time::Instant;
use tombolo_core::{NodeId, roster::Roster};
use tombolo_proto::internal::v1::UnencryptedNodes;
use tonic::Status;

use super::Nodes;

impl Nodes {
    /// The id of this node's data directory; empty unless that is encrypted.
    pub(crate) fn encrypted_directory(&self) -> String {
        let is_encrypted = self.gateway.topology().encrypted.node;
        if is_encrypted { self.gateway.routing.directory_id().to_owned() } else { String::new() }
    }

    /// Records in the roster that all nodes are encrypted, if the others' responses to probes show it.
    pub(super) async fn record_encryption(
        &self,
        mut directories: BTreeMap<NodeId, String>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let shards = self.gateway.shards();
        directories.insert(shards.topology().node, self.encrypted_directory());
        let next = |roster: &Roster| roster.record_encryption(&directories);
        if !shards.catalog_shard().is_leader() || next(&shards.roster()).is_none() {
            return Ok(());
        }
        let changed =
            self.gateway.placement().change_roster(deadline, |roster| Ok(((), next(roster)))).await;
        changed.map_err(|error| self.nodes_status(error))
    }

    /// The nodes that keep this region from holding a namespace that requires encryption.
    pub(crate) async fn unencrypted(&self, deadline: Instant) -> Result<UnencryptedNodes, Status> {
        // A new region knows its nodes only with its first roster.
        self.gateway.shards().await_own_level(deadline).await;
        self.gateway.refresh_catalog(deadline).await?;
        let (roster, topology) = (self.gateway.shards().roster(), self.gateway.topology());
        if roster.is_encrypted {
            return Ok(UnencryptedNodes::default());
        }
        let others = self.refresh(|_| true).await.into_iter();
        let mut directories =
            BTreeMap::from_iter(others.map(|(id, it)| (id, it.encrypted_directory)));
        directories.insert(topology.node, self.encrypted_directory());
        let nodes = match roster.version {
            0 => topology.nodes().iter().map(|it| it.id).collect(),
            _ => roster.not_encrypted(&directories),
        };
        let is_plain = |id: &u64| directories.get(&NodeId(*id)).is_some_and(String::is_empty);
        let (plain, unknown) = nodes.into_iter().map(|it| it.0).partition(is_plain);
        Ok(UnencryptedNodes { plain, unknown })
    }
}
