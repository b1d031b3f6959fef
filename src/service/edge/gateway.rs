//! Shared by all handlers: deadlines, sessions, and the read index of a shard.
//!
//! Writes run on the shard's leader; other nodes forward them once. Every host of a shard serves reads:
//! for a linearizable read, it gets a read index from the leader, waits until its own replica has applied
//! that index, and reads there.
//!
//! Not here: forwarding requests (`routing`), and who may use a namespace (`access`).

mod levels;
mod namespaces;
mod read_index;
mod residency;
mod sessions;
mod witnesses;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tombolo_control::{CatalogWriter, Control, Placement};
use tombolo_core::{NamespaceId, ShardId, VersionVector, token::TokenKey};
use tombolo_memory::{Pool, Pools};
use tombolo_sabotage::Bug;
use tombolo_shard::{Consistency, Revision, Shard, ShardError, Shards, catalog::Topology};
use tombolo_trace::{Entered, Stage};
use tonic::{Extensions, Request, Status, codegen::http::HeaderName, metadata::MetadataMap};

pub use self::{
    read_index::ReadIndex,
    residency::{RequireHeld, halfway_to},
    sessions::SurvivingWrites,
    witnesses::{CheckWitnesses, Histories},
};
use crate::{
    access::{Access, Caller},
    backoff::ReplicaBackoff,
    config::Limits,
    forward::{BY_NODE, NO_FORWARD, NodeChannels},
    key_samples::KeySamples,
    reason::Reason,
    routing::Routing,
    status::{explain, namespace_name},
    trace::pass_on,
};

/// Shared by all handlers of a node.
pub struct Gateway {
    pub routing: Routing,
    limits: Limits,
    /// Authenticates contexts and tokens, which clients store.
    token_key: TokenKey,
    key_samples: KeySamples,
}

tombolo_tasks::thread_safe!(Gateway { routing, limits, token_key, key_samples });

/// The caller and deadline of a request, and the rules for forwarding it.
#[derive(Clone, Debug)]
pub struct CallOptions {
    pub caller: Caller,
    /// When the response must be sent.
    pub deadline: Instant,
    /// Return a leader hint instead of forwarding the request.
    pub no_forward: bool,
    pub retry_safety: RetrySafety,
    /// Another node of this region says that it has forwarded the request. Implies `no_forward`.
    pub is_from_node: bool,
    /// Another region has forwarded the request, so it must not leave this one.
    pub is_from_region: bool,
    /// The shard that such a region has named. The request does not continue in its children.
    pub only_shard: Option<ShardId>,
}

/// Whether another node may execute a request if the first one does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetrySafety {
    /// No: it could take effect twice.
    Unsafe,
    /// Yes: it only reads.
    ReadOnly,
    /// Yes: it is a write with a request id, which takes effect once.
    Idempotent,
    /// No, although it has a request id: the reply to a second copy could hide that the first one was applied. Only its
    /// client may repeat it.
    ByClient,
}

impl RetrySafety {
    pub const fn lets_node_repeat(self) -> bool {
        matches!(self, Self::ReadOnly | Self::Idempotent)
    }

    pub const fn has_request_id(self) -> bool {
        matches!(self, Self::Idempotent | Self::ByClient)
    }
}

impl CallOptions {
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Time reserved for network latency, so that clients receive the error before their own deadline.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(250);
pub(crate) const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// Longer deadlines are reduced to this.
pub(crate) const DEADLINE_MAX: Duration = Duration::from_secs(600);

impl Gateway {
    pub fn new(
        control: Control,
        channels: NodeChannels,
        limits: Limits,
        token_key: TokenKey,
        directory_id: String,
        access: Arc<Access>,
    ) -> Arc<Self> {
        let memory = Pools {
            requests: Pool::new(limits.request_memory_bytes),
            replies: Pool::new(limits.reply_memory_bytes),
            forwarded: Pool::new(limits.reply_memory_bytes.div_ceil(4)),
        };
        Arc::new(Self {
            routing: Routing { control, channels, memory, access, directory_id },
            limits,
            token_key,
            key_samples: KeySamples::default(),
        })
    }

    pub fn shards(&self) -> &Shards {
        &self.routing.control.shards
    }

    pub const fn control(&self) -> &Control {
        &self.routing.control
    }

    pub fn catalog(&self) -> &CatalogWriter {
        &self.routing.control.catalog
    }

    pub fn placement(&self) -> &Placement {
        &self.routing.control.placement
    }

    pub fn topology(&self) -> &Topology {
        self.shards().topology()
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn memory(&self) -> &Pools {
        &self.routing.memory
    }

    pub fn key_samples(&self) -> &KeySamples {
        &self.key_samples
    }

    pub fn token_key(&self) -> &TokenKey {
        &self.token_key
    }

    pub fn access(&self) -> &Access {
        &self.routing.access
    }

    /// Reads the caller, the deadline and the forwarding flag of a request.
    pub fn call_options<T>(&self, request: &Request<T>) -> CallOptions {
        let metadata = request.metadata();
        let timeout = metadata
            .get("grpc-timeout")
            .or_else(|| metadata.get(tombolo_net::START_TIMEOUT))
            .and_then(|value| value.to_str().ok())
            .and_then(parse_timeout);
        let caller = self.routing.access.caller(request.extensions());
        let flag = metadata.get(NO_FORWARD);
        let call = self.call_options_with(caller, timeout, flag.is_some_and(|it| it != "0"));
        CallOptions { is_from_node: flag.is_some_and(|it| it == BY_NODE), ..call }
    }

    /// The options of a call with this timeout, or the default one.
    pub fn call_options_with(
        &self,
        caller: Caller,
        timeout: Option<Duration>,
        no_forward: bool,
    ) -> CallOptions {
        CallOptions {
            caller,
            deadline: self.deadline_in(timeout),
            no_forward,
            retry_safety: RetrySafety::Unsafe,
            is_from_node: false,
            is_from_region: false,
            only_shard: None,
        }
    }

    /// The deadline of such a call. It leaves time for the response.
    pub fn deadline_in(&self, timeout: Option<Duration>) -> Instant {
        let timeout = timeout.unwrap_or(self.limits.default_deadline).min(DEADLINE_MAX);
        Instant::now() + timeout - DEADLINE_MARGIN_MAX.min(timeout / 10)
    }

    pub fn namespace_name(&self, id: NamespaceId) -> String {
        namespace_name(self.shards(), id)
    }

    pub fn status(&self, error: ShardError) -> Status {
        explain(self.shards(), error)
    }

    /// Checks that `field`, the number of other regions to wait for, is not too large.
    pub fn check_regions(&self, field: &str, count: u32) -> Result<(), Status> {
        if count == 0 {
            return Ok(());
        }
        let others = self.topology().peers().len();
        if count as usize <= others {
            return Ok(());
        }
        Err(Reason::AckRegionsTooMany.status(
            format!("{field} is {count}, but there are only {others} other regions"),
            &[("max", others.to_string())],
        ))
    }

    /// Brings this node's replica of the catalog up to date.
    pub async fn refresh_catalog(&self, deadline: Instant) -> Result<(), Status> {
        let shard = self.shards().catalog_shard();
        let consistency = Consistency::Linearizable;
        self.prepare_read(shard, NamespaceId::CATALOG, &consistency, deadline).await?;
        self.shards().reload_catalog().map_err(|error| self.status(error))
    }

    /// Brings this node's access policy up to date.
    pub async fn refresh_access_policy(&self, deadline: Instant) -> Result<(), Status> {
        let shard = self.shards().catalog_shard();
        let consistency = Consistency::Linearizable;
        self.prepare_read(shard, NamespaceId::ACCESS, &consistency, deadline).await?;
        self.shards().reload_access_policy().map_err(|error| self.status(error))
    }

    /// Makes a follower apply what a session has seen without delay, even if the shard is busy.
    pub fn request_commit_index(
        self: &Arc<Self>,
        shard: &Shard,
        id: NamespaceId,
        seen: &VersionVector,
    ) {
        let Some(leader) = shard.leader().filter(|&it| it != self.topology().node) else { return };
        if shard.group().expect_entries() || shard.frontier(id).covers_all(seen) {
            return;
        }
        let (gateway, shard) = (Arc::clone(self), shard.clone());
        // The leader announces its commits when it is asked. If that fails, they are only later.
        self.shards().tasks().spawn_for_request("commit index", async move {
            let deadline = Instant::now() + Duration::from_secs(1);
            let _ = gateway.read_index_from(leader, &shard, MetadataMap::new(), deadline).await;
        });
    }

    /// Waits until the leader has applied all that its shard has committed. Fails on other replicas.
    pub async fn read_latest(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<Revision, Status> {
        let read = shard.prepare_read(namespace, &Consistency::Linearizable, deadline).await;
        read.map_err(|error| self.status(error))
    }

    /// Waits until this node's replica can serve a read with this consistency. Fails if the region started over
    /// while the read waited, because it may not have all data now.
    pub async fn prepare_read(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        consistency: &Consistency,
        deadline: Instant,
    ) -> Result<Revision, Status> {
        let mut backoff = ReplicaBackoff::new(shard);
        loop {
            let leader = match shard.prepare_read(namespace, consistency, deadline).await {
                Err(ShardError::NotLeader { leader, .. }) => leader,
                result => {
                    let revision = result.map_err(|error| self.status(error))?;
                    if !namespace.is_system() {
                        shard.check_seeded().map_err(|error| self.status(error))?;
                    }
                    return Ok(revision);
                }
            };
            let has_ended =
                shard.check_open().is_err() || self.topology().splits.is_retired(shard.id());
            if has_ended || Instant::now() >= deadline {
                return Err(self.routing.no_leader(shard));
            }
            let Some(leader) = leader else {
                tokio::select! {
                    known = shard.wait_for_leader(deadline) => known.map_err(|it| self.status(it))?,
                    () = shard.closed() => {}
                    () = self.routing.wait_split(shard.id()), if !namespace.is_system() => {
                        return Err(self.routing.split_status(shard.id()));
                    }
                }
                backoff.pause(shard, deadline).await;
                continue;
            };
            shard.group().expect_entries();
            let sent_at = Instant::now();
            // On the heap, so that the future of a read on the leader stays small.
            match Box::pin(self.read_index_from(leader, shard, MetadataMap::new(), deadline)).await
            {
                Ok(revision) => {
                    let revision = self.wait_applied(shard, revision, deadline).await?;
                    shard.record_fresh(sent_at);
                    if !namespace.is_system() {
                        self.routing.check_user_data(shard)?;
                        shard.check_seeded().map_err(|error| self.status(error))?;
                    }
                    return Ok(revision);
                }
                Err(status) if self.routing.learn_split(&status) => return Err(status),
                // The leader has changed or does not respond.
                Err(status) => {
                    tombolo_log::debug!(shard = %shard.id(), %leader, %status, "no read index yet");
                    backoff.pause(shard, deadline).await;
                }
            }
        }
    }

    async fn wait_applied(
        &self,
        shard: &Shard,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Revision, Status> {
        if Bug::UnawaitedIndex.is_on() {
            return Ok(revision);
        }
        let mut applied = shard.store().watch_applied();
        let is_behind = *applied.borrow() < revision.index;
        let _stage = is_behind.then(|| tombolo_trace::enter(Stage::CatchUp));
        let reached = applied.wait_for(|&index| index >= revision.index);
        tokio::select! {
            biased;
            reached = tokio::time::timeout_at(deadline, reached) => match reached {
                Ok(Ok(_)) => Ok(revision),
                Ok(Err(_)) | Err(_) => {
                    Err(self.status(ShardError::DeadlineExceeded { shard: shard.id() }))
                }
            },
            _ = shard.out_of_entries() => Err(self.routing.no_leader(shard)),
        }
    }
}

/// The metadata of a forwarded request.
pub fn forwarded_metadata(call: &CallOptions, stage: &Entered) -> MetadataMap {
    let mut request = Request::new(());
    request.set_timeout(call.time_left());
    let mut metadata = std::mem::take(request.metadata_mut());
    call.caller.forward_in(&mut metadata);
    pass_on(stage, &mut metadata);
    metadata.insert(NO_FORWARD, tonic::metadata::MetadataValue::from_static(BY_NODE));
    metadata
}

pub fn with_metadata<T>(message: T, metadata: MetadataMap) -> Request<T> {
    Request::from_parts(metadata, Extensions::default(), message)
}

/// Parses the gRPC timeout header: up to eight digits and a unit.
pub(crate) fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_headers_are_parsed() {
        assert_eq!(parse_timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout("99999999n"), Some(Duration::from_nanos(99_999_999)));
        for bad in ["", "S", "123456789S", "-1S", "5x", "é", "5 S"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }
}
