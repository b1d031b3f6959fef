//! A stream of changes that resumes after broken connections.
//!
//! Any node can serve a watch. When the stream breaks, the watch resumes from the last token,
//! through another node if necessary. Events after that token are delivered again. A
//! [`WatchEvent::Reset`] is delivered like any other event.
//!
//! A watch has no overall deadline; [`Watch::give_up_after`] bounds the time without a working
//! connection. A connection works if it delivers more than the initial checkpoint, or lasts for
//! [`WORKING_AFTER`]. Otherwise it counts as a failure, so the backoff grows even if every
//! connection succeeds at first. The client holds one response in memory.

mod event;

use crate::client::{Client, stream_request};
use crate::error::{Error, Result};
use crate::keyspace::CallOptions;
use crate::patience::{Patience, no_answer};
use crate::regions::{Purpose, Trip};
use crate::retry::{Pauses, Safety, Verdict, classify};
use crate::router::Target;
use crate::scan::Scan;
use crate::transit::Transit;
use crate::types::{IntoBytes, key_bounds, proto_duration};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeBounds};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tombolo_proto::v1;
use tombolo_proto::v1::watch_event::Body;
use tombolo_proto::v1::watch_request::Start;
use tombolo_proto::v1::watch_service_client::WatchServiceClient;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

pub use event::{
    Change, ChangeGroup, ConcurrentWrites, Deletion, PreviousState, ResetReason, WatchEvent,
    WatchItem,
};

/// The server's default.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// After this many intervals without a response, the connection is considered dead.
const IDLE_INTERVALS: u32 = 3;
/// Allowance for delays on a busy machine.
const IDLE_MARGIN: Duration = Duration::from_secs(5);
/// After this time since its first response, a connection counts as working.
const WORKING_AFTER: Duration = Duration::from_secs(1);

/// A watch, run by [`Watch::stream`].
///
/// ```no_run
/// # async fn example(keys: tombolo_client::Keyspace, stored: Option<bytes::Bytes>) -> tombolo_client::Result<()> {
/// use futures::TryStreamExt;
/// use tombolo_client::WatchEvent;
///
/// let watch = keys.watch().prefix("cart:");
/// let mut stream = match stored {
///     Some(token) => watch.resume(token).stream(),
///     None => watch.snapshot().stream(),
/// };
/// while let Some(item) = stream.try_next().await? {
///     if let WatchEvent::Change(change) = &item.event {
///         println!("{:?} = {:?}, {}", change.key, change.value(), change.dot);
///     }
///     // Store `stream.token()` atomically with the results of processing, to resume from it.
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "does nothing unless streamed"]
pub struct Watch {
    call: CallOptions,
    request: v1::WatchRequest,
    interval: Duration,
    give_up_after: Duration,
    by_field: bool,
}

impl Watch {
    pub(crate) fn new(call: CallOptions, namespace: String) -> Self {
        let request =
            v1::WatchRequest { namespace, continue_at_splits: true, ..Default::default() };
        Self {
            call,
            request,
            interval: CHECKPOINT_INTERVAL,
            give_up_after: tombolo_text::DURATION_MAX,
            by_field: false,
        }
    }

    /// Only keys with this prefix. Combines with [`Watch::range`].
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        self.request.prefix = prefix.into_bytes();
        self
    }

    /// Only keys in this range, in byte order.
    pub fn range<K: IntoBytes + Clone>(mut self, range: impl RangeBounds<K>) -> Self {
        (self.request.start_key, self.request.end_key) = key_bounds(range);
        self
    }

    /// Makes a snapshot include every write that the region has acknowledged. Otherwise, the latest ones
    /// may follow it as changes. Needs a leader in each shard.
    pub fn linearizable(mut self) -> Self {
        self.request.linearizable = true;
        self
    }

    /// Starts with a snapshot of the current state, instead of with changes from now on.
    pub fn snapshot(mut self) -> Self {
        self.request.start = Some(Start::Snapshot(v1::Snapshot {}));
        self
    }

    /// Resumes from a token, which may come from another region. The key range and the origins must
    /// be the same as in the watch that returned it.
    pub fn resume(mut self, token: impl Into<Bytes>) -> Self {
        self.request.start = Some(Start::ResumeToken(token.into()));
        self
    }

    /// Only writes that originate in the region that serves the watch. Of several regions, that is
    /// the first holder, and the watch does not fail over.
    pub fn local_only(mut self) -> Self {
        self.request.origin_filter = v1::OriginFilter::Local.into();
        self
    }

    /// Only writes that originate in other regions than that of [`local_only`](Self::local_only).
    pub fn remote_only(mut self) -> Self {
        self.request.origin_filter = v1::OriginFilter::Remote.into();
        self
    }

    /// Only writes that originate in these regions.
    pub fn origins<I>(mut self, regions: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.request.origin_regions = regions.into_iter().map(Into::into).collect();
        self
    }

    /// Adds the replaced versions to each change.
    pub fn previous(mut self) -> Self {
        self.request.previous = true;
        self
    }

    /// With the rule `json`, returns a change for each field that a write has assigned or removed,
    /// instead of one with the whole document. Its [`element`](Change::element) has the path, and its
    /// value is exactly what the write assigned. Snapshots still have whole documents.
    pub fn fields(mut self) -> Self {
        self.by_field = true;
        self
    }

    /// When a shard splits, sends a reset and snapshots of its children, and skips the changes in between. For
    /// programs that keep one copy for each shard. By default, the changes continue, and name the children.
    pub fn reset_at_splits(mut self) -> Self {
        self.request.continue_at_splits = false;
        self
    }

    /// Maximum time between two responses of the server, 100 ms to 1 h. Default 10 s. Three
    /// intervals without a response count as a failure of the node.
    pub fn checkpoint_interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self.request.checkpoint_interval = Some(proto_duration(interval));
        self
    }

    /// How long the watch retries without a working connection before it ends with an error.
    /// By default, it outlasts an outage of any length.
    pub fn give_up_after(mut self, limit: Duration) -> Self {
        self.give_up_after = limit.min(tombolo_text::DURATION_MAX);
        self
    }

    pub(crate) fn without_session(mut self) -> Self {
        self.call.session = None;
        self
    }

    /// Makes a snapshot include what the session has seen.
    async fn await_session(&mut self) -> Result<()> {
        let Self { call, request, .. } = self;
        if !matches!(request.start, Some(Start::Snapshot(_))) || call.read_token()?.is_empty() {
            return Ok(());
        }
        request.linearizable = true;
        let end = Some(request.end_key.clone()).filter(|end| !end.is_empty());
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let range = (Bound::Included(request.start_key.clone()), end);
        let give_up_at = Instant::now() + self.give_up_after;
        loop {
            let scan = Scan::new(call.clone(), request.namespace.clone()).prefix(&request.prefix);
            match scan.range(range.clone()).limit(1).keys_only().collect().await {
                Err(error)
                    if error.is_retryable()
                        && error.reason() != Some("SESSION_NOT_CAUGHT_UP")
                        && Instant::now() < give_up_at =>
                {
                    tokio::time::sleep(WORKING_AFTER).await;
                }
                result => return result.map(drop),
            }
        }
    }

    /// Opens a stream through any node. The error names the node.
    async fn connect(
        &self,
        client: &Client,
        patience: &mut Patience,
    ) -> Result<Connection, (Status, Arc<str>)> {
        let router = &client.inner.router;
        let route = client
            .route(&Target::AnyNode, None)
            .map_err(|error| (Status::invalid_argument(error.to_string()), "".into()))?;
        let request = stream_request(self.request.clone(), &route);
        let address = route.address.clone();
        let mut service = WatchServiceClient::new(route.node.channel.clone())
            .max_decoding_message_size(client.inner.config.max_reply_bytes);
        let opened = patience.while_answering(router, &route, Box::pin(service.watch(request)));
        let transit = route.node.channel.transit.clone();
        let Some(Some(opened)) = transit.timeout(client.inner.config.deadline, opened).await else {
            router.mark_failed(&address);
            return Err((no_answer(Code::Unavailable, &address), address));
        };
        let stream = opened.map_err(|status| (status, address.clone()))?.into_inner();
        Ok(Connection { stream, address, transit, first_response: None })
    }

    /// Returns the events in order. The stream ends after an error.
    pub fn stream(self) -> WatchStream {
        let token = match &self.request.start {
            Some(Start::ResumeToken(token)) => token.clone(),
            Some(Start::Snapshot(_)) | None => Bytes::new(),
        };
        let trip = self.call.trip(|| match self.request.origin_filter() {
            v1::OriginFilter::Local | v1::OriginFilter::Remote => Purpose::Regional,
            _ => Purpose::Read,
        });
        let reader = Reader {
            trip,
            region: self.call.client.clone(),
            idle_timeout: self.interval.saturating_mul(IDLE_INTERVALS).saturating_add(IDLE_MARGIN),
            watch: self,
            connection: None,
            failures: FailureStreak::default(),
            buffered: VecDeque::new(),
        };
        let items =
            futures::stream::try_unfold((reader, true), |(mut reader, is_first)| async move {
                if is_first {
                    Box::pin(reader.watch.await_session()).await?;
                }
                Ok(Some((reader.next().await?, (reader, false))))
            });
        WatchStream { items: Box::pin(items), token, resets: BTreeMap::new() }
    }
}

/// An item, with the shard and the reason if it is a reset.
type Received = (WatchItem, Option<(u32, v1::ResetReason)>);

/// A running watch. Dropping it ends the watch.
pub struct WatchStream {
    items: Pin<Box<dyn Stream<Item = Result<Received>> + Send>>,
    token: Bytes,
    resets: BTreeMap<u32, v1::ResetReason>,
}

impl WatchStream {
    /// The token to resume from. Covers only events already taken from this stream. Empty until the
    /// first token arrives.
    pub fn token(&self) -> &Bytes {
        &self.token
    }

    /// The reason of the last [`WatchEvent::Reset`] of a shard that was taken from this stream. It
    /// distinguishes those that the event reports as [`ResetReason::Other`], such as `Split`.
    pub fn reset_reason(&self, shard: u32) -> Option<v1::ResetReason> {
        self.resets.get(&shard).copied()
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchItem>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let item = std::task::ready!(self.items.as_mut().poll_next(context));
        Poll::Ready(item).map_ok(|(item, reset)| {
            if let Some(token) = &item.token {
                self.token = token.clone();
            }
            self.resets.extend(reset);
            item
        })
    }
}

impl std::fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchStream").field("token_bytes", &self.token.len()).finish()
    }
}

/// The state of a running watch.
struct Reader {
    watch: Watch,
    trip: Trip,
    /// The client of the region that serves the watch.
    region: Client,
    /// Maximum time between two responses.
    idle_timeout: Duration,
    connection: Option<Connection>,
    failures: FailureStreak,
    buffered: VecDeque<Received>,
}

/// An open stream of a node.
struct Connection {
    stream: Streaming<v1::WatchResponse>,
    address: Arc<str>,
    transit: Transit,
    /// When the first response arrived.
    first_response: Option<Instant>,
}

/// Failures since the last working connection.
#[derive(Default)]
struct FailureStreak {
    pauses: Pauses,
    give_up_at: Option<Instant>,
    patience: Option<Patience>,
}

impl Connection {
    /// Whether this response shows that the connection works: true for all but an initial
    /// checkpoint.
    fn proves_working(&mut self, response: &v1::WatchResponse) -> bool {
        let is_checkpoint =
            |event: &v1::WatchEvent| matches!(event.body, Some(Body::Checkpoint(_)));
        let is_first = self.first_response.is_none();
        self.first_response.get_or_insert_with(Instant::now);
        !is_first || !response.events.iter().all(is_checkpoint)
    }

    fn has_worked(&self) -> bool {
        self.first_response.is_some_and(|at| at.elapsed() >= WORKING_AFTER)
    }
}

impl Reader {
    async fn next(&mut self) -> Result<Received> {
        loop {
            if let Some(item) = self.buffered.pop_front() {
                return Ok(item);
            }
            let response = self.next_response().await?;
            self.region.follow_topology();
            self.buffer(response)?;
        }
    }

    /// Waits for the next response, reopening the stream until [`Watch::give_up_after`].
    async fn next_response(&mut self) -> Result<v1::WatchResponse> {
        // The error with which a token has ended the stream. Unlike a later refusal, it has the resume token.
        let mut revoked = None;
        loop {
            if self.connection.is_none() {
                self.choose_region().await?;
            }
            let opened = Instant::now();
            let (status, address) = match self.receive().await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let was_open = self.connection.as_ref().is_some_and(|it| it.first_response.is_some());
            if self.connection.take().is_some_and(|it| it.has_worked()) {
                self.failures = FailureStreak::default();
                self.trip.succeeded();
            }
            let FailureStreak { pauses, give_up_at, .. } = &mut self.failures;
            let until =
                *give_up_at.get_or_insert_with(|| Instant::now() + self.watch.give_up_after);
            if self.trip.leaves(&status, false, until).await {
                continue;
            }
            let router = &self.region.inner.router;
            let pause = match classify(&status, Safety::Idempotent).verdict {
                // The node has waited in vain, as for a quorum.
                Verdict::GiveUp if status.code() == Code::DeadlineExceeded => pauses.next(None),
                // The token of the stream has expired or was revoked. The client may have a new one.
                Verdict::GiveUp if status.code() == Code::Unauthenticated => {
                    if !(self.region.has_new_token(&status, opened) || was_open) {
                        return Err(Error::from_status(&revoked.unwrap_or(status), false));
                    }
                    revoked = Some(status.clone());
                    pauses.next(None)
                }
                Verdict::GiveUp => return Err(Error::from_status(&status, false)),
                Verdict::Redirect(_) => pauses.next(None),
                Verdict::Retry { node_failed, delay } => {
                    if node_failed || may_work_elsewhere(&status) {
                        router.mark_failed(&address);
                        let generation = router.generation();
                        timeout_at(until, router.refresh(generation)).await.ok();
                    }
                    pauses.next(delay)
                }
            };
            tracing::debug!(%address, %status, ?pause, "watch interrupted");
            if Instant::now() + pause >= until {
                return Err(Error::from_status(&status, false));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Chooses the region of the next connection. That needs the policy, so one of them must answer.
    async fn choose_region(&mut self) -> Result<()> {
        let first_limit = self.watch.give_up_after.max(self.region.deadline(None));
        let until = self.failures.give_up_at.unwrap_or(Instant::now() + first_limit);
        loop {
            let error = match self.trip.region(until).await {
                Ok(None) => return Ok(()),
                Ok(Some(region)) => {
                    self.region = region;
                    return Ok(());
                }
                Err(error) => error,
            };
            let pause = self.failures.pauses.next(None);
            if !error.is_retryable() || Instant::now() + pause >= until {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Receives one response, opening the stream if necessary. The error names the node.
    async fn receive(&mut self) -> Result<v1::WatchResponse, (Status, Arc<str>)> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            closed @ None => {
                let patience =
                    self.failures.patience.get_or_insert(self.trip.patience(&self.region));
                closed.insert(self.watch.connect(&self.region, patience).await?)
            }
        };
        let address = connection.address.clone();
        match connection.transit.timeout(self.idle_timeout, connection.stream.next()).await {
            Some(Some(Ok(response))) => {
                if connection.proves_working(&response) {
                    self.failures = FailureStreak::default();
                    self.trip.succeeded();
                }
                Ok(response)
            }
            Some(Some(Err(status))) => Err((status, address)),
            Some(None) => Err((Status::unavailable("the server closed the watch"), address)),
            None => {
                let status = no_answer(Code::Unavailable, &address);
                self.region.inner.router.mark_failed(&address);
                Err((status, address))
            }
        }
    }

    fn buffer(&mut self, response: v1::WatchResponse) -> Result<()> {
        let v1::WatchResponse { resume_token, events } = response;
        let first = self.buffered.len();
        let events = match self.watch.by_field {
            true => events.into_iter().flat_map(event::by_field).collect(),
            false => events,
        };
        for event in events {
            let reset = match &event.body {
                Some(Body::Reset(reset)) => Some((event.shard, reset.reason())),
                _ => None,
            };
            self.buffered.push_back((WatchItem { event: event.try_into()?, token: None }, reset));
        }
        if !resume_token.is_empty() && first < self.buffered.len() {
            if let Some((last, _)) = self.buffered.back_mut() {
                last.token = Some(resume_token.clone());
            }
            self.watch.request.start = Some(Start::ResumeToken(resume_token));
        }
        Ok(())
    }
}

/// Whether another node may serve the watch although this one does not.
fn may_work_elsewhere(status: &Status) -> bool {
    let reason = status.get_details_error_info().map(|info| info.reason);
    status.code() == Code::Unavailable
        && matches!(reason.as_deref(), Some("DRAINING" | "NO_LEADER" | "REPLICA_FAILED"))
}
