//! Reads a watcher's shards: from its seat if it has one, from this node's replica if it can, and otherwise from any host.
//!
//! Invariant: a replica serves a watcher only if it has applied the log as far as those before it. An
//! older one could show an older document, or take delivered writes for lost ones.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    Dot, NamespaceId, Record, ShardId, VersionVector,
    document::Nodes,
    feed::{ChangesOf, Cursor, Feed, Progress, ShardCursor},
    split::RangeShards,
    witness::Witnesses,
};
use tombolo_edge::reason::Reason;
use tombolo_edge::{
    ask::{Question, ask_shard, ask_shards},
    gateway::Gateway,
    hosts::is_for_another_host,
};
use tombolo_shard::{FeedBatch, FeedHead, FeedRequest, Shard, ShardError, WatchHub};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{
    EndReason, Shared, Watcher,
    dispatch::{Member, News, Position, Seat},
    follow::Heads,
    questions::{ANSWER_BYTES, Documents, FeedStep, ReadDocuments, ReadFeed, StartFeed},
};
use crate::{
    values::documents::read_nodes,
    wire::{pack, unpack},
};

/// Most keys in one question for documents.
const DOCUMENTS_MAX: usize = 128;
/// The pause after all hosts of a shard have failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A watcher's position in one shard.
pub(super) struct ShardFeed {
    pub(super) id: ShardId,
    feed: Feed,
    /// The highest log index of the replicas that were read.
    index: u64,
    /// Whether the cursor was at the frontier of the last one.
    was_at_head: bool,
    /// The seat, and whether events were queued for it at the last call of `follow`.
    seat: Option<(Seat, bool)>,
}

/// The result of a read.
pub(super) enum Read {
    Batch(Box<FeedBatch>),
    /// The host has not sent the batch, which needs this much memory.
    TooLarge(usize),
}

impl ShardCursor for ShardFeed {
    fn at(id: ShardId, cursor: Cursor) -> Self {
        Self::new(id, None, cursor)
    }

    fn shard(&self) -> ShardId {
        self.id
    }

    fn cursor(&self) -> &Cursor {
        self.feed.cursor()
    }

    fn rewind(&mut self, cursor: Cursor) {
        (self.feed, self.was_at_head, self.seat) = (Feed::new(cursor), false, None);
    }
}

impl ShardFeed {
    /// Only the shards that the region had at the start of the watch have a head.
    pub(super) fn new(id: ShardId, head: Option<FeedHead>, cursor: Cursor) -> Self {
        let was_at_head = head.as_ref().is_some_and(|head| is_at(&cursor, head));
        Self {
            id,
            feed: Feed::new(cursor),
            index: head.map_or(0, |it| it.index),
            was_at_head,
            seat: None,
        }
    }

    pub(super) fn observe(&mut self, head: &FeedHead) {
        self.index = self.index.max(head.index);
        self.was_at_head = is_at(self.cursor(), head);
    }

    /// Before a snapshot, notes what all its pages will include. A watcher that resumes needs the later changes.
    pub(super) fn begin_after(&mut self, head: &FeedHead) {
        if self.cursor().progress == Progress::Start {
            let mut cursor = self.cursor().clone();
            cursor.delivered.join(&head.frontier);
            cursor.witnesses.join(&head.witnesses);
            self.feed = Feed::new(cursor);
        }
    }

    fn position(&self) -> Position {
        let Cursor { delivered, witnesses, .. } = self.cursor().clone();
        Position { delivered, witnesses, index: self.index }
    }

    /// Moves a live feed over the changes for which the dispatcher has had no event, or whose events are taken.
    fn advance(&mut self, position: &Position) {
        if !self.cursor().delivered.covers_all(&position.delivered) {
            let mut cursor = self.cursor().clone();
            cursor.delivered.join(&position.delivered);
            cursor.witnesses.join(&position.witnesses);
            self.feed = Feed::new(cursor);
        }
        self.index = self.index.max(position.index);
    }

    /// Takes a seat if the feed was at the head. That must be a moment ago: others may have to wait for what follows it.
    pub(super) fn sit_down(&mut self, member: &Member) {
        if self.seat.is_none() && self.was_at_head && self.cursor().is_live() {
            self.seat = member.sit_down(self.id, &self.position()).map(|seat| (seat, false));
        }
    }

    /// Moves to the position of its seat, if it has one. Returns whether that waits for a read.
    fn follow(&mut self) -> bool {
        let Some((seat, _)) = self.seat.take() else { return false };
        let news = seat.look(|position| self.advance(position));
        self.was_at_head = matches!(news, News::Nothing { .. });
        self.seat = (!matches!(news, News::Lost)).then_some((seat, matches!(news, News::Events)));
        matches!(news, News::Nothing { is_late: true })
    }

    pub(super) const fn is_seated(&self) -> bool {
        self.seat.is_some()
    }

    /// The events that are queued for its seat. The batch is empty if the seat is lost.
    fn take_queued(&mut self) -> Option<FeedBatch> {
        let (mut events, position) =
            self.seat.as_ref()?.0.take().unwrap_or_else(|| (Vec::new(), self.position()));
        events.retain(|event| !self.cursor().delivered.covers(event.delta.sibling.dot));
        self.advance(&position);
        Some(FeedBatch { events, moved: true, ..FeedBatch::default() })
    }
}

/// A cursor with other witnesses may have other events under the same numbers. Only a read tells.
fn is_at(cursor: &Cursor, head: &FeedHead) -> bool {
    cursor.delivered == head.frontier
        && (cursor.witnesses.is_empty() || cursor.witnesses == head.witnesses)
}

/// Marks the cursors with a write of this region that its shard has lost, so that their first read resets them. They would
/// otherwise wait, while new writes take the numbers that they have passed.
pub(super) async fn mark_lost(
    gateway: &Gateway,
    namespace: NamespaceId,
    cursors: &mut [(ShardId, Cursor)],
    heads: &BTreeMap<ShardId, FeedHead>,
    deadline: Instant,
) {
    let region = gateway.topology().region;
    let mark = async |(id, cursor): &mut (ShardId, Cursor)| {
        let head = heads.get(id).filter(|head| head.is_served)?;
        let is_ahead = |dot: &Dot| dot.actor.region == region && !head.frontier.covers(*dot);
        let ahead = cursor.witnesses.writes().find(is_ahead)?;
        let witnesses = [(*id, cursor.witnesses.clone())];
        let refusal = gateway.check_witnesses(namespace, &witnesses, deadline).await.err()?;
        let is_lost = Reason::of(&refusal) == Some(Reason::SeenWritesLost);
        is_lost.then(|| cursor.witnesses = Witnesses::of_lost(ahead.actor))
    };
    join_all(Vec::from_iter(cursors.iter_mut().map(mark))).await;
}

/// Whether a shard has no changes beyond `delivered`. If its head is not known yet, that will wake its readers.
pub(super) fn is_at_head(
    shared: &Shared,
    heads: &Heads,
    (id, namespace): (ShardId, NamespaceId),
    delivered: &VersionVector,
) -> bool {
    match shared.gateway.routing.local(id) {
        Some(shard) => shard.store().is_at(namespace, delivered),
        None => {
            heads.read().get(&id).is_none_or(|head| head.is_served && head.frontier == *delivered)
        }
    }
}

/// Reads the changes after a position for a dispatcher. Returns the batch, and the position after it.
pub(super) async fn read_after(
    shared: &Arc<Shared>,
    heads: &Heads,
    id: ShardId,
    request: Arc<FeedRequest>,
    from: Position,
) -> Option<(FeedBatch, Position)> {
    let cursor = Cursor { witnesses: from.witnesses, ..Cursor::live(from.delivered) };
    let mut own = ShardFeed { index: from.index, ..ShardFeed::at(id, cursor) };
    let batch = match own.read_local(shared, &request).await.ok()? {
        Some(batch) => batch,
        None => {
            let answer = own.ask_for_batch(shared, heads, &request, usize::MAX).await.ok()?;
            own.accept(shared, &answer.step?).ok()?
        }
    };
    Some((batch, own.position()))
}

impl ShardFeed {
    /// This node's replica, if it may serve the feed.
    fn local(&self, shared: &Shared) -> Option<Shard> {
        shared.gateway.routing.local(self.id).filter(|shard| self.index <= shard.stream_index())
    }

    /// `None` if a host must be asked.
    async fn read_local(
        &mut self,
        shared: &Shared,
        request: &Arc<FeedRequest>,
    ) -> Result<Option<FeedBatch>, ShardError> {
        let Some(shard) = self.local(shared) else { return Ok(None) };
        let (request, before) = (Arc::clone(request), self.cursor().clone());
        let mut feed = std::mem::replace(&mut self.feed, Feed::new(Cursor::snapshot()));
        let (feed, batch) = blocking(move || {
            let batch = Some(request.next_batch(&shard, &mut feed));
            (feed, batch.filter(|it| it.is_ok() || shard.check_open().is_ok()))
        })
        .await;
        self.feed = feed;
        Ok(batch.transpose()?.inspect(|batch| self.note_read(shared, &before, batch)))
    }

    fn ask_for_batch(
        &self,
        shared: &Arc<Shared>,
        heads: &Heads,
        request: &FeedRequest,
        reserved: usize,
    ) -> impl Future<Output = Result<FeedStep, Status>> + use<> {
        // A host that lags behind the one that has woken the watcher would have nothing to send.
        let announced = heads.read().get(&self.id).map_or(0, |head| head.index);
        let question = ReadFeed {
            index: self.index.max(announced),
            request: pack(request),
            feed: pack(&self.feed.without_records()),
            bytes_max: ANSWER_BYTES.saturating_add(reserved) as u64,
            follows_all_keys: request.changes_of == ChangesOf::AllKeys,
        };
        Box::pin(ask(Arc::clone(shared), self.id, question))
    }

    fn accept(&mut self, shared: &Shared, step: &Bytes) -> Result<FeedBatch, Status> {
        let (stepped, mut batch): (Feed, Box<FeedBatch>) = unpack(step)?;
        let before = self.cursor().clone();
        batch.records.extend(self.feed.continue_as(stepped));
        self.note_read(shared, &before, &batch);
        Ok(*batch)
    }

    fn note_read(&mut self, shared: &Shared, before: &Cursor, batch: &FeedBatch) {
        if before.is_live() {
            let writes = self.cursor().delivered.events_beyond(&before.delivered);
            shared.metrics.watch_read_writes.inc_by(writes);
        }
        self.observe(&batch.head);
    }
}

/// The head of every shard; an empty one of those that are not read. Starts over if one has split.
pub(super) async fn read_heads(
    gateway: &Gateway,
    shards: &RangeShards,
    question: &StartFeed,
    deadline: Instant,
) -> Result<BTreeMap<ShardId, FeedHead>, Status> {
    let splits = &gateway.topology().splits;
    loop {
        let map = splits.map();
        let heads = read_heads_of(gateway, shards.leaves(&map), question, deadline).await;
        if heads.is_ok() || map == splits.map() {
            let empty = map.leaves().into_iter().map(|id| (id, FeedHead::default()));
            return Ok(empty.chain(heads?).collect());
        }
    }
}

async fn read_heads_of(
    gateway: &Gateway,
    shards: Vec<ShardId>,
    question: &StartFeed,
    deadline: Instant,
) -> Result<BTreeMap<ShardId, FeedHead>, Status> {
    let (mut heads, mut remote) = (BTreeMap::new(), Vec::new());
    for id in shards {
        if let Some(shard) = gateway.routing.local(id) {
            let head = question.head(gateway, &shard, deadline).await;
            if shard.check_open().is_ok() {
                heads.insert(id, head?);
                continue;
            }
        }
        remote.push(id);
    }
    for (id, head) in ask_shards(gateway, remote, question, deadline).await.all()? {
        heads.insert(id, unpack(&head)?);
    }
    Ok(heads)
}

/// Asks the hosts of a shard, for as long as a watch outlasts a missing leader.
async fn ask<Q>(shared: Arc<Shared>, shard: ShardId, question: Q) -> Result<Q::Answer, Status>
where
    Q: Question<Context = Gateway>,
{
    let _turn = shared.remote_reads.acquire().await;
    let (gateway, deadline) = (&*shared.gateway, Instant::now() + WatchHub::LEADERLESS_MAX);
    loop {
        if let Some(silent) = shared.heads.silent(|id| id == shard) {
            return Err(gateway.routing.no_host(&silent));
        }
        match ask_shard(gateway, shard, &question, deadline).await {
            Err(status) if gateway.routing.has_split(shard) => return Err(status),
            Err(status) if is_for_another_host(&status) && Instant::now() < deadline => {}
            answer => return answer,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

impl Watcher {
    /// Whether a shard can have keys of the watcher's range.
    pub(super) fn reads(&self, id: ShardId) -> bool {
        self.shards.includes(self.shared.gateway.topology().tree(), id)
    }

    /// Whether a shard has nothing to send.
    pub(super) fn is_idle(&self, index: usize) -> bool {
        let feed = &self.feeds[index];
        if let Some((_, has_events)) = feed.seat {
            return !has_events;
        }
        let (cursor, place) = (feed.cursor(), (feed.id, self.namespace.id));
        let is_at_head = || is_at_head(&self.shared, &self.heads, place, &cursor.delivered);
        cursor.is_live() && (!self.reads(feed.id) || (feed.was_at_head && is_at_head()))
    }

    /// Takes the seats that it can, and moves to their positions. Returns the number of shards whose reads are late.
    pub(super) fn follow_dispatcher(&mut self) -> u32 {
        let mut late = 0;
        for index in 0..self.feeds.len() {
            if !self.feeds[index].is_seated()
                && self.reads(self.feeds[index].id)
                && self.is_idle(index)
            {
                self.feeds[index].sit_down(&self.member);
            }
            late += u32::from(self.feeds[index].follow());
        }
        late
    }

    /// Reads for itself from now on, until it has caught up again.
    pub(super) fn leave_seats(&mut self) {
        for feed in &mut self.feeds {
            feed.follow();
            feed.seat = None;
        }
    }

    /// Reads the next batch of a shard, for which the watcher has `reserved` bytes.
    pub(super) async fn read_batch(
        &mut self,
        index: usize,
        reserved: usize,
    ) -> Result<Read, EndReason> {
        if let Some(read) = self.read_local(index).await? {
            return Ok(read);
        }
        let answer =
            self.feeds[index].ask_for_batch(&self.shared, &self.heads, &self.request, reserved);
        let answer = self.wait_with_checkpoints(answer).await??;
        self.accept(index, answer)
    }

    /// Like [`Self::read_batch`], while the node stops. `None` after a failure.
    pub(super) async fn read_last_batch(
        &mut self,
        index: usize,
        deadline: Instant,
    ) -> Option<Read> {
        if let Some(read) = self.read_local(index).await.ok()? {
            return Some(read);
        }
        let answer = self.feeds[index].ask_for_batch(&self.shared, &self.heads, &self.request, 0);
        let answer = tokio::time::timeout_at(deadline, answer).await;
        self.accept(index, answer.ok()?.ok()?).ok()
    }

    /// `None` if a host must be asked.
    async fn read_local(&mut self, index: usize) -> Result<Option<Read>, EndReason> {
        if !self.reads(self.feeds[index].id) {
            let before = self.feeds[index].cursor().clone();
            self.feeds[index].rewind(Cursor::live(before.delivered.clone()));
            self.unsent = Some((index, before));
            return Ok(Some(Read::Batch(Box::new(FeedBatch {
                is_done: true,
                moved: true,
                ..Default::default()
            }))));
        }
        let own = &mut self.feeds[index];
        let before = own.cursor().clone();
        let batch = match own.take_queued() {
            Some(batch) => Some(batch),
            None => own.read_local(&self.shared, &self.request).await?,
        };
        let Some(batch) = batch else { return Ok(None) };
        self.unsent = Some((index, before));
        Ok(Some(Read::Batch(Box::new(batch))))
    }

    fn accept(&mut self, index: usize, answer: FeedStep) -> Result<Read, EndReason> {
        let Some(step) = answer.step else {
            return Ok(Read::TooLarge(u32::try_from(answer.bytes).unwrap_or(u32::MAX) as usize));
        };
        let before = self.feeds[index].cursor().clone();
        let batch = self.feeds[index].accept(&self.shared, &step)?;
        self.unsent = Some((index, before));
        Ok(Read::Batch(Box::new(batch)))
    }

    /// Reads the documents of the first keys: one from this node's replica, or several from a host.
    pub(super) async fn read_documents(
        &mut self,
        index: usize,
        keys: &[Bytes],
    ) -> Result<Vec<Nodes>, EndReason> {
        let first = |count| keys.iter().take(count).cloned().collect::<Vec<_>>();
        if let Some(shard) = self.feeds[index].local(&self.shared) {
            let read = read_nodes(&shard, self.namespace.id, first(1)).await;
            // An incomplete replica would make the document look deleted.
            let (read, applied) = (shard.check_not_rebuilding().and(read), shard.stream_index());
            if shard.check_open().is_ok() {
                self.feeds[index].index = applied;
                return Ok(read?.0);
            }
        }
        let (own, namespace) = (&mut self.feeds[index], self.namespace.id.0);
        let question = ReadDocuments { index: own.index, namespace, keys: first(DOCUMENTS_MAX) };
        // No checkpoints meanwhile: their token would cover the rest of the batch.
        let answer = Box::pin(ask(Arc::clone(&self.shared), own.id, question));
        let answer = self.shared.shutdown.run_until_cancelled(answer).await;
        let (documents, applied): Documents = unpack(&answer.ok_or(EndReason::Draining)??)?;
        own.index = applied;
        Ok(documents.iter().map(|records| assemble(records)).collect())
    }
}

fn assemble(records: &[(Bytes, Record)]) -> Nodes {
    let mut nodes = Nodes::default();
    for (key, record) in records {
        nodes.add(key, record);
    }
    nodes
}
