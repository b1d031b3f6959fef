//! Remembers which addresses have answered, and ranks them. Pure.
//!
//! Invariant: an address that has failed is not preferred again until it has answered. Time alone
//! proves nothing, and a call to a stopped node costs a whole attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a node is avoided after a call failed there, even if it answers other requests.
const AVOID_DURATION: Duration = Duration::from_secs(1);

/// How promising an address is, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// It has answered the last request.
    Answered,
    /// It has not been asked yet, or its answer is late.
    Unknown,
    /// It answers, but a call has just failed there.
    Avoided,
    /// It has not answered since its last failure.
    Failed,
}

#[derive(Debug, Default)]
pub(crate) struct Health(BTreeMap<Arc<str>, Node>);

#[derive(Debug)]
struct Node {
    /// The rank apart from `avoid_until`.
    rank: Rank,
    avoid_until: Option<Instant>,
    /// When the last call succeeded, unless one has failed since.
    succeeded: Option<Instant>,
}

impl Health {
    pub(crate) fn rank(&self, address: &str) -> Rank {
        match self.0.get(address) {
            Some(node) if node.avoid_until.is_some_and(|until| Instant::now() < until) => {
                node.rank.max(Rank::Avoided)
            }
            Some(node) => node.rank,
            None => Rank::Unknown,
        }
    }

    /// Whether calls for a leader at this address go there, instead of through another node.
    pub(crate) fn is_usable(&self, address: &str) -> bool {
        self.rank(address) <= Rank::Unknown
    }

    pub(crate) fn has_asked(&self, address: &str) -> bool {
        self.0.contains_key(address)
    }

    pub(crate) fn call_succeeded(&mut self, address: &Arc<str>) {
        let succeeded = Some(Instant::now());
        *self.node(address) = Node { rank: Rank::Answered, avoid_until: None, succeeded };
    }

    /// Records a call that has `waited` in vain. A node at which other calls still succeed is only slow.
    /// Avoiding it would have other nodes forward its calls, which adds load.
    pub(crate) fn call_unanswered(&mut self, address: &Arc<str>, waited: Duration) {
        let recent = AVOID_DURATION.min(waited / 2);
        if self.node(address).succeeded.is_none_or(|it| recent <= it.elapsed()) {
            self.call_failed(address);
        }
    }

    pub(crate) fn call_failed(&mut self, address: &Arc<str>) {
        let avoid_until = Some(Instant::now() + AVOID_DURATION);
        *self.node(address) = Node { rank: Rank::Failed, avoid_until, succeeded: None };
    }

    /// Records the outcome of a request for the topology.
    pub(crate) fn refreshed(&mut self, address: &Arc<str>, has_answered: bool) {
        self.node(address).rank = if has_answered { Rank::Answered } else { Rank::Failed };
    }

    /// Records that other nodes have answered a request, and this one has not yet.
    pub(crate) fn note_late(&mut self, address: &Arc<str>) {
        let node = self.node(address);
        node.rank = node.rank.max(Rank::Unknown);
    }

    fn node(&mut self, address: &Arc<str>) -> &mut Node {
        let unknown = Node { rank: Rank::Unknown, avoid_until: None, succeeded: None };
        self.0.entry(address.clone()).or_insert(unknown)
    }
}
