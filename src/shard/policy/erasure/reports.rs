//! The reports of the nodes on their purges. The leader of the catalog's shard asks for them with its
//! probes, and publishes them as a part of the region's progress.
//!
//! Invariant: a report changes only when something has happened, because each change is a write to the
//! catalog.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, NodeId,
    codec::{Codec, Reader, Writer},
    policy::NodeErasure,
};

use crate::{collect::NamespaceErasure, shard::Shard, shards::Shards};

/// Format version of a report in a probe.
const REPORT_VERSION: u8 = 1;

impl Shards {
    /// Limits the size of a probe. With more erased namespaces, they take turns.
    pub const ERASURES_PER_PROBE: usize = 64;

    /// This node's report on a namespace; `None` shortly after its start. It lists all shards, also those
    /// that have not applied the erasure yet.
    fn own_erasure(&self, namespace: NamespaceId) -> Option<NodeErasure> {
        let (NamespaceErasure { note, mut blockers }, delay) = {
            let erasures = self.cleanup.erasures.lock();
            let own = erasures.own.as_ref()?.get(&namespace).cloned();
            (own.unwrap_or_default(), erasures.delay.clone())
        };
        let purged = |shard: &Shard| note.shards.get(&shard.id()).map_or(0, |it| it.erasures);
        let is_due = |shard: &Shard| {
            shard.store().policy(namespace).is_some_and(|it| purged(shard) < it.erasures)
        };
        blockers.extend(delay.filter(|_| self.local_replicas().any(|it| is_due(&it))));
        let purged = self.local_replicas().map(|shard| (shard.id(), purged(&shard))).collect();
        Some(NodeErasure { purged, time: note.time, freed_bytes: note.freed_bytes, blockers })
    }

    /// The namespaces about which the next probe asks a node.
    pub fn erasures_to_ask(&self, node: NodeId) -> Vec<NamespaceId> {
        let (view, region) = (self.topology().policies.current(), self.topology().region);
        let is_leader = self.catalog_shard().is_leader();
        let is_erased = |namespace: &NamespaceId| {
            let progress = view.progress(*namespace, region);
            is_leader && progress.is_some_and(|it| !it.nodes.is_empty())
        };
        let mut erasures = self.cleanup.erasures.lock();
        // Otherwise, old reports could later replace those that another leader has published.
        erasures.others.retain(|namespace, _| is_erased(namespace));
        let after = erasures.asked.remove(&node).map_or(Bound::Unbounded, Bound::Excluded);
        let all: BTreeSet<_> = view.namespaces.keys().chain(view.deleted.keys()).copied().collect();
        let next = all.range((after, Bound::Unbounded)).copied();
        let next: Vec<_> = next.filter(is_erased).take(Self::ERASURES_PER_PROBE).collect();
        if let Some(&last) = next.get(Self::ERASURES_PER_PROBE - 1) {
            erasures.asked.insert(node, last);
        }
        next
    }

    /// This node's report on a namespace, encoded for the response to a probe.
    pub fn erasure_report(&self, namespace: NamespaceId) -> Option<Bytes> {
        let report = self.own_erasure(namespace)?;
        Some(Writer::exact(|writer| {
            writer.u8(REPORT_VERSION);
            report.encode(writer);
        }))
    }

    /// Keeps another node's [`erasure_report`](Self::erasure_report), unless it cannot be decoded.
    pub fn record_erasure(&self, node: NodeId, namespace: NamespaceId, report: Bytes) {
        let report =
            Reader::read_all("erasure report", REPORT_VERSION, report, NodeErasure::decode);
        let Ok(report) = report else { return };
        self.cleanup.erasures.lock().others.entry(namespace).or_default().insert(node, report);
    }

    /// The last reports that this node has from itself and the other nodes of the region.
    pub(crate) fn node_erasures(&self, namespace: NamespaceId) -> BTreeMap<NodeId, NodeErasure> {
        let others = self.cleanup.erasures.lock().others.get(&namespace).cloned();
        let own = self.own_erasure(namespace).map(|report| (self.topology().node, report));
        others.into_iter().flatten().chain(own).collect()
    }
}
