//! What a node knows of the other nodes of its region, and the input of the allocator.
//!
//! Not here: the probes that bring it (`tombolo-service`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{
    NodeId, ShardId,
    allocator::{NodeStatus, Survey},
};
use tombolo_shard::Role;

use super::Placement;

/// A replica that has heard from its group within this time knows better than the last probes.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(1);

/// The results of probing a node.
#[derive(Debug, Default)]
pub(super) struct Probed {
    /// The last one; `None` if it has never responded, or runs an earlier release.
    status: Option<NodeStatus>,
    /// The first failure since its last response.
    silent_since: Option<Instant>,
}

impl Placement {
    pub fn record_response(&self, node: NodeId, status: Option<NodeStatus>) {
        // A child exists only after its parent's seal.
        let (splits, replicas) =
            (&self.shards.topology().splits, status.iter().flat_map(|it| &it.replicas));
        let known = splits.map();
        for parent in replicas.filter_map(|&id| known.tree().parent(id)) {
            if !known.has_split(parent) {
                splits.learn(parent);
            }
        }
        self.probed.write().insert(node, Probed { status, silent_since: None });
    }

    pub fn record_silence(&self, node: NodeId) {
        let mut nodes = self.probed.write();
        nodes.entry(node).or_default().silent_since.get_or_insert_with(Instant::now);
    }

    /// Forgets the nodes that have left the region.
    pub fn retain_nodes(&self, nodes: &BTreeSet<NodeId>) {
        self.probed.write().retain(|node, _| nodes.contains(node));
    }

    /// Counts all silences from now, because this node may be the one that is cut off. Otherwise it
    /// could declare running nodes down when it returns.
    pub fn restart_silences(&self) {
        for probed in self.probed.write().values_mut() {
            probed.silent_since = probed.silent_since.map(|_| Instant::now());
        }
    }

    /// Whether a node has answered its last probe, or is this one.
    pub fn responds(&self, node: NodeId) -> bool {
        node == self.shards.topology().node
            || self.probed.read().get(&node).is_some_and(|it| it.silent_since.is_none())
    }

    /// For how long a node has not answered probes.
    pub fn silence_of(&self, node: NodeId) -> Option<Duration> {
        Some(self.probed.read().get(&node)?.silent_since?.elapsed())
    }

    /// The leader of a shard as operators see it; `None` if none is known, or it has lost its majority.
    /// Requests follow [`tombolo_shard::Shards::leader_of`] instead, because a doubtful leader is worth a try.
    pub fn working_leader(&self, id: ShardId) -> Option<NodeId> {
        self.shards.leader_of(id).filter(|_| !self.lacks_majority(id))
    }

    /// Whether this node has no contact with a shard's leader, and its voters are [mostly silent](Self::is_mostly_silent).
    pub fn lacks_majority(&self, id: ShardId) -> bool {
        let is_ready =
            |shard: tombolo_shard::Shard| shard.group().not_ready_reason(CONTACT_AGE_MAX).is_none();
        !self.shards.with_data(id).is_some_and(is_ready) && self.is_mostly_silent(id)
    }

    /// Whether at least half of a shard's voters are silent.
    pub fn is_mostly_silent(&self, id: ShardId) -> bool {
        let voters = match (self.shards.with_data(id), self.shards.status_of(id)) {
            (_, Some(status)) => status.group.voters,
            // The status of a lost leader expires, but a replica keeps naming that leader.
            (Some(shard), None) => shard.group().metrics().voters.into_iter().map(NodeId).collect(),
            (None, None) => self.shards.roster().hosts(id),
        };
        let silent = voters.iter().filter(|&&node| self.silence_of(node).is_some()).count();
        silent > 0 && 2 * silent >= voters.len()
    }

    pub fn own_status(&self) -> NodeStatus {
        let headroom = self.shards.headroom();
        // One that has moved away counts until it is deleted, and a new one once it is complete.
        let mut replicas = self.shards.catalog_shard().store().store().stored_shards();
        replicas.retain(|&id| self.shards.role(id) == Role::Unassigned);
        replicas.extend(
            self.shards
                .local_replicas()
                .map(|it| it.id())
                .filter(|&id| self.shards.with_data(id).is_some()),
        );
        NodeStatus {
            zone: self.shards.topology().zone.clone(),
            disk_bytes: headroom.disk_bytes(),
            disk_free_bytes: headroom.free_bytes(),
            reserve_bytes: headroom.reserve_bytes(),
            is_disk_low: headroom.is_low(),
            replicas,
        }
    }

    /// The last report of a node.
    pub fn node_status(&self, node: NodeId) -> Option<NodeStatus> {
        if node == self.shards.topology().node {
            return Some(self.own_status());
        }
        self.probed.read().get(&node)?.status.clone()
    }

    /// The nodes that should have the data of a shard, best first: those that respond and have it, and
    /// among them this one, and then those in its zone.
    pub fn hosts_of(&self, id: ShardId) -> Vec<NodeId> {
        let (roster, own) = (self.shards.roster(), self.shards.topology().node);
        let mut hosts = match roster.version {
            0 => self.shards.topology().nodes().iter().map(|node| node.id).collect(),
            _ => roster.nodes_with(id),
        };
        let (is_here, leader) = (self.shards.with_data(id).is_some(), self.shards.leader_of(id));
        let nodes = self.probed.read();
        let has_data = |node: NodeId| match nodes.get(&node).and_then(|it| it.status.as_ref()) {
            Some(status) => status.replicas.contains(&id),
            None => node == own && is_here,
        };
        // The group may be ahead of this node's roster.
        let arriving = roster.next(id).into_iter().flatten().copied().filter(|&it| has_data(it));
        for node in arriving.chain(leader) {
            if !hosts.contains(&node) {
                hosts.push(node);
            }
        }
        hosts.sort_by_cached_key(|&node| {
            let is_silent = nodes.get(&node).is_some_and(|it| it.silent_since.is_some());
            let is_far = roster.zone(node) != roster.zone(own);
            // This node comes first, and callers differ in their order of the others.
            (is_silent, !has_data(node), is_far, node.0.wrapping_sub(own.0))
        });
        hosts
    }

    /// The present reports of all nodes and shards.
    pub fn survey_region(&self) -> Survey {
        let topology = self.shards.topology();
        let (mut nodes, mut silent) = (BTreeMap::new(), BTreeMap::new());
        for id in topology.nodes().iter().map(|node| node.id) {
            nodes.extend(self.node_status(id).map(|status| (id, status)));
            silent.extend(self.silence_of(id).map(|silence| (id, silence)));
        }
        Survey {
            limits: topology.placement.limits(),
            catalog: topology.catalog_shard(),
            nodes,
            silent,
            shards: self
                .shards
                .ids()
                .map(|id| (id, self.shards.status_of(id).map(|it| it.group)))
                .collect(),
        }
    }
}
