//! The client, and the retry loop that every unary call uses.
//!
//! An attempt ends in a reply, a redirect, a pause before the next attempt, or an error. The
//! deadline bounds all attempts together. The request, including its request id, is built once and
//! sent unchanged in every attempt.

use crate::admin::Admin;
use crate::attempt::{Attempt, Outcome};
use crate::budget::Budget;
use crate::config::ClientConfig;
use crate::conflicts::Conflicts;
use crate::error::{Detail, Error, Result};
use crate::keyspace::Keyspace;
use crate::kv::{self, KvRequest, NodeConnection, WriteReply};
use crate::patience::no_answer;
use crate::regions::{HeldNamespaces, Regions, Trip};
use crate::request_id;
use crate::retry::{
    Classification, Pauses, Safety, Verdict, classify, may_stand, with_proxy_refusal,
};
use crate::router::{REFRESH_INTERVAL, Route, Router, TOPOLOGY_AGE_MAX, Target};
use crate::session::Session;
use crate::trace::traceparent;
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use std::any::Any;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::id::ShardId;
use tombolo_core::key_hash::shard_of_key;
use tombolo_core::limits::MESSAGE_BYTES_MAX;
use tombolo_proto::v1;
use tombolo_trace::TRACEPARENT;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

pub(crate) const CLIENT_NAME: &str = concat!("tombolo-client/", env!("CARGO_PKG_VERSION"));

/// Metadata of a request that the node must not forward.
const NO_FORWARD: &str = "x-tombolo-no-forward";

/// A connection to one region, or to those in [`ClientConfig::regions`]. Cheap to clone; clones share everything.
///
/// Cancel safety: dropping the future of a write leaves its outcome unknown.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) config: Arc<ClientConfig>,
    /// With several regions, that of the first.
    pub(crate) router: Arc<Router>,
    pub(crate) regions: Option<Arc<Regions>>,
    pub(crate) held: HeldNamespaces,
    pub(crate) budget: Budget,
    client_id: u64,
    next_number: AtomicU64,
}

/// How to send one call, and how to retry it.
pub(crate) struct Plan {
    pub(crate) target: Target,
    pub(crate) safety: Safety,
    /// Bounds all attempts together.
    pub(crate) deadline: Duration,
    /// The server may wait before it replies (`ack_regions`, causal reads), so a slow attempt does
    /// not mean that the node failed.
    pub(crate) may_wait: bool,
}

impl Plan {
    /// For a call that is safe to repeat, and to which the server replies without waiting.
    pub(crate) fn idempotent(target: Target, deadline: Duration) -> Self {
        Self { target, safety: Safety::Idempotent, deadline, may_wait: false }
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ClientConfig { endpoints, regions, .. } = &*self.inner.config;
        match regions.is_empty() {
            true => f.debug_struct("Client").field("endpoints", endpoints).finish(),
            false => f.debug_struct("Client").field("regions", regions).finish(),
        }
    }
}

impl Client {
    /// Connects to a region through any of the configured endpoints. Of several regions, one is enough.
    ///
    /// # Errors
    /// [`Error::Invalid`] immediately for a malformed address. Otherwise the endpoints are retried
    /// until the deadline; the error then names the failure of each.
    pub async fn connect(config: ClientConfig) -> Result<Self> {
        let config = Arc::new(config.checked()?);
        if !config.regions.is_empty() {
            let regions = Box::pin(Regions::connect(&config)).await?;
            return Ok(Self::new(config, regions.first_router(), Some(Arc::new(regions))));
        }
        let router = Arc::new(Router::new(config.clone())?);
        router.discover(Instant::now() + config.deadline).await?;
        Ok(Self::new(config, router, None))
    }

    pub(crate) fn new(
        config: Arc<ClientConfig>,
        router: Arc<Router>,
        regions: Option<Arc<Regions>>,
    ) -> Self {
        // HTTP takes a smaller number in `Idempotency-Key` for a text.
        let client_id = rand::random::<u64>() | (1 << 52);
        let (budget, next_number) = (Budget::new(), AtomicU64::new(1));
        let held = HeldNamespaces::default();
        let inner = Inner { config, router, regions, held, budget, client_id, next_number };
        Self { inner: Arc::new(inner) }
    }

    /// The keys of one namespace. Does not check that the namespace exists.
    pub fn namespace(&self, name: impl Into<String>) -> Keyspace {
        Keyspace::new(self.clone(), name.into())
    }

    /// Starts an empty session.
    pub fn session(&self) -> Session {
        Session::new()
    }

    /// Returns the region's status and topology, from any node.
    ///
    /// # Errors
    /// As any read.
    pub async fn cluster(&self) -> Result<v1::GetClusterResponse> {
        self.admin().cluster().await
    }

    /// The conflicts of one namespace. Does not check that the namespace exists. See [`Conflicts`].
    pub fn conflicts(&self, namespace: impl Into<String>) -> Conflicts {
        Conflicts::new(self.clone(), namespace.into())
    }

    /// Administrative calls. See [`Admin`]. Of several regions, they use only the first; see
    /// [`region`](Self::region).
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone() }
    }

    /// Returns a new request id for one write. Every write generates its own; pass one explicitly,
    /// with [`crate::Put::request_id`], to be able to repeat the write after an unknown outcome.
    /// Ten minutes after this call, a write with the id fails with `REQUEST_ID_TOO_OLD`.
    ///
    /// ```no_run
    /// # async fn example(us: tombolo_client::Client, eu: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// let id = us.next_request_id();
    /// let sent = us.namespace("orders").put("42", "paid").request_id(id).await;
    /// if sent.is_err_and(|error| error.outcome_unknown()) {
    ///     // The region is unreachable: repeat in another one. The order is still paid once.
    ///     eu.namespace("orders").put("42", "paid").request_id(id).in_doubt().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn next_request_id(&self) -> v1::RequestId {
        let number = request_id::next_number(&self.inner.next_number);
        v1::RequestId { client: self.inner.client_id, number }
    }

    /// The key's shard, as far as the number of shards is known.
    pub(crate) fn shard_of(&self, key: &[u8]) -> ShardId {
        shard_of_key(key, self.shard_count())
    }

    /// The highest number that a region has reported: one that is not in use may not have been asked again.
    pub(crate) fn shard_count(&self) -> u16 {
        let regions = self.inner.regions.as_ref();
        regions.and_then(|it| it.shard_count()).unwrap_or_else(|| self.inner.router.shard_count())
    }

    pub(crate) fn deadline(&self, requested: Option<Duration>) -> Duration {
        requested.unwrap_or(self.inner.config.deadline).min(tombolo_text::DURATION_MAX)
    }

    /// Refreshes the topology from time to time while the client is in use. Reads never fail or get
    /// redirected because of new nodes, and the known ones may all be removed later.
    pub(crate) fn follow_topology(&self) {
        self.refresh_in_background(TOPOLOGY_AGE_MAX);
    }

    /// The route of an attempt. `hint` is the leader's address from a redirect.
    pub(crate) fn route(&self, target: &Target, hint: Option<&str>) -> Result<Route> {
        let router = &self.inner.router;
        let route = router.route(target, hint)?;
        // Meanwhile, another node forwards the call, or the nodes that have answered serve it.
        if !route.no_forward && (matches!(target, Target::LeaderOf(_)) || router.has_new_node()) {
            self.refresh_in_background(REFRESH_INTERVAL);
        } else {
            self.follow_topology();
        }
        Ok(route)
    }

    /// Refreshes the topology without delaying the call, unless that was tried within `interval`.
    fn refresh_in_background(&self, interval: Duration) {
        if self.inner.router.refresh_is_due(interval) {
            let (inner, generation) = (self.inner.clone(), self.inner.router.generation());
            tokio::spawn(async move { inner.router.refresh(generation).await });
        }
    }

    /// Sends one call until it succeeds, fails permanently, or reaches its deadline.
    pub(crate) async fn call<Q, R, F, Fut>(&self, plan: Plan, body: Q, send: F) -> Result<R>
    where
        Q: Clone + Message,
        R: Send + 'static,
        F: Fn(NodeConnection, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        self.call_on(Trip::default(), plan, body, send).await
    }

    /// Like [`Self::call`], in the regions that `trip` chooses.
    pub(crate) async fn call_on<Q, R, F, Fut>(
        &self,
        trip: Trip,
        plan: Plan,
        body: Q,
        send: F,
    ) -> Result<R>
    where
        Q: Clone + Message,
        R: Send + 'static,
        F: Fn(NodeConnection, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        self.check_size(body.encoded_len())?;
        self.call_of_any_size(trip, plan, body, send).await
    }

    /// Like [`Self::call_on`], for requests that can share a stream.
    pub(crate) async fn call_kv<Q: KvRequest>(
        &self,
        trip: Trip,
        plan: Plan,
        body: &Q,
    ) -> Result<Q::Response> {
        let bytes = body.encoded_len();
        self.check_size(bytes)?;
        let waiting = &parking_lot::Mutex::new(None::<Arc<Q>>);
        let send = move |route, until| async move {
            let waiting = waiting.lock().clone();
            kv::send(route, waiting.as_deref().unwrap_or(body), bytes, until).await
        };
        let keeps_waiting = move |reply: &Q::Response, until| {
            body.after_wait(reply, until)
                .map(|next| *waiting.lock() = Some(Arc::new(next)))
                .is_some()
        };
        self.retry(trip, plan, bytes, send, Q::is_refusal, keeps_waiting).await
    }

    /// Whether a request that was sent after `sent` and refused for its token would now have another one.
    pub(crate) fn has_new_token(&self, status: &Status, sent: Instant) -> bool {
        let token = self.inner.config.token.as_ref();
        status.code() == Code::Unauthenticated
            && !may_stand(status)
            && token.is_some_and(|token| token.has_changed_since(sent.into_std()))
    }

    fn check_size(&self, bytes: usize) -> Result<()> {
        let bytes_max = self.inner.config.max_message_bytes;
        if bytes > bytes_max {
            let cause = format!("a request of {bytes} bytes exceeds the limit of {bytes_max}");
            let remedy = match bytes <= MESSAGE_BYTES_MAX {
                true => "raise `ClientConfig::max_message_bytes`",
                false => "write less: `limits.max_message_bytes` cannot be that high",
            };
            return Err(Error::message_too_large(&cause, remedy));
        }
        Ok(())
    }

    /// Like [`Self::call_on`], for services that do not have the limit of other requests.
    pub(crate) async fn call_of_any_size<Q, R, F, Fut>(
        &self,
        trip: Trip,
        plan: Plan,
        body: Q,
        send: F,
    ) -> Result<R>
    where
        Q: Clone + Message,
        R: Send + 'static,
        F: Fn(NodeConnection, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let send = |route: Route, until| -> BoxFuture<'_, _> {
            let request = unary_request(body.clone(), &route, until);
            let response = send(NodeConnection::clone(&route.node), request);
            Box::pin(async { Ok(AnyReply(Box::new(response.await?.into_inner()))) })
        };
        let reply = self.retry_untyped(trip, plan, body.encoded_len(), &send).await?;
        Ok(*reply.0.downcast().expect("`send` has made the reply"))
    }

    /// The one copy of [`Self::retry`] that all methods share, except those of [`Self::call_kv`].
    fn retry_untyped<'a>(
        &'a self,
        trip: Trip,
        plan: Plan,
        bytes: usize,
        send: &'a (dyn Fn(Route, Instant) -> BoxFuture<'a, Result<AnyReply, Status>> + Sync),
    ) -> BoxFuture<'a, Result<AnyReply>> {
        let send = move |route, until| async move { send(route, until).await };
        Box::pin(self.retry(trip, plan, bytes, send, |_| false, |_, _| false))
    }

    /// Makes the attempts of a call whose request has `bytes` bytes.
    /// `send` makes one, and gets the deadline of the call. `is_refusal` tells whether a reply says
    /// that nothing was written, and `keeps_waiting` whether it asks for another attempt.
    async fn retry<R, F, Fut>(
        &self,
        mut trip: Trip,
        plan: Plan,
        bytes: usize,
        send: F,
        is_refusal: fn(&R) -> bool,
        keeps_waiting: impl Fn(&R, Instant) -> bool,
    ) -> Result<R>
    where
        R: WriteReply,
        F: Fn(Route, Instant) -> Fut,
        Fut: Future<Output = Result<R, Status>>,
    {
        let until = Instant::now() + plan.deadline;
        let mut pauses = Pauses::default();
        let mut patience = trip.patience(self);
        let mut repeats = self.inner.budget.repeats();
        let mut hint: Option<String> = None;
        // The node that has not answered the last attempt.
        let mut stuck: Option<Arc<str>> = None;
        // An earlier attempt may have been applied although its reply was lost.
        let mut may_have_applied = false;
        let mut last_status: Option<Status> = None;
        let is_large = kv::CALL_BYTES_MAX < bytes && plan.safety != Safety::NotIdempotent;
        // Those that have broken the connection for uploads. A full node still serves the other one.
        let mut full_nodes = Vec::new();
        let mut has_new_token = false;

        trip.check_id(may_have_applied)?;
        let error = loop {
            let chosen = match trip.region(until).await {
                Ok(chosen) => chosen,
                Err(error) if may_have_applied => break error.with_unknown_outcome(),
                Err(error) => break error,
            };
            trip.check_id(may_have_applied)?;
            let region = chosen.as_ref().unwrap_or(self);
            let router = &region.inner.router;
            if Instant::now() >= until {
                break deadline_error(last_status, may_have_applied);
            }
            let generation = router.generation();
            let mut route = region.route(&plan.target, hint.take().as_deref());
            if let Some(stuck) = stuck.take() {
                route = route.and_then(|route| router.detour(route, &stuck));
            }
            let mut route = match route {
                Ok(route) => route,
                Err(error) => break error,
            };
            if is_large && !full_nodes.contains(&route.address) {
                route.node = Arc::new(route.node.for_upload());
            }
            let upload_bytes = is_large.then_some(bytes);
            let attempt =
                Attempt { plan: &plan, router, route: &route, generation, upload_bytes, until };
            let wait_until = if plan.may_wait { trip.wait_until(until) } else { until };
            let send_once = || send(route.clone(), wait_until);
            let status = match attempt.run(&mut patience, &mut repeats, send_once).await {
                Outcome::Reply(reply) => {
                    repeats.succeeded();
                    // Within this call, which knows whether an earlier attempt may have been applied.
                    if keeps_waiting(&reply, until) {
                        continue;
                    }
                    if trip.is_in_doubt() && is_refusal(&reply) {
                        let text = "a check failed, perhaps because an earlier attempt in another \
                                    region was applied";
                        break Error::from_status(&Status::unavailable(text), true);
                    }
                    trip.has_written(reply.write_token());
                    return Ok(reply);
                }
                Outcome::Failed(status) => with_proxy_refusal(status),
                Outcome::Silent { is_sent } => {
                    may_have_applied |= is_sent && plan.safety != Safety::Idempotent;
                    last_status = Some(no_answer(Code::DeadlineExceeded, &route.address));
                    stuck = Some(route.address.clone());
                    let silence = no_answer(Code::Unavailable, &route.address);
                    if Instant::now() < until
                        && !trip.leaves(&silence, may_have_applied, until).await
                    {
                        attempt.refresh_topology().await;
                    }
                    continue;
                }
            };

            if is_large && tombolo_net::is_transport_error(&status) {
                full_nodes.push(route.address.clone());
            }
            let Classification { verdict, no_effect } = classify(&status, plan.safety);
            may_have_applied |= !no_effect;
            if trip.leaves(&status, may_have_applied, until).await {
                last_status = Some(status);
                continue;
            }
            let pause = match verdict {
                // The transport enforces the deadline, too, and reports it as `CANCELLED`.
                Verdict::GiveUp if status.code() == Code::Cancelled && Instant::now() >= until => {
                    break deadline_error(last_status, may_have_applied);
                }
                Verdict::GiveUp
                    if !has_new_token && self.has_new_token(&status, until - plan.deadline) =>
                {
                    has_new_token = true;
                    Duration::ZERO
                }
                Verdict::GiveUp => break final_error(&status, bytes, may_have_applied),
                Verdict::Redirect(leader) => {
                    attempt.redirect(leader.as_deref()).await;
                    hint = leader;
                    if hint.is_some() { pauses.next_redirect() } else { pauses.next(None) }
                }
                Verdict::Retry { node_failed, delay } => {
                    if node_failed {
                        router.mark_failed(&route.address);
                        attempt.refresh_topology().await;
                    }
                    pauses.next(delay)
                }
            };
            tracing::debug!(address = %route.address, %status, ?pause, "attempt failed");
            // If the deadline leaves no time for another attempt, the server's error is more useful
            // than "deadline exceeded".
            if !repeats.wait(&status, pause, until).await {
                break no_time_left(status, may_have_applied);
            }
            last_status = Some(status);
        };
        Err(trip.conclude(error))
    }
}

struct AnyReply(Box<dyn Any + Send>);

impl WriteReply for AnyReply {
    fn write_token(&self) -> Option<&Bytes> {
        let restored = self.0.downcast_ref::<v1::RestoreConflictResponse>();
        let resolved = self.0.downcast_ref::<v1::ResolveConflictResponse>();
        let deleted = self.0.downcast_ref::<v1::DeletePrefixResponse>();
        (restored.map(|reply| &reply.session_token))
            .or(resolved.map(|reply| &reply.session_token))
            .or(deleted.map(|reply| &reply.session_token))
    }
}

/// Builds the request of one attempt, with its metadata and timeout.
pub(crate) fn unary_request<Q>(body: Q, route: &Route, until: Instant) -> Request<Q> {
    let mut request = stream_request(body, route);
    request.set_timeout(until.saturating_duration_since(Instant::now()));
    request
}

/// Like [`unary_request`], without a timeout: a stream has no overall deadline.
pub(crate) fn stream_request<Q>(body: Q, route: &Route) -> Request<Q> {
    let mut request = Request::new(body);
    let metadata = request.metadata_mut();
    route.node.metadata.add_to(metadata);
    if route.no_forward {
        metadata.insert(NO_FORWARD, MetadataValue::from_static("1"));
    }
    if let Some(value) = traceparent(route.node.trace_source).and_then(|it| it.parse().ok()) {
        metadata.insert(TRACEPARENT, value);
    }
    request
}

/// The error for a status that is not retried, of a request of `bytes` bytes.
fn final_error(status: &Status, bytes: usize, outcome_unknown: bool) -> Error {
    if is_size_rejection(status, bytes) {
        let remedy = "raise `limits.max_message_bytes` on every node";
        return Error::message_too_large(status.message(), remedy);
    }
    Error::from_status(status, outcome_unknown)
}

/// Whether the server's transport rejected a request of `bytes` bytes as too large. The client's
/// own transport reports an oversized reply with the same text, so the size has to match.
fn is_size_rejection(status: &Status, bytes: usize) -> bool {
    matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted)
        && status.details().is_empty()
        && status.message().contains("message length too large")
        && status.message().contains(&format!(" {bytes} bytes"))
}

pub(crate) fn deadline_error(last_status: Option<Status>, outcome_unknown: bool) -> Error {
    let mut detail = Detail::new(Code::DeadlineExceeded, "deadline exceeded");
    if let Some(status) = last_status {
        let cause = Detail::from_status(&status);
        detail.message = format!("deadline exceeded; last: {}", cause.message);
        detail.reason = cause.reason;
        detail.metadata = cause.metadata;
    }
    Error::Deadline { detail, outcome_unknown, dot: None, token: Bytes::new() }
}

/// The error when the deadline leaves no time for another attempt.
fn no_time_left(status: Status, outcome_unknown: bool) -> Error {
    match status.code() {
        Code::Cancelled => deadline_error(Some(status), outcome_unknown),
        _ => Error::from_status(&status, outcome_unknown),
    }
}
