//! The figures of this node and of the shards that it leads, and the service that returns them to the
//! other nodes of the region.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use prost::Message as _;
use tombolo_core::{MemberState, NamespaceId, policy::AttachmentId};
use tombolo_edge::convert::to_millis;
use tombolo_proto::{
    internal::v1::{self as internal, node_summary_service_server::NodeSummaryService},
    v1 as pb,
};
use tombolo_shard::{Shard, ShardError, catalog::Region};
use tonic::{Request, Response, Status};

use super::{Overview, OverviewApi, Purpose};

/// All nodes ask at the same time for a sample, and share one reading.
const MAX_AGE: Duration = Duration::from_millis(100);
/// After this time, a node with a slow disk responds without its figures.
const READ_TIMEOUT: Duration = Duration::from_millis(400);
/// With more rows of traffic, a sample omits the namespaces that have sent only reports.
const IDLE_ROWS_MAX: usize = 256;

#[tombolo_proto::handlers]
impl NodeSummaryService for OverviewApi {
    async fn summarize_node(
        &self,
        request: Request<internal::SummarizeNodeRequest>,
    ) -> Result<Response<internal::SummarizeNodeResponse>, Status> {
        let (overview, (_, extensions, message)) = (&self.0, request.into_parts());
        overview.gateway.routing.check_identity(&extensions, message.identity)?;
        let purpose = if message.is_for_sample { Purpose::Sample } else { Purpose::Reader };
        let figures = overview.own_figures(purpose).await;
        // All nodes call each other, and each reads only what the other says about itself.
        let pb::GetClusterResponse { node_id, version, mut nodes, .. } = overview.cluster.cluster();
        nodes.retain(|node| node.node_id == node_id);
        let cluster = pb::GetClusterResponse { node_id, version, nodes, ..Default::default() };
        let mut response = internal::SummarizeNodeResponse {
            figures,
            cluster: cluster.encode_to_vec().into(),
            ..Default::default()
        };
        if message.include_history {
            overview.past.lock().share(&mut response);
            response.last_reports = overview.last_reports();
        }
        Ok(Response::new(response))
    }
}

impl Overview {
    /// `None` if they cannot be read in time.
    pub(super) async fn own_figures(
        self: &Arc<Self>,
        purpose: Purpose,
    ) -> Option<internal::NodeFigures> {
        let overview = Arc::clone(self);
        let work = async move {
            let (reader, missing) = (Arc::clone(&overview), overview.missing_files().await);
            let read = tombolo_tasks::try_blocking(move || reader.read_figures(&missing, purpose));
            let figures = read.await.ok();
            *overview.readings(purpose).figures.lock() = figures;
        };
        let run = self.readings(purpose).figures_refresh.start(&self.tasks, MAX_AGE, work);
        tokio::time::timeout(READ_TIMEOUT, run.finished()).await.ok()?;
        self.readings(purpose).figures.lock().clone()
    }

    /// Blocks on the disk if other regions lack writes.
    fn read_figures(
        &self,
        missing_files: &BTreeSet<AttachmentId>,
        purpose: Purpose,
    ) -> internal::NodeFigures {
        let (shards, topology) = (self.gateway.shards(), self.gateway.topology());
        let of_shard = |shard: &Shard| {
            let figures = self.shard_figures(shard, purpose);
            figures
                .inspect_err(|error| tombolo_log::debug!(%error, "cannot read a shard's figures"))
                .ok()
        };
        let catalog = shards.catalog().current();
        let mut sent = self.regions.statuses.sent();
        if purpose == Purpose::Sample && IDLE_ROWS_MAX < sent.len() {
            sent.retain(|_, bytes| 0 < bytes.changes + bytes.repair);
        }
        let sent = sent.into_iter().filter_map(|((peer, namespace), bytes)| {
            Some(internal::SentBytes {
                namespace: catalog.with_id(namespace)?.name.clone(),
                peer_region: topology.region_name(peer),
                changes: bytes.changes,
                repair: bytes.repair,
                reports: bytes.reports,
            })
        });
        internal::NodeFigures {
            started_ms: to_millis(self.started_at),
            disk_free_bytes: shards.headroom().free_bytes(),
            reads: self.metrics.reads(),
            errors: self.metrics.faults(),
            refusals: self.metrics.refusals(),
            conflicts: shards.recorded_conflicts().into_values().sum(),
            links: merge_namespaces(self.regions.notable_links()).encode_to_vec().into(),
            shards: shards.led().filter_map(|it| of_shard(&it)).collect(),
            sent: sent.collect(),
            namespaces: self.namespace_faults(missing_files),
        }
    }

    fn shard_figures(
        &self,
        shard: &Shard,
        purpose: Purpose,
    ) -> Result<internal::ShardFigures, ShardError> {
        let (store, actor) = (shard.store(), shard.actor());
        let open = self.gateway.shards().open_conflicts(shard);
        let (ledgers, stuck) = (store.ledger_sizes(), shard.commits().stuck().into_iter());
        let mut figures = internal::ShardFigures {
            shard: u32::from(shard.id().0),
            ledger_entries: shard.own_figures(ledgers).map(|(_, size)| size.entries).sum(),
            open_conflicts: shard.own_figures(open).map(|(_, count)| count).sum(),
            stuck_commits: stuck.map(|(id, age)| (id.0.into(), age.as_secs_f64())).collect(),
            ..Default::default()
        };
        let counts_risk = purpose == Purpose::Reader || 1 < shard.topology().regions().len();
        for (namespace, writes) in shard.own_figures(store.writes_of(actor)) {
            if !namespace.is_system() {
                figures.writes += writes;
            }
            if counts_risk {
                figures.at_risk.extend(self.risk_of(shard, namespace)?);
            }
        }
        Ok(figures)
    }

    /// `None` if the namespace has no writes at risk in the shard, or was deleted.
    fn risk_of(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
    ) -> Result<Option<internal::NamespaceRisk>, ShardError> {
        let (topology, catalog) = (self.gateway.topology(), self.gateway.shards().catalog());
        let exists = namespace.is_system() || catalog.current().with_id(namespace).is_some();
        if !exists || !shard.risk().can_be_at_risk(namespace) {
            return Ok(None);
        }
        // A fenced holder may return.
        let is_other_holder = |region: &Region| {
            region.id != topology.region
                && region.member().state != MemberState::Removed
                && shard.holders().include(namespace, region.id)
        };
        let only_holder = !topology.regions().iter().any(is_other_holder);
        let (writes, age) = match only_holder {
            true if namespace.is_system() => return Ok(None),
            true => (shard.frontier(namespace).get(shard.actor()), Duration::ZERO),
            false => shard.risk().size(namespace).map(|risk| (risk.writes, risk.age))?,
        };
        Ok((writes > 0).then(|| {
            let (_, unheard) = shard.risk().replicated_seq(namespace);
            internal::NamespaceRisk {
                namespace: self.gateway.namespace_name(namespace),
                writes,
                oldest_seconds: age.as_secs_f64(),
                unheard_regions: unheard.iter().map(|&it| topology.region_name(it)).collect(),
                only_holder,
            }
        }))
    }
}

/// Merges the links with the same peer, shard and phase. The result has the same problems and region
/// states, and its size does not depend on the number of namespaces.
fn merge_namespaces(mut response: pb::ListLinksResponse) -> pb::ListLinksResponse {
    let mut merged = BTreeMap::new();
    for link in std::mem::take(&mut response.links) {
        let pb::Link { peer_region, shard, phase, .. } = link;
        let sum = merged.entry((peer_region.clone(), shard, phase)).or_insert(pb::Link {
            peer_region,
            shard,
            phase,
            ..pb::Link::default()
        });
        sum.lag_seconds = sum.lag_seconds.max(link.lag_seconds);
        sum.receive_stall_seconds = sum.receive_stall_seconds.max(link.receive_stall_seconds);
        sum.send_stall_seconds = sum.send_stall_seconds.max(link.send_stall_seconds);
        (sum.node_id, sum.bytes_per_second) = (link.node_id, link.bytes_per_second);
        sum.round_trip_seconds = link.round_trip_seconds;
        sum.catch_up_seconds = sum.catch_up_seconds.max(link.catch_up_seconds);
        sum.unacknowledged_events += link.unacknowledged_events;
        sum.unacknowledged_bytes += link.unacknowledged_bytes;
        if sum.last_error.is_empty() {
            sum.last_error = link.last_error;
        }
    }
    pb::ListLinksResponse { links: merged.into_values().collect(), ..response }
}
