//! The checks when one region opens a link to another.
//!
//! Membership changes reach the regions at different times, so each check uses only what the two
//! shards have recorded. A region whose data is older than the other regions' copies must not
//! write: its next write would reuse the dot of an existing one.
//!
//! Not here: the messages, and the execution of the next step (`tombolo-replication`).

use std::collections::{BTreeMap, BTreeSet};

use super::{Member, MemberState, Members};
use crate::{
    branch::Branches,
    command::StartOver,
    id::{Actor, NamespaceId, RegionId},
    vector::VersionVector,
};

/// The reason a region does not serve a caller. The text follows the region's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotServed {
    /// The region's own data is incomplete or outdated.
    #[error("is {0:?} and cannot serve data")]
    NotActive(MemberState),
    /// The caller is fenced or removed.
    #[error(
        "has this region recorded as {0:?}; to readmit a fenced region, run `tombolo ctl region \
         add` there"
    )]
    Excluded(MemberState),
    /// Nothing that the caller says counts until it is recovered.
    #[error("has this region recorded as regressed; run `tombolo ctl region recover` there")]
    Regressed,
    /// The caller's present incarnation is not recorded yet.
    #[error(
        "has this region recorded in incarnation {}, and will receive the present one with the \
         catalog, provided that both regions have the same cluster key", .0.incarnation
    )]
    Unknown(Member),
}

/// Checks whether a region that is `own`, and has recorded `members`, may serve `caller`. A caller
/// that `was_added` to the running cluster is served only once this region has recorded it, because
/// before that no data is retained for it.
pub fn check_served(
    own: Member,
    members: &Members,
    caller: Actor,
    was_added: bool,
) -> Result<(), NotServed> {
    let known = members.get(caller.region);
    if own.state != MemberState::Active {
        Err(NotServed::NotActive(own.state))
    } else if known.state.is_excluded() {
        Err(NotServed::Excluded(known.state))
    } else if known.state == MemberState::Regressed {
        Err(NotServed::Regressed)
    } else if known.incarnation != caller.incarnation
        || (was_added && members.recorded(caller.region).is_none())
    {
        Err(NotServed::Unknown(known))
    } else {
        Ok(())
    }
}

/// The state of both regions when one opens a link to the other, its peer.
#[derive(Clone, Debug)]
pub struct Handshake {
    pub region: RegionId,
    /// The region's own membership.
    pub own: Member,
    /// The memberships that the region has recorded.
    pub members: Members,
    /// The peer in its present incarnation.
    pub peer: Actor,
    /// The memberships that the peer has recorded.
    pub peer_members: Members,
    /// The entries of `peer_members` for which the peer sent a decision that is authenticated with
    /// the cluster's key.
    pub authenticated: Members,
    pub histories: BTreeMap<NamespaceId, Histories>,
}

/// The writes that both regions have applied in a namespace.
#[derive(Clone, Debug, Default)]
pub struct Histories {
    pub frontier: VersionVector,
    pub branches: Branches,
    pub peer_frontier: VersionVector,
    pub peer_branches: Branches,
    /// The incarnations that the peer has closed.
    pub peer_closed: BTreeSet<Actor>,
    /// The writes that the region has acknowledged to the peer.
    pub acknowledged: VersionVector,
}

impl Histories {
    /// The number of an actor's writes that are identical in both regions.
    pub(super) fn shared(&self, actor: Actor) -> u64 {
        let (here, there) = (self.frontier.get(actor), self.peer_frontier.get(actor));
        self.branches.common(&self.peer_branches, actor, here, there)
    }

    /// The writes that are identical in both regions.
    pub fn shared_writes(&self) -> VersionVector {
        let actors = self.peer_frontier.iter().map(|(actor, _)| (actor, self.shared(actor)));
        actors.filter(|(_, seq)| *seq > 0).collect()
    }

    /// Whether the region has more writes than the peer of an incarnation that the peer has closed.
    fn exceeds_closed(&self) -> bool {
        self.frontier.iter().any(|(actor, here)| {
            self.peer_frontier.get(actor) < here
                && self.peer_closed.iter().any(|it| it.is_or_follows(actor))
        })
    }

    /// Whether the two regions have different writes of `region` with the same dots.
    fn has_fork_of(&self, region: RegionId) -> bool {
        let mut actors = self.frontier.iter().filter(|(actor, _)| actor.region == region);
        actors.any(|(actor, here)| self.shared(actor) < here.min(self.peer_frontier.get(actor)))
    }
}

/// The next step of a region after a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Pull from the peer.
    Pull,
    /// Record this as the region's own membership, unless there is a [`Handshake::abandoned_write`].
    SetMembership(Member),
    /// Drop all data, and begin a new incarnation.
    StartOver(StartOver),
}

/// The reason a region does not pull from a peer. The text follows the peer's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The region must stop writing.
    #[error("has this region recorded in incarnation {0}, but the data here is older")]
    OldIncarnation(u32),
    /// The region must stop writing.
    #[error(
        "has {there} writes of this region in namespace {namespace}, and this region has {here}, \
         of which {shared} are identical"
    )]
    LostWrites { namespace: NamespaceId, there: u64, here: u64, shared: u64 },
    /// The region must stop writing.
    #[error(
        "received an acknowledgement of {acknowledged} in namespace {namespace}, but this region \
         has {here}"
    )]
    LostAcknowledged { namespace: NamespaceId, acknowledged: VersionVector, here: VersionVector },
    /// Temporary if a shard has recorded a decision before its catalog. The text follows the name
    /// of the region that the decision is on.
    #[error(
        "is {:?} in incarnation {}, but the decision is not authenticated with this cluster's key; \
         check that both regions have the same cluster key", .1.state, .1.incarnation
    )]
    Unauthenticated(RegionId, Member),
    /// Temporary, or an operator has not added the region yet.
    #[error(
        "has not recorded that this region is joining; run `tombolo ctl region add` there for a \
         new region, or `recover` for one that lost its data"
    )]
    NotAdmitted,
    /// The region has restored a backup of another history, or one that a new region cannot use.
    #[error(
        "expects this region in incarnation {0}, but it has restored a backup in a later one; start \
         it with empty data directories and `join = true`, and without that backup"
    )]
    LaterBackup(u32),
    /// The region has begun to copy from a fenced region.
    #[error(
        "has given up writes to the catalog that this region has copied; run `tombolo ctl region fence` \
         and `add` for this region there, or `recover` if it has restored a backup"
    )]
    AbandonedCatalog,
    /// An operator must choose between the two regions.
    #[error(
        "has this region recorded as {own:?}, and is itself recorded as {peer:?} here; restart one \
         of the two regions with empty directories and `join = true`"
    )]
    PeerNotActive { peer: MemberState, own: MemberState },
    /// An operator must recover this region.
    #[error(
        "has this region recorded as active, but its data is gone; run `tombolo ctl region \
         recover` there to begin a new incarnation"
    )]
    DataLost,
    /// An operator must recover this region, or add it again.
    #[error(
        "serves only active regions, and this one is {0:?}; run `tombolo ctl region recover` there \
         for a regressed region, or `add` for a fenced one"
    )]
    NotActive(MemberState),
}

impl Mismatch {
    /// Whether this region's data is older than the other regions' copies of its writes.
    pub const fn is_regression(&self) -> bool {
        matches!(
            self,
            Self::OldIncarnation(_) | Self::LostWrites { .. } | Self::LostAcknowledged { .. }
        )
    }
}

impl Handshake {
    /// The members that a joining region must record. Until it has copied the catalog, its peers
    /// are its only source for them. The same holds if a peer has returned, and this region no longer
    /// gets the catalog, because it is not active or the peer expects its return.
    pub fn missing_members(&self) -> Result<Option<Members>, Mismatch> {
        let others = self.peer_members.iter().filter(|(id, _)| *id != self.region).collect();
        let is_active = self.peer_state() == MemberState::Active;
        let needs_them = (self.own.state.is_joining() && is_active)
            || (self.own.state != MemberState::Active && self.has_peer_returned())
            || self.is_recalled();
        if !needs_them || self.members.covers(&others) {
            return Ok(None);
        }
        self.check_authenticated(self.peer_members.iter())?;
        Ok(Some(others))
    }

    /// The proof that the region has lost writes, even if a decision to recover it is its next step.
    pub fn regression(&self) -> Option<Mismatch> {
        let mismatches = [self.next_step().err(), self.check_data().err()];
        mismatches.into_iter().flatten().find(Mismatch::is_regression)
    }

    /// The region's next step.
    pub fn next_step(&self) -> Result<NextStep, Mismatch> {
        let (own, peer) = (self.own, self.peer_state());
        if own.state == MemberState::Active && self.has_peer_returned() {
            self.check_data()?;
        }
        let recorded = match self.peer_members.recorded(self.region) {
            Some(recorded) if own < recorded => recorded,
            _ if peer != MemberState::Active => return Ok(NextStep::Pull),
            Some(recorded)
                if own.state == MemberState::Joining
                    && own.incarnation > recorded.incarnation
                    && recorded.state.is_joining() =>
            {
                return Err(Mismatch::LaterBackup(recorded.incarnation));
            }
            None if own.state.is_joining() => return Err(Mismatch::NotAdmitted),
            _ => return self.check_data().map(|()| NextStep::Pull),
        };
        // If each of two regions has recorded that the other must start over, neither does.
        if peer != MemberState::Active && !self.is_recalled() {
            return Err(Mismatch::PeerNotActive { peer, own: recorded.state });
        }
        self.check_authenticated([(self.region, recorded)])?;
        let is_later = own.incarnation < recorded.incarnation;
        let is_forked = || self.histories.values().any(|it| it.has_fork_of(self.region));
        match recorded.state {
            MemberState::Joining => self.start_over(recorded.incarnation).map(NextStep::StartOver),
            // Writes made on an old copy of the data reuse the dots of other writes, and cannot be
            // merged.
            MemberState::Recovering if is_later && is_forked() => {
                self.start_over(recorded.incarnation).map(NextStep::StartOver)
            }
            MemberState::Active | MemberState::Regressed if is_later => {
                Err(Mismatch::OldIncarnation(recorded.incarnation))
            }
            MemberState::Active => Err(Mismatch::DataLost),
            // It may still restore a backup.
            MemberState::Regressed if own.state.is_joining() => Err(Mismatch::DataLost),
            // A fenced region trusts its policies and grants, so a regressed one stays as it is.
            MemberState::Fenced | MemberState::Removed if !own.state.is_excluded() => {
                self.check_data().map(|()| NextStep::SetMembership(recorded))
            }
            MemberState::Recovering
            | MemberState::Regressed
            | MemberState::Fenced
            | MemberState::Removed => Ok(NextStep::SetMembership(recorded)),
        }
    }

    fn actor(&self) -> Actor {
        Actor { region: self.region, incarnation: self.own.incarnation }
    }

    /// The peer's state, as this region has recorded it.
    fn peer_state(&self) -> MemberState {
        self.members.get(self.peer.region).state
    }

    /// Whether the peer proves that it is active again, which this region has not recorded. The mere word
    /// of a fenced region must not stop this one.
    fn has_peer_returned(&self) -> bool {
        let known = self.members.get(self.peer.region);
        let proven = self.authenticated.recorded(self.peer.region);
        known.state != MemberState::Active
            && proven.is_some_and(|it| it.state == MemberState::Active && known < it)
    }

    /// Whether a peer that has returned expects this region's return. It is beyond what this region has
    /// recorded of it, and so will not start over itself. Its mere fence does not count, because a fenced
    /// region can recover itself alone.
    fn is_recalled(&self) -> bool {
        let recorded = self.peer_members.recorded(self.region);
        self.has_peer_returned()
            && recorded.is_some_and(|it| self.own < it && it.state.is_joining())
    }

    /// The command that begins an incarnation without data. Writes that the peer lacks go to review.
    pub fn start_over(&self, incarnation: u32) -> Result<StartOver, Mismatch> {
        self.check_authenticated(self.peer_members.iter())?;
        Ok(StartOver {
            local: Actor { incarnation, ..self.actor() },
            known: self.histories.iter().map(|(&id, it)| (id, it.shared_writes())).collect(),
            members: self.peer_members.clone(),
        })
    }

    /// Checks that the members come with authenticated decisions, because they fence and admit
    /// regions.
    fn check_authenticated(
        &self,
        members: impl IntoIterator<Item = (RegionId, Member)>,
    ) -> Result<(), Mismatch> {
        let mut members = members.into_iter();
        match members.find(|&(id, member)| self.authenticated.recorded(id) != Some(member)) {
            Some((id, member)) => Err(Mismatch::Unauthenticated(id, member)),
            None => Ok(()),
        }
    }

    /// Checks the region's own state and data. Its leader was up to date when it opened the link,
    /// so it must have everything that its region has ever written or acknowledged.
    fn check_data(&self) -> Result<(), Mismatch> {
        match self.own.state {
            MemberState::Active => {}
            MemberState::Joining
                if self
                    .histories
                    .get(&NamespaceId::CATALOG)
                    .is_some_and(Histories::exceeds_closed) =>
            {
                return Err(Mismatch::AbandonedCatalog);
            }
            MemberState::Joining | MemberState::Recovering => return Ok(()),
            state => return Err(Mismatch::NotActive(state)),
        }
        let actor = self.actor();
        for (&namespace, it) in &self.histories {
            let (shared, there) = (it.shared(actor), it.peer_frontier.get(actor));
            if shared < there {
                let here = it.frontier.get(actor);
                return Err(Mismatch::LostWrites { namespace, there, here, shared });
            }
            if !it.frontier.covers_all(&it.acknowledged) {
                let (acknowledged, here) = (it.acknowledged.clone(), it.frontier.clone());
                return Err(Mismatch::LostAcknowledged { namespace, acknowledged, here });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{branch::Branch, members::tests::member};

    const B: RegionId = RegionId(2);
    const C: RegionId = RegionId(3);

    #[test]
    fn a_region_is_served_only_in_its_recorded_incarnation() {
        let active = Member::default();
        let serves = |own, members: &Members, incarnation, was_added| {
            check_served(own, members, Actor { region: C, incarnation }, was_added)
        };
        assert_eq!(serves(active, &Members::new(), 1, false), Ok(()));
        assert_eq!(serves(active, &Members::new(), 1, true), Err(NotServed::Unknown(active)));
        assert_eq!(serves(active, &Members::new(), 2, false), Err(NotServed::Unknown(active)));
        let fenced: Members = [(C, member(1, MemberState::Fenced))].into_iter().collect();
        let excluded = Err(NotServed::Excluded(MemberState::Fenced));
        assert_eq!(serves(active, &fenced, 1, false), excluded);
        let joining = member(1, MemberState::Joining);
        let rejected = Err(NotServed::NotActive(MemberState::Joining));
        assert_eq!(serves(joining, &Members::new(), 1, false), rejected);
    }

    /// Region C, which is `own`, opens a link to B, which has `recorded` it.
    fn handshake(own: Member, recorded: Option<Member>) -> Handshake {
        let peer_members: Members = recorded.into_iter().map(|member| (C, member)).collect();
        Handshake {
            region: C,
            own,
            members: Members::new(),
            peer: Actor { region: B, incarnation: 1 },
            authenticated: peer_members.clone(),
            peer_members,
            histories: BTreeMap::new(),
        }
    }

    /// C has `here` of its own writes and B has `there`. They are identical unless the regions
    /// `differ`.
    fn histories(here: u64, there: u64, differ: bool) -> BTreeMap<NamespaceId, Histories> {
        let actor = Actor { region: C, incarnation: 1 };
        let upto = |seq| [(actor, seq)].into_iter().collect();
        let branch = |id| {
            let mut branches = Branches::default();
            branches.add(actor, Branch { id: if differ { id } else { 0 }, since: 1, follows: 0 });
            branches
        };
        let histories = Histories {
            frontier: upto(here),
            branches: branch(1),
            peer_frontier: upto(there),
            peer_branches: branch(2),
            ..Histories::default()
        };
        [(NamespaceId::DEFAULT, histories)].into()
    }

    #[test]
    fn a_region_follows_only_authenticated_decisions_of_an_active_peer() {
        use MemberState::{Active, Fenced, Joining, Recovering, Regressed};
        let active = Member::default();
        let next =
            |own, incarnation, state| handshake(own, Some(member(incarnation, state))).next_step();
        let starts_over = |handshake: &Handshake| {
            let recorded = handshake.peer_members.get(C).incarnation;
            let step = handshake.next_step();
            matches!(step, Ok(NextStep::StartOver(it)) if it.local.incarnation == recorded)
        };
        assert_eq!(next(active, 1, Active), Ok(NextStep::Pull));
        assert_eq!(next(active, 1, Fenced), Ok(NextStep::SetMembership(member(1, Fenced))));
        let joining = handshake(active, Some(member(2, Joining)));
        assert!(starts_over(&joining));
        let recovering = member(2, Recovering);
        assert_eq!(next(active, 2, Recovering), Ok(NextStep::SetMembership(recovering)));
        let histories = histories(5, 5, true);
        let forked = |own| Handshake {
            histories: histories.clone(),
            ..handshake(own, Some(member(3, Recovering)))
        };
        assert!(starts_over(&forked(active)));
        // It has restored a backup with such writes.
        let restored = member(2, Joining);
        assert!(starts_over(&forked(restored)));
        let unforked = handshake(restored, Some(member(3, Recovering)));
        assert_eq!(unforked.next_step(), Ok(NextStep::SetMembership(member(3, Recovering))));
        assert_eq!(next(active, 2, Active), Err(Mismatch::OldIncarnation(2)));
        assert_eq!(next(member(2, Joining), 2, Active), Err(Mismatch::DataLost));
        assert_eq!(next(member(6, Joining), 3, Recovering), Err(Mismatch::LaterBackup(3)));
        let regressed = member(2, Regressed);
        assert_eq!(next(regressed, 2, Fenced), Err(Mismatch::NotActive(Regressed)));
        assert_eq!(next(member(2, Active), 2, Regressed), Ok(NextStep::SetMembership(regressed)));
        assert_eq!(next(member(1, Active), 2, Regressed), Err(Mismatch::OldIncarnation(2)));
        assert_eq!(next(member(2, Joining), 2, Regressed), Err(Mismatch::DataLost));
        assert_eq!(next(regressed, 2, Active), Err(Mismatch::NotActive(Regressed)), "older record");

        let forged = Handshake { authenticated: Members::new(), ..joining.clone() };
        assert_eq!(forged.next_step(), Err(Mismatch::Unauthenticated(C, member(2, Joining))));
        let members = [(B, member(1, Fenced))].into_iter().collect();
        let from_fenced = Handshake { members, ..joining };
        let rejected = Err(Mismatch::PeerNotActive { peer: Fenced, own: Joining });
        assert_eq!(from_fenced.next_step(), rejected);
        let peer_members: Members =
            [(B, member(2, Active)), (C, member(2, Joining))].into_iter().collect();
        let unproven = Handshake { peer_members: peer_members.clone(), ..from_fenced };
        assert_eq!(unproven.next_step(), rejected);
        assert_eq!(unproven.missing_members(), Ok(None));
        let proven = Handshake { authenticated: peer_members, ..unproven };
        assert!(starts_over(&proven) && proven.missing_members().is_ok_and(|it| it.is_some()));
        let alone: Members = [(B, member(2, Active)), (C, member(1, Fenced))].into_iter().collect();
        let fencing = Handshake { peer_members: alone.clone(), authenticated: alone, ..proven };
        assert_eq!(fencing.next_step(), Err(Mismatch::PeerNotActive { peer: Fenced, own: Fenced }));
        assert_eq!(fencing.missing_members(), Ok(None));
        let not_admitted = handshake(member(1, Joining), None).next_step();
        assert_eq!(not_admitted, Err(Mismatch::NotAdmitted));
        assert_eq!(handshake(active, None).next_step(), Ok(NextStep::Pull));
    }

    #[test]
    fn a_region_that_lacks_writes_which_it_made_or_acknowledged_has_regressed() {
        let next = |histories| {
            let next = Handshake { histories, ..handshake(Member::default(), None) }.next_step();
            next.map_err(|mismatch| mismatch.is_regression())
        };
        assert_eq!(next(histories(5, 5, false)), Ok(NextStep::Pull));
        assert_eq!(next(histories(5, 6, false)), Err(true));
        assert_eq!(next(histories(5, 5, true)), Err(true), "it wrote on an old copy of its data");
        let mut lost = histories(5, 5, false);
        let acknowledged = [(Actor { region: B, incarnation: 1 }, 1)].into_iter().collect();
        lost.values_mut().for_each(|it| it.acknowledged = VersionVector::clone(&acknowledged));
        assert_eq!(next(lost), Err(true));
    }

    #[test]
    fn a_joining_region_records_only_members_with_authenticated_decisions() {
        let fenced = (RegionId(4), member(1, MemberState::Fenced));
        let members: Members = [fenced].into_iter().collect();
        let joining = handshake(member(1, MemberState::Joining), None);
        let forged = Handshake { peer_members: members.clone(), ..joining };
        assert_eq!(forged.missing_members(), Err(Mismatch::Unauthenticated(fenced.0, fenced.1)));
        let genuine = Handshake { authenticated: members.clone(), ..forged };
        assert_eq!(genuine.missing_members(), Ok(Some(members)));
        let active = Handshake { own: Member::default(), ..genuine };
        assert_eq!(active.missing_members(), Ok(None));
    }
}
