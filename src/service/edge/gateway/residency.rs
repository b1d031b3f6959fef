//! Refuses requests for a namespace that this region does not hold.
//!
//! A handler checks twice. [`Gateway::require_held`] comes after the access check, and before anything
//! that sends a key to another region or quotes it. [`Gateway::check_still_held`] comes after each read,
//! because an erased namespace or a dropped replica would otherwise look empty.
//!
//! Not here: the texts of the refusals (`status`), and who may write a key (`tombolo_peers::regions::home`).

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, RegionId,
    policy::{Recorded, Stage},
    split::RangeShards,
};
use tombolo_shard::{Consistency, Shard, ShardError};
use tonic::Status;

use crate::{
    ask::{Question, ask_leaves},
    gateway::{CallOptions, Gateway},
    reason::Reason,
};

/// How long a replica may take to catch up, before it refuses a request by its own state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails unless a shard holds a namespace.
#[derive(Clone, prost::Message)]
pub struct RequireHeld {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    /// Whether it is enough that the shard has not handed its data over yet.
    #[prost(bool, tag = "2")]
    may_be_leaving: bool,
}

impl Question for RequireHeld {
    const NAME: &'static str = "require held";
    type Answer = ();
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<(), Status> {
        let namespace = NamespaceId(self.namespace);
        if self.may_be_leaving && shard.policies().stage_of(namespace).is_source() {
            return Ok(());
        }
        gateway.require_held(shard, namespace, deadline).await
    }
}

impl Gateway {
    /// Fails unless this region holds a namespace in a shard. A regressed region holds none with a policy.
    ///
    /// Cancellation safe: it only reads.
    pub async fn require_held(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), Status> {
        if serves_at_once(shard, namespace) {
            return Ok(());
        }
        // On the heap, so that the futures of other requests stay small.
        Box::pin(async {
            let checked =
                tokio::time::timeout_at(deadline, shard.trust().wait_for_start_check()).await;
            checked.map_err(|_| self.status(ShardError::DeadlineExceeded { shard: shard.id() }))?;
            shard.trust().check_not_regressed().map_err(|error| self.status(error))?;
            shard.policies().settled_policy(namespace, halfway_to(deadline)).await;
            if !shard.policies().holds(namespace) {
                self.catch_up_briefly(shard, namespace, deadline).await;
            }
            // Its children may have taken further steps.
            if self.topology().splits.is_retired(shard.id()) {
                return Err(self.routing.split_status(shard.id()));
            }
            shard.policies().check_held(namespace).map_err(|error| self.status(error))
        })
        .await
    }

    /// Like [`Self::require_held`], for all shards of a range.
    pub async fn require_all_held(
        &self,
        namespace: NamespaceId,
        shards: &RangeShards,
        deadline: Instant,
    ) -> Result<(), Status> {
        let question = RequireHeld { namespace: namespace.0, may_be_leaving: false };
        self.require_of_all(question, shards, deadline).await
    }

    /// Like [`Self::require_all_held`], but also accepts a region that has not handed its data over yet.
    pub async fn require_source(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), Status> {
        let question = RequireHeld { namespace: namespace.0, may_be_leaving: true };
        self.require_of_all(question, &RangeShards::default(), deadline).await
    }

    async fn require_of_all(
        &self,
        question: RequireHeld,
        shards: &RangeShards,
        deadline: Instant,
    ) -> Result<(), Status> {
        // Without a policy, every region holds a namespace. The check after each read finds a new one.
        let id = NamespaceId(question.namespace);
        if self.shards().local_replicas().all(|shard| shard.policy(id).is_none()) {
            return Ok(());
        }
        ask_leaves(self, shards.leaves(&self.topology().splits.map()), &question, deadline)
            .await
            .all()
            .map(drop)
    }

    /// Like [`Self::require_held`], for the shards that this node serves, such as the catalog's. For
    /// requests whose other shards are checked by their hosts.
    pub async fn require_held_here(
        &self,
        namespace: NamespaceId,
        call: &CallOptions,
    ) -> Result<(), Status> {
        let is_gone =
            |it: &Shard| self.routing.has_moved(it) || self.topology().splits.is_retired(it.id());
        let is_in_doubt = |it: &Shard| {
            !serves_at_once(it, namespace)
                && self.routing.local_for(it.id(), call).is_some()
                && !is_gone(it)
        };
        let shards: Vec<_> = self.shards().local_replicas().filter(is_in_doubt).collect();
        let checks = shards.into_iter().map(|shard| async move {
            let held = self.require_held(&shard, namespace, call.deadline).await;
            if is_gone(&shard) { Ok(()) } else { held }
        });
        join_all(checks).await.into_iter().collect()
    }

    /// Passes on the result of checking grants for keys, on a node without their shard. A refusal quotes a
    /// key, which only a holder may do.
    pub async fn require_granted(
        &self,
        namespace: NamespaceId,
        granted: Result<(), Status>,
        call: &CallOptions,
    ) -> Result<(), Status> {
        if granted.is_err() {
            self.require_held(self.shards().catalog_shard(), namespace, call.deadline).await?;
        }
        granted
    }

    /// Fails if this replica has closed, split or stopped holding a namespace, so that a read may be incomplete.
    pub fn check_still_held(&self, shard: &Shard, namespace: NamespaceId) -> Result<(), Status> {
        let held = shard.policies().check_still_held(namespace);
        if !namespace.is_system() {
            self.routing.check_user_data(shard)?;
        }
        shard.check_open().and(held).map_err(|error| self.status(error))
    }

    /// Lets this replica apply the policy that its leader has, if the leader responds soon.
    pub async fn catch_up_briefly(&self, shard: &Shard, namespace: NamespaceId, deadline: Instant) {
        let until = halfway_to(deadline).min(Instant::now() + CATCH_UP_TIMEOUT);
        // The catalog's shard records policies even after it has split.
        let namespace = if shard.is_sealed() { NamespaceId::CATALOG } else { namespace };
        // If it fails, the replica's own state is the best answer.
        let _ = self.prepare_read(shard, namespace, &Consistency::Linearizable, until).await;
    }

    /// The other holders of a namespace that are neither fenced nor removed.
    pub fn other_holders(&self, shard: &Shard, namespace: NamespaceId) -> Vec<RegionId> {
        let peers = self.topology().peers().into_iter().map(|peer| peer.id);
        peers.filter(|&peer| shard.holders().include(namespace, peer)).collect()
    }

    /// Like [`Self::check_regions`], but counts only the holders of a namespace.
    pub fn check_holders(
        &self,
        (shard, namespace): (&Shard, NamespaceId),
        field: &str,
        count: u32,
    ) -> Result<(), Status> {
        if count == 0 || shard.policy(namespace).is_none() {
            return self.check_regions(field, count);
        }
        let others = self.other_holders(shard, namespace).len();
        if count as usize <= others {
            return Ok(());
        }
        let name = self.namespace_name(namespace);
        let text =
            format!("{field} is {count}, but only {others} other regions hold namespace `{name}`");
        Err(Reason::AckRegionsTooMany.status(text, &[("max", others.to_string())]))
    }

    /// Whether this node's catalog has a newer policy than a shard has recorded.
    pub fn is_outdated(&self, recorded: &Recorded) -> bool {
        let listed = self.topology().policies.of(recorded.version().namespace);
        listed.is_some_and(|it| it.is_authenticated && !recorded.stamp().covers(it.policy.stamp()))
    }
}

fn serves_at_once(shard: &Shard, namespace: NamespaceId) -> bool {
    shard
        .policy(namespace)
        .is_none_or(|it| it.stage == Stage::Holding && shard.trust().is_trusted())
}

/// The end of a wait that leaves the request time for its work.
pub fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}
