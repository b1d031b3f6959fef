//! Histories that the cluster has given up, and how to recognize their writes.
//!
//! A cluster gives up writes when a region is recovered or added again without them, and when all
//! regions are restored from an earlier backup. The remaining regions then drop tombstones and tell
//! sessions that these writes are lost, so they must never arrive. Backups and disk images may still
//! have them.
//!
//! Invariant: a region that is recovered keeps a write that its peer lacks only if the write belongs
//! to an incarnation that has not ended, or to the one that this recovery ends. A region that has lost
//! nothing also keeps the writes of third regions. The rule does not wait until an incarnation is closed,
//! so its outcome does not depend on timing.

use super::{Handshake, Histories, Member, MemberState, Members, decision::preceding};
use crate::id::{Actor, Dot, NamespaceId};

/// The lowest incarnation of a region that has restored a backup without other regions. Two restores
/// begin about a multiple of it apart.
pub const RESTORED_INCARNATION_MIN: u32 = 1 << 10;

impl Actor {
    /// Whether both are incarnations of one region, with no restore of the whole cluster between them.
    pub fn is_of_same_restore(self, other: Self) -> bool {
        self.region == other.region
            && self.incarnation.abs_diff(other.incarnation) < RESTORED_INCARNATION_MIN / 2
    }
}

impl Members {
    /// The region that began this cluster by restoring a backup, if any.
    pub fn restored(&self) -> Option<Actor> {
        let mut actors = self.iter().map(|(region, _)| self.actor(region));
        actors.find(|actor| actor.incarnation >= RESTORED_INCARNATION_MIN)
    }
}

impl Handshake {
    /// A write because of which the region must start over, instead of keeping its data and becoming
    /// `next`: the peer lacks it, and the cluster may have given it up.
    pub fn abandoned_write(&self, next: Member) -> Option<(NamespaceId, Dot)> {
        if next.state != MemberState::Recovering || next.incarnation <= self.own.incarnation {
            return None;
        }
        let ended = Actor { region: self.region, incarnation: preceding(next.incarnation) };
        let is_current = self.follows_restore(ended);
        // No region gives up a write before this one has reported that it lacks the write, too.
        let is_intact = self.is_intact_before(next.incarnation);
        let may_keep = |histories: &Histories, actor: Actor| {
            let is_closed = histories.peer_closed.iter().any(|it| it.is_or_follows(actor));
            // The peer itself has all of its writes. It may not have received those of a third region.
            let is_in_transit = actor != self.peer && self.peer_members.admits(actor);
            let is_of_third = ![self.region, self.peer.region].contains(&actor.region);
            is_current
                && !is_closed
                && (actor == ended || is_in_transit || (is_intact && is_of_third))
        };
        self.histories.iter().find_map(|(&namespace, histories)| {
            histories.frontier.iter().find_map(|(actor, here)| {
                let shared = histories.shared(actor);
                let is_forked = shared < here.min(histories.peer_frontier.get(actor));
                let is_abandoned = is_forked || (shared < here && !may_keep(histories, actor));
                is_abandoned.then_some((namespace, Dot { actor, seq: shared + 1 }))
            })
        })
    }

    /// Whether data that the region has kept from before `incarnation`, in which it is recovered, has an
    /// [`abandoned_write`](Self::abandoned_write). See [`is_intact_before`](Self::is_intact_before) for `was_intact`.
    pub fn has_abandoned_write_before(&self, incarnation: u32, was_intact: bool) -> bool {
        let own = if was_intact {
            Member { incarnation: preceding(incarnation), state: MemberState::Active }
        } else {
            Member { incarnation: incarnation.saturating_sub(1), ..self.own }
        };
        let next = Member { incarnation, state: MemberState::Recovering };
        Self { own, ..self.clone() }.abandoned_write(next).is_some()
    }

    /// Whether the region has lost nothing, and goes straight from its present incarnation to `incarnation`.
    pub fn is_intact_before(&self, incarnation: u32) -> bool {
        self.own == Member { incarnation: preceding(incarnation), state: MemberState::Active }
            && self.regression().is_none()
    }

    /// Whether the region's data is known to be from after the last restore of the whole cluster. Regions
    /// that were added since then can have the same actors as regions of the former cluster.
    fn follows_restore(&self, ended: Actor) -> bool {
        let Some(restored) = self.peer_members.restored() else { return true };
        self.histories.values().any(|it| {
            let mut actors = it.frontier.iter().map(|(actor, _)| actor);
            it.shared(ended) > 0 || actors.any(|actor| actor.is_of_same_restore(restored))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        branch::Branch,
        id::RegionId,
        members::{
            MemberState::{Active, Fenced, Joining, Recovering},
            tests::member,
        },
    };

    const US: u16 = 1;
    const EU: u16 = 2;
    const AP: u16 = 3;
    const RESTORED: u32 = 7000;

    /// A region's number, an incarnation, and its number of writes.
    type Writes = (u16, u32, u64);

    fn actor(region: u16, incarnation: u32) -> Actor {
        Actor { region: RegionId(region), incarnation }
    }

    /// eu has restored a backup with the writes `here`, and is recovered by us, which has `there`.
    fn handshake(decided: &[(u16, Member)], here: &[Writes], there: &[Writes]) -> Handshake {
        let vector = |all: &[Writes]| all.iter().map(|it| (actor(it.0, it.1), it.2)).collect();
        let peer_members: Members = decided.iter().map(|it| (RegionId(it.0), it.1)).collect();
        let histories = Histories {
            frontier: vector(here),
            peer_frontier: vector(there),
            ..Histories::default()
        };
        Handshake {
            region: RegionId(EU),
            own: member(2, Joining),
            members: Members::new(),
            peer: peer_members.actor(RegionId(US)),
            authenticated: peer_members.clone(),
            peer_members,
            histories: [(NamespaceId::DEFAULT, histories)].into(),
        }
    }

    fn abandoned(handshake: &Handshake) -> Option<Writes> {
        let (_, dot) = handshake.abandoned_write(handshake.peer_members.get(RegionId(EU)))?;
        Some((dot.actor.region.0, dot.actor.incarnation, dot.seq))
    }

    #[test]
    fn only_the_incarnation_that_a_recovery_ends_may_add_writes() {
        let check = |incarnation, here| {
            let decided = [(EU, member(incarnation, Recovering))];
            abandoned(&handshake(&decided, &[here], &[(US, 1, 5), (EU, 1, 5)]))
        };
        assert_eq!(check(3, (EU, 1, 9)), None);
        assert_eq!(check(5, (EU, 1, 9)), Some((EU, 1, 6)), "it was recovered without them");
        assert_eq!(check(5, (EU, 1, 5)), None, "a backup can be of any age");
        assert_eq!(check(5, (EU, 3, 9)), None);
        assert_eq!(check(3, (US, 1, 6)), Some((US, 1, 6)), "us has all of its own writes");
    }

    #[test]
    fn a_third_region_may_have_more_writes_unless_its_incarnation_has_ended() {
        let check = |ap| {
            let decided = [(EU, member(3, Recovering)), (AP, ap)];
            abandoned(&handshake(&decided, &[(AP, 1, 9)], &[(AP, 1, 5)]))
        };
        assert_eq!(check(member(1, Active)), None);
        assert_eq!(check(member(1, Fenced)), Some((AP, 1, 6)));
        assert_eq!(check(member(3, Active)), Some((AP, 1, 6)));
    }

    #[test]
    fn a_region_that_has_lost_nothing_keeps_the_last_writes_of_a_third_one() {
        for ap in [member(3, Recovering), member(1, Fenced)] {
            let check = |own_writes| {
                let decided = [(EU, member(3, Recovering)), (AP, ap)];
                let here = [(EU, 1, own_writes), (AP, 1, 9)];
                let handshake = handshake(&decided, &here, &[(EU, 1, 5), (AP, 1, 5)]);
                abandoned(&Handshake { own: member(1, Active), ..handshake })
            };
            assert_eq!([check(7), check(4)], [None, Some((AP, 1, 6))]);
        }
    }

    #[test]
    fn closed_incarnations_and_other_branches_add_no_writes() {
        let decided = [(EU, member(3, Recovering))];
        // The region was lost again when only some of its shards had been recovered.
        let mut closed = handshake(&decided, &[(EU, 1, 9)], &[(EU, 1, 5)]);
        closed.histories.values_mut().for_each(|it| it.peer_closed = [actor(EU, 1)].into());
        assert_eq!(abandoned(&closed), Some((EU, 1, 6)));

        let mut forked = handshake(&decided, &[(AP, 1, 3)], &[(AP, 1, 5)]);
        for it in forked.histories.values_mut() {
            it.branches.add(actor(AP, 1), Branch { id: 1, since: 1, follows: 0 });
            it.peer_branches.add(actor(AP, 1), Branch { id: 2, since: 1, follows: 0 });
        }
        assert_eq!(abandoned(&forked), Some((AP, 1, 1)));
    }

    #[test]
    fn a_restored_cluster_accepts_more_writes_only_from_its_own_backups() {
        let check = |here: &[Writes], there: &[Writes]| {
            let decided = [(US, member(RESTORED, Active)), (EU, member(3, Recovering))];
            abandoned(&handshake(&decided, here, there))
        };
        let first = (US, 1, 6);
        assert_eq!(check(&[first], &[first]), None, "the backup that us has restored");
        assert_eq!(check(&[(US, 1, 12)], &[first]), Some((US, 1, 7)));
        assert_eq!(check(&[first, (EU, 1, 6)], &[first]), Some((EU, 1, 1)), "a former eu");
        assert_eq!(check(&[first, (AP, 1, 6)], &[first]), Some((AP, 1, 1)), "a former region");
        let other = (US, RESTORED + RESTORED_INCARNATION_MIN, 1);
        assert_eq!(check(&[first, other], &[first]), Some(other), "another restore");
        let since = (US, RESTORED, 1);
        assert_eq!(check(&[first, since, (EU, 1, 6)], &[first, since]), None);
        assert_eq!(check(&[first, (EU, 1, 6)], &[first, (EU, 1, 1)]), None);
    }
}
