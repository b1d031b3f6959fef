//! The nodes' reports on erased keys, and the region's progress that follows from them.
//!
//! Not here: which reports count ([`ErasureProgress::advance`]).

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, NodeId,
    codec::{Codec, Reader, Writer},
    erasure::{ErasureProgress, NodeReport},
};
use tombolo_shard::catalog::NamespaceErasures;

use super::Purges;

/// Format version of a report in a probe.
const REPORT_VERSION: u8 = 1;

impl Purges {
    /// Sets the namespaces whose progress this node publishes.
    pub fn want_key_reports(&self, unfinished: &BTreeSet<NamespaceId>) {
        self.key_reports.lock().inbox.want(unfinished);
    }

    /// The namespaces about which the next probe asks a node.
    pub fn keys_to_ask(&self, node: NodeId) -> Vec<NamespaceId> {
        self.key_reports.lock().inbox.next_to_ask(node)
    }

    /// This node's report on a namespace, encoded for the response to a probe.
    pub fn key_report(&self, namespace: NamespaceId) -> Option<Bytes> {
        let report = self.own_key_report(namespace)?;
        Some(Writer::exact(|writer| {
            writer.u8(REPORT_VERSION);
            report.encode(writer);
        }))
    }

    /// Keeps another node's [`key_report`](Self::key_report), unless it cannot be decoded.
    pub fn record_key_report(&self, node: NodeId, namespace: NamespaceId, report: Bytes) {
        let report = Reader::read_all("erasure report", REPORT_VERSION, report, NodeReport::decode);
        if let Ok(report) = report {
            self.key_reports.lock().inbox.record(node, namespace, report);
        }
    }

    /// The published progress of this region, advanced by the nodes' last reports.
    pub fn key_progress(
        &self,
        namespace: NamespaceId,
        listed: &NamespaceErasures,
    ) -> ErasureProgress {
        let topology = self.shards.topology();
        let own = self.own_key_report(namespace);
        let roster = self.shards.roster();
        let reports =
            self.key_reports.lock().inbox.of_region(&self.shards, &roster, namespace, own);
        let published = listed.progress.get(&topology.region).cloned();
        let mut progress =
            published.unwrap_or_else(|| ErasureProgress::new(namespace, topology.region));
        let when = (self.shards.catalog_shard().actor().incarnation, self.shards.clock().now());
        progress.advance(when, &topology.splits.map().leaves(), &reports, &roster);
        progress
    }
}
