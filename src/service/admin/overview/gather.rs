//! Collects the figures of all nodes of this region.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::NodeId;
use tombolo_edge::{every_node::call_nodes, forward::RESPONSE_BYTES_MAX};
use tombolo_proto::{
    internal::v1::{self as internal, node_summary_service_client::NodeSummaryServiceClient},
    v1 as pb,
};
use tombolo_shard::catalog::Node;
use tonic::Status;

use super::{Overview, Purpose, refresh::Run};
use crate::region::link::merge_links;

/// Callers within this time share the figures.
const MAX_AGE: Duration = Duration::from_millis(400);
/// A node that takes longer counts as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_millis(600);

/// What the nodes of the region have said at one time.
#[derive(Debug)]
pub(super) struct Gathered {
    pub(super) at: Instant,
    pub(super) nodes: Vec<pb::Node>,
    /// All shards, as this node sees them. Those without a quorum have no leader.
    pub(super) replicas: Vec<pb::Shard>,
    pub(super) placement: pb::GetPlacementResponse,
    /// Merged by `merge_namespaces`.
    pub(super) links: pb::ListLinksResponse,
    /// Of the nodes that have given any.
    pub(super) figures: BTreeMap<NodeId, internal::NodeFigures>,
}

impl Gathered {
    /// The figures of each shard whose leader has given them. During a change of the leader, two nodes
    /// may report a shard; the one with more writes counts.
    pub(super) fn shards(&self) -> BTreeMap<u32, &internal::ShardFigures> {
        let mut shards = Vec::from_iter(self.figures.values().flat_map(|node| &node.shards));
        shards.sort_by_key(|shard| shard.writes);
        shards.into_iter().map(|shard| (shard.shard, shard)).collect()
    }

    /// The largest lag of the links to a region; `None` if there are none.
    pub(super) fn lag_seconds(&self, region: &str) -> Option<f64> {
        self.links_with(region).map(|link| link.lag_seconds).reduce(f64::max)
    }

    pub(super) fn links_with(&self, region: &str) -> impl Iterator<Item = &pb::Link> + Clone {
        self.links.links.iter().filter(move |link| link.peer_region == region)
    }
}

/// What another node has said.
struct Answer {
    cluster: pb::GetClusterResponse,
    links: pb::ListLinksResponse,
    figures: Option<internal::NodeFigures>,
}

impl Overview {
    /// Updates `gathered`, unless it is fresh. The run ends within [`NODE_TIMEOUT`].
    pub(super) fn gather(self: &Arc<Self>, purpose: Purpose) -> Run {
        let overview = Arc::clone(self);
        self.readings(purpose).gathered_refresh.start(&self.tasks, MAX_AGE, async move {
            let gathered = overview.ask_all_nodes(purpose).await;
            *overview.readings(purpose).gathered.lock() = Some(Arc::new(gathered));
        })
    }

    async fn ask_all_nodes(self: &Arc<Self>, purpose: Purpose) -> Gathered {
        let (at, topology) = (Instant::now(), self.gateway.topology());
        let others = topology.other_nodes();
        let answers = call_nodes(&others, NODE_TIMEOUT, |node| self.ask_node(node, purpose));
        let (own, answers) = tokio::join!(self.own_figures(purpose), answers);
        let mut links = vec![links_in(own.as_ref())];
        let mut figures = BTreeMap::from_iter(own.map(|own| (topology.node, own)));
        let (mut clusters, unreachable) =
            (BTreeMap::new(), self.gateway.routing.missing_names(&answers));
        for (node, answer) in answers {
            let cluster = answer.map(|answer| {
                links.push(answer.links);
                figures.extend(answer.figures.map(|it| (node, it)));
                answer.cluster
            });
            clusters.insert(node, cluster);
        }
        let (nodes, replicas) = (self.cluster.nodes(clusters), self.cluster.replicas());
        let (placement, links) = (self.cluster.placement(), merge_links(links, unreachable));
        // Around a seal, one node may report the parent, and another its children.
        for node in figures.values_mut() {
            node.shards
                .retain(|it| replicas.binary_search_by_key(&it.shard, |it| it.shard).is_ok());
        }
        Gathered { at, nodes, replicas, placement, links, figures }
    }

    async fn ask_node(&self, node: &Node, purpose: Purpose) -> Result<Answer, Status> {
        let (include_history, sent_at) = (self.past.lock().has_gap(), Instant::now());
        let identity = Some(self.gateway.routing.identity_to(node.id));
        let mut client =
            NodeSummaryServiceClient::new(self.gateway.routing.channels().get(&node.raft)?)
                .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let is_for_sample = purpose == Purpose::Sample;
        let request = internal::SummarizeNodeRequest { identity, include_history, is_for_sample };
        let response = client.summarize_node(request).await?.into_inner();
        if include_history {
            self.past.lock().fill_from(&response);
            self.remember(response.last_reports, sent_at.elapsed());
        }
        Ok(Answer {
            cluster: pb::GetClusterResponse::decode(response.cluster).unwrap_or_default(),
            links: links_in(response.figures.as_ref()),
            figures: response.figures,
        })
    }
}

fn links_in(figures: Option<&internal::NodeFigures>) -> pb::ListLinksResponse {
    let links = figures.and_then(|it| pb::ListLinksResponse::decode(it.links.clone()).ok());
    links.unwrap_or_default()
}
