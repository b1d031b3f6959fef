//! Counts a request while it arrives.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::{Body as HttpBody, Frame};
use tokio::time::Instant;
use tombolo_memory::{Pool, Reservation};
use tonic::{Status, body::Body};

use super::requests_full;

/// The flag and the length that precede a gRPC message.
const PREFIX_BYTES: usize = 5;
/// Of each message in a shared stream. The client library fills about half of it with small calls.
const UNCOUNTED_BYTES: usize = 64 << 10;

/// The last message of a stream, as far as it has arrived.
#[derive(Default)]
struct Incomplete {
    prefix: [u8; PREFIX_BYTES],
    bytes: usize,
}

impl Incomplete {
    /// Returns whether a message ends in `data`.
    fn receive(&mut self, mut data: &[u8]) -> bool {
        let mut has_ended = false;
        while let Some(&first) = data.first() {
            let taken = if let Some(byte) = self.prefix.get_mut(self.bytes) {
                *byte = first;
                1
            } else {
                data.len().min(self.whole_bytes() - self.bytes)
            };
            (self.bytes, data) = (self.bytes + taken, &data[taken..]);
            if self.bytes == self.whole_bytes() {
                (self.bytes, has_ended) = (0, true);
            }
        }
        has_ended
    }

    const fn whole_bytes(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        PREFIX_BYTES.saturating_add(u32::from_be_bytes(length) as usize)
    }
}

/// The body of a call. Fails if the pool has no room for what has arrived, or if its
/// client is slow while the pool is full.
pub struct Arrival {
    body: Body,
    bytes: usize,
    /// Set for a shared stream, whose calls count for themselves once they have arrived.
    incomplete: Option<Incomplete>,
    memory: Reservation,
    /// When a large body first had to be waited for.
    start: Option<Instant>,
    /// Since the last frame.
    overdue: Option<BoxFuture<'static, ()>>,
}

impl Arrival {
    pub fn new(requests: &Pool, body: Body) -> Self {
        let memory = requests.charge(0);
        Self { body, bytes: 0, incomplete: None, memory, start: None, overdue: None }
    }

    pub fn of_shared_stream(requests: &Pool, body: Body) -> Self {
        Self { incomplete: Some(Incomplete::default()), ..Self::new(requests, body) }
    }

    fn count(&mut self, data: &[u8]) {
        let Some(incomplete) = &mut self.incomplete else {
            self.bytes += data.len();
            return;
        };
        if incomplete.receive(data) {
            self.memory.resize(0);
            self.start = None;
        }
        self.bytes = incomplete.bytes.saturating_sub(UNCOUNTED_BYTES);
    }

    fn refusal(&self) -> Status {
        let full = requests_full();
        // The reason would claim that the stream's earlier calls have changed nothing.
        if self.incomplete.is_some() { Status::unavailable(full.message()) } else { full }
    }

    fn poll_too_slow(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.memory.is_small() {
            return Poll::Pending;
        }
        let start = *self.start.get_or_insert_with(Instant::now);
        self.overdue
            .get_or_insert_with(|| self.memory.overdue(start).fuse().boxed())
            .poll_unpin(context)
    }
}

impl HttpBody for Arrival {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context)? {
            this.overdue = None;
            this.count(frame.as_ref().and_then(Frame::data_ref).map_or(&[], |data| data));
            if this.memory.try_grow_to(this.bytes) {
                return Poll::Ready(frame.map(Ok));
            }
        } else {
            ready!(this.poll_too_slow(context));
        }
        Poll::Ready(Some(Err(this.refusal())))
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::time::{Duration, timeout};

    use super::*;
    use crate::reason::Reason;

    const MIB: usize = 1 << 20;

    fn message(bytes: usize) -> Vec<u8> {
        [&[0][..], &u32::try_from(bytes).unwrap().to_be_bytes(), &vec![0xff; bytes]].concat()
    }

    #[test]
    fn the_ends_of_messages_are_found_wherever_frames_end() {
        let data = [message(300), message(0), message(1), message(9)[..8].to_vec()].concat();
        for size in 1..=data.len() {
            let mut incomplete = Incomplete::default();
            let ends = data.chunks(size).filter(|part| incomplete.receive(part)).count();
            assert!((1..=3).contains(&ends) && incomplete.bytes == 8, "{size}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shared_stream_counts_only_its_incomplete_message() {
        let (pool, long) = (Pool::new(MIB), Duration::from_secs(100));
        let [mut first, mut second] = [(); 2].map(|()| {
            let large = Bytes::from(message(3 * MIB));
            let parts = [message(40_000).into(), large.slice(..2 * MIB), large.slice(2 * MIB..)];
            let parts = stream::iter(parts.map(|part| Ok::<_, Status>(Frame::data(part))));
            let body = Body::new(StreamBody::new(parts.chain(stream::pending())));
            Arrival::of_shared_stream(&pool, body)
        });
        first.frame().await.unwrap().unwrap();
        first.frame().await.unwrap().unwrap();
        assert!(pool.is_full());
        second.frame().await.unwrap().unwrap();
        let refusal = second.frame().await.unwrap().unwrap_err();
        assert_eq!((refusal.code(), Reason::of(&refusal)), (tonic::Code::Unavailable, None));
        first.frame().await.unwrap().unwrap();
        assert_eq!(pool.used(), 0);
        let _full = pool.charge(MIB);
        assert!(timeout(long, first.frame()).await.is_err(), "an idle stream is not slow");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_pool_refuses_new_requests_and_ends_stalled_ones() {
        let (pool, long) = (Pool::new(2 * MIB), Duration::from_secs(100));
        let [mut first, mut second, mut third] = [(); 3].map(|()| {
            let part = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(vec![0; MIB])))]);
            Arrival::new(&pool, Body::new(StreamBody::new(part.chain(stream::pending()))))
        });
        first.frame().await.unwrap().unwrap();
        assert!(timeout(long, first.frame()).await.is_err(), "nobody needs its memory");
        second.frame().await.unwrap().unwrap();
        for body in [&mut third, &mut second] {
            let refusal = timeout(long, body.frame()).await.unwrap().unwrap().unwrap_err();
            assert_eq!(Reason::of(&refusal), Some(Reason::Overloaded));
        }
    }
}
