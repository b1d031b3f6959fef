//! Commits over several shards that are stuck: a part stays prepared, because its decider does not answer.

use std::{collections::BTreeMap, fmt, time::Duration};

use tombolo_core::{MemberState, ShardId, commit::Prepared};
use tombolo_metrics::Exposition;

use crate::{Commits, shards::Shards};

/// Longer than an election, and the resolution of a part whose coordinator is lost.
pub const STUCK_AGE: Duration = Duration::from_secs(10);

impl Commits<'_> {
    /// For each shard that stuck parts of this one wait for, the age of the oldest.
    pub fn stuck(self) -> BTreeMap<ShardId, Duration> {
        let map = self.shard.topology().splits.map();
        let mut oldest = BTreeMap::<ShardId, Duration>::new();
        // Parts that are left over wait for the recovery of the region, which the status reports.
        let (parts, own) = (self.shard.store().parts(), self.shard.own_member());
        let is_waiting =
            |prepared: &&Prepared| own.state == MemberState::Active || !prepared.is_left_over(own);
        for prepared in parts.iter().map(|(_, prepared)| prepared).filter(is_waiting) {
            let age = self.shard.clock().age_of(prepared.part.checked_at);
            let known = oldest.entry(map.shard_of_hash(prepared.decider)).or_default();
            *known = age.max(*known);
        }
        oldest.retain(|_, age| STUCK_AGE <= *age);
        oldest
    }
}

impl Shards {
    pub(crate) fn write_stuck_commits(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let mut oldest = BTreeMap::from_iter(self.data_ids().map(|id| (id, Duration::ZERO)));
        for (decider, age) in self.led().flat_map(|it| it.commits().stuck()) {
            oldest.entry(decider).and_modify(|known| *known = age.max(*known));
        }
        out.each(["shard"], oldest.into_iter().map(|(id, age)| ([id], age))).gauge(
            "tombolo_commit_stuck_seconds",
            "How long a commit has waited for the decision of this shard, and kept keys locked in \
             shards that this node leads; 0 below 10 seconds",
            Duration::as_secs_f64,
        )?;
        Ok(())
    }
}
