//! `ActivityService`: what the region is busy with, and what has happened in it.
//!
//! Each node records only its own part. The contacted node asks the others when a caller does, and adds
//! the parts up. Nothing here needs a quorum, or talks to another region.

mod events;
mod hot_keys;
mod load;
mod resources;
mod slow;
mod tasks;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio_util::sync::CancellationToken;
use tombolo_core::access::Verb;
use tombolo_edge::{
    audit::note_listed,
    forward::{THIS_NODE_ONLY, is_set},
    gateway::Gateway,
    methods::{EveryNode, ForwardedRequest},
    metrics::Metrics,
    status::namespace_not_found,
};
use tombolo_encryption::SmallFiles;
use tombolo_proto::v1::{self as pb, activity_service_server::ActivityService};
use tombolo_replication::LinkStatuses;
use tombolo_trace::Tracer;
use tonic::{Request, Response, Status};

pub use self::resources::{DiskUse, Machine};
use self::{
    events::{Journal, Observer},
    load::Recorder,
};
use crate::overview::OverviewApi;

/// How long another node may take.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const ROWS_MAX: usize = 1000;

/// The parts of a node that know what it does.
pub struct ActivitySources {
    pub metrics: Arc<Metrics>,
    pub tracer: Tracer,
    pub overview: OverviewApi,
    pub links: Arc<LinkStatuses>,
    pub machine: Machine,
    /// Where the events are kept.
    pub files: SmallFiles,
}

/// Implements `ActivityService`.
pub struct ActivityApi {
    gateway: Arc<Gateway>,
    load: Arc<Recorder>,
    tracer: Tracer,
    journal: Arc<Journal>,
}

impl ActivityApi {
    /// Records the load and the events until `shutdown` fires.
    pub fn start(
        gateway: Arc<Gateway>,
        sources: ActivitySources,
        shutdown: &CancellationToken,
    ) -> Self {
        let ActivitySources { metrics, tracer, overview, links, machine, files } = sources;
        let tasks = gateway.shards().tasks();
        let load = Arc::new(Recorder::new(Arc::clone(&gateway), metrics));
        let sampling = Arc::clone(&load).run(machine);
        tasks.spawn("load samples", shutdown.clone().run_until_cancelled_owned(sampling));
        let journal = Arc::new(Journal::open(files, gateway.topology().node));
        let worker = tasks.worker("event journal").until(shutdown.clone());
        tasks.spawn("event journal", Arc::clone(&journal).keep_stored(worker));
        let shards = gateway.shards().clone();
        let observer = Observer { journal: Arc::clone(&journal), shards, overview, links };
        tasks.spawn("events", shutdown.clone().run_until_cancelled_owned(observer.run()));
        Self { gateway, load, tracer, journal }
    }

    /// Answers another node with this node's `part`, and a client with what `merge` makes of it, of the
    /// other parts and of the nodes that gave none. Each node checks the caller's grants.
    async fn answer<M: ForwardedRequest<Target = EveryNode>>(
        &self,
        request: &Request<M>,
        part: M::Reply,
        merge: impl FnOnce(M::Reply, Vec<M::Reply>, Vec<pb::MissingNode>) -> M::Reply,
    ) -> Result<Response<M::Reply>, Status> {
        if is_set(request.metadata(), THIS_NODE_ONLY) {
            return Ok(Response::new(part));
        }
        let timeout = NODE_TIMEOUT.min(self.gateway.call_options(request).time_left());
        let others = self.gateway.routing.call_other_nodes(request, timeout).await;
        let missing = self.gateway.routing.missing_nodes(&others);
        Ok(Response::new(merge(part, others.into_values().flatten().collect(), missing)))
    }
}

#[tombolo_proto::handlers]
impl ActivityService for ActivityApi {
    async fn get_load(
        &self,
        request: Request<pb::GetLoadRequest>,
    ) -> Result<Response<pb::GetLoadResponse>, Status> {
        self.answer(&request, self.load.part(request.get_ref()), load::merge).await
    }

    async fn list_hot_keys(
        &self,
        request: Request<pb::ListHotKeysRequest>,
    ) -> Result<Response<pb::ListHotKeysResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let mut only = None;
        if !message.namespace.is_empty() {
            let namespace = self.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
            self.gateway.require_held_here(namespace.id, call).await?;
            only = Some(namespace.id);
        }
        let (part, limit) =
            (hot_keys::part(&self.gateway, &call.caller, only), rows(message.limit, 20));
        self.answer(&request, part, |own, others, missing_nodes| pb::ListHotKeysResponse {
            missing_nodes,
            ..hot_keys::merge(&self.gateway, &call.caller, own, others, limit)
        })
        .await
        .inspect(|reply| note_listed(reply.get_ref().keys.iter().map(|it| &it.namespace)))
    }

    async fn list_slow_requests(
        &self,
        request: Request<pb::ListSlowRequestsRequest>,
    ) -> Result<Response<pb::ListSlowRequestsResponse>, Status> {
        let pb::ListSlowRequestsRequest { namespace, limit } = request.get_ref();
        let limit = rows(*limit, 100);
        let part = slow::part(&self.tracer, self.gateway.topology(), namespace, limit);
        let is_known = || self.gateway.shards().catalog().current().named(namespace).is_some();
        if !namespace.is_empty() && !is_set(request.metadata(), THIS_NODE_ONLY) && !is_known() {
            self.gateway.refresh_catalog(self.gateway.call_options(&request).deadline).await?;
            if !is_known() {
                return Err(namespace_not_found(namespace));
            }
        }
        self.answer(&request, part, |own, others, missing_nodes| pb::ListSlowRequestsResponse {
            missing_nodes,
            ..slow::merge(own, others, limit)
        })
        .await
    }

    async fn list_tasks(
        &self,
        request: Request<pb::ListTasksRequest>,
    ) -> Result<Response<pb::ListTasksResponse>, Status> {
        self.answer(&request, tasks::part(self.gateway.shards()), tasks::merge).await
    }

    async fn list_events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        let message = request.get_ref();
        events::check_kinds(&message.kinds)?;
        let part = pb::ListEventsResponse {
            region: self.gateway.topology().local_name(),
            time: Some(SystemTime::now().into()),
            events: self.journal.events(&message.kinds),
            ..Default::default()
        };
        self.answer(&request, part, |mut own, others, missing_nodes| {
            own.events.extend(others.into_iter().flat_map(|it| it.events));
            let (events, more) = events::timeline(own.events, message);
            pb::ListEventsResponse { events, more, missing_nodes, ..own }
        })
        .await
    }
}

/// The number of rows for the `limit` of a request.
fn rows(limit: u32, default: usize) -> usize {
    if limit == 0 { default } else { ROWS_MAX.min(limit as usize) }
}

/// A time in a form that can be compared.
fn order_of(time: Option<prost_types::Timestamp>) -> Option<(i64, i32)> {
    time.map(|it| (it.seconds, it.nanos))
}
