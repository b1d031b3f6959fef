//! The streams on which a node forwards small writes to another one. A gRPC call for each would cost as much as the write.
//!
//! They are `Multiplex` streams of the client port. A stream has one caller, so each user or token gets its own.

use std::{any::Any, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_net::{Multiplexer, Protocol, advice::WRITE, is_transport_error};
use tombolo_proto::v1::{
    self as pb, kv_service_client::KvServiceClient, multiplexed_call::Request,
    multiplexed_reply::Response as Reply,
};
use tombolo_trace::{Stage, TRACEPARENT};
use tonic::{Code, Response, Status, Streaming, metadata::MetadataMap, transport::Channel};
use tonic_types::StatusExt as _;

use crate::{
    ask::unreadable,
    forward::RESPONSE_BYTES_MAX,
    gateway::{CallOptions, DEADLINE_MAX, GRPC_TIMEOUT, with_metadata},
    reason::Reason,
    trace::is_decided,
};

/// A larger write gets a call of its own, so that others do not wait behind it.
const WRITE_BYTES_MAX: usize = 16 << 10;
/// So does a write with more time, because the other node continues it until its deadline.
const TIME_LEFT_MAX: Duration = Duration::from_secs(60);
/// Further callers get calls of their own, until a stream has been idle for this time.
const STREAMS_MAX: usize = 1024;
const IDLE_TIME: Duration = Duration::from_secs(60);

/// A write that may share a stream.
pub(crate) struct SharedWrite(Request);

impl SharedWrite {
    /// Only a call of its own ends when its client has gone, so one that waits for other regions gets none.
    pub(crate) fn of(message: &dyn Any, bytes: usize) -> Option<Self> {
        macro_rules! any_of {
            ($($variant:ident($request:ident)),*) => {$(
                if let Some(request) = message.downcast_ref::<pb::$request>() {
                    let may_share = bytes <= WRITE_BYTES_MAX && request.ack_regions == 0;
                    return may_share.then(|| Self(Request::$variant(request.clone())));
                }
            )*};
        }
        any_of!(
            Put(PutRequest),
            Delete(DeleteRequest),
            Mutate(MutateRequest),
            Commit(CommitRequest)
        );
        None
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct WriteStreams(Arc<Mutex<BTreeMap<StreamKey, Stream>>>);

/// The address of the other node, the caller, and whether this node decides which traces are sampled.
type StreamKey = (String, String, bool);
/// With its last use.
type Stream = (Multiplexer<Writes>, Instant);

impl WriteStreams {
    /// Returns the encoded response; `None` if the write was not sent, and needs a call of its own. `metadata` is that of
    /// such a call.
    pub(crate) async fn send(
        &self,
        (address, channel): (&str, &Channel),
        SharedWrite(request): SharedWrite,
        metadata: &MetadataMap,
        call: &CallOptions,
    ) -> Option<Result<Bytes, Status>> {
        if TIME_LEFT_MAX < call.time_left() {
            return None;
        }
        let start = || {
            let mut metadata = metadata.clone();
            // Each write has its own deadline and trace.
            metadata.remove(GRPC_TIMEOUT.as_str());
            metadata.remove(TRACEPARENT);
            Multiplexer::start(Writes { channel: channel.clone(), metadata }, DEADLINE_MAX)
        };
        // This copy keeps the stream open until the reply.
        let stream = {
            let key = (address.to_owned(), call.caller.for_other_region(), is_decided(metadata));
            let (mut streams, now) = (self.0.lock(), Instant::now());
            if !streams.contains_key(&key) {
                streams.retain(|_, (_, used_at)| now < *used_at + IDLE_TIME);
                if STREAMS_MAX <= streams.len() {
                    return None;
                }
            }
            let (stream, used_at) = streams.entry(key).or_insert_with(|| (start(), now));
            *used_at = now;
            stream.clone()
        };
        // Its writes may all wait for another region, which this one need not.
        if stream.is_full() {
            return None;
        }
        let traceparent = metadata.get(TRACEPARENT).and_then(|it| it.to_str().ok());
        let write = (request, call.deadline, traceparent.unwrap_or_default().to_owned());
        let reply = timeout_at(call.deadline, stream.send(write)).await;
        match reply.unwrap_or_else(|_| Err(Status::cancelled("the deadline has passed"))) {
            Ok(reply) => Some(decode(reply)),
            Err(status) if is_transport_error(&status) => Some(Err(status)),
            Err(status) if is_refusal(&status) => None,
            // The reason why the stream has ended says nothing about this write.
            Err(status) => Some(Err(Status::unavailable(status.message()))),
        }
    }
}

/// Whether a node has refused a stream before it has read any call.
fn is_refusal(status: &Status) -> bool {
    Reason::of(status).is_some()
        && status.get_details_error_info().is_some_and(|info| !info.metadata.contains_key(WRITE))
}

fn decode(reply: pb::MultiplexedReply) -> Result<Bytes, Status> {
    if reply.waited_us > 0 {
        tombolo_trace::add_remote_wait(Stage::Forward, Duration::from_micros(reply.waited_us));
    }
    let bytes = match reply.response {
        Some(Reply::Put(response)) => response.encode_to_vec(),
        Some(Reply::Delete(response)) => response.encode_to_vec(),
        Some(Reply::Mutate(response)) => response.encode_to_vec(),
        Some(Reply::Commit(response)) => response.encode_to_vec(),
        Some(Reply::Failed(pb::FailedCall { code, message, details })) => {
            return Err(Status::with_details(Code::from(code), message, details));
        }
        Some(Reply::Get(_) | Reply::Scan(_)) | None => return Err(unreadable()),
    };
    Ok(bytes.into())
}

struct Writes {
    channel: Channel,
    metadata: MetadataMap,
}

impl Protocol for Writes {
    /// With its deadline and its `traceparent`.
    type Call = (Request, Instant, String);
    type Reply = pb::MultiplexedReply;
    type CallFrame = pb::MultiplexRequest;
    type ReplyFrame = pb::MultiplexResponse;

    /// Less than any node's limit of a request.
    const FRAME_BYTES_MAX: usize = 32 << 10;
    /// Fewer than make a node pause the stream.
    const UNANSWERED_MAX: usize = 3072;

    async fn open(
        &self,
        frames: ReceiverStream<Self::CallFrame>,
    ) -> Result<Streaming<Self::ReplyFrame>, Status> {
        let client = KvServiceClient::new(self.channel.clone());
        let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
        client
            .multiplex(with_metadata(frames, self.metadata.clone()))
            .await
            .map(Response::into_inner)
    }

    fn encode(&self, calls: Vec<(u64, Self::Call)>) -> Self::CallFrame {
        let now = Instant::now();
        let complete = |(id, (request, deadline, traceparent)): (u64, Self::Call)| {
            let time_left = deadline.saturating_duration_since(now).as_millis();
            let timeout_ms = u32::try_from(time_left).unwrap_or(u32::MAX).max(1);
            let request = Some(request);
            pb::MultiplexedCall { id, timeout_ms, no_forward: true, request, traceparent }
        };
        pb::MultiplexRequest { calls: calls.into_iter().map(complete).collect() }
    }

    fn decode(&self, frame: Self::ReplyFrame) -> Vec<(u64, Result<Self::Reply, Status>)> {
        frame.replies.into_iter().map(|reply| (reply.id, Ok(reply))).collect()
    }

    fn size_of((request, ..): &Self::Call) -> usize {
        request.encoded_len()
    }
}
