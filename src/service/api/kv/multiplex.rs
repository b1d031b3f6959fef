//! `KvService.Multiplex`: small requests that share a stream.

use std::{pin::pin, time::Duration};

use futures::{FutureExt, StreamExt};
use prost::Message as _;
use tokio_stream::wrappers::ReceiverStream;
use tombolo_net::ServeLimits;
use tombolo_proto::v1::{
    self as pb, multiplexed_call::Request, multiplexed_reply::Response as Reply,
};
use tonic::{Status, Streaming};

use super::KvApi;
use crate::{
    api::reply_limit::ReplyLimit,
    edge::{access::Caller, audit::Origin, reason::Reason},
};

const LIMITS: ServeLimits = ServeLimits { calls: 4096, frame_bytes: 256 << 10 };
/// After the node has begun to stop, requests are still read for this time, to refuse them with a
/// reason.
const REFUSAL_TIME: Duration = Duration::from_millis(500);

impl KvApi {
    /// Serves the calls of a stream, until the client closes it or the node stops.
    pub(super) fn serve_calls(
        &self,
        requests: Streaming<pb::MultiplexRequest>,
        origin: Origin,
        caller: Caller,
        limit: ReplyLimit,
    ) -> ReceiverStream<Result<pb::MultiplexResponse, Status>> {
        let api = self.clone();
        let start = move |request: pb::MultiplexRequest| {
            // The stream may be older than the current policy.
            let caller = api.gateway.access().renew(&caller);
            let (api, origin) = (api.clone(), origin.clone());
            let reply = move |call| {
                api.clone().reply_to(call, origin.clone(), caller.clone(), limit).boxed()
            };
            request.calls.into_iter().map(reply)
        };
        let stop = self.stop.clone();
        let requests = requests.take_until(async move {
            stop.cancelled().await;
            tokio::time::sleep(REFUSAL_TIME).await;
        });
        tombolo_net::serve(requests, start, LIMITS, pb::MultiplexedReply::encoded_len, |replies| {
            pb::MultiplexResponse { replies }
        })
    }

    async fn reply_to(
        self,
        call: pb::MultiplexedCall,
        origin: Origin,
        caller: Result<Caller, Status>,
        limit: ReplyLimit,
    ) -> pb::MultiplexedReply {
        let pb::MultiplexedCall { id, timeout_ms, no_forward, request } = call;
        let response = self.execute(request, caller, timeout_ms, no_forward, &origin).await;
        let response = response.unwrap_or_else(|status| {
            Reply::Failed(pb::FailedCall {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: status.details().to_vec().into(),
            })
        });
        limit.apply(pb::MultiplexedReply { id, response: Some(response) })
    }

    async fn execute(
        &self,
        request: Option<Request>,
        caller: Result<Caller, Status>,
        timeout_ms: u32,
        no_forward: bool,
        origin: &Origin,
    ) -> Result<Reply, Status> {
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
        let call = &self.gateway.call_options_with(caller?, timeout, no_forward);
        macro_rules! run {
            ($method:ident, $request:ident, $response:expr) => {{
                let path = concat!("/tombolo.v1.KvService/", stringify!($method));
                let bytes = call.caller.usage().map_or(0, |_| $request.encoded_len());
                // Pinned, because each function that takes a future by value doubles its size.
                let response = pin!($response);
                let admitted = pin!(self.admission.run(path, &call.caller, bytes, response));
                self.auditor.run(path, origin, admitted).await.map(Reply::$method)
            }};
        }
        match request {
            Some(Request::Get(get)) => run!(Get, get, self.get_key(get, call)),
            Some(Request::Put(put)) => run!(Put, put, self.put_value(&put, call)),
            Some(Request::Delete(delete)) => run!(Delete, delete, self.delete_key(&delete, call)),
            Some(Request::Mutate(mutate)) => run!(Mutate, mutate, self.mutate_value(&mutate, call)),
            Some(Request::Commit(commit)) => run!(Commit, commit, self.commit_batch(&commit, call)),
            None => Err(Reason::RequestInvalid.status("the call has no request", &[])),
        }
    }
}
