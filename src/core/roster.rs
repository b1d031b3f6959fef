//! The nodes of a region, and the rules by which they come and go.
//!
//! The shard of the catalog stores the roster of its own region; other regions do not have it. It
//! says which nodes should have replicas. Who votes at the moment is recorded in the membership of
//! each Raft group, and only there. `tombolo-consensus` changes the groups until they agree with the
//! roster.
//!
//! Invariants:
//! * A node id is never used again. A node that lost its disk has forgotten its votes, and could
//!   help to elect a leader without acknowledged writes.
//! * A data directory has one node id, so a node that asks twice to join gets the same one.
//! * Every change is based on the latest roster: [`Roster::follows`].
//!
//! Not here: who notices that a node is silent (`tombolo-service`).

mod encryption;
mod placement;
mod recovery;
mod split;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

pub use self::placement::{
    Hosts, Placement, REPLICAS_MAX, REPLICAS_MIN, Wanted, ZONE_BYTES_MAX, awaits_first_hosts,
    is_zone,
};
use crate::{
    allocator::Blocker,
    codec::{Codec, DecodeError, Reader, Writer, fields},
    id::{NodeId, ShardId},
    level::{OLDEST, outdated, understood},
    split::SplitDecision,
};

/// Maximum number of voters in a shard that every node has. More would make every write slower.
const VOTERS_MAX: usize = 5;
/// Maximum number of removed nodes that are remembered: the first one, and the last ones.
const REMOVED_MAX: usize = 16;
/// Maximum number of skipped ids that stay free: the highest ones.
const SKIPPED_MAX: usize = 1024;
/// The format version of [`Roster::to_bytes`].
const COPY_VERSION: u8 = 1;

/// The present voters of each shard.
pub type Voters = BTreeMap<ShardId, BTreeSet<NodeId>>;

/// The nodes of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// Increases with every change; 0 before the first.
    pub version: u64,
    /// The release level of the region ([`crate::level`]). Both levels can be below [`OLDEST`] until the next change.
    pub level: u32,
    /// The level that all regions are known to have.
    pub shared_level: u32,
    /// The id of the next new node.
    pub next_id: u64,
    /// Lower ids that no node has had, because one with a higher id in its certificate joined first.
    pub skipped_ids: BTreeSet<NodeId>,
    pub nodes: BTreeMap<NodeId, RosterNode>,
    /// The first and the last nodes that were removed. They stay connected while they are members of a
    /// group.
    pub removed: BTreeMap<NodeId, RosterNode>,
    pub placement: Placement,
    /// Whether all of `nodes` are known to encrypt their files.
    pub is_encrypted: bool,
    /// `None` if no split was ever decided.
    pub split: Option<SplitDecision>,
}

/// A node of the roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterNode {
    /// The random id of its data directory. It is empty until the node has started.
    pub directory: String,
    pub addresses: Addresses,
    /// Whether the node must not lead shards, because an operator is about to stop it.
    pub is_drained: bool,
}

impl RosterNode {
    /// The id of its data directory, if it has ever started.
    pub fn known_directory(&self) -> Option<&str> {
        Some(self.directory.as_str()).filter(|it| !it.is_empty())
    }
}

/// The addresses at which other processes reach a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    pub client: String,
    pub raft: String,
    pub link: String,
    pub http: String,
}

impl Addresses {
    pub const fn all(&self) -> [&String; 4] {
        [&self.client, &self.raft, &self.link, &self.http]
    }
}

/// A node that asks to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applicant {
    pub directory: String,
    pub addresses: Addresses,
    /// The id in its certificate; `None` if it accepts any.
    pub id: Option<NodeId>,
    pub zone: Option<String>,
}

/// New addresses that nodes have reported to this one, until the roster has them.
///
/// The roster can only change with a majority. If most nodes have moved at the same time, they have to
/// find each other first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves(BTreeMap<NodeId, Move>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Move {
    /// What the roster had. Once it has other addresses, the move is outdated.
    from: Addresses,
    to: Addresses,
}

impl Moves {
    /// Records the addresses of a node that is in the roster. Returns whether it is.
    pub fn record(&mut self, roster: &Roster, reported: &Applicant) -> bool {
        let Applicant { directory, addresses, id: proven, .. } = reported;
        let is_caller = |(id, node): &(&NodeId, &RosterNode)| {
            node.known_directory() == Some(directory) && proven.is_none_or(|proven| proven == **id)
        };
        let Some((id, node)) = roster.nodes.iter().find(is_caller) else { return false };
        if node.addresses == *addresses {
            self.0.remove(id);
        } else {
            self.0.insert(*id, Move { from: node.addresses.clone(), to: addresses.clone() });
        }
        true
    }

    /// The roster with the latest known addresses.
    pub fn apply(&self, roster: &Roster) -> Roster {
        let mut moved = roster.clone();
        for (id, Move { from, to }) in &self.0 {
            if let Some(node) = moved.nodes.get_mut(id).filter(|node| node.addresses == *from) {
                node.addresses = to.clone();
            }
        }
        moved
    }
}

/// The reason a change of the nodes is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RosterError {
    #[error("there is no node {0} in this region")]
    Unknown(NodeId),
    #[error(
        "node id {id} was used before, and ids are never reused; with TLS, this node needs a certificate \
         for node {next}"
    )]
    IdUsed { id: NodeId, next: u64 },
    #[error("this data directory belongs to node {0}: use the certificate of that node")]
    OtherId(NodeId),
    #[error("node {0} has the same address and is running")]
    AddressUsed(NodeId),
    #[error("node {0} has the address {1}: choose other ports, or remove that node")]
    PortUsed(NodeId, String),
    #[error("node {0} cannot take the place of itself: name the lost node first, then the new one")]
    OwnReplacement(NodeId),
    #[error(
        "node {0} cannot take the place of another, because it already votes: name one without votes, \
         or let a new one join first; if three nodes besides the lost one vote, remove the lost one with \
         `tombolo ctl node remove`"
    )]
    NoReplacement(NodeId),
    #[error(
        "node {0} cannot take the place of another, because it does not respond: name the lost \
         node first, then the new one"
    )]
    SilentReplacement(NodeId),
    #[error("the votes would go to node {0}, which does not respond: remove it first")]
    SilentSuccessor(NodeId),
    #[error(
        "node {healthy} is running, but node {silent} does not respond: replace node {silent} first"
    )]
    OtherIsSilent { healthy: NodeId, silent: NodeId },
    #[error(
        "node {0} cannot take the place of another, because it is about to get the votes of a removed \
         node: let a new one join first"
    )]
    ReplacementTaken(NodeId),
    #[error("node {0} has left already; to return, it needs an empty data directory and `--join`")]
    HasLeft(NodeId),
    #[error(
        "the move of shard {0} is about to end, because a new host votes; move the replica back afterwards"
    )]
    HasMoved(ShardId),
    #[error(
        "the split into {0} shards can no longer be cancelled: a region has begun to seal shards for it, or it began \
         below release level 4"
    )]
    SplitIsFixed(u16),
    #[error("node {0} is the only one in this region")]
    LastNode(NodeId),
    #[error(
        "removing node {removed} could leave {} without a majority: {} did not respond",
        list("shard", shards),
        list("node", silent)
    )]
    MajorityLost { removed: NodeId, shards: BTreeSet<ShardId>, silent: BTreeSet<NodeId> },
    #[error("no other node could lead: the others are drained or do not vote")]
    AllDrained,
    #[error(
        "{} did not respond: all nodes must run the new version before an upgrade is finished",
        list("node", .0)
    )]
    Silent(BTreeSet<NodeId>),
    #[error("an older version still runs on {}: upgrade all nodes first", list("node", .0))]
    Outdated(BTreeSet<NodeId>),
    #[error("{}", outdated(*needed, *supported))]
    UnsupportedLevel { needed: u32, supported: u32 },
    #[error("every node of this region has a zone: start this one with --zone")]
    NoZone,
    #[error(
        "this region holds namespace `{0}`, which requires encryption: start this node with an empty \
         data directory, and storage.key_file or storage.key_command"
    )]
    NotEncrypted(String),
    #[error(
        "this region has not finished erasing namespace `{0}`, which requires encryption: wait for \
         that, or start this node with an empty data directory, and storage.key_file or \
         storage.key_command"
    )]
    NotErased(String),
    #[error("node {0} cannot take the place of another, because it is leaving")]
    LeavingReplacement(NodeId),
    #[error(
        "the shards would have fewer replicas without node {0}: let a new node join first, or use \
         `tombolo ctl node remove`"
    )]
    FewerReplicas(NodeId),
    #[error("this region has not recorded its nodes yet: start all of them")]
    NotFounded,
    #[error("a shard can have from {REPLICAS_MIN} to {REPLICAS_MAX} replicas, not {0}")]
    Replicas(u32),
    #[error("cannot move shard {shard}: {blocker}")]
    CannotMove { shard: ShardId, blocker: Blocker },
}

/// Lists nodes or shards, as in "nodes 2 and 3".
pub fn list(kind: &str, ids: &BTreeSet<impl ToString>) -> String {
    let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
    match ids.split_last() {
        Some((last, [])) => format!("{kind} {last}"),
        Some((last, others)) => format!("{kind}s {} and {last}", others.join(", ")),
        None => format!("no {kind}"),
    }
}

/// How many of a region's nodes should vote: the largest odd number, up to five. With an even number,
/// one more node would have to respond, and nothing would be gained.
pub fn voter_count(nodes: usize) -> usize {
    nodes.min(VOTERS_MAX).saturating_sub(1) / 2 * 2 + 1
}

impl Roster {
    /// The first roster of a region, whose nodes all support `level`.
    pub fn new(level: u32, nodes: impl IntoIterator<Item = (NodeId, RosterNode)>) -> Self {
        let nodes: BTreeMap<_, _> = nodes.into_iter().collect();
        let next_id = nodes.last_key_value().map_or(1, |(last, _)| last.0 + 1);
        Self { version: 1, level, shared_level: OLDEST, next_id, nodes, ..Self::default() }
    }

    /// Encodes a copy for use outside the data store, with a checksum.
    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::with_capacity(512);
        writer.u8(COPY_VERSION);
        self.encode(&mut writer);
        writer.fixed64(xxh3_64(writer.as_slice()));
        writer.finish()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are damaged, or have another format.
    pub fn from_bytes(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let what = "roster";
        let checksum = bytes.split_off(bytes.len().saturating_sub(size_of::<u64>()));
        if Reader::new(what, checksum).fixed64()? != xxh3_64(&bytes) {
            return Err(DecodeError::Checksum { what });
        }
        Reader::read_all(what, COPY_VERSION, bytes, Self::decode)
    }

    /// Whether this roster is a change of `present`, and of no other.
    pub fn follows(&self, present: &Self) -> bool {
        self.version == present.version + 1
    }

    /// Identifies the region since its creation, by the data directory of its first node. `None` before
    /// the first roster.
    pub fn founding_id(&self) -> Option<u64> {
        let (_, first) = self.nodes.iter().chain(&self.removed).min_by_key(|(id, _)| **id)?;
        Some(xxh3_64(first.directory.as_bytes()))
    }

    /// Records the data directory of a node that has started for the first time; `None` if there is none.
    pub fn record_start(&self, directories: &BTreeMap<NodeId, String>) -> Option<Self> {
        let mut late = self.nodes.iter().filter(|(_, node)| node.known_directory().is_none());
        let (id, node, directory) =
            late.find_map(|(id, node)| Some((*id, node.clone(), directories.get(id)?.clone())))?;
        Some(self.changed(|next| drop(next.nodes.insert(id, RosterNode { directory, ..node }))))
    }

    /// Checks that a node that supports the level with this code can run in the region.
    ///
    /// # Errors
    /// If the region has finished an upgrade to a higher level.
    pub fn check_level(&self, supported: u32) -> Result<(), RosterError> {
        if understood(supported) < self.level {
            return Err(RosterError::UnsupportedLevel { needed: self.level, supported });
        }
        Ok(())
    }

    /// Whether the node was part of the region and is no longer.
    pub fn has_removed(&self, node: NodeId) -> bool {
        self.has_used(node) && !self.nodes.contains_key(&node)
    }

    /// Whether no new node can have this id.
    pub fn has_used(&self, id: NodeId) -> bool {
        id.0 < self.next_id && !self.skipped_ids.contains(&id)
    }

    fn use_id(&mut self, id: NodeId) {
        let earlier = self.skipped_ids.iter().copied().filter(|it| *it != id);
        let skipped = earlier.chain((self.next_id..id.0).map(NodeId));
        self.skipped_ids = skipped.rev().take(SKIPPED_MAX).collect();
        self.next_id = self.next_id.max(id.0.saturating_add(1));
    }

    /// The nodes that a node must be able to reach, if its groups have these members.
    pub fn connected<'a>(
        &'a self,
        members: &'a BTreeSet<u64>,
    ) -> impl Iterator<Item = (&'a NodeId, &'a RosterNode)> {
        let leaving = self.removed.iter().filter(|(id, _)| members.contains(&id.0));
        self.nodes.iter().chain(leaving)
    }

    pub(crate) fn forget(&mut self, id: NodeId) {
        self.placement.forget(id);
        if let Some(node) = self.nodes.remove(&id) {
            self.removed.insert(id, node);
            while REMOVED_MAX < self.removed.len() {
                // The first one may identify the region.
                let second = self.removed.keys().nth(1).copied();
                second.map(|id| self.removed.remove(&id));
            }
        }
    }

    pub(crate) fn changed(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = Self { version: self.version + 1, ..self.clone() };
        next.lift();
        change(&mut next);
        next
    }

    pub(crate) fn get(&self, id: NodeId) -> Result<&RosterNode, RosterError> {
        self.nodes.get(&id).ok_or(RosterError::Unknown(id))
    }

    /// Adds a node, and returns its id. If its address is that of a node that does not respond, it
    /// replaces that one: the operator has replaced a disk or a machine. `None` if nothing changes.
    ///
    /// # Errors
    /// If the id was used before, another node has one of the addresses and stays, or only this node lacks a zone.
    pub fn admit(
        &self,
        applicant: &Applicant,
        responds: impl Fn(NodeId) -> bool,
    ) -> Result<(NodeId, Option<Self>), RosterError> {
        let Applicant { directory, addresses, id, zone } = applicant;
        if let Some((id, _)) =
            self.nodes.iter().find(|(_, node)| node.known_directory() == Some(directory))
        {
            if applicant.id.is_some_and(|proven| proven != *id) {
                return Err(RosterError::OtherId(*id));
            }
            return Ok((*id, self.announce(*id, directory, addresses)));
        }
        let id = match *id {
            Some(id) if self.has_used(id) => {
                return Err(RosterError::IdUsed { id, next: self.next_id });
            }
            Some(id) => id,
            None => NodeId(self.next_id),
        };
        let has_address =
            |(_, node): &(&NodeId, &RosterNode)| node.addresses.raft == addresses.raft;
        let replaced = self.nodes.iter().find(has_address).map(|(id, _)| *id);
        if let Some(replaced) = replaced.filter(|replaced| responds(*replaced)) {
            return Err(RosterError::AddressUsed(replaced));
        }
        for (other, node) in self.nodes.iter().filter(|it| !has_address(it)) {
            let taken = node.addresses.all();
            if let Some(used) = addresses.all().into_iter().find(|it| taken.contains(it)) {
                return Err(RosterError::PortUsed(*other, used.clone()));
            }
        }
        if zone.is_none() && self.has_zones() {
            return Err(RosterError::NoZone);
        }
        let node = RosterNode {
            directory: directory.clone(),
            addresses: addresses.clone(),
            is_drained: false,
        };
        let next = self.changed(|next| {
            if let Some(replaced) = replaced {
                next.forget(replaced);
            }
            next.nodes.insert(id, node);
            next.use_id(id);
            if let Some(zone) = zone.clone() {
                next.placement.zones.insert(id, zone);
            }
        });
        Ok((id, Some(next)))
    }

    /// Records the addresses with which a node has started; `None` if they are known, or if the data
    /// directory is not that of the node.
    pub fn announce(&self, id: NodeId, directory: &str, addresses: &Addresses) -> Option<Self> {
        let node = self.nodes.get(&id).filter(|node| node.known_directory() == Some(directory))?;
        (node.addresses != *addresses).then(|| {
            let node = RosterNode { addresses: addresses.clone(), ..node.clone() };
            self.changed(|next| drop(next.nodes.insert(id, node)))
        })
    }

    /// Removes a node for good. `groups` has the present voters of each shard, and `responds` is
    /// whether a node is running. With placement, a running node is leaving until it hosts nothing.
    ///
    /// # Errors
    /// If a shard could lose its majority.
    pub fn remove(
        &self,
        id: NodeId,
        groups: &Voters,
        responds: impl Fn(NodeId) -> bool,
    ) -> Result<Self, RosterError> {
        self.get(id)?;
        if self.staying().all(|node| node == id) {
            return Err(RosterError::LastNode(id));
        }
        let next = self.changed(|next| {
            if self.is_placed() && responds(id) {
                next.placement.leaving.insert(id);
            } else {
                next.forget(id);
            }
        });
        let (mut shards, mut missing) = (BTreeSet::new(), BTreeSet::new());
        let affected = groups
            .iter()
            .map(|(shard, voters)| (*shard, voters))
            .filter(|(shard, _)| self.names(*shard, id));
        for (shard, present) in affected {
            // A change needs a majority of the present voters and of the new ones.
            for voters in [present, &next.future_voters(shard, present, &responds)] {
                let silent = voters.iter().copied().filter(|voter| !responds(*voter));
                let silent: BTreeSet<_> = silent.collect();
                if voters.len() <= 2 * silent.len() {
                    shards.insert(shard);
                    missing.extend(silent);
                }
            }
        }
        if !shards.is_empty() {
            return Err(RosterError::MajorityLost { removed: id, shards, silent: missing });
        }
        next.check_leaders(groups)?;
        Ok(next)
    }

    /// Keeps a node that is leaving. `None` if it is not.
    ///
    /// # Errors
    /// If it is not in the region.
    pub fn cancel_removal(&self, id: NodeId) -> Result<Option<Self>, RosterError> {
        if self.has_removed(id) && id.0 > 0 {
            return Err(RosterError::HasLeft(id));
        }
        self.get(id)?;
        Ok(self
            .is_leaving(id)
            .then(|| self.changed(|next| next.placement.leaving.retain(|it| *it != id))))
    }

    /// Removes a node for good, like [`remove`](Self::remove), because another one takes its place.
    ///
    /// # Errors
    /// If the other node does not run, or if a shard would tolerate fewer failures than the operator
    /// expects. A mistyped command must not remove a healthy node.
    pub fn replace(
        &self,
        id: NodeId,
        by: NodeId,
        groups: &Voters,
        responds: impl Fn(NodeId) -> bool,
    ) -> Result<Self, RosterError> {
        self.get(by)?;
        if id == by {
            return Err(RosterError::OwnReplacement(id));
        }
        if !responds(by) {
            return Err(RosterError::SilentReplacement(by));
        }
        if self.is_placed() {
            self.check_replacement(id, by, groups, &responds)?;
            return self.remove(id, groups, responds);
        }
        if groups.values().any(|voters| voters.contains(&by)) {
            return Err(RosterError::NoReplacement(by));
        }
        let next = self.remove(id, groups, &responds)?;
        for present in groups.values() {
            let voters = next.voters(present);
            if voters.len() < present.len().min(self.voters(present).len()) {
                return Err(RosterError::ReplacementTaken(by));
            }
            for silent in voters.into_iter().filter(|voter| !responds(*voter)) {
                if !present.contains(&silent) {
                    return Err(RosterError::SilentSuccessor(silent));
                }
                if responds(id) {
                    return Err(RosterError::OtherIsSilent { healthy: id, silent });
                }
            }
        }
        Ok(next)
    }

    /// With placement, a new node gets replicas as soon as it joins, so it may vote already.
    fn check_replacement(
        &self,
        id: NodeId,
        by: NodeId,
        groups: &Voters,
        responds: impl Fn(NodeId) -> bool,
    ) -> Result<(), RosterError> {
        self.get(id)?;
        if self.is_leaving(by) {
            return Err(RosterError::LeavingReplacement(by));
        }
        let others = || self.staying().filter(|&node| node != id);
        let voters = groups.values().map(BTreeSet::len).max().unwrap_or(0);
        let needed = voters.min(self.placement.replicas as usize);
        if others().count() < needed {
            return Err(RosterError::FewerReplicas(id));
        }
        let votes = |node: &NodeId| groups.values().any(|voters| voters.contains(node));
        match others().filter(votes).find(|&node| !responds(node)) {
            Some(silent) if responds(id) => Err(RosterError::OtherIsSilent { healthy: id, silent }),
            Some(_) | None => Ok(()),
        }
    }

    /// Forbids a node to lead shards, or allows it again. `None` if nothing changes.
    ///
    /// # Errors
    /// If there is no such node, or no other one could lead a shard. `groups` has the present voters
    /// of each.
    pub fn drain(
        &self,
        id: NodeId,
        is_drained: bool,
        groups: &Voters,
    ) -> Result<Option<Self>, RosterError> {
        let node = self.get(id)?;
        if node.is_drained == is_drained {
            return Ok(None);
        }
        let changed = RosterNode { is_drained, ..node.clone() };
        let next = self.changed(|next| drop(next.nodes.insert(id, changed)));
        if is_drained {
            next.check_leaders(groups)?;
        }
        Ok(Some(next))
    }

    /// Raises the level of the region to the one that its nodes support. From then on, no node can
    /// return to an older version. `None` if nothing changes.
    ///
    /// `supported` has the newest level of each node that responds.
    ///
    /// # Errors
    /// If a node does not respond, or runs an older version than another one.
    pub fn finish_upgrade(
        &self,
        supported: &BTreeMap<NodeId, u32>,
    ) -> Result<Option<Self>, RosterError> {
        let nodes = || self.nodes.keys().copied();
        let silent: BTreeSet<_> = nodes().filter(|node| !supported.contains_key(node)).collect();
        if !silent.is_empty() {
            return Err(RosterError::Silent(silent));
        }
        let newest = supported.values().copied().max().unwrap_or(self.level);
        if newest <= self.level {
            return Ok(None);
        }
        let outdated: BTreeSet<_> = nodes().filter(|node| supported[node] < newest).collect();
        if !outdated.is_empty() {
            return Err(RosterError::Outdated(outdated));
        }
        Ok(Some(self.changed(|next| next.level = newest)))
    }

    /// Notes that all regions have `level`. Returns `None` if there is nothing to note.
    pub fn share_level(&self, level: u32) -> Option<Self> {
        let is_new = level <= self.level && self.shared_level < level;
        is_new.then(|| self.changed(|next| next.shared_level = level))
    }

    /// Checks that every group has a voter that may lead.
    fn check_leaders(&self, groups: &Voters) -> Result<(), RosterError> {
        let may_lead = |node: &NodeId| self.nodes.get(node).is_some_and(|node| !node.is_drained);
        let can_lead = |(shard, present)| {
            self.future_voters(shard, present, |node| may_lead(&node)).iter().any(may_lead)
        };
        let mut groups = groups.iter().map(|(shard, voters)| (*shard, voters));
        if groups.all(can_lead) { Ok(()) } else { Err(RosterError::AllDrained) }
    }

    /// The nodes that should vote in a group, which now has the voters `present`: those that are
    /// still in the region, and others up to [`voter_count`]. With placement, see [`Self::wanted`].
    pub fn voters(&self, present: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let (mut voters, others): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            self.nodes.keys().copied().partition(|node| present.contains(node));
        let missing = voter_count(self.nodes.len()).saturating_sub(voters.len());
        voters.extend(others.into_iter().take(missing));
        voters
    }
}

fields!(RosterNode { directory, addresses, is_drained });
fields!(Addresses { client, raft, link, http });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::code;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn one_group(voters: &[u64]) -> Voters {
        [(ShardId(0), ids(voters))].into()
    }

    fn addresses(host: &str) -> Addresses {
        let address = |port| format!("{host}:{port}");
        Addresses {
            client: address(7101),
            raft: address(7102),
            link: address(7103),
            http: address(7104),
        }
    }

    fn node(id: u64) -> (NodeId, RosterNode) {
        let (directory, addresses) = (format!("directory-{id}"), addresses(&format!("host-{id}")));
        (NodeId(id), RosterNode { directory, addresses, is_drained: false })
    }

    fn roster(nodes: &[u64]) -> Roster {
        Roster::new(OLDEST, nodes.iter().copied().map(node))
    }

    fn applicant(directory: &str, host: &str) -> Applicant {
        let directory = directory.to_owned();
        Applicant { directory, addresses: addresses(host), id: None, zone: None }
    }

    #[test]
    fn a_region_has_an_odd_number_of_voters_up_to_five() {
        let voters = |nodes: &[u64], present: &[u64]| roster(nodes).voters(&ids(present));
        assert_eq!(voters(&[1, 2], &[1]), ids(&[1]), "a second node only learns");
        assert_eq!(voters(&[1, 2, 3], &[1]), ids(&[1, 2, 3]));
        assert_eq!(voters(&[1, 2, 3, 4], &[1, 2, 3]), ids(&[1, 2, 3]));
        assert_eq!(voters(&[1, 2, 4], &[1, 2, 3]), ids(&[1, 2, 4]), "node 4 replaces node 3");
        assert_eq!(voters(&[1, 2, 3, 4, 5, 6], &[2, 6, 4]), ids(&[1, 2, 3, 4, 6]));
        assert_eq!(voters(&[1, 2], &[1, 2]), ids(&[1, 2]), "no voter is lost");
    }

    #[test]
    fn a_node_that_joins_gets_a_new_id_and_keeps_it() {
        let region = roster(&[1, 2, 5]);
        let (id, joined) = region.admit(&applicant("new", "host-9"), |_| true).unwrap();
        let joined = joined.unwrap();
        assert_eq!((id, joined.next_id), (NodeId(6), 7));
        assert!(joined.follows(&region));
        assert_eq!(joined.admit(&applicant("new", "host-9"), |_| true), Ok((id, None)));
        let (same, moved) = joined.admit(&applicant("new", "host-8"), |_| true).unwrap();
        assert_eq!(same, id);
        assert_eq!(moved.unwrap().nodes[&id].addresses, addresses("host-8"));
    }

    #[test]
    fn a_copy_round_trips_and_any_damage_is_detected() {
        let (directory, addresses) = ("directory".to_owned(), Addresses::default());
        let node = RosterNode { directory, addresses, is_drained: false };
        let roster = Roster::new(OLDEST, [(NodeId(4), node)]);
        let bytes = roster.to_bytes();
        assert_eq!(Roster::from_bytes(bytes.clone()), Ok(roster));
        for at in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 1;
            assert!(Roster::from_bytes(damaged.into()).is_err());
            assert!(Roster::from_bytes(bytes.slice(..at)).is_err());
        }
    }

    #[test]
    fn a_late_node_gets_its_directory_once_and_does_not_change_the_founding_id() {
        let (complete, late) = (roster(&[1, 2, 3]), NodeId(3));
        let mut nodes = complete.nodes.clone();
        let directory = std::mem::take(&mut nodes.get_mut(&late).unwrap().directory);
        let region = Roster::new(OLDEST, nodes);
        assert_eq!(region.founding_id(), complete.founding_id());
        assert_eq!(Roster::from_bytes(region.to_bytes()).as_ref(), Ok(&region));
        assert_eq!(region.record_start(&BTreeMap::new()), None);
        let started = region.record_start(&[(late, directory)].into()).unwrap();
        assert!(started.follows(&region) && started.nodes == complete.nodes);
        assert_eq!(started.record_start(&[(late, "other".to_owned())].into()), None);
        assert_eq!(started.founding_id(), region.founding_id());
    }

    #[test]
    fn a_region_keeps_its_founding_id_when_all_of_its_nodes_are_replaced() {
        let mut region = roster(&[1, 2, 3]);
        let founding_id = region.founding_id();
        assert!(founding_id.is_some() && Roster::default().founding_id().is_none());
        for number in 4..40 {
            let name = format!("node-{number}");
            let (_, joined) = region.admit(&applicant(&name, &name), |_| true).unwrap();
            region = joined.unwrap();
            region = region.remove(NodeId(number - 3), &Voters::new(), |_| true).unwrap();
            assert_eq!(region.founding_id(), founding_id);
        }
        assert_eq!(region.removed.len(), REMOVED_MAX);
    }

    #[test]
    fn a_node_with_an_empty_disk_replaces_the_silent_one_at_its_address() {
        let region = roster(&[1, 2, 3]);
        let applicant = applicant("new", "host-2");
        let used = region.admit(&applicant, |_| true);
        assert_eq!(used, Err(RosterError::AddressUsed(NodeId(2))));
        let (id, next) = region.admit(&applicant, |node| node != NodeId(2)).unwrap();
        let next = next.unwrap();
        assert_eq!(next.nodes.keys().copied().collect::<BTreeSet<_>>(), ids(&[1, 3, 4]));
        assert!(id == NodeId(4) && next.has_removed(NodeId(2)) && !next.has_removed(NodeId(5)));
        let again = Applicant { id: Some(NodeId(2)), ..applicant };
        let again = Applicant { directory: "third".to_owned(), ..again };
        assert_eq!(
            next.admit(&again, |_| false),
            Err(RosterError::IdUsed { id: NodeId(2), next: 5 })
        );
    }

    #[test]
    fn nodes_with_certificates_join_in_any_order_but_each_id_only_once() {
        let admit = |region: &Roster, id, directory: &str| {
            let node = Applicant { id: Some(NodeId(id)), ..applicant(directory, directory) };
            region.admit(&node, |_| true).map(|(_, next)| next.unwrap())
        };
        let region = admit(&roster(&[1]), 4, "d").unwrap();
        assert!(!region.has_removed(NodeId(2)));

        let mut region = admit(&region, 2, "b").unwrap();
        assert_eq!((region.next_id, &region.skipped_ids), (5, &ids(&[3])));
        region.forget(NodeId(2));
        assert_eq!(admit(&region, 2, "e"), Err(RosterError::IdUsed { id: NodeId(2), next: 5 }));
        assert_eq!(admit(&region, 1 << 40, "f").unwrap().skipped_ids.len(), SKIPPED_MAX);
    }

    #[test]
    fn only_a_node_that_does_not_vote_can_take_the_place_of_another() {
        let groups = one_group(&[1, 2, 3]);
        let replace = |id, by, silent: &[u64]| {
            let responds = |node| !ids(silent).contains(&node);
            let replaced =
                roster(&[1, 2, 3, 4, 5]).replace(NodeId(id), NodeId(by), &groups, responds);
            replaced.map(|next| next.nodes.into_keys().collect::<BTreeSet<_>>())
        };
        assert_eq!(replace(3, 5, &[3]), Ok(ids(&[1, 2, 4, 5])));
        assert_eq!(replace(3, 2, &[3]), Err(RosterError::NoReplacement(NodeId(2))));
        assert_eq!(replace(4, 3, &[3]), Err(RosterError::SilentReplacement(NodeId(3))), "swapped");
        assert_eq!(replace(4, 4, &[3]), Err(RosterError::OwnReplacement(NodeId(4))));
        assert_eq!(replace(3, 4, &[4]), Err(RosterError::SilentReplacement(NodeId(4))));
        assert_eq!(replace(3, 5, &[3, 4]), Err(RosterError::SilentSuccessor(NodeId(4))));
        assert_eq!(replace(3, 6, &[3]), Err(RosterError::Unknown(NodeId(6))));
    }

    #[test]
    fn a_running_node_is_not_replaced_while_a_lost_one_votes() {
        let (region, groups) = (roster(&[1, 2, 3, 4]), one_group(&[1, 2, 3]));
        let (healthy, silent) = (NodeId(2), NodeId(3));
        let mistyped = region.replace(healthy, NodeId(4), &groups, |node| node != silent);
        assert_eq!(mistyped, Err(RosterError::OtherIsSilent { healthy, silent }));
        assert!(region.replace(healthy, NodeId(4), &groups, |_| true).is_ok());

        let (region, groups) = (roster(&[1, 2, 3, 4, 5, 6]), one_group(&[1, 2, 3, 4, 5]));
        let responds = |node| !ids(&[4, 5]).contains(&node);
        assert!(region.replace(NodeId(4), NodeId(6), &groups, responds).is_ok(), "two are lost");
    }

    #[test]
    fn one_node_does_not_take_the_place_of_two() {
        let groups = one_group(&[1, 2, 3]);
        let replace = |region: Roster, id| region.replace(NodeId(id), NodeId(4), &groups, |_| true);
        let copying = replace(roster(&[1, 2, 3, 4]), 3).unwrap();
        assert_eq!(replace(copying, 2), Err(RosterError::ReplacementTaken(NodeId(4))));
        let shrunk =
            roster(&[1, 2, 4]).replace(NodeId(2), NodeId(4), &one_group(&[1, 2]), |_| true);
        assert_eq!(shrunk, Err(RosterError::ReplacementTaken(NodeId(4))));
    }

    #[test]
    fn no_removal_endangers_a_majority() {
        let region = roster(&[1, 2, 3]);
        let groups = one_group(&[1, 2, 3]);
        let remove = |id, silent: &[u64]| {
            let silent = ids(silent);
            region.remove(NodeId(id), &groups, |node| !silent.contains(&node))
        };
        assert!(remove(3, &[]).is_ok());
        assert!(remove(3, &[3]).is_ok(), "it is the node that has failed");
        let (removed, shards, silent) = (NodeId(3), [ShardId(0)].into(), ids(&[2]));
        assert_eq!(remove(3, &[2]), Err(RosterError::MajorityLost { removed, shards, silent }));
        assert_eq!(remove(9, &[]), Err(RosterError::Unknown(NodeId(9))));
        let last = roster(&[1]).remove(NodeId(1), &groups, |_| true);
        assert_eq!(last, Err(RosterError::LastNode(NodeId(1))));
    }

    #[test]
    fn one_node_can_always_lead() {
        let region = roster(&[1, 2, 3]);
        let groups = one_group(&[1, 2, 3]);
        let drain = |region: &Roster, id| region.drain(NodeId(id), true, &groups);
        let drained = drain(&drain(&region, 1).unwrap().unwrap(), 2).unwrap().unwrap();
        assert_eq!(drain(&drained, 2), Ok(None));
        assert_eq!(drain(&drained, 3), Err(RosterError::AllDrained));
        assert_eq!(drained.remove(NodeId(3), &groups, |_| true), Err(RosterError::AllDrained));
        assert!(drained.drain(NodeId(1), false, &groups).unwrap().is_some());
        let learner = roster(&[1, 2]).drain(NodeId(1), true, &one_group(&[1]));
        assert_eq!(learner, Err(RosterError::AllDrained), "node 2 only has a copy");
    }

    #[test]
    fn an_upgrade_is_finished_only_when_all_nodes_run_the_new_version() {
        let region = roster(&[1, 2, 3]);
        let finish = |levels: &[(u64, u32)]| {
            let supported =
                levels.iter().map(|(node, level)| (NodeId(*node), code(*level))).collect();
            region.finish_upgrade(&supported)
        };
        assert_eq!(finish(&[(1, 5), (2, 5), (3, 5)]), Ok(None), "there is no new version");
        assert_eq!(finish(&[(1, 5), (2, 5)]), Err(RosterError::Silent(ids(&[3]))));
        assert_eq!(finish(&[(1, 6), (3, 6)]), Err(RosterError::Silent(ids(&[2]))));
        assert_eq!(finish(&[(1, 6), (2, 6), (3, 5)]), Err(RosterError::Outdated(ids(&[3]))));
        let next = finish(&[(1, 6), (2, 6), (3, 6)]).unwrap().unwrap();
        assert!(next.follows(&region) && next.level == code(6));
    }

    #[test]
    fn a_reported_move_counts_until_the_roster_changes_the_addresses() {
        let (region, mut moves) = (roster(&[1, 2]), Moves::default());
        let host = |moves: &Moves, region: &Roster| moves.apply(region).nodes[&NodeId(2)].clone();
        let moved = applicant("directory-2", "host-7");
        for (directory, id) in [("other", None), ("directory-2", Some(NodeId(1)))] {
            let forged = Applicant { directory: directory.to_owned(), id, ..moved.clone() };
            assert!(!moves.record(&region, &forged));
        }
        assert_eq!(moves.apply(&region), region);
        assert!(moves.record(&region, &moved));
        assert_eq!(host(&moves, &region).addresses, addresses("host-7"));
        let later = region.announce(NodeId(2), "directory-2", &addresses("host-8")).unwrap();
        assert_eq!(host(&moves, &later).addresses, addresses("host-8"));
    }

    #[test]
    fn a_changed_address_is_recorded_only_for_the_same_directory() {
        let region = roster(&[1, 2]);
        let announce = |directory, host| region.announce(NodeId(2), directory, &addresses(host));
        assert_eq!(announce("directory-2", "host-2"), None);
        assert_eq!(announce("other", "host-7"), None);
        assert!(announce("directory-2", "host-7").is_some());
    }
}
