//! Routes a request again when its shard has split.
//!
//! Invariants:
//! * `SHARD_SPLIT` means that nothing was written. A step that follows a write never returns it, unless
//!   repeating the request is harmless.
//! * A node learns only of seals in its own region.
//!
//! Not here: questions to shards that split (`ask`).

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tombolo_core::{NamespaceId, RegionId, ShardId};
use tombolo_replication::must_split_first;
use tombolo_shard::{Shard, ShardError, catalog::Topology};
use tombolo_trace::Stage;
use tonic::Status;
use tonic_types::StatusExt as _;

use crate::{gateway::CallOptions, hosts::final_status, reason::Reason, routing::Routing};

/// How long a request waits for this node's replica of a child, before it tries other hosts.
const START_TIMEOUT: Duration = Duration::from_millis(250);
/// The start of that replica ends the wait at once. This often, it also looks whether a leader has been reported.
const START_INTERVAL: Duration = Duration::from_millis(20);
/// Metadata of `OUTCOME_UNKNOWN`: the write may be repeated in the children of this shard.
const INTERRUPTED: &str = "split_shard";

impl Routing {
    /// Runs a request for a user's key with its shard, and with this node's replica if that serves it. Runs it
    /// again if the shard splits.
    pub async fn on_shard_of<T, F>(
        &self,
        key: &[u8],
        call: &CallOptions,
        attempt: impl Fn(ShardId, Option<Shard>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut maybe_applied = false;
        loop {
            let id = self.topology().shard_of(key);
            self.check_named_shard(call).map_err(|status| final_status(status, maybe_applied))?;
            let mut shard = self.local_for(id, call);
            if shard.is_none() && self.is_unlisted_child(id) {
                Box::pin(self.wait_started(id, call.deadline)).await;
                shard = self.local_for(id, call);
            }
            let status = match attempt(id, shard).await {
                Ok(reply) => return Ok(reply),
                Err(status) => status,
            };
            let is_interrupted = shard_in(&status, INTERRUPTED) == Some(id);
            // Each round goes one level down the tree, so the loop ends.
            if !(is_interrupted || self.learn_split(&status)) || !self.has_split(id) {
                return Err(if maybe_applied { final_status(status, true) } else { status });
            }
            maybe_applied |= is_interrupted;
        }
    }

    /// Fails if the shard has split to which another region has sent the request.
    pub fn check_named_shard(&self, call: &CallOptions) -> Result<(), Status> {
        let named = call.only_shard.filter(|&it| self.has_split(it));
        named.map_or(Ok(()), |it| Err(self.split_status(it)))
    }

    /// Runs `attempt`, which chooses its shards itself, again whenever one of them has split.
    pub async fn across_splits<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let count = || self.topology().splits.map().count();
        loop {
            let before = count();
            match attempt().await {
                Err(status) if self.learn_split(&status) && before < count() => {}
                result => return result,
            }
        }
    }

    /// This node's replica of the shard that now has a key, for the rest of a request that began in its parent.
    pub async fn successor(&self, key: &[u8], deadline: Instant) -> Option<Shard> {
        let mut replicas = self.shards().watch_replicas();
        loop {
            let id = self.topology().shard_of(key);
            let (is_expected, shard) = (self.hosts_parent_of(id), self.shards().serving(id));
            if shard.is_some() || !is_expected || deadline <= Instant::now() {
                return shard;
            }
            let _ = timeout_at(Instant::now() + START_INTERVAL, replicas.changed()).await;
        }
    }

    pub fn has_split(&self, id: ShardId) -> bool {
        self.topology().splits.has_split(id)
    }

    /// Resolves when this node knows that a shard has split. Cancellation safe.
    pub(crate) async fn wait_split(&self, id: ShardId) {
        // The topology has the sender.
        let _ = self.topology().splits.watch().wait_for(|map| map.has_split(id)).await;
    }

    /// Fails if a shard has passed its users' keys to its children.
    pub fn check_user_data(&self, shard: &Shard) -> Result<(), Status> {
        let has_split = shard.is_sealed() || self.has_split(shard.id());
        if has_split { Err(self.split_status(shard.id())) } else { Ok(()) }
    }

    /// The shards with the keys of a namespace.
    pub fn shards_of(&self, namespace: NamespaceId) -> Vec<ShardId> {
        match namespace.is_system() {
            true => vec![self.topology().catalog_shard()],
            false => self.shards().data_ids().collect(),
        }
    }

    /// Whether a status says that a shard of this region has split. This node then routes to its children.
    pub fn learn_split(&self, status: &Status) -> bool {
        let is_split = Reason::of(status) == Some(Reason::ShardSplit);
        let Some(id) = self.local_shard_in(status).filter(|_| is_split) else { return false };
        self.topology().splits.learn(id);
        true
    }

    /// Turns the refusal of a node that has routed a request for `asked` to a descendant into `SHARD_SPLIT`.
    pub(crate) fn noting_split(&self, asked: ShardId, refusal: Status) -> Status {
        self.learn_split(&refusal);
        let is_below = |id| id != asked && self.topology().tree().is_within(id, asked);
        let is_redirect =
            matches!(Reason::of(&refusal), Some(Reason::NotLeader | Reason::NoLeader));
        if is_redirect && self.local_shard_in(&refusal).is_some_and(is_below) {
            return self.split_status(asked);
        }
        refusal
    }

    /// The shard that a status names, if it is known to come from this region.
    fn local_shard_in(&self, status: &Status) -> Option<ShardId> {
        let is_local = metadata(status, "region")? == self.topology().local_name();
        shard_in(status, "shard").filter(|_| is_local)
    }

    /// The status for a shard that is sealed in this region.
    pub fn split_status(&self, shard: ShardId) -> Status {
        self.status(ShardError::Split { shard })
    }

    /// The status of a call between regions, of which `region` has yet to split this shard.
    pub fn split_pending(&self, region: RegionId, shard: ShardId) -> Status {
        let text = must_split_first(self.topology(), region, shard);
        let region = self.topology().region_name(region);
        Reason::SplitPending.status(text, &[("region", region), ("shard", shard.to_string())])
    }

    /// Whether a shard is a child that the roster does not have yet, so that its group may not be running.
    pub(crate) fn is_unlisted_child(&self, id: ShardId) -> bool {
        let parent = self.topology().tree().parent(id);
        parent.is_some_and(|it| self.has_split(it) && !self.shards().roster().has_replaced(it))
    }

    /// Waits a moment for a child that this node is about to start.
    async fn wait_started(&self, id: ShardId, deadline: Instant) {
        let _stage = tombolo_trace::enter(Stage::Retry);
        let (shards, until) = (self.shards(), deadline.min(Instant::now() + START_TIMEOUT));
        let mut replicas = shards.watch_replicas();
        while self.hosts_parent_of(id)
            && shards.serving(id).is_none()
            && shards.leader_of(id).is_none()
            && Instant::now() < until
        {
            let _ = timeout_at(Instant::now() + START_INTERVAL, replicas.changed()).await;
        }
    }

    fn hosts_parent_of(&self, id: ShardId) -> bool {
        let has_parent = |parent| self.shards().replica(parent).is_ok();
        self.topology().tree().parent(id).is_some_and(has_parent)
            && self.shards().role(id).is_host()
    }
}

/// The metadata of a refusal by a shard. That of a child tells other nodes of the region about the split.
pub(crate) fn naming_shard(topology: &Topology, id: ShardId) -> Vec<(&'static str, String)> {
    let is_child = topology.tree().parent(id).is_some_and(|it| topology.splits.has_split(it));
    let region = is_child.then(|| ("region", topology.local_name()));
    [("shard", id.to_string())].into_iter().chain(region).collect()
}

/// The status of a write that may have had an effect before its shard split, and that is safe to repeat.
pub(crate) fn interrupted(shard: ShardId, text: String) -> Status {
    Reason::OutcomeUnknown.status(text, &[(INTERRUPTED, shard.to_string())])
}

pub fn shard_in(status: &Status, name: &str) -> Option<ShardId> {
    metadata(status, name)?.parse().ok().map(ShardId)
}

fn metadata(status: &Status, name: &str) -> Option<String> {
    status.get_details_error_info()?.metadata.remove(name)
}
