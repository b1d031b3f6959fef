//! Scans: merge pages of all shards into one ordered stream.
//!
//! A scan pins a snapshot of every shard when it opens, or only of that of its hash tag. Shards are pinned one after the other, so
//! there is no common snapshot of all. A scan that continues from a page token pins new snapshots.
//! Pins keep old versions of a whole store, so a scan ends if its client reads nothing for
//! `STALL_TIMEOUT`, or a pinned replica is dropped or splits. The client can then continue.

mod delimiter;
pub mod host;
mod local;
mod pages;
mod query;
mod remote;
mod snapshots;
pub mod start;

use std::{
    collections::{BTreeMap, VecDeque},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt, future, stream};
use prost::Message;
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_core::{
    HybridTime, Record, Rule, ShardId, VersionVector,
    document::Nodes,
    element::{self, Element},
    token::{SessionToken, TokenKey, encode_page},
};
use tombolo_edge::{
    access::Allowed,
    convert::{decode_page_token, hash_parts, key_after, key_range},
    gateway::Gateway,
    memory::{Reserved, record_bytes},
    metrics::Metrics,
    reason::Reason,
};
use tombolo_memory::Reservation;
use tombolo_proto::v1 as pb;
use tombolo_shard::end_of_prefix;
use tombolo_storage::{ScanPage, ScanRange};
use tonic::Status;

use self::{pages::PageSizes, query::Query, snapshots::ScanSnapshots};
use crate::values::{
    Scope,
    typed::{BoundedAssembly, ELEMENTS_DEFAULT},
};

/// Most bytes that one scan buffers, over all shards.
const BUFFER_BYTES_MAX: usize = 8 << 20;
/// The size of a page while memory is short.
const PAGE_BYTES_MIN: usize = 16 << 10;
/// A response is sent when it has this many bytes.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
const RESPONSE_KEYS_MAX: usize = 512;
/// The same for `count_only`, with the size that the results would have.
const COUNT_BYTES_MAX: usize = 4 << 20;
const COUNT_KEYS_MAX: usize = 8192;
/// Responses that are buffered for a slow client.
const RESPONSES_MAX: usize = 2;
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a scan waits for the children of a shard that has split.
const REPIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A running scan. It ends when the client drops its stream.
struct Scan {
    gateway: Arc<Gateway>,
    metrics: Arc<Metrics>,
    namespace: Allowed,
    shards: Vec<ShardScan>,
    /// The number of keys that may still be sent.
    limit: u64,
    request: pb::ScanRequest,
    /// With it, ranges and pages have the entries of an index instead of keys.
    query: Option<Box<Query>>,
    request_hash: u32,
    session: SessionToken,
    /// In a typed namespace: the key whose elements are being read.
    current: Option<TypedKey>,
    snapshots: ScanSnapshots,
    page_sizes: PageSizes,
    /// Covers the pages.
    memory: Reservation,
    /// Whether the user's limits have made it pause.
    is_throttled: bool,
    /// The whole range; `None` if it is empty.
    range: Option<ScanRange>,
    /// Decides what has expired. It is read for each response, and after each read of pages.
    now: HybridTime,
}

/// One shard's part of a scan.
struct ShardScan {
    id: ShardId,
    /// The range that is not read yet; `None` at the end.
    unread: Option<ScanRange>,
    page: VecDeque<(Bytes, Record)>,
    /// The frontier of the pinned snapshot.
    frontier: VersionVector,
}

/// A typed value that is being assembled.
struct TypedKey {
    key: Bytes,
    value: BoundedAssembly,
    /// Whether it has more elements than a scan returns.
    partial: bool,
    /// The frontier of its shard's snapshot.
    frontier: VersionVector,
}

impl Scan {
    /// Validates the request.
    fn new(
        api: &super::KvApi,
        namespace: Allowed,
        (request, query): (pb::ScanRequest, Option<Box<Query>>),
        session: SessionToken,
        memory: Reservation,
        snapshots: ScanSnapshots,
    ) -> Result<Self, Status> {
        let mut scan = Self {
            shards: Vec::new(),
            session,
            limit: if request.limit == 0 { u64::MAX } else { request.limit },
            request_hash: query.as_ref().map_or_else(|| hash_of(&request), |query| query.hash),
            page_sizes: PageSizes::new(
                &request,
                namespace.rule,
                query.as_deref(),
                snapshots.frontiers().len(),
            ),
            snapshots,
            request,
            query,
            current: None,
            memory,
            is_throttled: false,
            range: None,
            now: HybridTime::ZERO,
            gateway: Arc::clone(&api.gateway),
            metrics: Arc::clone(api.admission.metrics()),
            namespace,
        };
        scan.seek().map(|()| scan)
    }

    /// Puts all shards at the page token.
    fn seek(&mut self) -> Result<(), Status> {
        let (key, query) = (self.gateway.token_key(), self.query.as_deref());
        let range = record_range(key, &self.request, query, self.namespace.rule)?;
        query.map_or(Ok(()), |query| query.check(self.snapshots.gap()))?;
        let shard_scan = |(id, frontier)| ShardScan {
            id,
            unread: range.clone(),
            page: VecDeque::new(),
            frontier,
        };
        self.shards = self.snapshots.frontiers().into_iter().map(shard_scan).collect();
        (self.range, self.current) = (range, None);
        let pages = self.snapshots.take_first_pages();
        self.set_pages(pages);
        Ok(())
    }

    /// The status of a scan that cannot go on. After a split it must not continue by itself: the client
    /// would get a part of a commit without notice.
    fn final_status(&self, failure: Status) -> Status {
        if !self.gateway.routing.learn_split(&failure) {
            return failure;
        }
        Reason::NoLeader
            .status("a shard has split; continue the scan with its last page token", &[])
    }

    /// Begins again with new snapshots. Only before the first response.
    async fn restart(&mut self) -> Result<(), Status> {
        self.snapshots = Box::pin(self.snapshots.reopen(Instant::now() + REPIN_TIMEOUT)).await?;
        self.seek()
    }

    /// Starts the scan. `permits` are dropped when it ends.
    ///
    /// A short scan of data in memory ends within this call. It then needs no task, and its whole stream goes to the
    /// client in one write.
    fn start(
        self,
        permits: impl Send + 'static,
    ) -> impl Stream<Item = Result<pb::ScanResponse, Status>> + Send {
        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let tasks = self.gateway.shards().tasks().clone();
        let mut run = Box::pin(async move {
            let _permits = permits;
            self.run(responses).await
        });
        let error = match AssertUnwindSafe(run.as_mut()).catch_unwind().now_or_never() {
            Some(end) => stream::iter(end.unwrap_or_else(|_| failed()).err()).left_stream(),
            None => error_of(tasks.spawn_for_request("scan", run)).right_stream(),
        };
        ReceiverStream::new(receiver).map(|(response, _)| Ok(response)).chain(error.map(Err))
    }

    async fn run(
        mut self,
        responses: mpsc::Sender<Reserved<pb::ScanResponse>>,
    ) -> Result<(), Status> {
        let (limit, mut has_responded) = (self.limit, false);
        loop {
            // If few keys match, reading takes long, and the client may disconnect meanwhile.
            let response = tokio::select! {
                response = self.next_response() => response,
                () = responses.closed() => return Ok(()),
            };
            let response = match response {
                Ok(response) => response,
                Err(failure) if !has_responded && self.gateway.routing.learn_split(&failure) => {
                    self.restart().await?;
                    self.limit = limit;
                    continue;
                }
                Err(failure) => return Err(self.final_status(failure)),
            };
            has_responded = true;
            let is_last = response.page_token.is_empty() || self.limit == 0;
            let memory = self.memory.pool().charge(response.encoded_len());
            self.count_pages();
            let send = timeout(STALL_TIMEOUT, responses.send((response, memory)));
            // The pins must not keep an erased namespace or a dropped replica on the disk.
            let sent = tokio::select! {
                biased;
                sent = send => sent.map_err(|_| stall_status())?,
                refusal = self.snapshots.ended() => return Err(self.final_status(refusal)),
            };
            if is_last || sent.is_err() {
                return Ok(());
            }
        }
    }

    /// Whether it should keep no pages while it waits.
    fn must_save_memory(&self) -> bool {
        self.is_throttled || self.memory.pool().is_full()
    }

    /// Sets the reservation to the pages that are kept during a wait.
    fn count_pages(&mut self) {
        let unsent = self.shards.iter().flat_map(|shard| &shard.page);
        self.memory.resize(unsent.map(|(key, record)| key.len() + record_bytes(record)).sum());
        if let Some(range) = self.range.as_ref().filter(|_| self.must_save_memory()) {
            self.shards.iter_mut().for_each(|shard| shard.drop_page(range));
            self.memory.resize(0);
        }
    }

    async fn next_response(&mut self) -> Result<pb::ScanResponse, Status> {
        if let Some(pause) = self.namespace.pause() {
            self.is_throttled = true;
            self.count_pages();
            tokio::time::sleep(pause).await;
        }
        let count_only = self.request.count_only;
        let (bytes_max, keys_max) = match count_only {
            true => (COUNT_BYTES_MAX, COUNT_KEYS_MAX),
            false => (RESPONSE_BYTES_MAX, RESPONSE_KEYS_MAX),
        };
        self.now = self.gateway.shards().clock().now();
        let mut results = Vec::new();
        let mut bytes = 0;
        let mut keys = 0;
        if count_only && self.page_sizes.has_plain_keys && self.query.is_none() {
            let last;
            (keys, last) = self.count_records().await?;
            results.extend(last.map(|key| pb::KeyResult { key, ..Default::default() }));
        }
        while bytes < bytes_max && keys < keys_max && self.limit > 0 {
            let Some(result) = self.next_key().await? else { break };
            // All values may have expired since the page was read.
            if result.versions.is_empty() {
                self.page_sizes.count_expired();
                continue;
            }
            let result = self.cut(result).await?;
            bytes += result.encoded_len();
            keys += 1;
            self.limit -= 1;
            if count_only {
                results.clear();
            }
            results.push(result);
        }
        let last = results.last().filter(|_| !self.is_exhausted());
        let next = last.and_then(|last| match &self.query {
            Some(query) => Some(query.continuation(self.request.reverse)),
            None => continuation(last, self.request.reverse),
        });
        let page_token = match next {
            Some(next) => encode_page(self.gateway.token_key(), self.request_hash, &next),
            None => Bytes::new(),
        };
        self.snapshots.check()?;
        for ShardScan { id, frontier, .. } in &self.shards {
            self.session.observe(self.namespace.id, *id, frontier);
        }
        self.gateway.witness_session(
            &mut self.session,
            Some((self.namespace.id, &self.snapshots.reported)),
        );
        let session_token = self.gateway.session_token(self.session.clone());
        let incomplete = self.snapshots.gap().map(|_| true);
        let count = count_only.then_some(keys as u64);
        results.retain(|_| !count_only);
        Ok(pb::ScanResponse { results, page_token, session_token, incomplete, count })
    }

    fn scope(&self) -> Scope<'_> {
        Scope {
            reported: Some(&self.snapshots.reported),
            ..Scope::at(&self.gateway, self.namespace.id, self.now)
        }
    }

    /// Counts the keys of one response, if each is one record. Also returns the last one.
    async fn count_records(&mut self) -> Result<(usize, Option<Bytes>), Status> {
        let mut count = 0;
        let mut last = None;
        while count < COUNT_KEYS_MAX && self.limit > 0 {
            self.fill().await?;
            let first = self.first_shard().and_then(|shard| shard.page.pop_front());
            let Some((key, record)) = first else { break };
            if record.live_at(self.now).next().is_none() {
                self.page_sizes.count_expired();
                continue;
            }
            count += 1;
            self.limit -= 1;
            last = Some(key);
        }
        Ok((count, last))
    }

    /// The next key with its value.
    async fn next_key(&mut self) -> Result<Option<pb::KeyResult>, Status> {
        let rule = self.namespace.rule;
        if self.query.is_some() {
            return self.next_hit().await;
        }
        if rule == Rule::Json {
            return self.next_document().await;
        }
        if rule.is_typed() {
            let next = self.next_typed().await?;
            let Some(TypedKey { key, value, partial, frontier }) = next else { return Ok(None) };
            let (scope, value) = (self.scope(), value.assembly);
            let result =
                scope.encode_typed_result(rule, key, value, &frontier, self.request.keys_only);
            return Ok(Some(pb::KeyResult { partial, ..result }));
        }
        self.fill().await?;
        let first = self.first_shard().and_then(|shard| shard.page.pop_front());
        let Some((key, record)) = first else { return Ok(None) };
        let keys_only = self.request.keys_only;
        Ok(Some(self.scope().encode_key_result(&self.namespace, key, Some(&record), keys_only)))
    }

    /// Assembles the next document from all its records.
    async fn next_document(&mut self) -> Result<Option<pb::KeyResult>, Status> {
        self.fill().await?;
        let Some(shard) = self.first_shard() else { return Ok(None) };
        let (key, frontier) =
            (element::user_key(Rule::Json, &shard.page[0].0), shard.frontier.clone());
        let (prefix, mut nodes) = (element::prefix(&key, &[]), Nodes::default());
        while let Some(shard) = self.first_shard().filter(|it| it.page[0].0.starts_with(&prefix))
            && let Some((record_key, record)) = shard.page.pop_front()
        {
            nodes.add(&record_key, &record);
            self.fill().await?;
        }
        let scope = self.scope();
        let nodes = nodes.at_time(scope.now);
        Ok(Some(scope.encode_document(key, &nodes, &frontier, self.request.keys_only)))
    }

    /// Assembles the next key's elements, and skips those above the limit.
    async fn next_typed(&mut self) -> Result<Option<TypedKey>, Status> {
        loop {
            self.fill().await?;
            let now = self.now;
            let mut current = self.current.take();
            let Some(shard) = self.first_shard() else { return Ok(current) };
            let Some((record_key, record)) = shard.page.pop_front() else { return Ok(current) };
            let Some(element) = Element::from_key(&record_key) else {
                self.current = current;
                continue;
            };
            match &mut current {
                Some(typed) if typed.key == element.key => {
                    if !typed.value.add(element, &record) {
                        typed.partial = true;
                        shard.skip(&element::prefix(&typed.key, &[]));
                    }
                    self.current = current;
                }
                _ => {
                    self.current = Some(TypedKey::new(element, &record, &shard.frontier, now));
                    if current.is_some() {
                        return Ok(current);
                    }
                }
            }
        }
    }

    fn is_exhausted(&self) -> bool {
        let is_done = |shard: &ShardScan| shard.page.is_empty() && shard.unread.is_none();
        self.current.is_none() && self.shards.iter().all(is_done)
    }

    /// Reads the next page of every shard whose page is empty, and that may have the next key.
    async fn fill(&mut self) -> Result<(), Status> {
        while self.shards.iter().any(|shard| shard.page.is_empty() && shard.unread.is_some()) {
            let first = self.first_shard().map(|shard| shard.page[0].0.clone());
            let may_be_next = |range: &ScanRange| match (&first, range.reverse) {
                (None, _) => true,
                (Some(first), false) => range.start <= *first,
                (Some(first), true) => range.end.as_ref().is_none_or(|end| first < end),
            };
            let unread = |it: &ShardScan| Some((it.id, it.unread.clone().filter(may_be_next)?));
            let ranges: Vec<_> =
                self.shards.iter().filter(|it| it.page.is_empty()).filter_map(unread).collect();
            if ranges.is_empty() {
                break;
            }
            // A running scan has memory, and so must not wait for more.
            let buffer_bytes = if self.must_save_memory() { 0 } else { BUFFER_BYTES_MAX };
            let limits = self.page_sizes.next(self.limit, buffer_bytes);
            let pages = Box::pin(self.snapshots.read(ranges, limits)).await?;
            self.set_pages(pages);
            self.now = self.gateway.shards().clock().now();
        }
        Ok(())
    }

    fn set_pages(&mut self, mut pages: BTreeMap<ShardId, ScanPage>) {
        let records = pages.values().map(|page| page.records.len() as u64).sum();
        self.metrics.scanned_records.inc_by(records);
        for shard in &mut self.shards {
            if let Some(page) = pages.remove(&shard.id) {
                shard.set_page(page);
            }
        }
    }

    /// The shard with the next key. Linear in the number of shards, which is small.
    fn first_shard(&mut self) -> Option<&mut ShardScan> {
        let reverse = self.request.reverse;
        self.shards.iter_mut().filter(|shard| !shard.page.is_empty()).min_by(|left, right| {
            let order = left.page[0].0.cmp(&right.page[0].0);
            if reverse { order.reverse() } else { order }
        })
    }
}

impl TypedKey {
    /// A value with its first element.
    fn new(element: Element, record: &Record, frontier: &VersionVector, now: HybridTime) -> Self {
        let key = element.key.clone();
        let mut value = BoundedAssembly::new(0, ELEMENTS_DEFAULT).at_time(now);
        value.add(element, record);
        Self { key, value, partial: false, frontier: frontier.clone() }
    }
}

impl ShardScan {
    /// Takes the first page of the unread range.
    fn set_page(&mut self, page: ScanPage) {
        self.page = page.records.into();
        let next = page.next.as_deref().map(Bytes::copy_from_slice);
        self.unread = self.unread.take().zip(next).map(|(range, next)| match range.reverse {
            true => ScanRange { end: Some(next), ..range },
            false => ScanRange { start: next, ..range },
        });
    }

    /// Makes the rest of the page unread again. `whole` is the range of the scan.
    fn drop_page(&mut self, whole: &ScanRange) {
        let Some((next, _)) = std::mem::take(&mut self.page).pop_front() else { return };
        self.unread = Some(match whole.reverse {
            true => ScanRange { end: Some(key_after(&next)), ..whole.clone() },
            // The key of a remote page shares its memory with the values.
            false => ScanRange { start: Bytes::copy_from_slice(&next), ..whole.clone() },
        });
    }

    /// Skips the remaining records with a prefix that the scan has reached. Returns how many of them were read.
    fn skip(&mut self, prefix: &[u8]) -> usize {
        let read = self.page.iter().take_while(|(key, _)| key.starts_with(prefix)).count();
        self.page.drain(..read);
        self.unread = self.unread.take().and_then(|unread| match unread.reverse {
            true => {
                let start = Bytes::copy_from_slice(prefix);
                let end = unread.end.map_or(start.clone(), |end| end.min(start));
                Some(ScanRange { start: unread.start, end: Some(end), reverse: true })
            }
            false => {
                let start = end_of_prefix(prefix)?.max(unread.start.clone());
                Some(ScanRange { start, ..unread })
            }
        });
        read
    }
}

fn stall_status() -> Status {
    let text =
        format!("the client read nothing for {STALL_TIMEOUT:?}; continue from the last page token");
    Reason::Deadline.status(text, &[])
}

/// The records that a request has yet to read; `None` if there are none.
fn record_range(
    key: &TokenKey,
    request: &pb::ScanRequest,
    query: Option<&Query>,
    rule: Rule,
) -> Result<Option<ScanRange>, Status> {
    if let Some(query) = query {
        return query.range(key, request);
    }
    let range = decode_range(key, request, hash_of(request))?;
    Ok(if rule.is_typed() { range.as_ref().map(element_range) } else { range })
}

/// The range of the elements of all keys in a range.
fn element_range(range: &ScanRange) -> ScanRange {
    let bound = |key: &Bytes| Bytes::from(element::lower_bound(key));
    ScanRange {
        start: bound(&range.start),
        end: range.end.as_ref().map(bound),
        reverse: range.reverse,
    }
}

/// The bound of the range that remains after a result: its start or, in a reverse scan, its end. `None` if no key
/// can follow.
fn continuation(last: &pb::KeyResult, reverse: bool) -> Option<Bytes> {
    match (reverse, last.is_prefix) {
        (true, _) => Some(last.key.clone()),
        (false, true) => end_of_prefix(&last.key),
        (false, false) => Some(key_after(&last.key)),
    }
}

/// The requested range; `None` if it is empty.
fn decode_range(
    key: &TokenKey,
    message: &pb::ScanRequest,
    request_hash: u32,
) -> Result<Option<ScanRange>, Status> {
    let (mut start, mut end) = key_range(&message.prefix, &message.start_key, &message.end_key)?;
    if !message.page_token.is_empty() {
        let next = decode_page_token(key, request_hash, &message.page_token)?;
        if message.reverse {
            end = Some(end.map_or(next.clone(), |end| end.min(next)));
        } else {
            start = start.max(next);
        }
    }
    let empty = end.as_ref().is_some_and(|end| *end <= start);
    Ok((!empty).then_some(ScanRange { start, end, reverse: message.reverse }))
}

/// A hash of the request's parameters, which its page tokens contain.
fn hash_of(message: &pb::ScanRequest) -> u32 {
    let pb::ScanRequest { namespace, start_key, end_key, prefix, .. } = message;
    let mut hasher = hash_parts([namespace.as_bytes(), start_key, end_key, prefix]);
    hasher.update(&[u8::from(message.reverse)]);
    // An empty one adds nothing, so nodes of earlier releases have the same tokens.
    hasher.update(&message.delimiter);
    hasher.finalize()
}

/// A scan that stalls or fails ends with an error, so that the client does not consider it complete.
fn error_of(task: JoinHandle<Option<Result<(), Status>>>) -> impl Stream<Item = Status> {
    stream::once(task)
        .filter_map(|end| future::ready(end.ok().flatten().unwrap_or_else(failed).err()))
}

/// The end of a scan that has panicked.
fn failed<T>() -> Result<T, Status> {
    Err(Reason::Internal.status("the scan has failed", &[]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> TokenKey {
        TokenKey::without_secret("test")
    }

    fn range(message: &pb::ScanRequest) -> Option<(Bytes, Option<Bytes>)> {
        let range = decode_range(&key(), message, hash_of(message)).unwrap();
        range.map(|range| (range.start, range.end))
    }

    #[test]
    fn prefix_and_range_are_intersected() {
        let message = pb::ScanRequest {
            start_key: "ab".into(),
            end_key: "b".into(),
            prefix: "a".into(),
            ..Default::default()
        };
        assert_eq!(range(&message), Some(("ab".into(), Some("b".into()))));
        let disjoint = pb::ScanRequest { start_key: "c".into(), prefix: "a".into(), ..message };
        assert_eq!(range(&disjoint), None);
        let last = pb::ScanRequest { prefix: Bytes::from_static(&[255]), ..Default::default() };
        assert_eq!(range(&last), Some((Bytes::from_static(&[255]), None)));
    }

    #[test]
    fn a_page_continues_after_the_last_key_in_both_directions() {
        let key = Bytes::from_static(b"k");
        for reverse in [false, true] {
            let mut message = pb::ScanRequest { reverse, ..Default::default() };
            let last = pb::KeyResult { key: key.clone(), ..Default::default() };
            let next = continuation(&last, reverse).unwrap();
            message.page_token = encode_page(&self::key(), hash_of(&message), &next);
            let expected = if reverse {
                (Bytes::new(), Some(key.clone()))
            } else {
                (Bytes::from_static(b"k\0"), None)
            };
            assert_eq!(range(&message), Some(expected));
        }
    }

    #[test]
    fn page_tokens_without_a_delimiter_are_those_of_earlier_releases() {
        let (namespace, prefix) = ("default".to_owned(), "a/".into());
        let message = pb::ScanRequest { namespace, prefix, ..Default::default() };
        assert_eq!(hash_of(&message), 0x76be_7ffd);
    }

    #[tokio::test]
    async fn a_scan_whose_task_panics_does_not_end_like_a_complete_one() {
        let tasks = tombolo_tasks::Tasks::default();
        let reasons = |task| error_of(task).map(|it| Reason::of(&it)).collect::<Vec<_>>();
        assert_eq!(reasons(tasks.spawn_for_request("scan", async { Ok(()) })).await, []);
        let panicked = tasks.spawn_for_request("scan", async { panic!("a fault") });
        assert_eq!(reasons(panicked).await, [Some(Reason::Internal)]);
    }

    #[test]
    fn a_page_token_of_another_request_is_refused() {
        let message = pb::ScanRequest { prefix: "a".into(), ..Default::default() };
        let page_token = encode_page(&key(), hash_of(&message), b"ab");
        let other = pb::ScanRequest { prefix: "b".into(), page_token, ..Default::default() };
        let status = decode_range(&key(), &other, hash_of(&other)).unwrap_err();
        assert_eq!(Reason::of(&status), Some(Reason::PageTokenMismatch));
        let foreign = TokenKey::without_secret("another cluster");
        let status = decode_range(&foreign, &other, hash_of(&other)).unwrap_err();
        assert_eq!(Reason::of(&status), Some(Reason::PageTokenInvalid));
    }
}
