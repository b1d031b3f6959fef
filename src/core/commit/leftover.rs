//! Whether a part that is [left over](super::Prepared::is_left_over) from an earlier incarnation may still finish.
//!
//! The region may have finished it in the past that it has lost. With new dots, the part would then take effect a
//! second time. Neither its keys nor its request tell, because tombstones and results are dropped. Frontiers do: if no
//! region has a write of this one that the shard lacks, the part has taken effect nowhere.
//!
//! Invariant: a shard copies nothing into a namespace with such a part, so its frontier is still the one to compare.

use std::collections::BTreeSet;

use crate::{
    id::{Actor, NamespaceId, RegionId},
    members::{CopySources, Handshake, MemberState, Members},
};

/// What the other regions have told one shard about the earlier incarnations of its region.
#[derive(Debug, Default)]
pub struct LostWrites {
    /// The incarnation that has asked.
    local: Option<Actor>,
    /// The namespaces in which a region has writes that the shard has lost.
    namespaces: BTreeSet<NamespaceId>,
    answered: CopySources,
}

impl LostWrites {
    /// Takes a handshake with the histories of all namespaces. Unless the peer `serves` this incarnation, or is not active
    /// itself, it may still accept writes of the previous one.
    pub fn compare(&mut self, handshake: &Handshake, serves: bool) {
        let Handshake { region, own, members, peer, peer_members, histories, .. } = handshake;
        let local = Actor { region: *region, incarnation: own.incarnation };
        if self.local != Some(local) {
            *self = Self { local: Some(local), ..Self::default() };
        }
        for (&namespace, both) in histories {
            let shared = both.shared_writes();
            let is_lost = |(actor, there): (Actor, u64)| {
                actor.region == local.region && shared.get(actor) < there
            };
            self.namespaces.extend(both.peer_frontier.iter().any(is_lost).then_some(namespace));
        }
        if members.get(peer.region).state != MemberState::Active {
            self.answered.add(*peer, members.clone());
        } else if serves {
            self.answered.add(*peer, peer_members.clone());
        }
    }

    /// Whether one of the `others` has lost writes of a namespace; `None` while one that counts has not answered.
    pub fn exist_in(
        &self,
        namespace: NamespaceId,
        region: RegionId,
        members: &Members,
        others: impl IntoIterator<Item = RegionId>,
    ) -> Option<bool> {
        let nothing = Self::default();
        let known = if self.local == Some(members.actor(region)) { self } else { &nothing };
        if known.namespaces.contains(&namespace) {
            return Some(true);
        }
        known.answered.is_enough(members.get(region), members, others).then_some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{Histories, Member};

    const US: RegionId = RegionId(1);
    const EU: RegionId = RegionId(2);
    const AP: RegionId = RegionId(3);

    fn recovering(incarnation: u32) -> Members {
        Members::from_iter([(US, Member { incarnation, state: MemberState::Recovering })])
    }

    /// The shard has five writes of its first incarnation. The peer has `there` of `incarnation`.
    fn handshake(members: &Members, peer: RegionId, incarnation: u32, there: u64) -> Handshake {
        let writes =
            |incarnation, seq| [(Actor { region: US, incarnation }, seq)].into_iter().collect();
        let (frontier, peer_frontier) = (writes(1, 5), writes(incarnation, there));
        let both = Histories { frontier, peer_frontier, ..Histories::default() };
        Handshake {
            region: US,
            own: members.get(US),
            members: members.clone(),
            peer: members.actor(peer),
            peer_members: members.clone(),
            authenticated: Members::new(),
            histories: [(NamespaceId::DEFAULT, both)].into(),
        }
    }

    fn exist(lost: &LostWrites, members: &Members) -> Option<bool> {
        lost.exist_in(NamespaceId::DEFAULT, US, members, [EU, AP])
    }

    #[test]
    fn any_region_may_have_lost_writes_of_any_incarnation() {
        for (incarnation, there, expected) in
            [(1, 4, false), (1, 5, false), (1, 6, true), (2, 1, true)]
        {
            let (mut lost, members) = (LostWrites::default(), recovering(3));
            lost.compare(&handshake(&members, EU, 1, 5), true);
            assert_eq!(exist(&lost, &members), None);
            lost.compare(&handshake(&members, AP, incarnation, there), true);
            assert_eq!(exist(&lost, &members), Some(expected));
            assert_eq!(lost.exist_in(NamespaceId(77), US, &members, [EU, AP]), Some(false));
            assert_eq!(exist(&lost, &recovering(4)), None, "the next recovery asks again");
        }
    }

    #[test]
    fn an_answer_counts_once_no_more_lost_writes_can_reach_its_region() {
        let (mut lost, mut members) = (LostWrites::default(), recovering(2));
        lost.compare(&handshake(&members, EU, 1, 5), true);
        members.record(AP, Member { incarnation: 1, state: MemberState::Fenced });
        assert_eq!(exist(&lost, &members), None, "eu had not fenced ap");
        lost.compare(&handshake(&members, EU, 1, 5), false);
        assert_eq!(exist(&lost, &members), None, "eu does not know of the recovery");
        members.record(EU, members.get(US));
        lost.compare(&handshake(&members, EU, 1, 5), false);
        assert_eq!(exist(&lost, &members), Some(false), "both are recovered");
    }
}
