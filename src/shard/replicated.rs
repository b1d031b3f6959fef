//! Waits until other regions have applied writes of this region.
//!
//! Only the shard's leader has the acknowledgements, so a wait fails when another node becomes the
//! leader. The caller repeats it there.

use std::{convert::Infallible, time::Duration};

use tokio::time::Instant;
use tombolo_core::{Actor, MemberState, NamespaceId, RegionId, VersionVector};

use crate::{Holders, error::ShardError, peers::Coverage};

/// After this time, a wait evidently needs the regions that are behind.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

impl Holders<'_> {
    /// Waits until `count` other holders have applied `needed`, or until the deadline, and returns
    /// the coverage. A `count` of 0 does not wait.
    ///
    /// Cancellation safe: it only waits.
    ///
    /// # Errors
    /// [`ShardError::NotLeader`] if this node does not lead the shard, or loses leadership;
    /// [`ShardError::Split`] at its seal, after which only its children get acknowledgements.
    pub async fn wait_replicated(
        self,
        namespace: NamespaceId,
        needed: &VersionVector,
        count: usize,
        deadline: Instant,
    ) -> Result<Coverage, ShardError> {
        self.shard.check_unsealed(namespace)?;
        let mut leadership = self.shard.inner.group.leadership();
        self.shard.policies().send_at_once(namespace);
        let others = || self.other_holders(namespace);
        let covered = self.shard.peers().wait_covered(namespace, needed, count, others, deadline);
        tokio::select! {
            biased;
            change = leadership.wait_for(|it| !it.is_leader) => {
                let leader = change.ok().and_then(|it| it.leader);
                Err(ShardError::NotLeader { shard: self.shard.inner.id, leader })
            }
            coverage = covered => Ok(coverage),
            () = self.shard.sealed(), if !namespace.is_system() => Err(self.shard.split_error()),
            never = self.mark_overdue(namespace) => match never {},
        }
    }

    /// Marks the other holders as awaited, until shortly after the future is dropped.
    async fn mark_overdue(self, namespace: NamespaceId) -> Infallible {
        loop {
            tokio::time::sleep(OVERDUE_AFTER).await;
            let until = Instant::now() + 2 * OVERDUE_AFTER;
            for (region, _) in self.other_holders(namespace) {
                self.shard.policies().send_at_once_to(namespace, region, until);
            }
        }
    }

    /// The other holders, each with its current actor, or `None` if it is excluded or regressed.
    fn other_holders(self, namespace: NamespaceId) -> Vec<(RegionId, Option<Actor>)> {
        let members = self.shard.inner.store.members();
        let present = |region: RegionId| {
            (members.get(region).state <= MemberState::Active).then(|| members.actor(region))
        };
        let others = self.shard.inner.topology.others().into_iter().map(|region| region.id);
        let holders = others.filter(|&region| self.include(namespace, region));
        holders.map(|region| (region, present(region))).collect()
    }
}
