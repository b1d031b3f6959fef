//! This node's part in the roster of its region: it announces its addresses, and asks who responds.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use futures::future::{join, join_all};
use tokio::time::Instant;
use tombolo_control::NodesError;
use tombolo_core::{
    NodeId,
    roster::{Addresses, Roster, RosterError},
};
use tombolo_edge::reason::Reason;
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::catalog::Node;
use tonic::Status;

use super::{Nodes, statuses};

/// A node responds if it does so within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for a node to apply a change of the roster.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// In the refusal of a copy: the Raft address of its original.
const ORIGINAL_HEADER: &str = "original-address";

impl Nodes {
    /// The status for an error of a change to the nodes.
    pub fn nodes_status(&self, error: NodesError) -> Status {
        let text = error.to_string();
        match error {
            NodesError::Shard(error) => self.gateway.status(error),
            NodesError::Busy => Reason::Overloaded.status(text, &[]),
            NodesError::Refused(error) => match error {
                RosterError::Unknown(_) => Reason::NodeNotFound.status(text, &[]),
                RosterError::Replicas(_) => Reason::RequestInvalid.status(text, &[]),
                RosterError::IdUsed { .. }
                | RosterError::HasLeft(_)
                | RosterError::HasMoved(_)
                | RosterError::SplitIsFixed(_)
                | RosterError::NoZone
                | RosterError::PortUsed(..)
                | RosterError::NotEncrypted(_)
                | RosterError::NotErased(_)
                | RosterError::LeavingReplacement(_)
                | RosterError::FewerReplicas(_)
                | RosterError::CannotMove { .. }
                | RosterError::OtherId(_)
                | RosterError::AddressUsed(_)
                | RosterError::OwnReplacement(_)
                | RosterError::NoReplacement(_)
                | RosterError::SilentReplacement(_)
                | RosterError::SilentSuccessor(_)
                | RosterError::OtherIsSilent { .. }
                | RosterError::UnsupportedLevel { .. }
                | RosterError::ReplacementTaken(_) => Reason::NodeRefused.status(text, &[]),
                RosterError::LastNode(_)
                | RosterError::NotFounded
                | RosterError::MajorityLost { .. }
                | RosterError::AllDrained
                | RosterError::Silent(_)
                | RosterError::Outdated(_) => Reason::NodeNeeded.status(text, &[]),
            },
        }
    }

    /// The nodes of the region that respond now, including this one, and the newest release level that
    /// each supports.
    pub async fn responding_nodes(&self) -> BTreeMap<NodeId, u32> {
        let others = self.refresh(|_| true).await.into_iter().map(|(node, it)| (node, it.level));
        others.chain([(self.gateway.topology().node, self.gateway.topology().level)]).collect()
    }

    /// Gets the present statuses of the chosen nodes, and of the shards that they lead. Returns the rest of
    /// each response.
    pub async fn refresh(
        &self,
        is_chosen: impl Fn(NodeId) -> bool,
    ) -> BTreeMap<NodeId, internal::ProbeResponse> {
        let mut others = self.gateway.topology().other_nodes();
        others.retain(|node| is_chosen(node.id));
        let probe =
            async |node: &Node| Some((node.id, self.probe(node, 0, RESPONSE_TIMEOUT).await?));
        join_all(others.iter().map(probe)).await.into_iter().flatten().collect()
    }

    /// Waits until this node, and every other one that responds, uses the roster that this one has
    /// applied. Nodes describe the region from their own replicas, so that they can do so without a
    /// majority. Without this wait, an operator could see the state before an acknowledged change.
    pub async fn await_roster_everywhere(&self, deadline: Instant) {
        let version = self.gateway.shards().roster().version;
        // Leaves time to respond: the change has succeeded in any case.
        let timeout = APPLY_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let others = self.gateway.topology().other_nodes();
        let applied = async |node: &Node| {
            // A node that hangs delays the response only as long as in other checks.
            self.probe(node, 0, timeout.min(RESPONSE_TIMEOUT)).await?;
            self.probe(node, version, timeout).await
        };
        let everywhere = join(self.await_roster(version), join_all(others.iter().map(applied)));
        let _ = tokio::time::timeout(timeout, everywhere).await;
    }

    /// Waits until this node uses a version of the roster, or for [`APPLY_TIMEOUT`].
    pub(crate) async fn await_roster(&self, version: u64) {
        let _ = tokio::time::timeout(APPLY_TIMEOUT, self.gateway.shards().wait_for_roster(version))
            .await;
    }

    /// The response of another node, once it uses this version of the roster. Records its statuses.
    pub async fn probe(
        &self,
        node: &Node,
        await_roster_version: u64,
        timeout: Duration,
    ) -> Option<internal::ProbeResponse> {
        let mut client =
            NodeServiceClient::new(self.gateway.routing.channels().get(&node.raft).ok()?);
        let identity = Some(self.gateway.routing.identity_to(node.id));
        let request =
            internal::ProbeRequest { identity, await_roster_version, ..Default::default() };
        let response = tokio::time::timeout(timeout, client.probe(request)).await;
        let mut response = response.ok()?.ok()?.into_inner();
        statuses::record(self.gateway.control(), node.id, &mut response);
        Some(response)
    }

    /// Reports the addresses with which this node has started to the leader of the catalog's shard,
    /// if the region's roster has others.
    pub async fn announce(&self, deadline: Instant) -> Result<(), Status> {
        let (shards, topology) = (self.gateway.shards(), self.gateway.topology());
        let (id, directory) = (topology.node, self.gateway.routing.directory_id());
        let announce = |roster: &Roster| roster.announce(id, directory, &topology.addresses);
        if announce(&shards.roster()).is_none() {
            return Ok(());
        }
        let shard = shards.catalog_shard();
        if shard.is_leader() {
            let checked = self.check_not_copy(directory, &topology.addresses).await;
            checked.inspect_err(|refusal| self.stop_if_copy(refusal))?;
            let change = |roster: &Roster| Ok(((), announce(roster)));
            let changed = self.gateway.placement().change_roster(deadline, change).await;
            return changed.map_err(|error| self.nodes_status(error));
        }
        let request = internal::JoinRequest {
            directory: directory.to_owned(),
            node_id: id.0,
            addresses: Some(encode_addresses(&topology.addresses)),
            level: topology.level,
            is_member: true,
            // A detached copy has the directory id of its original.
            cluster_id: topology.cluster_id.clone(),
            encrypted: topology.encrypted.node,
            zone: topology.zone.clone().unwrap_or_default(),
            ..Default::default()
        };
        // The leader may not know this node's new address. Then this node does not know the leader.
        // If there is none, all others must get the address, so that they can elect one.
        let leader = shard.leader().and_then(|leader| topology.node(leader));
        let others = leader.into_iter().chain(topology.other_nodes()).map(|node| node.raft);
        let mut ask: VecDeque<String> = others.chain(topology.other_addresses.clone()).collect();
        for _ in 0..2 * ask.len() {
            let Some(address) = ask.pop_front() else { break };
            let mut client = NodeServiceClient::new(self.gateway.routing.channels().get(&address)?);
            let joined = tokio::time::timeout(RESPONSE_TIMEOUT, client.join(request.clone())).await;
            match joined {
                Ok(Ok(answer)) if answer.get_ref().ask.is_empty() => return Ok(()),
                Ok(Ok(answer)) => ask.push_front(answer.into_inner().ask),
                Ok(Err(refusal)) => self.stop_if_copy(&refusal),
                Err(_) => {}
            }
        }
        Err(self.gateway.routing.no_leader(shard))
    }

    /// Fails if a node reports a new address while it still runs at its present one.
    pub(crate) async fn check_not_copy(
        &self,
        directory: &str,
        addresses: &Addresses,
    ) -> Result<(), Status> {
        let (roster, new) = (self.gateway.shards().roster(), &addresses.raft);
        let known = roster.nodes.iter().find(|(_, node)| node.directory == directory);
        let node = known.and_then(|(&id, _)| self.gateway.topology().node(id));
        let Some(node) = node.filter(|node| node.raft != *new) else { return Ok(()) };
        // The caller waits for twice as long. Its two addresses may be names of one port.
        let answer = self.probe(&node, 0, RESPONSE_TIMEOUT / 2).await;
        if answer
            .is_none_or(|answer| answer.raft_address != node.raft || answer.directory != directory)
        {
            return Ok(());
        }
        let text = format!("the caller is a copy of node {}, which runs at {}", node.id, node.raft);
        let mut refusal = Reason::NodeRefused.status(text, &[]);
        if let Ok(address) = node.raft.parse() {
            refusal.metadata_mut().insert(ORIGINAL_HEADER, address);
        }
        Err(refusal)
    }

    /// Stops this node if a refusal names its original, in whose name it would vote.
    fn stop_if_copy(&self, refusal: &Status) {
        if let Some(Ok(address)) = refusal.metadata().get(ORIGINAL_HEADER).map(|text| text.to_str())
        {
            self.gateway.topology().found_original.get_or_init(|| address.to_owned());
            self.gateway.shards().tasks().fail(refusal.message());
        }
    }

    /// The version of this node's roster, while it lacks the data that has later ones.
    pub(crate) fn needs_roster_after(&self) -> Option<u64> {
        let shards = self.gateway.shards();
        shards.catalog_shard().check_not_rebuilding().is_err().then(|| shards.roster().version)
    }

    /// Takes the roster in a probe while this node lacks the data that has its own.
    pub(crate) fn learn_roster(&self, encoded: Bytes) {
        if self.needs_roster_after().is_none() {
            return;
        }
        let has_this_node = |roster: &Roster| {
            let own = roster.nodes.get(&self.gateway.topology().node);
            own.is_some_and(|own| own.directory == self.gateway.routing.directory_id())
        };
        if let Some(roster) = Roster::from_bytes(encoded).ok().filter(has_this_node) {
            self.gateway.shards().learn_roster(roster);
        }
    }
}

pub(crate) fn encode_addresses(addresses: &Addresses) -> internal::NodeAddresses {
    let Addresses { client, raft, link, http } = addresses.clone();
    internal::NodeAddresses { client, raft, link, http }
}
