//! Lets unary calls pass through tonic as bytes.
//!
//! tonic is generic in its messages, so each method would get a copy of it, in every crate that calls or serves
//! the method. With bytes, they all share one. That costs a copy of each sent message, so `tests/generated.rs`
//! leaves the services of keys and of Raft as they are.

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::{
    Request, Response, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::BoxFuture,
    server::UnaryService,
};

pub fn encode<M: Message>(message: M) -> Bytes {
    message.encode_to_vec().into()
}

/// Fails with the same status as tonic's own codec.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(undecodable)
}

fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

pub(crate) fn decode_response<M: Message + Default>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

/// Serves one method.
pub(crate) struct Handler(Box<dyn FnMut(Request<Bytes>) -> Result<Reply, Status> + Send>);

type Reply = BoxFuture<Response<Bytes>, Status>;

impl Handler {
    pub(crate) fn new<M: Message + Default, S>(mut method: S) -> Self
    where
        S: UnaryService<M, Response: Message, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let response = method.call(Request::from_parts(metadata, extensions, decode(bytes)?));
            Ok(Box::pin(async { Ok(response.await?.map(encode)) }))
        }))
    }
}

impl UnaryService<Bytes> for Handler {
    type Response = Bytes;
    type Future = Reply;

    fn call(&mut self, request: Request<Bytes>) -> Reply {
        self.0(request).unwrap_or_else(|status| Box::pin(async { Err(status) }))
    }
}

/// Passes encoded messages unchanged.
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
