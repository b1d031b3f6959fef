//! The HTTP/JSON API and the console.
//!
//! A request is matched against the table of routes, and becomes a call of the node's gRPC service
//! for clients, in the same process. `docs/reference/http.md` is the contract.
//!
//! Invariants:
//! * This crate decides nothing about callers. The service checks access, admits, audits and forwards,
//!   and gets the connection and the `Authorization` header for that.
//! * A request is read and decoded only when the service asks for its message, which is after access
//!   control and admission.
//! * Of the request's headers, the service sees only those in `call`, and the conditions of a write.
//! * A reply has users' text only in JSON or as `application/octet-stream`, and never in a header.
//!
//! Not here: the JSON form of messages (`tombolo-json`), and the port with its probes
//! (`tombolo-service`).

mod body;
mod call;
mod config;
mod error;
mod events;
mod files;
mod guard;
mod openapi;
mod reply;
mod request;
mod request_id;
mod routes;
mod stream;
mod table;
mod write_headers;

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{
    Router,
    body::{Body, HttpBody as _},
    extract::Request,
    http::{self, HeaderValue, Method, header},
    response::{IntoResponse as _, Response},
};
use futures::{
    TryFutureExt as _,
    future::{BoxFuture, Either, ok},
};
use tombolo_memory::Pools;
use tonic::{Status, body::Body as GrpcBody};
use tower::{Service, util::BoxCloneSyncService};

pub use config::{ApiConfig, Mode};
pub use openapi::document as openapi_document;

use crate::{
    error::{Refusal, WriteAttempt},
    request::{Input, Options},
    request_id::RequestIds,
    routes::{Match, Route},
};

type Grpc = BoxCloneSyncService<http::Request<GrpcBody>, http::Response<GrpcBody>, Infallible>;

/// What the API needs to know about its node.
#[derive(Clone)]
pub struct Settings {
    pub mode: Mode,
    /// The names that `Host` may have, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// The size of the largest request message that the service accepts.
    pub message_bytes_max: usize,
    pub memory: Pools,
    /// Returns the code of the release level that all regions have.
    pub written_level: Arc<dyn Fn() -> u32 + Send + Sync>,
}

/// The service of the HTTP port. It expects the [`tombolo_net::Caller`] of the connection in the
/// extensions of each request. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    shared: Arc<Shared>,
    others: Router,
}

struct Shared {
    settings: Settings,
    grpc: Grpc,
    request_ids: RequestIds,
}

impl Api {
    /// `grpc` is the service for clients with all its layers. `others` gets the requests that are
    /// neither for the API nor for the console.
    pub fn new<S>(settings: Settings, grpc: S, others: Router) -> Self
    where
        S: Service<
                http::Request<GrpcBody>,
                Response = http::Response<GrpcBody>,
                Error = Infallible,
            >,
        S: Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        let (grpc, request_ids) = (Grpc::new(grpc), RequestIds::new());
        Self { shared: Arc::new(Shared { settings, grpc, request_ids }), others }
    }

    fn serves(&self, request: &Request) -> bool {
        match request.uri().path() {
            // Programs get the list of paths.
            "/" => {
                self.shared.settings.mode != Mode::Off
                    && reply::accepts(request.headers(), "text/html")
            }
            "/console" => true,
            path => path.starts_with("/v1/") || path.starts_with(files::CONSOLE),
        }
    }
}

impl Service<Request> for Api {
    type Response = Response;
    type Error = Infallible;
    type Future = Either<
        BoxFuture<'static, Result<Response, Infallible>>,
        <Router as Service<Request>>::Future,
    >;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        if !self.serves(&request) {
            return match guard::check_other(&self.shared.settings, &request) {
                Ok(()) => Either::Right(self.others.call(request)),
                // Load balancers send any `Host`, or none, and need only the status.
                Err(_) if request.uri().path() == "/readyz" => {
                    Either::Left(Box::pin(self.others.call(request).map_ok(without_reasons)))
                }
                Err(refusal) => Either::Left(Box::pin(ok(error::response(&refusal, None)))),
            };
        }
        let (shared, is_head) = (Arc::clone(&self.shared), request.method() == Method::HEAD);
        Either::Left(Box::pin(async move {
            let mut response = shared.respond(request).await;
            guard::protect(response.headers_mut());
            Ok(if is_head { without_body(response) } else { response })
        }))
    }
}

impl Shared {
    async fn respond(self: Arc<Self>, request: Request) -> Response {
        let wants_events = request.uri().path().starts_with("/v1/watch/")
            && request::wants_events(&request).unwrap_or(false);
        let last_id_line = wants_events.then(|| events::last_id_line(request.headers()));
        let fail = |status: &Status, attempt: Option<&WriteAttempt>| {
            let retry = last_id_line.as_ref().and_then(|line| events::retry(status, line));
            retry.unwrap_or_else(|| error::response(status, attempt))
        };
        if let Err(refusal) = guard::check_request(&self.settings, &request) {
            return fail(&refusal, None);
        }
        let path = request.uri().path();
        if !path.starts_with("/v1/") || path == files::OPENAPI {
            return files::respond(&request);
        }
        let route = match routes::find(request.method(), path) {
            Match::Route(route) => route,
            Match::OtherMethods(methods) => return error::method_not_allowed(&methods),
            Match::Nothing => {
                let text = format!("there is no such route; {} has all", files::OPENAPI);
                return error::response(&Refusal::RouteNotFound.status(text), None);
            }
        };
        let attempt = (!route.is_read).then(WriteAttempt::default);
        let result = self.call(route, request, attempt.clone()).await;
        result.unwrap_or_else(|status| fail(&status, attempt.as_ref()))
    }

    async fn call(
        self: Arc<Self>,
        route: &'static Route,
        request: Request,
        attempt: Option<WriteAttempt>,
    ) -> Result<Response, Status> {
        guard::check_route(&self.settings, route, &request)?;
        let options = Options::of(route, &request)?;
        let (grpc, mut call) = (self.grpc.clone(), call::head(route, &request, options.timeout));
        if let Some(conditions) =
            write_headers::read(route, request.headers()).map_err(error::invalid)?
        {
            call.extensions_mut().insert(conditions);
        }
        let (parts, body) = request.into_parts();
        let (uri, headers) = (parts.uri, parts.headers);
        let pool = self.settings.memory.replies.clone();
        let input = Input { shared: self, route, uri, headers, format: options.format, attempt };
        let replies = call::start(grpc, call, input.into_message(body), options.timeout).await?;
        reply::respond(route, options, replies, &pool).await
    }
}

/// A response of `/readyz` that says only whether the node is ready.
fn without_reasons(response: Response) -> Response {
    let status = response.status();
    (status, if status.is_success() { "ready\n" } else { "not ready\n" }).into_response()
}

/// The response to `HEAD`, from that to `GET`.
fn without_body(mut response: Response) -> Response {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    response.map(|_| Body::empty())
}
