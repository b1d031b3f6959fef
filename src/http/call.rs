//! Calls the gRPC service in this process.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::Request,
    http::{self, HeaderName, HeaderValue, Method, header::AUTHORIZATION},
};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{TryFutureExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;
use prost_reflect::DynamicMessage;
use tokio::sync::Semaphore;
use tombolo_memory::Reservation;
use tombolo_net::Caller;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use crate::{Grpc, error::Refusal, routes::Route};

/// The headers that the service gets. It would believe others if a node's certificate came with them.
static PASSED_HEADERS: [HeaderName; 3] =
    [AUTHORIZATION, HeaderName::from_static("traceparent"), HeaderName::from_static("tracestate")];
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// A call is dropped this long after its deadline. Most handlers end by themselves, with an error that
/// says more.
const HANDLER_TIME: Duration = Duration::from_secs(1);
/// Before each gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// Longer messages are converted on another thread.
const INLINE_BYTES_MAX: usize = 128 << 10;
/// Conversions of longer messages that run at once. Each may take many times its message's memory.
const CONVERSIONS_MAX: usize = 4;
static CONVERSIONS: Semaphore = Semaphore::const_new(CONVERSIONS_MAX);

/// The call for a request, without its message.
pub(crate) fn head(
    route: &Route,
    request: &Request,
    timeout: Option<Duration>,
) -> http::Request<()> {
    let mut call = http::Request::new(());
    *call.method_mut() = Method::POST;
    *call.uri_mut() = route.uri.clone();
    if let Some(caller) = request.extensions().get::<Caller>() {
        call.extensions_mut().insert(caller.clone());
    }
    for name in &PASSED_HEADERS {
        if let Some(value) = request.headers().get(name) {
            call.headers_mut().insert(name, value.clone());
        }
    }
    if let Some(Ok(value)) = timeout.map(|it| HeaderValue::try_from(format!("{}m", it.as_millis())))
    {
        call.headers_mut().insert(GRPC_TIMEOUT, value);
    }
    call
}

/// A message with its prefix.
pub(crate) fn frame(message: &DynamicMessage) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut frame);
    frame.into()
}

/// Starts a call. `message` only runs if the service reads the request; its error becomes that of the
/// call.
pub(crate) async fn start(
    grpc: Grpc,
    head: http::Request<()>,
    message: impl Future<Output = Result<Bytes, Status>> + Send + 'static,
    timeout: Option<Duration>,
) -> Result<Replies, Status> {
    let body = Body::new(StreamBody::new(stream::once(message.map_ok(Frame::data))));
    let call = grpc.oneshot(head.map(|()| body));
    let Ok(mut response) = match timeout {
        Some(timeout) => {
            tokio::time::timeout(timeout + HANDLER_TIME, call).await.map_err(|_| {
                Refusal::Deadline.status("the request did not finish within its timeout")
            })?
        }
        None => call.await,
    };
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(status),
        Some(_) | None => Ok(Replies {
            _memory: response.extensions_mut().remove(),
            body: response.into_body(),
            buffer: Bytes::new(),
        }),
    }
}

/// The messages of a response.
pub(crate) struct Replies {
    body: Body,
    buffer: Bytes,
    /// What the handler has reserved for them.
    _memory: Option<Arc<Reservation>>,
}

impl Replies {
    /// The next message, not yet decoded. `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let end = self.wait_for_message().await?;
        Ok(end.map(|end| self.buffer.split_to(end).split_off(PREFIX_BYTES)))
    }

    /// Waits until the buffer has a whole message, and returns where it ends.
    pub(crate) async fn wait_for_message(&mut self) -> Result<Option<usize>, Status> {
        loop {
            if let Some(mut length) = self.buffer.get(1..PREFIX_BYTES) {
                let end = PREFIX_BYTES + length.get_u32() as usize;
                if end <= self.buffer.len() {
                    return Ok(Some(end));
                }
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            match frame?.into_data() {
                Ok(data) if self.buffer.is_empty() => self.buffer = data,
                Ok(data) => self.buffer = [&self.buffer[..], &data].concat().into(),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    return status.filter(|it| it.code() != Code::Ok).map_or(Ok(None), Err);
                }
            }
        }
    }
}

/// Runs a conversion of this many bytes, without keeping other requests waiting for long.
pub(crate) async fn offload<T: Send + 'static>(
    bytes: usize,
    convert: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if bytes <= INLINE_BYTES_MAX {
        return convert();
    }
    let permit = CONVERSIONS.acquire().await;
    // The thread holds the permit, because it goes on if the caller leaves.
    let result = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        convert()
    })
    .await;
    result.map_err(|_| Status::unavailable("the node is stopping"))?
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_large_conversions_wait_for_each_other() {
        let all = u32::try_from(CONVERSIONS_MAX).unwrap();
        let running = CONVERSIONS.acquire_many(all).await.unwrap();
        offload(INLINE_BYTES_MAX, || Ok(())).await.unwrap();
        let mut large = Box::pin(offload(usize::MAX, || Ok(CONVERSIONS.available_permits())));
        assert!((&mut large).now_or_never().is_none());
        drop(running);
        assert_eq!(large.await.unwrap(), CONVERSIONS_MAX - 1);
    }
}
