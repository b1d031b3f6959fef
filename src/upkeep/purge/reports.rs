//! The reports of the nodes on their purges. The leader of the catalog's shard asks for them with its
//! probes, and publishes them as a part of the region's progress.
//!
//! Invariant: a report changes only when something has happened, because each change is a write to the
//! catalog.
//!
//! Not here: which reports count ([`Progress::set_erasures`]).

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, NodeId, ShardId,
    codec::{Codec, Reader, Writer},
    policy::{ErasureReport, NodeErasure, Progress},
};

use super::{NamespaceErasure, Purges};

/// Format version of a report in a probe.
const REPORT_VERSION: u8 = 2;
/// The same while every node has every shard. It has only a [`NodeErasure`].
const UNPLACED_VERSION: u8 = 1;

impl Purges {
    /// Limits the size of a probe. With more erased namespaces, they take turns.
    pub const ERASURES_PER_PROBE: usize = 64;

    /// This node's report on a namespace; `None` shortly after its start. It lists every shard that may be
    /// in the node's files, also those that have not applied the erasure yet.
    fn own_erasure(&self, namespace: NamespaceId) -> Option<ErasureReport> {
        let roster = self.shards.roster();
        let shards = self.shards_in_files(&roster);
        let (NamespaceErasure { note, mut blockers }, delay, new_shards) = {
            let erasures = self.erasures.lock();
            // A note ends with its last replica, and a copy may outlast that.
            let unnoted =
                || NamespaceErasure { blockers: erasures.copies.clone(), ..Default::default() };
            let own = erasures.own.as_ref()?.get(&namespace).cloned().unwrap_or_else(unnoted);
            (own, erasures.delay.clone(), &shards - erasures.old_shards.as_ref()?)
        };
        let purged = |id: ShardId| note.shards.get(&id).map_or(0, |it| it.erasures);
        let is_due = |&id: &ShardId| match self.shards.replica(id) {
            Ok(shard) if !shard.is_sealed() => {
                shard.store().policy(namespace).is_some_and(|it| purged(id) < it.erasures)
            }
            Ok(_) | Err(_) => purged(id) == 0,
        };
        blockers.extend(delay.filter(|_| shards.iter().any(is_due)));
        let purged = shards.into_iter().map(|id| (id, purged(id))).collect();
        Some(ErasureReport {
            erasure: NodeErasure {
                purged,
                time: note.time,
                freed_bytes: note.freed_bytes,
                blockers,
            },
            roster_version: if roster.is_placed() { roster.version } else { 0 },
            new_shards,
        })
    }

    /// The namespaces about which the next probe asks a node.
    pub fn to_ask(&self, node: NodeId) -> Vec<NamespaceId> {
        let view = self.shards.topology().policies.current();
        let is_leader = self.shards.catalog_shard().is_leader();
        // Otherwise, old reports could later replace those that another leader has published.
        let wanted = view.erased.keys().copied().take_while(|_| is_leader).collect();
        let inbox = &mut self.erasures.lock().inbox;
        inbox.want(&wanted);
        inbox.next_to_ask(node)
    }

    /// This node's report on a namespace, encoded for the response to a probe.
    pub fn report(&self, namespace: NamespaceId) -> Option<Bytes> {
        let report = self.own_erasure(namespace)?;
        Some(Writer::exact(|writer| {
            if report.roster_version == 0 {
                writer.u8(UNPLACED_VERSION);
                report.erasure.encode(writer);
            } else {
                writer.u8(REPORT_VERSION);
                report.encode(writer);
            }
        }))
    }

    /// Keeps another node's [`report`](Self::report), unless it cannot be decoded.
    pub fn record_report(&self, node: NodeId, namespace: NamespaceId, report: Bytes) {
        let report = if report.first() == Some(&UNPLACED_VERSION) {
            Reader::read_all("erasure report", UNPLACED_VERSION, report, NodeErasure::decode).map(
                |erasure| ErasureReport { erasure, roster_version: 0, new_shards: BTreeSet::new() },
            )
        } else {
            Reader::read_all("erasure report", REPORT_VERSION, report, ErasureReport::decode)
        };
        let Ok(report) = report else { return };
        self.erasures.lock().inbox.record(node, namespace, report);
    }

    /// Adds the last reports that this node has from itself and the other nodes of the region.
    pub fn add_erasures(&self, progress: &mut Progress, published: Option<&Progress>) {
        if !progress.has_erased(self.shards.topology().tree()) {
            return progress.nodes.clear();
        }
        let own = self.own_erasure(progress.namespace);
        let roster = self.shards.roster();
        let reports =
            self.erasures.lock().inbox.of_region(&self.shards, &roster, progress.namespace, own);
        progress.set_erasures(self.shards.topology().tree(), published, reports, &roster);
    }
}
