//! Splitting shards inside one region. `docs/internals/splitting.md` explains the steps.
//!
//! Nothing here is stored: after a crash, the roster, the seal and the children's data and logs show what is
//! left to do.
//!
//! Invariants:
//! * A child that has Raft state is never built: its data would go back to the seal.
//! * A parent's group runs until the roster has its children, so that every voter can learn of the seal.
//! * Every node takes the lowest id first, so that nodes and regions never wait for each other in a circle.
//!
//! Not here: copying (`tombolo-storage`), dropping parents (`supervisor.rs`), other regions
//! (`tombolo-replication`).

mod children;
mod prepare;
mod progress;
mod replace;
mod seal;
mod splitter;
mod state;
mod stopwatch;
mod wait;

use std::{collections::BTreeMap, sync::atomic::Ordering};

use tokio::time::Instant;
use tombolo_core::{
    Actor, NamespaceId, NodeId, ShardId,
    level::THIRD,
    roster::{Roster, RosterError, SplitDecision},
    split::WriteRange,
};

pub use self::{
    progress::{ShardSplit, SplitPhase, SplitProgress},
    replace::{awaited_nodes, replace_parents},
    state::SplitStep,
};
pub(crate) use self::{splitter::Splitter, state::SplitState};
use crate::{catalog::NodesError, error::ShardError, shard::Shard, shards::Shards};

impl Shard {
    /// Whether this replica has applied a seal.
    pub fn is_sealed(&self) -> bool {
        self.store().sealed().is_some()
    }

    /// On the leader: whether only other regions can still delay the seal.
    pub fn is_prepared(&self) -> bool {
        self.inner.is_prepared.load(Ordering::Relaxed) || self.is_sealed()
    }

    /// Waits until this replica has applied a seal. Cancellation safe.
    pub async fn sealed(&self) {
        // The store has the sender.
        let _ = self.store().watch_sealed().wait_for(Option::is_some).await;
    }

    /// Fails if this shard's children have taken over a namespace.
    ///
    /// # Errors
    /// [`ShardError::Split`].
    pub fn check_unsealed(&self, namespace: NamespaceId) -> Result<(), ShardError> {
        if !namespace.is_system() && self.is_sealed() { Err(self.split_error()) } else { Ok(()) }
    }

    /// The refusal of a sealed shard. From now on, this node routes requests to the children.
    pub(crate) fn split_error(&self) -> ShardError {
        self.topology().splits.learn(self.id());
        ShardError::Split { shard: self.id() }
    }

    /// [`Splits::is_retired`](crate::catalog::Splits::is_retired), from the moment that this replica is sealed.
    pub fn is_retired(&self) -> bool {
        self.store().sealed().is_some_and(|it| !it.is_catalog())
            || self.topology().splits.is_retired(self.id())
    }

    /// Waits until this replica is [retired](Self::is_retired) by its seal. Cancellation safe.
    pub async fn retired(&self) {
        if self.id() == self.topology().catalog_shard() {
            std::future::pending::<()>().await;
        }
        self.sealed().await;
    }

    /// Whether a namespace is still this shard's. After a seal, only the catalog's shard keeps any.
    pub fn has_namespace(&self, id: NamespaceId) -> bool {
        !self.is_sealed() || (id.is_system() && self.id() == self.topology().catalog_shard())
    }

    /// An actor's writes above `after` and up to `last`, for a count across shards.
    pub fn write_range(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        after: u64,
        last: u64,
    ) -> WriteRange {
        let seals = self.store().seqs_at_seals(namespace, actor);
        WriteRange { shard: self.id(), actor, after, last, seals }
    }

    /// Sends the caller to the children, instead of letting it look for a parent's leader.
    pub(crate) fn or_split(&self, error: ShardError) -> ShardError {
        use ShardError::{NoQuorum, NotLeader, Split, Stopped};
        let lacks_leader = matches!(error, NotLeader { .. } | NoQuorum { .. } | Stopped { .. });
        let has_split = matches!(error, Split { .. }) || (lacks_leader && self.is_retired());
        if has_split { self.split_error() } else { error }
    }

    /// Records the seals that this replica proves.
    pub(crate) fn reveal_splits(&self) {
        let (splits, id) = (&self.topology().splits, self.id());
        if let Some(sealed) = self.is_sealed().then_some(id).or(splits.tree().parent(id)) {
            splits.learn(sealed);
        }
    }
}

impl Shards {
    /// Records a decision in the roster, on the leader of the catalog's shard. Returns whether it is new.
    ///
    /// # Errors
    /// See [`Self::change_roster`].
    pub async fn decide_split(
        &self,
        decision: SplitDecision,
        deadline: Instant,
    ) -> Result<bool, NodesError> {
        let decide = |roster: &Roster| {
            if roster.level < THIRD {
                return Err(RosterError::NoPlacement);
            }
            let next = roster.decide_split(&decision);
            Ok((next.is_some(), next))
        };
        let is_new = self.change_roster(deadline, decide).await?;
        if is_new {
            tracing::info!(shards = decision.count, "this region begins to split its shards");
        }
        Ok(is_new)
    }

    /// Whether the roster has fewer shards than it should.
    pub fn is_splitting(&self) -> bool {
        self.roster().is_splitting()
    }

    /// How far this region has split, according to the last reports of its nodes.
    pub fn split_progress(&self) -> SplitProgress {
        progress::of_region(self)
    }

    /// The shards that this node is splitting.
    pub fn own_splits(&self) -> BTreeMap<ShardId, ShardSplit> {
        self.split_state.reports_of(self.topology().node)
    }

    /// Records the [`own_splits`](Self::own_splits) of another node.
    pub fn record_splits(&self, node: NodeId, reports: BTreeMap<ShardId, ShardSplit>) {
        for (&id, _) in reports.iter().filter(|(_, it)| it.phase == SplitPhase::Sealed) {
            self.topology().splits.learn(id);
        }
        self.split_state.replace_reports(node, reports);
    }

    /// Makes this node's splits wait before a step, or lets them continue. For tests.
    pub fn suspend_splits_before(&self, step: Option<SplitStep>) {
        self.split_state.suspend_before(step);
    }

    /// Whether a split has reached that step. For tests.
    pub fn has_suspended_split(&self) -> bool {
        self.split_state.has_suspended()
    }
}
