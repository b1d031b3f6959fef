//! Membership changes: an operator's decisions, and their distribution to the regions.
//!
//! Every region receives all decisions in order, but at its own time, and proposes them to its own
//! log. A fenced region receives none until it opens a link to a region that has recorded its
//! return. [`tombolo_core::members`] determines the consequences of a decision.
//!
//! The simulation itself has a global view: which regions *participate* (in their present
//! incarnation, and not fenced), and whose writes can still reach these regions
//! ([`World::isolate_ended`]).

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{
    Actor, Command, Member, MemberState, Members, RegionId, ShardState, VersionVector, catalog,
    command::StartOver,
    execute,
    members::{Cluster, CopySources, Decision, Handshake, Histories, NextStep, joins_beside},
};

use crate::{
    invariant::Invariant,
    link::{DueRepair, Stream},
    mutant::Mutant,
    oracle::Finding,
    region::{Data, NAMESPACE, Region, Waiter},
};

use super::World;

/// Minimum number of active regions.
const ACTIVE_MIN: usize = 2;
/// The address of all regions; no rule depends on it.
const LINK_ADDRESS: &str = "region:7103";

/// An incarnation that has ended or is fenced.
#[derive(Debug)]
pub(super) struct EndedIncarnation {
    at: usize,
    actor: Actor,
    /// `None` while the region continues to write, because it has not recorded its fence.
    last_frontier: Option<VersionVector>,
}

impl World {
    /// Whether the region is in its present incarnation and not fenced, according to the operator's
    /// decisions.
    pub(super) fn participates(&self, region: &Region) -> bool {
        region.exists && !region.is_rewound && self.decided.admits(region.actor())
    }

    pub(super) fn participants(&self) -> impl Iterator<Item = &Region> {
        self.regions.iter().filter(|region| self.participates(region))
    }

    /// Whether any region is joining, or was rewound and this was not detected yet.
    pub(super) fn has_recovering_region(&self) -> bool {
        self.has_joining_region() || self.regions.iter().any(|region| region.is_rewound)
    }

    /// Whether another region may begin to join. Two do if their operators decide at the same time.
    pub(super) fn has_room_to_join(&self) -> bool {
        self.decided.iter().filter(|(_, member)| member.state.is_joining()).count() < 2
            && !self.regions.iter().any(|region| region.is_rewound)
    }

    fn has_joining_region(&self) -> bool {
        self.decided.iter().any(|(_, member)| member.state.is_joining())
    }

    /// The region's membership after a decision that an operator makes in another region; `None` if
    /// the decision is impossible.
    pub(super) fn member_after(&self, at: usize, decision: &Decision) -> Option<Member> {
        let id = self.regions[at].id;
        // The operator may not know that another region is joining.
        let entry = |region: &Region| catalog::Region {
            decided: self
                .decided
                .recorded(region.id)
                .filter(|it| region.id == id || !it.state.is_joining()),
            ..catalog::Region::new(region.id, region.id.to_string(), vec![LINK_ADDRESS.to_owned()])
        };
        let regions: Vec<_> = self.regions.iter().filter(|it| it.exists).map(entry).collect();
        let local = regions.iter().map(|region| region.id).find(|&other| other != id)?;
        let cluster = Cluster { regions: &regions, local, catalog_home: local };
        cluster.decide(&id.to_string(), decision).ok()?.map(|(_, member)| member)
    }

    pub(super) fn record_decision(&mut self, region: RegionId, member: Member) {
        self.decided.record(region, member);
        self.decisions.push((region, member));
    }

    /// An operator adds a new or fenced region.
    pub(super) fn join(&mut self, at: usize) -> Result<(), Finding> {
        let Some(region) = self.regions.get(at) else { return Ok(()) };
        let (id, is_new) = (region.id, !region.exists);
        if self.participates(region) || !self.has_room_to_join() {
            return Ok(());
        }
        let link_addresses = vec![LINK_ADDRESS.to_owned()];
        let add = Decision::Add { number: u32::from(id.0), link_addresses };
        let Some(member) = self.member_after(at, &add) else { return Ok(()) };
        self.counts.joins += 1;
        self.record_decision(id, member);
        if is_new {
            self.regions[at].exists = true;
            self.lose_leader(at);
            self.begin_incarnation(at)?;
        }
        Ok(())
    }

    /// Begins an incarnation of a region, with all decisions so far.
    pub(super) fn begin_incarnation(&mut self, at: usize) -> Result<(), Finding> {
        self.regions[at].received_decisions = (0..self.decisions.len()).collect();
        let decisions = self.decisions.clone();
        let region = &mut self.regions[at];
        region.leader.proposed = decisions.len();
        region.repaired_from = CopySources::default();
        for (id, member) in decisions {
            let Ok(_) = execute(&mut region.data, &record_member(id, member));
        }
        self.checked[at] = self.regions[at].data.frontier();
        self.unchecked.insert(at);
        self.isolate_ended();
        Ok(())
    }

    /// Replaces a region's data by an old copy, in a new incarnation.
    pub(super) fn restore(&mut self, at: usize) -> Result<(), Finding> {
        self.commit_all()?;
        let Some(region) = self.regions.get(at) else { return Ok(()) };
        let Some(backup) = region.backup.clone() else { return Ok(()) };
        if !self.may_recover(at) {
            return Ok(());
        }
        let id = region.id;
        self.counts.restores += 1;
        if !self.has_bug(Mutant::ReuseIncarnation) {
            return self.recover_with(at, backup);
        }
        self.regions[at].data = backup;
        self.lose_leader(at);
        for other in &mut self.regions {
            other.leader.acknowledged.retain(|actor, _| actor.region != id);
        }
        self.links.values_mut().for_each(|link| link.late_acknowledgements.clear());
        self.checked[at] = self.regions[at].data.frontier();
        Ok(())
    }

    /// Replaces a region's data by an old copy, without `recover`.
    ///
    /// This requires that all others have the region's writes. Otherwise, two histories of it could
    /// spread, and the operator would have to choose one.
    pub(super) fn rewind(&mut self, at: usize) -> Result<(), Finding> {
        self.commit_all()?;
        let Some(region) = self.regions.get(at) else { return Ok(()) };
        let Some(backup) = region.backup.clone() else { return Ok(()) };
        if !self.may_recover(at) || self.has_recovering_region() {
            return Ok(());
        }
        let (actor, before) = (region.actor(), region.data.frontier());
        let contributors = self.contributors();
        let kept = self.frontiers_of(&contributors, Some(at));
        let have_all = kept.iter().all(|it| it.get(actor) == before.get(actor));
        let lacks_writes = backup.frontier().get(actor) < before.get(actor);
        let has_same_members = backup.memory.members == *region.members();
        let has_unique = !self.oracle.unique(&before, &kept).is_empty();
        if !have_all || !lacks_writes || !has_same_members || has_unique {
            return Ok(());
        }
        self.counts.rewinds += 1;
        self.regions[at].data = backup;
        self.regions[at].is_rewound = true;
        self.lose_leader(at);
        self.checked[at] = self.regions[at].data.frontier();
        Ok(())
    }

    /// A rewound region opens a link. If the peer has writes that the region lost, an operator
    /// recovers it.
    pub(super) fn reconnect(&mut self, at: usize, other: usize) {
        let passes = self.passes(at, other) && self.passes(other, at);
        let (Some(region), Some(peer)) = (self.regions.get(at), self.regions.get(other)) else {
            return;
        };
        if !passes || !self.participates(peer) || !peer.is_active() || self.has_joining_region() {
            return;
        }
        if !self.have_same_id(region, peer) {
            return;
        }
        let (id, actor) = (region.id, region.actor());
        let histories = Histories {
            frontier: region.data.frontier(),
            branches: region.data.branches(NAMESPACE),
            peer_frontier: peer.data.frontier(),
            peer_branches: peer.data.branches(NAMESPACE),
            ..Histories::default()
        };
        let is_behind = histories.frontier.get(actor) < histories.peer_frontier.get(actor);
        let members = peer.members().clone();
        let handshake = Handshake {
            members: members.clone(),
            histories: [(NAMESPACE, histories)].into(),
            ..self.handshake(at, other, members)
        };
        let is_regressed = handshake.next_step().is_err_and(|mismatch| mismatch.is_regression());
        if !is_regressed || (self.has_bug(Mutant::CompareCounts) && !is_behind) {
            return;
        }
        let Some(member) = self.member_after(at, &Decision::Recover) else { return };
        let mut peer_members = handshake.peer_members.clone();
        peer_members.record(id, member);
        let authenticated = peer_members.clone();
        let recovery = Handshake { authenticated, peer_members, ..handshake };
        if let Ok(NextStep::StartOver(start)) = recovery.next_step() {
            self.counts.forks += 1;
            let Ok(_) = execute(&mut self.regions[at].data, &Command::StartOver(start));
        }
        self.lose_leader(at);
        self.regions[at].is_rewound = false;
        self.regions[at].backup = None;
        self.record_decision(id, member);
        let _ = self.begin_incarnation(at);
    }

    /// Handles two different histories of one region, which are only possible after a rewind.
    pub(super) fn forked(&mut self, at: usize, source: usize) -> Result<(), Finding> {
        if self.counts.rewinds > 0 {
            self.counts.rejected_forks += 1;
            return Ok(());
        }
        let (one, two) = (self.regions[at].id, self.regions[source].id);
        Err((Invariant::NoDotReuse, format!("regions {one} and {two} have different histories")))
    }

    /// An operator fences a region, which is not informed.
    pub(super) fn fence(&mut self, at: usize) {
        let Some(region) = self.regions.get(at) else { return };
        let active = self.participants().filter(|region| region.is_active()).count();
        let is_rewound = self.regions.iter().any(|region| region.is_rewound);
        let is_needed = region.is_active() && active <= ACTIVE_MIN;
        if !self.participates(region) || is_needed || is_rewound {
            return;
        }
        let (id, actor) = (region.id, region.actor());
        let Some(member) = self.member_after(at, &Decision::Fence) else { return };
        self.counts.fences += 1;
        self.regions[at].backup = None;
        self.record_decision(id, member);
        self.ended.push(EndedIncarnation { at, actor, last_frontier: None });
        self.isolate_ended();
    }

    /// Delivers the next decision to a region. Returns whether there was one.
    pub(super) fn receive_decision(&mut self, at: usize, skip: u8) -> bool {
        let Some(region) = self.regions.get(at).filter(|region| region.exists) else {
            return false;
        };
        let skip = if self.has_bug(Mutant::ReorderDecisions) { usize::from(skip) } else { 0 };
        let is_new = |index: &usize| !region.received_decisions.contains(index);
        let new: Vec<usize> = (0..self.decisions.len()).filter(is_new).collect();
        let Some(&index) = new.get(skip.min(new.len().saturating_sub(1))) else { return false };
        let (id, member) = self.decisions[index];
        if id == region.id && member > region.member() {
            // A region is not informed of its own fence or return.
            return false;
        }
        self.regions[at].received_decisions.push(index);
        self.propose_decisions(at);
        true
    }

    /// Proposes the received decisions that this leader has not proposed yet.
    pub(super) fn propose_decisions(&mut self, at: usize) {
        let region = &mut self.regions[at];
        let from = std::mem::replace(&mut region.leader.proposed, region.received_decisions.len());
        let new: Vec<usize> = region.received_decisions.iter().skip(from).copied().collect();
        let own = region.id;
        for index in new {
            let (id, member) = self.decisions[index];
            if id != own && self.regions[at].members().is_newer(id, member) {
                self.propose(at, record_member(id, member), Waiter::None);
            }
        }
    }

    /// A fenced region starts over if a peer has recorded its return.
    pub(super) fn rejoin(&mut self, at: usize) {
        let requirement = |other| Some((other, self.required_incarnation(at, other)?));
        if let Some((other, local)) = (0..self.regions.len()).find_map(requirement) {
            self.start_over(at, other, local);
        }
    }

    /// A peer claims that a region has to start over, without an operator's decision.
    pub(super) fn claim_falsely(&mut self, at: usize, other: usize) {
        self.counts.false_claims += 1;
        let Actor { region, incarnation } = self.regions[at].actor();
        let member = Member { incarnation: incarnation + 1, state: MemberState::Joining };
        let mut handshake = self.handshake(at, other, [(region, member)].into_iter().collect());
        if !self.has_bug(Mutant::SkipAuthentication) {
            handshake.authenticated = Members::new();
        }
        if let Ok(NextStep::StartOver(start)) = handshake.next_step() {
            self.start_over(at, other, start.local);
        }
    }

    /// The handshake of a region with a peer that claims to have recorded `peer_members`.
    pub(super) fn handshake(&self, at: usize, other: usize, peer_members: Members) -> Handshake {
        let region = &self.regions[at];
        Handshake {
            region: region.id,
            own: region.member(),
            members: region.members().clone(),
            peer: self.regions[other].actor(),
            authenticated: peer_members.clone(),
            peer_members,
            histories: BTreeMap::new(),
        }
    }

    /// The incarnation in which a region has to start over according to a peer, if any.
    fn required_incarnation(&self, at: usize, other: usize) -> Option<Actor> {
        let (region, source) = (&self.regions[at], &self.regions[other]);
        let connected =
            self.have_same_id(region, source) && self.passes(at, other) && self.passes(other, at);
        if other == at || !connected || !source.is_active() || region.leader.start_over_proposed {
            return None;
        }
        match self.handshake(at, other, source.members().clone()).next_step() {
            Ok(NextStep::StartOver(start)) => Some(start.local),
            _ => None,
        }
    }

    /// Proposes that a region start over with the members of `other`.
    fn start_over(&mut self, at: usize, other: usize, local: Actor) {
        let known = [(NAMESPACE, self.regions[other].data.frontier())].into();
        let members = self.regions[other].members().clone();
        // The region first receives all decisions up to this one.
        let joining = Member { incarnation: local.incarnation, state: MemberState::Joining };
        let last = self.decisions.iter().position(|it| *it == (local.region, joining));
        let new: Vec<usize> = (0..last.map_or(0, |last| last + 1))
            .filter(|index| !self.regions[at].received_decisions.contains(index))
            .collect();
        self.regions[at].received_decisions.extend(new);
        self.propose_decisions(at);
        // Results of comparisons in this incarnation must not reach the log after its end.
        self.reset_streams(at);
        self.regions[at].leader.start_over_proposed = true;
        let command = if self.has_bug(Mutant::KeepFencedWrites) {
            record_member(local.region, joining)
        } else {
            Command::StartOver(StartOver { local, known, members })
        };
        self.propose(at, command, Waiter::None);
    }

    /// Handles a change of the members that a region has recorded. `before` is its previous data.
    pub(super) fn members_changed(&mut self, at: usize, before: &Data) -> Result<(), Finding> {
        let known = &before.memory.members;
        let region = &self.regions[at];
        let changed: Vec<(RegionId, Member)> = region
            .members()
            .iter()
            .filter(|(id, member)| known.recorded(*id) != Some(*member))
            .collect();
        for (id, member) in changed {
            if id == self.regions[at].id {
                self.reset_streams(at);
                if known.get(id).incarnation < member.incarnation {
                    self.finish_start_over(at, before)?;
                } else if member.state == MemberState::Active
                    && self.decided.admits(self.regions[at].actor())
                {
                    self.trace(|| "           the region accepts writes".to_owned());
                    self.record_decision(id, member);
                }
            } else if let Some(other) = self.regions.iter().position(|region| region.id == id) {
                self.reset_stream(at, other);
                self.reset_stream(other, at);
            }
        }
        self.isolate_ended();
        Ok(())
    }

    /// Handles the start of a new incarnation without data. `before` is the previous data.
    fn finish_start_over(&mut self, at: usize, before: &Data) -> Result<(), Finding> {
        self.counts.start_overs += 1;
        let id = self.regions[at].id;
        let former = before.memory.members.actor(id);
        let last_frontier = before.frontier();
        let ended = self.ended.iter_mut().find(|it| it.at == at && it.actor == former);
        if let Some(ended) = ended {
            ended.last_frontier = Some(last_frontier);
        }
        let region = &mut self.regions[at];
        region.is_isolated = false;
        region.backup = None;
        region.repaired_from = CopySources::default();
        region.leader.start_over_proposed = false;
        self.checked[at] = self.regions[at].data.frontier();
        self.unchecked.insert(at);
        self.check_reviewed(at, before)
    }

    /// Checks that a region which started over has set aside all values that only it had.
    pub(super) fn check_reviewed(&mut self, at: usize, before: &Data) -> Result<(), Finding> {
        let region = &self.regions[at];
        let others = self.regions.iter().filter(|other| other.exists && other.id != region.id);
        let others: Vec<VersionVector> = others.map(|other| other.data.frontier()).collect();
        let memory = &region.data.memory;
        let visible = before.memory.visible_records(NAMESPACE);
        let records = before.memory.records_in(NAMESPACE).chain(&visible);
        let siblings = records.flat_map(|(key, it)| it.siblings().iter().map(move |it| (key, it)));
        for (key, sibling) in siblings {
            let dot = sibling.dot;
            let is_elsewhere = others.iter().any(|frontier| frontier.covers(dot));
            let is_kept = memory.review.get(&(NAMESPACE, key.clone(), dot)) == Some(sibling);
            self.counts.reviewed += u64::from(is_kept);
            if !is_elsewhere && !is_kept && !region.data.frontier().covers(dot) {
                return Err((
                    Invariant::NoLostWrite,
                    format!("{dot} was not set aside for review"),
                ));
            }
        }
        Ok(())
    }

    /// Whether a joining region needs no further repair from `source`.
    pub(super) fn has_repaired_from(&self, region: &Region, source: RegionId) -> bool {
        let members = region.members();
        let members = if self.has_bug(Mutant::RepairBeforeFence) {
            members.iter().filter(|(_, member)| !member.state.is_excluded()).collect()
        } else {
            members.clone()
        };
        region.repaired_from.is_enough(region.member(), &members, [source])
    }

    /// Whether a joining region lets `caller`, which joins too, copy its data.
    pub(super) fn serves_beside(&self, region: &Region, caller: &Region) -> bool {
        let Some(at) = self.regions.iter().position(|it| it.id == region.id) else { return false };
        let members = region.members();
        let is_done =
            |id| joins_beside(members, members.actor(id)) || self.has_repaired_from(region, id);
        caller.is_joining()
            && joins_beside(members, caller.actor())
            && !region.repaired_from.is_empty()
            && self.has_applied_all_decisions(at)
            && self.recorded(at).into_iter().all(is_done)
    }

    /// Whether a joining region has completed all required repairs.
    fn has_all_repairs(&self, at: usize) -> bool {
        let region = &self.regions[at];
        if self.has_bug(Mutant::WriteBeforeRepair) {
            return true;
        }
        if self.has_bug(Mutant::WriteAfterOneRepair) {
            return !region.repaired_from.is_empty();
        }
        let is_excluded = |id: &RegionId| region.members().get(*id).state.is_excluded();
        let mut others = self.recorded(at).into_iter().filter(|id| !is_excluded(id));
        others.all(|id| self.has_repaired_from(region, id))
    }

    /// Whether a region has recorded all received decisions about other regions.
    fn has_applied_all_decisions(&self, at: usize) -> bool {
        let region = &self.regions[at];
        let mut received = region.received_decisions.iter().map(|&index| self.decisions[index]);
        received.all(|(id, member)| id == region.id || !region.members().is_newer(id, member))
    }

    /// Starts the repairs that a joining region requires, and activates the region after them.
    pub(super) fn continue_joining(&mut self, at: usize) {
        let region = &self.regions[at];
        if !region.is_joining() {
            return;
        }
        let id = region.id;
        let is_proposed = region.queue.iter().any(|it| match &it.command {
            Command::RecordMembers(members) => members.recorded(id).is_some(),
            _ => false,
        });
        let is_copied = |it: &Region| {
            let source = [(it.id, it.member())].into_iter().collect();
            region.repaired_from.is_enough(region.member(), &source, [it.id])
        };
        let has_catalog = self.participants().filter(|it| it.is_active()).any(is_copied);
        if has_catalog && !self.has_applied_all_decisions(at) {
            // Until now, it had only the members of its first peer. The catalog may have more.
            self.regions[at].leader.proposed = 0;
            self.propose_decisions(at);
        }
        let region = &self.regions[at];
        if self.has_all_repairs(at) {
            if self.has_applied_all_decisions(at) && !is_proposed {
                let member = Member { state: MemberState::Active, ..region.member() };
                self.propose(at, record_member(id, member), Waiter::None);
            }
            return;
        }
        let now = self.now;
        let is_idle = |stream: &Stream| stream.due.is_none() && stream.repair.is_none();
        let lacking: Vec<usize> = region
            .leader
            .streams
            .iter()
            .filter(|(_, stream)| {
                is_idle(stream) && !self.has_repaired_from(region, stream.source.region)
            })
            .map(|(&source, _)| source)
            .collect();
        for source in lacking {
            if let Some(stream) = self.stream(at, source) {
                stream.due = Some(DueRepair { compare_only: false, at: now, attempts: 0 });
            }
        }
    }

    /// Commits all proposals.
    pub(super) fn commit_all(&mut self) -> Result<(), Finding> {
        (0..self.regions.len()).try_for_each(|at| self.commit_queue(at))
    }

    /// Commits all proposals of a region.
    pub(super) fn commit_queue(&mut self, at: usize) -> Result<(), Finding> {
        while !self.regions[at].queue.is_empty() {
            self.commit(at)?;
        }
        Ok(())
    }

    /// The regions whose writes can reach participating ones, directly or through others.
    pub(super) fn contributors(&self) -> BTreeSet<usize> {
        let returning = self.returning();
        let all = 0..self.regions.len();
        let mut contributors: BTreeSet<usize> =
            all.clone().filter(|&at| self.participates(&self.regions[at])).collect();
        loop {
            let admits = |at: usize| {
                let actor = self.regions[at].actor();
                let mut members = contributors.iter().map(|&it| self.regions[it].members());
                let returns = |(own, members): &(RegionId, Members)| {
                    *own != actor.region && may_admit(members, actor)
                };
                members.any(|members| may_admit(members, actor))
                    || returning.as_ref().is_some_and(returns)
            };
            let is_next =
                |at: &usize| !contributors.contains(at) && self.regions[*at].exists && admits(*at);
            let Some(next) = all.clone().find(is_next) else { return contributors };
            contributors.insert(next);
        }
    }

    /// The region that was added again but has not started over, and the members with which it will
    /// start.
    fn returning(&self) -> Option<(RegionId, Members)> {
        let is_return = |region: &&Region| {
            let decided = self.decided.get(region.id);
            region.exists
                && decided.state.is_joining()
                && decided.incarnation > region.actor().incarnation
        };
        let region = self.regions.iter().find(is_return)?;
        let decided = (region.id, self.decided.get(region.id));
        // It starts without later decisions.
        let last = self.decisions.iter().position(|it| *it == decided)?;
        let mut members = Members::new();
        for &(id, member) in &self.decisions[..=last] {
            members.record(id, member);
        }
        Some((region.id, members))
    }

    /// The frontiers of all `regions` except one.
    pub(super) fn frontiers_of(
        &self,
        regions: &BTreeSet<usize>,
        except: Option<usize>,
    ) -> Vec<VersionVector> {
        let regions = regions.iter().filter(|&&at| Some(at) != except);
        regions.map(|&at| self.regions[at].data.frontier()).collect()
    }

    /// Finds ended incarnations from which no region can receive writes any more. Writes that only
    /// they had are lost.
    pub(super) fn isolate_ended(&mut self) {
        let contributors = self.contributors();
        let is_isolated = |ended: &EndedIncarnation| match ended.last_frontier {
            None => !contributors.contains(&ended.at),
            Some(_) => {
                !contributors.iter().any(|&at| may_admit(self.regions[at].members(), ended.actor))
            }
        };
        let (isolated, ended): (Vec<EndedIncarnation>, _) =
            std::mem::take(&mut self.ended).into_iter().partition(is_isolated);
        self.ended = ended;
        for EndedIncarnation { at, last_frontier, .. } in isolated {
            self.regions[at].is_isolated |= last_frontier.is_none();
            let before = last_frontier.unwrap_or_else(|| self.regions[at].data.frontier());
            let kept = self.frontiers_of(&contributors, None);
            let id = self.regions[at].id;
            self.trace(|| format!("           no region accepts writes of region {id} any more"));
            self.counts.lost += self.oracle.unique(&before, &kept).len() as u64;
            self.oracle.lose(&before, &kept);
        }
    }
}

fn record_member(region: RegionId, member: Member) -> Command {
    Command::RecordMembers([(region, member)].into_iter().collect())
}

/// Whether a region with `members` accepts writes of an actor, or will after recording its
/// incarnation.
fn may_admit(members: &Members, actor: Actor) -> bool {
    members.admits(actor) || members.get(actor.region).incarnation < actor.incarnation
}
