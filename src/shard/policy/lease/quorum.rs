//! What a majority of the holders has said.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{RegionId, policy::Quorum};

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

    pub(super) fn has(&self, region: RegionId) -> bool {
        self.0.contains_key(&region)
    }

    /// The holders that have answered a request from this time or a later one.
    pub(super) fn since(&self, time: Instant) -> BTreeSet<RegionId> {
        self.0.iter().filter(|(_, it)| time <= it.0.sent_at).map(|(&region, _)| region).collect()
    }

    /// The latest time since which a quorum has confirmed this region.
    pub(super) fn confirmed_at(&self, quorum: &Quorum, now: Instant) -> Option<Instant> {
        let times = quorum.voters.iter().filter_map(|region| Some(self.0.get(region)?.0.sent_at));
        reached_by_more_than(times.chain([now]), quorum.needed)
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
        limit <= silence && reached_by_more_than(silences, others.len().div_ceil(2)) >= Some(needed)
    }
}

/// The greatest value that more than `count` regions have reached.
fn reached_by_more_than<T: Ord>(values: impl Iterator<Item = T>, count: usize) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.into_iter().nth_back(count)
}

#[cfg(test)]
mod tests {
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
        let confirmed_at =
            |voters: &[u16]| answers.confirmed_at(&Quorum::majority(regions(voters)), now);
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
}
