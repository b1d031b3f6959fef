//! What a commit over several shards asks the leader of each.

use std::{collections::BTreeMap, future::pending};

use bytes::Bytes;
use futures::FutureExt as _;
use tokio::time::Instant;
use tombolo_core::{
    HybridTime, NamespaceId, VersionVector,
    command::{FailedCheck, Rejection},
    commit::{Attempt, Step, StepOutcome, Vote},
    retention::Growth,
    token::SessionToken,
};
use tombolo_edge::{
    ask::{Question, decode, encode},
    hosts::Route,
};
use tombolo_peers::regions::home::ReadKeys;
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Shard, ShardError, Turn};
use tonic::Status;

use crate::values::{Values, retention::WholeCommit};

#[derive(Clone, prost::Message)]
pub struct TakeStep {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) step: Bytes,
    #[prost(bool, tag = "2")]
    pub(super) waits: bool,
    /// What the session has seen in the shard.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(super) seen: Option<Bytes>,
    /// Whether it waits for a lock that only its coordinator would release in time.
    #[prost(bool, tag = "4")]
    pub(super) needs_caller: bool,
    /// This field and the next four are those of `WholeCommit`.
    #[prost(fixed64, optional, tag = "5")]
    pub(super) now: Option<u64>,
    #[prost(bool, tag = "6")]
    pub(super) skips_quota: bool,
    #[prost(sint64, tag = "7")]
    pub(super) other_bytes: i64,
    #[prost(sint64, tag = "8")]
    pub(super) other_keys: i64,
    #[prost(bool, tag = "9")]
    pub(super) has_effect: bool,
    /// The namespace whose history the coordinator needs for the witnesses of its reply.
    #[prost(uint32, optional, tag = "10")]
    pub(super) history_of: Option<u32>,
}

#[derive(Clone, prost::Message)]
pub struct StepTaken {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) outcome: Bytes,
    /// What the shard must apply before the next attempt.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) needed: Option<Bytes>,
    #[prost(uint64, tag = "3")]
    pub(super) floor: u64,
    #[prost(uint64, tag = "4")]
    pub(super) term: u64,
    #[prost(uint64, tag = "5")]
    pub(super) index: u64,
    /// The growth of a prepared part, if its namespace has a quota.
    #[prost(sint64, tag = "6")]
    pub(super) added_bytes: i64,
    #[prost(sint64, tag = "7")]
    pub(super) added_keys: i64,
    /// If the part has taken effect: the history of the namespace that the question has named.
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub(super) history: Option<Bytes>,
}

impl Question for TakeStep {
    const NAME: &'static str = "take a step of a commit";
    const ROUTE: Route = Route::Leader;
    type Answer = StepTaken;
    type Context = Values;

    fn is_frequent(&self) -> bool {
        !self.needs_caller
    }

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<StepTaken, Status> {
        let (gateway, mut step) = (values.gateway(), decode::<Step>(&self.step)?);
        let (mut turn, to_status) = (Turn::new(self.waits), |error| gateway.status(error));
        let locked = |needed| StepTaken {
            outcome: encode(&StepOutcome::LOCKED),
            needed,
            ..Default::default()
        };
        if let Some(part) = step.part() {
            let namespace = gateway.namespace_of_number(part.write.namespace.0, deadline).await?;
            gateway.require_held(shard, namespace.id, deadline).await?;
            if let Some(seen) = &self.seen
                && !shard.frontier(namespace.id).covers_all(&decode(seen)?)
            {
                return Ok(locked(Some(seen.clone())));
            }
            // First, because the holder of a lock may change the document that a schema is checked against.
            if !shard
                .commits()
                .wait_for_turn(&step, &mut turn, deadline)
                .await
                .map_err(to_status)?
            {
                return Ok(locked(None));
            }
            if let Step::Prepare { part, .. } | Step::Decide { part, .. } = &mut step {
                let whole = WholeCommit {
                    now: self.now.map(HybridTime::from_bits),
                    skips_quota: self.skips_quota,
                    has_effect: self.has_effect,
                    others: Growth { bytes: self.other_bytes, keys: self.other_keys },
                };
                values
                    .admit_part(shard, &namespace, &mut part.write, whole, deadline)
                    .boxed()
                    .await?;
            }
        }
        let preparing =
            if let Step::Prepare { attempt, .. } = &step { Some(*attempt) } else { None };
        let taken = shard.commits().step_in_turn(step, turn, deadline).boxed().await;
        let (mut outcome, revision) = taken.map_err(to_status)?;
        let mut needed = None;
        if let Some(Vote::Refused(Rejection::ContextAhead { needed: events, .. })) = &outcome.vote {
            (needed, outcome.vote) = (Some(events.to_bytes()), Some(Vote::Locked));
        }
        let growth = match preparing {
            Some(attempt) => growth_of_part(shard, attempt).await.map_err(to_status)?,
            None => Growth::default(),
        };
        let floor = shard.store().commit_marks().floor.to_bits();
        let is_done = matches!(outcome.vote, Some(Vote::Done(_)));
        let history = self.history_of.filter(|_| is_done).map(|namespace| {
            encode(&shard.store().with_history(NamespaceId(namespace), |history| history.cloned()))
        });
        Ok(StepTaken {
            outcome: encode(&outcome),
            needed,
            floor,
            term: revision.term,
            index: revision.index,
            added_bytes: growth.bytes,
            added_keys: growth.keys,
            history,
        })
    }
}

/// What a prepared part will add to the quotas. Its keys are locked, so that does not change.
async fn growth_of_part(shard: &Shard, attempt: Attempt) -> Result<Growth, ShardError> {
    let has_quota = |namespace| {
        shard
            .policy(namespace)
            .is_some_and(|policy| policy.version().settings.retention.has_quota())
    };
    let parts = shard.store().parts();
    match parts.get(attempt).map(|prepared| &prepared.part.write) {
        Some(write) if has_quota(write.namespace) => shard.growth_of(write).await,
        Some(_) | None => Ok(Growth::default()),
    }
}

/// Waits until the shard has a leader that has applied some events.
#[derive(Clone, prost::Message)]
pub struct CatchUp {
    #[prost(uint32, tag = "1")]
    pub(super) namespace: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) needed: Bytes,
    /// If not empty, the home of this key is asked to send them ahead of its schedule.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) home_of: Bytes,
}

impl Question for CatchUp {
    const NAME: &'static str = "catch up for a commit";
    const ROUTE: Route = Route::Leader;
    type Answer = ();
    type Context = Values;

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (namespace, needed) =
            (NamespaceId(self.namespace), decode::<VersionVector>(&self.needed)?);
        let urge = async {
            let keys = ReadKeys::Listed(std::slice::from_ref(&self.home_of));
            // The events also arrive if this fails.
            let _ = values
                .regions()
                .catch_up_with_homes(shard, namespace, keys, deadline)
                .boxed()
                .await;
            pending().await
        };
        let applied = tokio::select! {
            biased;
            applied = shard.wait_applied(namespace, &needed, deadline) => applied,
            never = urge, if !self.home_of.is_empty() => never,
        };
        values.gateway().check_still_held(shard, namespace)?;
        applied.map_err(|error| values.gateway().status(error))
    }
}

/// Reads the keys of failed checks that the shard has.
#[derive(Clone, prost::Message)]
pub struct ReadChecked {
    #[prost(uint32, tag = "1")]
    pub(super) namespace: u32,
    /// By the positions of their checks.
    #[prost(btree_map = "uint32, bytes", tag = "2")]
    pub(super) keys: BTreeMap<u32, Bytes>,
}

impl Question for ReadChecked {
    const NAME: &'static str = "read checked keys";
    const ROUTE: Route = Route::Leader;
    type Answer = pb::CommitResponse;
    type Context = Values;

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<pb::CommitResponse, Status> {
        let gateway = values.gateway();
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        gateway.prepare_read(shard, namespace.id, &Consistency::Linearizable, deadline).await?;
        let mut failed = Vec::new();
        for (&position, key) in &self.keys {
            if shard.topology().tree().contains(shard.id(), key) {
                let actual =
                    shard.record(namespace.id, key).await.map_err(|it| gateway.status(it))?;
                let actual = actual.filter(|_| !namespace.rule.is_typed());
                failed.push((key.clone(), FailedCheck { check: position as usize, actual }));
            }
        }
        let session = SessionToken::default();
        let response = values.encode_not_committed((&namespace, shard), &session, failed).await?;
        gateway.check_still_held(shard, namespace.id).map(|()| response)
    }
}

/// See [`tombolo_shard::ShardPolicies::may_be_late`].
#[derive(Clone, prost::Message)]
pub struct MayBeLate {
    #[prost(uint32, tag = "1")]
    pub(super) namespace: u32,
    /// Any of the commit. All have the same home.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) key: Bytes,
    #[prost(bool, tag = "3")]
    pub(super) merges: bool,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) events: Bytes,
}

impl Question for MayBeLate {
    const NAME: &'static str = "may a part be late";
    const ROUTE: Route = Route::Leader;
    type Answer = bool;
    type Context = Values;

    async fn answer(&self, _: &Values, shard: &Shard, _: Instant) -> Result<bool, Status> {
        let target = (NamespaceId(self.namespace), &self.key[..]);
        Ok(shard.policies().may_be_late(target, self.merges, &decode(&self.events)?))
    }
}

/// Lists the attempts that have a part in the shard, after a read index.
#[derive(Clone, prost::Message)]
pub struct ListParts {}

impl Question for ListParts {
    const NAME: &'static str = "list prepared parts";
    const ROUTE: Route = Route::Leader;
    type Answer = Bytes;
    type Context = Values;

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        values.gateway().read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
        Ok(encode(&Vec::from_iter(shard.store().parts().iter().map(|(attempt, _)| attempt))))
    }
}
