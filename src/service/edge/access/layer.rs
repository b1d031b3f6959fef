//! The layer that refuses a request before its body is read, and guards streams.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::{BoxFuture, Either, FutureExt as _, TryFutureExt as _, ready};
use tombolo_net::{Caller as Connection, PING_HEADER};
use tonic::{
    Status,
    body::Body,
    codegen::http::{Extensions, HeaderMap, Request, Response},
};
use tower::{Layer, Service};

use super::{Access, Caller};
use crate::{
    audit::{Auditor, Origin},
    methods::{Method, Needs, is_stream},
    reason::Reason,
    streams::Permission,
};

/// Adds [`Access`] to a gRPC server, before its audit log and admission control.
#[derive(Clone)]
pub struct AccessLayer {
    pub access: Arc<Access>,
    pub auditor: Arc<Auditor>,
    /// Each call clones the layer, and cloning the tasks themselves would take a lock.
    pub tasks: Arc<tombolo_tasks::Tasks>,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> AccessService<S> {
        AccessService { layer: self.clone(), inner }
    }
}

/// A gRPC service behind [`Access`].
#[derive(Clone)]
pub struct AccessService<S> {
    layer: AccessLayer,
    inner: S,
}

impl<S> Service<Request<Body>> for AccessService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let AccessLayer { access, auditor, .. } = &self.layer;
        let (mut parts, body) = request.into_parts();
        let method = Method::with_path(parts.uri.path());
        let (name, needs) = (method.map_or("other", |method| method.name), Method::needs(method));
        let admitted = check_connection(needs, &parts.headers, &parts.extensions)
            .and_then(|()| access.admit(needs, &parts.headers, &mut parts.extensions));
        if let Err(refusal) = admitted {
            auditor.record_refusal(name, &Origin::of(&parts.extensions), &refusal);
            return Either::Right(ready(Ok(refusal.into_http())).boxed());
        }
        if let Some(check) = access.pending_check(&parts.extensions) {
            // The service that is ready takes the request.
            let mut service = std::mem::replace(self, self.clone());
            let request = Request::from_parts(parts, body);
            return Either::Right(check.then(move |()| service.call(request)).boxed());
        }
        let caller = parts.extensions.get::<Caller>().filter(|_| is_stream(parts.uri.path()));
        let Some(caller) = caller.and_then(Caller::for_stream) else {
            return Either::Left(self.inner.call(Request::from_parts(parts, body)));
        };
        parts.extensions.insert(caller.clone());
        let (layer, origin) = (self.layer.clone(), Origin::of(&parts.extensions));
        let permission = Arc::new(Permission { layer, caller, needs, method: name, origin });
        let response = self.inner.call(Request::from_parts(parts, permission.guard_requests(body)));
        Either::Right(response.map_ok(|response| permission.guard_responses(response)).boxed())
    }
}

/// Closes a connection beyond `limits.max_connections`, unless the request is a health check. A
/// client that only got the status would keep sending its requests to this node.
///
/// A ping gets the refusal itself, so that its sender keeps a call that has only one attempt.
fn check_connection(
    needs: Needs,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<(), Status> {
    let Some(end) = extensions.get::<Connection>().and_then(Connection::spare) else {
        return Ok(());
    };
    if needs != Needs::Nothing {
        end.cancel();
    } else if !headers.contains_key(PING_HEADER) {
        return Ok(());
    }
    Err(Reason::Overloaded.status("there are too many connections (limits.max_connections)", &[]))
}
