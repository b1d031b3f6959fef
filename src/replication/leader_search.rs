//! Finds the leader of a shard in another region. A node that refuses names the leader, so the search
//! takes few attempts in a region of any size, also if the leader's address was not known.

use std::collections::VecDeque;

use tombolo_core::{NodeId, RegionId, is_address};
use tombolo_shard::catalog::{Region, Regions, Topology};
use tonic::Status;

const HINT_HEADER: &str = "leader_link_address";
/// In one round. More than one are needed only during elections.
const HINTS_MAX: usize = 4;

/// Adds the link address of a shard's leader to a refusal, if it is known.
pub fn with_leader_hint(
    mut refusal: Status,
    topology: &Topology,
    leader: Option<NodeId>,
) -> Status {
    if let Some(Ok(link)) = leader.and_then(|it| topology.node(it)).map(|it| it.link.parse()) {
        refusal.metadata_mut().insert(HINT_HEADER, link);
    }
    refusal
}

/// The address that [`with_leader_hint`] has added.
pub fn leader_hint(refusal: &Status) -> Option<&str> {
    refusal.metadata().get(HINT_HEADER)?.to_str().ok()
}

/// The link addresses to try, each once in a round.
#[derive(Debug)]
pub struct LeaderSearch<'a> {
    /// Rotates, also across rounds, so that a wrong hint cannot keep a node from being tried.
    known: VecDeque<&'a str>,
    region: RegionId,
    regions: &'a Regions,
    /// What comes next because of hints.
    planned: VecDeque<String>,
    tried: Vec<String>,
    hints: usize,
}

impl<'a> LeaderSearch<'a> {
    /// `first`: where the leader was found last time.
    pub fn new(regions: &'a Regions, region: &'a Region, first: Option<String>) -> Self {
        let known = region.link_addresses.iter().map(String::as_str).collect();
        let (planned, tried) = Default::default();
        let mut search = Self { known, region: region.id, regions, planned, tried, hints: 0 };
        let first = first.filter(|address| search.may_use(address));
        search.planned.extend(first);
        search
    }

    /// Plans an address, unless it was tried or must not be used. Those that an operator has given come
    /// first, because a node behind NAT names addresses that others cannot reach.
    pub fn follow(&mut self, hint: Option<&str>) {
        let is_new = |it: &str| !self.has_tried(it) && self.planned.iter().all(|other| other != it);
        let is_given = |it: &str| self.regions.is_given(self.region, it);
        let hint = hint.filter(|it| self.hints < HINTS_MAX && self.may_use(it) && is_new(it));
        let Some(hint) = hint else { return };
        let before = self.known.iter().filter(|it| !is_given(hint) && is_given(it) && is_new(it));
        let next: Vec<String> = before.copied().chain([hint]).map(str::to_owned).collect();
        self.planned.extend(next);
        self.hints += 1;
    }

    /// Whether this round has no more addresses.
    pub fn is_exhausted(&self) -> bool {
        self.planned.is_empty() && self.known.iter().all(|address| self.has_tried(address))
    }

    pub(crate) fn begin_round(&mut self) {
        self.tried.clear();
        self.hints = 0;
    }

    fn may_use(&self, address: &str) -> bool {
        self.known.contains(&address) || (self.regions.learns_addresses() && is_address(address, 1))
    }

    fn has_tried(&self, address: &str) -> bool {
        self.tried.iter().any(|tried| tried == address)
    }

    fn next_known(&mut self) -> Option<String> {
        let position = self.known.iter().position(|address| !self.has_tried(address))?;
        self.known.rotate_left(position + 1);
        self.known.back().copied().map(str::to_owned)
    }
}

impl Iterator for LeaderSearch<'_> {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let address = self.planned.pop_front().or_else(|| self.next_known())?;
        self.tried.push(address.clone());
        Some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region() -> Region {
        Region::new(RegionId(1), "eu".to_owned(), ["a:1", "b:1", "c:1"].map(str::to_owned).into())
    }

    /// The first addresses of [`region`] are configured.
    fn regions(configured: usize, learns_addresses: bool) -> Regions {
        let mut region = region();
        region.link_addresses.truncate(configured);
        Regions::new(vec![region], learns_addresses)
    }

    /// The addresses of a round in which every node refuses with a hint.
    fn round(regions: &Regions, hint: impl Fn(usize) -> String) -> Vec<String> {
        let (region, mut tried) = (region(), Vec::new());
        let mut search = LeaderSearch::new(regions, &region, None);
        while !search.is_exhausted() && tried.len() < 100 {
            tried.push(search.next().unwrap());
            search.follow(Some(&hint(tried.len())));
        }
        assert_eq!(search.next(), None);
        tried
    }

    #[test]
    fn a_hint_is_tried_once_and_only_given_addresses_come_before_it() {
        for (configured, learns_addresses, hint, expected) in [
            (1, true, "x:1", "a:1 x:1 b:1 c:1"),
            (2, true, "x:1", "a:1 b:1 x:1 c:1"),
            (1, true, "c:1", "a:1 c:1 b:1"),
            (1, true, "nonsense", "a:1 b:1 c:1"),
            (3, false, "x:1", "a:1 b:1 c:1"),
            (3, false, "c:1", "a:1 c:1 b:1"),
        ] {
            let regions = regions(configured, learns_addresses);
            assert_eq!(round(&regions, |_| hint.to_owned()).join(" "), expected);
        }
    }

    #[test]
    fn a_chain_of_hints_ends() {
        assert_eq!(round(&regions(1, true), |count| format!("x:{count}")).len(), 3 + HINTS_MAX);
    }

    #[test]
    fn rounds_that_end_at_a_wrong_hint_still_reach_every_node() {
        let (region, regions) = (region(), regions(0, true));
        let mut search = LeaderSearch::new(&regions, &region, None);
        for address in &region.link_addresses {
            assert_eq!(search.next().as_ref(), Some(address));
            search.follow(Some("x:1"));
            assert_eq!(search.next().as_deref(), Some("x:1"));
            search.begin_round();
        }
    }
}
