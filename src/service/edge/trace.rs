//! Starts and ends the trace of each gRPC call, and passes it on to other nodes.
//!
//! A malformed `traceparent` is ignored, as W3C Trace Context demands. A call ends when its response
//! begins, so the rest of a scan or watch is not included.
//!
//! Not here: sampling, stages and the log of slow requests (`tombolo-trace`).

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, future::Either, future::Map};
use tombolo_net::{Caller, Principal, code_name};
use tombolo_trace::{Entered, Outcome, Parent, Request, Scoped, Stage, TRACEPARENT, Tracer};
use tonic::{Code, Response, Status, codegen::http, metadata::MetadataMap};
use tower::{Layer, Service};

use crate::{
    admission::outcome_of,
    forward::is_forwarded,
    methods::{Class, Method},
    reason::Reason,
};

/// Metadata of a request: the sending node has decided whether it is sampled.
const DECIDED: &str = "x-tombolo-trace-decided";
/// Metadata of a response: the microseconds that the request has waited because it asked for it.
const WAITED: &str = "x-tombolo-waited-us";

/// Adds a [`Tracer`] to a gRPC server.
#[derive(Clone)]
pub struct TraceLayer(pub Tracer);

impl<S> Layer<S> for TraceLayer {
    type Service = TraceService<S>;

    fn layer(&self, inner: S) -> TraceService<S> {
        TraceService { tracer: self.0.clone(), inner }
    }
}

/// A gRPC service whose calls are traced.
#[derive(Clone)]
pub struct TraceService<S> {
    tracer: Tracer,
    inner: S,
}

type Finish<T> = fn(T) -> T;

impl<S, B, R> Service<http::Request<B>> for TraceService<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<Scoped<Map<S::Future, Finish<Result<S::Response, S::Error>>>>, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let method = Method::with_path(request.uri().path());
        if method.is_some_and(|method| method.name == "Multiplex") {
            // Its calls are traced one by one.
            request.extensions_mut().insert(self.tracer.clone());
            return Either::Right(self.inner.call(request));
        }
        let Some(traced) = method.and_then(|method| describe(method, &request)) else {
            return Either::Right(self.inner.call(request));
        };
        let finish: Finish<Result<S::Response, S::Error>> = finish_response;
        Either::Left(self.tracer.clone().run(traced, self.inner.call(request).map(finish)))
    }
}

/// `None` if the call can be neither sampled nor slow.
fn describe<B>(method: &Method, request: &http::Request<B>) -> Option<Request> {
    let headers = request.headers();
    let context = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()?.parse().ok());
    let is_data = match method.class {
        Class::Read | Class::Write => true,
        Class::Internal => method.name == "ForwardWrite",
        Class::Admin => false,
        Class::Probe => return None,
    };
    let is_decided = headers.contains_key(DECIDED) && may_be_node(request.extensions());
    let parent = Parent { context, is_decided };
    let is_forwarded = method.class == Class::Internal || is_forwarded(headers);
    (is_data || context.is_some()).then_some(Request {
        path: method.path,
        parent,
        is_data,
        is_forwarded,
    })
}

/// Without TLS, nothing proves who a caller is, and every caller is believed.
pub fn may_be_node(extensions: &http::Extensions) -> bool {
    extensions.get::<Caller>().is_none_or(|caller| {
        !caller.is_encrypted || matches!(caller.principal.as_deref(), Some(Principal::Node { .. }))
    })
}

fn finish_response<R, E>(
    mut response: Result<http::Response<R>, E>,
) -> Result<http::Response<R>, E> {
    let waited = tombolo_trace::requested_wait();
    if let Ok(response) = &mut response
        && !waited.is_zero()
    {
        let micros = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
        response.headers_mut().insert(WAITED, micros.into());
    }
    tombolo_trace::finish(|| outcome(&outcome_of(&response)));
    response
}

/// How a call has ended, without the message of its status.
pub fn outcome<T>(result: &Result<T, Status>) -> Outcome {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    let status = result.as_ref().err();
    let (code, reason) = (status.map_or(Code::Ok, Status::code), status.and_then(Reason::of));
    let is_failure = matches!(
        code,
        Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss
    );
    Outcome {
        code: code_name(code),
        reason: reason.map(Reason::as_str),
        // A redirect is routine.
        is_failure: is_failure && reason != Some(Reason::NotLeader),
    }
}

/// Whether the sender of a request says that it has decided about sampling.
pub fn is_decided(metadata: &MetadataMap) -> bool {
    metadata.contains_key(DECIDED)
}

/// Continues the trace in the request that `stage` sends to another node.
pub fn pass_on(stage: &Entered, metadata: &mut MetadataMap) {
    let Parent { context, is_decided } = stage.as_parent();
    if let Some(value) = context.and_then(|context| context.to_string().parse().ok()) {
        metadata.insert(TRACEPARENT, value);
    }
    if is_decided {
        metadata.insert(DECIDED, 1.into());
    }
}

/// Keeps the waits that another node reports in its response from making this request slow.
pub fn count_remote_wait<T>(stage: Stage, response: &Result<Response<T>, Status>) {
    let metadata = response.as_ref().map_or_else(Status::metadata, Response::metadata);
    if let Some(micros) = metadata.get(WAITED).and_then(|value| value.to_str().ok()?.parse().ok()) {
        tombolo_trace::add_remote_wait(stage, Duration::from_micros(micros));
    }
}
