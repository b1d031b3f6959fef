//! Streams of responses, whose messages count until the client has taken them.
//!
//! They are encoded here, because tonic keeps the buffer of a stream's largest message until the stream
//! ends: one large value would cost that much for each watcher.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use futures::{Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message;
use tombolo_memory::Pools;
use tonic::{Response, Status, body::Body, codegen::http};

use crate::{gzip::PREFIX_BYTES, streams::trailers_of};

/// What tonic gets instead of the messages.
pub type Placeholder<T> = stream::Empty<Result<T, Status>>;

#[derive(Clone)]
struct Encoded(Arc<Mutex<Body>>);

/// A response with these messages, once it has passed [`with_stream`]. The pool can end it; see
/// [`tombolo_memory::Reply::new`].
pub fn reserved_stream<T: Message + 'static>(
    pools: &Pools,
    messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Response<Placeholder<T>> {
    let frames = stream::unfold(Some(messages.boxed()), |messages| async move {
        let mut messages = messages?;
        Some(match messages.next().await.unwrap_or_else(|| Err(Status::ok(""))) {
            Ok(message) => (Frame::data(encode(&message)), Some(messages)),
            Err(end) => (Frame::trailers(trailers_of(&end)), None),
        })
    });
    let body = Body::new(StreamBody::new(frames.map(Ok::<_, Status>).fuse()));
    let mut response = Response::new(stream::empty());
    response.extensions_mut().insert(Encoded(Arc::new(Mutex::new(body))));
    response.extensions_mut().insert(Arc::new(pools.replies.charge(0)));
    response
}

/// Replaces a [`Placeholder`] with its messages.
pub fn with_stream(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(Encoded(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut *body.lock());
    }
    response
}

fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut frame);
    frame.into()
}
