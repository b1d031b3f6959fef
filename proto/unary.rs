//! Lets unary calls pass through tonic without the types of their messages.
//!
//! tonic is generic in them, so each method would get a copy of it, in every crate that calls or serves the
//! method. Sharing one costs a few small allocations for each call, so `tests/generated.rs` leaves the services of
//! keys and of Raft as they are.

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::{
    Request, Response, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::BoxFuture,
    server::UnaryService,
};

/// A message to send. It encodes itself into tonic's buffer, so its bytes are copied only once.
pub struct Outgoing(Box<dyn Fn(&mut EncodeBuf<'_>) + Send + Sync>);

impl Outgoing {
    pub fn new(message: impl Message + 'static) -> Self {
        Self(Box::new(move |buffer| message.encode(buffer).expect("the buffer grows")))
    }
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

type Reply = BoxFuture<Response<Outgoing>, Status>;

impl Handler {
    pub(crate) fn new<M: Message + Default, S>(mut method: S) -> Self
    where
        S: UnaryService<M, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let response = method.call(Request::from_parts(metadata, extensions, decode(bytes)?));
            Ok(Box::pin(async { Ok(response.await?.map(Outgoing::new)) }))
        }))
    }
}

impl UnaryService<Bytes> for Handler {
    type Response = Outgoing;
    type Future = Reply;

    fn call(&mut self, request: Request<Bytes>) -> Reply {
        self.0(request).unwrap_or_else(|status| Box::pin(async { Err(status) }))
    }
}

/// Leaves received messages encoded.
pub struct UntypedCodec;

impl Codec for UntypedCodec {
    type Encode = Outgoing;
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

impl Encoder for UntypedCodec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, message: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0(buffer);
        Ok(())
    }
}

impl Decoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
