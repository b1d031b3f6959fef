//! Which holders count for a lease, and what a majority of them has said.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{
    RegionId,
    policy::{EpochKind, FailoverMode, Recorded, Standing},
};

/// A holder whose last answer is older is out of contact.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(4);
/// A holder's silence counts after this time in contact. When a partition of all regions heals, the home
/// gets the time to be heard.
const CONTACT_TIME_MIN: Duration = Duration::from_secs(3);

/// A holder's confirmation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    /// When it was requested.
    pub(super) sent_at: Instant,
    pub(super) silence: Duration,
    pub(super) is_holding: bool,
}

/// The last answer of each holder in one epoch, and since when that holder is in contact.
#[derive(Clone, Debug, Default)]
pub(super) struct Answers(BTreeMap<RegionId, (Answer, Instant)>);

impl Answers {
    pub(super) fn add(&mut self, region: RegionId, new: Answer) {
        let (last, since) = self.0.entry(region).or_insert((new, new.sent_at));
        if last.sent_at + CONTACT_AGE_MAX < new.sent_at {
            *since = new.sent_at;
        }
        if last.sent_at <= new.sent_at {
            *last = new;
        }
    }

    /// The latest time since which a majority of this region and `voters` has confirmed this region.
    pub(super) fn confirmed_at(
        &self,
        voters: &BTreeSet<RegionId>,
        now: Instant,
    ) -> Option<Instant> {
        let times = voters.iter().filter_map(|region| Some(self.0.get(region)?.0.sent_at));
        reached_by_majority(times.chain([now]), voters.len() + 1)
    }

    /// Whether the region `own`, which has not heard the home for `silence`, replaces it. `others` are all
    /// other holders, and `limit` is `isolation_after`.
    ///
    /// The lowest region goes first. Each further one waits for another `limit`, because a lower one may
    /// not reach a majority.
    pub(super) fn is_turn_of(
        &self,
        (own, silence): (RegionId, Duration),
        others: &BTreeSet<RegionId>,
        limit: Duration,
        now: Instant,
    ) -> bool {
        let in_contact = others.iter().filter_map(|region| {
            let (answer, since) = self.0.get(region)?;
            (now <= answer.sent_at + CONTACT_AGE_MAX).then_some((*region, answer, *since))
        });
        // Regions lose the home at slightly different times.
        let goes_first = |(region, it, _): &(RegionId, &Answer, Instant)| {
            *region < own && it.is_holding && limit / 2 <= it.silence
        };
        let needed = in_contact.clone().filter(goes_first).fold(limit, |sum, _| sum + limit);
        let steady = in_contact.filter(|(_, it, since)| *since + CONTACT_TIME_MIN <= it.sent_at);
        let silences = steady.map(|(_, it, _)| it.silence).chain([silence]);
        limit <= silence && reached_by_majority(silences, others.len() + 1) >= Some(needed)
    }
}

/// The greatest value that more than half of `count` regions have reached.
fn reached_by_majority<T: Ord>(values: impl Iterator<Item = T>, count: usize) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.into_iter().nth_back(count / 2)
}

/// The other holders that count for this region's lease.
///
/// A forced failover overrules the holders that do not know of it, the former home among them. Each counts
/// again once it is in the new epoch.
pub(super) fn voters(standing: &Standing<'_>, answers: &Answers) -> BTreeSet<RegionId> {
    let (epoch, mut voters) = (standing.recorded.epoch(), standing.holders());
    if !may_fail_over(standing, &voters) {
        voters.retain(|&region| {
            let state = standing.members.get(region).state;
            !state.is_excluded() && !state.is_joining()
        });
    }
    if epoch.kind() == EpochKind::Forced {
        voters.retain(|&region| {
            region == epoch.region()
                || answers.0.contains_key(&region)
                || standing.of(region).is_some_and(|it| epoch <= it.stamp.epoch)
        });
    }
    voters
}

/// Whether another holder may begin an automatic failover, for which it counts all holders.
fn may_fail_over(standing: &Standing<'_>, holders: &BTreeSet<RegionId>) -> bool {
    let Recorded { policy, .. } = standing.recorded;
    let (version, switched) = (&policy.version, policy.version.failover_switched);
    let is_unaware = |&region: &RegionId| {
        let published =
            standing.progress.get(&region).and_then(|it| it.shards.get(&standing.shard));
        !standing.members.get(region).state.is_excluded()
            && published.is_some_and(|it| it.stamp.version < switched)
    };
    version.settings.failover == FailoverMode::Auto || holders.iter().any(is_unaware)
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Actor, Member, MemberState, Members, ShardId, VersionVector,
        catalog::Namespace,
        policy::{NamespacePolicy, Stage},
    };

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMIT: Duration = Duration::from_secs(5);

    fn regions(numbers: &[u16]) -> BTreeSet<RegionId> {
        numbers.iter().copied().map(RegionId).collect()
    }

    /// Each region has answered in these seconds after `start`, with a silence in seconds.
    fn answers(start: Instant, seconds: &[u32], silences: &[(u16, u32)]) -> Answers {
        let mut answers = Answers::default();
        for (&second, &(region, silence)) in
            seconds.iter().flat_map(|second| silences.iter().map(move |it| (second, it)))
        {
            let (sent_at, silence) = (start + SECOND * second, SECOND * silence);
            answers.add(RegionId(region), Answer { sent_at, silence, is_holding: true });
        }
        answers
    }

    #[test]
    fn a_lease_runs_from_the_oldest_request_that_a_strict_majority_needs() {
        let start = Instant::now();
        let now = start + SECOND * 9;
        let mut answers = answers(start, &[4, 1], &[(2, 0)]);
        answers.add(RegionId(3), Answer { sent_at: start, silence: LIMIT, is_holding: true });
        let confirmed_at = |voters: &[u16]| answers.confirmed_at(&regions(voters), now);
        assert_eq!(confirmed_at(&[]), Some(now));
        assert_eq!(confirmed_at(&[4]), None, "one of two is no majority");
        assert_eq!(confirmed_at(&[2, 3]), Some(start + SECOND * 4));
        assert_eq!(confirmed_at(&[2, 3, 4]), Some(start));
        assert_eq!(confirmed_at(&[2, 4, 5]), None);
    }

    #[test]
    fn the_lowest_region_of_a_silent_majority_goes_first() {
        let start = Instant::now();
        let is_turn = |own: u16, silence: u32, seconds: &[u32], silences: &[(u16, u32)]| {
            let others = &regions(&[1, 2, 3, 4, 5]) - &regions(&[own]);
            let (own, now) = ((RegionId(own), SECOND * silence), start + SECOND * 10);
            answers(start, seconds, silences).is_turn_of(own, &others, LIMIT, now)
        };
        let steady = [6, 8, 10];
        assert!(is_turn(2, 5, &steady, &[(3, 5), (4, 6), (5, 0)]));
        assert!(!is_turn(2, 5, &steady, &[(3, 5), (4, 4), (5, 0)]), "a majority hears the home");
        assert!(!is_turn(2, 1, &steady, &[(3, 9), (4, 9), (5, 9)]), "it hears the home itself");
        assert!(is_turn(3, 5, &steady, &[(2, 1), (4, 5), (5, 5)]));
        assert!(!is_turn(3, 5, &steady, &[(2, 4), (4, 5), (5, 5)]), "2 is about to take over");
        assert!(is_turn(3, 10, &steady, &[(2, 10), (4, 10)]), "2 has not taken over");
        assert!(!is_turn(2, 9, &[0, 2, 4], &[(3, 9), (4, 9)]), "the answers are old");
        assert!(!is_turn(2, 9, &[0, 2, 9, 10], &[(3, 9), (4, 9)]), "the links have just healed");
    }

    #[test]
    fn fenced_holders_count_only_under_auto_and_overruled_ones_when_they_answer() {
        let voters_of = |failover, kind, answered: &[(u16, u32)]| {
            let mut policy = NamespacePolicy::initial(&Namespace::default_namespace());
            policy.version.settings.failover = failover;
            policy.writers.epoch = policy.writers.epoch.next(kind, RegionId(1));
            let local = Actor { region: RegionId(1), incarnation: 1 };
            let fenced = Member { incarnation: 1, state: MemberState::Fenced };
            let standing = Standing {
                shard: ShardId(0),
                recorded: &Recorded::new(policy, local, Stage::Holding),
                frontier: &VersionVector::new(),
                members: &Members::from_iter([(RegionId(3), fenced)]),
                closed: &BTreeSet::new(),
                others: &regions(&[2, 3]),
                progress: &BTreeMap::new(),
            };
            voters(&standing, &answers(Instant::now(), &[0], answered))
        };
        assert_eq!(voters_of(FailoverMode::Manual, EpochKind::Planned, &[]), regions(&[2]));
        assert_eq!(voters_of(FailoverMode::Auto, EpochKind::Automatic, &[]), regions(&[2, 3]));
        assert_eq!(voters_of(FailoverMode::Auto, EpochKind::Forced, &[]), regions(&[]));
        assert_eq!(voters_of(FailoverMode::Auto, EpochKind::Forced, &[(2, 0)]), regions(&[2]));
    }
}
