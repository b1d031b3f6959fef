//! Reads each change once for all watchers of a namespace that keep up, and wakes only those that it concerns.
//!
//! A watcher that has caught up in a shard takes a [`Seat`] there. The namespace's dispatcher then reads for it, and
//! queues its events. The watcher loses the seat if its queue overflows, or a read needs more than passing events on: an
//! error, a reset or a wait. It then reads for itself, until it has caught up again.
//!
//! Invariants:
//! * A watcher sits down only at or beyond the dispatcher's position.
//! * All its events up to that position are delivered or queued.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::DropGuard;
use tombolo_core::{
    NamespaceId, ShardId, VersionVector, element,
    feed::{Filter, Origins},
    witness::Witnesses,
};
use tombolo_memory::Reservation;
use tombolo_shard::{Event, FeedBatch, FeedRequest, Previous};

use super::{
    Shared,
    memory::event_bytes,
    ranges::{Ranges, common_prefix, stem},
    source::{is_at_head, read_after},
};

/// What may be queued for one watcher, in all shards.
const QUEUE_BYTES_MAX: usize = 512 << 10;
/// After this time, the checkpoints of watchers say that they wait for a read.
const LATE_AFTER: Duration = Duration::from_millis(250);

/// A point in the feed of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) delivered: VersionVector,
    pub(super) witnesses: Witnesses,
    /// The highest log index of the replicas that were read.
    pub(super) index: u64,
}

/// The dispatchers of a node. Each ends with its last watcher.
#[derive(Default)]
pub(super) struct Dispatchers(Mutex<BTreeMap<NamespaceId, Weak<Handle>>>);

struct Handle {
    dispatcher: Arc<Dispatcher>,
    _stop: DropGuard,
}

struct Dispatcher {
    state: Mutex<State>,
    /// Notified when a shard gets its first seat.
    seated: Notify,
}

struct State {
    /// Includes what all watchers have requested. It only grows, and in few steps.
    request: Arc<FeedRequest>,
    members: BTreeMap<u64, Recipient>,
    next_number: u64,
    ranges: Ranges,
    shards: BTreeMap<ShardId, Reading>,
    /// The seats that were taken away, each with the position up to which its watcher has got its events.
    lost: BTreeMap<(u64, ShardId), Position>,
}

/// What the dispatcher knows of a [`Member`].
struct Recipient {
    request: Arc<FeedRequest>,
    bell: Arc<Notify>,
    /// The size of all its queues.
    bytes: usize,
    memory: Reservation,
}

/// A shard with seats.
struct Reading {
    position: Position,
    /// The beginning of the read in progress.
    since: Option<Instant>,
    seats: BTreeMap<u64, Option<Box<Queue>>>,
}

struct Queue {
    /// The position before the events.
    after: Position,
    events: Vec<Event>,
    bytes: usize,
}

/// A watcher at its namespace's dispatcher.
pub(super) struct Member {
    handle: Arc<Handle>,
    number: u64,
    /// Notified when a seat has got events, or is lost.
    pub(super) bell: Arc<Notify>,
}

/// Dropping it gives it up, with its queued events.
pub(super) struct Seat {
    dispatcher: Arc<Dispatcher>,
    number: u64,
    shard: ShardId,
}

/// What a seat has for its watcher.
pub(super) enum News {
    /// Nothing up to the position. The next read has taken long, if `is_late`.
    Nothing { is_late: bool },
    /// Events follow the position.
    Events,
    /// The watcher must read for itself from the position on.
    Lost,
}

impl Dispatchers {
    pub(super) fn join(&self, shared: &Arc<Shared>, request: &Arc<FeedRequest>) -> Member {
        let mut all = self.0.lock();
        // A deleted namespace may have had the same number.
        let is_same =
            |handle: &Arc<Handle>| handle.dispatcher.state.lock().request.rule == request.rule;
        let handle =
            all.get(&request.namespace).and_then(Weak::upgrade).filter(is_same).unwrap_or_else(
                || {
                    let (dispatcher, stop) =
                        (Arc::new(Dispatcher::new(request)), shared.shutdown.child_token());
                    let run = Arc::clone(&dispatcher).run(Arc::clone(shared), request.namespace);
                    let run = stop.clone().run_until_cancelled_owned(run);
                    shared.gateway.shards().tasks().spawn("watch dispatcher", run);
                    let handle = Arc::new(Handle { dispatcher, _stop: stop.drop_guard() });
                    all.retain(|_, other| other.strong_count() > 0);
                    all.insert(request.namespace, Arc::downgrade(&handle));
                    handle
                },
            );
        let bell = Arc::default();
        let (request, memory) = (Arc::clone(request), shared.gateway.memory().replies.charge(0));
        let recipient = Recipient { request, bell: Arc::clone(&bell), bytes: 0, memory };
        let number = handle.dispatcher.state.lock().add(recipient);
        Member { handle, number, bell }
    }
}

impl Member {
    /// `None` if the dispatcher has passed the watcher's position.
    pub(super) fn sit_down(&self, shard: ShardId, position: &Position) -> Option<Seat> {
        let dispatcher = Arc::clone(&self.handle.dispatcher);
        let mut state = self.handle.dispatcher.state.lock();
        let reading = state.shards.entry(shard).or_insert_with(|| {
            dispatcher.seated.notify_one();
            Reading { position: position.clone(), since: None, seats: BTreeMap::new() }
        });
        position.delivered.covers_all(&reading.position.delivered).then(|| {
            reading.seats.insert(self.number, None);
            Seat { dispatcher, number: self.number, shard }
        })
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let mut state = self.handle.dispatcher.state.lock();
        if let Some(Recipient { request, .. }) = state.members.remove(&self.number) {
            state.ranges.remove(self.number, &request.filter);
        }
    }
}

impl Seat {
    /// Calls `advance` with the position up to which the watcher has got all its events.
    pub(super) fn look(&self, advance: impl FnOnce(&Position)) -> News {
        let state = self.dispatcher.state.lock();
        let reading = state.shards.get(&self.shard);
        let (position, news) = match reading.and_then(|it| Some((it, it.seats.get(&self.number)?)))
        {
            Some((_, Some(queue))) => (Some(&queue.after), News::Events),
            Some((Reading { position, since, .. }, None)) => (
                Some(position),
                News::Nothing { is_late: since.is_some_and(|at| at.elapsed() > LATE_AFTER) },
            ),
            None => (state.lost.get(&(self.number, self.shard)), News::Lost),
        };
        if let Some(position) = position {
            advance(position);
        }
        news
    }

    /// The queued events, and the position after them. The watcher may have some of them already.
    pub(super) fn take(&self) -> Option<(Vec<Event>, Position)> {
        let mut state = self.dispatcher.state.lock();
        let reading = state.shards.get_mut(&self.shard)?;
        let queue = reading.seats.get_mut(&self.number)?.take()?;
        let position = reading.position.clone();
        state.release(self.number, &queue);
        Some((queue.events, position))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut state = self.dispatcher.state.lock();
        state.vacate(self.shard, self.number);
        state.lost.remove(&(self.number, self.shard));
    }
}

impl Dispatcher {
    fn new(first: &FeedRequest) -> Self {
        let filter = with_prefix(stem(&first.filter));
        let request = Arc::new(FeedRequest { filter, previous_bytes_max: None, ..*first });
        let (members, ranges, shards, lost) = Default::default();
        let state = State { request, members, next_number: 0, ranges, shards, lost };
        Self { state: Mutex::new(state), seated: Notify::new() }
    }

    /// Never returns. A slow shard does not delay the others.
    async fn run(self: Arc<Self>, shared: Arc<Shared>, namespace: NamespaceId) {
        let (mut changes, heads) =
            (shared.hub.subscribe(namespace), shared.heads.subscribe(namespace));
        let (mut reads, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        let mut due = BTreeSet::from_iter(self.state.lock().shards.keys().copied());
        loop {
            for shard in due.extract_if(.., |shard| !busy.contains(shard)).collect::<Vec<_>>() {
                let mut state = self.state.lock();
                let request = Arc::clone(&state.request);
                let Some(reading) = state.shards.get_mut(&shard) else { continue };
                if !is_at_head(&shared, &heads, (shard, namespace), &reading.position.delivered) {
                    let from = reading.position.clone();
                    let read =
                        read_after(&shared, &heads, shard, Arc::clone(&request), from.clone());
                    reads.push(read.map(move |read| (shard, request, from, read)));
                    reading.since = Some(Instant::now());
                    busy.insert(shard);
                }
            }
            // Cancellation safe: the reads outlive the `select!`.
            tokio::select! {
                Some((shard, request, from, read)) = reads.next() => {
                    busy.remove(&shard);
                    if self.state.lock().finish_read(shard, &request, &from, read) {
                        due.insert(shard);
                    }
                    continue;
                }
                Ok(()) = changes.changed() => {}
                () = self.seated.notified() => {}
            }
            due.extend(self.state.lock().shards.keys());
        }
    }
}

fn with_prefix(prefix: bytes::Bytes) -> Filter {
    Filter {
        end: element::prefix_end(&prefix).map(Into::into),
        start: prefix,
        origins: Origins::All,
    }
}

impl State {
    fn add(&mut self, recipient: Recipient) -> u64 {
        let (all, request) = (&self.request, &recipient.request);
        let filter = with_prefix(common_prefix(&all.filter.start, &stem(&request.filter)));
        let previous_bytes_max =
            all.previous_bytes_max.or(request.previous_bytes_max.map(|_| QUEUE_BYTES_MAX));
        if filter != all.filter || previous_bytes_max != all.previous_bytes_max {
            self.request = Arc::new(FeedRequest { filter, previous_bytes_max, ..**all });
        }
        self.next_number += 1;
        self.ranges.insert(self.next_number, &request.filter);
        self.members.insert(self.next_number, recipient);
        self.next_number
    }

    /// Passes on what was read with `request` after `from`. Returns whether to read again.
    fn finish_read(
        &mut self,
        shard: ShardId,
        request: &Arc<FeedRequest>,
        from: &Position,
        read: Option<(FeedBatch, Position)>,
    ) -> bool {
        let Some(reading) = self.shards.get_mut(&shard) else { return false };
        reading.since = None;
        // Watchers have come or gone meanwhile.
        if !Arc::ptr_eq(request, &self.request) || reading.position != *from {
            return true;
        }
        let Some((batch, position)) =
            read.filter(|(batch, _)| batch.reset.is_none() && !batch.waits)
        else {
            for number in Vec::from_iter(reading.seats.keys().copied()) {
                self.take_seat_away(shard, number, from);
            }
            return false;
        };
        reading.position = position;
        for event in &batch.events {
            let around = self.ranges.around(&event.delta.key);
            let overflows = around.filter(|number| {
                let queue =
                    self.shards.get_mut(&shard).and_then(|reading| reading.seats.get_mut(number));
                let found = queue.zip(self.members.get_mut(number));
                found.is_some_and(|(queue, recipient)| !recipient.offer(event, queue, from))
            });
            for number in Vec::from_iter(overflows) {
                self.take_seat_away(shard, number, from);
            }
        }
        batch.moved
    }

    fn take_seat_away(&mut self, shard: ShardId, number: u64, position: &Position) {
        let position =
            self.vacate(shard, number).map_or_else(|| position.clone(), |queue| queue.after);
        self.lost.insert((number, shard), position);
        if let Some(recipient) = self.members.get(&number) {
            recipient.bell.notify_one();
        }
    }

    fn vacate(&mut self, shard: ShardId, number: u64) -> Option<Box<Queue>> {
        let seats = &mut self.shards.get_mut(&shard)?.seats;
        let queue = seats.remove(&number);
        if seats.is_empty() {
            self.shards.remove(&shard);
        }
        queue?.inspect(|queue| self.release(number, queue))
    }

    fn release(&mut self, number: u64, queue: &Queue) {
        if let Some(recipient) = self.members.get_mut(&number) {
            recipient.bytes -= queue.bytes;
            recipient.memory.resize(recipient.bytes);
        }
    }
}

impl Recipient {
    /// Queues an event if it matches the watcher's filter. `from` is the position before the event's batch.
    ///
    /// Returns false if the watcher must read for itself: its queues are full, or a previous value was too large for the
    /// dispatcher's limit.
    fn offer(&mut self, event: &Event, queue: &mut Option<Box<Queue>>, from: &Position) -> bool {
        let FeedRequest { filter, previous_bytes_max, .. } = &*self.request;
        if !filter.includes_key(&event.delta.key)
            || !filter.origins.includes(event.delta.sibling.dot.actor.region)
        {
            return true;
        }
        let queue = queue.get_or_insert_with(|| {
            self.bell.notify_one();
            Box::new(Queue { after: from.clone(), events: Vec::new(), bytes: 0 })
        });
        let mut event = event.clone();
        if previous_bytes_max.is_none() {
            event.previous.clear();
        }
        let bytes = size_of::<Event>() + event.delta.key.len() + event_bytes(&event);
        let is_whole = !event.previous.iter().any(|(_, previous)| *previous == Previous::TooLarge);
        (queue.bytes, self.bytes) = (queue.bytes + bytes, self.bytes + bytes);
        queue.events.push(event);
        is_whole
            && self.bytes <= QUEUE_BYTES_MAX.min(previous_bytes_max.unwrap_or(usize::MAX))
            && self.memory.try_grow_to(self.bytes)
    }
}
