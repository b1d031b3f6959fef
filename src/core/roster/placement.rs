//! Which nodes should host each shard.
//!
//! Invariants:
//! * While the placement is empty, every node hosts every shard.
//! * A shard has one move at a time, and no move adds a node that was removed.
//!
//! Not here: the choice of moves ([`crate::allocator`]).

use std::collections::{BTreeMap, BTreeSet};

use super::{Roster, RosterError, VOTERS_MAX, voter_count};
use crate::{
    codec::fields,
    id::{NodeId, ShardId},
};

/// With fewer replicas, a shard would not survive the loss of a node.
pub const REPLICAS_MIN: u32 = 3;
pub const REPLICAS_MAX: u32 = 64;
/// That of a label in Kubernetes.
pub const ZONE_BYTES_MAX: usize = 63;

/// The part of the roster that assigns shards to nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// How many nodes should host each shard; 0 in an upgraded region until it is placed.
    pub replicas: u32,
    /// Whether an operator has stopped automatic moves.
    pub is_paused: bool,
    /// The shard that every node has. Its hosts are its voters.
    pub catalog: Option<ShardId>,
    pub shards: BTreeMap<ShardId, Hosts>,
    pub zones: BTreeMap<NodeId, String>,
    /// The nodes that will be removed when they host nothing.
    pub leaving: BTreeSet<NodeId>,
    /// See [`Roster::last_move_to`].
    pub last_moves: BTreeMap<NodeId, u64>,
}

/// The hosts of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    /// A removed node stays here until another one has replaced it.
    pub present: BTreeSet<NodeId>,
    /// The hosts after the running move.
    pub next: Option<BTreeSet<NodeId>>,
    /// The version of the roster in which the last move began; 0 if the shard has never moved, or 1 if it also has
    /// its [first hosts](Roster::first_hosts).
    pub since: u64,
}

/// The members that a Raft group should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub voters: BTreeSet<NodeId>,
    /// Voters and learners.
    pub members: BTreeSet<NodeId>,
}

fields!(Placement { replicas, is_paused, catalog, shards, zones, leaving, last_moves });
fields!(Hosts { present, next, since });

/// Whether a text can be the name of a zone.
pub fn is_zone(name: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=ZONE_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Whether so many nodes that create a region together wait for its first roster before they open shards other than
/// the catalog's. Fewer nodes would keep most of the shards anyway.
pub fn awaits_first_hosts(nodes: usize) -> bool {
    VOTERS_MAX < nodes
}

impl Hosts {
    /// The hosts towards which the shard's group changes.
    pub fn target(&self) -> &BTreeSet<NodeId> {
        self.next.as_ref().unwrap_or(&self.present)
    }

    /// The nodes that the running move adds.
    pub fn arriving(&self) -> impl Iterator<Item = NodeId> {
        self.target().difference(&self.present).copied()
    }

    /// The nodes that the running move removes.
    pub fn departing(&self) -> impl Iterator<Item = NodeId> {
        self.present.difference(self.target()).copied()
    }

    /// Whether the node is a host before or after the running move.
    pub fn contains(&self, node: NodeId) -> bool {
        self.present.contains(&node) || self.target().contains(&node)
    }
}

impl Placement {
    pub(super) fn forget(&mut self, node: NodeId) {
        self.zones.remove(&node);
        self.leaving.remove(&node);
        self.last_moves.remove(&node);
        for hosts in self.shards.values_mut() {
            if hosts.arriving().any(|it| it == node) {
                hosts.next = None;
            }
        }
    }
}

impl Roster {
    /// Whether the shards have hosts. Until then, every node has every shard, unless it
    /// [awaits the first roster](awaits_first_hosts).
    pub fn is_placed(&self) -> bool {
        !self.placement.shards.is_empty()
    }

    /// The hosts of a shard, without those that a running move adds.
    pub fn hosts(&self, shard: ShardId) -> BTreeSet<NodeId> {
        match self.hosts_entry(shard) {
            Some(hosts) => hosts.present.clone(),
            None if self.is_placed() => BTreeSet::new(),
            None => self.nodes.keys().copied().collect(),
        }
    }

    /// The hosts of a shard, while they are those that the first roster has given it. They are the first voters of its
    /// group.
    pub fn first_hosts(&self, shard: ShardId) -> Option<&BTreeSet<NodeId>> {
        self.placement.shards.get(&shard).filter(|it| it.since == 1).map(|it| &it.present)
    }

    /// The hosts of a shard after its move, if it is moving.
    pub fn next(&self, shard: ShardId) -> Option<&BTreeSet<NodeId>> {
        self.placement.shards.get(&shard)?.next.as_ref()
    }

    /// Whether a node should have a replica of a shard, now or after the running move.
    pub fn names(&self, shard: ShardId, node: NodeId) -> bool {
        self.is_everywhere(shard)
            || self.hosts_entry(shard).is_some_and(|hosts| hosts.contains(node))
    }

    /// The nodes of the region that should have a shard's data already.
    pub fn nodes_with(&self, shard: ShardId) -> Vec<NodeId> {
        if self.is_everywhere(shard) {
            return self.nodes.keys().copied().collect();
        }
        self.hosts(shard).into_iter().filter(|node| self.nodes.contains_key(node)).collect()
    }

    /// Whether every node has the shard, whatever its hosts are.
    pub fn is_everywhere(&self, shard: ShardId) -> bool {
        !self.is_placed() || self.placement.catalog == Some(shard)
    }

    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.placement.zones.get(&node).map(String::as_str)
    }

    /// Whether zones count: every node has one.
    pub fn has_zones(&self) -> bool {
        !self.nodes.is_empty() && self.nodes.keys().all(|&node| self.zone(node).is_some())
    }

    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.placement.leaving.contains(&node)
    }

    /// The nodes that are not leaving.
    pub(crate) fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied().filter(|&node| !self.is_leaving(node))
    }

    pub(crate) fn is_staying(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) && !self.is_leaving(node)
    }

    /// The version of the roster that last gave a node a replica, even if that move was cancelled; 0 if
    /// none has. A node with an older roster does not know all of its shards.
    pub fn last_move_to(&self, node: NodeId) -> u64 {
        self.placement.last_moves.get(&node).copied().unwrap_or(0)
    }

    /// The members that the group of a shard should have, if it now has the voters `present`.
    pub fn wanted(&self, shard: ShardId, present: &BTreeSet<NodeId>) -> Wanted {
        let all = self.nodes.keys().copied();
        let Some(target) = self.placement.shards.get(&shard).map(Hosts::target) else {
            if !self.is_placed() {
                return Wanted { voters: self.voters(present), members: all.collect() };
            }
            // A child keeps its voters until it has hosts of its own.
            let members = self.nodes_with(shard).into_iter().chain(present.clone()).collect();
            return Wanted { voters: present.clone(), members };
        };
        let exists = |node: &NodeId| self.nodes.contains_key(node);
        // A removed host cannot get a vote, so nobody may lose one for it.
        let is_reachable = target.iter().all(|node| exists(node) || present.contains(node));
        let voters =
            if is_reachable { self.voters_among(target, present) } else { present.clone() };
        let mut members = voters.clone();
        if self.is_everywhere(shard) {
            members.extend(all);
        } else {
            members.extend(target.iter().copied().filter(exists));
        }
        Wanted { voters, members }
    }

    /// All hosts vote if a shard has as many as it should. Otherwise it keeps its number of voters, or
    /// grows to [`voter_count`].
    pub(crate) fn voters_among(
        &self,
        hosts: &BTreeSet<NodeId>,
        present: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        if hosts.len() == self.placement.replicas as usize {
            return hosts.clone();
        }
        let count = voter_count(hosts.len()).max(present.len());
        hosts.intersection(present).chain(hosts.difference(present)).take(count).copied().collect()
    }

    /// The voters that a shard will have when the nodes that leave are replaced, as far as possible by
    /// nodes that respond.
    pub(super) fn future_voters(
        &self,
        shard: ShardId,
        present: &BTreeSet<NodeId>,
        responds: impl Fn(NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let Some(target) = self.hosts_entry(shard).map(Hosts::target) else {
            return self.voters(present);
        };
        let mut nodes: Vec<NodeId> = self.staying().collect();
        nodes.sort_by_key(|&node| (!target.contains(&node), !responds(node)));
        self.voters_among(&nodes.into_iter().take(target.len()).collect(), present)
    }

    /// Sets the number of replicas in the first roster of a region. By default, a region with zones survives the
    /// loss of one zone, and a region of five nodes without zones survives the loss of two nodes.
    #[must_use]
    pub fn founded_with(mut self, replicas: Option<u32>, has_zones: bool) -> Self {
        let default = if has_zones || self.nodes.len() < 5 { REPLICAS_MIN } else { 5 };
        self.placement.replicas = replicas.unwrap_or(default);
        self
    }

    /// Records that all nodes host all shards, which changes no group. An upgraded region with five
    /// voters gets five replicas, so that it still survives the loss of two nodes.
    #[must_use]
    pub fn place(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        catalog: ShardId,
        catalog_voters: &BTreeSet<NodeId>,
    ) -> Self {
        let all: BTreeSet<NodeId> = self.nodes.keys().copied().collect();
        let voters = self.voters(catalog_voters);
        let hosts = |shard| {
            let present = if shard == catalog && 2 < all.len() { &voters } else { &all };
            (shard, Hosts { present: present.clone(), ..Hosts::default() })
        };
        self.changed(|Self { placement, .. }| {
            if placement.replicas == 0 {
                placement.replicas = if voters.len() < 5 { REPLICAS_MIN } else { 5 };
            }
            placement.catalog = Some(catalog);
            placement.shards = shards.into_iter().map(hosts).collect();
        })
    }

    /// Begins a move without any check.
    #[must_use]
    pub fn with_move(&self, shard: ShardId, next: BTreeSet<NodeId>) -> Self {
        self.changed(|roster| roster.begin_move(shard, next))
    }

    /// Ends any move of a shard, with these hosts.
    #[must_use]
    pub fn with_hosts(&self, shard: ShardId, hosts: BTreeSet<NodeId>) -> Self {
        self.changed(|roster| roster.end_move(shard, hosts))
    }

    pub(crate) fn begin_move(&mut self, shard: ShardId, next: BTreeSet<NodeId>) {
        let (version, is_copied) = (self.version, !self.is_everywhere(shard));
        let Some(hosts) = self.placement.shards.get_mut(&shard) else { return };
        (hosts.next, hosts.since) = (Some(next), version);
        if is_copied {
            self.placement.last_moves.extend(hosts.arriving().map(|node| (node, version)));
        }
    }

    pub(crate) fn end_move(&mut self, shard: ShardId, present: BTreeSet<NodeId>) {
        if let Some(hosts) = self.placement.shards.get_mut(&shard) {
            (hosts.present, hosts.next) = (present, None);
            // A forced recovery replaces first hosts without beginning a move.
            if hosts.since == 1 {
                hosts.since = self.version;
            }
        }
    }

    /// Changes the given settings. `None` if they are set already.
    ///
    /// # Errors
    /// If the region has no roster, or the number of replicas is out of range.
    pub fn update_placement(
        &self,
        replicas: Option<u32>,
        is_paused: Option<bool>,
    ) -> Result<Option<Self>, RosterError> {
        if let Some(bad) = replicas.filter(|it| !(REPLICAS_MIN..=REPLICAS_MAX).contains(it)) {
            return Err(RosterError::Replicas(bad));
        }
        if self.version == 0 {
            return Err(RosterError::NotFounded);
        }
        let next = self.changed(|Self { placement, .. }| {
            placement.replicas = replicas.unwrap_or(placement.replicas);
            placement.is_paused = is_paused.unwrap_or(placement.is_paused);
        });
        Ok(Some(next).filter(|next| next.placement != self.placement))
    }
}
