//! Automatic failover: listens for a home that a majority of the holders no longer hears.
//!
//! The leader of each shard listens for that shard of the home.
//!
//! Not here: taking over (`tombolo-control`).

use std::collections::BTreeSet;

use tokio::time::Instant;
use tombolo_core::{
    MemberState, NamespaceId, RegionId,
    policy::{Epoch, FailoverMode, Quorum, Recorded},
};

use super::{Leases, WAIT_MAX, isolation_after};

impl Leases<'_> {
    /// The namespaces in which it is this region's turn to replace the home, each with its epoch. Empty
    /// unless this node leads the shard.
    pub fn silent_homes(self) -> Vec<(NamespaceId, Epoch)> {
        let due = self.leased().into_iter().filter(|(_, it)| self.is_turn_to_take_over(it));
        due.map(|(namespace, recorded)| (namespace, recorded.epoch())).collect()
    }

    /// Asks the other holders for confirmations, and returns those that answer until they are a majority, or
    /// for a short time. Only on the leader.
    ///
    /// Cancellation safe: it only waits.
    pub async fn answering_holders(
        self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> BTreeSet<RegionId> {
        let asked_at = Instant::now();
        let until = asked_at + WAIT_MAX.min(deadline.saturating_duration_since(asked_at) / 2);
        let quorum = Quorum::majority(self.shard.holders().others(namespace));
        let mut answered = self.state.answered.subscribe();
        loop {
            let recorded = self.shard.store().policy(namespace);
            let heard =
                recorded.and_then(|it| self.with_lease(&it, |it| it.answers.since(asked_at)));
            let heard = &heard.unwrap_or_default() & &quorum.voters;
            if quorum.needed <= heard.len() || until <= Instant::now() || self.shard.is_sealed() {
                return heard;
            }
            self.state.demand.notify_one();
            let _ = tokio::time::timeout_at(until, answered.changed()).await;
        }
    }

    fn is_turn_to_take_over(self, recorded: &Recorded) -> bool {
        let (version, own) = (recorded.version(), recorded.local.region);
        if version.settings.failover != FailoverMode::Auto
            || recorded.policy.writers.homes.include(own)
            || self.shard.own_member().state != MemberState::Active
        {
            return false;
        }
        let (others, limit) =
            (self.shard.holders().others(version.namespace), isolation_after(recorded));
        let is_turn = self.with_lease(recorded, |lease| {
            let silence = lease.home_heard_at.elapsed();
            lease.answers.is_turn_of((own, silence), &others, limit, Instant::now())
        });
        is_turn == Some(true)
    }
}
