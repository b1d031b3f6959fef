//! Measures how long a connection is busy with receiving, so that time limits can leave that out.
//!
//! Time counts as transit if data arrives while the client waits for something that a node sends
//! without delay: the rest of a message, or the answer to a ping. So a fast connection has almost
//! none, and the replies to other calls do not keep a stuck call waiting. A dead one has none at all.

use crate::proxy::refuse_page;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

/// The prefix of a gRPC message: a flag, and the length.
const PREFIX_BYTES: usize = 5;

/// The transit time of one connection. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transit(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    total: Duration,
    /// The number of [`Due`]s.
    due: usize,
    /// While something is due: the start of the time that `total` does not have yet.
    since: Option<Instant>,
    /// When the node last sent data, or answered a ping.
    heard: Option<Instant>,
}

/// Exists while the client waits for something that only the network delays.
pub(crate) struct Due(Transit);

impl Transit {
    /// Runs `work` for at most `limit`, not counting transit time.
    pub(crate) async fn timeout<F: Future>(&self, limit: Duration, work: F) -> Option<F::Output> {
        let (mut work, started, before) = (pin!(work), Instant::now(), self.total());
        let mut left = limit;
        loop {
            if let Ok(output) = timeout(left, &mut work).await {
                return Some(output);
            }
            left = limit.saturating_add(self.total() - before).saturating_sub(started.elapsed());
            if left.is_zero() {
                return None;
            }
        }
    }

    pub(crate) fn due(&self) -> Due {
        let mut state = self.0.lock();
        state.due += 1;
        state.since.get_or_insert_with(Instant::now);
        Due(self.clone())
    }

    /// Whether the node has answered on this connection, but not after `time`. A connection that is still
    /// being opened does not count, because a new one would be no faster.
    pub(crate) fn fell_silent_by(&self, time: Instant) -> bool {
        self.0.lock().heard.is_some_and(|heard| heard <= time)
    }

    /// Whether the node has sent data, or answered a ping, after `time`.
    pub(crate) fn was_heard_after(&self, time: Instant) -> bool {
        self.0.lock().heard.is_some_and(|heard| time < heard)
    }

    /// When the node last sent data, or answered a ping.
    pub(crate) fn heard(&self) -> Option<Instant> {
        self.0.lock().heard
    }

    pub(crate) fn ping_answered(&self) {
        self.0.lock().heard = Some(Instant::now());
    }

    fn total(&self) -> Duration {
        self.0.lock().total
    }

    fn received(&self) {
        let (mut state, now) = (self.0.lock(), Instant::now());
        state.heard = Some(now);
        if let Some(since) = state.since {
            state.total += now - since;
            state.since = Some(now);
        }
    }
}

impl Drop for Due {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.due -= 1;
        if state.due == 0 {
            state.since = None;
        }
    }
}

/// A channel that reports its replies to a [`Transit`].
#[derive(Clone, Debug)]
pub(crate) struct MeteredChannel {
    pub(crate) inner: Channel,
    pub(crate) transit: Transit,
}

impl Service<http::Request<Body>> for MeteredChannel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context).map_err(|error| Status::from_error(error.into()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (response, transit) = (self.inner.call(request), self.transit.clone());
        Box::pin(async move {
            let position = Position::default();
            let metered = |inner| Body::new(MeteredBody { inner, transit, position, rest: None });
            let response = response.await.map_err(|error| Status::from_error(error.into()))?;
            refuse_page(response).map(|response| response.map(metered))
        })
    }
}

struct MeteredBody {
    inner: Body,
    transit: Transit,
    position: Position,
    /// Set while the reader waits within a message.
    rest: Option<Due>,
}

impl http_body::Body for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            this.transit.received();
            this.position.advance(data);
        }
        let waits = polled.is_pending() && this.position.is_in_message();
        this.rest = waits.then(|| this.transit.due());
        polled
    }
}

/// A position in a sequence of gRPC messages.
#[derive(Default)]
struct Position {
    /// The bytes of the message's prefix that have arrived.
    prefix: usize,
    /// The bytes after the prefix that are missing, once the prefix is complete.
    missing: usize,
}

impl Position {
    fn advance(&mut self, mut data: &[u8]) {
        while let [byte, rest @ ..] = data {
            if self.prefix < PREFIX_BYTES {
                if self.prefix > 0 {
                    self.missing = (self.missing << 8) | usize::from(*byte);
                }
                (self.prefix, data) = (self.prefix + 1, rest);
            } else {
                let length = self.missing.min(data.len());
                (self.missing, data) = (self.missing - length, &data[length..]);
            }
            if (self.prefix, self.missing) == (PREFIX_BYTES, 0) {
                self.prefix = 0;
            }
        }
    }

    fn is_in_message(&self) -> bool {
        self.prefix > 0
    }
}
