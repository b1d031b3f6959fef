//! Serves the connections of the HTTP port.
//!
//! Invariants:
//! * Every request has the [`Caller`] of its connection in its extensions, as on the gRPC ports.
//! * A connection does not count as idle while its caller waits for this node: for a response, or for
//!   the next part of a stream.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::{Body, Bytes},
    extract::Request,
    http::{HeaderValue, header::CONNECTION},
    response::Response,
    serve::IncomingStream,
};
use futures::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use tokio_util::sync::CancellationToken;
use tombolo_net::{Activity, Busy, Caller, Connection, Listener};
use tower::Service;

/// Serves `service` until `shutdown` fires. Open requests then have `drain_timeout` to finish. Returns
/// when all connections have ended.
///
/// # Errors
/// If the listener fails permanently.
pub async fn serve<S>(
    listener: Listener,
    service: S,
    shutdown: CancellationToken,
    drain_timeout: Duration,
) -> io::Result<()>
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let cut = CancellationToken::new();
    let listener = HttpListener { listener: listener.cut_by(cut.clone()) };
    // Also cuts the connections if this future is dropped.
    let cut = cut.drop_guard();
    let stop = shutdown.clone().cancelled_owned();
    let mut server =
        pin!(axum::serve(listener, Port(service)).with_graceful_shutdown(stop).into_future());
    tokio::select! {
        result = &mut server => return result,
        () = async {
            shutdown.cancelled().await;
            tokio::time::sleep(drain_timeout).await;
        } => {}
    }
    tracing::warn!(
        target: "tombolo_service::http",
        "HTTP requests were still open when the server stopped"
    );
    drop(cut);
    server.await
}

/// Adapts a listener to axum.
struct HttpListener {
    listener: Listener,
}

impl axum::serve::Listener for HttpListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let connection = self.listener.accept().await;
        let address = connection.caller().address;
        (connection, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Makes the service of each connection.
struct Port<S>(S);

impl<S: Clone> Service<IncomingStream<'_, HttpListener>> for Port<S> {
    type Response = OnConnection<S>;
    type Error = Infallible;
    type Future = Ready<Result<OnConnection<S>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, stream: IncomingStream<'_, HttpListener>) -> Self::Future {
        let connection = stream.io();
        let (caller, activity) = (connection.caller().clone(), connection.activity());
        ready(Ok(OnConnection { inner: self.0.clone(), caller, activity }))
    }
}

#[derive(Clone)]
struct OnConnection<S> {
    inner: S,
    caller: Caller,
    activity: Activity,
}

impl<S> Service<Request> for OnConnection<S>
where
    S: Service<Request, Response = Response, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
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
