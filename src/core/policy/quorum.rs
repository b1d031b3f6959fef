//! The confirmations that a holder needs under `read_only`.
//!
//! Invariant: under automatic failover, every majority that can open another home includes this region,
//! one that has confirmed it, or one that an operator has fenced before a forced failover.

use std::collections::BTreeSet;

use super::{EpochKind, FailoverMode, Standing};
use crate::id::RegionId;

/// A region has a lease while `needed` of the `voters` confirm it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Without this region.
    pub voters: BTreeSet<RegionId>,
    pub needed: usize,
}

impl Quorum {
    /// More than half of this region and `voters`.
    pub fn majority(voters: BTreeSet<RegionId>) -> Self {
        Self { needed: voters.len().div_ceil(2), voters }
    }
}

impl Standing<'_> {
    /// The quorum for this region's lease. `has_answered`: whether a holder has ever confirmed it in this
    /// epoch.
    ///
    /// A forced failover overrules the holders that are not known to be in its epoch. Under automatic
    /// failover, it overrules only fenced ones: the others may have learned of it, and replaced the home.
    pub fn quorum(&self, has_answered: impl Fn(RegionId) -> bool) -> Quorum {
        let (epoch, version) = (self.recorded.epoch(), self.recorded.version());
        let state = |region| self.members.get(region).state;
        let is_unaware = |region| {
            epoch.kind() == EpochKind::Forced
                && region != epoch.region()
                && !has_answered(region)
                && self.of(region).is_none_or(|it| it.stamp.epoch < epoch)
        };
        let mut voters = self.holders();
        let is_auto = version.settings.failover == FailoverMode::Auto;
        if !is_auto && !voters.iter().any(|&it| self.may_still_fail_over(it)) {
            voters.retain(|&it| !state(it).is_excluded() && !state(it).is_joining());
        } else if is_auto || version.writers.epoch == epoch {
            let (all, mut quorum) = (voters.len(), Quorum::majority(voters));
            // They count as confirmations, so that the home keeps writing while one of them is added again.
            quorum.voters.retain(|&it| !(state(it).is_excluded() && is_unaware(it)));
            quorum.needed = quorum.needed.saturating_sub(all - quorum.voters.len());
            return quorum;
        }
        voters.retain(|&it| !is_unaware(it));
        Quorum::majority(voters)
    }

    /// Whether a holder has not published that automatic failover is switched off.
    fn may_still_fail_over(&self, region: RegionId) -> bool {
        let published = self.progress.get(&region).and_then(|it| it.shard(self.tree, self.shard));
        let switched = self.recorded.version().failover_switched;
        !self.members.get(region).state.is_excluded()
            && published.is_some_and(|it| it.stamp.version < switched)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        Actor, Member, MemberState, Members, ShardId, VersionVector,
        catalog::Namespace,
        policy::{NamespacePolicy, Recorded, Stage},
        split::ShardTree,
    };

    /// The voters of region 1 among three holders, and how many it needs.
    fn quorum(
        failover: FailoverMode,
        kind: EpochKind,
        fenced: &[u16],
        answered: &[u16],
    ) -> (Vec<u16>, usize) {
        let mut policy = NamespacePolicy::initial(&Namespace::default_namespace());
        policy.version.settings.failover = failover;
        policy.writers.epoch = policy.writers.epoch.next(kind, RegionId(1));
        let local = Actor { region: RegionId(1), incarnation: 1 };
        let member = Member { incarnation: 1, state: MemberState::Fenced };
        let standing = Standing {
            tree: ShardTree::new(1),
            shard: ShardId(0),
            recorded: &Recorded::new(policy, local, Stage::Holding),
            frontier: &VersionVector::new(),
            members: &fenced.iter().map(|&it| (RegionId(it), member)).collect::<Members>(),
            closed: &BTreeSet::new(),
            others: &[2, 3].map(RegionId).into(),
            progress: &BTreeMap::new(),
        };
        let Quorum { voters, needed } = standing.quorum(|it| answered.contains(&it.0));
        (voters.iter().map(|it| it.0).collect(), needed)
    }

    #[test]
    fn fenced_holders_count_only_under_auto() {
        assert_eq!(quorum(FailoverMode::Manual, EpochKind::Planned, &[3], &[]), (vec![2], 1));
        assert_eq!(quorum(FailoverMode::Auto, EpochKind::Automatic, &[3], &[]), (vec![2, 3], 1));
    }

    #[test]
    fn force_overrules_silent_holders_and_under_auto_only_fenced_ones() {
        let (manual, auto, forced) = (FailoverMode::Manual, FailoverMode::Auto, EpochKind::Forced);
        assert_eq!(quorum(manual, forced, &[], &[]), (vec![], 0));
        assert_eq!(quorum(manual, forced, &[], &[2]), (vec![2], 1));
        assert_eq!(quorum(auto, forced, &[], &[]), (vec![2, 3], 1));
        assert_eq!(quorum(auto, forced, &[2, 3], &[]), (vec![], 0));
        assert_eq!(quorum(auto, forced, &[3], &[2]), (vec![2], 0));
        assert_eq!(quorum(auto, forced, &[3], &[2, 3]), (vec![2, 3], 1), "fenced afterwards");
    }
}
