//! The lease of a leader, for reads without messages.
//!
//! A follower that accepts an append or heartbeat promises in its answer to vote for no other node
//! for some time: its own election timeout, which may differ from the leader's. So while a majority
//! has accepted messages that were sent within their promised times, no other leader exists. 80 % of
//! each is used; the rest is a margin for clocks that run at different speeds. Followers without
//! lease reads promise nothing.
//!
//! This is not openraft's lease, which takes the leader's own election timeout for the promise of
//! every follower. Here, each answer counts for the time at which its own request was sent.
//!
//! Invariants:
//! * After this node has asked another one to take over, which ends the followers' promise, it has
//!   no lease in that term anymore.
//! * A restarted follower has forgotten its promise. Hence [`crate::quarantine`].

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::reads::has_majority;
use crate::types::StoredMembership;

/// The lease of one group's leader on this node.
#[derive(Debug)]
pub(crate) struct Lease {
    /// Longer promises count as this one.
    promise_max: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    term: u64,
    /// Until when the leader relies on the promises of each follower in this term.
    bound_until: BTreeMap<u64, Instant>,
    has_ended: bool,
}

impl State {
    fn enter(&mut self, term: u64) {
        if self.term < term {
            *self = Self { term, ..Self::default() };
        }
    }
}

impl Lease {
    pub(crate) fn new(promise_max: Duration) -> Self {
        Self { promise_max, state: Mutex::default() }
    }

    /// Records that `node` has accepted a message, which this leader sent at `sent_at`, and votes
    /// for no other node during `promise`.
    pub(crate) fn record(&self, term: u64, node: u64, sent_at: Instant, promise: Duration) {
        let until = sent_at + promise.min(self.promise_max) * 4 / 5;
        let mut state = self.state.lock();
        state.enter(term);
        if state.term == term {
            let known = state.bound_until.entry(node).or_insert(until);
            *known = until.max(*known);
        }
    }

    /// Ends the lease for the rest of the term.
    pub(crate) fn end(&self, term: u64) {
        let mut state = self.state.lock();
        state.enter(term);
        state.has_ended |= state.term == term;
    }

    /// Whether `leader` has a lease in `term` now.
    pub(crate) fn is_valid(&self, term: u64, leader: u64, members: &StoredMembership) -> bool {
        self.is_valid_at(Instant::now(), term, leader, members)
    }

    fn is_valid_at(
        &self,
        now: Instant,
        term: u64,
        leader: u64,
        members: &StoredMembership,
    ) -> bool {
        let state = self.state.lock();
        let is_bound = |node: &u64| {
            *node == leader || state.bound_until.get(node).is_some_and(|until| now < *until)
        };
        state.term == term && !state.has_ended && has_majority(members, is_bound)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::{Member, Membership};

    const SECOND: Duration = Duration::from_secs(1);

    fn members() -> StoredMembership {
        let member = |node| (node, Member { region: "us".to_owned() });
        let voters = BTreeSet::from([1, 2, 3]);
        let members: BTreeMap<u64, Member> = (1..=3).map(member).collect();
        StoredMembership::new(None, Membership::new(vec![voters], members).unwrap())
    }

    #[test]
    fn it_lasts_for_80_percent_of_the_promise_of_a_majority() {
        let (lease, members, now) = (Lease::new(10 * SECOND), members(), Instant::now());
        assert!(!lease.is_valid_at(now, 5, 1, &members));

        lease.record(5, 2, now, 10 * SECOND);
        lease.record(5, 2, now - SECOND, 10 * SECOND);
        lease.record(4, 3, now + SECOND, 10 * SECOND);

        assert!(lease.is_valid_at(now + 7 * SECOND, 5, 1, &members));
        assert!(!lease.is_valid_at(now + 8 * SECOND, 5, 1, &members));
        assert!(!lease.is_valid_at(now, 4, 1, &members), "of an earlier term");
        assert!(!lease.is_valid_at(now, 6, 1, &members), "of a later term");
    }

    #[test]
    fn a_follower_counts_only_for_as_long_as_it_has_promised() {
        let (lease, members, now) = (Lease::new(10 * SECOND), members(), Instant::now());
        lease.record(5, 2, now, Duration::ZERO);
        assert!(!lease.is_valid_at(now, 5, 1, &members));

        lease.record(5, 3, now, 5 * SECOND);
        assert!(lease.is_valid_at(now + 3 * SECOND, 5, 1, &members));
        assert!(!lease.is_valid_at(now + 4 * SECOND, 5, 1, &members));
    }

    #[test]
    fn it_does_not_return_after_a_transfer_until_the_next_term() {
        let (lease, members, now) = (Lease::new(10 * SECOND), members(), Instant::now());
        lease.record(5, 2, now, 10 * SECOND);
        lease.end(5);
        lease.record(5, 3, now, 10 * SECOND);
        assert!(!lease.is_valid_at(now, 5, 1, &members));

        lease.record(6, 3, now, 10 * SECOND);
        assert!(lease.is_valid_at(now, 6, 1, &members));
    }
}
