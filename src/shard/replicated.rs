//! Waits until other regions have applied writes of this region.
//!
//! Only the shard's leader has the acknowledgements, so a wait fails when another node becomes the
//! leader. The caller repeats it there.

use std::{convert::Infallible, time::Duration};

use tokio::time::Instant;
use tombolo_core::{
    Actor, MemberState, NamespaceId, RegionId, VersionVector,
    policy::{Epoch, EpochKind},
};

use crate::{error::ShardError, peers::Coverage, shard::Shard};

/// After this time, a wait evidently needs the regions that are behind.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

impl Shard {
    /// Waits until `count` other holders have applied `needed`, or until the deadline, and returns
    /// the coverage. A `count` of 0 does not wait.
    ///
    /// Cancellation safe: it only waits.
    ///
    /// # Errors
    /// [`ShardError::NotLeader`] if this node does not lead the shard, or loses leadership;
    /// [`ShardError::Split`] at its seal, after which only its children get acknowledgements.
    pub async fn wait_replicated(
        &self,
        namespace: NamespaceId,
        needed: &VersionVector,
        count: usize,
        deadline: Instant,
    ) -> Result<Coverage, ShardError> {
        self.check_unsealed(namespace)?;
        let mut leadership = self.inner.group.leadership();
        self.send_at_once(namespace);
        let others = || self.other_holders(namespace);
        let covered = self.inner.peers.wait_covered(namespace, needed, count, others, deadline);
        tokio::select! {
            biased;
            change = leadership.wait_for(|it| !it.is_leader) => {
                let leader = change.ok().and_then(|it| it.leader);
                Err(ShardError::NotLeader { shard: self.inner.id, leader })
            }
            coverage = covered => Ok(coverage),
            () = self.sealed(), if !namespace.is_system() => Err(self.split_error()),
            never = self.mark_overdue(namespace) => match never {},
        }
    }

    /// Marks the other holders as awaited, until shortly after the future is dropped.
    async fn mark_overdue(&self, namespace: NamespaceId) -> Infallible {
        loop {
            tokio::time::sleep(OVERDUE_AFTER).await;
            for (region, _) in self.other_holders(namespace) {
                self.send_at_once_to(namespace, region, Instant::now() + 2 * OVERDUE_AFTER);
            }
        }
    }

    /// The last failover of each region: its epoch, and the writes that the region had when it opened.
    pub fn takeovers(&self, namespace: NamespaceId) -> Vec<(Epoch, VersionVector)> {
        let own = self.store().policy(namespace).and_then(|it| it.takeover.clone());
        let listed = self.topology().policies.of(namespace);
        let progress = listed.iter().flat_map(|listed| listed.progress.values());
        let published =
            progress.filter_map(|it| it.shard(self.topology().tree(), self.id())?.takeover.clone());
        published.chain(own).collect()
    }

    /// Whether an executed write of a key, with these events, may be unknown to a home that has opened since. See
    /// [`tombolo_core::command::Write::merges`].
    pub fn may_be_late(
        &self,
        (namespace, key): (NamespaceId, &[u8]),
        merges: bool,
        events: &VersionVector,
    ) -> bool {
        let Some(recorded) = self.store().policy(namespace) else { return false };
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

    /// Waits until this node's replica stops. Long waits should end then, so that they do not delay
    /// the stop of the node.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_stopped(&self) {
        let mut leadership = self.inner.group.leadership();
        while leadership.changed().await.is_ok() {}
    }

    /// The other holders, each with its current actor, or `None` if it is excluded or regressed.
    fn other_holders(&self, namespace: NamespaceId) -> Vec<(RegionId, Option<Actor>)> {
        let members = self.inner.store.members();
        let present = |region: RegionId| {
            (members.get(region).state <= MemberState::Active).then(|| members.actor(region))
        };
        let others = self.inner.topology.others().into_iter().map(|region| region.id);
        let holders = others.filter(|&region| self.is_holder(namespace, region));
        holders.map(|region| (region, present(region))).collect()
    }
}
