//! Reports that this node has access control, and the head of its audit log.
//!
//! The leader of the catalog's shard stores both, and they are replicated to all regions. From then
//! on, nodes without access control let only administrators change users, roles and tokens, and the
//! end of the log cannot be removed unnoticed.
//!
//! Not here: the entry ([`tombolo_shard::catalog::ProtectedNode`]).

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_audit::{AuditLog, Head};
use tombolo_control::AccessError;
use tombolo_core::NodeId;
use tombolo_edge::{convert::to_millis, failure::failure_of, reason::Reason};
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::catalog::{ProtectedNode, Region};
use tonic::{Status, transport::Channel};

use super::Nodes;

/// Time between two reports of a changed head.
const INTERVAL: Duration = Duration::from_secs(60);
/// Time until the next report if one failed, or if the audit log had no line yet.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Runs on nodes with access control, until `shutdown` fires. `log` is `None` if the configuration
/// disables it.
pub async fn report_protection(
    nodes: Arc<Nodes>,
    log: Option<AuditLog>,
    shutdown: CancellationToken,
) {
    let started_ms = to_millis(SystemTime::now());
    let mut reported = None;
    let worker = nodes.gateway().shards().tasks().worker("protection report");
    let mut worker = worker.every(INTERVAL).until(shutdown);
    while let Some(mut pass) = worker.next_pass().await {
        let head = log.as_ref().map(AuditLog::head);
        if reported != Some(head) {
            let result = report(&nodes, started_ms, head).await.map_err(failure_of);
            reported = pass.check("report access control", result).map(|()| head);
        }
        if reported != Some(head) || head == Some(Head::START) {
            pass.pause_for(RETRY_PAUSE);
        }
    }
}

async fn report(nodes: &Nodes, started_ms: u64, head: Option<Head>) -> Result<(), Status> {
    let head = head.filter(|head| *head != Head::START).map(|head| head.to_string());
    let (gateway, head) = (nodes.gateway(), head.as_deref());
    let local = nodes.record_protection(gateway.topology().node, started_ms, head);
    let remote = |mut client: NodeServiceClient<Channel>, identity| async move {
        let audit_head = head.unwrap_or_default().to_owned();
        let request = internal::ReportProtectionRequest { identity, started_ms, audit_head };
        client.report_protection(request).await
    };
    gateway.routing.tell_catalog_leader(TIMEOUT, local, remote).await
}

impl Nodes {
    /// Whether this node has access control, and no node of another region has reported it yet.
    pub fn lacks_access_control(&self, region: &Region) -> bool {
        let is_there = |node: &ProtectedNode| {
            node.name.rsplit_once('-').is_some_and(|(name, _)| name == region.name)
        };
        self.gateway.access().is_on()
            && region.id != self.gateway.topology().region
            && !self.gateway.shards().catalog().protected_nodes().iter().any(is_there)
    }

    /// Stores the report of a node of this region. Fails on other nodes than the leader.
    pub(crate) async fn record_protection(
        &self,
        node: NodeId,
        started_ms: u64,
        head: Option<&str>,
    ) -> Result<(), Status> {
        let name = format!("{}-{node}", self.gateway.topology().local_name());
        let deadline = Instant::now() + TIMEOUT;
        let recorded =
            self.gateway.catalog().record_protected(&name, started_ms, head, deadline).await;
        recorded.map_err(|error| match error {
            AccessError::Shard(error) => self.gateway.status(error),
            error => Reason::Internal.status(error.to_string(), &[]),
        })
    }
}
