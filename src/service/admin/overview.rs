//! `OverviewService`: the state of the whole cluster, from what each region reports about itself.
//!
//! * `figures`: what this node knows about itself and the shards that it leads.
//! * `gather`: collects those figures from the nodes of the region.
//! * `summary`: the region's report, problems and links.
//! * `namespaces`: the facts behind the problems of namespaces.
//! * `split`: the progress of a split.
//! * `history`: the samples of the last 15 minutes, and the times at which faults began.
//! * `exchange`: fetches the summaries of other regions, directly or through a third one.
//! * `last_reports`: keeps those summaries for the time when a region is lost.
//! * `assemble`: merges all summaries into the response.
//!
//! Invariants:
//! * Nothing here reads through Raft, and every wait for another node has a time limit.
//! * Callers share all work (`refresh`), so their number does not change the calls between nodes.
//! * While nobody asks for an overview, a node calls the other nodes of its region for each sample, and
//!   the other regions half as often.
//!
//! Not here: what counts as a problem (`tombolo-health`).

mod assemble;
mod exchange;
mod figures;
mod gather;
mod history;
mod last_reports;
mod namespaces;
mod refresh;
mod split;
mod summary;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{RegionId, catalog::Namespace, policy::AttachmentId};
use tombolo_edge::{
    gateway::{Gateway, halfway_to},
    metrics::Metrics,
    reason::Reason,
};
use tombolo_encryption::SmallFiles;
use tombolo_peers::regions::RegionCalls;
use tombolo_proto::{
    internal::v1 as internal,
    v1::{self as pb, overview_service_server::OverviewService},
};
use tombolo_replication::{LinkChannels, Links};
use tonic::{Request, Response, Status};

pub(crate) use self::history::{SAMPLE_SECONDS, SAMPLES_MAX};
use self::{
    assemble::Source,
    exchange::Peer,
    gather::Gathered,
    history::Past,
    refresh::{Refresh, Tasks},
};
use crate::{cluster::ClusterApi, region::RegionApi};

/// How long a request waits for other regions.
const RESPONSE_TIME: Duration = Duration::from_millis(950);

/// Implements `OverviewService`, and the services with which nodes and regions contribute to it. Cheap
/// to clone.
#[derive(Clone)]
pub struct OverviewApi(Arc<Overview>);

struct Overview {
    gateway: Arc<Gateway>,
    cluster: ClusterApi,
    regions: RegionApi,
    metrics: Arc<Metrics>,
    channels: LinkChannels,
    tasks: Tasks,
    started_at: SystemTime,
    for_readers: Readings,
    for_samples: Readings,
    past: Mutex<Past>,
    peers: Mutex<BTreeMap<RegionId, Arc<Peer>>>,
    /// The schemas and modules that this node is known to have.
    found_files: Mutex<BTreeSet<AttachmentId>>,
    suspects: Mutex<namespaces::Suspects>,
}

/// What the figures of the nodes are collected for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Reader,
    /// A sample needs no row for an idle namespace. In a cluster's only region, it counts no writes at risk.
    Sample,
}

/// The latest figures for one [`Purpose`].
#[derive(Default)]
struct Readings {
    /// Of this node; `None` if they could not be read.
    figures: Mutex<Option<internal::NodeFigures>>,
    figures_refresh: Refresh,
    /// Of all nodes of the region.
    gathered: Mutex<Option<Arc<Gathered>>>,
    gathered_refresh: Refresh,
}

impl Overview {
    const fn readings(&self, purpose: Purpose) -> &Readings {
        match purpose {
            Purpose::Reader => &self.for_readers,
            Purpose::Sample => &self.for_samples,
        }
    }
}

impl OverviewApi {
    /// Starts to record the history, and to keep the last reports in `files`.
    /// The work runs until `shutdown` fires.
    pub fn start(
        calls: Arc<RegionCalls>,
        cluster: ClusterApi,
        links: &Links,
        metrics: Arc<Metrics>,
        files: SmallFiles,
        shutdown: CancellationToken,
    ) -> Self {
        let tasks = calls.gateway().shards().tasks().clone();
        let overview = Arc::new(Overview {
            gateway: Arc::clone(calls.gateway()),
            regions: RegionApi::new(calls, links.statuses(), links.comparer()),
            cluster,
            metrics,
            channels: links.channels(),
            tasks: Tasks { node: tasks.clone(), shutdown: shutdown.clone() },
            started_at: SystemTime::now(),
            for_readers: Readings::default(),
            for_samples: Readings::default(),
            past: Mutex::default(),
            peers: Mutex::default(),
            found_files: Mutex::default(),
            suspects: Mutex::default(),
        });
        overview.load_last_reports(&files);
        let reports = Arc::clone(&overview).keep_last_reports(files);
        tasks.spawn("last reports", shutdown.clone().run_until_cancelled_owned(reports));
        let history = Arc::clone(&overview).record_history();
        tasks.spawn("overview history", shutdown.run_until_cancelled_owned(history));
        Self(overview)
    }
}

#[tombolo_proto::handlers]
impl OverviewService for OverviewApi {
    async fn get_overview(
        &self,
        request: Request<pb::GetOverviewRequest>,
    ) -> Result<Response<pb::GetOverviewResponse>, Status> {
        let deadline = self.0.gateway.call_options(&request).deadline;
        self.read(request.get_ref(), deadline).await.map(Response::new)
    }

    async fn get_split(
        &self,
        request: Request<pb::GetSplitRequest>,
    ) -> Result<Response<pb::GetSplitResponse>, Status> {
        let deadline = self.0.gateway.call_options(&request).deadline;
        let overview = self.read(&pb::GetOverviewRequest::default(), deadline).await?;
        Ok(Response::new(split::of_all_regions(overview.regions)))
    }
}

impl OverviewApi {
    /// The problems of this region when it last looked, each with what identifies it over time.
    pub(crate) fn last_problems(&self) -> Option<Vec<(String, pb::Problem)>> {
        let problems = self.0.past.lock().problems.clone()?;
        Some(problems.into_iter().map(|it| (summary::fault_of(&it), it)).collect())
    }

    /// How far this region has split its shards.
    pub(crate) fn split_progress(&self) -> pb::SplitProgress {
        self.0.split_progress()
    }

    /// The problems that concern a namespace, in all regions that report.
    pub(crate) async fn problems_of(
        &self,
        namespace: &Namespace,
        deadline: Instant,
    ) -> Result<Vec<pb::Problem>, Status> {
        let mut problems =
            self.read(&pb::GetOverviewRequest::default(), halfway_to(deadline)).await?.problems;
        let topology = self.0.gateway.topology();
        let version = topology.policies.in_force(namespace).version;
        let is_holder =
            |name: &str| topology.region_named(name).is_some_and(|it| version.holds(it.id));
        problems.retain(|it| tombolo_health::concerns(it, &namespace.name, is_holder));
        Ok(problems)
    }

    async fn read(
        &self,
        message: &pb::GetOverviewRequest,
        deadline: Instant,
    ) -> Result<pb::GetOverviewResponse, Status> {
        let overview = &self.0;
        let deadline = deadline.min(Instant::now() + RESPONSE_TIME);
        tokio::join!(
            overview.gather(Purpose::Reader).finished(),
            overview.fetch_regions(message.include_traffic, false, deadline)
        );
        let stopping = || Reason::Draining.status("this node is stopping", &[]);
        let gathered = overview.for_readers.gathered.lock().clone().ok_or_else(stopping)?;
        let after_seconds = message.history_after_time.map_or(i64::MIN, |time| time.seconds);
        let parts = Parts {
            nodes: message.include_nodes,
            traffic: message.include_traffic,
            history_after_seconds: message.include_history.then_some(after_seconds),
        };
        let (rows, own) = overview.summarize(&gathered, parts);
        let (topology, mut own) = (overview.gateway.topology(), Some(own));
        let source = |region: pb::Region| match topology.region_named(&region.name) {
            Some(known) if !region.local => overview.peer(known.id).source(region, parts),
            Some(_) | None => Source {
                summary: own.take_if(|_| region.local),
                age: gathered.at.elapsed(),
                region,
                ..Source::default()
            },
        };
        let now = SystemTime::now();
        Ok(pb::GetOverviewResponse {
            cluster_id: topology.cluster_id.clone(),
            region: topology.local_name(),
            node_id: topology.node.0,
            time: Some(now.into()),
            sample_seconds: SAMPLE_SECONDS,
            ..assemble::response(rows.into_iter().map(source).collect(), now)
        })
    }
}

/// The optional parts of a report.
#[derive(Clone, Copy, Debug)]
struct Parts {
    nodes: bool,
    traffic: bool,
    /// `None` for no history.
    history_after_seconds: Option<i64>,
}

fn timestamp(millis: u64) -> prost_types::Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_millis(millis)).into()
}
