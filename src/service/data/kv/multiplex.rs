//! `KvService.Multiplex`: small requests that share a stream.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt, TryStreamExt as _,
    future::{BoxFuture, ready},
    stream::BoxStream,
};
use prost::Message as _;
use tombolo_edge::{
    access::Caller,
    advice::{Failed, advised},
    audit::Origin,
    gateway::CallOptions,
    memory::admit_write,
    reason::Reason,
    reply_limit::ReplyLimit,
    trace::outcome,
};
use tombolo_memory::Reservation;
use tombolo_net::ServeLimits;
use tombolo_proto::v1::{
    self as pb, multiplexed_call::Request, multiplexed_reply::Response as Reply,
};
use tombolo_trace::{Parent, Tracer};
use tonic::{Status, Streaming};

use super::KvApi;

const LIMITS: ServeLimits = ServeLimits { calls: 4096, frame_bytes: 256 << 10 };
/// After the node has begun to stop, requests are still read for this time, to refuse them with a
/// reason.
const REFUSAL_TIME: Duration = Duration::from_millis(500);

/// A reply, with the memory of a read.
type Answer = (pb::MultiplexedReply, Option<Reservation>);

/// What all calls of a stream share.
struct Calls {
    api: KvApi,
    origin: Origin,
    limit: ReplyLimit,
    tracer: Tracer,
    /// Whether another node forwards its writes on this stream.
    is_from_node: bool,
    /// Whether that node has decided which of them are sampled.
    is_decided: bool,
}

impl KvApi {
    /// Serves the calls of a stream, until the client closes it or the node stops.
    pub(super) fn serve_calls(
        &self,
        requests: Streaming<pb::MultiplexRequest>,
        origin: Origin,
        CallOptions { caller, is_from_node, .. }: CallOptions,
        limit: ReplyLimit,
        (tracer, is_decided): (Tracer, bool),
    ) -> BoxStream<'static, Result<pb::MultiplexResponse, Status>> {
        let calls =
            Arc::new(Calls { api: self.clone(), origin, limit, tracer, is_from_node, is_decided });
        let start = move |request: pb::MultiplexRequest| {
            // The stream may be older than the current policy.
            let caller = calls.api.gateway.access().renew(&caller);
            let calls = Arc::clone(&calls);
            let start = move |call| Arc::clone(&calls).start(call, caller.clone());
            request.calls.into_iter().map(start)
        };
        let stop = self.stop.clone();
        let requests = requests.take_until(async move {
            stop.cancelled().await;
            tokio::time::sleep(REFUSAL_TIME).await;
        });
        let size = |(reply, _): &Answer| reply.encoded_len();
        let encode = |answers: Vec<Answer>| pb::MultiplexResponse {
            replies: answers.into_iter().map(|(reply, _)| reply).collect(),
        };
        tombolo_net::serve(requests, start, LIMITS, size, |answers| answers).map_ok(encode).boxed()
    }
}

impl Calls {
    /// The future of a call. Each kind of request has its own, which is only as large as it needs.
    fn start(
        self: Arc<Self>,
        call: pb::MultiplexedCall,
        caller: Result<Caller, Status>,
    ) -> BoxFuture<'static, Answer> {
        let pb::MultiplexedCall { id, timeout_ms, no_forward, request, traceparent } = call;
        let is_read = matches!(request, Some(Request::Get(_) | Request::Scan(_)));
        let (failed, is_from_node) =
            (if is_read { Failed::Read } else { Failed::Write }, self.is_from_node);
        let refuse = |status| ready((self.reply(id, failed, Err(status)), None)).boxed();
        let caller = match caller {
            Ok(caller) => caller,
            Err(status) => return refuse(status),
        };
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
        let context = (!traceparent.is_empty()).then(|| traceparent.parse().ok()).flatten();
        let (parent, tracer) =
            (Parent { context, is_decided: self.is_decided }, self.tracer.clone());
        macro_rules! run {
            ($method:ident, $request:ident, |$api:ident, $call:ident| $handle:expr) => {{
                let path = concat!("/tombolo.v1.KvService/", stringify!($method));
                let traced = tombolo_trace::Request { path, parent, is_data: true, is_forwarded: is_from_node };
                Box::pin(tracer.run(traced, async move {
                    let Self { api, origin, .. } = &*self;
                    let call = api.gateway.call_options_with(caller, timeout, no_forward || is_from_node);
                    let call = &CallOptions { is_from_node, ..call };
                    let bytes = call.caller.usage().map_or(0, |_| $request.encoded_len());
                    let mut memory = None;
                    let response = {
                        // Pinned, because each function that takes a future by value doubles its size.
                        let response = pin!(async {
                            let ($api, $call) = (api, call);
                            let (response, reserved) = $handle;
                            memory = reserved;
                            Ok(response)
                        });
                        let admitted = pin!(api.admission.run(path, call, bytes, response));
                        api.auditor.run(path, (origin, is_from_node), admitted).await
                    };
                    let waited = is_from_node.then(tombolo_trace::requested_wait).unwrap_or_default();
                    let waited_us = waited.as_micros().try_into().unwrap_or(u64::MAX);
                    tombolo_trace::finish(|| outcome(&response));
                    let reply = self.reply(id, failed, response.map(Reply::$method));
                    (pb::MultiplexedReply { waited_us, ..reply }, memory)
                }))
            }};
            ($method:ident, $request:ident, $write:ident) => {
                run!($method, $request, |api, call| {
                    api.gateway.sample_keys(&$request, call);
                    let _memory = admit_write(api.gateway.memory(), &$request)?;
                    (api.values.$write(&$request, call).await?, None)
                })
            };
        }
        match request {
            Some(Request::Get(get)) => run!(Get, get, |api, call| {
                api.gateway.sample_keys(&get, call);
                let (reply, memory) = api.get_key(&get, call).await?;
                (reply, Some(memory))
            }),
            Some(Request::Scan(scan)) => run!(Scan, scan, |api, call| {
                let reply = api.first_response(scan, call).await?;
                let memory = api.gateway.memory().replies.charge(reply.encoded_len());
                (reply, Some(memory))
            }),
            Some(Request::Put(put)) => run!(Put, put, put_value),
            Some(Request::Delete(delete)) => run!(Delete, delete, delete_key),
            Some(Request::Mutate(mutate)) => run!(Mutate, mutate, mutate_value),
            Some(Request::Commit(commit)) => run!(Commit, commit, commit_batch),
            None => refuse(Reason::RequestInvalid.status("the call has no request", &[])),
        }
    }

    fn reply(
        &self,
        id: u64,
        failed: Failed,
        response: Result<Reply, Status>,
    ) -> pb::MultiplexedReply {
        let response = response.unwrap_or_else(|status| {
            let status = advised(&status, failed);
            Reply::Failed(pb::FailedCall {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: status.details().to_vec().into(),
            })
        });
        self.limit.apply(pb::MultiplexedReply { id, response: Some(response), waited_us: 0 })
    }
}
