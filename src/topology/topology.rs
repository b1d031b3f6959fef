//! The regions of the cluster, and the nodes of the local one.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tombolo_consensus::Fence;
use tombolo_core::{
    Member, Members, NodeId, RegionId, ShardId,
    catalog::Region,
    is_address,
    members::Cluster,
    roster::{Addresses, Roster, RosterNode},
    split::ShardTree,
    token::{TokenKey, decode_decision},
};

use crate::{Encrypted, Homes, KnownSplits, Levels, PlacementConfig, Policies};

/// Replaces a value, and notifies subscribers if it differs.
pub fn publish<T: PartialEq + ?Sized>(current: &watch::Sender<Arc<T>>, new: Arc<T>) {
    current.send_if_modified(|current| {
        let differs = *current != new;
        *current = new;
        differs
    });
}

/// A node of the local region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    /// Address for clients.
    pub client: String,
    /// Address for the other nodes of the region.
    pub raft: String,
    /// Address for other regions.
    pub link: String,
    /// Address for monitoring.
    pub http: String,
    /// Whether it must not lead shards, because an operator is about to stop it.
    pub is_drained: bool,
}

/// The nodes of the local region, in order of their numbers: those of the configuration, until the
/// region has a roster.
#[derive(Clone, Debug)]
pub struct Nodes(watch::Sender<Arc<[Node]>>);

impl Nodes {
    pub fn new(mut nodes: Vec<Node>) -> Self {
        nodes.sort_by_key(|node| node.id);
        Self(watch::Sender::new(nodes.into()))
    }

    /// Replaces the nodes by those of the roster, if the region has one.
    pub fn follow(&self, roster: &Roster) {
        if roster.version == 0 {
            return;
        }
        let node = |(&id, node): (&NodeId, &RosterNode)| {
            let Addresses { client, raft, link, http } = node.addresses.clone();
            Node { id, client, raft, link, http, is_drained: node.is_drained }
        };
        publish(&self.0, roster.nodes.iter().map(node).collect());
    }
}

/// The regions of the configuration and of the catalog, in order of their numbers.
///
/// A configured region keeps its configured link addresses. They are followed by those in the catalog
/// and those that the region reports itself, because its nodes may have been replaced.
///
/// Regions in the configuration of another node of this region count, too. Otherwise, this node could
/// drop tombstones that they still need.
#[derive(Clone, Debug)]
pub struct Regions {
    configured: Vec<Region>,
    /// Whether to use addresses that are not configured.
    learns_addresses: bool,
    learned: Arc<Mutex<Learned>>,
    /// The home region of the catalog, according to the catalog and to others.
    pub homes: Homes,
    current: watch::Sender<Arc<[Region]>>,
}

/// Link addresses that are taken from one report of a region.
const REPORTED_MAX: usize = 1024;
/// Those of earlier reports that are kept beside them.
const OUTDATED_MAX: usize = 32;

/// Regions and link addresses that are not from the configuration.
#[derive(Debug, Default)]
struct Learned {
    /// The regions of the configuration, and those that the catalog has or had.
    regions: BTreeMap<RegionId, Region>,
    /// The configured regions of other nodes.
    of_nodes: BTreeMap<NodeId, Vec<Region>>,
    catalog: BTreeMap<RegionId, Vec<String>>,
    reported: BTreeMap<RegionId, Vec<String>>,
    /// The reported addresses that are more than a [claim](Regions::claim).
    vouched: BTreeMap<RegionId, BTreeSet<String>>,
}

impl Regions {
    pub fn new(mut configured: Vec<Region>, learns_addresses: bool) -> Self {
        configured.sort_by_key(|region| region.id);
        let (current, _) = watch::channel(configured.clone().into());
        let regions = configured.iter().map(|region| (region.id, region.clone())).collect();
        let learned = Arc::new(Mutex::new(Learned { regions, ..Learned::default() }));
        Self { configured, learns_addresses, learned, homes: Homes::default(), current }
    }

    /// The regions in this node's configuration.
    pub fn configured(&self) -> &[Region] {
        &self.configured
    }

    /// Records the regions in the configuration of another node of this region.
    pub fn report_configured(&self, node: NodeId, regions: Vec<Region>) {
        let mut learned = self.learned.lock();
        learned.of_nodes.insert(node, regions);
        self.publish(&learned);
    }

    /// Forgets the reports of nodes that are no longer in this region.
    pub fn retain_nodes(&self, nodes: &BTreeSet<NodeId>) {
        let mut learned = self.learned.lock();
        learned.of_nodes.retain(|node, _| nodes.contains(node));
        self.publish(&learned);
    }

    /// Updates the regions from the catalog.
    pub fn update(&self, catalog: impl IntoIterator<Item = Region>) {
        let mut learned = self.learned.lock();
        // Regions that are missing in the catalog are kept: this region may have started over with
        // an empty catalog, and must still reach them.
        let mut regions: BTreeMap<RegionId, Region> = learned
            .regions
            .values()
            .map(|it| (it.id, Region::new(it.id, it.name.clone(), Vec::new())))
            .collect();
        for entry in catalog {
            learned.catalog.insert(entry.id, entry.link_addresses.clone());
            let is_configured = self.is_configured(entry.id);
            match regions.entry(entry.id) {
                Entry::Occupied(present) if is_configured => {
                    let region = present.into_mut();
                    if region.decided < entry.decided {
                        (region.decided, region.decision) = (entry.decided, entry.decision);
                    }
                }
                slot => drop(slot.insert_entry(entry)),
            }
        }
        learned.regions = regions;
        self.publish(&learned);
    }

    /// Records the link addresses that a node reports which is known to belong to the region.
    pub fn report(&self, region: RegionId, link_addresses: Vec<String>) {
        self.learn(region, &link_addresses, true);
    }

    /// Records the link addresses of nodes for which nobody vouches. The whole region may have moved there,
    /// or they are a copy of it.
    pub fn claim(&self, region: RegionId, link_addresses: &[String]) {
        self.learn(region, link_addresses, false);
    }

    /// Forgets all claims of a region, if one of them is the address of a copy.
    pub fn reject_claim(&self, region: RegionId, address: &str) {
        let mut learned = self.learned.lock();
        let Learned { reported, vouched, .. } = &mut *learned;
        let (reported, vouched) =
            (reported.entry(region).or_default(), vouched.entry(region).or_default());
        if reported.iter().any(|known| known == address) && !vouched.contains(address) {
            reported.retain(|known| vouched.contains(known));
            self.publish(&learned);
        }
    }

    /// Whether an operator has given this address of a region, or a node at such an address has reported it.
    pub fn is_vouched(&self, id: RegionId, address: &str) -> bool {
        if self.is_given(id, address) {
            return true;
        }
        let learned = self.learned.lock();
        let of_nodes = learned.of_nodes.values().flatten().filter(|region| region.id == id);
        of_nodes.flat_map(|region| &region.link_addresses).any(|known| known == address)
            || learned.vouched.get(&id).is_some_and(|vouched| vouched.contains(address))
    }

    /// Earlier addresses are kept: until all nodes of that region know of a change, they report different ones,
    /// and each change reopens the links.
    fn learn(&self, region: RegionId, link_addresses: &[String], is_vouched: bool) {
        let mut learned = self.learned.lock();
        let Learned { reported, vouched, .. } = &mut *learned;
        let (reported, vouched) =
            (reported.entry(region).or_default(), vouched.entry(region).or_default());
        let valid = link_addresses.iter().filter(|address| is_address(address, 1));
        let current: Vec<&String> = valid.take(REPORTED_MAX).collect();
        for &address in &current {
            if !reported.contains(address) {
                reported.push(address.clone());
            }
        }
        let excess = reported.len().saturating_sub(current.len() + OUTDATED_MAX);
        reported
            .extract_if(.., |address| !current.contains(&&*address))
            .take(excess)
            .for_each(drop);
        if is_vouched {
            vouched.extend(current.into_iter().cloned());
        }
        vouched.retain(|address| reported.contains(address));
        self.publish(&learned);
    }

    fn publish(&self, learned: &Learned) {
        let with_addresses = |region: &Region| {
            let link_addresses = self.link_addresses(region.id, learned);
            Region { link_addresses, ..region.clone() }
        };
        let mut regions: Vec<Region> = learned.regions.values().map(with_addresses).collect();
        for other in learned.of_nodes.values().flatten() {
            if regions.iter().all(|known| known.id != other.id && known.name != other.name) {
                regions.push(other.clone());
            }
        }
        regions.sort_by_key(|region| region.id);
        publish(&self.current, regions.into());
    }

    /// Whether an operator has given this address of a region, in the configuration or the catalog.
    pub fn is_given(&self, id: RegionId, address: &str) -> bool {
        let learned = self.learned.lock();
        let configured = self.configured.iter().filter(|region| region.id == id);
        let given = configured.map(|region| &region.link_addresses).chain(learned.catalog.get(&id));
        given.flatten().any(|it| it == address)
    }

    fn link_addresses(&self, id: RegionId, learned: &Learned) -> Vec<String> {
        let configured = self.configured.iter().find(|region| region.id == id);
        let mut addresses = configured.map_or_else(Vec::new, |it| it.link_addresses.clone());
        let in_catalog = learned.catalog.get(&id).filter(|_| !self.has_fixed_addresses(id));
        let reported = learned.reported.get(&id).filter(|_| self.learns_addresses);
        for address in [in_catalog, reported].into_iter().flatten().flatten() {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Whether a region may be called at addresses that only its nodes have named.
    pub const fn learns_addresses(&self) -> bool {
        self.learns_addresses
    }

    fn is_configured(&self, id: RegionId) -> bool {
        self.configured.iter().any(|region| region.id == id)
    }

    /// Whether the link addresses of a region can only be changed in the configuration.
    pub fn has_fixed_addresses(&self, id: RegionId) -> bool {
        !self.learns_addresses && self.is_configured(id)
    }

    fn current(&self) -> Arc<[Region]> {
        Arc::clone(&self.current.borrow())
    }
}

/// The regions of the cluster, and the nodes of this one. Only `splits`, `regions`, `nodes`, `levels`,
/// `policies` and `encrypted` change while the process runs.
#[derive(Clone, Debug)]
pub struct Topology {
    pub fence: Fence,
    pub cluster_id: String,
    /// Derived from the cluster's secret.
    pub key: TokenKey,
    /// This region.
    pub region: RegionId,
    pub region_name: String,
    /// Whether this region joins a cluster that has data. It accepts no writes before it has copied
    /// the data.
    pub joins: bool,
    /// This node.
    pub node: NodeId,
    /// Random, so that it differs between this node and a copy of it.
    pub process: u64,
    /// The newest release level that this node supports.
    pub level: u32,
    /// The addresses of this node, as configured.
    pub addresses: Addresses,
    /// The zone of this node, as configured.
    pub zone: Option<String>,
    pub placement: PlacementConfig,
    /// Raft addresses at which other nodes of this region may be, if they have left those in the
    /// roster.
    pub other_addresses: Vec<String>,
    /// Whether this node has the setting `detach_as`.
    pub is_detached: bool,
    /// In a detached copy: the Raft addresses of the original's nodes.
    pub original_addresses: Vec<String>,
    /// In a copy that is not detached: the Raft address at which the region has found the original.
    pub found_original: OnceLock<String>,
    pub splits: KnownSplits,
    pub regions: Regions,
    pub nodes: Nodes,
    pub levels: Levels,
    pub policies: Policies,
    pub encrypted: Encrypted,
    /// The setting `catalog.home`; see [`catalog_home`](Self::catalog_home).
    pub configured_home: RegionId,
}

impl Topology {
    /// All regions, in order of their numbers.
    pub fn regions(&self) -> Arc<[Region]> {
        self.regions.current()
    }

    /// The cluster, as the basis for an operator's decision in this region.
    pub fn cluster<'a>(&self, regions: &'a [Region]) -> Cluster<'a> {
        Cluster { regions, local: self.region, catalog_home: self.catalog_home() }
    }

    /// Whether `decision` is authenticated with this cluster's key, and states that `region` is
    /// `member`.
    pub fn is_authenticated(&self, region: RegionId, member: Member, decision: &Bytes) -> bool {
        decode_decision(&self.key, decision) == Ok((region, member))
    }

    /// The latest decisions on regions.
    pub fn decided(&self) -> Members {
        self.regions().iter().filter_map(|region| Some((region.id, region.decided?))).collect()
    }

    /// Notifies of every change of the regions.
    pub fn watch_regions(&self) -> watch::Receiver<Arc<[Region]>> {
        self.regions.current.subscribe()
    }

    pub fn region(&self, id: RegionId) -> Option<Region> {
        self.regions().iter().find(|region| region.id == id).cloned()
    }

    pub fn region_named(&self, name: &str) -> Option<Region> {
        self.regions().iter().find(|region| region.name == name).cloned()
    }

    /// The name of a region; its number if the topology does not list it.
    pub fn region_name(&self, id: RegionId) -> String {
        self.region(id).map_or_else(|| id.to_string(), |region| region.name)
    }

    pub fn local_name(&self) -> String {
        self.region_name.clone()
    }

    /// The other regions, fenced and removed ones included.
    pub fn others(&self) -> Vec<Region> {
        self.regions().iter().filter(|region| region.id != self.region).cloned().collect()
    }

    /// The other regions that are neither fenced nor removed.
    pub fn peers(&self) -> Vec<Region> {
        let mut others = self.others();
        others.retain(|region| !region.member().state.is_excluded());
        others
    }

    /// Hides the addresses that a detached copy has inherited, until their nodes report new ones. Otherwise,
    /// clients and forwarded requests would go to the original.
    pub fn without_original(&self, mut roster: Roster) -> Roster {
        // No process can listen on port 0.
        let nowhere = Addresses { raft: "127.0.0.1:0".to_owned(), ..Addresses::default() };
        for (&id, node) in roster.nodes.iter_mut().chain(&mut roster.removed) {
            if self.original_addresses.contains(&node.addresses.raft) {
                node.addresses.clone_from(if id == self.node { &self.addresses } else { &nowhere });
            }
        }
        roster
    }

    /// All nodes of this region, in order of their numbers.
    pub fn nodes(&self) -> Arc<[Node]> {
        Arc::clone(&self.nodes.0.borrow())
    }

    /// The addresses at which other regions reach the nodes of this one. The roster may not have that of
    /// this node yet.
    pub fn link_addresses(&self) -> Vec<String> {
        let others = self.other_nodes().into_iter().map(|node| node.link);
        [self.addresses.link.clone()].into_iter().chain(others).collect()
    }

    pub fn node(&self, id: NodeId) -> Option<Node> {
        let nodes = self.nodes();
        nodes.binary_search_by_key(&id, |node| node.id).ok().map(|at| nodes[at].clone())
    }

    /// Whether an operator has forbidden this node to lead shards.
    pub fn is_drained(&self) -> bool {
        self.nodes().iter().any(|node| node.id == self.node && node.is_drained)
    }

    /// All nodes of this region except this one.
    pub fn other_nodes(&self) -> Vec<Node> {
        self.nodes().iter().filter(|node| node.id != self.node).cloned().collect()
    }

    /// The same in all regions.
    pub const fn tree(&self) -> ShardTree {
        self.splits.tree()
    }

    /// The shard with a key of a user's namespace, as far as this node knows.
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.splits.shard_of(key)
    }

    /// The shard that a message names, if the cluster can have it. It may have split, or not exist yet.
    pub fn shard_numbered(&self, number: u64) -> Option<ShardId> {
        u16::try_from(number).ok().map(ShardId).filter(|&id| self.tree().position(id).is_some())
    }

    /// The shard that holds the catalog.
    pub fn catalog_shard(&self) -> ShardId {
        self.tree().catalog()
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::MemberState;

    use super::*;

    fn region(id: u16, name: &str) -> Region {
        let link_addresses = vec![format!("{name}:7103")];
        Region::new(RegionId(id), name.to_owned(), link_addresses)
    }

    fn entry(id: u16, name: &str, address: &str, state: MemberState) -> Region {
        let member = Member { incarnation: 1, state };
        let link_addresses = vec![address.to_owned()];
        let key = TokenKey::without_secret("test");
        Region::new(RegionId(id), name.to_owned(), link_addresses).with_decision(member, &key)
    }

    #[test]
    fn the_catalog_adds_regions_and_decisions_but_does_not_change_configured_addresses() {
        let regions = Regions::new(vec![region(2, "eu"), region(1, "us")], false);
        let mut changes = regions.current.subscribe();
        regions.update([]);
        assert!(!changes.has_changed().unwrap());
        regions.update([
            entry(3, "ap", "ap:1", MemberState::Joining),
            entry(2, "eu", "elsewhere:1", MemberState::Fenced),
        ]);
        assert!(changes.has_changed().unwrap());
        let current: Vec<_> = changes
            .borrow_and_update()
            .iter()
            .map(|it| (it.name.clone(), it.link_addresses.clone(), it.decided.map(|it| it.state)))
            .collect();
        let row =
            |name: &str, address: &str, state| (name.to_owned(), vec![address.to_owned()], state);
        assert_eq!(
            current,
            [
                row("us", "us:7103", None),
                row("eu", "eu:7103", Some(MemberState::Fenced)),
                row("ap", "ap:1", Some(MemberState::Joining)),
            ]
        );
    }

    #[test]
    fn a_region_counts_as_long_as_any_node_has_it_in_its_configuration() {
        let regions = Regions::new(vec![region(1, "us")], true);
        regions.report_configured(NodeId(2), vec![region(1, "other"), region(2, "eu")]);
        regions.report_configured(NodeId(3), vec![region(4, "us"), region(3, "ap")]);
        regions.update([]);
        assert_eq!(*regions.current(), [region(1, "us"), region(2, "eu"), region(3, "ap")]);

        regions.report_configured(NodeId(2), vec![region(1, "us")]);
        regions.retain_nodes(&BTreeSet::from([NodeId(2)]));
        assert_eq!(*regions.current(), [region(1, "us")]);
    }

    #[test]
    fn claimed_addresses_are_called_until_they_turn_out_to_be_those_of_a_copy() {
        let (regions, eu) = (Regions::new(vec![region(2, "eu")], true), RegionId(2));
        regions.report(eu, vec!["new:1".to_owned()]);
        regions.claim(eu, &["copy:1", "copy:2", "new:1"].map(str::to_owned));
        let vouched = ["eu:7103", "new:1", "copy:1"].map(|link| regions.is_vouched(eu, link));
        assert_eq!(vouched, [true, true, false]);
        regions.reject_claim(eu, "other:1");
        assert_eq!(regions.current()[0].link_addresses.len(), 4);
        regions.reject_claim(eu, "copy:1");
        assert_eq!(regions.current()[0].link_addresses, ["eu:7103", "new:1"]);
    }

    #[test]
    fn the_reports_of_a_large_region_do_not_reopen_its_links() {
        let regions = Regions::new(vec![region(2, "eu")], true);
        let nodes = |first: usize| (first..first + 300).map(|node| format!("eu-{node}:7103"));
        regions.report(RegionId(2), nodes(0).collect());
        let before = regions.current();
        regions.report(RegionId(2), nodes(0).rev().collect());
        assert_eq!(regions.current(), before);

        regions.report(RegionId(2), nodes(100).collect());
        let known = regions.current()[0].link_addresses.clone();
        assert!(nodes(100).all(|address| known.contains(&address)));
        assert_eq!(known.len(), 1 + 300 + OUTDATED_MAX);
    }

    #[test]
    fn configured_addresses_are_followed_by_those_that_an_operator_or_the_region_names() {
        let regions = Regions::new(vec![region(2, "eu")], true);
        let links = |id| {
            let current = regions.current();
            current.iter().find(|region| region.id == RegionId(id)).unwrap().link_addresses.clone()
        };
        regions.update([
            entry(2, "eu", "new:1", MemberState::Joining),
            entry(3, "ap", "ap:1", MemberState::Active),
        ]);
        assert_eq!(links(2), ["eu:7103", "new:1"]);
        regions.report(RegionId(2), vec!["new:1".to_owned(), "new:2".to_owned()]);
        regions.report(RegionId(3), vec!["ap:2".to_owned()]);
        assert_eq!(links(2), ["eu:7103", "new:1", "new:2"]);
        assert_eq!(links(3), ["ap:1", "ap:2"]);
        regions.report(RegionId(3), vec!["nonsense".to_owned(), "ap:3".to_owned()]);
        regions.update([]);
        assert_eq!(links(3), ["ap:1", "ap:2", "ap:3"]);
    }
}
