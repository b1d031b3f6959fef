//! Tells the Raft groups which nodes cannot store more.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::NodeId;
use tombolo_shard::Disks;

use super::Nodes;

impl Nodes {
    /// `low` has the other nodes whose disks are nearly full.
    pub(super) fn disks(&self, low: &BTreeMap<NodeId, u64>) -> Disks {
        let (shards, own) = (self.gateway.shards(), self.gateway.topology().node);
        let full = BTreeSet::from_iter(
            low.keys().copied().chain(shards.headroom().is_low().then_some(own)),
        );
        if full.is_empty() {
            return Disks::default();
        }
        let (roster, survey) = (shards.roster(), self.gateway.placement().survey_region());
        let has_room = |node: &&NodeId| survey.responds(**node) && !full.contains(node);
        // It may have to lead a shard, or drop a split one. Both take a current catalog, which is worth half of its reserve.
        let needs_catalog = |node: &&NodeId| {
            let Some(status) =
                survey.nodes.get(node).filter(|it| it.reserve_bytes / 2 < it.disk_free_bytes)
            else {
                return false;
            };
            let lacks_room = |hosts: BTreeSet<NodeId>| {
                hosts.contains(node) && 2 * hosts.iter().filter(has_room).count() <= hosts.len()
            };
            shards.ids().any(|id| lacks_room(roster.hosts(id)))
                || status.replicas.iter().any(|&id| roster.has_retired(id))
        };
        Disks {
            full: full.iter().map(|it| it.0).collect(),
            silent: survey.silent.keys().chain(roster.removed.keys()).map(|it| it.0).collect(),
            needed: full
                .iter()
                .filter(needs_catalog)
                .map(|it| (survey.catalog.0.into(), it.0))
                .collect(),
        }
    }
}
