//! Limits the attempts of a call, so that one stuck node does not use up its deadline.
//!
//! Most attempts end after [`ClientConfig::attempt_timeout`]. An attempt that may wait in the server
//! has no such limit. Its node is pinged instead, and the attempt ends if the node is silent for that
//! time. The limit doubles whenever it has ended an attempt, so that slow calls and slow networks
//! still succeed.

use crate::config::{ATTEMPT_TIMEOUT_MIN, ClientConfig};
use crate::router::{Route, Router};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tombolo_net::{Ping, ping};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The part of the limit between an answer of a node and its next ping.
const PING_DIVISOR: u32 = 4;

/// The limit of the next attempt of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience(Duration);

impl Patience {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        Self(config.attempt_timeout)
    }

    /// The same, with a limit of at most `limit`, but one that doubling can raise.
    pub(crate) fn at_most(self, limit: Duration) -> Self {
        Self(self.0.min(limit.max(ATTEMPT_TIMEOUT_MIN)))
    }

    /// The limit of an attempt that should be quick.
    pub(crate) fn limit(self) -> Duration {
        self.0
    }

    /// Runs an attempt for as long as its node answers pings. `None` if it stops doing so.
    pub(crate) async fn while_answering<F: Future>(
        &mut self,
        router: &Router,
        route: &Route,
        attempt: F,
    ) -> Option<F::Output> {
        let result = tokio::select! {
            biased;
            result = attempt => Some(result),
            () = self.silence(route) => None,
        };
        if result.is_none() {
            router.mark_silent(route);
        }
        self.grow_if(result.is_none());
        result
    }

    /// Pings a node before an attempt.
    pub(crate) async fn ping(&mut self, router: &Router, route: &Route) -> Ping {
        let outcome = ping(route.node.channel.clone(), self.0 - self.interval()).await;
        if matches!(outcome, Ping::Silent | Ping::Full) {
            router.mark_silent(route);
        }
        if outcome == Ping::Full {
            // Every node may be full.
            sleep(self.interval()).await;
        }
        self.grow_if(outcome == Ping::Silent);
        outcome
    }

    /// Ready when a ping stays unanswered. One that fails says nothing about the attempt: a node that
    /// shuts down refuses new requests while it completes others.
    async fn silence(self, route: &Route) {
        let (interval, node) = (self.interval(), &route.node);
        loop {
            sleep(interval).await;
            let shared = node.pings.ping(&node.channel, interval);
            // On the heap, because few attempts get here.
            if Box::pin(timeout(self.0 - interval, shared)).await.is_err() {
                return;
            }
        }
    }

    fn interval(self) -> Duration {
        self.0 / PING_DIVISOR
    }

    /// Doubles the limit if it has ended an attempt.
    pub(crate) fn grow_if(&mut self, is_exceeded: bool) {
        if is_exceeded {
            self.0 = self.0.saturating_mul(2);
        }
    }
}

/// The end of the last ping of a connection, which all its waiting calls share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pings(Arc<tokio::sync::Mutex<Option<Instant>>>);

impl Pings {
    /// Pings the node, unless a ping has ended within `age_max`.
    async fn ping(&self, channel: &Channel, age_max: Duration) {
        let mut last = self.0.lock().await;
        if last.is_none_or(|at| age_max <= at.elapsed()) {
            ping(channel.clone(), Duration::MAX).await;
            *last = Some(Instant::now());
        }
    }

    /// Whether both belong to the same connection.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The status of an attempt that its node has not answered.
pub(crate) fn no_answer(code: Code, address: &str) -> Status {
    Status::new(code, format!("{address} did not answer in time"))
}
