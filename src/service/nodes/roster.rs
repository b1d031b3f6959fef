//! This node's part in the roster of its region: it announces its addresses, and asks who responds.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    NodeId,
    roster::{Roster, RosterError},
};
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::catalog::{Node, NodesError};
use tonic::Status;

use crate::{
    edge::{gateway::Gateway, reason::Reason},
    nodes::api::encode_addresses,
};

/// A node responds if it does so within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Gateway {
    /// The status for an error of a change to the nodes.
    pub(crate) fn nodes_status(&self, error: NodesError) -> Status {
        let text = error.to_string();
        match error {
            NodesError::Shard(error) => self.status(error),
            NodesError::Busy => Reason::Overloaded.status(text, &[]),
            NodesError::Refused(error) => match error {
                RosterError::Unknown(_) => Reason::NodeNotFound.status(text, &[]),
                RosterError::IdUsed { .. }
                | RosterError::OtherId(_)
                | RosterError::AddressUsed(_)
                | RosterError::OwnReplacement(_)
                | RosterError::NoReplacement(_)
                | RosterError::SilentReplacement(_)
                | RosterError::SilentSuccessor(_)
                | RosterError::OtherIsSilent { .. }
                | RosterError::ReplacementTaken(_) => Reason::NodeRefused.status(text, &[]),
                RosterError::LastNode(_)
                | RosterError::MajorityLost { .. }
                | RosterError::AllDrained
                | RosterError::Silent(_)
                | RosterError::Outdated(_) => Reason::NodeNeeded.status(text, &[]),
            },
        }
    }

    /// The nodes of the region that respond now, including this one, and the newest release level that
    /// each supports.
    pub(crate) async fn responding_nodes(&self) -> BTreeMap<NodeId, u32> {
        let responds = async |node: &Node| {
            let mut client = NodeServiceClient::new(self.channels().get(&node.raft).ok()?);
            let identity = Some(self.identity_to(node.id));
            let request = internal::ProbeRequest { identity, ..Default::default() };
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.probe(request)).await;
            Some((node.id, response.ok()?.ok()?.into_inner().level))
        };
        let topology = self.topology();
        let others = topology.other_nodes();
        let responding = join_all(others.iter().map(responds)).await;
        responding.into_iter().flatten().chain([(topology.node, topology.level)]).collect()
    }

    /// Reports the addresses with which this node has started to the leader of the catalog's shard,
    /// if the region's roster has others.
    pub(crate) async fn announce(&self, deadline: Instant) -> Result<(), Status> {
        let (shards, topology) = (self.shards(), self.topology());
        let (id, directory) = (topology.node, &self.directory_id);
        let announce = |roster: &Roster| roster.announce(id, directory, &topology.addresses);
        if announce(&shards.roster()).is_none() {
            return Ok(());
        }
        let shard = shards.catalog_shard();
        if shard.is_leader() {
            let change = |roster: &Roster| Ok(((), announce(roster)));
            let changed = shards.change_roster(deadline, change).await;
            return changed.map_err(|error| self.nodes_status(error));
        }
        let request = internal::JoinRequest {
            directory: directory.clone(),
            node_id: id.0,
            addresses: Some(encode_addresses(&topology.addresses)),
            level: topology.level,
            is_member: true,
        };
        // The leader may not know this node's new address. Then this node does not know the leader.
        // If there is none, all others must get the address, so that they can elect one.
        let leader = shard.leader().and_then(|leader| topology.node(leader));
        let others = leader.into_iter().chain(topology.other_nodes()).map(|node| node.raft);
        let mut ask: VecDeque<String> = others.chain(topology.other_addresses.clone()).collect();
        for _ in 0..2 * ask.len() {
            let Some(address) = ask.pop_front() else { break };
            let mut client = NodeServiceClient::new(self.channels().get(&address)?);
            let joined = tokio::time::timeout(RESPONSE_TIMEOUT, client.join(request.clone())).await;
            match joined {
                Ok(Ok(answer)) if answer.get_ref().ask.is_empty() => return Ok(()),
                Ok(Ok(answer)) => ask.push_front(answer.into_inner().ask),
                Ok(Err(_)) | Err(_) => {}
            }
        }
        Err(self.no_leader(shard))
    }

    /// Takes the roster in a probe while this node lacks the data that has its own.
    pub(crate) fn learn_roster(&self, encoded: Bytes) {
        if self.shards().catalog_shard().check_not_rebuilding().is_ok() {
            return;
        }
        let has_this_node = |roster: &Roster| {
            let own = roster.nodes.get(&self.topology().node);
            own.is_some_and(|own| own.directory == self.directory_id)
        };
        if let Some(roster) = Roster::from_bytes(encoded).ok().filter(has_this_node) {
            self.shards().learn_roster(roster);
        }
    }
}
