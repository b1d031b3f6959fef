//! Serves the connections of the HTTP port.
//!
//! Invariants:
//! * Every request has the [`Caller`] of its connection in its extensions, as on the gRPC ports.
//! * A connection does not count as idle while its caller waits for this node: for a response, or for
//!   the next part of a stream.

use std::{
    convert::Infallible,
    error::Error,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::{Body, Bytes},
    extract::Request,
    http::{HeaderValue, header::CONNECTION},
    response::Response,
};
use futures::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use tokio_util::sync::CancellationToken;
use tombolo_net::{Activity, Busy, Caller, Connection, Listener};
use tombolo_tasks::Tasks;
use tower::Service;

/// Serves `service` until `shutdown` fires. Open requests then have `drain_timeout` to finish. Returns
/// when all connections have ended.
///
/// `axum::serve` would close an HTTP/2 connection after 20 cancelled requests.
pub async fn serve<S>(
    listener: Listener,
    service: S,
    shutdown: CancellationToken,
    drain_timeout: Duration,
) -> Result<(), Infallible>
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let cut = CancellationToken::new();
    let mut listener = listener.cut_by(cut.clone());
    // Also cuts the connections if this future is dropped.
    let cut = cut.drop_guard();
    let connections = Tasks::default();
    while let Some(connection) = shutdown.run_until_cancelled(listener.accept()).await {
        let served = serve_connection(connection, service.clone(), shutdown.child_token());
        connections.spawn_for_request("HTTP connection", served);
    }
    drop(listener);
    if tokio::time::timeout(drain_timeout, connections.wait()).await.is_err() {
        tombolo_log::warn!("HTTP requests were still open when the server stopped");
    }
    drop(cut);
    connections.wait().await;
    Ok(())
}

/// Serves requests until the connection ends. After `shutdown`, it finishes those that are open.
async fn serve_connection<S>(connection: Connection, inner: S, shutdown: CancellationToken)
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let (caller, activity) = (connection.caller().clone(), connection.activity());
    let service = TowerToHyperService::new(OnConnection { inner, caller, activity });
    let server = tombolo_net::http_server();
    let mut served = pin!(server.serve_connection(TokioIo::new(connection), service));
    // Its errors are the caller's, who has left or does not speak HTTP.
    if shutdown.run_until_cancelled(served.as_mut()).await.is_none() {
        served.as_mut().graceful_shutdown();
        served.await.ok();
    }
}

#[derive(Clone)]
struct OnConnection<S> {
    inner: S,
    caller: Caller,
    activity: Activity,
}

impl<S, B> Service<Request<B>> for OnConnection<S>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Error + Send + Sync + 'static,
    S: Service<Request, Response = Response, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let mut request = request.map(Body::new);
        let (is_spare, activity) = (self.caller.spare().is_some(), self.activity.clone());
        request.extensions_mut().insert(self.caller.clone());
        let (busy, response) = (activity.busy(), self.inner.call(request));
        Box::pin(async move {
            let _busy = busy;
            let mut response = response.await?;
            // A connection beyond the limit would otherwise end during a later request.
            if is_spare {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            if response.body().size_hint().exact().is_none() {
                response = response.map(|body| Body::new(Stream { body, activity, busy: None }));
            }
            Ok(response)
        })
    }
}

/// A body that keeps its connection open while it has nothing to send.
struct Stream {
    body: Body,
    activity: Activity,
    busy: Option<Busy>,
}

impl HttpBody for Stream {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.busy = frame.is_pending().then(|| self.activity.busy());
        frame
    }
}
