//! What the requests of one node share: the rules for sampling, the queue of spans, and counters.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use tokio::sync::mpsc;

use crate::{
    Attribute, Request, Scoped, SlowRequest, Span, SpanKind, TraceContext, request, slow::SlowLog,
};

/// Which requests are traced, and where their spans go.
#[derive(Debug)]
pub struct Sampling {
    /// Samples one in this many requests at random; none if it is 0.
    pub one_in: u64,
    /// Whether a client's decision to sample, or not to, replaces the random choice.
    pub follows_callers: bool,
    pub spans: mpsc::Sender<Span>,
}

/// What the sender of a request says about its trace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Parent {
    pub context: Option<TraceContext>,
    /// Whether a node has already decided if the request is sampled.
    pub is_decided: bool,
}

/// Totals since the start of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub slow_requests: u64,
    /// Spans for which the queue had no room.
    pub dropped_spans: u64,
}

/// Traces the requests of one node, and logs the slow ones. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tracer(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    sampling: Option<Sampling>,
    slow_log: SlowLog,
    dropped_spans: AtomicU64,
}

impl Default for Tracer {
    /// One that records nothing.
    fn default() -> Self {
        Self::new(None, Duration::ZERO)
    }
}

impl Tracer {
    /// Without `sampling`, it makes no spans. If `slow_after` is zero, it logs no requests.
    pub fn new(sampling: Option<Sampling>, slow_after: Duration) -> Self {
        let slow_log = SlowLog::new(slow_after);
        Self(Arc::new(Shared { sampling, slow_log, dropped_spans: AtomicU64::new(0) }))
    }

    /// Runs the future of a request, which must call [`finish`](crate::finish) at its end. Otherwise
    /// the request counts as cancelled.
    pub fn run<F: Future>(self, request: Request, future: F) -> Scoped<F> {
        request::scope(self, request, future)
    }

    /// Records work that a request in another region has caused.
    pub fn record_consumer(
        &self,
        name: &'static str,
        origin: TraceContext,
        Range { start, end }: Range<SystemTime>,
        attributes: Vec<(&'static str, Attribute)>,
    ) {
        let (kind, context, parent) = (SpanKind::Consumer, origin.child(), Some(origin));
        self.export(Span { name, kind, context, parent, start, end, attributes, error: None });
    }

    pub fn counts(&self) -> Counts {
        let dropped_spans = self.0.dropped_spans.load(Ordering::Relaxed);
        Counts { slow_requests: self.0.slow_log.count(), dropped_spans }
    }

    /// The latest slow requests, oldest first.
    pub fn slow_requests(&self) -> Vec<SlowRequest> {
        self.0.slow_log.recent()
    }

    /// The time from which a request is slow; zero if none is.
    pub fn slow_after(&self) -> Duration {
        self.0.slow_log.threshold
    }

    /// Whether it makes spans.
    pub fn is_on(&self) -> bool {
        self.0.sampling.is_some()
    }

    pub(crate) fn samples(&self, request: &Request) -> bool {
        let Some(sampling) = &self.0.sampling else { return false };
        let Parent { context, is_decided } = request.parent;
        if is_decided || (sampling.follows_callers && context.is_some()) {
            return context.is_some_and(|context| context.is_sampled());
        }
        request.is_data && sampling.one_in > 0 && rand::random_range(0..sampling.one_in) == 0
    }

    pub(crate) fn export(&self, span: Span) {
        if self.0.sampling.as_ref().is_some_and(|it| it.spans.try_send(span).is_err()) {
            self.0.dropped_spans.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn slow_log(&self) -> &SlowLog {
        &self.0.slow_log
    }
}
