//! Sends a client's write to the home of its keys.
//!
//! The leader of the shard first tries the write itself, so that a repeated request gets its stored
//! result in any holder. After the home has executed a write, the leader applies it before it replies:
//! a linearizable read in this region then sees it.

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, RegionId, VersionVector,
    policy::{Elsewhere, Recorded},
};
use tombolo_edge::{
    convert::{decode_dot, encode_revision, write_dot},
    forward::RESPONSE_BYTES_MAX,
    gateway::{CallOptions, Gateway, halfway_to},
    methods::{ForwardedRequest, Leader},
    reason::Reason,
    status::with_token,
};
use tombolo_proto::{
    internal::v1::{self as internal, forward_write_response::Outcome},
    v1 as pb,
};
use tombolo_shard::{Consistency, Revision, Shard, ShardError};
use tombolo_trace::Stage;
use tonic::{Request, Response, Status};

use super::{
    Attempts, decode_frontier, encode_call, is_temporary,
    uploads::{UPLOAD_BYTES_MIN, Upload},
};
use crate::regions::{HolderClient, RegionCalls};

/// The response to a write that a region can forward.
pub trait WriteResponse {
    /// The session token after the write, and its dots. `None` if nothing was written.
    fn written(&self) -> Option<(&Bytes, Vec<pb::Dot>)>;

    /// Replaces the position in the home's log by one in this region's.
    fn set_revision(&mut self, revision: Revision);
}

macro_rules! write_responses {
    ($($response:ident),* => |$it:ident| $dots:expr) => {$(
        impl WriteResponse for pb::$response {
            fn written(&self) -> Option<(&Bytes, Vec<pb::Dot>)> {
                let $it = self;
                Some((&self.session_token, Vec::from_iter($dots?)))
            }

            fn set_revision(&mut self, revision: Revision) {
                self.revision = Some(encode_revision(revision));
            }
        }
    )*};
}

write_responses! {
    PutResponse, DeleteResponse, MutateResponse, RestoreConflictResponse, ResolveConflictResponse
        => |it| Some(it.dot)
}
write_responses! {
    CommitResponse => |it| it.committed.then(|| it.results.iter().filter_map(|result| result.dot))
}

/// A write's shard, its namespace, and one of its keys.
type Target<'a> = (&'a Shard, NamespaceId, &'a [u8]);

impl RegionCalls {
    /// Like `Gateway::forward`, but the leader sends the write on if another region is its home.
    pub async fn write_at_home<M, L>(
        &self,
        target: Target<'_>,
        call: &CallOptions,
        message: &M,
        local: impl Fn() -> L,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader, Reply: WriteResponse>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let on_leader = || self.write_here_or_at_home(target, call, message, &local);
        self.gateway.routing.forward(target.0, call, message, on_leader).await
    }

    /// The leader's share of [`Self::write_at_home`].
    pub async fn write_here_or_at_home<M, L>(
        &self,
        target: Target<'_>,
        call: &CallOptions,
        message: &M,
        local: &impl Fn() -> L,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader, Reply: WriteResponse>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let refusal = match local().await {
            Err(status) if is_for_home(&status) => status,
            result => return result,
        };
        // On the heap, so that the futures of other writes stay small.
        Box::pin(self.follow_home(target, call, message, local, refusal)).await
    }

    /// Continues after this region has refused a write.
    async fn follow_home<M, L>(
        &self,
        (shard, namespace, key): Target<'_>,
        call: &CallOptions,
        message: &M,
        local: &impl Fn() -> L,
        mut refusal: Status,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader, Reply: WriteResponse>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let mut attempts = Attempts::new(shard, call.deadline);
        loop {
            let is_elsewhere = Reason::of(&refusal) == Some(Reason::NotHome);
            let recorded = shard.store().policy(namespace);
            if let Some(recorded) =
                recorded.filter(|it| is_elsewhere && !self.gateway.is_outdated(it))
                && let Some(home) = other_home(&recorded, key)
            {
                if call.is_from_region || recorded.version().settings.elsewhere == Elsewhere::Refuse
                {
                    return Err(refusal);
                }
                let is_large = message.encoded_len() >= UPLOAD_BYTES_MIN;
                let upload = (is_large && message.retry_safety().has_request_id())
                    .then(|| self.uploads.begin(self.gateway.shards().tasks()));
                let result = self
                    .send_write((shard, &recorded, key), home, call, message, upload.as_ref())
                    .await;
                if let Some(upload) = upload {
                    upload.finish();
                }
                match result {
                    Err(status) if is_temporary(&status) => refusal = status,
                    result => return result,
                }
            } else if is_elsewhere {
                refusal = self.moving(shard, namespace);
            }
            if !attempts.next().await {
                return Err(refusal);
            }
            refusal = match local().await {
                Err(status) if is_for_home(&status) => status,
                result => return result,
            };
        }
    }

    /// Lets the home execute a write, and waits until this replica has applied it.
    async fn send_write<M>(
        &self,
        (shard, recorded, key): (&Shard, &Recorded, &[u8]),
        home: RegionId,
        call: &CallOptions,
        message: &M,
        upload: Option<&Upload<'_>>,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Reply: WriteResponse>,
    {
        shard.check_active().map_err(|error| self.gateway.status(error))?;
        let request = internal::ForwardWriteRequest {
            call: Some(encode_call(shard, recorded)),
            client: call.caller.for_other_region(),
            method: M::PATH.to_owned(),
            request: message.encode_to_vec().into(),
        };
        let (safety, deadline) = (message.retry_safety(), call.deadline);
        if let Some(destination) = upload.and_then(|upload| upload.take_over(&request)) {
            self.try_first(shard.id(), destination);
        }
        let send = |client, request| forward_write(client, request, upload);
        let response = self.call_region((home, shard.id()), &request, safety, deadline, send).await;
        let response = match response {
            Ok(response) => response,
            Err(status) => {
                return Err(self.home_error((shard, recorded), home, status, deadline).await);
            }
        };
        let namespace = recorded.version().namespace;
        let unreadable = || {
            let home = self.gateway.topology().region_name(home);
            let text = format!("the response of region `{home}` cannot be read");
            Reason::OutcomeUnknown.status(text, &[("region", home)])
        };
        let frontier = decode_frontier(response.frontier).ok_or_else(unreadable)?;
        let mut reply = match response.outcome.ok_or_else(unreadable)? {
            Outcome::Response(bytes) => M::Reply::decode(bytes).map_err(|_| unreadable())?,
            Outcome::ConflictMoved(text) => {
                // The refusal is true even if the newer values are not here yet.
                let _ =
                    apply(&self.gateway, (shard, namespace, key), frontier, halfway_to(deadline))
                        .await;
                return Err(Reason::ConflictMoved.status(text, &[]));
            }
        };
        match apply(&self.gateway, (shard, namespace, key), frontier, deadline).await {
            Some(revision) => reply.set_revision(revision),
            None => self.still_at_home(home, &reply)?,
        }
        Ok(reply)
    }

    /// Fails because a write has not come back from its home in time.
    pub fn still_at_home(&self, home: RegionId, reply: &impl WriteResponse) -> Result<(), Status> {
        // If nothing was written, the session token covers the values in the response.
        let Some((token, dots)) = reply.written() else { return Ok(()) };
        let dot = write_dot(dots.into_iter().filter_map(|it| decode_dot(it).ok()), home);
        let topology = self.gateway.topology();
        let (home, region) = (topology.region_name(home), topology.local_name());
        let text = format!(
            "the write is committed in its home `{home}`, but has not reached region `{region}` yet"
        );
        let mut metadata = vec![("regions", home), ("missing", region)];
        // By the dot, clients know that the outcome is certain.
        metadata.extend(dot.map(|it| ("dot", it.to_string())));
        Err(with_token(&Reason::AckRegionsPending.status(text, &metadata), "session_token", token))
    }
}

async fn forward_write(
    client: HolderClient,
    request: Request<internal::ForwardWriteRequest>,
    upload: Option<&Upload<'_>>,
) -> Result<Response<internal::ForwardWriteResponse>, Status> {
    let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
    let send = |request| async move { client.forward_write(request).await };
    match upload {
        Some(upload) => upload.send(request, send).await,
        None => send(request).await,
    }
}

/// Whether this region has refused a write because it is not, or not yet, its open home.
fn is_for_home(status: &Status) -> bool {
    matches!(Reason::of(status), Some(Reason::NotHome | Reason::HomeMoving))
}

/// The home of a key, if it is another region that may get the key.
fn other_home(recorded: &Recorded, key: &[u8]) -> Option<RegionId> {
    let home = recorded.policy.writers.homes.of(key);
    home.filter(|&home| home != recorded.local.region && recorded.may_send_to(home))
}

/// Waits until this replica, or the child with the key, has applied a frontier. Returns `None` if it has not
/// in time.
async fn apply(
    gateway: &Gateway,
    (shard, namespace, key): Target<'_>,
    frontier: VersionVector,
    deadline: Instant,
) -> Option<Revision> {
    let _stage = tombolo_trace::enter(Stage::CatchUp);
    let (mut shard, causal) = (shard.clone(), Consistency::Causal(frontier));
    loop {
        match shard.prepare_read(namespace, &causal, deadline).await {
            Err(ShardError::Split { .. }) => {
                shard = gateway
                    .routing
                    .successor(key, deadline)
                    .await
                    .filter(|it| it.id() != shard.id())?
            }
            result => return result.ok(),
        }
    }
}
