//! Fetches the summaries of other regions, and serves theirs.
//!
//! A node that is asked for an overview calls every other region. If one gives no report, the node asks
//! the remaining ones to fetch it. A region that is asked for its own report probes all others, so that
//! the report shows a cut link before the replication streams time out. A probe causes no further call,
//! and a third region only calls directly, so the calls do not multiply.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::RegionId;
use tombolo_edge::forward::RESPONSE_BYTES_MAX;
use tombolo_proto::{
    internal::v1::{
        self as internal, region_summary_service_client::RegionSummaryServiceClient,
        region_summary_service_server::RegionSummaryService,
    },
    v1 as pb,
};
use tombolo_replication::{CallOrder, RegionAttempts, admit_call, identify_call};
use tombolo_shard::catalog::Region;
use tonic::{Request, Response, Status, codec::CompressionEncoding};

use super::{
    Overview, OverviewApi, Parts, Purpose,
    assemble::Source,
    history::History,
    refresh::{Refresh, Run},
    summary::Summary,
};

/// Callers within this time share the result of a call.
const MAX_AGE: Duration = Duration::from_millis(400);
/// A region is silent if none of its nodes answers within this time.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// If the node that has answered last takes longer, the other nodes of its region are called too.
const HEDGE_AFTER: Duration = Duration::from_millis(700);
/// How long the outcome of a call says something about the present.
const CONTACT_LIFETIME: Duration = Duration::from_secs(6);
/// The part of a request's time that is left for asking third regions.
const RELAY_TIME: Duration = Duration::from_millis(250);
/// How long a node waits for new figures before it answers another region with those that it has.
const SERVE_TIME: Duration = Duration::from_millis(400);

/// The outcome of a call to a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    Answered,
    /// It responds with an error, for example because it is still joining.
    Refused(String),
    Silent(String),
}

/// What this node knows about another region, and the calls that update it.
#[derive(Debug, Default)]
pub(super) struct Peer {
    known: Mutex<Known>,
    probe: Refresh,
    routine: Refresh,
    /// Without and with the traffic.
    direct: [Refresh; 2],
    relayed: [Refresh; 2],
}

#[derive(Debug, Default)]
struct Known {
    /// The outcome of the last call, and its end.
    contact: Option<(Contact, Instant)>,
    /// The link address that has answered last.
    address: String,
    /// The newest summary, without traffic and history, and when it was made.
    summary: Option<(Summary, Instant)>,
    /// The third region that has passed it on, if any.
    via: String,
    traffic: Vec<pb::NamespaceTraffic>,
    history: History,
    /// The region has sent its last reports of the others.
    has_shared: bool,
}

impl Peer {
    /// The outcome of the last call, if it is recent.
    pub(super) fn contact(&self) -> Option<Contact> {
        let (contact, at) = self.known.lock().contact.clone()?;
        (at.elapsed() < CONTACT_LIFETIME).then_some(contact)
    }

    /// Whether it has just answered, and reports no problem but warnings.
    pub(super) fn is_fine(&self) -> bool {
        let is_healthy =
            |(summary, _): &(Summary, _)| summary.problems.iter().all(tombolo_health::is_warning);
        self.contact() == Some(Contact::Answered)
            && self.known.lock().summary.as_ref().is_some_and(is_healthy)
    }

    pub(super) fn source(&self, region: pb::Region, parts: Parts) -> Source {
        let error = match self.contact() {
            Some(Contact::Refused(error) | Contact::Silent(error)) => error,
            Some(Contact::Answered) | None => String::new(),
        };
        let (summary, age) = self.summary(parts).unzip();
        let via = self.known.lock().via.clone();
        Source { region, summary, age: age.unwrap_or_default(), via, error }
    }

    /// The newest summary, and its age.
    fn summary(&self, parts: Parts) -> Option<(Summary, Duration)> {
        let known = self.known.lock();
        let (mut summary, made_at) = known.summary.clone()?;
        if !parts.nodes {
            (summary.report.nodes, summary.report.shards) = (Vec::new(), Vec::new());
            summary.report.placement = None;
        }
        if parts.traffic {
            summary.report.traffic.clone_from(&known.traffic);
        }
        summary.report.history = known.history.select(parts);
        Some((summary, made_at.elapsed()))
    }

    /// A request for the report of this peer, whose name is `region`.
    fn request(&self, region: &str, include_traffic: bool) -> internal::SummarizeRegionRequest {
        let history_after_seconds = self.known.lock().history.latest_seconds();
        let region = region.to_owned();
        internal::SummarizeRegionRequest {
            region,
            include_traffic,
            history_after_seconds,
            ..Default::default()
        }
    }

    /// The newest summary, for the file and for other nodes.
    pub(super) fn last(&self) -> Option<internal::SummarizeRegionResponse> {
        self.summary(Parts { nodes: true, traffic: false, history_after_seconds: None }).map(encode)
    }

    /// Stores the result of [`last`](Self::last) from the time `sent_at`, unless a newer one is known.
    pub(super) fn remember(&self, response: internal::SummarizeRegionResponse, sent_at: Instant) {
        let Some((summary, made_at)) = decode(response, sent_at) else { return };
        let mut known = self.known.lock();
        if known.summary.as_ref().is_none_or(|(_, at)| *at < made_at) {
            known.summary = Some((summary, made_at));
        }
    }

    /// Stores the response to a request that was sent at `sent_at`, unless a newer one is known.
    fn store(
        &self,
        response: internal::SummarizeRegionResponse,
        sent_at: Instant,
        has_traffic: bool,
        via: &str,
    ) {
        let Some((mut summary, made_at)) = decode(response, sent_at) else { return };
        let (mut known, report) = (self.known.lock(), &mut summary.report);
        if has_traffic {
            known.traffic = std::mem::take(&mut report.traffic);
        }
        known.history.merge(std::mem::take(&mut report.history));
        let is_direct_again = via.is_empty() && !known.via.is_empty();
        if !is_direct_again && known.summary.as_ref().is_some_and(|(_, at)| made_at <= *at) {
            return;
        }
        if let Some(time) = report.latest.as_ref().and_then(|sample| sample.time) {
            known.history.trim(time.seconds);
        }
        known.summary = Some((summary, made_at));
        via.clone_into(&mut known.via);
    }
}

impl Overview {
    pub(super) fn peer(&self, region: RegionId) -> Arc<Peer> {
        Arc::clone(self.peers.lock().entry(region).or_default())
    }

    /// Updates the summaries of all other regions. Calls that are not done by `deadline` continue, and
    /// later requests use their results.
    pub(super) async fn fetch_regions(
        self: &Arc<Self>,
        traffic: bool,
        is_routine: bool,
        deadline: Instant,
    ) {
        let regions = self.gateway.topology().peers();
        let direct = regions.iter().map(|region| self.fetch(region, traffic, is_routine));
        let direct_deadline = deadline.checked_sub(RELAY_TIME).unwrap_or(deadline);
        join_all(direct.map(|run| run.finished_soon(direct_deadline))).await;
        let has_answered = |it: &Region| self.peer(it.id).contact() == Some(Contact::Answered);
        let (relays, missing): (Vec<_>, Vec<_>) = regions.into_iter().partition(has_answered);
        let relayed = missing.iter().map(|region| self.fetch_via(region, &relays, traffic));
        join_all(relayed.map(|run| run.finished_soon(deadline))).await;
    }

    /// Asks a region for its summary.
    fn fetch(self: &Arc<Self>, region: &Region, traffic: bool, is_routine: bool) -> Run {
        let (overview, region, peer) = (Arc::clone(self), region.clone(), self.peer(region.id));
        let refresh = if is_routine { &peer.routine } else { &peer.direct[usize::from(traffic)] };
        refresh.start(&self.tasks, MAX_AGE, async move {
            let (peer, sent_at) = (overview.peer(region.id), Instant::now());
            let mut request = peer.request(&region.name, traffic);
            request.is_routine = is_routine;
            request.include_last_reports = !peer.known.lock().has_shared;
            if let Some(mut response) = overview.call(&region, request).await {
                peer.known.lock().has_shared = true;
                overview.remember(std::mem::take(&mut response.last_reports), sent_at.elapsed());
                peer.store(response, sent_at, traffic, "");
            }
        })
    }

    /// Asks third regions for the summary of a region.
    fn fetch_via(self: &Arc<Self>, region: &Region, relays: &[Region], traffic: bool) -> Run {
        let (overview, region, peer) = (Arc::clone(self), region.clone(), self.peer(region.id));
        let relays = relays.to_vec();
        peer.relayed[usize::from(traffic)].start(&self.tasks, MAX_AGE, async move {
            let (peer, sent_at) = (overview.peer(region.id), Instant::now());
            let (overview, peer, name) = (&overview, &peer, &region.name);
            join_all(relays.iter().map(|relay| async move {
                if let Some(response) = overview.call(relay, peer.request(name, traffic)).await {
                    peer.store(response, sent_at, traffic, &relay.name);
                }
            }))
            .await;
        })
    }

    /// Tests whether a region answers.
    fn probe(self: &Arc<Self>, region: &Region) -> Run {
        let (overview, region, peer) = (Arc::clone(self), region.clone(), self.peer(region.id));
        peer.probe.start(&self.tasks, MAX_AGE, async move {
            overview.call(&region, internal::SummarizeRegionRequest::default()).await;
        })
    }

    /// Calls a region, and records the outcome.
    ///
    /// The call is hedged, because a frozen node would otherwise make its region seem silent.
    async fn call(
        &self,
        region: &Region,
        request: internal::SummarizeRegionRequest,
    ) -> Option<internal::SummarizeRegionResponse> {
        let (peer, sent_at) = (self.peer(region.id), Instant::now());
        let last = peer.known.lock().address.clone();
        let order = CallOrder { first: Some(&last), hedge_after: HEDGE_AFTER };
        let mut attempts = RegionAttempts::new(region, order, |address| {
            self.call_address(region, address, request.clone())
        });
        let mut contact = Contact::Silent(format!("no response within {CALL_TIMEOUT:?}"));
        // On a full link, the answer waits behind the data of the node that has answered last.
        let motion = self
            .channels
            .with_motion(&region.name, &last)
            .map(|(_, motion)| motion)
            .unwrap_or_default();
        let answered = motion.timeout(CALL_TIMEOUT, async {
            while let Some((address, result)) = attempts.next().await {
                match result {
                    Ok(response) => {
                        let mut known = peer.known.lock();
                        known.contact = Some((Contact::Answered, Instant::now()));
                        address.clone_into(&mut known.address);
                        return Some(response);
                    }
                    // A refusal shows that the region can be reached.
                    Err(_) if matches!(contact, Contact::Refused(_)) => {}
                    Err(status) => contact = failed_contact(address, &status),
                }
            }
            None
        });
        if let Some(response) = answered.await.flatten() {
            return Some(response);
        }
        let mut known = peer.known.lock();
        // A concurrent call may have succeeded.
        if !matches!(known.contact, Some((Contact::Answered, at)) if sent_at + MAX_AGE < at) {
            known.contact = Some((contact, Instant::now()));
        }
        None
    }

    async fn call_address(
        &self,
        region: &Region,
        address: &str,
        request: internal::SummarizeRegionRequest,
    ) -> Result<internal::SummarizeRegionResponse, Status> {
        let channel = self.channels.get(&region.name, address);
        let channel = channel.map_err(|error| Status::from_error(error.into()))?;
        let mut client = RegionSummaryServiceClient::new(channel)
            .accept_compressed(CompressionEncoding::Zstd)
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let mut request = Request::new(request);
        identify_call(self.gateway.shards(), region, request.metadata_mut());
        client.summarize_region(request).await.map(Response::into_inner)
    }

    /// The summary of this region or of one that it can reach, and its age.
    async fn serve(
        self: &Arc<Self>,
        name: &str,
        parts: Parts,
        is_routine: bool,
    ) -> Option<(Summary, Duration)> {
        let (topology, deadline) = (self.gateway.topology(), Instant::now() + SERVE_TIME);
        let regions = topology.peers();
        if name == topology.region_name {
            let runs = regions
                .iter()
                .filter(|_| !is_routine)
                .map(|region| self.probe(region))
                .chain([self.gather(Purpose::Reader)]);
            join_all(runs.map(|run| run.finished_soon(deadline))).await;
            let gathered = self.for_readers.gathered.lock().clone()?;
            return Some((self.summarize(&gathered, parts).1, gathered.at.elapsed()));
        }
        let region = regions.iter().find(|region| region.name == name)?;
        self.fetch(region, parts.traffic, false).finished_soon(deadline).await;
        let peer = self.peer(region.id);
        peer.summary(parts).filter(|_| peer.contact() == Some(Contact::Answered))
    }
}

fn failed_contact(address: &str, status: &Status) -> Contact {
    if tombolo_net::is_transport_error(status) {
        // Only the errors of the connection have a cause.
        Contact::Silent(format!("{address}: {}", status.message()))
    } else {
        Contact::Refused(status.message().to_owned())
    }
}

#[tombolo_proto::handlers]
impl RegionSummaryService for OverviewApi {
    async fn summarize_region(
        &self,
        request: Request<internal::SummarizeRegionRequest>,
    ) -> Result<Response<internal::SummarizeRegionResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        admit_call(self.0.gateway.shards(), &Request::from_parts(metadata, extensions, ()))?;
        let parts = Parts {
            nodes: true,
            traffic: message.include_traffic,
            history_after_seconds: Some(message.history_after_seconds),
        };
        // No region has the empty name of a probe.
        let mut response = self
            .0
            .serve(&message.region, parts, message.is_routine)
            .await
            .map(encode)
            .unwrap_or_default();
        if message.include_last_reports {
            response.last_reports = self.0.last_reports();
        }
        Ok(Response::new(response))
    }
}

fn encode((summary, age): (Summary, Duration)) -> internal::SummarizeRegionResponse {
    internal::SummarizeRegionResponse {
        report: Some(summary.report.encode_to_vec().into()),
        age_ms: age.as_millis().try_into().unwrap_or(u64::MAX),
        problems: summary.problems.iter().map(|it| it.encode_to_vec().into()).collect(),
        peers: summary.peers,
        last_reports: Vec::new(),
    }
}

/// The summary in the response to a request that was sent at `sent_at`, and when it was made.
fn decode(
    response: internal::SummarizeRegionResponse,
    sent_at: Instant,
) -> Option<(Summary, Instant)> {
    // Counted from the request, so that a report never gets younger by being passed on.
    let made_at = sent_at.checked_sub(Duration::from_millis(response.age_ms))?;
    let report = pb::RegionReport::decode(response.report?).ok()?;
    let problems = response.problems.into_iter().filter_map(|it| pb::Problem::decode(it).ok());
    Some((Summary { report, problems: problems.collect(), peers: response.peers }, made_at))
}
