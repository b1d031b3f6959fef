//! Regions that start again, perhaps from an old disk image: the start check, and regressions.
//!
//! The catalog stands for a second shard, whose handshake compares the region's entries. The start check
//! has no timeout here, because a region that hears no peer cannot know the age of its disks.

use tombolo_core::{
    Member, MemberState, Members, ShardState, VersionVector,
    members::{Handshake, Histories},
    policy::Stage,
};

use super::World;
use crate::{
    invariant::Invariant,
    policy::{
        Mutant,
        catalog::Entry,
        region::{Region, Started, has, id_of},
        step::{ALL, KEYS},
    },
    region::NAMESPACE,
};

impl World {
    pub(super) fn save(&mut self, at: usize) {
        let (region, image) = (&self.regions[at], self.regions[at].to_image());
        if region.is_trusted() && image.shards.values().all(|it| it.0.is_folded(NAMESPACE)) {
            self.regions[at].image = Some(image);
        }
    }

    /// Whether no region is fenced, joins, or has just started.
    pub(super) fn is_calm(&self) -> bool {
        let decided = &self.regions[self.catalog_home].catalog.members;
        let is_calm = |it: &Region| {
            self.participates(it) && it.is_trusted() && decided.get(it.id) == it.member()
        };
        !self.oracle.versions.is_empty() && self.regions.iter().all(is_calm)
    }

    pub(super) fn restart(&mut self, at: usize) {
        if !self.is_calm() || !self.leave(at) {
            return;
        }
        self.stop(at);
        let known = self.regions[self.catalog_home].catalog.policy.as_ref();
        self.regions[at].started = Started {
            unheard: Some(self.among(!(1 << at)).fold(0, |set, it| set | 1 << it)),
            epoch: known.map(|it| it.writers.epoch),
            ..Started::default()
        };
    }

    /// Ends a region's process. What it has sent has been applied or is lost when it is back.
    pub(super) fn stop(&mut self, at: usize) {
        self.in_all_parts(|it| it.stop_shard(at));
    }

    fn stop_shard(&mut self, at: usize) {
        self.regions[at].stalled = None;
        self.lose_leader(at);
        for peer in self.among(!(1 << at)) {
            self.resume(peer);
            self.regions[peer].end_session();
            self.regions[peer].leader.subscribers.remove(&at);
            self.links[at][peer] = Default::default();
        }
    }

    pub(super) fn rewind(&mut self, at: usize) {
        // A region would repeat a recovery that a peer takes for unfinished. It then copies all writes that
        // still exist, and uses the dots of the others again, which the oracle cannot tell apart.
        let own = self.regions[at].member();
        let is_known = |it: &Region| it.state.members.get(id_of(at)) == own;
        let is_possible = self.is_calm()
            && !self.in_all_parts(|it| it.regions.iter().all(is_known)).contains(&false);
        let Some(image) = self.regions[at].image.clone().filter(|_| is_possible) else { return };
        if !self.leave(at) {
            return;
        }
        let is_home = self.absent_home == Some(at);
        self.counts.count(if is_home { "old images of the catalog's home" } else { "old images" });
        self.restart(at);
        self.regions[at].load(image, self.part);
        self.regions[at].started.is_rewound = true;
        self.in_all_parts(Self::excuse_endangered);
    }

    /// The handshake of a region's selected shard with a peer. Returns whether it has lost writes.
    fn has_lost_data(&self, at: usize, from: usize) -> bool {
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        let acknowledged = peer.leader.acknowledged.get(&region.actor());
        let histories = Histories {
            frontier: region.frontier(),
            branches: region.state.branches(NAMESPACE),
            peer_frontier: peer.frontier(),
            peer_branches: peer.state.branches(NAMESPACE),
            acknowledged: acknowledged.cloned().unwrap_or_default(),
            ..Histories::default()
        };
        self.can_talk(at, from)
            && (region.stage() == Stage::Holding || !region.has_recorded())
            && has_regressed(region, peer, histories)
    }

    /// The handshakes of a region's shards with a peer. Returns whether the catalog's link opens.
    pub(super) fn shake_hands(&mut self, at: usize, from: usize) -> bool {
        let started = &self.regions[at].started;
        if !started.unheard.is_some_and(|it| has(it, from)) {
            return !started.is_catalog_regressed;
        }
        let in_data = self.in_all_shards(at, |it| it.has_lost_data(at, from)).contains(&true);
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        let histories = Histories {
            frontier: region.catalog.frontier.clone(),
            peer_frontier: peer.catalog.frontier.clone(),
            ..Histories::default()
        };
        let in_catalog = has_regressed(region, peer, histories);
        let heard = u8::from(self.have_same_shards(at, from)) << from;
        let own = region.member();
        let started = &mut self.regions[at].started;
        if !in_catalog && !in_data {
            started.unheard = started.unheard.map(|it| it & !heard);
            let awaited = self.regions[from].catalog.frontier.clone();
            self.regions[at].started.awaited.join(&awaited);
            return true;
        }
        (started.unheard, started.is_catalog_regressed) = (None, true);
        self.counts.count(if in_data { "regressions" } else { "regressions of the catalog only" });
        self.note(|| format!("    {at} has regressed, in its data: {in_data}"));
        if in_data || !self.has_bug(Mutant::RegressOneShard) {
            let member = own.beside(Member { state: MemberState::Regressed, ..own });
            self.record_own_member(at, member);
        }
        false
    }

    /// Ends the start check of a region that has heard all peers, and has recorded their policy.
    pub(super) fn end_start_check(&mut self, at: usize) {
        let Some(unheard) = self.regions[at].started.unheard else { return };
        let stamps = self.in_all_shards(at, |it| it.regions[at].recorded().stamp());
        let region = &self.regions[at];
        let listed = region.catalog.policy.as_ref().filter(|_| !region.catalog.is_deleted);
        let is_current = region.catalog.frontier.covers_all(&region.started.awaited)
            && listed.is_none_or(|it| stamps.iter().all(|own| own.covers(it.stamp())));
        if self.has_bug(Mutant::NoStartCheck) {
            self.regions[at].started.unheard = None;
        } else if unheard == 0 && (is_current || self.has_bug(Mutant::StartWithOldCatalog)) {
            self.changes += 1;
            self.counts.count("passed start checks");
            self.regions[at].started.unheard = None;
            if std::mem::take(&mut self.regions[at].started.is_rewound) {
                self.counts.count("old images that nobody notices");
                self.in_all_parts(|it| it.forget_unseen_writes(at));
            }
        }
    }

    /// No region has noticed the old image, so the writes that only its successor had never happened.
    fn forget_unseen_writes(&mut self, at: usize) {
        let (mut seen, own) = (VersionVector::new(), self.regions[at].frontier());
        self.regions.iter().for_each(|it| seen.join(&it.frontier()));
        let (actor, handed_over) =
            (self.regions[at].actor(), self.regions[at].recorded().handed_over);
        let last = seen.get(actor).max(handed_over);
        self.oracle.writes.retain(|dot, _| dot.actor != actor || dot.seq <= last);
        self.restocks.executed.retain(|dot, _| self.oracle.writes.contains_key(dot));
        self.oracle.endangered.retain(|dot| dot.actor != actor || dot.seq <= last);
        // Only a leader remembers acknowledgements.
        self.oracle.writes.iter_mut().for_each(|(dot, it)| it.is_acknowledged &= own.covers(*dot));
        for region in &mut self.regions {
            region.image.take_if(|it| {
                it.state_of(self.part).is_some_and(|it| last < it.frontier(NAMESPACE).get(actor))
            });
        }
    }

    /// Lists a peer as regressed if it says so.
    pub(super) fn list_if_regressed(&mut self, at: usize, from: usize) {
        let (region, said) = (&self.regions[at], self.regions[from].member());
        if said.state == MemberState::Regressed
            && region.is_trusted()
            && self.is_connected(at, from)
            && let Some(it) = region.catalog.members.get(id_of(from)).regressed_in(said.incarnation)
        {
            self.put_entry(at, Entry::Member(id_of(from), it));
        }
    }

    /// No region accepts writes in an epoch that the catalog's home had replaced before its start.
    pub(super) fn check_started(&mut self) {
        for at in self.among(ALL) {
            let (region, epoch) = (&self.regions[at], self.regions[at].recorded().epoch());
            if Some(epoch) < region.started.epoch && KEYS.iter().any(|key| self.admits(at, key)) {
                self.fail(
                    Invariant::OneWriter,
                    format!("{at} starts, and writes in epoch {epoch}"),
                );
            }
        }
    }

    /// A leaver does not rely on a holder that it knows to have regressed.
    pub(super) fn check_regressed_holders(&mut self, at: usize) {
        let leaver = &self.regions[at];
        let has_lost = |it: &&Region| {
            leaver.state.members.get(it.id).state == MemberState::Regressed
                && leaver.recorded().version().holds(it.id)
                && !it.frontier().covers_all(&leaver.frontier())
        };
        if let Some(id) = self.regions.iter().find(has_lost).map(|it| it.id) {
            self.fail(Invariant::HandoverComplete, format!("{at} erases what {id} has lost"));
        }
    }
}

fn has_regressed(region: &Region, peer: &Region, histories: Histories) -> bool {
    let handshake = Handshake {
        region: region.id,
        own: region.member(),
        // The link opens again when the catalog has brought the peer's present membership.
        members: Members::new(),
        peer: peer.actor(),
        peer_members: peer.state.members.clone(),
        authenticated: peer.state.members.clone(),
        histories: [(NAMESPACE, histories)].into(),
    };
    handshake.next_step().is_err_and(|it| it.is_regression())
}
