//! Finds out whether a server answers, without asking it to do anything.

use std::time::Duration;

use tonic::{body::Body, codegen::http, transport::Channel};
use tower::ServiceExt as _;

/// Needs no credentials, is admitted under any load, and is not counted as a request.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// A gRPC frame with an empty message.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// The outcome of a [`ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ping {
    /// The server has replied, possibly with an error.
    Answered,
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
        .body(Body::new(EMPTY_MESSAGE.to_owned()));
    let Ok(request) = request else { return Ping::Failed };
    match tokio::time::timeout(timeout, channel.oneshot(request)).await {
        Ok(Ok(_)) => Ping::Answered,
        Ok(Err(_)) => Ping::Failed,
        Err(_) => Ping::Silent,
    }
}
