//! Streams of messages: one in each line, or as server-sent events.
//!
//! A message is only taken from the service when the connection has room for it, so a slow reader
//! slows the handler down, as over gRPC.

use std::{convert::Infallible, sync::Arc};

use axum::{
    body::Body,
    http::{HeaderName, HeaderValue, header::CACHE_CONTROL},
    response::Response,
};
use futures::{Stream, StreamExt as _, stream};
use tombolo_json::bytes_in;
use tombolo_memory::{COPIES, Pool, Reply};
use tonic::Status;

use crate::{
    call::{Replies, offload},
    error::{self, WriteAttempt},
    events,
    reply::{EVENTS, Format, LINES, with_type, write_line},
    request::Options,
    routes::{Route, Shape},
};

/// With `no`, nginx passes each part on at once instead of filling its buffer.
const BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

pub(crate) fn respond(
    route: &'static Route,
    Options { format, last_id_line, marks_end, .. }: Options,
    replies: Replies,
    pool: &Pool,
) -> Response {
    let chunks = stream::unfold(Some((replies, pool.clone())), move |state| async move {
        let (mut replies, pool) = state?;
        let chunk = match replies.next().await {
            Ok(None) => return marks_end.then(|| (end_mark(format), None)),
            Ok(Some(message)) => {
                let _memory = pool.charge(COPIES * message.len());
                offload(message.len(), move || encode(route, format, &message)).await
            }
            Err(status) => Err(status),
        };
        Some(match chunk {
            Ok(chunk) => (chunk, Some((replies, pool))),
            Err(status) => {
                let write = if format == Format::Events { events::failure } else { error::to_line };
                let attempt = (!route.is_read).then(WriteAttempt::default);
                (write(&status, attempt.as_ref()).into(), None)
            }
        })
    });
    let (kind, chunks) = match format == Format::Events {
        true => (EVENTS, with_comments(with_first_id(chunks, last_id_line)).boxed()),
        false => (LINES, chunks.boxed()),
    };
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    let body = Reply::new(pool, body, Some(Arc::new(pool.charge(0))));
    let mut response = with_type(kind, Body::new(body));
    // A proxy that compresses would hold messages back, too.
    for (name, value) in [(BUFFERING, "no"), (CACHE_CONTROL, "no-store, no-transform")] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn end_mark(format: Format) -> Vec<u8> {
    let line = "{\"end\":true}\n";
    if format == Format::Events { format!("data: {line}\n").into() } else { line.into() }
}

/// Gives the first event this id, unless it has one.
fn with_first_id(
    chunks: impl Stream<Item = Vec<u8>>,
    id_line: String,
) -> impl Stream<Item = Vec<u8>> {
    let mut id_line = Some(id_line);
    chunks.map(move |chunk| match id_line.take() {
        Some(line) if !chunk.starts_with(b"id:") => [line.into_bytes(), chunk].concat(),
        Some(_) | None => chunk,
    })
}

/// Fills the pauses between events.
fn with_comments(chunks: impl Stream<Item = Vec<u8>>) -> impl Stream<Item = Vec<u8>> {
    stream::unfold(Box::pin(chunks), |mut chunks| async move {
        // Safe to drop: the stream keeps its progress.
        let next = tokio::time::timeout(events::SILENCE_MAX, chunks.next()).await;
        Some((next.unwrap_or_else(|_| Some(events::COMMENT.to_vec()))?, chunks))
    })
}

fn encode(route: &Route, format: Format, message: &[u8]) -> Result<Vec<u8>, Status> {
    let descriptor = route.rpc.output();
    let mut chunk = Vec::with_capacity(message.len());
    if format != Format::Events {
        return write_line(&mut chunk, &descriptor, message).map(|()| chunk);
    }
    let field =
        descriptor.get_field_by_name("resume_token").filter(|_| route.shape == Shape::Watch);
    if let Some(field) = field {
        let token = bytes_in(message, field.number()).unwrap_or_default();
        chunk.extend(events::id_line(token).bytes());
    }
    chunk.extend(b"data: ");
    write_line(&mut chunk, &descriptor, message)?;
    chunk.push(b'\n');
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_have_comments_and_the_first_event_has_an_id() {
        let chunks = stream::iter([14, 31]).then(|seconds| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            format!("data: {seconds}\n\n").into_bytes()
        });
        let sent = with_comments(with_first_id(chunks, events::id_line(b"abc"))).concat().await;
        assert_eq!(sent, b"id: YWJj\ndata: 14\n\n: keep-alive\n: keep-alive\ndata: 31\n\n");
    }
}
