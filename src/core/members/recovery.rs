//! Keeps a recovery from beginning or continuing an incarnation whose dots were already given out.
//!
//! The catalog alone cannot tell that. It may be from an old disk image itself, and it does not notice a loss
//! that strikes while a region is still copying data.

use std::collections::{BTreeMap, BTreeSet};

use super::{Member, MemberState, RESTORED_INCARNATION_MIN};
use crate::{
    id::{Actor, ShardId},
    lock::fencing,
    vector::VersionVector,
};

/// A recovery chooses among this part of the numbers that are left, so that several hundred can follow.
const CHOICE_DIVISOR: u32 = 64;

/// The incarnations of a history that may be skipped. Ordinary recoveries need the rest of its numbers.
const SKIPPED_MAX: u32 = RESTORED_INCARNATION_MIN / 8 * 3;

impl Actor {
    /// This or a later incarnation of the same history. Only the time differs between two recoveries of one image.
    /// `catalog` is the catalog's frontier, which shows where the history began.
    pub fn skipped_by_time(self, catalog: &VersionVector, seconds: u64) -> u32 {
        let ended = self.incarnation;
        let own = catalog.iter().filter(|(actor, _)| actor.is_of_same_restore(self));
        let earliest = own.map(|(actor, _)| actor.incarnation).fold(ended, u32::min);
        let first = if ended < RESTORED_INCARNATION_MIN { 0 } else { earliest };
        // The accounts of bounded counters tell histories apart by the higher bits.
        let last = first.saturating_add(SKIPPED_MAX).min(ended | (RESTORED_INCARNATION_MIN - 1));
        // Each choice takes two numbers, and half of the numbers stay free.
        let choices = last.saturating_sub(ended) / 4;
        let skipped = seconds.checked_rem(choices.into()).and_then(|rest| u32::try_from(rest).ok());
        ended + 2 * skipped.unwrap_or(0)
    }
}

/// The incarnation after `ended` for the only region of a cluster; `None` if too few are left.
///
/// Nothing remembers what has happened after its disk images were taken, and they may be recovered more than
/// once. So the region begins a new history, as after the restore of a backup.
pub fn random_incarnation(ended: u32, random: u32) -> Option<u32> {
    let used = ended.max(fencing::INCARNATION_MAX);
    let choices = (u32::MAX - used) / RESTORED_INCARNATION_MIN / CHOICE_DIVISOR;
    Some(used + (1 + random.checked_rem(choices)?) * RESTORED_INCARNATION_MIN)
}

impl Member {
    /// The entry on which a decision about a region must be based, if `self`, the catalog's entry, is out
    /// of date. `reported` is what the leaders of the region's shards say. The shards in `written` had
    /// replicated writes of the entry's incarnation before they were asked.
    pub fn corrected(
        self,
        reported: &BTreeMap<ShardId, Self>,
        written: &BTreeSet<ShardId>,
    ) -> Option<Self> {
        // A joining shard has not written yet, and a distant incarnation is that of another history.
        let counts = |member: &Self| {
            !member.state.is_joining()
                && member.incarnation.abs_diff(self.incarnation) < RESTORED_INCARNATION_MIN / 2
        };
        let newest = Self::foremost(reported.values().copied().filter(counts));
        let active = Self { state: MemberState::Active, ..self };
        let went_back = |shard| reported.get(shard).is_some_and(|member| *member < active);
        let corrected = match self.state {
            MemberState::Removed => None,
            MemberState::Fenced => newest.map(|member| Self { state: self.state, ..member }),
            state => {
                let regressed = newest.filter(|member| member.state == MemberState::Regressed);
                let has_lost = if state.is_joining() {
                    written.iter().any(went_back)
                } else {
                    // It has empty disks or a backup, and cannot say that it has regressed.
                    reported
                        .values()
                        .any(|member| member.state == MemberState::Joining || *member < active)
                };
                regressed.max(has_lost.then_some(Self { state: MemberState::Regressed, ..self }))
            }
        };
        corrected.filter(|corrected| self < *corrected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{
        MemberState::{Active, Fenced, Joining, Recovering, Regressed},
        tests::member,
    };

    fn corrected(entry: Member, reported: &[Member], written: &[u16]) -> Option<Member> {
        let reported = (0..).map(ShardId).zip(reported.iter().copied()).collect();
        entry.corrected(&reported, &written.iter().copied().map(ShardId).collect())
    }

    #[test]
    fn only_a_loss_ends_an_incarnation_that_is_still_copying() {
        let (entry, lost) = (member(3, Recovering), member(3, Regressed));
        let under_way = [member(3, Active), entry, member(1, Regressed), member(2, Joining)];
        assert_eq!(corrected(entry, &under_way, &[0, 9]), None);
        for shard in 1..=3 {
            assert_eq!(corrected(entry, &under_way, &[shard]), Some(lost));
        }
        assert_eq!(corrected(entry, &[entry, lost], &[]), Some(lost));
    }

    #[test]
    fn an_active_region_that_waits_for_data_has_regressed() {
        let entry = member(1, Active);
        for waiting in [member(1, Joining), member(2, Joining)] {
            assert_eq!(corrected(entry, &[waiting], &[]), Some(member(1, Regressed)));
        }
        assert_eq!(corrected(entry, &[entry, member(3, Recovering)], &[]), None);
    }

    #[test]
    fn an_old_catalog_learns_the_incarnations_that_a_region_has_used() {
        let (fenced, lost) = (member(1, Fenced), member(5, Regressed));
        assert_eq!(corrected(member(1, Active), &[lost], &[]), Some(lost));
        assert_eq!(corrected(fenced, &[member(5, Active)], &[]), Some(member(5, Fenced)));
        for other in [fenced, member(2, Joining), member(u32::MAX, Regressed)] {
            assert_eq!(corrected(fenced, &[other], &[]), None);
        }
    }

    #[test]
    fn skipped_incarnations_differ_by_the_second_and_stay_in_their_history() {
        let actor = |incarnation| Actor { region: crate::RegionId(1), incarnation };
        for first in [1, 70 * RESTORED_INCARNATION_MIN + 9] {
            let catalog: VersionVector = [(actor(1), 5), (actor(first), 5)].into_iter().collect();
            let choices = (0..95).map(|seconds| actor(first).skipped_by_time(&catalog, seconds));
            assert_eq!(BTreeSet::from_iter(choices).len(), 95);
            for (ended, seconds) in
                (first..first + RESTORED_INCARNATION_MIN / 2).zip((0..100).cycle())
            {
                let skipped = actor(ended).skipped_by_time(&catalog, seconds);
                assert!((ended..=ended.max(first + SKIPPED_MAX)).contains(&skipped));
            }
        }
    }

    #[test]
    fn random_incarnations_begin_new_histories_and_never_overflow() {
        assert_ne!(random_incarnation(1, 0), random_incarnation(1, 1));
        let next = |&ended: &u32| random_incarnation(ended, ended.wrapping_mul(0x9e37_79b9) >> 8);
        let all = Vec::from_iter(std::iter::successors(Some(1), next));
        assert!(all.len() > 500);
        assert!(all.windows(2).all(|pair| pair[1] - pair[0] >= RESTORED_INCARNATION_MIN));
    }
}
