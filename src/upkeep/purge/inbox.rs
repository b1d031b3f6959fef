//! The nodes' reports on erasures. The leader of the catalog's shard asks for them with its probes.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{NamespaceId, NodeId, roster::Roster};
use tombolo_shard::Shards;

use super::Purges;

/// The last report of each other node on each namespace.
#[derive(Debug)]
pub(super) struct ReportInbox<Report> {
    reports: BTreeMap<NamespaceId, BTreeMap<NodeId, Report>>,
    /// For each node, the namespace at which the next probe continues.
    next: BTreeMap<NodeId, NamespaceId>,
}

impl<Report> Default for ReportInbox<Report> {
    fn default() -> Self {
        Self { reports: BTreeMap::new(), next: BTreeMap::new() }
    }
}

impl<Report: Clone> ReportInbox<Report> {
    /// Keeps only the reports on these namespaces, and asks for the missing ones.
    pub(super) fn want(&mut self, wanted: &BTreeSet<NamespaceId>) {
        self.reports.retain(|namespace, _| wanted.contains(namespace));
        for &namespace in wanted {
            self.reports.entry(namespace).or_default();
        }
    }

    /// Keeps a report, if it is still wanted.
    pub(super) fn record(&mut self, node: NodeId, namespace: NamespaceId, report: Report) {
        if let Some(reports) = self.reports.get_mut(&namespace) {
            reports.insert(node, report);
        }
    }

    /// The namespaces about which the next probe asks a node. If they do not fit into one, they take turns.
    pub(super) fn next_to_ask(&mut self, node: NodeId) -> Vec<NamespaceId> {
        let first = self.next.get(&node).copied().unwrap_or(NamespaceId(0));
        let later = self.reports.range(first..).map(|(&namespace, _)| namespace);
        let asked = Vec::from_iter(later.take(Purges::ERASURES_PER_PROBE));
        match asked.get(Purges::ERASURES_PER_PROBE - 1) {
            Some(last) => self.next.insert(node, NamespaceId(last.0.saturating_add(1))),
            None => self.next.remove(&node),
        };
        asked
    }

    /// Each node of the region, with its last report on a namespace.
    pub(super) fn of_region(
        &self,
        shards: &Shards,
        roster: &Roster,
        namespace: NamespaceId,
        own: Option<Report>,
    ) -> BTreeMap<NodeId, Option<Report>> {
        let mut last = self.reports.get(&namespace).cloned().unwrap_or_default();
        last.extend(own.map(|report| (shards.topology().node, report)));
        // The topology may lag behind the roster, and has the nodes of a region without one.
        let mut nodes = BTreeSet::from_iter(shards.topology().nodes().iter().map(|node| node.id));
        nodes.extend(roster.nodes.keys());
        nodes.into_iter().map(|node| (node, last.remove(&node))).collect()
    }
}
