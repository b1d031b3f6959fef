//! Requests to other nodes of this region: their connections, and one call.
//!
//! Not here: the stream that small writes share (`forward_many`); finding the leader, and retries (`hosts`); calls to all nodes (`every_node`); which requests are
//! forwarded (`methods`).

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tombolo_core::ShardId;
use tombolo_net::{ChannelConfig, ChannelSecurity, Channels, Ping, ping};
use tombolo_proto::unary::{Outgoing, UntypedCodec, decode};
use tombolo_shard::Shard;
use tombolo_trace::Stage;
use tonic::{
    Request, Status,
    body::Body,
    client::Grpc,
    codegen::http::{HeaderMap, Response, uri::PathAndQuery},
    metadata::MetadataMap,
    transport::Channel,
};
use tower::ServiceExt as _;

use crate::{
    ask_many::QuestionStreams,
    forward_many::{SharedWrite, WriteStreams},
    gateway::{CallOptions, RetrySafety, with_metadata},
    gzip::PREFIX_BYTES,
    memory::ReadMemory,
    methods::{Audit, ForwardedRequest, Leader, Method},
    parts::check_data,
    reason::Reason,
    routing::Routing,
    trace::count_remote_wait,
};

/// Metadata of a request that must not be forwarded. If this node does not lead, it returns a
/// leader hint.
pub(crate) const NO_FORWARD: &str = "x-tombolo-no-forward";
/// Its value in a request that a node has forwarded.
pub(crate) const BY_NODE: &str = "node";
/// Metadata of a request that concerns only the node that receives it.
pub const THIS_NODE_ONLY: &str = "x-tombolo-this-node-only";

/// Large, because a failed commit returns up to 128 values.
pub const RESPONSE_BYTES_MAX: usize = 192 << 20;
/// How long a leader has to answer the ping before a request that cannot be repeated.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// Connections to the other nodes of this region. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeChannels {
    channels: Channels,
    questions: Channels,
    pub streams: QuestionStreams,
    writes: WriteStreams,
    security: ChannelSecurity,
}

impl NodeChannels {
    pub fn new(security: ChannelSecurity) -> Self {
        let [channels, questions] = [ChannelConfig::default(); 2].map(Channels::new);
        let (streams, writes) = Default::default();
        Self { channels, questions, streams, writes, security }
    }

    /// The channel to `address`.
    pub fn get(&self, address: &str) -> Result<Channel, Status> {
        self.channels.get(address, &self.security).map_err(invalid_address)
    }

    /// Another channel, so that large answers do not delay probes and read indexes.
    pub fn for_questions(&self, address: &str) -> Result<Channel, Status> {
        self.questions.get(address, &self.security).map_err(invalid_address)
    }

    /// A new channel, for a stream that would block other calls while its client does not read.
    pub fn exclusive(&self, address: &str) -> Result<Channel, Status> {
        ChannelConfig::default().open(address, &self.security).map_err(invalid_address)
    }
}

fn invalid_address(error: impl ToString) -> Status {
    Reason::Internal.status(error.to_string(), &[])
}

/// Whether a metadata flag is set.
pub fn is_set(metadata: &MetadataMap, flag: &str) -> bool {
    metadata.get(flag).is_some_and(|value| value != "0")
}

/// Whether another node of this region says that it has forwarded a request.
pub(crate) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.get(NO_FORWARD).is_some_and(|value| value == BY_NODE)
}

/// Another request of the same caller.
pub fn with_caller_of<T, M>(request: &Request<T>, message: M) -> Request<M> {
    Request::from_parts(MetadataMap::new(), request.extensions().clone(), message)
}

pub(crate) type EncodedReply<'a> = BoxFuture<'a, Result<Bytes, Status>>;

/// A request of any type. Code that takes it is compiled once, and not for each type.
pub(crate) trait Repeatable: Sync {
    fn to_outgoing(&self) -> Outgoing;

    fn to_shared(&self) -> Option<SharedWrite>;
}

impl<M: ForwardedRequest> Repeatable for M {
    fn to_outgoing(&self) -> Outgoing {
        Outgoing::new(self.clone())
    }

    fn to_shared(&self) -> Option<SharedWrite> {
        SharedWrite::of(self, self.encoded_len())
    }
}

/// Sends a request to another node.
pub async fn send<M: ForwardedRequest>(
    channel: Channel,
    request: Request<M>,
) -> Result<M::Reply, Status> {
    send_counted(channel, request, ReadMemory::default()).await
}

/// Like [`send`], but gives the response up at its first bytes if it has no room in `memory`.
pub async fn send_counted<M: ForwardedRequest>(
    channel: Channel,
    request: Request<M>,
    memory: ReadMemory,
) -> Result<M::Reply, Status> {
    decode(send_untyped(channel, M::PATH, request.map(Outgoing::new), memory).await?)
}

pub(crate) fn send_untyped(
    channel: Channel,
    path: &'static str,
    request: Request<Outgoing>,
    memory: ReadMemory,
) -> EncodedReply<'static> {
    let channel = channel.map_response(|it: Response<Body>| it.map(|body| counted(body, memory)));
    let mut client = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    Box::pin(async move {
        let ready = client.ready().await;
        ready.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
        let response = client.unary(request, PathAndQuery::from_static(path), UntypedCodec).await;
        count_remote_wait(Stage::Forward, &response);
        Ok(response?.into_inner())
    })
}

/// Counts the length that precedes the message of a response.
fn counted(body: Body, memory: ReadMemory) -> Body {
    if !memory.is_counting() {
        return body;
    }
    let mut prefix: Vec<u8> = Vec::with_capacity(PREFIX_BYTES);
    check_data(body, move |data| {
        if prefix.len() < PREFIX_BYTES {
            prefix.extend(data.iter().take(PREFIX_BYTES - prefix.len()));
            if let Ok([_, length @ ..]) = <[u8; PREFIX_BYTES]>::try_from(&prefix[..])
                && !memory.count(u32::from_be_bytes(length) as usize)
            {
                return Err(Reason::Overloaded.status("the host's reply has no room", &[]));
            }
        }
        Ok(())
    })
}

/// Whether a method reads or writes keys. Such requests are too frequent to wait for a ping.
fn is_data(path: &str) -> bool {
    Method::with_path(path).is_some_and(|method| method.audit == Audit::Data)
}

impl Routing {
    /// Runs `local` if this node leads the shard, and otherwise sends `message` to the leader. See
    /// `Self::on_leader`.
    pub async fn forward<M, L>(
        &self,
        shard: &Shard,
        call: &CallOptions,
        message: &M,
        local: impl FnMut() -> L,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let call = &CallOptions { retry_safety: message.retry_safety(), ..call.clone() };
        let remote = self.leader_attempt(shard.id(), M::PATH, message, call);
        self.on_leader(shard, call, local, remote, decode).await
    }

    /// Makes one attempt to have a request executed by the presumed leader of a shard, given its address.
    pub(crate) fn leader_attempt<'a>(
        &'a self,
        shard: ShardId,
        path: &'static str,
        message: &'a dyn Repeatable,
        call: &'a CallOptions,
    ) -> impl FnMut(String, MetadataMap) -> EncodedReply<'a> + Send {
        move |address, metadata| {
            Box::pin(async move {
                let channel = self.channels.get(&address)?;
                // The request has one attempt, which must not go to a leader that has stopped.
                if call.retry_safety == RetrySafety::Unsafe
                    && !is_data(path)
                    && Box::pin(ping(channel.clone(), PING_TIMEOUT)).await != Ping::Answered
                {
                    return Err(self.no_host(&[shard]));
                }
                if let Some(write) = message.to_shared()
                    && let Some(reply) = self
                        .channels
                        .writes
                        .send((&address, &channel), write, &metadata, call)
                        .await
                {
                    return reply;
                }
                let request = with_metadata(message.to_outgoing(), metadata);
                send_untyped(channel, path, request, ReadMemory::default()).await
            })
        }
    }

    /// [`Self::forward`] for the catalog's shard.
    pub async fn on_catalog_leader<M, L>(
        &self,
        call: &CallOptions,
        message: &M,
        local: impl FnMut() -> L,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        self.forward(self.shards().catalog_shard(), call, message, local).await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use http_body_util::BodyExt as _;
    use tokio::time::Instant;
    use tombolo_memory::{COPIES, Pool};

    use super::*;

    #[tokio::test]
    async fn a_reply_without_room_is_given_up_at_its_length_and_requested_again() {
        let pool = Pool::new(1 << 20);
        let (other, attempts) = (Cell::new(Some(pool.charge(1 << 20))), Cell::new(0));
        let read = |memory| async {
            // The beginning of a message of 1 MiB.
            let frame = counted(Body::new("\0\0\x10\0\0".to_owned()), memory).frame().await;
            attempts.set(attempts.get() + 1);
            assert_eq!(frame.unwrap().is_err(), other.take().is_some());
            Ok(())
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        let ((), _memory) = ReadMemory::run(&pool, deadline, read).await.unwrap();
        assert_eq!(attempts.get(), 2);
        assert!(COPIES << 20 <= pool.used());
    }
}
