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

/// The body of a call with one message. Fails if the pool has no room for what has arrived, or if its
/// client is slow while the pool is full.
pub(crate) struct Arrival {
    body: Body,
    bytes: usize,
    memory: Reservation,
    /// When a large body first had to be waited for.
    start: Option<Instant>,
    /// Since the last frame.
    overdue: Option<BoxFuture<'static, ()>>,
}

impl Arrival {
    pub(crate) fn new(requests: &Pool, body: Body) -> Self {
        Self { body, bytes: 0, memory: requests.charge(0), start: None, overdue: None }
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
            this.bytes += frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
            if this.memory.try_grow_to(this.bytes) {
                return Poll::Ready(frame.map(Ok));
            }
        } else {
            ready!(this.poll_too_slow(context));
        }
        Poll::Ready(Some(Err(requests_full())))
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::time::{Duration, timeout};

    use super::*;
    use crate::edge::reason::Reason;

    #[tokio::test(start_paused = true)]
    async fn a_full_pool_refuses_new_requests_and_ends_stalled_ones() {
        const MIB: usize = 1 << 20;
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
