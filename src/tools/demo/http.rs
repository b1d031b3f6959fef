//! HTTP requests to a server, each on a connection of its own.

use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
pub use hyper::{Request, Response};
use hyper::{client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use tombolo_client::ChannelSecurity;

const BODY_BYTES_MAX: usize = 16 << 20;

/// Sends a `GET`. The caller limits the time.
///
/// # Errors
/// See [`send`].
pub async fn get(
    address: &str,
    security: &ChannelSecurity,
    path: &str,
) -> io::Result<Response<String>> {
    send(address, security, Request::get(path).body(String::new()).map_err(io::Error::other)?).await
}

/// Sends a request, and reads the whole response. The caller limits the time.
///
/// # Errors
/// If the connection fails, the response is not HTTP, or its body exceeds 16 MiB.
pub async fn send(
    address: &str,
    security: &ChannelSecurity,
    mut request: Request<String>,
) -> io::Result<Response<String>> {
    request.headers_mut().insert(HOST, address.parse().map_err(io::Error::other)?);
    let stream = TokioIo::new(security.connect_http(address).await?);
    let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
    // Dropping `sender` ends the connection.
    let exchange = async move {
        let request = request.map(|body| Full::new(Bytes::from(body)));
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await?.to_bytes();
        Ok(Response::from_parts(head, String::from_utf8_lossy(&body).into_owned()))
    };
    // The errors of the connection also fail the exchange.
    let (response, _) = tokio::join!(exchange, connection);
    response.map_err(io::Error::other::<Box<dyn std::error::Error + Send + Sync>>)
}
