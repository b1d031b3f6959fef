//! The outermost layer of the service for clients. A call that it refuses passes no other layer, because an overloaded node
//! refuses more calls than it executes.

use std::{
    sync::{Arc, LazyLock},
    task::{Context, Poll},
    time::Duration,
};

use futures::future::{BoxFuture, Either};
use tokio::time::Instant;
use tonic::{
    body::Body,
    codegen::http::{HeaderMap, HeaderValue, Request, Response},
};
use tower::Service;

use super::Entry;
use crate::{
    admission::{Admission, BACKLOG_REFUSAL},
    advice::{Failed, advised},
    forward::is_forwarded,
    gateway::{GRPC_TIMEOUT, parse_timeout},
    methods::{Class, MULTIPLEX, Method},
    trace::may_be_node,
};

/// In the extensions of a request: how long it was in the backlog.
#[derive(Clone, Copy)]
pub(crate) struct Waited(pub(crate) Duration);

/// A gRPC service behind the backlog of [`Admission`].
#[derive(Clone)]
pub struct BacklogService<S> {
    admission: Arc<Admission>,
    /// A call that waits shares it, so that only a call that starts pays for a copy.
    inner: Arc<S>,
    ready: S,
}

impl<S: Clone> BacklogService<S> {
    /// `inner` must always be ready.
    pub fn new(admission: Arc<Admission>, inner: S) -> Self {
        Self { admission, ready: inner.clone(), inner: Arc::new(inner) }
    }
}

impl<S> Service<Request<Body>> for BacklogService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = Method::with_path(request.uri().path());
        let may_wait = |method: &&Method| {
            matches!(method.class, Class::Read | Class::Write) && method.path != MULTIPLEX
        };
        let is_forwarded = is_forwarded(request.headers()) && may_be_node(request.extensions());
        if is_forwarded && let Some(connection) = request.extensions().get::<tombolo_net::Caller>()
        {
            connection.read_without_pauses();
        }
        let Some(method) = method.filter(may_wait) else {
            return Either::Left(self.ready.call(request));
        };
        let timeout = || self.admission.timeout(stated_timeout(request.headers()));
        let entry = self.admission.backlog().enter(timeout, is_forwarded);
        if matches!(entry, Entry::Start) {
            return Either::Left(self.ready.call(request));
        }
        let (admission, inner) = (Arc::clone(&self.admission), Arc::clone(&self.inner));
        let arrived = Instant::now();
        Either::Right(Box::pin(async move {
            if !admission.await_start(entry).await {
                admission.count_refusal(method, is_forwarded, arrived.elapsed());
                return Ok(refusal());
            }
            let waited = arrived.elapsed();
            let left = admission.timeout(stated_timeout(request.headers())).saturating_sub(waited);
            let left = HeaderValue::try_from(format!("{}m", left.as_millis()));
            request.headers_mut().extend(left.ok().map(|left| (GRPC_TIMEOUT, left)));
            request.extensions_mut().insert(Waited(waited));
            let response = S::clone(&inner).call(request);
            // On the heap, so that the future of a call that waits stays small.
            Box::pin(response).await
        }))
    }
}

fn stated_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(GRPC_TIMEOUT)?.to_str().ok()?)
}

/// The advice is the same for reads and writes.
fn refusal() -> Response<Body> {
    static HEADERS: LazyLock<HeaderMap> = LazyLock::new(|| {
        advised(&BACKLOG_REFUSAL, Failed::Write).into_http::<()>().into_parts().0.headers
    });
    let mut response = Response::default();
    *response.headers_mut() = HEADERS.clone();
    response
}
