//! The messages between regions: the catalog, changes, reports, copies and leases.
//!
//! A message arrives at once, unless its link is delayed or cut, or its receiver lacks its stamp.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tombolo_core::{
    Actor, Change, Command, Member, MemberState, RegionId, ShardId, ShardState, VersionVector,
    command::{Ingest, StartOver},
    members::{CopySources, Handshake, Histories},
    outgoing::Outgoing,
    policy::{Epoch, FailoverMode, OnIsolation, Refusal, Stage, Stamp, Step},
    reports::Report,
    testing::{MemoryRepair, MemoryState},
};

use super::World;
use crate::{
    policy::{
        Mutant,
        catalog::{Catalog, Entry},
        region::{Proposal, has, id_of, index_of},
        step::{ALL, KEYS},
    },
    region::NAMESPACE,
};

/// Maximum number of messages on a link. It then loses the oldest.
const MESSAGES_MAX: usize = 6;

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) is_delayed: bool,
    messages: BTreeMap<ShardId, VecDeque<Message>>,
}

#[derive(Debug)]
struct Message {
    from: Actor,
    to: Actor,
    stamp: Stamp,
    /// The session of the region that has asked.
    session: u64,
    body: Body,
}

#[derive(Debug)]
enum Body {
    /// Acknowledges a frontier, and asks for the changes of these origins.
    Subscribe(VersionVector, BTreeSet<RegionId>),
    Changes(Vec<Change>, Vec<Report>),
    /// Asks for a copy. The source must have recorded this version.
    Repair(u64),
    Snapshot(Box<MemoryState>),
    /// The caller's epoch, and its time of sending.
    Confirm(Epoch, u64),
    Confirmed(Epoch, u64),
    /// A client's write of a key.
    Forward(usize),
}

impl World {
    /// Copies a peer's catalog, after following its decision on a new incarnation of this region.
    pub(super) fn copy_catalog(&mut self, at: usize, from: usize) {
        self.list_if_regressed(at, from);
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        let is_accepted = region.catalog.members.admits(peer.actor());
        if !self.is_connected(at, from) || !peer.is_active() {
            return;
        }
        let decided = peer.state.members.get(region.id);
        let is_behind = region.member().incarnation < decided.incarnation;
        if is_behind && decided.state.is_joining() {
            return self.begin_again(at, from, decided);
        }
        if !self.shake_hands(at, from) || is_behind {
            return;
        }
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        // A region learns of a peer's new incarnation from the catalogs of the others.
        let is_joining = !region.is_active() && region.state.members.admits(peer.actor());
        if !(is_accepted || is_joining) || !peer.catalog.members.admits(region.actor()) {
            return;
        }
        let members = peer.catalog.members.clone();
        for written in region.catalog.lacking(&peer.catalog) {
            self.changes += 1;
            self.regions[at].catalog.apply(written);
        }
        if !self.regions[at].is_active() {
            let source = self.regions[from].actor();
            self.regions[at].catalog_copies.add(source, members);
            self.activate(at);
        }
    }

    fn begin_again(&mut self, at: usize, from: usize, member: Member) {
        if !self.have_same_shards(at, from) {
            return;
        }
        let local = Actor { region: id_of(at), incarnation: member.incarnation };
        let members = self.regions[from].state.members.clone();
        self.in_all_shards(at, |it| it.resume(at));
        self.regions[at].catalog_copies = CopySources::default();
        self.in_all_shards(at, |world| {
            let command = if member.state == MemberState::Joining {
                let known = [(NAMESPACE, world.regions[from].frontier())].into();
                world.regions[at].catalog = Catalog::default();
                Command::StartOver(StartOver { local, known, members: members.clone() })
            } else {
                Command::RecordMembers(members.clone())
            };
            world.propose(at, command);
        });
        self.copy_catalog(at, from);
    }

    /// Ends the joining of a region that has the catalog of every other one.
    fn activate(&mut self, at: usize) {
        self.in_all_shards(at, |world| {
            world.resume(at);
            world.record(at);
        });
        let region = &self.regions[at];
        let (members, others) = (&region.state.members, region.others.iter().copied());
        if region.catalog_copies.is_enough(region.member(), members, others) {
            let (id, member) =
                (region.id, Member { state: MemberState::Active, ..region.member() });
            self.counts.count("returns");
            self.record_own_member(at, member);
            self.put_entry(at, Entry::Member(id, member));
        }
    }

    pub(super) fn record_own_member(&mut self, at: usize, member: Member) {
        self.in_all_shards(at, |world| {
            world.resume(at);
            world.propose(at, Command::RecordMembers([(id_of(at), member)].into_iter().collect()));
        });
    }

    /// Asks the peers for what the region's stage needs.
    pub(super) fn pull(&mut self, at: usize, peers: impl Iterator<Item = usize>, relays: bool) {
        let (region, recorded) = (&self.regions[at], self.regions[at].recorded().clone());
        if !region.is_active() || region.catalog.is_deleted {
            return;
        }
        let unheard = region.started.unheard.unwrap_or(0);
        let counted = self.standing(at, |it| it.counted());
        let sources = peers.filter(|&peer| counted.contains(&id_of(peer)) && !has(unheard, peer));
        let since = recorded.version().held_since(region.id).unwrap_or(0);
        let mut relayed: BTreeMap<usize, BTreeSet<RegionId>> = BTreeMap::new();
        match recorded.stage {
            Stage::Holding => {}
            Stage::Leaving if self.has_bug(Mutant::LeaverIngests) => {}
            Stage::Seeding => {
                for peer in sources {
                    let (region, source) = (&self.regions[at], self.regions[peer].actor());
                    let (copies, members) = (&region.leader.copies, &region.state.members);
                    let lacks_own = recorded.lacks_own_writes(&region.frontier());
                    if lacks_own
                        || copies.is_empty()
                        || !copies.is_enough(region.member(), members, [source.region])
                    {
                        self.ask(at, peer, Body::Repair(since));
                    }
                }
                return;
            }
            Stage::Returning => return sources.for_each(|peer| self.compare(at, peer)),
            Stage::Absent | Stage::Leaving | Stage::Suspended => return,
        }
        for origin in self.among(if relays { ALL } else { 0 }).map(id_of) {
            if let Some(relay) = self.relay_of(at, origin, &counted) {
                relayed.entry(relay).or_default().insert(origin);
            }
        }
        for peer in sources {
            let mut origins = relayed.remove(&peer).unwrap_or_default();
            origins.insert(id_of(peer));
            self.ask(at, peer, Body::Subscribe(self.regions[at].frontier(), origins));
        }
    }

    /// The reachable holder or leaver with most of the changes of an origin.
    fn relay_of(&self, at: usize, origin: RegionId, counted: &BTreeSet<RegionId>) -> Option<usize> {
        let is_shared = self.has_bug(Mutant::SharedRelay);
        let is_candidate = |&peer: &usize| {
            let source = &self.regions[peer];
            (is_shared || (counted.contains(&source.id) && source.stage().is_source()))
                && self.can_talk(at, peer)
                && self.regions[at].state.members.admits(source.actor())
        };
        let events = |&peer: &usize| {
            let (source, frontier) = (&self.regions[peer], self.regions[peer].frontier());
            let own = frontier.iter().filter(|(actor, _)| actor.region == origin);
            let elsewhere = if counted.contains(&source.id) { 0 } else { 1_000 };
            own.map(|(_, seq)| seq).sum::<u64>() + elsewhere
        };
        let is_direct = counted.contains(&origin) && is_candidate(&index_of(origin));
        let candidates = self.among(!(1 << at)).filter(is_candidate);
        if is_shared && is_direct { None } else { candidates.max_by_key(events) }
    }

    /// Compares the data of an earlier incarnation with a holder's.
    fn compare(&mut self, at: usize, from: usize) {
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        let (recorded, theirs) = (region.recorded(), peer.recorded());
        let is_usable = self.can_talk(at, from)
            && self.accepts(at, peer.actor())
            && self.accepts(from, region.actor())
            && recorded.stamp().covers(theirs.stamp());
        if !is_usable || recorded.stage != Stage::Returning || theirs.stage != Stage::Holding {
            return;
        }
        let histories = Histories {
            frontier: region.frontier(),
            branches: region.state.branches(NAMESPACE),
            peer_frontier: peer.frontier(),
            peer_branches: peer.state.branches(NAMESPACE),
            peer_closed: peer.state.closed(NAMESPACE),
            ..Histories::default()
        };
        let shared = histories.frontier.meet(&histories.peer_frontier);
        let incarnation = region.member().incarnation;
        let handshake = Handshake {
            region: region.id,
            own: region.member(),
            members: region.state.members.clone(),
            peer: peer.actor(),
            peer_members: peer.state.members.clone(),
            authenticated: peer.state.members.clone(),
            histories: [(NAMESPACE, histories)].into(),
        };
        let keeps = recorded.is_recovered
            && recorded.is_holder()
            && !handshake.has_abandoned_write_before(incarnation, false);
        self.take_step(at, if keeps { Step::Keep } else { Step::Reset(shared) });
    }

    pub(super) fn ask_lease(&mut self, at: usize, peer: usize) {
        let (region, recorded) = (&self.regions[at], self.regions[at].recorded());
        let version = recorded.version();
        if version.settings.on_isolation == OnIsolation::ReadOnly
            && recorded.policy.writers.homes.include(region.id)
            && version.holds(id_of(peer))
        {
            self.ask(at, peer, Body::Confirm(recorded.epoch(), region.monotonic(self.now)));
        }
    }

    pub(super) fn forward(&mut self, at: usize, key: usize) {
        let region = &self.regions[at];
        if region.is_serving()
            && let Err(Refusal::NotHome(home)) =
                region.recorded().check_write([KEYS[key].as_bytes()])
        {
            self.ask(at, index_of(home), Body::Forward(key));
        }
    }

    /// Sends a subscriber the changes that it lacks, and all reports.
    pub(super) fn push(&mut self, at: usize, to: usize) {
        let is_unchecked = self.has_bug(Mutant::UncheckedSender);
        let may_report = self.regions[at].is_trusted() || self.has_bug(Mutant::ReportAtStart);
        let region = &mut self.regions[at];
        let may_send = is_unchecked || region.recorded().may_send_to(id_of(to));
        let (frontier, members) = (region.frontier(), region.state.members.clone());
        let own = Report { region: region.actor(), frontier, members };
        let Some((peer, session, outgoing)) = region.leader.subscribers.get_mut(&to) else {
            return;
        };
        if !may_send || !own.members.admits(*peer) {
            return;
        }
        let (peer, session, unsent) = (*peer, *session, outgoing.unsent(&own.frontier));
        let trimmed = region.state.trimmed.get(&NAMESPACE);
        if trimmed.is_some_and(|trimmed| outgoing.is_trimmed(&unsent, trimmed)) {
            region.leader.subscribers.remove(&to);
            return self.send_snapshot(at, peer, session);
        }
        let log = |&(actor, from): &(Actor, u64)| {
            let range = (NAMESPACE, actor, from)..=(NAMESPACE, actor, u64::MAX);
            region.state.changes.range(range).map(|(_, change)| change.clone()).collect()
        };
        let limit = if region.is_paced { 1 } else { usize::MAX };
        let changes = outgoing.take(unsent.iter().map(log).collect(), limit, |it| (it, 1));
        // Each region forwards the reports of the next one, which tests this at little cost.
        let next = id_of((at + 1) % (region.others.len() + 1));
        let forwarded = region.leader.reports.iter().filter(|it| it.region.region == next);
        let reports = forwarded.cloned().chain([own]).filter(|_| may_report).collect();
        self.send(at, peer, session, Body::Changes(changes, reports));
    }

    fn send_snapshot(&mut self, at: usize, to: Actor, session: u64) {
        if !self.regions[at].is_trusted() {
            return;
        }
        let state = &self.regions[at].state;
        let snapshot = MemoryState {
            records: state.records.clone(),
            frontiers: state.frontiers.clone(),
            branches: state.branches.clone(),
            members: state.members.clone(),
            ..MemoryState::default()
        };
        self.send(at, to, session, Body::Snapshot(Box::new(snapshot)));
    }

    fn ask(&mut self, at: usize, peer: usize, body: Body) {
        let region = &self.regions[at];
        self.send(at, region.state.members.actor(id_of(peer)), region.session, body);
    }

    fn send(&mut self, at: usize, to: Actor, session: u64, body: Body) {
        let (from, stamp) = (self.regions[at].actor(), self.regions[at].recorded().stamp());
        if !self.can_talk(at, index_of(to.region)) {
            return;
        }
        match &body {
            Body::Changes(changes, _) => self.check_sent(at, to, changes.iter().map(Change::last)),
            Body::Snapshot(state) => {
                let frontier = state.frontier(NAMESPACE);
                let last = frontier.iter().map(|(actor, seq)| tombolo_core::Dot { actor, seq });
                self.check_sent(at, to, last);
            }
            Body::Subscribe(..)
            | Body::Repair(_)
            | Body::Confirm(..)
            | Body::Confirmed(..)
            | Body::Forward(_) => {}
        }
        let messages =
            self.links[at][index_of(to.region)].messages.entry(self.regions[at].shard).or_default();
        if messages.len() == MESSAGES_MAX {
            messages.pop_front();
        }
        messages.push_back(Message { from, to, stamp, session, body });
        self.deliver(at, index_of(to.region));
    }

    /// Delivers the messages of a link whose stamps the receiver has recorded.
    pub(super) fn deliver(&mut self, from: usize, at: usize) {
        if self.links[from][at].is_delayed || !self.is_connected(from, at) {
            return;
        }
        loop {
            let stamp = self.regions[at].recorded().stamp();
            let ignores_stamps = self.has_bug(Mutant::NoStamp);
            let Some(messages) = self.links[from][at].messages.get_mut(&self.regions[at].shard)
            else {
                return;
            };
            let next = messages.iter().position(|it| ignores_stamps || stamp.covers(it.stamp));
            let Some(message) = next.and_then(|index| messages.remove(index)) else {
                if !messages.is_empty() {
                    self.counts.count("waits for a stamp");
                }
                return;
            };
            if message.to == self.regions[at].actor() && self.accepts(at, message.from) {
                self.receive(at, message);
            }
        }
    }

    /// Whether a region exchanges messages with a peer in this incarnation.
    pub(super) fn accepts(&self, at: usize, peer: Actor) -> bool {
        self.regions[at].is_active() && self.regions[at].state.members.admits(peer)
    }

    fn receive(&mut self, at: usize, Message { from, session, body, .. }: Message) {
        let (peer, mutant) = (index_of(from.region), self.mutant);
        let region = &mut self.regions[at];
        let (recorded, is_current) = (region.recorded().clone(), session == region.session);
        match body {
            Body::Subscribe(frontier, origins) if recorded.may_send_to(from.region) => {
                region.leader.acknowledged.entry(from).or_default().join(&frontier);
                let outgoing = Outgoing::new(origins, frontier.clone());
                region.leader.subscribers.insert(peer, (from, session, outgoing));
                self.acknowledge(at, peer, &frontier);
                self.push(at, peer);
            }
            Body::Changes(changes, reports) if is_current => {
                self.ingest(at, from, changes, reports)
            }
            Body::Repair(since) if since <= recorded.version().number => {
                let is_first = from.incarnation == 1;
                let is_source = match recorded.stage {
                    Stage::Seeding => mutant == Some(Mutant::CopyFromUnfinished),
                    Stage::Leaving if is_first => false,
                    _ => recorded.may_send_to(from.region),
                };
                if is_source {
                    self.send_snapshot(at, from, session);
                }
            }
            Body::Snapshot(state) if is_current && recorded.may_copy_from(from.region) => {
                self.repair(at, from, &state);
            }
            Body::Forward(key) if recorded.may_send_to(from.region) => {
                self.serve_forwarded(at, key)
            }
            Body::Confirm(epoch, sent_at) if region.is_trusted() => {
                let is_manual = recorded.version().settings.failover == FailoverMode::Manual;
                let votes = recorded.stage == Stage::Holding
                    || (recorded.stage == Stage::Seeding && is_manual);
                if votes && epoch == recorded.epoch() && recorded.version().holds(from.region) {
                    self.send(at, from, session, Body::Confirmed(epoch, sent_at));
                }
            }
            Body::Confirmed(epoch, sent_at) if is_current => {
                let is_late = mutant == Some(Mutant::LeaseFromReceipt);
                let since = if is_late { region.monotonic(self.now) } else { sent_at };
                region.leader.leases.insert(peer, (epoch, since));
            }
            _ => {}
        }
    }

    fn serve_forwarded(&mut self, at: usize, key: usize) {
        if self.admits(at, KEYS[key]) {
            self.counts.count("forwarded writes");
            self.write(at, key, false);
        }
    }

    /// Answers the clients whose writes a majority of the holders now has.
    fn acknowledge(&mut self, at: usize, peer: usize, frontier: &VersionVector) {
        let ignores_epochs = self.has_bug(Mutant::AcknowledgeAcrossEpochs);
        let recorded = self.regions[at].recorded().clone();
        let holders = self.among(ALL).filter(|&it| recorded.version().holds(id_of(it)));
        let holders = holders.fold(0_u8, |set, it| set | 1 << it);
        let mut answered = BTreeSet::new();
        self.regions[at].leader.waiting.retain_mut(|(dot, epoch, regions)| {
            if *epoch != recorded.epoch() && !ignores_epochs {
                return false;
            }
            *regions |= u8::from(frontier.covers(*dot)) << peer;
            let is_majority = holders.count_ones() < 2 * (*regions & holders).count_ones();
            answered.extend(is_majority.then_some(*dot));
            !is_majority
        });
        for dot in answered {
            self.in_parts_of_shard(at, |world| {
                if let Some(write) = world.oracle.writes.get_mut(&dot) {
                    write.is_acknowledged = true;
                    world.counts.count("writes that a majority acknowledged");
                }
            });
        }
    }

    fn ingest(&mut self, at: usize, source: Actor, changes: Vec<Change>, reports: Vec<Report>) {
        let (mutant, rule) = (self.mutant, self.namespace.rule);
        let region = &mut self.regions[at];
        let is_receiving = match region.recorded().stage {
            Stage::Holding => true,
            Stage::Leaving if mutant == Some(Mutant::LeaverIngests) => true,
            Stage::Absent => mutant == Some(Mutant::UncheckedReceiver),
            _ => false,
        };
        if !is_receiving {
            return;
        }
        let (local, time) = (region.actor(), region.wall_time(self.now));
        changes.into_iter().for_each(|change| region.leader.pending.push(change, 1));
        let frontier = region.frontier();
        let changes = region.leader.pending.take_ready(&frontier, usize::MAX);
        if !changes.is_empty() {
            let ingest = Ingest { namespace: NAMESPACE, rule, local, source, time, changes };
            self.propose(at, Command::Ingest(ingest));
        }
        let region = &mut self.regions[at];
        let frontier = region.frontier();
        for report in reports.into_iter().filter(|it| it.region.region != local.region) {
            region.leader.acknowledged.entry(report.region).or_default().join(&report.frontier);
            region.leader.reports.record(report, &region.state.members, &frontier);
        }
    }

    fn repair(&mut self, at: usize, source: Actor, state: &MemoryState) {
        let region = &self.regions[at];
        // One repair at a time, and no stream beside it.
        let is_data = |it: &Proposal| matches!(it.command, Command::Fold(_) | Command::Ingest(_));
        if region.stalled.iter().flatten().any(is_data) {
            return;
        }
        let (rule, local) = (self.namespace.rule, region.actor());
        let repair = MemoryRepair { namespace: NAMESPACE, rule, local, source };
        let page = if region.is_interrupted { 1 } else { usize::MAX };
        let mut commands = repair.commands(&region.state, state, page);
        let has_record = |it: &Command| matches!(it, Command::Stage(it) if !it.diffs.is_empty());
        if let Some(first) = commands.iter().position(has_record).filter(|_| region.is_interrupted)
        {
            commands.truncate(first + 1);
            self.regions[at].is_interrupted = false;
            self.counts.count("interrupted repairs");
        }
        for command in commands {
            let is_last = matches!(command, Command::Advance(_));
            let source_members = is_last.then(|| state.members.clone());
            self.submit(at, Proposal { command, source_members });
        }
    }
}
