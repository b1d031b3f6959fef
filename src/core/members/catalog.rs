//! Keeps the catalog's membership decisions and the shards' records consistent.
//!
//! The catalog replicates decisions to every region, and a shard acts on those that its own log has
//! recorded. If an older decision overwrites a newer one in the catalog, a shard that has recorded
//! the newer one restores it.

use super::{Member, MemberState, Members};
use crate::id::RegionId;

impl Members {
    /// The decisions in the catalog that a shard of region `own`, which has recorded `self`, must
    /// record. It records them together: the catalog is complete up to some decision, so no
    /// decision is recorded without the earlier ones.
    ///
    /// A region begins a new incarnation only after a handshake with a peer, because that depends
    /// on the peer's data, and becomes active by its own decision. A region that `is_alone` has
    /// only the catalog.
    pub fn updates_from(&self, decided: &Self, own: RegionId, is_alone: bool) -> Self {
        let applies = |region: RegionId, state| match state {
            MemberState::Joining | MemberState::Active => region != own,
            MemberState::Recovering => region != own || is_alone,
            MemberState::Regressed | MemberState::Fenced | MemberState::Removed => {
                region != own || self.get(own).state != MemberState::Regressed
            }
        };
        let is_update = |&(region, member): &(RegionId, Member)| {
            applies(region, member.state) && self.is_newer(region, member)
        };
        decided.iter().filter(is_update).collect()
    }
}

impl Member {
    /// The catalog's new entry for this region once all of the region's `shards` accept writes;
    /// `self` is the present entry.
    pub fn joined(self, mut shards: impl Iterator<Item = Self>) -> Option<Self> {
        let active = Self { state: MemberState::Active, ..self };
        (self.state.is_joining() && shards.all(|shard| shard == active)).then_some(active)
    }

    /// Whether `self`, the catalog's entry for a region, must be replaced by `recorded`, a shard's
    /// record: the entry is older, or authenticated with a key that is no longer in use. Only the
    /// first region replaces entries with an old key.
    pub fn is_outdated(
        self,
        recorded: Self,
        is_authenticated: bool,
        is_first_region: bool,
    ) -> bool {
        self < recorded || (self == recorded && !is_authenticated && is_first_region)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::member;

    const OWN: RegionId = RegionId(1);
    const OTHER: RegionId = RegionId(2);

    #[test]
    fn a_region_records_its_own_fence_from_the_catalog_but_not_its_new_incarnation() {
        let records = |region, state, is_alone| {
            let decided = [(region, member(2, state))].into_iter().collect();
            !Members::new().updates_from(&decided, OWN, is_alone).is_empty()
        };
        for state in [MemberState::Joining, MemberState::Active, MemberState::Recovering] {
            assert!(records(OTHER, state, false) && !records(OWN, state, false));
        }
        assert!(records(OWN, MemberState::Fenced, false));
        assert!(records(OWN, MemberState::Recovering, true), "there are no peers");
        let recorded: Members = [(OTHER, member(3, MemberState::Active))].into_iter().collect();
        let older = [(OTHER, member(2, MemberState::Removed))].into_iter().collect();
        assert!(recorded.updates_from(&older, OWN, false).is_empty());
    }

    #[test]
    fn a_region_has_joined_when_all_of_its_shards_accept_writes() {
        let (joining, active) = (member(2, MemberState::Joining), member(2, MemberState::Active));
        assert_eq!(joining.joined([active, joining].into_iter()), None);
        assert_eq!(joining.joined([active, active].into_iter()), Some(active));
        assert_eq!(active.joined([active].into_iter()), None, "the entry is up to date");
    }

    #[test]
    fn a_decision_that_an_older_one_overwrote_is_restored() {
        let (active, fenced) = (Member::default(), member(1, MemberState::Fenced));
        assert!(active.is_outdated(fenced, true, false));
        assert!(!fenced.is_outdated(active, true, true));
        assert!(fenced.is_outdated(fenced, false, true), "authenticated with an old key");
        assert!(!fenced.is_outdated(fenced, false, false), "another region replaces it");
    }
}
