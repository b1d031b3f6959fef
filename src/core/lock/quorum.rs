//! The regions that must have a global lock, so that every later home knows it.
//!
//! A home grants or renews a lock when a majority of the holders has the write. After a forced failover, the
//! new home first needs the writes of a majority of the holders other than the former home. The two have a
//! region in common, which confirms nothing of the former home any more.

use std::collections::BTreeSet;

use crate::{
    id::RegionId,
    members::MemberState,
    policy::{EpochKind, FailoverMode, Stage, Standing},
};

/// The other holders that count, and how many of them must have a write of a global lock.
#[derive(Clone, Debug, Default)]
pub struct Majority {
    pub voters: BTreeSet<RegionId>,
    pub needed: usize,
}

/// `None` while this home may lack a lock that the former one has granted.
pub fn majority(standing: &Standing<'_>) -> Option<Majority> {
    let (epoch, mut voters) = (standing.recorded.epoch(), standing.holders());
    let state = |region: RegionId| standing.members.get(region).state;
    let (is_forced, mut has_fenced) = (epoch.kind() == EpochKind::Forced, false);
    // An automatic failover counts all holders.
    if is_forced || standing.recorded.version().settings.failover != FailoverMode::Auto {
        has_fenced = voters.iter().any(|&it| state(it) == MemberState::Fenced);
        voters.retain(|&it| {
            let is_holding = standing.of(it).is_none_or(|it| it.stage == Stage::Holding);
            is_holding && !state(it).is_excluded() && !state(it).is_joining()
        });
    }
    if !is_forced {
        return Some(Majority { needed: voters.len().div_ceil(2), voters });
    }
    let informed =
        voters.iter().filter_map(|&it| standing.of(it)).filter(|it| it.stamp.epoch == epoch);
    // The former home does not count until it knows of the failover. If it is fenced, it is no voter anyway.
    let replaced = usize::from(!has_fenced && informed.clone().count() < voters.len());
    let needed = (voters.len() - replaced).div_ceil(2);
    (needed <= informed.filter(|it| standing.frontier.covers_all(&it.cut)).count())
        .then_some(Majority { voters, needed })
}
