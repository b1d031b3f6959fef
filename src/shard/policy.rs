//! A namespace's policy in one shard: whether the shard may serve it, and sending it ahead of its
//! schedule.
//!
//! * `holders`: the regions that count for a namespace.
//! * `lease`: the confirmations that a region needs under `read_only`.
//! * `stable`: what all holders have applied.
//! * `waits`: the regions that requests wait for.
//!
//! Not here: the rules ([`tombolo_core::policy`]), and their rollout (`tombolo-control`).

pub(crate) mod holders;
pub mod lease;
mod stable;
pub(crate) mod waits;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use tombolo_core::{
    Actor, Command, NamespaceId, VersionVector,
    command::{RecordPolicy, TakeStep, Write},
    policy::{Epoch, EpochKind, NamespacePolicy, Next, Recorded, Refusal, Stage, Stamp, Step},
};

use crate::{error::ShardError, shard::Shard};

/// How long a request waits for a shard to record a namespace's first policy.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// For each namespace, the changes that links send without regard to its schedule.
pub type Urgent = BTreeMap<NamespaceId, VersionVector>;

/// How one shard obeys the policies of its namespaces.
#[derive(Clone, Copy)]
pub struct ShardPolicies<'a> {
    shard: &'a Shard,
}

impl Shard {
    pub const fn policies(&self) -> ShardPolicies<'_> {
        ShardPolicies { shard: self }
    }

    /// The policy that this shard obeys; `None` if every region holds and writes the namespace. Until
    /// the shard has recorded the catalog's first one, it has the stage `Suspended`.
    pub fn policy(&self, namespace: NamespaceId) -> Option<Arc<Recorded>> {
        self.store().policy(namespace).or_else(|| {
            let policy = self.topology().policies.of(namespace)?.policy.clone();
            Some(Arc::new(Recorded::new(policy, self.actor(), Stage::Suspended)))
        })
    }
}

impl ShardPolicies<'_> {
    pub fn stage_of(self, namespace: NamespaceId) -> Stage {
        self.shard.policy(namespace).map_or(Stage::Holding, |recorded| recorded.stage)
    }

    /// Whether this replica has all data of a namespace, and is not leaving it.
    pub fn holds(self, namespace: NamespaceId) -> bool {
        self.stage_of(namespace) == Stage::Holding
    }

    /// Whether this replica has carried out the catalog's policy of a namespace. No step is then due, and
    /// its progress stays the same, until a policy, a region's progress or a membership changes.
    pub fn has_carried_out(self, namespace: NamespaceId) -> bool {
        if self.shard.is_retired() {
            return true;
        }
        let listed = self.shard.topology().policies.of(namespace);
        let Some(recorded) = self.shard.store().policy(namespace) else { return listed.is_none() };
        let rests = self.shard.holders().with_standing(namespace, |it, _| {
            it.next() == Next::Rest && it.uncovered_leavers().is_empty()
        });
        matches!(recorded.stage, Stage::Holding | Stage::Absent)
            && (recorded.is_deleted
                || listed.is_none_or(|it| recorded.stamp().covers(it.policy.stamp())))
            && rests != Some(false)
            && recorded.version().heirs.is_empty()
    }

    /// The stamp of the policy that this replica has recorded.
    pub fn stamp(self, namespace: NamespaceId) -> Stamp {
        self.shard.store().policy(namespace).map_or(Stamp::ZERO, |recorded| recorded.stamp())
    }

    /// Like [`policy`](crate::Shard::policy), after a short wait if the shard is about to record its first one.
    ///
    /// Cancellation safe: it only waits.
    pub async fn settled_policy(
        self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Option<Arc<Recorded>> {
        let policy = self.shard.policy(namespace)?;
        if policy.stage != Stage::Suspended || self.shard.topology().lacks_encryption_for(namespace)
        {
            return Some(policy);
        }
        let mut recorded = self.shard.store().watch_policies();
        let first = async {
            while self.shard.store().policy(namespace).is_none() {
                self.shard.group().expect_entries();
                if recorded.changed().await.is_err() {
                    return;
                }
            }
        };
        // If it takes longer, the caller finds the namespace suspended.
        let until = deadline.min(Instant::now() + RECORD_TIMEOUT);
        let is_catalog = self.shard.id() == self.shard.topology().catalog_shard();
        let wait = async {
            // Cancellation safe: both branches only wait.
            tokio::select! {
                _ = tokio::time::timeout_at(until, first) => {}
                _ = self.shard.sealed(), if !is_catalog => {}
            }
        };
        Box::pin(wait).await;
        self.shard.policy(namespace)
    }

    /// Checks that this replica may serve reads of a namespace. To be sure that what was read is
    /// complete, call [`check_still_held`](Self::check_still_held) afterwards.
    ///
    /// # Errors
    /// [`ShardError::Refused`].
    pub fn check_held(self, namespace: NamespaceId) -> Result<(), ShardError> {
        let verdict = self.shard.policy(namespace).map_or(Ok(()), |recorded| recorded.check_read());
        verdict.map_err(|refusal| self.refused(namespace, refusal))
    }

    /// Checks that this replica has not stopped holding a namespace. A first policy that it has not
    /// recorded yet has not erased anything, so it does not interrupt a scan or a watch.
    ///
    /// # Errors
    /// [`ShardError::Refused`].
    pub fn check_still_held(self, namespace: NamespaceId) -> Result<(), ShardError> {
        let verdict = self.shard.store().policy(namespace).map_or(Ok(()), |it| it.check_read());
        verdict.map_err(|refusal| self.refused(namespace, refusal))
    }

    /// Waits until [`check_still_held`](Self::check_still_held) fails, and returns its error.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_not_held(self, namespace: NamespaceId) -> ShardError {
        let mut changes = self.shard.store().watch_policies();
        loop {
            if let Err(refusal) = self.check_still_held(namespace) {
                return refusal;
            }
            if changes.changed().await.is_err() {
                return ShardError::Stopped { shard: self.shard.id() };
            }
        }
    }

    /// A sealed shard leaves the verdict to its children. That of the catalog still knows the holders.
    pub fn refused(self, namespace: NamespaceId, refusal: Refusal) -> ShardError {
        let is_current = self.shard.id() == self.shard.topology().catalog_shard()
            && matches!(refusal, Refusal::NotHolder | Refusal::Seeding);
        if !is_current && let Err(split) = self.shard.check_unsealed(namespace) {
            return split;
        }
        ShardError::Refused { shard: self.shard.id(), namespace, refusal }
    }

    /// Refuses a write before it enters the log, which a region that holds nothing must not even have.
    /// A holder still answers a repeated request with its stored result.
    ///
    /// Cancellation safe: it only reads.
    pub(crate) async fn admit_write(
        self,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let namespace = write.namespace;
        let Some(recorded) = self.settled_policy(namespace, deadline).await else { return Ok(()) };
        recorded.check_read().map_err(|refusal| self.refused(namespace, refusal))?;
        if !self.shard.is_leader() {
            return Err(ShardError::NotLeader {
                shard: self.shard.id(),
                leader: self.shard.leader(),
            });
        }
        let verdict = match recorded.check_commit(write) {
            Ok(()) if self.shard.topology().lacks_encryption_for(namespace) => {
                Err(Refusal::Seeding)
            }
            Ok(()) => self.shard.leases().check_confirmed(&recorded, deadline).await,
            refused => refused,
        };
        let Err(refusal) = verdict else { return Ok(()) };
        if let Some(request) = write.request {
            // A new leader may not have applied the first attempt yet.
            self.shard.prepare_read(namespace, &crate::Consistency::Linearizable, deadline).await?;
            if self.shard.request_result(request).await?.is_some() {
                return Ok(());
            }
        }
        Err(self.refused(namespace, refusal))
    }

    /// Records a policy. `is_complete`: see [`RecordPolicy`].
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn record_policy(
        self,
        policy: NamespacePolicy,
        is_complete: bool,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let (namespace, stamp) = (policy.version.namespace, policy.stamp());
        let command = RecordPolicy { local: self.shard.actor(), policy, is_complete };
        self.shard.propose(&Command::RecordPolicy(Box::new(command)), deadline).await?;
        let stage = self.stage_of(namespace).name();
        tracing::info!(shard = %self.shard.id(), %namespace, %stamp, stage, "recorded a policy");
        Ok(())
    }

    /// Takes a step that was chosen for `recorded`. Returns false if the shard has moved on since.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn take_step(
        self,
        recorded: &Recorded,
        step: Step,
        deadline: Instant,
    ) -> Result<bool, ShardError> {
        let (namespace, local) = (recorded.version().namespace, recorded.local);
        let command = TakeStep { namespace, local, stamp: recorded.stamp(), step: step.clone() };
        let (is_taken, _) = self.shard.execute(command, deadline).await?;
        if is_taken {
            let stage = self.stage_of(namespace).name();
            tracing::info!(shard = %self.shard.id(), %namespace, ?step, stage, "advanced a namespace");
        }
        Ok(is_taken)
    }

    /// Lets the links send the present changes of a namespace at once, because someone waits for them.
    /// Only effective on the leader.
    pub fn send_at_once(self, namespace: NamespaceId) {
        if self.shard.store().policy(namespace).is_some() {
            let frontier = self.shard.frontier(namespace);
            self.shard.inner.state.urgent.send_if_modified(|urgent| {
                urgent.insert(namespace, frontier.clone()).is_none_or(|old| old != frontier)
            });
        }
    }

    /// Watches the changes that [`send_at_once`](Self::send_at_once) has asked for.
    pub fn watch_urgent(self) -> watch::Receiver<Urgent> {
        self.shard.inner.state.urgent.subscribe()
    }

    /// The last failover of each region: its epoch, and the writes that the region had when it opened.
    pub fn takeovers(self, namespace: NamespaceId) -> Vec<(Epoch, VersionVector)> {
        let own = self.shard.store().policy(namespace).and_then(|it| it.takeover.clone());
        let listed = self.shard.topology().policies.of(namespace);
        let progress = listed.iter().flat_map(|listed| listed.progress.values());
        let published = progress.filter_map(|it| {
            it.shard(self.shard.topology().tree(), self.shard.id())?.takeover.clone()
        });
        published.chain(own).collect()
    }

    /// Whether an executed write of a key, with these events, may be unknown to a home that has opened since. See
    /// [`tombolo_core::command::Write::merges`].
    pub fn may_be_late(
        self,
        (namespace, key): (NamespaceId, &[u8]),
        merges: bool,
        events: &VersionVector,
    ) -> bool {
        let Some(recorded) = self.shard.store().policy(namespace) else { return false };
        let writers = &recorded.policy.writers;
        let Some(home) = writers.homes.of(key) else { return false };
        let is_new =
            |(actor, seq): (Actor, u64)| actor.region == home && recorded.cut.get(actor) < seq;
        if events.iter().any(is_new) || (merges && home == recorded.local.region) {
            return false;
        }
        let takeovers = self.takeovers(namespace);
        let was_handed_over = writers.epoch.kind() == EpochKind::Planned && !writers.needs_majority;
        let is_cut_known = takeovers.iter().any(|(epoch, _)| *epoch == writers.epoch);
        !(was_handed_over || is_cut_known) || takeovers.iter().any(|it| !it.1.covers_all(events))
    }
}
