//! Admission control and request metrics of the client port.
//!
//! A request counts against the limit until its response begins, so long streams do not use it up.
//! Scans and watchers have limits of their own. A drain does not end streams either: watchers end
//! with a status when the node stops, and scans may finish within `drain.timeout`.
//!
//! Health checks need no credentials, so a limit for all of them would let anyone make the node look
//! unhealthy. Each connection has its own.
//!
//! Not here: which methods are limited and counted (`methods`), when a request starts (`backlog`), and the
//! limits of each user (`user_limits`).

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Status, body::Body, codegen::http};
use tower::Service;

use crate::{
    access::Caller,
    backlog::{Backlog, Entry, Waited},
    config::Limits,
    forward::is_forwarded,
    gateway::{CallOptions, DEADLINE_MAX},
    methods::{Class, Method, Needs, is_stream},
    metrics::{Metrics, RpcGuard},
    reason::Reason,
    streams::trailers_of,
    user_limits::Usage,
};

pub(crate) static BACKLOG_REFUSAL: LazyLock<Status> = LazyLock::new(|| {
    Reason::Overloaded.status("this node gets more requests than it can start in time", &[])
});

/// Limits the requests that a node serves concurrently.
pub struct Admission {
    metrics: Arc<Metrics>,
    backlog: Backlog,
    default_deadline: Duration,
    in_flight: Arc<Semaphore>,
    /// Built once, because an overloaded node returns it more often than it does anything else.
    at_limit: Status,
    draining: AtomicBool,
}

impl Admission {
    /// Requests wait for [`Backlog::run`], which the caller must start.
    pub fn new(metrics: Arc<Metrics>, limits: &Limits) -> Arc<Self> {
        let text = format!("limit of {} concurrent requests reached", limits.max_in_flight);
        Arc::new(Self {
            metrics,
            backlog: Backlog::new(limits.max_in_flight),
            default_deadline: limits.default_deadline,
            in_flight: Arc::new(Semaphore::new(limits.max_in_flight)),
            at_limit: Reason::Overloaded.status(text, &[]),
            draining: AtomicBool::new(false),
        })
    }

    pub const fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    /// The time that a request has.
    pub(crate) fn timeout(&self, stated: Option<Duration>) -> Duration {
        stated.unwrap_or(self.default_deadline).min(DEADLINE_MAX)
    }

    /// Returns false if the backlog refuses the request.
    pub(crate) async fn await_start(&self, entry: Entry) -> bool {
        match entry {
            Entry::Start => true,
            Entry::Wait(started) => {
                let _waiting = self.metrics.rpc_waits();
                started.await.is_ok()
            }
            Entry::Refused => false,
        }
    }

    pub(crate) fn count_refusal(&self, method: &Method, is_forwarded: bool, waited: Duration) {
        let guard = self.metrics.rpc(method.name).forwarded(is_forwarded).after(waited);
        guard.finish_as(BACKLOG_REFUSAL.code(), Some(Reason::Overloaded));
    }

    pub const fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Refuses new requests from now on, so that clients use other nodes.
    pub fn start_drain(&self) {
        self.draining.store(true, Ordering::SeqCst);
    }

    /// Admits a request, which needs the returned permits while it runs.
    fn admit(&self, method: Option<&Method>, usage: Option<&Usage>) -> Result<Permits, Status> {
        // Only requests that count against the limit for all users need its permit.
        let mut shared = None;
        if method.is_some_and(|method| matches!(method.class, Class::Read | Class::Write)) {
            if self.draining.load(Ordering::SeqCst) {
                return Err(Reason::Draining.status("this node is stopping; use another", &[]));
            }
            let permit = Arc::clone(&self.in_flight).try_acquire_owned();
            shared = Some(permit.map_err(|_| self.at_limit.clone())?);
        }
        Ok([shared, usage.map(Usage::admit).transpose()?])
    }

    /// Runs a request that is part of a multiplexed stream, as if it were a call of its own. `bytes`
    /// is its size.
    pub async fn run<T: Message>(
        &self,
        path: &str,
        options: &CallOptions,
        bytes: usize,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let method = Method::with_path(path);
        let guard = self.count(method).map(|guard| guard.forwarded(options.is_from_node));
        let usage = limited_usage(method, Some(&options.caller));
        let entry = self.backlog.enter(|| options.time_left(), options.is_from_node);
        let admitted = match self.await_start(entry).await {
            true => self.admit(method, usage.map(|usage| &**usage)),
            false => Err(BACKLOG_REFUSAL.clone()),
        };
        let result = match admitted {
            Ok(_permits) => call.await.inspect(|response| {
                if let Some(usage) = usage {
                    usage.count_bytes(bytes + response.encoded_len());
                }
            }),
            Err(refusal) => Err(refusal),
        };
        if let Some(guard) = guard {
            guard.finish_with(&result);
        }
        result
    }

    /// Counts a request, unless it is a health check or reflection.
    fn count(&self, method: Option<&Method>) -> Option<RpcGuard> {
        match method {
            Some(Method { class: Class::Probe, .. }) => None,
            Some(method) => Some(self.metrics.rpc(method.name)),
            None => Some(self.metrics.rpc("other")),
        }
    }
}

/// One for all users, and one for the request's user.
type Permits = [Option<OwnedSemaphorePermit>; 2];

/// The usage in which a request counts, if its user has limits.
fn limited_usage<'a>(
    method: Option<&Method>,
    caller: Option<&'a Caller>,
) -> Option<&'a Arc<Usage>> {
    let caller = caller?;
    match method?.class {
        Class::Read | Class::Write => caller.usage(),
        // Operators need these requests also while their user is at its limits.
        Class::Admin => caller.usage().filter(|_| !caller.is_operator()),
        Class::Probe | Class::Internal => None,
    }
}

/// Counts a request that needs no credentials against the limit of its connection.
fn admit_anonymous(
    method: Option<&Method>,
    extensions: &http::Extensions,
) -> Result<Option<OwnedSemaphorePermit>, Status> {
    if Method::needs(method) != Needs::Nothing {
        return Ok(None);
    }
    let Some(connection) = extensions.get::<tombolo_net::Caller>() else { return Ok(None) };
    connection.admit_anonymous_call().map(Some).ok_or_else(|| {
        Reason::Overloaded.status("this connection has too many concurrent health checks", &[])
    })
}

/// Keeps a permit until the body has been sent. The data owns it, because HTTP/2 drops the body and
/// buffers the data if the caller does not read.
fn hold_until_sent(body: Body, permit: Option<OwnedSemaphorePermit>) -> Body {
    struct Data {
        bytes: Bytes,
        _permit: Arc<OwnedSemaphorePermit>,
    }
    impl AsRef<[u8]> for Data {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    let Some(permit) = permit.map(Arc::new) else { return body };
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|bytes| Bytes::from_owner(Data { bytes, _permit: Arc::clone(&permit) }))
    }))
}

/// A gRPC service behind [`Admission`].
#[derive(Clone)]
pub struct AdmissionService<S> {
    pub admission: Arc<Admission>,
    pub inner: S,
}

impl<S> Service<http::Request<Body>> for AdmissionService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = Method::with_path(request.uri().path());
        let is_stream = is_stream(request.uri().path());
        let waited = request.extensions().get().map_or(Duration::ZERO, |&Waited(time)| time);
        let guard = self.admission.count(method);
        let guard = guard.map(|it| it.forwarded(is_forwarded(request.headers())).after(waited));
        let usage = limited_usage(method, request.extensions().get()).cloned();
        let admitted = admit_anonymous(method, request.extensions())
            .and_then(|anonymous| Ok((self.admission.admit(method, usage.as_deref())?, anonymous)));
        // The calls of a multiplexed stream are measured one by one.
        let metered = usage.filter(|_| method.is_some_and(|method| method.name != "Multiplex"));
        let meter = move |body| match &metered {
            Some(usage) => usage.meter(body),
            None => body,
        };
        let admitted = admitted.map(|permits| (permits, self.inner.call(request.map(&meter))));
        Box::pin(async move {
            let response = match admitted {
                Ok(((_permits, anonymous), response)) => response.await.map(|response| {
                    add_reason(response).map(|body| {
                        let body = if is_stream { add_final_reason(body) } else { body };
                        hold_until_sent(meter(body), anonymous)
                    })
                }),
                Err(refusal) => Ok(refusal.into_http()),
            };
            if let Some(guard) = guard {
                guard.finish_with(&outcome_of(&response));
            }
            response
        })
    }
}

/// The status that a response begins with. A stream that fails later counts as OK.
pub(crate) fn outcome_of<R, E>(response: &Result<http::Response<R>, E>) -> Result<(), Status> {
    let Ok(response) = response else { return Err(Status::internal("no response")) };
    Status::from_header_map(response.headers()).map_or(Ok(()), Err)
}

/// Adds a reason if the transport has refused the request.
fn add_reason<R: Default>(response: http::Response<R>) -> http::Response<R> {
    with_reason(response.headers()).map_or(response, Status::into_http)
}

/// Adds a reason if the transport ends a stream because of one of its requests.
fn add_final_reason(body: Body) -> Body {
    Body::new(body.map_frame(|frame| match frame.trailers_ref().and_then(with_reason) {
        Some(status) => Frame::trailers(trailers_of(&status)),
        None => frame,
    }))
}

/// The status in these headers with a reason, if it lacks one and refuses a request that was too large
/// or not decodable.
fn with_reason(headers: &http::HeaderMap) -> Option<Status> {
    const UNDECODABLE: [&str; 4] = [
        "failed to decode Protobuf message",
        "protocol error: received message with",
        "Unexpected EOF decoding stream",
        "Missing request message",
    ];
    let status = Status::from_header_map(headers).filter(|it| it.details().is_empty())?;
    let message = status.message();
    match status.code() {
        Code::OutOfRange if message.contains("decoded message length too large") => {
            let message = format!(
                "the request is too large ({}); `limits.max_value_bytes` limits a value, and \
                 `limits.max_message_bytes` a request",
                message.split_once("large: ").map_or(message, |(_, sizes)| sizes)
            );
            Some(Reason::MessageTooLarge.status(message, &[]))
        }
        // The decoder names every level first, which would leave no room for the cause.
        Code::Internal if message.ends_with("recursion limit reached") => {
            Some(Reason::RequestInvalid.status("messages are nested more than 100 deep", &[]))
        }
        Code::Internal if UNDECODABLE.iter().any(|text| message.contains(text)) => {
            Some(Reason::RequestInvalid.status(message, &[]))
        }
        Code::InvalidArgument => Some(Reason::RequestInvalid.status(message, &[])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use prost::Message as _;
    use tombolo_proto::v1 as pb;
    use tower::service_fn;

    use super::*;

    const GET: &str = "/tombolo.v1.KvService/Get";
    const WATCH: &str = "/tombolo.v1.WatchService/Watch";
    const LIST_CONFLICTS: &str = "/tombolo.v1.ConflictService/ListConflicts";
    const LIST_AT_RISK: &str = "/tombolo.v1.RegionService/ListAtRisk";
    const HEALTH: &str = "/grpc.health.v1.Health/Check";

    fn for_one_request() -> Arc<Admission> {
        Admission::new(Arc::default(), &Limits { max_in_flight: 1, ..tombolo_settings::defaults() })
    }

    /// Sends a request to a server whose handlers succeed. Returns the reason of a refusal.
    async fn send(admission: &Arc<Admission>, path: &str) -> Option<Reason> {
        let response = start(admission, path).await.unwrap();
        Status::from_header_map(response.headers()).and_then(|status| Reason::of(&status))
    }

    fn start(
        admission: &Arc<Admission>,
        path: &str,
    ) -> impl Future<Output = Result<http::Response<Body>, Infallible>> + use<> {
        let handler = service_fn(async |_: http::Request<Body>| Ok(http::Response::default()));
        let request = http::Request::builder().uri(path).body(Body::empty()).unwrap();
        AdmissionService { admission: Arc::clone(admission), inner: handler }.call(request)
    }

    #[tokio::test]
    async fn a_draining_node_refuses_client_requests_but_not_admin_requests() {
        let admission = for_one_request();
        assert_eq!(send(&admission, LIST_CONFLICTS).await, None);
        admission.start_drain();
        for path in [GET, WATCH, LIST_CONFLICTS] {
            assert_eq!(send(&admission, path).await, Some(Reason::Draining), "{path}");
        }
        for path in [LIST_AT_RISK, HEALTH] {
            assert_eq!(send(&admission, path).await, None, "{path}");
        }
    }

    #[tokio::test]
    async fn a_request_counts_against_the_shared_limit_until_its_response_begins() {
        let admission = for_one_request();
        let watch = start(&admission, WATCH);
        assert_eq!(send(&admission, GET).await, Some(Reason::Overloaded));
        assert_eq!(send(&admission, LIST_AT_RISK).await, None);
        let _open_stream = watch.await;
        assert_eq!(send(&admission, GET).await, None);
    }

    #[test]
    fn an_undecodable_request_is_refused_with_a_reason() {
        let error = pb::GetRequest::decode(&[0xff, 0xff][..]).unwrap_err();
        let response = add_reason(Status::internal(error.to_string()).into_http::<()>());
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(Reason::of(&status), Some(Reason::RequestInvalid));
        let bug = add_reason(Status::internal("a bug").into_http::<()>());
        assert_eq!(Status::from_header_map(bug.headers()).unwrap().code(), Code::Internal);
    }
}
