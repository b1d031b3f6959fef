//! Finds out whether a server answers, without asking it to do anything.

use std::time::Duration;

use tonic::{Code, Status, body::Body, codegen::http, transport::Channel};
use tower::ServiceExt as _;

/// Needs no credentials, is admitted under any load, and is not counted as a request.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// A gRPC frame with an empty message.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// The header of a ping. A server refuses it on a connection that serves only probes.
pub const PING_HEADER: &str = "tombolo-ping";

/// The outcome of a [`ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ping {
    /// The server has replied, possibly with an error.
    Answered,
    /// The server has no room for this connection, and would close it at the next call.
    Full,
    /// The connection failed.
    Failed,
    /// Nothing happened in time: the server may be stopped, or packets may be dropped.
    Silent,
}

/// Sends a health check over a channel, and waits at most `timeout` for any reply.
pub async fn ping(channel: Channel, timeout: Duration) -> Ping {
    let request = http::Request::post(HEALTH_CHECK)
        .version(http::Version::HTTP_2)
        .header(http::header::CONTENT_TYPE, "application/grpc")
        .header(http::header::TE, "trailers")
        .header(PING_HEADER, "1")
        .body(Body::new(EMPTY_MESSAGE.to_owned()));
    let Ok(request) = request else { return Ping::Failed };
    match tokio::time::timeout(timeout, channel.oneshot(request)).await {
        Ok(Ok(response)) => match Status::from_header_map(response.headers()) {
            Some(status) if status.code() == Code::ResourceExhausted => Ping::Full,
            Some(_) | None => Ping::Answered,
        },
        Ok(Err(_)) => Ping::Failed,
        Err(_) => Ping::Silent,
    }
}
