//! Calls of a node's `KvService`.
//!
//! Small requests share a stream per connection ([`tombolo_net::Multiplexer`]), because a gRPC call
//! of its own would cost more than most reads and writes. Large ones are sent as unary calls, so
//! that others do not wait behind them.

use crate::client::{CLIENT_NAME, unary_request};
use crate::config::ClientConfig;
use crate::patience::Pings;
use crate::retry::may_stand;
use crate::router::Route;
use crate::token::Token;
use crate::trace::{TraceSource, traceparent};
use crate::transit::{MeteredChannel, Transit};
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tombolo_net::{Multiplexer, Protocol};
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tombolo_proto::v1::multiplexed_reply::Response as Reply;
use tombolo_proto::v1::{self, multiplexed_call};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

/// Larger requests are sent as unary calls, and count as uploads.
pub(crate) const CALL_BYTES_MAX: usize = 16 << 10;
/// A queued call keeps its place for this fraction (1/n) of its time. It needs the rest in the node's own queue.
const PATIENT_PART: u32 = 5;
const SHORT_SCAN_KEYS_MAX: u64 = 128;

/// A connection to a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeConnection {
    pub(crate) channel: MeteredChannel,
    pub(crate) metadata: CommonMetadata,
    pub(crate) pings: Pings,
    /// A second connection, which the first large request opens.
    uploads: Channel,
    calls: Multiplexer<Calls>,
    /// Set when the node has replied that it cannot multiplex.
    is_unary: Arc<AtomicBool>,
    reply_bytes_max: usize,
    pub(crate) trace_source: Option<TraceSource>,
}

/// The metadata of every request.
#[derive(Clone, Debug)]
pub(crate) struct CommonMetadata {
    pub(crate) token: Option<Token>,
    founding_id: FoundingId,
}

/// Identifies the region to which the client has connected; 0 if that is not known.
pub(crate) type FoundingId = Arc<AtomicU64>;

impl CommonMetadata {
    pub(crate) fn add_to(&self, metadata: &mut MetadataMap) {
        metadata.insert("x-tombolo-client", MetadataValue::<Ascii>::from_static(CLIENT_NAME));
        match self.founding_id.load(Ordering::Relaxed) {
            0 => {}
            id => drop(metadata.insert("x-tombolo-founding-id", id.into())),
        }
        if let Some(token) = &self.token {
            token.add_to(metadata);
        }
    }
}

impl NodeConnection {
    /// Must run inside a Tokio runtime.
    pub(crate) fn new(
        channel: Channel,
        uploads: Channel,
        config: &ClientConfig,
        founding_id: FoundingId,
    ) -> Self {
        let channel = MeteredChannel { inner: channel, transit: Transit::default() };
        let (token, reply_bytes_max) = (config.token.clone(), config.max_reply_bytes);
        let metadata = CommonMetadata { token, founding_id };
        let protocol =
            Calls { channel: channel.clone(), metadata: metadata.clone(), reply_bytes_max };
        // Longer than an attempt, so that the call notices a silent node first, and avoids it.
        let calls = Multiplexer::start(protocol, config.attempt_timeout.saturating_mul(2));
        let (pings, is_unary) = (Pings::new(channel.clone()), Arc::default());
        let trace_source = config.trace_source;
        Self { channel, metadata, pings, uploads, calls, is_unary, reply_bytes_max, trace_source }
    }

    /// The same node, with the connection for large requests as its `channel`. Pings stay on the first.
    pub(crate) fn for_upload(&self) -> Self {
        let mut node = self.clone();
        node.channel.inner = self.uploads.clone();
        node
    }

    /// The node's `KvService`, for calls that have no part in the shared stream.
    pub(crate) fn kv(&self) -> KvServiceClient<MeteredChannel> {
        KvServiceClient::new(self.channel.clone()).max_decoding_message_size(self.reply_bytes_max)
    }

    /// Sends a request on the shared stream. Returns `None` if the node cannot multiplex, or no
    /// longer accepts the token with which the stream was opened. The client may have a new one.
    async fn multiplexed(
        &self,
        no_forward: bool,
        deadline: Instant,
        request: multiplexed_call::Request,
    ) -> Option<Result<Reply, Status>> {
        let request = Some(request);
        let traceparent = traceparent(self.trace_source).unwrap_or_default();
        let call = v1::MultiplexedCall { id: 0, timeout_ms: 0, no_forward, request, traceparent };
        let reply = self.calls.send((call, Instant::now()..deadline)).await;
        let is_unsupported = reply.as_ref().is_err_and(|status| {
            status.code() == Code::Unimplemented && status.details().is_empty()
        });
        let is_refused = reply
            .as_ref()
            .is_err_and(|status| status.code() == Code::Unauthenticated && !may_stand(status));
        if is_refused && self.metadata.token.is_some() {
            return None;
        }
        if is_unsupported {
            self.is_unary.store(true, Ordering::Relaxed);
            return None;
        }
        Some(reply)
    }
}

struct Calls {
    channel: MeteredChannel,
    metadata: CommonMetadata,
    reply_bytes_max: usize,
}

impl Protocol for Calls {
    /// With the time until its deadline. What is left of it is taken when the call leaves the queue.
    type Call = (v1::MultiplexedCall, Range<Instant>);
    type Reply = Reply;
    type CallFrame = v1::MultiplexRequest;
    type ReplyFrame = v1::MultiplexResponse;

    /// Half the smallest limit that a node can have.
    const FRAME_BYTES_MAX: usize = 32 << 10;
    /// A node stops reading at 4,096. Calls would then wait in the transport, and run after their deadline.
    const UNANSWERED_MAX: usize = 3072;

    async fn open(
        &self,
        frames: ReceiverStream<v1::MultiplexRequest>,
    ) -> Result<Streaming<v1::MultiplexResponse>, Status> {
        let service = KvServiceClient::new(self.channel.clone());
        let mut request = Request::new(frames);
        self.metadata.add_to(request.metadata_mut());
        // Applies to each reply instead, so that a large one does not break the stream.
        let mut service = service.max_decoding_message_size(usize::MAX);
        service.multiplex(request).await.map(Response::into_inner)
    }

    fn encode(&self, calls: Vec<(u64, Self::Call)>) -> v1::MultiplexRequest {
        let now = Instant::now();
        let complete = |(id, (call, time)): (u64, Self::Call)| {
            let time_left = time.end.saturating_duration_since(now).as_millis();
            let timeout_ms = u32::try_from(time_left).unwrap_or(u32::MAX).max(1);
            v1::MultiplexedCall { id, timeout_ms, ..call }
        };
        v1::MultiplexRequest { calls: calls.into_iter().map(complete).collect() }
    }

    fn decode(&self, frame: v1::MultiplexResponse) -> Vec<(u64, Result<Reply, Status>)> {
        let result = |reply: v1::MultiplexedReply| {
            let bytes = reply.encoded_len();
            let response = match reply.response {
                Some(Reply::Failed(v1::FailedCall { code, message, details })) => {
                    Err(Status::with_details(Code::from(code), message, details))
                }
                Some(_) if self.reply_bytes_max < bytes => Err(Status::out_of_range(format!(
                    "a reply of {bytes} bytes exceeds the client's limit of {}",
                    self.reply_bytes_max
                ))),
                Some(response) => Ok(response),
                None => Err(Status::internal("a reply without a response")),
            };
            (reply.id, response)
        };
        frame.replies.into_iter().map(result).collect()
    }

    fn size_of((call, _): &Self::Call) -> usize {
        call.encoded_len()
    }

    fn is_late((_, time): &Self::Call, now: Instant) -> bool {
        (time.end - time.start) / PATIENT_PART < now - time.start
    }
}

/// A reply that may be that of a write.
pub(crate) trait WriteReply {
    /// The session token that covers the write.
    fn write_token(&self) -> Option<&Bytes>;
}

/// A request that can be sent on the shared stream.
pub(crate) trait KvRequest: Message + Clone + 'static {
    type Response: WriteReply + Send + 'static;

    fn into_call(self) -> multiplexed_call::Request;

    /// `None` if it is the reply to another kind of request.
    fn from_reply(reply: Reply) -> Option<Self::Response>;

    /// Whether the reply says that nothing was written.
    fn is_refusal(response: &Self::Response) -> bool;

    /// The next request, if the response says to keep waiting. `until` is the deadline of the call.
    fn after_wait(&self, _: &Self::Response, _until: Instant) -> Option<Self> {
        None
    }

    /// Sends it as a call of its own. On the heap, so that the futures of other calls stay small.
    fn send_unary(
        service: KvServiceClient<MeteredChannel>,
        request: Request<Self>,
    ) -> BoxFuture<'static, Result<Response<Self::Response>, Status>>;
}

/// Sends one attempt of a request of `bytes` bytes.
pub(crate) async fn send<Q: KvRequest>(
    route: Route,
    body: &Q,
    bytes: usize,
    until: Instant,
) -> Result<Q::Response, Status> {
    let node = &route.node;
    if bytes <= CALL_BYTES_MAX && !node.is_unary.load(Ordering::Relaxed) {
        let request = body.clone().into_call();
        if let Some(reply) = node.multiplexed(route.no_forward, until, request).await {
            let response = Q::from_reply(reply?);
            return response.ok_or_else(|| Status::internal("a reply to another request"));
        }
    }
    let response = Q::send_unary(node.kv(), unary_request(body.clone(), &route, until));
    response.await.map(Response::into_inner)
}

macro_rules! calls {
    ($(
        $method:ident $variant:ident($request:ident -> $response:ident) $is_refusal:expr
        $(; $after_wait:path)?,
    )*) => {$(
        impl WriteReply for v1::$response {
            fn write_token(&self) -> Option<&Bytes> {
                Some(&self.session_token)
            }
        }

        impl KvRequest for v1::$request {
            type Response = v1::$response;

            fn into_call(self) -> multiplexed_call::Request {
                multiplexed_call::Request::$variant(self)
            }

            fn from_reply(reply: Reply) -> Option<v1::$response> {
                if let Reply::$variant(response) = reply { Some(response) } else { None }
            }

            fn is_refusal(response: &v1::$response) -> bool {
                let is_refusal: fn(&v1::$response) -> bool = $is_refusal;
                is_refusal(response)
            }

            $(fn after_wait(&self, response: &v1::$response, until: Instant) -> Option<Self> {
                $after_wait(self, response, until)
            })?

            fn send_unary(
                mut service: KvServiceClient<MeteredChannel>,
                request: Request<Self>,
            ) -> BoxFuture<'static, Result<Response<v1::$response>, Status>> {
                Box::pin(async move { service.$method(request).await })
            }
        }
    )*};
}

calls! {
    get Get(GetRequest -> GetResponse) |_| false,
    put Put(PutRequest -> PutResponse) |_| false,
    delete Delete(DeleteRequest -> DeleteResponse) |_| false,
    mutate Mutate(MutateRequest -> MutateResponse) |_| false,
    commit Commit(CommitRequest -> CommitResponse) |reply| !reply.committed; crate::transaction::after_wait,
}

/// The whole result of a scan with a small limit, which is cheaper on the shared stream. `None` if it needs a stream of its own.
pub(crate) async fn short_scan(
    route: &Route,
    request: &v1::ScanRequest,
    until: Instant,
) -> Result<Option<v1::ScanResponse>, Status> {
    let node = &route.node;
    if !(1..=SHORT_SCAN_KEYS_MAX).contains(&request.limit)
        || request.count_only
        || CALL_BYTES_MAX < request.encoded_len()
        || node.is_unary.load(Ordering::Relaxed)
    {
        return Ok(None);
    }
    let call = multiplexed_call::Request::Scan(request.clone());
    match node.multiplexed(route.no_forward, until, call).await {
        // The rest would come from other snapshots.
        Some(Ok(Reply::Scan(reply))) => Ok(Some(reply)
            .filter(|it| it.page_token.is_empty() || it.results.len() as u64 == request.limit)),
        Some(Err(status)) => Err(status),
        _ => Ok(None),
    }
}
