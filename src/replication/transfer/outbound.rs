//! The sending end of a stream: queues messages in lanes, and cuts them into parts when it is their turn.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tombolo_core::{NamespaceId, RegionId};
use tombolo_proto::internal::v1 as pb;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Lane, Request, Response, Transfers,
    compression::Compressor,
    scheduler::{Flight, Scheduler, Sent, Ticket},
    window::{PART_BYTES_MAX, PART_BYTES_MIN},
};
use crate::config::STREAM_MESSAGES_MAX;

/// Compression would make a smaller message larger.
const COMPRESSED_BYTES_MIN: usize = 96;
/// A message of this size can continue on the next connection.
const RESUMED_BYTES_MIN: usize = 4 * PART_BYTES_MIN;
/// A lane takes no further message while it has this much.
const LANE_BYTES_MAX: usize = 256 << 10;
/// Data that compresses better counts as if it did not. That bounds what a window can expand to.
const RATIO_MAX: usize = 8;
/// A message that takes this long to leave shows that the link is slow.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// Receipts must not wait behind other requests. A repair has at most this many pages of leaves on their way.
const REQUESTS_MAX: usize = 4096;

/// The requests of a stream, without its receipts.
pub(crate) type Requests<R> = mpsc::Receiver<Result<R, Status>>;

/// Takes the messages of a stream. The stream ends when this is dropped, and all are sent.
pub(crate) struct Outbound<M>(Arc<Shared<M>>);

/// The responses of a stream, for gRPC.
pub(crate) struct Responses<M>(Arc<Shared<M>>);

struct Shared<M> {
    scheduler: Arc<Scheduler>,
    state: Mutex<State<M>>,
    /// Changes when a lane has room that someone waits for. True once the peer has disconnected.
    room: watch::Sender<bool>,
}

struct State<M> {
    lanes: [VecDeque<Queued<M>>; 4],
    /// For each lane, how well its last part has compressed.
    ratios: [usize; 4],
    compressor: Compressor,
    /// What the peer has of messages from earlier connections.
    partials: Vec<pb::PartialMessage>,
    flights: VecDeque<Flight>,
    /// The number of flights that have arrived.
    arrived: u64,
    has_begun: bool,
    /// Whether the peer has asked for a pause.
    is_paused: bool,
    /// Whether the peer has said that no further request follows.
    requests_have_ended: bool,
    end: Option<Result<(), Status>>,
    waker: Waker,
}

struct Queued<M> {
    /// Until its first part is sent.
    message: Option<M>,
    /// The encoding of the message, as far as it is still to be sent. It is made when it is needed.
    rest: Bytes,
    length: usize,
    /// For the first part of a large message.
    begins: Option<pb::PartialMessage>,
    namespace: Option<NamespaceId>,
    is_payload: bool,
    /// From when it is the first of its lane.
    ticket: Option<(Ticket, Instant)>,
}

impl Transfers {
    /// Begins the responses to a call that has arrived on `connection`. `transfer` is what its first message says about
    /// parts.
    pub(crate) fn respond<M: Response>(
        &self,
        (peer, connection): (RegionId, Option<SocketAddr>),
        transfer: Option<pb::Transfer>,
        shares_contexts: bool,
    ) -> (Outbound<M>, Responses<M>) {
        let scheduler = self.scheduler(peer, connection);
        let state = Mutex::new(State {
            lanes: Default::default(),
            ratios: [1; 4],
            compressor: Compressor::new(shares_contexts.then(|| self.contexts.clone())),
            partials: transfer.unwrap_or_default().partials,
            flights: VecDeque::new(),
            arrived: 0,
            has_begun: false,
            is_paused: false,
            requests_have_ended: false,
            end: None,
            waker: Waker::noop().clone(),
        });
        let shared = Arc::new(Shared { scheduler, state, room: watch::Sender::new(false) });
        (Outbound(Arc::clone(&shared)), Responses(shared))
    }
}

impl<M: Response> Outbound<M> {
    /// Returns the caller's further requests, and the task that reads them and takes the receipts.
    pub(crate) fn read<R: Request>(
        &self,
        mut incoming: impl Stream<Item = Result<R, Status>> + Send + Unpin + 'static,
    ) -> (Requests<R>, BoxFuture<'static, ()>) {
        let (shared, (sender, requests)) = (Arc::clone(&self.0), mpsc::channel(REQUESTS_MAX));
        let mut room = shared.room.subscribe();
        let read = async move {
            let mut sender = Some(sender);
            while let Some(request) = incoming.next().await {
                if let Some(receipt) = request.as_ref().ok().and_then(R::receipt) {
                    shared.take_receipt(receipt);
                    sender.take_if(|_| receipt.ends_requests);
                } else if let Some(sender) = &sender {
                    // The stream may have no use for requests.
                    let _ = sender.send(request).await;
                }
            }
        };
        let task = async move {
            // Cancellation safe: the stream is over.
            tokio::select! {
                () = read => {}
                _ = room.wait_for(|&is_closed| is_closed) => {}
            }
        };
        (requests, Box::pin(task))
    }

    /// Whether only the link keeps the queued messages waiting, and not the peer.
    pub(crate) fn waits_for_link(&self) -> bool {
        !self.0.state.lock().is_paused
    }

    /// Whether an end of the requests is the peer's, and not that of a broken connection.
    pub(crate) fn has_all_requests(&self) -> bool {
        self.0.state.lock().requests_have_ended
    }

    /// Waits until the stream is over.
    pub(crate) async fn closed(&self) {
        let _ = self.watch_room().wait_for(|&is_closed| is_closed).await;
    }

    /// A size for the next message of a lane that keeps other messages waiting only for a moment.
    pub(crate) fn batch_bytes(&self, lane: Lane) -> usize {
        let ratio = self.0.state.lock().ratios[lane as usize];
        self.0.scheduler.batch_bytes() * ratio
    }

    /// Whether it is this stream's turn to show that its connection works. Ask about once a second.
    pub(crate) fn takes_heartbeat(&self) -> bool {
        self.0.state.lock().compressor.drop_idle();
        self.0.scheduler.takes_heartbeat()
    }

    /// Whether a lane would take a batch of changes. A lane for backlogs takes one at a time.
    pub(crate) fn has_room_for_batch(&self, lane: Lane) -> bool {
        let state = self.0.state.lock();
        state.has_room(lane) && (lane == Lane::Urgent || state.lanes[lane as usize].is_empty())
    }

    /// Whether changes of a namespace are queued.
    pub(crate) fn has_queued(&self, namespace: NamespaceId) -> bool {
        let state = self.0.state.lock();
        // Only reports exceed the room of a lane.
        let mut queued = state.lanes.iter().flat_map(|lane| lane.iter().take(STREAM_MESSAGES_MAX));
        queued.any(|queued| queued.namespace == Some(namespace))
    }

    /// Whether the urgent lane is full, and still has a message that is not about one namespace's changes.
    pub(crate) fn is_full_of_reports(&self) -> bool {
        let state = self.0.state.lock();
        !state.has_room(Lane::Urgent)
            && state.lanes[Lane::Urgent as usize].iter().any(|it| it.namespace.is_none())
    }

    /// Changes when a lane may have room again.
    pub(crate) fn watch_room(&self) -> watch::Receiver<bool> {
        self.0.room.subscribe()
    }

    /// Waits until a lane has room.
    ///
    /// Cancellation safe: it only waits.
    pub(crate) async fn room_in(&self, lane: Lane) -> Result<(), Status> {
        let mut room = self.watch_room();
        while !*room.borrow() {
            if self.0.state.lock().has_room(lane) {
                return Ok(());
            }
            let _ = room.changed().await;
        }
        Err(Status::cancelled("the peer has disconnected"))
    }

    /// Says whether the policy of a namespace requires encryption, before its data is queued. It is then not compressed.
    pub(crate) fn require_encryption(&self, namespace: NamespaceId, is_required: bool) {
        self.0.state.lock().compressor.require_encryption(namespace, is_required);
    }

    /// Queues a message, also without room. If it has data of a `namespace`, it is compressed with earlier data of that.
    pub(crate) fn push(&self, lane: Lane, namespace: Option<NamespaceId>, message: M) {
        let (length, is_payload) = (message.encoded_len(), message.is_payload());
        let mut queued = Queued {
            message: Some(message),
            rest: Bytes::new(),
            length,
            begins: None,
            namespace,
            is_payload,
            ticket: None,
        };
        let digest = (length >= RESUMED_BYTES_MIN).then(|| xxh3_64(queued.encode()));
        let mut state = self.0.state.lock();
        if let Some(digest) = digest {
            let known = state.partials.extract_if(.., |partial| partial.digest == digest).last();
            let known = known.and_then(|partial| usize::try_from(partial.length).ok());
            let known = known.filter(|&known| known < length).unwrap_or(0);
            queued.rest = queued.rest.slice(known..);
            queued.begins = Some(pb::PartialMessage { digest, length: known as u64 });
        }
        state.lanes[lane as usize].push_back(queued);
        state.waker.wake_by_ref();
    }

    /// Ends the stream with an error, without the backlogs that are queued.
    pub(crate) fn fail(&self, status: Status) {
        let mut state = self.0.state.lock();
        self.0.withdraw(state.lanes[1..].iter_mut());
        state.lanes[1..].iter_mut().for_each(VecDeque::clear);
        (state.end, state.is_paused) = (Some(Err(status)), false);
        state.waker.wake_by_ref();
    }
}

impl<M> Outbound<M> {
    /// Ends the stream when all messages are sent.
    pub(crate) fn end(&self) {
        let mut state = self.0.state.lock();
        state.end.get_or_insert(Ok(()));
        state.waker.wake_by_ref();
    }
}

impl<M> Drop for Outbound<M> {
    fn drop(&mut self) {
        self.end();
    }
}

impl<M: Response> Queued<M> {
    fn encode(&mut self) -> &[u8] {
        if let Some(message) = self.message.take() {
            self.rest = message.encode_to_vec().into();
        }
        &self.rest
    }
}

impl<M> State<M> {
    fn has_room(&self, lane: Lane) -> bool {
        let lane = &self.lanes[lane as usize];
        lane.len() < STREAM_MESSAGES_MAX
            && lane.iter().map(|queued| queued.length).sum::<usize>() < LANE_BYTES_MAX
    }
}

impl<M> Shared<M> {
    /// Lets other streams pass the first messages of these lanes.
    fn withdraw<'a>(&self, lanes: impl Iterator<Item = &'a mut VecDeque<Queued<M>>>)
    where
        M: 'a,
    {
        for (ticket, _) in lanes.filter_map(|lane| lane.front_mut()?.ticket.take()) {
            self.scheduler.withdraw(ticket);
        }
    }

    fn take_receipt(&self, receipt: pb::Receipt) {
        let mut state = self.state.lock();
        state.requests_have_ended |= receipt.ends_requests;
        if receipt.ends_requests {
            return;
        }
        while state.arrived < receipt.parts
            && let Some(flight) = state.flights.pop_front()
        {
            state.arrived += 1;
            self.scheduler.land(&flight, true);
        }
        if std::mem::replace(&mut state.is_paused, receipt.is_full) != receipt.is_full {
            self.withdraw(state.lanes.iter_mut());
            state.waker.wake_by_ref();
        }
    }

    /// Removes the first message of a lane.
    fn pop(&self, state: &mut State<M>, lane: Lane) -> Option<Queued<M>> {
        self.withdraw(std::iter::once(&mut state.lanes[lane as usize]));
        let has_data = state.lanes[lane as usize].front().is_some_and(|it| it.namespace.is_some());
        if has_data || lane != Lane::Urgent || !state.has_room(lane) {
            self.room.send_modify(|_| {});
        }
        state.lanes[lane as usize].pop_front()
    }
}

impl<M: Response> Shared<M> {
    /// The lane that may send now.
    fn next_lane(&self, state: &mut State<M>) -> Option<Lane> {
        let scheduler = &self.scheduler;
        if state.is_paused {
            return None;
        }
        // Handshakes and reports do not wait for changes that `ctl link limit` holds back.
        if state.lanes[Lane::Urgent as usize].front().is_some_and(|queued| !queued.is_payload) {
            return Some(Lane::Urgent);
        }
        let firsts = Lane::ALL.into_iter().zip(&mut state.lanes).filter_map(|(lane, queue)| {
            let first = queue.front_mut()?;
            let is_new = first.begins.is_none_or(|known| known.length == 0);
            Some(
                first
                    .ticket
                    .get_or_insert_with(|| (scheduler.ticket(lane, is_new), Instant::now()))
                    .0,
            )
        });
        let tickets = Vec::from_iter(firsts);
        if tickets.is_empty() { None } else { scheduler.admit(&tickets, &state.waker) }
    }

    /// The first message of a lane, or its next part.
    fn take(&self, state: &mut State<M>, lane: Lane) -> Result<M, Status> {
        let lost = || Status::internal("a lane has lost its message");
        let scheduler = &self.scheduler;
        let queued = state.lanes[lane as usize].front_mut().ok_or_else(lost)?;
        let is_payload = queued.is_payload;
        let turn = scheduler.turn(is_payload);
        let is_slow = queued.ticket.is_some_and(|(_, since)| since.elapsed() >= SLOW_AFTER);
        // A peer of release 0.6 sends receipts only if the first response is a part.
        let is_first = !std::mem::replace(&mut state.has_begun, true);
        if queued.length < COMPRESSED_BYTES_MIN && !turn.needs_part && !is_first {
            let bytes = queued.length;
            scheduler.charge(
                &Sent {
                    lane,
                    bytes,
                    uncompressed_bytes: bytes,
                    is_part: false,
                    is_payload,
                    is_slow,
                },
                &turn,
            );
            return self.pop(state, lane).and_then(|queued| queued.message).ok_or_else(lost);
        }
        let ratio = &mut state.ratios[lane as usize];
        let length = queued.encode().len().min((turn.bytes * *ratio).min(PART_BYTES_MAX));
        let part = state.compressor.compress(queued.namespace, &queued.rest.split_to(length));
        let part = part.map_err(|error| Status::internal(format!("cannot compress: {error}")))?;
        let bytes = part.data.len().max(length / RATIO_MAX).max(1);
        *ratio = (length / bytes).max(1);
        let sent =
            Sent { lane, bytes, uncompressed_bytes: length, is_part: true, is_payload, is_slow };
        let flight = scheduler.charge(&sent, &turn);
        let part = pb::Part {
            lane: lane as u32,
            more: !queued.rest.is_empty(),
            begins: queued.begins.take(),
            wants_receipt: flight.is_some(),
            is_metadata: !is_payload,
            is_slow,
            ..part
        };
        state.flights.extend(flight);
        if !part.more {
            self.pop(state, lane);
        }
        Ok(M::from_part(part))
    }
}

impl<M: Response> Stream for Responses<M> {
    type Item = Result<M, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.0.state.lock();
        state.waker.clone_from(context.waker());
        if let Some(lane) = self.0.next_lane(&mut state) {
            return Poll::Ready(Some(self.0.take(&mut state, lane)));
        }
        let is_done = state.lanes.iter().all(VecDeque::is_empty);
        match &mut state.end {
            // An error must not wait for the link.
            Some(end) if is_done || end.is_err() => {
                Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err))
            }
            Some(_) | None => Poll::Pending,
        }
    }
}

impl<M> Drop for Responses<M> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        self.0.withdraw(state.lanes.iter_mut());
        state.flights.drain(..).for_each(|flight| self.0.scheduler.land(&flight, false));
        drop(state);
        self.0.room.send_replace(true);
    }
}
