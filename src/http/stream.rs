//! Streams of messages: one in each line, or as server-sent events.
//!
//! A message is only taken from the service when the connection has room for it, so a slow reader
//! slows the handler down, as over gRPC.

use std::{convert::Infallible, sync::Arc};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures::stream;
use prost_reflect::Value;
use tombolo_json::base64;
use tombolo_memory::{COPIES, Pool, Reply};
use tonic::Status;

use crate::{
    call::{Replies, decode, offload},
    error,
    reply::{EVENTS, Format, LINES, with_type, write_line},
    routes::Route,
};

pub(crate) fn respond(
    route: &'static Route,
    format: Format,
    replies: Replies,
    pool: &Pool,
) -> Response {
    let chunks = stream::unfold(Some((replies, pool.clone())), move |state| async move {
        let (mut replies, pool) = state?;
        let chunk = match replies.next().await.transpose()? {
            Ok(message) => {
                let _memory = pool.charge(COPIES * message.len());
                offload(message.len(), move || encode(route, format, message)).await
            }
            Err(status) => Err(status),
        };
        Some(match chunk {
            Ok(chunk) => (Ok::<_, Infallible>(chunk), Some((replies, pool))),
            Err(status) => (Ok(encode_error(format, &status)), None),
        })
    });
    let body = Reply::new(pool, Body::from_stream(chunks), Some(Arc::new(pool.charge(0))));
    with_type(if format == Format::Events { EVENTS } else { LINES }, Body::new(body))
}

/// Makes an `EventSource` connect again, if that can help. It gives up after any status but 200.
pub(crate) fn retry_event(status: &Status) -> Option<Response> {
    let milliseconds = error::read_retry_seconds(status)?.saturating_mul(1000);
    let mut event = format!("retry: {milliseconds}\n").into_bytes();
    event.extend(encode_error(Format::Events, status));
    Some(with_type(EVENTS, event))
}

fn encode(route: &Route, format: Format, message: Bytes) -> Result<Vec<u8>, Status> {
    let (message, mut chunk) = (decode(route.rpc.output(), message)?, Vec::new());
    if format != Format::Events {
        return write_line(&mut chunk, &message).map(|()| chunk);
    }
    // An event without an id leaves the last one in place.
    let token = message.get_field_by_name("resume_token");
    if let Some(token) = token.as_deref().and_then(Value::as_bytes).filter(|it| !it.is_empty()) {
        chunk.extend(format!("id: {}\n", base64(token)).bytes());
    }
    chunk.extend(b"data: ");
    write_line(&mut chunk, &message)?;
    chunk.push(b'\n');
    Ok(chunk)
}

fn encode_error(format: Format, status: &Status) -> Vec<u8> {
    let json = format!(r#"{{"error":{}}}"#, error::to_json(status));
    match format {
        // An `EventSource` uses the type `error` for problems of the connection.
        Format::Events => format!("event: failure\ndata: {json}\n\n").into(),
        Format::Json | Format::Raw | Format::Lines => (json + "\n").into(),
    }
}
