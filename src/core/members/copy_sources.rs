//! When a region that joins, returns or is recovered has copied enough data to accept writes.
//!
//! Invariants:
//! * A region in its first incarnation copies from any one other region. The others cannot have
//!   dropped anything that it needs: each region waits for the reports of all regions that its
//!   peers have recorded.
//! * In a later incarnation it copies from *every* other region, because each may have earlier
//!   writes of it that the others lack. A copy counts only if its source had already fenced every
//!   region that this region has fenced: otherwise the source may have received more writes from
//!   those afterwards.
//! * Two such regions copy from each other, but only after the source has copied from all the rest.
//!   Those have then checked its data, as they would have before it became active.
//!
//! Not here: the transfer of the data (`tombolo-replication`).

use std::collections::BTreeMap;

use super::{Member, Members};
use crate::id::{Actor, RegionId};

/// Whether `other` is joining and needs a copy from every region, so that it waits even for one that
/// is joining itself and has recorded `members`.
pub fn joins_beside(members: &Members, other: Actor) -> bool {
    1 < other.incarnation && members.admits(other) && members.get(other.region).state.is_joining()
}

/// The regions from which a joining region has copied all data, each with the members that it had
/// recorded at that time.
#[derive(Clone, Debug, Default)]
pub struct CopySources(BTreeMap<Actor, Members>);

impl CopySources {
    /// Records a complete copy from `source`, which had recorded `members`.
    pub fn add(&mut self, source: Actor, members: Members) {
        self.0.insert(source, members);
    }

    /// Whether no copy is complete yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a region that is `own`, and has recorded `members`, has copied enough from `others`.
    pub fn is_enough(
        &self,
        own: Member,
        members: &Members,
        others: impl IntoIterator<Item = RegionId>,
    ) -> bool {
        if own.incarnation == 1 {
            return !self.is_empty();
        }
        let excluded = members.excluded();
        let mut sources = others.into_iter().filter(|&id| !members.get(id).state.is_excluded());
        sources.all(|id| self.0.get(&members.actor(id)).is_some_and(|it| it.covers(&excluded)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{MemberState, tests::member};

    const A: RegionId = RegionId(1);
    const B: RegionId = RegionId(2);
    const C: RegionId = RegionId(3);

    #[test]
    fn a_first_incarnation_copies_from_one_region_and_a_later_one_from_all() {
        let (first, later) = (member(1, MemberState::Joining), member(2, MemberState::Joining));
        let source = |region| Actor { region, incarnation: 1 };
        let fenced: Members = [(C, member(1, MemberState::Fenced))].into_iter().collect();
        let mut copied = CopySources::default();
        let all = Members::new();
        assert!(!copied.is_enough(first, &all, [A, B]) && !copied.is_enough(later, &all, [A, B]));
        copied.add(source(B), Members::new());
        assert!(copied.is_enough(first, &all, [A, B]) && !copied.is_enough(later, &all, [A, B]));
        copied.add(source(A), Members::new());
        assert!(copied.is_enough(later, &all, [A, B]));
        assert!(!copied.is_enough(later, &fenced, [A, B, C]), "A and B had not fenced C");
        [A, B].into_iter().for_each(|region| copied.add(source(region), fenced.clone()));
        assert!(copied.is_enough(later, &fenced, [A, B, C]));
        let again: Members = [(B, member(2, MemberState::Active))].into_iter().collect();
        assert!(!copied.is_enough(later, &again, [A, B]), "B has a new incarnation");
    }
}
