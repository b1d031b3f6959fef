//! The receiving end of a stream: joins parts to messages, and returns receipts.
//!
//! A task reads the stream even while its messages are not needed yet, and asks the sender to pause instead. Unread
//! parts would occupy the window of all streams. It does leave them unread for `ctl link limit`, which the sender then
//! takes for the rate of the link.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, future::BoxFuture, stream};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tombolo_core::{RegionId, ShardId};
use tombolo_net::Motion;
use tombolo_proto::internal::v1 as pb;
use tombolo_tasks::{RateLimiter, Tasks};
use tonic::{Status, Streaming, metadata::MetadataValue};
use xxhash_rust::xxh3::xxh3_64;

use super::{Decompressor, Request, Response, TAKES_PARTS, Transfers};
use crate::{config::CONNECT_TIMEOUT, server::MESSAGE_BYTES_MAX};

/// The sender pauses while this much waits here.
const FULL_BYTES: usize = 1 << 20;
/// Beyond this, the stream is not read, in case the sender does not pause.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// A changed limit applies after at most this time.
const LIMIT_SLICE: Duration = Duration::from_millis(500);
const TIDY_INTERVAL: Duration = Duration::from_secs(300);
/// The beginning of a message is kept for this long, and for this many messages of one shard and peer.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(600);
const PARTIALS_MAX: usize = 4;

/// The beginnings of the large messages that broken connections have left, with their digests, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Partials(Mutex<BTreeMap<(RegionId, ShardId), Vec<Partial>>>);

type Partial = (u64, Bytes, Instant);

impl Partials {
    fn of(&self, link: (RegionId, ShardId)) -> BTreeMap<u64, Bytes> {
        self.tidy();
        let all = self.0.lock();
        all.get(&link)
            .into_iter()
            .flatten()
            .map(|(digest, bytes, _)| (*digest, bytes.clone()))
            .collect()
    }

    /// Replaces what is kept of a message.
    fn set(&self, link: (RegionId, ShardId), digest: u64, bytes: Option<Bytes>) {
        let mut all = self.0.lock();
        let kept = all.entry(link).or_default();
        kept.retain(|&(other, ..)| other != digest);
        kept.extend(bytes.map(|bytes| (digest, bytes, Instant::now())));
        kept.drain(..kept.len().saturating_sub(PARTIALS_MAX));
    }

    fn tidy(&self) {
        for kept in self.0.lock().values_mut() {
            kept.retain(|(.., at)| at.elapsed() < PARTIAL_AGE_MAX);
        }
    }
}

/// The rate of `ctl link limit`.
#[derive(Clone)]
pub(crate) struct Limit {
    /// Shared by all streams of the node from the same region.
    pub(crate) limiter: Arc<RateLimiter>,
    pub(crate) bytes_per_second: Arc<dyn Fn() -> u64 + Send + Sync>,
}

/// A call whose response has not begun.
pub(crate) struct Call {
    transfers: Arc<Transfers>,
    link: (RegionId, ShardId),
    /// What the first request offers to continue.
    offered: BTreeMap<u64, Bytes>,
    receipts: Option<mpsc::UnboundedSender<pb::Receipt>>,
    shared: Arc<Shared>,
}

struct Shared {
    /// The bytes of the queued messages.
    queued: watch::Sender<usize>,
    /// When the stream has last delivered anything, or was held back by the limit.
    active_at: Mutex<Instant>,
}

/// The messages of a stream. Dropping it ends the stream.
pub(crate) struct Inbound<M> {
    messages: mpsc::UnboundedReceiver<(Result<M, Status>, usize)>,
    shared: Arc<Shared>,
    motion: Motion,
}

impl Call {
    pub(crate) fn new(transfers: &Arc<Transfers>, peer: RegionId, shard: ShardId) -> Self {
        let shared = Arc::new(Shared {
            queued: watch::Sender::new(0),
            active_at: Mutex::new(Instant::now()),
        });
        let (link, transfers) = ((peer, shard), Arc::clone(transfers));
        Self { offered: transfers.partials.of(link), transfers, link, receipts: None, shared }
    }

    /// For the first request.
    pub(crate) fn transfer(&self) -> pb::Transfer {
        let partial = |(&digest, bytes): (&u64, &Bytes)| pb::PartialMessage {
            digest,
            length: bytes.len() as u64,
        };
        pb::Transfer { partials: self.offered.iter().map(partial).collect() }
    }

    /// Adds the receipts to the requests.
    pub(crate) fn request<R: Request>(
        &mut self,
        requests: mpsc::Receiver<R>,
    ) -> tonic::Request<impl Stream<Item = R> + Send + use<R>> {
        let (sender, receipts) = mpsc::unbounded_channel();
        self.receipts = Some(sender);
        // Receipts keep the stream open, so a message must say that the requests have ended.
        let end = pb::Receipt { ends_requests: true, ..pb::Receipt::default() };
        let end = stream::iter([R::from_receipt(end)]);
        let receipts = UnboundedReceiverStream::new(receipts).map(R::from_receipt);
        let mut request =
            tonic::Request::new(stream::select(ReceiverStream::new(requests).chain(end), receipts));
        request.metadata_mut().insert(TAKES_PARTS, MetadataValue::from_static("1"));
        request
    }

    /// Awaits the `response` to that request, and its first message; `None` if the peer is silent. `motion` is that of
    /// the call's channel.
    pub(crate) async fn open<M: Response>(
        self,
        response: impl Future<Output = Result<tonic::Response<Streaming<M>>, Status>>,
        motion: Motion,
        limit: Option<Limit>,
        tasks: &Tasks,
    ) -> Option<Result<(Inbound<M>, Option<M>), Status>> {
        let responses = match motion.timeout(CONNECT_TIMEOUT, response).await? {
            Ok(response) => response.into_inner(),
            Err(status) => return Some(Err(status)),
        };
        let (mut inbound, read) = self.receive(responses, motion, limit);
        tasks.spawn_for_request("link responses", read);
        let first = inbound.message_within(CONNECT_TIMEOUT).await?;
        Some(first.map(|first| (inbound, first)))
    }

    /// Returns the messages of the response, and the task that reads them.
    pub(super) fn receive<M: Response>(
        self,
        responses: impl Stream<Item = Result<M, Status>> + Send + Unpin + 'static,
        motion: Motion,
        limit: Option<Limit>,
    ) -> (Inbound<M>, BoxFuture<'static, ()>) {
        let (queue, messages) = mpsc::unbounded_channel();
        *self.shared.active_at.lock() = Instant::now();
        let inbound = Inbound { messages, shared: Arc::clone(&self.shared), motion };
        let mut reader = Reader {
            call: self,
            limit,
            decompressor: Decompressor::default(),
            lanes: Default::default(),
            receipt: pb::Receipt::default(),
        };
        let task = async move {
            // Cancellation safe: the stream is over, and the reader keeps what it has of large messages.
            let ended = tokio::select! {
                ended = reader.run(responses, &queue) => ended,
                () = queue.closed() => Ok(()),
            };
            // First, so that the next call offers these messages.
            drop(reader);
            if let Err(status) = ended {
                let _ = queue.send((Err(status), 0));
            }
        };
        (inbound, Box::pin(task))
    }
}

impl<M> Inbound<M> {
    /// Cancellation safe: a message is received whole.
    pub(crate) async fn message(&mut self) -> Result<Option<M>, Status> {
        let Some((message, bytes)) = self.messages.recv().await else { return Ok(None) };
        self.shared.queued.send_if_modified(|queued| {
            *queued -= bytes;
            *queued + bytes >= FULL_BYTES
        });
        message.map(Some)
    }

    /// Like [`message`](Self::message); `None` if the stream is silent for `limit`, and its connection is not busy.
    pub(crate) async fn message_within(
        &mut self,
        limit: Duration,
    ) -> Option<Result<Option<M>, Status>> {
        let motion = self.motion.clone();
        loop {
            match motion.timeout(limit, self.message()).await {
                None if self.silence() < limit => {}
                message => return message,
            }
        }
    }

    /// For how long nothing has arrived.
    pub(crate) fn silence(&self) -> Duration {
        self.shared.active_at.lock().elapsed()
    }

    pub(crate) const fn motion(&self) -> &Motion {
        &self.motion
    }
}

/// The parts of a message that have arrived.
#[derive(Default)]
struct Joined {
    digest: Option<u64>,
    bytes: Vec<u8>,
}

struct Reader {
    call: Call,
    limit: Option<Limit>,
    decompressor: Decompressor,
    lanes: [Joined; 4],
    /// The last one that was sent.
    receipt: pb::Receipt,
}

impl Reader {
    async fn run<M: Response>(
        &mut self,
        mut responses: impl Stream<Item = Result<M, Status>> + Unpin,
        queue: &mpsc::UnboundedSender<(Result<M, Status>, usize)>,
    ) -> Result<(), Status> {
        let shared = Arc::clone(&self.call.shared);
        let mut queued = shared.queued.subscribe();
        let mut tidy = tokio::time::interval(TIDY_INTERVAL);
        loop {
            let bytes = *queued.borrow_and_update();
            self.confirm(pb::Receipt { is_full: bytes >= FULL_BYTES, ..self.receipt });
            // Cancellation safe: a response is received whole.
            let mut response = tokio::select! {
                response = responses.next(), if bytes < QUEUED_BYTES_MAX => match response {
                    Some(response) => response?,
                    None => return Ok(()),
                },
                _ = queued.changed() => continue,
                _ = tidy.tick() => {
                    self.decompressor.drop_idle();
                    self.call.transfers.partials.tidy();
                    continue;
                }
            };
            *shared.active_at.lock() = Instant::now();
            let message = if let Some(part) = response.take_part() {
                self.join(&part).await?
            } else {
                let bytes = response.encoded_len();
                self.obey_limit(if response.is_payload() { bytes } else { 0 }).await;
                Some((response, bytes))
            };
            if let Some((message, bytes)) = message {
                shared.queued.send_if_modified(|queued| {
                    *queued += bytes;
                    false
                });
                let _ = queue.send((Ok(message), bytes));
            }
        }
    }

    /// Returns the message that a part completes, with its size.
    async fn join<M: Response>(&mut self, part: &pb::Part) -> Result<Option<(M, usize)>, Status> {
        let damaged = |cause: &dyn std::fmt::Display| {
            Status::data_loss(format!("received a damaged part: {cause}"))
        };
        let data = self.decompressor.decompress(part).map_err(|error| damaged(&error))?;
        self.obey_limit(if part.is_metadata { 0 } else { data.len() }).await;
        self.confirm(pb::Receipt {
            parts: self.receipt.parts + u64::from(part.wants_receipt),
            ..self.receipt
        });
        let Call { transfers, link, offered, .. } = &mut self.call;
        if part.is_slow {
            transfers.slow_at.lock().insert(link.0, Instant::now());
        }
        let lane =
            self.lanes.get_mut(part.lane as usize).ok_or_else(|| damaged(&"unknown lane"))?;
        if let Some(pb::PartialMessage { digest, length }) = part.begins {
            let known = offered.remove(&digest).filter(|_| length > 0).unwrap_or_default();
            *lane = Joined { digest: Some(digest), bytes: known.to_vec() };
            transfers.partials.set(*link, digest, None);
        }
        if lane.bytes.len() + data.len() > MESSAGE_BYTES_MAX {
            return Err(damaged(&"its message is too large"));
        }
        if lane.bytes.is_empty() {
            lane.bytes = data;
        } else {
            lane.bytes.extend(data);
        }
        if part.more {
            return Ok(None);
        }
        let Joined { digest, bytes } = std::mem::take(lane);
        if digest.is_some_and(|digest| digest != xxh3_64(&bytes)) {
            return Err(damaged(&"its message has another digest"));
        }
        let length = bytes.len();
        Ok(Some((M::decode(Bytes::from(bytes)).map_err(|error| damaged(&error))?, length)))
    }

    fn confirm(&mut self, receipt: pb::Receipt) {
        if std::mem::replace(&mut self.receipt, receipt) != receipt
            && let Some(receipts) = &self.call.receipts
        {
            // The response reports a broken stream.
            let _ = receipts.send(receipt);
        }
    }

    /// Waits until the limit allows more data, and counts `bytes`.
    async fn obey_limit(&self, bytes: usize) {
        let Some(Limit { limiter, bytes_per_second }) = self.limit.as_ref().filter(|_| bytes > 0)
        else {
            return;
        };
        while let Some(delay) = limiter.delay(bytes_per_second()) {
            tokio::time::sleep(delay.min(LIMIT_SLICE)).await;
            *self.call.shared.active_at.lock() = Instant::now();
        }
        limiter.record(bytes as u64, bytes_per_second());
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        for Joined { digest, bytes } in std::mem::take(&mut self.lanes) {
            if let Some(digest) = digest {
                self.call.transfers.partials.set(self.call.link, digest, Some(bytes.into()));
            }
        }
    }
}
