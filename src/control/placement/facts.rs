//! What decisions about the whole region must know of every shard, wherever its replicas are.
//!
//! Invariant: a caller gets the facts of all shards, or an error.
//!
//! Not here: the calls to other nodes (`tombolo-service`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tombolo_core::{
    Actor, Member, MemberState, Members, NamespaceId, RegionId, ShardId,
    codec::{Codec, DecodeError, Reader, Writer, fields},
    policy::{Next, Stage, Standing},
};
use tombolo_shard::{Shard, ShardError};

use super::Placement;

/// Callers may hold the catalog's lock, so a shard without hosts must not delay them for long.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Format version of [`ShardFacts`] between nodes.
const VERSION: u8 = 1;

/// The calls to other nodes that this crate needs. They are made only in a region with placement.
pub trait OtherNodes: Send + Sync {
    /// The facts of those `shards` of which a host answers in time.
    fn ask_facts(
        &self,
        shards: Vec<ShardId>,
        deadline: Instant,
    ) -> BoxFuture<'_, BTreeMap<ShardId, ShardFacts>>;

    /// [`tombolo_shard::lease::Leases::answering_holders`] in the shard that has succeeded the catalog's;
    /// empty if it has no leader.
    fn ask_answering_holders(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> BoxFuture<'_, BTreeSet<RegionId>>;

    /// Tries to call [`receive_progress`](crate::PolicyRollout::receive_progress) on the leader of the catalog's shard.
    fn send_progress(&self, reports: Bytes, deadline: Instant) -> BoxFuture<'_, ()>;
}

/// No host of a shard has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no host of shard {0} answers: see `tombolo ctl placement status`")]
pub struct Unanswered(pub ShardId);

impl From<Unanswered> for ShardError {
    fn from(Unanswered(shard): Unanswered) -> Self {
        Self::NotLeader { shard, leader: None }
    }
}

/// The state of a shard, as one of its replicas has applied it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFacts {
    /// See [`Shard::own_member`].
    pub member: Member,
    pub(crate) members: Members,
    /// The last incarnation of each region whose writes the shard has.
    pub writers: BTreeMap<RegionId, u32>,
    /// The namespaces with a recorded policy.
    pub(crate) stages: BTreeMap<NamespaceId, Stage>,
    /// The namespaces that it still copies from a holder with all data.
    pub(crate) copying: BTreeSet<NamespaceId>,
    /// Whether it is active, and has a leader with a majority.
    pub(crate) is_working: bool,
}

fields!(ShardFacts { member, members, writers, stages, copying, is_working });

impl ShardFacts {
    pub fn of(shard: &Shard) -> Self {
        // First: a shard records the policies before it becomes active.
        let member = shard.own_member();
        let (store, mut writers) = (shard.store(), BTreeMap::new());
        for frontier in store.frontiers().values() {
            for (Actor { region, incarnation }, _) in frontier.iter() {
                let last = writers.entry(region).or_insert(incarnation);
                *last = incarnation.max(*last);
            }
        }
        let policies = store.policies();
        Self {
            member,
            members: store.members(),
            writers,
            stages: policies.iter().map(|(&id, it)| (id, it.stage)).collect(),
            copying: policies.into_keys().filter(|&id| is_copying(shard, id)).collect(),
            is_working: !shard.is_leaderless() && member.state == MemberState::Active,
        }
    }

    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| {
            writer.u8(VERSION);
            self.encode(writer);
        })
    }

    /// # Errors
    /// If the bytes are not from [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("facts of a shard", VERSION, bytes, Self::decode)
    }
}

impl Placement {
    /// Only the first call has an effect. The reference is weak, because its target has this placement.
    pub fn connect(&self, others: Weak<dyn OtherNodes>) {
        let _ = self.other_nodes.set(others);
    }

    pub(crate) fn other_nodes(&self) -> Option<Arc<dyn OtherNodes>> {
        self.other_nodes.get()?.upgrade()
    }

    /// The facts of every shard.
    ///
    /// Cancellation safe: it only reads.
    ///
    /// # Errors
    /// The first shard of which no host answers.
    pub async fn all_facts(
        &self,
        deadline: Instant,
    ) -> Result<BTreeMap<ShardId, ShardFacts>, Unanswered> {
        loop {
            let ids: Vec<_> = self.shards.ids().collect();
            let all = self.facts_of(&ids, deadline).await;
            // Otherwise a shard has split meanwhile.
            if self.shards.ids().eq(ids) {
                return all;
            }
        }
    }

    async fn facts_of(
        &self,
        ids: &[ShardId],
        deadline: Instant,
    ) -> Result<BTreeMap<ShardId, ShardFacts>, Unanswered> {
        let ids = || ids.iter().copied();
        let local = |id| {
            let shard = self.shards.serving(id)?;
            let facts = ShardFacts::of(&shard);
            shard.check_open().is_ok().then_some((id, facts))
        };
        let mut all: BTreeMap<_, _> = ids().filter_map(local).collect();
        let remote: Vec<_> = ids().filter(|id| !all.contains_key(id)).collect();
        if let Some(others) = self.other_nodes().filter(|_| !remote.is_empty()) {
            all.extend(others.ask_facts(remote, deadline.min(Instant::now() + TIMEOUT)).await);
        }
        let missing = ids().find(|id| !all.contains_key(id));
        missing.map_or(Ok(all), |shard| Err(Unanswered(shard)))
    }
}

/// Whether a shard still copies a namespace from a holder that has all of it, or is about to serve its own copy.
fn is_copying(shard: &Shard, namespace: NamespaceId) -> bool {
    let is_copying = |standing: &Standing<'_>, _| {
        let is_source = |&region: &RegionId| {
            !standing.members.get(region).state.is_excluded()
                && standing.of(region).is_none_or(|it| it.stage == Stage::Holding)
        };
        standing.recorded.is_holder()
            && standing.recorded.stage != Stage::Holding
            && (standing.holders().iter().any(is_source)
                || !matches!(standing.next(), Next::Wait(_)))
    };
    shard.holders().with_standing(namespace, is_copying) == Some(true)
}
