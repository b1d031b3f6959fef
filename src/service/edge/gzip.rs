//! Decompresses requests that are compressed with gzip. Responses are not compressed.
//!
//! This is a layer, and not an option of each service, because the audit log reads requests and the
//! limits of users count their bytes before a service sees them.
//!
//! Invariant: decompression stops at the largest size that the method may accept.

use std::{
    io::Read as _,
    task::{Context, Poll},
};

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::read::MultiGzDecoder;
use futures::{
    FutureExt as _, StreamExt as _, TryFutureExt as _,
    future::{BoxFuture, Either},
    stream,
};
use http_body::Frame;
use http_body_util::{BodyDataStream, StreamBody};
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderValue, Request, Response},
};
use tower::Service;

use crate::{
    methods::{DEFAULT_REQUEST_BYTES_MAX, IMPORT_BYTES_MAX, Method, Needs},
    reason::Reason,
};

const ENCODING: &str = "grpc-encoding";
/// Before each gRPC message: a flag for compression, and the length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The limit of requests that anyone may send.
const ANONYMOUS_BYTES_MAX: usize = 1 << 10;
/// Longer messages are decompressed on another thread, because they can grow a thousandfold.
const INLINE_BYTES_MAX: usize = 1 << 10;

/// Makes a gRPC server accept compressed requests. Add it before the layers that read requests.
#[derive(Clone)]
pub struct GzipService<S> {
    /// `limits.max_message_bytes`.
    pub message_bytes_max: usize,
    pub inner: S,
}

impl<S> Service<Request<Body>> for GzipService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(encoding) = request.headers().get(ENCODING) else {
            return Either::Left(self.inner.call(request));
        };
        if encoding == "gzip" {
            let bytes_max = match Method::with_path(request.uri().path()) {
                method if Method::needs(method) == Needs::Nothing => ANONYMOUS_BYTES_MAX,
                Some(method) if method.name == "ImportShard" => IMPORT_BYTES_MAX,
                _ => self.message_bytes_max.max(DEFAULT_REQUEST_BYTES_MAX),
            };
            request.headers_mut().remove(ENCODING);
            request = request.map(|body| decompressed(body, bytes_max));
        }
        // The services refuse other encodings, and would name none that is accepted.
        let advertise = |mut response: Response<Body>| {
            let accepted = HeaderValue::from_static("gzip,identity");
            response.headers_mut().insert("grpc-accept-encoding", accepted);
            response
        };
        Either::Right(self.inner.call(request).map_ok(advertise).boxed())
    }
}

/// The same messages without compression.
fn decompressed(body: Body, bytes_max: usize) -> Body {
    let messages = Messages { data: BodyDataStream::new(body), buffer: BytesMut::new(), bytes_max };
    let frames = stream::try_unfold(messages, |mut messages| async move {
        let message = messages.next().await?;
        Ok::<_, Status>(message.map(|message| (Frame::data(message), messages)))
    });
    Body::new(StreamBody::new(frames.fuse()))
}

struct Messages {
    data: BodyDataStream<Body>,
    buffer: BytesMut,
    bytes_max: usize,
}

impl Messages {
    /// Returns the next message with its prefix. A client may compress only some of them.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.fill(PREFIX_BYTES).await? {
            return Ok(None);
        }
        let (length, bytes_max) = ((&self.buffer[1..]).get_u32() as usize, self.bytes_max);
        if bytes_max < length {
            return Err(too_large(bytes_max));
        }
        self.fill(PREFIX_BYTES + length).await?;
        let message = self.buffer.split_to(PREFIX_BYTES + length).freeze();
        if message[0] != 1 {
            return Ok(Some(message));
        }
        let decompress = move || decompress(&message[PREFIX_BYTES..], bytes_max).map(Some);
        if length <= INLINE_BYTES_MAX {
            return decompress();
        }
        let result = tombolo_tasks::try_blocking(decompress).await;
        result.map_err(|panic| Reason::Internal.status(format!("decompressing {panic}"), &[]))?
    }

    /// Reads until the buffer has `count` bytes. Returns false if the request ends between messages.
    async fn fill(&mut self, count: usize) -> Result<bool, Status> {
        while self.buffer.len() < count {
            match self.data.next().await {
                Some(data) => self.buffer.extend_from_slice(&data?),
                None if self.buffer.is_empty() => return Ok(false),
                None => return Err(invalid("it ends within a message")),
            }
        }
        Ok(true)
    }
}

/// Returns the message with a prefix.
fn decompress(compressed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = vec![0; PREFIX_BYTES];
    let read = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message);
    let length = read.map_err(|error| invalid(&error.to_string()))?;
    let prefix = u32::try_from(length).ok().filter(|_| length <= bytes_max);
    let prefix = prefix.ok_or_else(|| too_large(bytes_max))?;
    message[1..PREFIX_BYTES].copy_from_slice(&prefix.to_be_bytes());
    Ok(message.into())
}

fn too_large(bytes_max: usize) -> Status {
    let text = format!("the request has more than {bytes_max} bytes without compression");
    Reason::MessageTooLarge.status(text, &[])
}

fn invalid(problem: &str) -> Status {
    Reason::RequestInvalid.status(format!("cannot decompress the request: {problem}"), &[])
}

#[cfg(test)]
mod tests {
    use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};
    use http_body_util::BodyExt as _;

    use super::*;

    fn message(flag: u8, content: &[u8]) -> Vec<u8> {
        [&[flag][..], &u32::try_from(content.len()).unwrap().to_be_bytes(), content].concat()
    }

    fn compressed(content: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content).unwrap();
        message(1, &encoder.finish().unwrap())
    }

    /// Decompresses a request that arrives in pieces of three bytes.
    async fn receive(request: &[u8]) -> Result<Bytes, Option<Reason>> {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames: Vec<_> = request.chunks(3).map(frame).collect();
        let body = decompressed(Body::new(StreamBody::new(stream::iter(frames))), 4096);
        body.collect().await.map(|it| it.to_bytes()).map_err(|status| Reason::of(&status))
    }

    #[tokio::test]
    async fn a_stream_may_mix_compressed_and_plain_messages() {
        let mut random = vec![0; 2 * INLINE_BYTES_MAX];
        StdRng::seed_from_u64(1).fill_bytes(&mut random);
        let contents = [&[7; 4096][..], b"plain", b"", &random];
        let mut sent = contents.map(compressed);
        sent[1] = message(0, contents[1]);
        let expected = contents.map(|content| message(0, content)).concat();
        assert_eq!(receive(&sent.concat()).await.unwrap(), expected);
    }

    #[tokio::test]
    async fn large_and_damaged_messages_are_refused() {
        let (large, invalid) = (Some(Reason::MessageTooLarge), Some(Reason::RequestInvalid));
        assert_eq!(receive(&compressed(&[0; 4097])).await, Err(large));
        assert_eq!(receive(&[1, 0xff, 0xff, 0xff, 0xff]).await, Err(large));
        assert_eq!(receive(&message(1, b"this is not gzip")).await, Err(invalid));
        assert_eq!(receive(&compressed(b"text")[..12]).await, Err(invalid));
    }
}
