//! Limits the attempts of a call, so that one stuck node does not use up its deadline.
//!
//! Most attempts end after [`ClientConfig::attempt_timeout`]. An attempt that may wait in the server
//! has no such limit. Its node is pinged instead, and the attempt ends if the node is silent for that
//! time. The time in which replies arrive does not count (`transit`), and large requests get more
//! (`upload`). The limit doubles whenever it has ended an attempt, so that slow calls still succeed.
//!
//! While the node answers, the limit ends an attempt only if the `budget` pays for its repeat.

use crate::budget::Repeats;
use crate::config::{ATTEMPT_TIMEOUT_MIN, ClientConfig};
use crate::router::{Route, Router};
use crate::transit::MeteredChannel;
use crate::upload::Upload;
use futures::FutureExt as _;
use futures::future::WeakShared;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};
use tombolo_net::{Ping, ping};
use tonic::{Code, Status};

/// The part of the limit between an answer of a node and its next ping.
const PING_DIVISOR: u32 = 4;
const PING_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// A node that has sent data within this time is not silent.
const QUIET_MAX: Duration = Duration::from_millis(250);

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

    /// Runs an attempt for as long as its node answers pings. `None` if it stops doing so.
    pub(crate) async fn while_answering<F: Future>(
        &mut self,
        router: &Router,
        route: &Route,
        attempt: F,
    ) -> Option<F::Output> {
        self.attend(router, route, None, None, attempt).await
    }

    /// Like [`Self::while_answering`]. With `repeats`, the attempt also ends at the limit.
    pub(crate) async fn attend<F: Future>(
        &mut self,
        router: &Router,
        route: &Route,
        repeats: Option<&mut Repeats<'_>>,
        upload: Option<&Upload>,
        attempt: F,
    ) -> Option<F::Output> {
        let (may_wait, limit) = (repeats.is_none(), *self);
        let stalled = async move {
            sleep(limit.interval()).await;
            // On the heap, because few attempts get here.
            match repeats {
                Some(repeats) => Box::pin(limit.expiry(route, repeats, upload)).await,
                None => Box::pin(limit.silence(route, upload.is_some())).await,
            }
        };
        let result = tokio::select! {
            biased;
            result = attempt => Some(result),
            () = stalled => None,
        };
        if result.is_none() && may_wait {
            router.mark_silent(route);
        }
        self.grow_if(result.is_none());
        result
    }

    /// Pings a node before an attempt.
    pub(crate) async fn ping(&mut self, router: &Router, route: &Route) -> Ping {
        let node = &route.node;
        let outcome = node.channel.transit.timeout(self.0 - self.interval(), node.pings.send());
        let outcome = outcome.await.unwrap_or(Ping::Silent);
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

    /// Ready when an attempt that has run for one interval should end. A node that answers is only slow. Without
    /// a token, the attempt then continues for as long as its repeat would have.
    async fn expiry(self, route: &Route, repeats: &mut Repeats<'_>, upload: Option<&Upload>) {
        let transit = &route.node.channel.transit;
        let mut silence = pin!(self.silence(route, upload.is_some()));
        let allowance = upload.map_or(Duration::ZERO, Upload::allowance);
        let (mut limit, mut left) = (self.0, (self.0 - self.interval()).saturating_add(allowance));
        loop {
            let started = Instant::now();
            let is_silent = transit.timeout(left, &mut silence).await.is_some();
            if is_silent || !transit.was_heard_after(started) || repeats.take() {
                return;
            }
            limit = limit.saturating_mul(2);
            left = limit;
        }
    }

    /// Ready when a ping stays unanswered. One that fails says nothing about the attempt: a node that
    /// shuts down refuses new requests while it completes others. But an upload has another connection,
    /// which does not break with that of the ping.
    async fn silence(self, route: &Route, is_upload: bool) {
        let (interval, node) = (self.interval(), &route.node);
        loop {
            node.pings.wait_until_quiet(interval).await;
            match node.channel.transit.timeout(self.0 - interval, node.pings.share(interval)).await
            {
                None => return,
                Some(Ping::Failed) if is_upload => return,
                Some(_) => sleep(interval).await,
            }
        }
    }

    fn interval(self) -> Duration {
        PING_INTERVAL_MAX.min(self.0 / PING_DIVISOR)
    }

    /// Doubles the limit if it has ended an attempt.
    fn grow_if(&mut self, is_exceeded: bool) {
        if is_exceeded {
            self.0 = self.0.saturating_mul(2);
        }
    }
}

/// The pings of a connection, which all its waiting calls share.
#[derive(Clone, Debug)]
pub(crate) struct Pings {
    channel: MeteredChannel,
    /// The end and the outcome of the last one.
    last: Arc<tokio::sync::Mutex<Option<(Instant, Ping)>>>,
    /// Ends with the task that waits until the node is quiet.
    listener: Arc<Mutex<Option<WeakShared<oneshot::Receiver<()>>>>>,
}

impl Pings {
    pub(crate) fn new(channel: MeteredChannel) -> Self {
        Self { channel, last: Arc::default(), listener: Arc::default() }
    }

    /// Waits until the node has sent nothing for a while. One task does that for all calls: under overload, thousands
    /// wait, and their timers would take the processor.
    async fn wait_until_quiet(&self, interval: Duration) {
        if self.quiet_at(interval).is_none() {
            return;
        }
        let ended = {
            let mut listener = self.listener.lock();
            let running = listener.as_ref().and_then(WeakShared::upgrade);
            running.filter(|it| it.peek().is_none()).unwrap_or_else(|| {
                let (sender, receiver) = oneshot::channel();
                tokio::spawn(self.clone().listen(interval, sender));
                let ended = receiver.shared();
                *listener = ended.downgrade();
                ended
            })
        };
        // The task only drops its sender.
        let _ = ended.await;
    }

    /// Ends when the node is quiet, or no call waits. Its pings let `transit` notice a slow link.
    async fn listen(self, interval: Duration, mut waiters: oneshot::Sender<()>) {
        let quiet = async {
            while let Some(time) = self.quiet_at(interval) {
                sleep_until(time).await;
            }
        };
        let pings = async {
            loop {
                self.share(interval).await;
                sleep(interval).await;
            }
        };
        tokio::select! {
            biased;
            () = waiters.closed() => {}
            () = quiet => {}
            () = pings => {}
        }
    }

    /// When the node will be quiet if it sends nothing more; `None` if it is already.
    fn quiet_at(&self, interval: Duration) -> Option<Instant> {
        let time = self.channel.transit.heard()? + interval.min(QUIET_MAX);
        (Instant::now() < time).then_some(time)
    }

    async fn send(&self) -> Ping {
        let _answer = self.channel.transit.due();
        let outcome = ping(self.channel.inner.clone(), Duration::MAX).await;
        if outcome == Ping::Answered {
            self.channel.transit.ping_answered();
        }
        outcome
    }

    /// Pings the node, unless a ping has ended within `age_max`.
    async fn share(&self, age_max: Duration) -> Ping {
        let mut last = self.last.lock().await;
        if let Some((_, outcome)) = last.filter(|(at, _)| at.elapsed() < age_max) {
            return outcome;
        }
        let outcome = self.send().await;
        *last = Some((Instant::now(), outcome));
        outcome
    }

    /// Whether both belong to the same connection.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.last, &other.last)
    }
}

/// The status of an attempt that its node has not answered.
pub(crate) fn no_answer(code: Code, address: &str) -> Status {
    Status::new(code, format!("{address} did not answer in time"))
}
