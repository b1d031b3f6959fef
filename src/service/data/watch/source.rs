//! Reads a watcher's shards: from this node's replica if it can, and otherwise from any host.
//!
//! Invariant: a replica serves a watcher only if it has applied the log as far as those before it. An
//! older one could show an older document, or take delivered writes for lost ones.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Record, ShardId,
    document::Nodes,
    feed::{Cursor, Feed, ShardCursor},
    split::RangeShards,
};
use tombolo_edge::{
    ask::{Question, ask_shard, ask_shards},
    gateway::Gateway,
    hosts::is_for_another_host,
};
use tombolo_shard::{FeedBatch, FeedHead, Shard, WatchHub};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{
    EndReason, Shared, Watcher,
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
        (self.feed, self.was_at_head) = (Feed::new(cursor), false);
    }
}

impl ShardFeed {
    /// Only the shards that the region had at the start of the watch have a head.
    pub(super) fn new(id: ShardId, head: Option<FeedHead>, cursor: Cursor) -> Self {
        let was_at_head = head.as_ref().is_some_and(|it| cursor.delivered == it.frontier);
        Self { id, feed: Feed::new(cursor), index: head.map_or(0, |it| it.index), was_at_head }
    }

    pub(super) fn observe(&mut self, head: &FeedHead) {
        self.index = self.index.max(head.index);
        self.was_at_head = self.cursor().delivered == head.frontier;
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

    /// Whether a shard has nothing to send. If its head is not known yet, that will wake the watcher.
    pub(super) fn is_idle(&self, index: usize) -> bool {
        let feed = &self.feeds[index];
        let cursor = feed.cursor();
        let is_at_head = || match self.shared.gateway.routing.local(feed.id) {
            Some(shard) => shard.store().is_at(self.namespace.id, &cursor.delivered),
            None => {
                let heads = self.heads.read();
                heads.get(&feed.id).is_none_or(|it| it.is_served && it.frontier == cursor.delivered)
            }
        };
        cursor.is_live() && (!self.reads(feed.id) || (feed.was_at_head && is_at_head()))
    }

    /// This node's replica, if it may serve a feed.
    fn local(&self, index: usize) -> Option<Shard> {
        let feed = &self.feeds[index];
        self.shared
            .gateway
            .routing
            .local(feed.id)
            .filter(|shard| feed.index <= shard.stream_index())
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
        let answer = self.wait_with_checkpoints(self.ask_for_batch(index, reserved)).await??;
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
        let answer = tokio::time::timeout_at(deadline, self.ask_for_batch(index, 0)).await;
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
        let Some(shard) = self.local(index) else { return Ok(None) };
        let (request, own) = (Arc::clone(&self.request), &mut self.feeds[index]);
        let before = own.cursor().clone();
        let mut feed = std::mem::replace(&mut own.feed, Feed::new(Cursor::snapshot()));
        let (feed, batch) = blocking(move || {
            let batch = Some(request.next_batch(&shard, &mut feed));
            (feed, batch.filter(|it| it.is_ok() || shard.check_open().is_ok()))
        })
        .await;
        own.feed = feed;
        let Some(batch) = batch.transpose()? else { return Ok(None) };
        own.observe(&batch.head);
        self.unsent = Some((index, before));
        Ok(Some(Read::Batch(Box::new(batch))))
    }

    fn ask_for_batch(
        &self,
        index: usize,
        reserved: usize,
    ) -> impl Future<Output = Result<FeedStep, Status>> + use<> {
        let own = &self.feeds[index];
        // A host that lags behind the one that has woken the watcher would have nothing to send.
        let announced = self.heads.read().get(&own.id).map_or(0, |head| head.index);
        let question = ReadFeed {
            index: own.index.max(announced),
            request: pack(&*self.request),
            feed: pack(&own.feed.without_records()),
            bytes_max: (ANSWER_BYTES + reserved) as u64,
        };
        Box::pin(ask(Arc::clone(&self.shared), own.id, question))
    }

    fn accept(&mut self, index: usize, answer: FeedStep) -> Result<Read, EndReason> {
        let Some(step) = answer.step else {
            return Ok(Read::TooLarge(u32::try_from(answer.bytes).unwrap_or(u32::MAX) as usize));
        };
        let (stepped, mut batch): (Feed, Box<FeedBatch>) = unpack(&step)?;
        let own = &mut self.feeds[index];
        self.unsent = Some((index, own.cursor().clone()));
        batch.records.extend(own.feed.continue_as(stepped));
        own.observe(&batch.head);
        Ok(Read::Batch(batch))
    }

    /// Reads the documents of the first keys: one from this node's replica, or several from a host.
    pub(super) async fn read_documents(
        &mut self,
        index: usize,
        keys: &[Bytes],
    ) -> Result<Vec<Nodes>, EndReason> {
        let first = |count| keys.iter().take(count).cloned().collect::<Vec<_>>();
        if let Some(shard) = self.local(index) {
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
