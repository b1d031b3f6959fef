//! The body of a response, whose data counts until the client has taken it.
//!
//! A connection buffers whatever it gets, and nothing can take that back. So it gets a large message in
//! small copies, and the rest stays here, where the pool can drop it.

use std::{
    collections::BTreeMap,
    error::Error,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Pool, Reservation, pool::SMALL_BYTES, transfer_time};

type BoxError = Box<dyn Error + Send + Sync>;
type Polled = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// A body that counts in a pool, and ends with an error if its client is slow while others wait.
pub struct Reply<B> {
    pool: Pool,
    /// The body, as long as it needs no memory.
    small: Option<B>,
    /// From then on, with its number in [`Deliveries`]. `None` inside once the pool has ended it.
    large: Option<(u64, Arc<Slot<B>>)>,
}

type Slot<B> = Mutex<Option<Delivery<B>>>;

struct Delivery<B> {
    body: B,
    /// Covers the message that is being sent, or the first one before that.
    memory: Option<Arc<Reservation>>,
    message: Bytes,
    sent: usize,
    /// Since when the client could take the message; `None` while it waits for one.
    since: Option<Instant>,
}

impl<B> Reply<B>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    /// `memory` is kept until the first message exists. A stream whose source has reservations must pass
    /// one, however small, so that the pool can end it.
    pub fn new(pool: &Pool, body: B, memory: Option<Arc<Reservation>>) -> Self {
        let mut reply = Self { pool: pool.clone(), small: Some(body), large: None };
        if memory.is_some() {
            reply.register(memory, Bytes::new());
        }
        reply
    }

    fn register(&mut self, memory: Option<Arc<Reservation>>, message: Bytes) {
        let since = Some(Instant::now());
        let delivery =
            self.small.take().map(|body| Delivery { body, memory, message, sent: 0, since });
        let slot = Arc::new(Mutex::new(delivery));
        let weak: Weak<Slot<B>> = Arc::downgrade(&slot);
        self.large = Some((self.pool.deliveries().add(weak), slot));
    }

    /// Looks at the body, and at the number of bytes that precede it. `None` if it was ended.
    fn inspect<T>(&self, look: impl FnOnce(&B, usize) -> T) -> Option<T> {
        match &self.large {
            None => self.small.as_ref().map(|body| look(body, 0)),
            Some((_, slot)) => {
                slot.lock().as_ref().map(|it| look(&it.body, it.message.len() - it.sent))
            }
        }
    }
}

impl<B> Body for Reply<B>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        if let Some(body) = &mut self.small {
            let frame = ready!(Pin::new(body).poll_frame(context).map_err(Into::into)?);
            let Some(message) = large_message(frame.as_ref()) else {
                return Poll::Ready(frame.map(Ok));
            };
            let memory = self.pool.charge(message.len());
            self.register(Some(Arc::new(memory)), message);
        }
        let polled = self
            .large
            .as_ref()
            .and_then(|(_, slot)| slot.lock().as_mut().map(|it| it.poll(&self.pool, context)));
        polled.unwrap_or_else(|| Poll::Ready(Some(Err("the client has read too slowly".into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.inspect(|body, unsent| unsent == 0 && body.is_end_stream()).unwrap_or(false)
    }

    fn size_hint(&self) -> SizeHint {
        let size = self.inspect(|body, unsent| Some(body.size_hint().exact()? + unsent as u64));
        size.flatten().map(SizeHint::with_exact).unwrap_or_default()
    }
}

impl<B> Drop for Reply<B> {
    fn drop(&mut self) {
        if let Some((number, _)) = &self.large {
            self.pool.deliveries().all.lock().remove(number);
        }
    }
}

fn large_message(frame: Option<&Frame<Bytes>>) -> Option<Bytes> {
    frame?.data_ref().filter(|data| SMALL_BYTES < data.len()).cloned()
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Delivery<B> {
    fn poll(&mut self, pool: &Pool, context: &mut Context<'_>) -> Polled {
        if self.sent == self.message.len() {
            if 0 < self.sent {
                self.memory = None;
            }
            (self.message, self.sent, self.since) = (Bytes::new(), 0, None);
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context).map_err(Into::into)?);
            let message = large_message(frame.as_ref());
            self.since = Some(Instant::now());
            self.memory = message.as_ref().map(|it| Arc::new(pool.charge(it.len())));
            let Some(message) = message else { return Poll::Ready(frame.map(Ok)) };
            self.message = message;
        }
        let end = self.message.len().min(self.sent + SMALL_BYTES);
        // A slice would keep the whole message in memory.
        let chunk = Bytes::copy_from_slice(&self.message[self.sent..end]);
        self.sent = end;
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

trait Endable: Send + Sync {
    /// Returns whether it was ended now.
    fn end_if_late(&self) -> bool;
}

impl<B: Send> Endable for Slot<B> {
    fn end_if_late(&self) -> bool {
        let is_late = |it: &mut Delivery<B>| {
            it.since.is_some_and(|since| transfer_time(it.sent) < since.elapsed())
        };
        // It is locked while its client takes data.
        self.try_lock().and_then(|mut delivery| delivery.take_if(is_late)).is_some()
    }
}

/// The replies that may have memory of a pool.
#[derive(Default)]
pub(crate) struct Deliveries {
    all: Mutex<BTreeMap<u64, Weak<dyn Endable>>>,
    added: AtomicU64,
    ended: AtomicU64,
}

impl Deliveries {
    fn add(&self, delivery: Weak<dyn Endable>) -> u64 {
        let number = self.added.fetch_add(1, Relaxed);
        self.all.lock().insert(number, delivery);
        number
    }

    /// Ends all late replies. The room of only one might go to the next slow client.
    pub(crate) fn end_late(&self) {
        let all: Vec<_> = self.all.lock().values().filter_map(Weak::upgrade).collect();
        let ended = all.iter().filter(|it| it.end_if_late()).count();
        self.ended.fetch_add(ended as u64, Relaxed);
    }

    pub(crate) fn ended(&self) -> u64 {
        self.ended.load(Relaxed)
    }
}
