//! `WatchService`: one task for each watcher, which sends the changes of the shards.
//!
//! A watcher that keeps up gets its events from its namespace's dispatcher (`dispatch`). Otherwise its task reads the
//! next batch after the client has read the last response. So an idle watcher only needs memory for its cursors, and
//! no queue grows. A watcher that reads nothing for `watch.stall_timeout` is disconnected.
//!
//! Invariants:
//! * A response with a token comes after everything that the token covers.
//! * A stream ends with a status that has the reason and the token to resume from, unless the token
//!   is too long.
//! * When the node stops, the last token also covers the changes that the filter has excluded.
//! * A token has all shards. Those that cannot have keys of the range are not read, and have empty snapshots.
//! * Snapshots are sent one shard after the other, so that a token has few keys.
//!
//! Not here: which change comes next (`tombolo_core::feed`), and reading it (`tombolo-shard`).

mod announce;
mod dispatch;
mod documents;
mod encode;
mod follow;
pub mod keep;
mod memory;
pub mod questions;
mod ranges;
mod request;
mod source;
mod split;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Rule, ShardId,
    access::Verb,
    feed::{self, ChangesOf, Cursor, PendingSplits, ShardCursor as _},
    split::RangeShards,
    token::encode_resume,
};
use tombolo_edge::{
    access::Allowed,
    config::WatchConfig,
    gateway::{Gateway, halfway_to},
    memory::{Placeholder, Reserved, reserved_stream},
    metrics::Metrics,
    reason::Reason,
    reply_limit::ReplyLimit,
    status::with_token,
    streams::Progress,
};
use tombolo_proto::v1::{self as pb, watch_service_server::WatchService};
use tombolo_shard::{FeedBatch, FeedHead, FeedRequest, ShardError, WatchHub};
use tonic::{Request, Response, Status};

pub(crate) use self::encode::encode_element;
use self::{
    dispatch::{Dispatchers, Member},
    follow::{Follower, Heads, RemoteHeads},
    questions::StartFeed,
    source::{Read, ShardFeed},
};
use crate::values::Scope;

/// Responses that are buffered for a slow client.
const RESPONSES_MAX: usize = 1;
/// A batch is split into responses of about this size, or of a quarter of a smaller message limit.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// How long a watcher of a stopping node reads changes that its filter excludes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a start waits to learn whether a position is lost. Without an answer, the watcher finds that out later.
const LOSS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// For a client that has read nothing for longer, no events are queued.
const SEATED_STALL_MAX: Duration = Duration::from_millis(250);
/// Most concurrent questions of a node's watchers to hosts. One write may wake thousands of watchers.
const REMOTE_READS_MAX: usize = 32;

/// Implements `WatchService` for clients, and `HeadService` for other nodes.
#[derive(Clone)]
pub struct WatchApi {
    shared: Arc<Shared>,
}

/// Shared by all watchers of a node.
struct Shared {
    gateway: Arc<Gateway>,
    hub: Arc<WatchHub>,
    config: WatchConfig,
    permits: Arc<Semaphore>,
    heads: RemoteHeads,
    dispatchers: Dispatchers,
    remote_reads: Semaphore,
    metrics: Arc<Metrics>,
    shutdown: CancellationToken,
}

impl WatchApi {
    /// Starts the tasks that wake watchers. `shutdown` ends them, and the watchers.
    pub fn start(
        gateway: Arc<Gateway>,
        config: WatchConfig,
        metrics: Arc<Metrics>,
        shutdown: CancellationToken,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(config.max_watchers));
        let (shards, hub) = (gateway.shards().clone(), WatchHub::new());
        shards.tasks().spawn("watch hub", Arc::clone(&hub).run(shards.clone(), shutdown.clone()));
        let (heads, remote_reads) = (RemoteHeads::default(), Semaphore::new(REMOTE_READS_MAX));
        let shared = Shared {
            gateway,
            hub,
            config,
            permits,
            heads,
            dispatchers: Dispatchers::default(),
            remote_reads,
            metrics,
            shutdown,
        };
        let shared = Arc::new(shared);
        let follower = Follower::run(Arc::clone(&shared));
        let follower = shared.shutdown.clone().run_until_cancelled_owned(follower);
        shards.tasks().spawn("watch follower", follower);
        Self { shared }
    }
}

#[tombolo_proto::handlers]
impl WatchService for WatchApi {
    type WatchStream = Placeholder<pb::WatchResponse>;

    async fn keep_changes(
        &self,
        request: Request<pb::KeepChangesRequest>,
    ) -> Result<Response<pb::KeepChangesResponse>, Status> {
        let gateway = &self.shared.gateway;
        let call = gateway.call_options(&request);
        keep::keep_changes(gateway, request.into_inner(), &call).await?;
        Ok(Response::new(pb::KeepChangesResponse {}))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let shared = &self.shared;
        if shared.shutdown.is_cancelled() {
            return Err(EndReason::Draining.status(&shared.gateway));
        }
        let call = &shared.gateway.call_options(&request);
        let reply_limit = ReplyLimit::of(&request);
        let message = request.into_inner();
        let namespace = shared.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        let range = request::decode_range(&message)?;
        let shards = request::shards_of(&range);
        let leaves = shards.leaves(&shared.gateway.topology().splits.map());
        for shard in leaves.into_iter().filter_map(|id| shared.gateway.routing.local(id)) {
            shard.check_not_rebuilding().map_err(|error| shared.gateway.status(error))?;
        }
        shared.gateway.require_all_held(namespace.id, &shards, call.deadline).await?;
        let start = StartFeed { namespace: namespace.id.0, linearizable: message.linearizable };
        let mut request = request::decode(&shared.gateway, &namespace, range, message)?;
        if let Some(bytes_max) = &mut request.feed.previous_bytes_max {
            *bytes_max = reply_limit.bytes_max().min(*bytes_max);
        }
        let own_permit = call.caller.usage().map(|usage| usage.admit_watch()).transpose()?;
        let Ok(permit) = Arc::clone(&shared.permits).try_acquire_owned() else {
            let text = format!("this node has {} watchers, the limit", shared.config.max_watchers);
            return Err(Reason::Overloaded.status(text, &[]));
        };
        let mut heads = source::read_heads(&shared.gateway, &shards, &start, call.deadline).await?;
        let at_head = |head: &FeedHead| Cursor {
            witnesses: head.witnesses.clone(),
            ..Cursor::live(head.frontier.clone())
        };
        let at_heads = || heads.iter().map(|(&id, head)| (id, at_head(head)));
        let (mut cursors, splits): (Vec<_>, _) =
            request.start.unwrap_or_else(|| (at_heads().collect(), PendingSplits::default()));
        split::check_reachable(&shared.gateway, &cursors, call.deadline).await?;
        let until = halfway_to(call.deadline).min(Instant::now() + LOSS_CHECK_TIMEOUT);
        source::mark_lost(&shared.gateway, namespace.id, &mut cursors, &heads, until).boxed().await;
        let mut feeds = Vec::new();
        let mut maybe_begun = BTreeSet::new();
        for (id, cursor) in cursors {
            let head = heads.remove(&id);
            let mut own = ShardFeed::new(id, head.clone(), cursor);
            if request.feed.changes_of == ChangesOf::SentKeys {
                own.begin_after(&head.unwrap_or_default());
            } else if own.cursor().progress == feed::Progress::Start
                && !splits.children.contains(&id)
            {
                maybe_begun.insert(id);
            }
            feeds.push(own);
        }
        // Subscribes before the first read, so that no change is missed.
        let (changes, other_changes) =
            (shared.hub.subscribe(namespace.id), shared.hub.subscribe_without_data());
        let feed_request = Arc::new(request.feed);
        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let (end_sender, end) = oneshot::channel();
        let progress = Progress::default();
        let watcher = Watcher {
            feeds,
            maybe_begun,
            shards,
            splits,
            continues: request.continues,
            later_heads: heads.into_iter().collect(),
            heads: shared.heads.subscribe(namespace.id),
            filter: feed_request.filter.fingerprint(),
            member: shared.dispatchers.join(shared, &feed_request),
            request: feed_request,
            checkpoint_interval: request.checkpoint_interval,
            reply_limit,
            shared: Arc::clone(shared),
            namespace,
            changes,
            other_changes,
            responses,
            last_sent: Instant::now(),
            last_token: Bytes::new(),
            unsent: None,
            shards_waiting: 0,
            _permits: (permit, own_permit),
        };
        watcher.check().map_err(|end| end.status(&shared.gateway))?;
        shared
            .gateway
            .shards()
            .tasks()
            .spawn_for_request("watch", watcher.run(end_sender, progress.clone()));
        let ending = end.map(Result::unwrap_or_default).map(stream::iter).flatten_stream();
        let sent = progress.clone();
        let responses = ReceiverStream::new(receiver).map(|(response, _)| Ok(response));
        let responses = responses.chain(ending).inspect(move |item| {
            if let Ok(response) = item
                && !response.resume_token.is_empty()
            {
                sent.set_resume_token(response.resume_token.clone());
            }
        });
        let mut response = reserved_stream(shared.gateway.memory(), responses);
        response.extensions_mut().insert(progress);
        Ok(response)
    }
}

/// A response to a watcher, or the status that ends its stream.
type Item = Result<pb::WatchResponse, Status>;

/// The reason a watch ends.
enum EndReason {
    ClientDisconnected,
    /// The node is stopping.
    Draining,
    /// The client read nothing for this long.
    TooSlow(Duration),
    NamespaceDeleted(String),
    /// This node's replica of a shard is incomplete, cannot be read, or no longer holds the namespace.
    Shard(ShardError),
    /// The hosts of a shard refuse the watcher, or none responds.
    Hosts(Status),
}

impl EndReason {
    fn status(self, gateway: &Gateway) -> Status {
        match self {
            Self::ClientDisconnected => Status::cancelled("the client disconnected"),
            Self::Draining => Reason::Draining.status("this node is stopping; use another", &[]),
            Self::TooSlow(timeout) => Reason::WatchTooSlow.status(
                format!("the client read nothing for {} ms", timeout.as_millis()),
                &[("stall_timeout_ms", timeout.as_millis().to_string())],
            ),
            Self::NamespaceDeleted(name) => Reason::NamespaceNotFound
                .status(format!("namespace `{name}` was deleted"), &[("namespace", name)]),
            Self::Shard(error) => gateway.status(error),
            Self::Hosts(status) => status,
        }
    }
}

impl From<ShardError> for EndReason {
    fn from(error: ShardError) -> Self {
        Self::Shard(error)
    }
}

impl From<Status> for EndReason {
    fn from(status: Status) -> Self {
        Self::Hosts(status)
    }
}

/// One watcher's task.
struct Watcher {
    shared: Arc<Shared>,
    namespace: Allowed,
    request: Arc<FeedRequest>,
    /// The fingerprint of the request's filter.
    filter: u64,
    /// In order of the shards.
    feeds: Vec<ShardFeed>,
    /// The shards whose snapshot had not begun at the resumed token. The client may have pages from after that token.
    maybe_begun: BTreeSet<ShardId>,
    shards: RangeShards,
    splits: PendingSplits,
    /// Whether the client has asked to continue at splits.
    continues: bool,
    /// The heads at the start of the watch, of the children that have no feed yet.
    later_heads: BTreeMap<ShardId, FeedHead>,
    heads: Heads,
    member: Member,
    /// Wakes it while it reads any shard for itself.
    changes: watch::Receiver<u64>,
    /// Wakes it otherwise.
    other_changes: watch::Receiver<u64>,
    responses: mpsc::Sender<Reserved<pb::WatchResponse>>,
    checkpoint_interval: Duration,
    reply_limit: ReplyLimit,
    last_sent: Instant,
    last_token: Bytes,
    /// The shard of a batch that was read but not sent completely, and its position before the batch.
    unsent: Option<(usize, Cursor)>,
    /// The number of shards with changes that must not be sent yet.
    shards_waiting: u32,
    /// One for all users, and one for the watcher's user.
    _permits: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

impl Watcher {
    async fn run(mut self, end_sender: oneshot::Sender<Vec<Item>>, progress: Progress) {
        let shared = Arc::clone(&self.shared);
        shared.metrics.watch_started();
        let Err(end) = self.serve().await;
        let mut items = Vec::new();
        if matches!(end, EndReason::Draining) {
            // Boxed, so that idle watchers need little memory.
            Box::pin(self.skip_excluded_changes()).await;
            let checkpoint = self.checkpoint();
            if checkpoint.resume_token != self.last_token {
                self.last_token = checkpoint.resume_token.clone();
                shared.metrics.watch_events.inc();
                items.push(Ok(checkpoint));
            }
        }
        let status = end.status(&shared.gateway);
        let reason = progress.refusal().or_else(|| Reason::of(&status));
        shared.metrics.watch_ended(reason);
        if reason.is_some() {
            let namespace = &self.namespace.name;
            tombolo_log::debug!(%namespace, reason = reason.map(Reason::as_str), "a watch ended");
        }
        items.push(Err(with_token(&status, "resume_token", &self.last_token)));
        // Fails if the client has disconnected.
        let _ = end_sender.send(items);
    }

    /// Moves each shard's position to just before its first batch that the client has not received.
    /// From an older position, the client might need a snapshot when it resumes.
    async fn skip_excluded_changes(&mut self) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        self.rewind();
        self.leave_seats();
        let map = self.shard_map();
        for index in 0..self.feeds.len() {
            if !map.is_leaf(self.feeds[index].id) {
                continue;
            }
            while self.feeds[index].cursor().is_live() && !self.is_idle(index) {
                let is_empty = |read: Read| matches!(read, Read::Batch(it) if it.moved && it.reset.is_none() && it.events.is_empty());
                if !self.read_last_batch(index, deadline).await.is_some_and(is_empty) {
                    self.rewind();
                    break;
                }
                self.unsent = None;
                if deadline <= Instant::now() {
                    break;
                }
            }
        }
    }

    /// Takes back the batch that was read but not sent, if there is one.
    fn rewind(&mut self) {
        if let Some((index, cursor)) = self.unsent.take() {
            self.feeds[index].rewind(cursor);
        }
    }

    /// Sends changes until the watch ends.
    async fn serve(&mut self) -> Result<std::convert::Infallible, EndReason> {
        self.send_checkpoint().await?;
        loop {
            self.changes.mark_unchanged();
            self.other_changes.mark_unchanged();
            self.check()?;
            // Boxed, so that idle watchers need little memory.
            Box::pin(self.send_changes()).await?;
            let next_checkpoint = self.last_sent + self.checkpoint_interval;
            let is_seated = self.feeds.iter().all(|feed| feed.is_seated() || !self.reads(feed.id));
            let changes = if is_seated { &mut self.other_changes } else { &mut self.changes };
            // Safe to drop: all branches only wait.
            tokio::select! {
                biased;
                () = self.shared.shutdown.cancelled() => return Err(EndReason::Draining),
                () = self.responses.closed() => return Err(EndReason::ClientDisconnected),
                () = self.member.bell.notified() => {}
                changed = changes.changed() => if changed.is_err() {
                    return Err(EndReason::Draining);
                },
                () = tokio::time::sleep_until(next_checkpoint) => continue,
            }
            self.shared.metrics.watch_wakeups.inc();
        }
    }

    /// Checks that this node can still serve the watcher.
    fn check(&self) -> Result<(), EndReason> {
        let shards = self.shared.gateway.shards();
        if shards.catalog().current().with_id(self.namespace.id).is_none() {
            return Err(EndReason::NamespaceDeleted(self.namespace.name.clone()));
        }
        let map = self.shard_map();
        let needs = |id| self.shards.needs(&map, id);
        let is_needed_group = |id| needs(id) && shards.ids().any(|it| it == id);
        if let Some(shard) = self.shared.hub.leaderless(is_needed_group) {
            return Err(ShardError::NotLeader { shard, leader: None }.into());
        }
        if let Some(silent) = self.shared.heads.silent(needs) {
            return Err(self.shared.gateway.routing.no_host(&silent).into());
        }
        // The other shards refuse the next read.
        let needed = shards.data_ids().filter(|&id| needs(id));
        for shard in needed.filter_map(|id| self.shared.gateway.routing.local(id)) {
            let verdict = shard.feed(self.namespace.id).check();
            if shard.check_open().is_ok() && !self.shard_map().has_split(shard.id()) {
                verdict?;
            }
        }
        Ok(())
    }

    /// Sends all pending changes.
    async fn send_changes(&mut self) -> Result<(), EndReason> {
        loop {
            let late = self.follow_dispatcher();
            let map = self.send_split_events().await?;
            let mut has_advanced = false;
            let mut snapshot_advanced = false;
            self.shards_waiting = late;
            for index in 0..self.feeds.len() {
                let id = self.feeds[index].id;
                if !map.has_reached(id) && self.reads(id) {
                    // The token is from a region that has split further.
                    self.shards_waiting += 1;
                    continue;
                }
                let is_snapshot = !self.feeds[index].cursor().is_live();
                if self.is_idle(index) || (is_snapshot && snapshot_advanced) {
                    continue;
                }
                let moved = match self.send_next_batch(index).await {
                    Err(EndReason::Shard(_) | EndReason::Hosts(_))
                        if self.shard_map().has_split(id) =>
                    {
                        self.abandon_batch().await?;
                        has_advanced = true;
                        break;
                    }
                    result => result?,
                };
                has_advanced |= moved;
                snapshot_advanced |= is_snapshot && moved;
                // Their resets precede their snapshots.
                if !self.splits.children.is_empty() {
                    break;
                }
            }
            // The filter may exclude many changes in a row.
            if self.last_sent.elapsed() >= self.checkpoint_interval {
                self.send_checkpoint().await?;
            }
            if !has_advanced {
                // Takes the seats that are still missing. Events that this finds have already notified `bell`.
                self.follow_dispatcher();
                return Ok(());
            }
            self.check()?;
        }
    }

    /// Returns whether the shard's position has advanced.
    async fn send_next_batch(&mut self, index: usize) -> Result<bool, EndReason> {
        self.wait_for_client().await?;
        let own = &mut self.feeds[index];
        // Only now, because a token has a key for each snapshot that has begun.
        let unbegun = self.maybe_begun.remove(&own.id).then(|| own.cursor().clone());
        if let Some(cursor) = &unbegun {
            own.rewind(cursor.after_unknown_pages(&self.request.filter));
        }
        let (batch, _memory) = self.reserve_batch(index).await?;
        let moved = batch.moved;
        if let Some(cursor) = unbegun.filter(|_| !moved) {
            self.maybe_begun.insert(self.feeds[index].id);
            self.feeds[index].rewind(cursor);
        }
        if self.reset_inherited(index, &batch).await? {
            return Ok(true);
        }
        self.shards_waiting += u32::from(batch.waits);
        self.send_batch(index, batch).await?;
        Ok(moved)
    }

    /// Sends checkpoints during a wait, so that the client does not take the stream for dead. No batch may
    /// be unsent.
    async fn wait_with_checkpoints<T>(
        &mut self,
        wait: impl Future<Output = T>,
    ) -> Result<T, EndReason> {
        let mut wait = pin!(wait);
        // A checkpoint otherwise says that the watcher has caught up.
        self.shards_waiting += 1;
        loop {
            // Safe to drop: all branches only wait. Nothing else may wait, since `wait` may be in a queue.
            tokio::select! {
                biased;
                result = &mut wait => {
                    self.shards_waiting -= 1;
                    return Ok(result);
                }
                () = self.shared.shutdown.cancelled() => return Err(EndReason::Draining),
                () = self.responses.closed() => return Err(EndReason::ClientDisconnected),
                () = tokio::time::sleep(self.checkpoint_interval) => {}
            }
            if 0 < self.responses.capacity() {
                self.send_now(self.checkpoint())?;
            }
        }
    }

    async fn send_batch(&mut self, index: usize, batch: FeedBatch) -> Result<(), EndReason> {
        let shards_left = self.splits.shards_left(&self.feeds);
        let shard = u32::from(self.feeds[index].id.0);
        if batch.reset.is_some() {
            self.shared.metrics.watch_resets.inc();
        }
        let bytes_max = RESPONSE_BYTES_MAX.min(self.shared.gateway.limits().max_message_bytes / 4);
        if self.namespace.rule == Rule::Json {
            self.send_documents((index, batch), shards_left, bytes_max).await?;
            self.unsent = None;
            return Ok(());
        }
        let encoder = encode::Encoder {
            scope: Scope::new(&self.shared.gateway, self.namespace.id),
            rule: self.namespace.rule,
            filter: &self.request.filter,
            shard,
            bytes_max,
        };
        let mut responses = encoder.responses(batch, shards_left);
        if let Some(last) = responses.last_mut() {
            last.resume_token = self.resume_token();
        }
        for response in responses {
            self.send_response(self.reply_limit.apply(response)).await?;
        }
        self.unsent = None;
        Ok(())
    }

    async fn send_checkpoint(&mut self) -> Result<(), EndReason> {
        self.send_response(self.checkpoint()).await
    }

    fn checkpoint(&self) -> pb::WatchResponse {
        let checkpoint = pb::Checkpoint { shards_waiting: self.shards_waiting };
        let body = Some(pb::watch_event::Body::Checkpoint(checkpoint));
        let events = vec![pb::WatchEvent { shard: 0, body }];
        pb::WatchResponse { resume_token: self.resume_token(), events }
    }

    async fn send_response(&mut self, response: pb::WatchResponse) -> Result<(), EndReason> {
        self.wait_for_client().await?;
        self.send_now(response)
    }

    /// The channel must have had room. It still has, because only this task sends.
    fn send_now(&mut self, response: pb::WatchResponse) -> Result<(), EndReason> {
        self.shared.metrics.watch_events.inc_by(response.events.len() as u64);
        let token = response.resume_token.clone();
        let memory = self.shared.gateway.memory().replies.charge(response.encoded_len());
        self.responses.try_send((response, memory)).map_err(|_| EndReason::ClientDisconnected)?;
        self.last_sent = Instant::now();
        if !token.is_empty() {
            self.last_token = token;
        }
        Ok(())
    }

    /// Waits until the client has read the last response, at most `stall_timeout`.
    async fn wait_for_client(&mut self) -> Result<(), EndReason> {
        let timeout = self.shared.config.stall_timeout;
        if let Some(pause) = self.namespace.pause() {
            self.leave_seats();
            // Boxed, so that idle watchers need little memory.
            let pause = tokio::time::sleep(pause);
            Box::pin(self.shared.shutdown.run_until_cancelled(pause)).await;
        }
        if !self.has_room_within(SEATED_STALL_MAX.min(timeout)).await? {
            self.leave_seats();
            if !self.has_room_within(timeout.saturating_sub(SEATED_STALL_MAX)).await? {
                return Err(EndReason::TooSlow(timeout));
            }
        }
        Ok(())
    }

    async fn has_room_within(&self, timeout: Duration) -> Result<bool, EndReason> {
        // Safe to drop: all branches only wait.
        tokio::select! {
            biased;
            () = self.shared.shutdown.cancelled() => Err(EndReason::Draining),
            room = tokio::time::timeout(timeout, self.responses.reserve()) => match room {
                Ok(Ok(_)) => Ok(true),
                Ok(Err(_)) => Err(EndReason::ClientDisconnected),
                Err(_) => Ok(false),
            },
        }
    }

    fn resume_token(&self) -> Bytes {
        let key = self.shared.gateway.token_key();
        encode_resume(key, self.namespace.id, self.filter, &self.feeds, &self.splits)
    }
}
