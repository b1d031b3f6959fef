//! What a watcher asks the hosts of shards that its node lacks.
//!
//! A host keeps nothing between two questions, so each may go to another one. It never waits for memory,
//! since the watcher has some, and two nodes could wait for each other.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, Record, element,
    feed::{ChangesOf, Feed},
};
use tombolo_edge::{ask::Question, gateway::Gateway, memory::record_bytes};
use tombolo_shard::{Consistency, FeedHead, FeedRequest, Shard, ShardError};
use tombolo_storage::ScanRange;
use tombolo_tasks::blocking;
use tonic::Status;

use crate::wire::{pack, unpack};

/// The size of an answer for which a watcher need not have reserved memory. Enough for a usual batch.
pub(super) const ANSWER_BYTES: usize = 256 << 10;

/// Asks for the [`FeedHead`] at which a watch starts.
#[derive(Clone, prost::Message)]
pub struct StartFeed {
    #[prost(uint32, tag = "1")]
    pub(super) namespace: u32,
    #[prost(bool, tag = "2")]
    pub(super) linearizable: bool,
}

impl StartFeed {
    pub(super) async fn head(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<FeedHead, Status> {
        let namespace = NamespaceId(self.namespace);
        if self.linearizable {
            gateway.prepare_read(shard, namespace, &Consistency::Linearizable, deadline).await?;
        }
        let head = shard.feed(namespace).head();
        shard.feed(namespace).check().map_err(|error| gateway.status(error))?;
        Ok(head)
    }
}

impl Question for StartFeed {
    const NAME: &'static str = "start_feed";
    type Answer = Bytes;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        if shard.is_leaderless() {
            return Err(gateway.routing.no_host(&[shard.id()]));
        }
        Ok(pack(&self.head(gateway, shard, deadline).await?))
    }
}

/// Asks for the next batch of a feed.
#[derive(Clone, prost::Message)]
pub struct ReadFeed {
    /// The log index that the host must have applied.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) request: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) feed: Bytes,
    #[prost(uint64, tag = "4")]
    pub(super) bytes_max: u64,
    /// Whether the request has [`ChangesOf::AllKeys`].
    #[prost(bool, tag = "5")]
    pub(super) follows_all_keys: bool,
}

#[derive(Clone, prost::Message)]
pub struct FeedStep {
    /// The feed after the step, and the batch. Absent if they exceed the limit.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub(super) step: Option<Bytes>,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
}

impl Question for ReadFeed {
    const NAME: &'static str = "read_feed";
    type Answer = FeedStep;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        _: Instant,
    ) -> Result<FeedStep, Status> {
        let mut request: FeedRequest = unpack(&self.request)?;
        let mut feed: Feed = unpack(&self.feed)?;
        if self.follows_all_keys {
            request.changes_of = ChangesOf::AllKeys;
        }
        shard.take_over_stream(self.index).await.map_err(|error| gateway.status(error))?;
        let (shard, bytes_max) = (shard.clone(), self.bytes_max);
        let read = blocking(move || {
            let batch = request.next_batch(&shard, &mut feed)?;
            let step = pack(&(feed, batch));
            let bytes = step.len() as u64;
            Ok::<_, ShardError>(FeedStep { step: (bytes <= bytes_max).then_some(step), bytes })
        });
        read.await.map_err(|error| gateway.status(error))
    }
}

/// Asks for the `Documents` of the first keys: at least one, and none after `ANSWER_BYTES`.
#[derive(Clone, prost::Message)]
pub struct ReadDocuments {
    /// The log index that the host must have applied.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint32, tag = "2")]
    pub(super) namespace: u32,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(super) keys: Vec<Bytes>,
}

/// The records of each document, and the log index that the host had applied afterwards.
pub(super) type Documents = (Vec<Vec<(Bytes, Record)>>, u64);

impl Question for ReadDocuments {
    const NAME: &'static str = "read_documents";
    type Answer = Bytes;
    type Context = Gateway;

    async fn answer(&self, gateway: &Gateway, shard: &Shard, _: Instant) -> Result<Bytes, Status> {
        shard.take_over_stream(self.index).await.map_err(|error| gateway.status(error))?;
        let (question, shard) = (self.clone(), shard.clone());
        let read = blocking(move || {
            let documents = question.read(&shard);
            // An incomplete replica would make a document look deleted.
            shard.feed(NamespaceId(question.namespace)).check().and(documents).map(|it| pack(&it))
        });
        read.await.map_err(|error| gateway.status(error))
    }
}

impl ReadDocuments {
    /// Blocks on the disk.
    fn read(&self, shard: &Shard) -> Result<Documents, ShardError> {
        let snapshot = shard.store().pin_records(NamespaceId(self.namespace))?;
        let (mut documents, mut bytes) = (Vec::new(), 0);
        for key in &self.keys {
            let prefix = element::prefix(key, &[]);
            let end = element::prefix_end(&prefix).map(Bytes::from);
            let mut range = ScanRange { start: prefix.into(), end, reverse: false };
            let mut records = Vec::new();
            loop {
                let page = snapshot.scan(&range, 4096, ANSWER_BYTES)?;
                records.extend(page.records);
                let Some(next) = page.next else { break };
                range.start = next;
            }
            bytes += records.iter().map(|(key, it)| key.len() + record_bytes(it)).sum::<usize>();
            documents.push(records);
            if ANSWER_BYTES <= bytes {
                break;
            }
        }
        Ok((documents, shard.stream_index()))
    }
}
