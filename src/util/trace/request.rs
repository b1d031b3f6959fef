//! The task-local record of a request, and the functions that add to it.

use std::{
    cell::RefCell,
    ops::Range,
    time::{Duration, Instant, SystemTime},
};

use tokio::task::futures::TaskLocalFuture;
use tracing::{Instrument as _, instrument::Instrumented};

use crate::{Parent, Span, SpanKind, Stage, TraceContext, Tracer, stage::Times};

/// Bounds the spans of a request that retries until its deadline.
const STAGE_SPANS_MAX: u16 = 64;
/// The longest name of a namespace.
const NAME_BYTES_MAX: usize = 64;

tokio::task_local! {
    static CURRENT: RefCell<Record>;
}

/// A request that has arrived.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Its gRPC path, such as `/tombolo.v1.KvService/Put`.
    pub path: &'static str,
    pub parent: Parent,
    /// Whether it reads or writes data. Others are traced only if their caller asks, and never count as
    /// slow.
    pub is_data: bool,
    /// Whether another node has sent it on behalf of a client.
    pub is_forwarded: bool,
}

impl Request {
    pub fn method(&self) -> &'static str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// How a request has ended.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The name of the gRPC code.
    pub code: &'static str,
    pub reason: Option<&'static str>,
    /// Whether the node has failed, rather than refused the request.
    pub is_failure: bool,
}

const CANCELLED: Outcome = Outcome { code: "CANCELLED", reason: None, is_failure: false };

/// The future of [`Tracer::run`].
pub type Scoped<F> = TaskLocalFuture<RefCell<Record>, Instrumented<F>>;

/// What is known of a request in progress.
pub struct Record {
    tracer: Tracer,
    pub(crate) request: Request,
    pub(crate) start: Instant,
    pub(crate) times: Times,
    pub(crate) target: Target,
    sampled: Option<Box<Sampled>>,
    is_finished: bool,
}

/// The span of a sampled request.
struct Sampled {
    context: TraceContext,
    /// The wall clock at the start. All other times are measured from there.
    start: SystemTime,
    stage_spans: u16,
}

/// The namespace and shard of a request. The name is copied, because most requests never need it.
pub(crate) struct Target {
    name: [u8; NAME_BYTES_MAX],
    name_bytes: usize,
    pub(crate) shard: Option<u16>,
}

impl Target {
    pub(crate) fn namespace(&self) -> Option<&str> {
        str::from_utf8(&self.name[..self.name_bytes]).ok().filter(|name| !name.is_empty())
    }
}

pub(crate) fn scope<F: Future>(tracer: Tracer, request: Request, future: F) -> Scoped<F> {
    let sampled = tracer.samples(&request).then(|| {
        let context = request.parent.context.map_or_else(TraceContext::root, TraceContext::child);
        Box::new(Sampled { context, start: SystemTime::now(), stage_spans: 0 })
    });
    // At the highest level, so that every filter keeps the id in the lines that it lets through.
    let lines = sampled.as_ref().map_or_else(
        tracing::Span::none,
        |sampled| tracing::error_span!("request", trace_id = %sampled.context.trace_text()),
    );
    let start = Instant::now();
    let target = Target { name: [0; NAME_BYTES_MAX], name_bytes: 0, shard: None };
    let times = Times::new(start);
    let record = Record { tracer, request, start, times, target, sampled, is_finished: false };
    CURRENT.scope(RefCell::new(record), future.instrument(lines))
}

/// `None` outside of a request.
fn with_record<T>(change: impl FnOnce(&mut Record) -> T) -> Option<T> {
    CURRENT.try_with(|record| record.try_borrow_mut().ok().map(|mut it| change(&mut it))).ok()?
}

/// Ends the current request. `outcome` is called only if the request is sampled or slow.
pub fn finish(outcome: impl FnOnce() -> Outcome) {
    with_record(|record| record.finish(outcome));
}

/// Names the namespace of the current request, which must exist, and its shard if it has only one.
pub fn set_target(namespace: &str, shard: Option<u16>) {
    with_record(|Record { target, .. }| {
        if let Some(name) = target.name.get_mut(..namespace.len()) {
            name.copy_from_slice(namespace.as_bytes());
            (target.name_bytes, target.shard) = (namespace.len(), shard);
        }
    });
}

/// The span of the current request, if it is sampled.
pub fn sampled() -> Option<TraceContext> {
    with_record(|record| record.sampled.as_ref().map(|it| it.context))?
}

/// How long the current request has waited because its caller asked for it.
pub fn requested_wait() -> Duration {
    with_record(|record| record.times.requested()).unwrap_or_default()
}

/// Records that a part of `stage`, which has not ended yet, was another node's [`requested_wait`].
pub fn add_remote_wait(stage: Stage, time: Duration) {
    with_record(|record| {
        record.times.advance(Instant::now());
        record.times.transfer(stage, Stage::AwaitRemote, time);
    });
}

/// Enters a stage of the current request, until the result is dropped.
pub fn enter(stage: Stage) -> Entered {
    let entered = with_record(|record| {
        if record.sampled.is_none() && !record.tracer.slow_log().is_on() {
            return None;
        }
        let start = Instant::now();
        record.times.enter(stage, start);
        Some((start, record.new_span()))
    });
    let (start, span) = entered.flatten().unzip();
    Entered { stage, start, span: span.flatten() }
}

/// A stage in progress.
#[must_use = "the stage ends when this is dropped"]
pub struct Entered {
    stage: Stage,
    /// `None` if the stage is not measured.
    start: Option<Instant>,
    span: Option<Box<TraceContext>>,
}

impl Entered {
    /// What a request that this stage sends to another node says about its trace.
    pub fn as_parent(&self) -> Parent {
        let parent = with_record(|record| {
            // A node without tracing leaves the decision to the next one.
            if !record.tracer.is_on() {
                return record.request.parent;
            }
            let unsampled = record.request.parent.context.map(TraceContext::unsampled);
            let own = record.sampled.as_ref().map(|it| it.context);
            let context = self.span.as_deref().copied().or(own).or(unsampled);
            Parent { context, is_decided: true }
        });
        parent.unwrap_or_default()
    }

    /// Ends the stage, and divides its time among consecutive parts, each given with its end.
    pub fn divide(mut self, parts: &[(Stage, Instant)]) {
        let Some(Range { mut start, end }) = self.leave() else { return };
        with_record(|record| {
            for &(part, until) in parts {
                let until = until.min(end).max(start);
                record.times.transfer(self.stage, part, until - start);
                if let Some(parent) = &self.span
                    && let Some(span) = record.new_span()
                {
                    record.export_stage(part, *span, Some(**parent), start..until);
                }
                start = until;
            }
        });
    }

    /// Returns the time of the stage, unless it is not measured or has already ended.
    fn leave(&mut self) -> Option<Range<Instant>> {
        let time = self.start.take()?..Instant::now();
        with_record(|record| {
            record.times.leave(self.stage, time.end);
            if let Some(span) = &self.span {
                record.export_stage(self.stage, **span, None, time.clone());
            }
        });
        Some(time)
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Record {
    /// The request's span, or else its caller's.
    pub(crate) fn context(&self) -> Option<TraceContext> {
        self.sampled.as_ref().map(|it| it.context).or(self.request.parent.context)
    }

    /// The span of a stage, if the request is sampled and does not have too many.
    fn new_span(&mut self) -> Option<Box<TraceContext>> {
        let sampled = self.sampled.as_mut()?;
        sampled.stage_spans = sampled.stage_spans.saturating_add(1);
        (sampled.stage_spans <= STAGE_SPANS_MAX).then(|| Box::new(sampled.context.child()))
    }

    /// Without `parent`, the span is a child of the request's.
    fn export_stage(
        &self,
        stage: Stage,
        context: TraceContext,
        parent: Option<TraceContext>,
        time: Range<Instant>,
    ) {
        let Some(sampled) = &self.sampled else { return };
        let is_call = matches!(stage, Stage::Forward | Stage::OtherRegion);
        self.tracer.export(Span {
            name: stage.name(),
            kind: if is_call { SpanKind::Client } else { SpanKind::Internal },
            context,
            parent: parent.or(Some(sampled.context)),
            start: sampled.start + time.start.saturating_duration_since(self.start),
            end: sampled.start + time.end.saturating_duration_since(self.start),
            attributes: Vec::new(),
            error: None,
        });
    }

    fn finish(&mut self, outcome: impl FnOnce() -> Outcome) {
        let is_observed = self.sampled.is_some() || self.tracer.slow_log().is_on();
        if std::mem::replace(&mut self.is_finished, true) || !is_observed {
            return;
        }
        let now = Instant::now();
        self.times.advance(now);
        let is_slow = self.tracer.slow_log().is_slow(self, now);
        if !is_slow && self.sampled.is_none() {
            return;
        }
        let outcome = outcome();
        if is_slow {
            self.tracer.slow_log().report(self, outcome, now);
        }
        if let Some(sampled) = &self.sampled {
            self.tracer.export(self.span(sampled, outcome, now));
        }
    }

    /// The span of the request itself.
    fn span(&self, sampled: &Sampled, outcome: Outcome, end: Instant) -> Span {
        let name = self.request.path.trim_start_matches('/');
        let omitted = sampled.stage_spans.saturating_sub(STAGE_SPANS_MAX);
        let attributes = [
            ("rpc.system.name", Some("grpc".into())),
            ("rpc.method", Some(name.into())),
            ("rpc.response.status_code", Some(outcome.code.into())),
            ("tombolo.reason", outcome.reason.map(Into::into)),
            ("tombolo.namespace", self.target.namespace().map(|name| name.to_owned().into())),
            ("tombolo.shard", self.target.shard.map(Into::into)),
            ("tombolo.omitted_spans", (omitted > 0).then(|| omitted.into())),
        ];
        Span {
            name,
            kind: SpanKind::Server,
            context: sampled.context,
            parent: self.request.parent.context,
            start: sampled.start,
            end: sampled.start + end.saturating_duration_since(self.start),
            attributes: attributes.into_iter().filter_map(|(key, it)| Some((key, it?))).collect(),
            error: outcome.is_failure.then(|| outcome.reason.unwrap_or(outcome.code)),
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.finish(|| CANCELLED);
    }
}

#[cfg(test)]
mod tests;
