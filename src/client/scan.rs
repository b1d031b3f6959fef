//! Ordered scans that resume after a broken stream.
//!
//! Any node merges all shards and streams the result in pages, each with a token for its end. When
//! the stream breaks or its node stops answering, the scan resumes after the last page received, through another node: no key
//! is missed or returned twice. The client holds one page in memory.
//!
//! A scan has no deadline as a whole: the deadline bounds the wait for each page.

use crate::client::{Plan, deadline_error, stream_request};
use crate::error::{Error, Result};
use crate::keyspace::{CallOptions, call_options};
use crate::kv::short_scan;
use crate::patience::no_answer;
use crate::regions::Trip;
use crate::retry::{Pauses, Safety, Verdict, classify};
use crate::router::{Route, Target};
use crate::types::{Consistency, Entry, IntoBytes, ReadLevel, key_bounds};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use std::collections::VecDeque;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tombolo_proto::v1;
use tonic::{Code, Status, Streaming};

/// The size of a [`Page`] without a limit.
const PAGE_KEYS: u64 = 100;
/// How long the stream of a complete scan stays open for its last frame.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// A scan, run by [`Scan::stream`], [`Scan::collect`] or [`Scan::page`].
///
/// ```no_run
/// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
/// use futures::TryStreamExt;
///
/// let mut entries = keys.scan().range("2026-01".."2026-02").stream();
/// while let Some(entry) = entries.try_next().await? {
///     println!("{:?}: {:?}", entry.key, entry.value());
/// }
///
/// let page = keys.scan().limit(50).page().await?;
/// if let Some(token) = page.next {
///     let second = keys.scan().limit(50).after(token).page().await?;
///     println!("{} more keys", second.entries.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "does nothing unless streamed or collected"]
pub struct Scan {
    call: CallOptions,
    consistency: Option<ReadLevel>,
    request: v1::ScanRequest,
    after: String,
    query: Option<Box<OfIndex>>,
}

/// What makes a scan a [`crate::Query`].
#[derive(Clone, Debug)]
struct OfIndex {
    /// Without the fields that a scan has.
    request: v1::QueryRequest,
    incomplete: Arc<AtomicBool>,
}

impl OfIndex {
    fn request(&self, scan: &v1::ScanRequest) -> v1::QueryRequest {
        let v1::ScanRequest {
            namespace,
            limit,
            page_token,
            consistency,
            reverse,
            keys_only,
            count_only,
            session_token,
            ..
        } = scan.clone();
        v1::QueryRequest {
            namespace,
            limit,
            page_token,
            consistency,
            reverse,
            keys_only,
            count_only,
            session_token,
            ..self.request.clone()
        }
    }
}

/// A part of a scan, from [`Scan::page`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    pub entries: Vec<Entry>,
    /// The token for [`Scan::after`], which fits into a URL. `None` at the end; the last page may be empty.
    pub next: Option<String>,
    /// Whether keys may be missing, which needs [`crate::Query::allow_incomplete`].
    pub incomplete: bool,
}

call_options!(Scan);

impl Scan {
    pub(crate) fn new(call: CallOptions, namespace: String) -> Self {
        let request = v1::ScanRequest { namespace, ..Default::default() };
        Self { call, consistency: None, request, after: String::new(), query: None }
    }

    pub(crate) fn of_index(self, request: v1::QueryRequest, incomplete: Arc<AtomicBool>) -> Self {
        // A global read goes to the home of that prefix.
        let scan = self.prefix(request.tag.clone());
        Self { query: Some(Box::new(OfIndex { request, incomplete })), ..scan }
    }

    /// Only keys with this prefix. Combines with [`Scan::range`].
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        self.request.prefix = prefix.into_bytes();
        self
    }

    /// Only keys in this range, in byte order, such as `"a".."b"` or `b"a".to_vec()..`.
    pub fn range<K: IntoBytes + Clone>(mut self, range: impl RangeBounds<K>) -> Self {
        (self.request.start_key, self.request.end_key) = key_bounds(range);
        self
    }

    /// Lists one level of a key tree. A key that has the delimiter after the scan's prefix is cut after it,
    /// and each such [common prefix](Entry::is_prefix) is one entry.
    pub fn delimiter(mut self, delimiter: impl IntoBytes) -> Self {
        self.request.delimiter = delimiter.into_bytes();
        self
    }

    /// Continues after the page whose [`next`](Page::next) is this token; an empty text means the start.
    /// The prefix, range, delimiter and direction must be those of that page.
    pub fn after(mut self, token: impl Into<String>) -> Self {
        self.after = token.into();
        self
    }

    /// Returns at most this many keys; 0 for no limit.
    pub fn limit(mut self, keys: u64) -> Self {
        self.request.limit = keys;
        self
    }

    /// Returns the keys in descending order.
    pub fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Returns the versions without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Default: see [`crate::Keyspace::get`].
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(ReadLevel::Regional(consistency));
        self
    }

    /// As [`crate::Get::global`].
    pub fn global(mut self) -> Self {
        self.consistency = Some(ReadLevel::Global);
        self
    }

    /// Returns the entries in order. The stream ends after an error.
    pub fn stream(self) -> impl Stream<Item = Result<Entry>> + Send + Unpin + 'static {
        let cursor = Cursor::new(self);
        Box::pin(futures::stream::try_unfold(cursor, |cursor| async move {
            let mut cursor = cursor?;
            let entry = cursor.next().await?.map(Entry::try_from).transpose()?;
            Ok(entry.map(|entry| (entry, Ok(cursor))))
        }))
    }

    /// Returns the entries in order, in the form of the gRPC API, with all elements of their values.
    /// A large set or map comes in several adjacent results with the same key, which are not one
    /// snapshot. The stream ends after an error.
    pub fn stream_pages(
        self,
    ) -> impl Stream<Item = Result<v1::KeyResult>> + Send + Unpin + 'static {
        let cursor = Cursor::new(self);
        Box::pin(futures::stream::try_unfold(cursor, |cursor| async move {
            let mut cursor = cursor?;
            Ok(cursor.next_page().await?.map(|page| (page, Ok(cursor))))
        }))
    }

    /// Collects all entries.
    ///
    /// # Errors
    /// The first error; entries read before it are discarded.
    pub async fn collect(self) -> Result<Vec<Entry>> {
        self.stream().try_collect().await
    }

    /// A server of release 0.6 returns the keys instead of their number.
    pub(crate) async fn sum_counts(mut self) -> Result<u64> {
        self.request.count_only = true;
        let mut cursor = Box::new(Cursor::new(self)?);
        while Box::pin(cursor.next()).await?.is_some() {
            cursor.counted += 1;
        }
        Ok(cursor.counted)
    }

    /// Returns the entries up to the [limit](Self::limit), or 100 without one, and a token for the rest.
    ///
    /// # Errors
    /// As any read; [`Error::Invalid`] for a token of another scan.
    pub async fn page(mut self) -> Result<Page> {
        if self.request.limit == 0 {
            self.request.limit = PAGE_KEYS;
        }
        let (mut cursor, mut entries) = (Box::new(Cursor::new(self)?), Vec::new());
        while let Some(result) = Box::pin(cursor.next()).await? {
            entries.push(Entry::try_from(result)?);
        }
        // The server ends its last response at the limit.
        let next = (!cursor.done).then(|| URL_SAFE_NO_PAD.encode(&cursor.request.page_token));
        Ok(Page { entries, next, incomplete: false })
    }
}

/// The progress of a scan.
struct Cursor {
    call: CallOptions,
    consistency: ReadLevel,
    trip: Trip,
    /// Holds the token of the last page received.
    request: v1::ScanRequest,
    query: Option<Box<OfIndex>>,
    /// Keys still to return; `None` without a limit.
    remaining: Option<u64>,
    page_timeout: Duration,
    stream: Option<(Streaming<v1::ScanResponse>, Route)>,
    page: VecDeque<v1::KeyResult>,
    done: bool,
    counted: u64,
    /// The key of a large value that is being read, and the token of its next elements.
    elements: Option<(Bytes, Bytes)>,
}

impl Cursor {
    fn new(scan: Scan) -> Result<Self> {
        let Scan { call, consistency, mut request, after, query } = scan;
        let page_token = URL_SAFE_NO_PAD.decode(after).map_err(|_| {
            Error::invalid("the page token is not from `Page::next`, or was modified")
        })?;
        request.page_token = page_token.into();
        let token = call.read_token()?;
        let consistency = call.consistency(consistency);
        let trip = call.read_trip(consistency, &request.prefix);
        request.consistency = Some(consistency.to_proto());
        request.session_token = token;
        let remaining = (request.limit > 0).then_some(request.limit);
        let page_timeout = call.client.deadline(call.deadline);
        let page = VecDeque::new();
        Ok(Self {
            call,
            consistency,
            trip,
            request,
            query,
            remaining,
            page_timeout,
            stream: None,
            page,
            done: false,
            counted: 0,
            elements: None,
        })
    }

    /// The next entry, or the next elements of a large one.
    async fn next_page(&mut self) -> Result<Option<v1::KeyResult>> {
        let (key, element_token) = match self.elements.take() {
            Some(next) => next,
            None => match self.next().await? {
                // A scan has no token for the remaining elements, so the gets start over.
                Some(result) if result.partial => (result.key, Bytes::new()),
                result => return Ok(result),
            },
        };
        let request = v1::GetRequest {
            namespace: self.request.namespace.clone(),
            key: key.clone(),
            consistency: self.request.consistency,
            keys_only: self.request.keys_only,
            session_token: self.request.session_token.clone(),
            element_token,
            ..Default::default()
        };
        let target = Target::HostOf(vec![key.clone()]);
        let plan = Plan { may_wait: true, ..Plan::idempotent(target, self.page_timeout) };
        let trip = self.call.read_trip(self.consistency, &key);
        let reply = self.call.client.call_kv(trip, plan, &request).await;
        let reply = self.call.handle_lost_writes(&self.request.session_token, reply).await?;
        self.call.observe(&self.request.session_token, &reply.session_token);
        let partial = !reply.next_element_token.is_empty();
        self.elements = partial.then(|| (key.clone(), reply.next_element_token));
        let v1::GetResponse { versions, context, settle_time, .. } = reply;
        Ok(Some(v1::KeyResult {
            key,
            versions,
            context,
            partial,
            settle_time,
            ..Default::default()
        }))
    }

    async fn next(&mut self) -> Result<Option<v1::KeyResult>> {
        loop {
            if self.remaining == Some(0) {
                self.close();
                return Ok(None);
            }
            if let Some(result) = self.page.pop_front() {
                self.remaining = self.remaining.map(|keys| keys - 1);
                return Ok(Some(result));
            }
            if self.done {
                self.close();
                return Ok(None);
            }
            self.fetch_page().await?;
        }
    }

    /// Lets the stream end by itself. Dropping it earlier would send a reset, and HTTP/2 closes a connection that
    /// has too many.
    fn close(&mut self) {
        if let Some((mut stream, _)) = self.stream.take()
            && stream.next().now_or_never().is_none()
        {
            tokio::spawn(async move { tokio::time::timeout(END_TIMEOUT, stream.next()).await });
        }
    }

    /// Waits for the next page, reopening the stream until the deadline.
    async fn fetch_page(&mut self) -> Result<()> {
        let until = Instant::now() + self.page_timeout;
        let (mut pauses, mut patience) = (Pauses::default(), self.trip.patience(&self.call.client));
        let inner = self.call.client.inner.clone();
        let (mut repeats, mut not_ready) = (inner.budget.repeats(), None);
        loop {
            let client = self.trip.region(until).await?.unwrap_or_else(|| self.call.client.clone());
            let router = &client.inner.router;
            client.follow_topology();
            let route = match &self.stream {
                Some((_, route)) => route.clone(),
                None => client.route(&Target::AnyNode, None)?,
            };
            let (address, started, was_open) =
                (&route.address, Instant::now(), self.stream.is_some());
            let may_wait = !self.request.session_token.is_empty();
            let wait_until = if may_wait { self.trip.wait_until(until) } else { until };
            let received = Box::pin(self.receive(&route, wait_until));
            let received = patience.while_answering(router, &route, received);
            let (status, is_silent) = match timeout_at(until, received).await {
                Ok(Some(Ok(()))) => {
                    self.trip.succeeded();
                    repeats.succeeded();
                    return Ok(());
                }
                Ok(Some(Err(status))) => (status, false),
                Ok(None) => {
                    router.mark_unanswered(&route, started);
                    (no_answer(Code::Unavailable, address), true)
                }
                Err(_) => {
                    self.stream = None;
                    // Each attempt waits for the index, so the last one has no time to say that.
                    not_ready.map_or(Ok(()), Err)?;
                    router.mark_unanswered(&route, started);
                    let status = no_answer(Code::DeadlineExceeded, address);
                    return Err(deadline_error(Some(status), false));
                }
            };
            self.stream = None;
            not_ready = Some(Error::from_status(&status, false))
                .filter(|error| error.reason() == Some("INDEX_NOT_READY"));
            if self.trip.leaves(&status, false, until).await {
                continue;
            }
            let pause = match classify(&status, Safety::Idempotent).verdict {
                // The token may also have ended while the stream was open.
                Verdict::GiveUp
                    if status.code() == Code::Unauthenticated
                        && (client.has_new_token(&status, started) || was_open) =>
                {
                    Duration::ZERO
                }
                Verdict::GiveUp => {
                    let error = Err(Error::from_status(&status, false));
                    return self.call.handle_lost_writes(&self.request.session_token, error).await;
                }
                Verdict::Redirect(_) => pauses.next(None),
                Verdict::Retry { node_failed, delay } => {
                    if node_failed || is_silent {
                        router.mark_failed(address);
                        let generation = router.generation();
                        timeout_at(until, router.refresh(generation)).await.ok();
                    }
                    pauses.next(delay)
                }
            };
            tracing::debug!(%address, %status, ?pause, "scan interrupted");
            if !repeats.wait(&status, pause, until).await {
                return Err(Error::from_status(&status, false));
            }
        }
    }

    /// Receives one page, opening the stream on `route` if necessary.
    async fn receive(&mut self, route: &Route, until: Instant) -> Result<(), Status> {
        let (stream, _) = match &mut self.stream {
            Some(open) => open,
            closed @ None => {
                self.request.limit = self
                    .remaining
                    .map(|keys| keys - u64::try_from(self.page.len()).unwrap_or(0))
                    .unwrap_or(0);
                let mut kv = route.node.kv();
                let opened = if let Some(query) = &self.query {
                    kv.query(starting_by(until, query.request(&self.request), route)).await?
                } else if let Some(reply) = short_scan(route, &self.request, until).await? {
                    self.accept(reply);
                    return Ok(());
                } else {
                    kv.scan(starting_by(until, self.request.clone(), route)).await?
                };
                closed.insert((opened.into_inner(), route.clone()))
            }
        };
        match stream.next().await {
            Some(Ok(reply)) => {
                self.accept(reply);
                Ok(())
            }
            Some(Err(status)) => Err(status),
            // An empty range may end without a page.
            None if self.request.page_token.is_empty() => {
                self.done = true;
                Ok(())
            }
            // The server may close the stream early without an error.
            None => Err(Status::unavailable("the server closed the scan before its end")),
        }
    }

    fn accept(&mut self, reply: v1::ScanResponse) {
        self.call.observe(&self.request.session_token, &reply.session_token);
        if let Some(query) = self.query.as_ref().filter(|_| reply.incomplete()) {
            query.incomplete.store(true, Ordering::Relaxed);
        }
        self.counted += reply.count();
        self.remaining = self.remaining.map(|keys| keys.saturating_sub(reply.count()));
        self.done = reply.page_token.is_empty();
        self.request.page_token = reply.page_token;
        self.page.extend(reply.results);
    }
}

/// The request of a stream whose first response is due at `until`.
fn starting_by<T>(until: Instant, message: T, route: &Route) -> tonic::Request<T> {
    let mut request = stream_request(message, route);
    let left = until.saturating_duration_since(Instant::now()).as_millis();
    if let Ok(left) = format!("{}m", left.min(99_999_999)).parse() {
        request.metadata_mut().insert(tombolo_net::START_TIMEOUT, left);
    }
    request
}
