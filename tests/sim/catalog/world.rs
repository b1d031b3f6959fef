//! Runs the steps of a history, in place of the tasks of `tombolo-control` and `tombolo-replication`.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tombolo_core::{
    Member, MemberState, Members, NamespaceId,
    catalog::{Duty, Namespace},
    members::{Cluster, Decision, Handshake, Histories, NextStep, check_served, joins_beside},
    policy::{Author, NamespacePolicy, Planner, Wanted},
    reports::Report,
    split::ShardTree,
};

use super::{
    Change, Counts, Mutant, Step,
    region::{Disk, Entry, FOUNDERS, Memory, NUMBERS, Region, id_of},
};
use crate::{Violation, invariant::Invariant, oracle::Finding};

const ALL: std::ops::Range<usize> = 0..NUMBERS.len();
/// More than a decision or a handover needs to reach all regions.
const ROUNDS_TO_SETTLE: usize = 6;

pub(super) struct World {
    regions: Vec<Region>,
    partition: u8,
    /// The end of the range after each creation of a namespace, in any region and history.
    assigned: BTreeSet<u32>,
    rng: StdRng,
    mutant: Option<Mutant>,
    counts: Counts,
}

impl World {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        Self {
            regions: ALL.map(Region::new).collect(),
            partition: 0,
            assigned: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            mutant,
            counts: Counts::new(),
        }
    }

    pub(super) fn run(mut self, steps: &[Step]) -> Result<Counts, Violation> {
        for step in 0..=steps.len() {
            let result = match steps.get(step) {
                Some(&step) => self.step(step),
                None => self.heal(),
            };
            result.map_err(|(invariant, observation)| Violation {
                invariant,
                observation,
                step,
            })?;
        }
        Ok(self.counts)
    }

    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    fn step(&mut self, step: Step) -> Result<(), Finding> {
        match step {
            Step::Round => self.round()?,
            Step::Pull(at, from) => self.pull(at, from)?,
            Step::Work(at) => self.work(at)?,
            Step::Partition(regions) => self.partition = regions,
            Step::Change(at, change, is_delayed) => {
                self.commit(at)?;
                self.plan(at, change);
                if !is_delayed {
                    self.commit(at)?;
                }
            }
            Step::Configure(at, home) => self.regions[at].configured = id_of(home),
            Step::Move(at, is_forced) => self.move_home(at, is_forced)?,
            Step::Fence(at, other) => self.decide(at, other, &Decision::Fence)?,
            Step::Recover(at, other) => self.decide(at, other, &Decision::Recover)?,
            Step::Readmit(at, other) => {
                self.decide(at, other, &Decision::Add { number: 0, link_addresses: Vec::new() })?;
            }
            Step::TakeImage(at) => self.regions[at].image = Some(self.regions[at].disk.clone()),
            Step::StartFromImage(at) => self.start_from_image(at),
        }
        Ok(())
    }

    fn round(&mut self) -> Result<(), Finding> {
        for at in ALL {
            for from in ALL {
                self.pull(at, from)?;
            }
            self.work(at)?;
        }
        Ok(())
    }

    /// Whether the network and the names of the regions allow a handshake.
    fn reaches(&self, at: usize, from: usize) -> bool {
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        at != from
            && (self.partition >> at ^ self.partition >> from) & 1 == 0
            && (peer.is_active() || self.is_beside(at, from))
            && !peer.is_rewound
            && peer.known().any(|it| it == at)
            && region.known().any(|it| it == from)
    }

    /// Whether both regions join, and `from` lets the other copy its catalog.
    fn is_beside(&self, at: usize, from: usize) -> bool {
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        region.member().state.is_joining()
            && joins_beside(&peer.disk.members, region.actor())
            && peer.awaits_only_joining()
    }

    fn is_served(&self, at: usize, from: usize) -> bool {
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        self.reaches(at, from)
            && !region.is_rewound
            && (check_served(peer.member(), &peer.disk.members, region.actor(), FOUNDERS <= at)
                .is_ok()
                || self.is_beside(at, from))
            && region.disk.members.admits(peer.actor())
    }

    /// Adopts the peer's decisions on this region. Returns whether it may pull.
    fn shake_hands(&mut self, at: usize, from: usize) -> bool {
        let (region, peer) = (&self.regions[at], &self.regions[from]);
        let (frontier, peer_frontier) = (region.disk.frontier.clone(), peer.disk.frontier.clone());
        let peer_members =
            if peer.is_active() { peer.disk.members.clone() } else { Members::new() };
        let handshake = Handshake {
            region: region.id,
            own: region.member(),
            members: region.disk.members.clone(),
            peer: peer.actor(),
            authenticated: peer_members.clone(),
            peer_members,
            histories: [(
                NamespaceId::CATALOG,
                Histories {
                    frontier,
                    peer_frontier,
                    peer_closed: peer.disk.closed.clone(),
                    ..Histories::default()
                },
            )]
            .into(),
        };
        let region = &mut self.regions[at];
        for (id, member) in handshake.missing_members().ok().flatten().unwrap_or_default().iter() {
            region.disk.members.record(id, member);
        }
        let must_start_over = |member: Member| {
            handshake.abandoned_write(member).is_some()
                || (region.is_rewound && member.state.is_joining())
        };
        match handshake.next_step() {
            Ok(NextStep::Pull) => return true,
            Err(_) => return false,
            Ok(NextStep::SetMembership(member)) if !must_start_over(member) => {
                region.disk.members.record(region.id, member);
            }
            Ok(NextStep::SetMembership(_) | NextStep::StartOver(_)) => {
                (region.disk, region.is_rewound) = (Disk::default(), false);
                region.disk.members = handshake.peer_members;
            }
        }
        let is_range_confirmed = region.memory.is_range_confirmed;
        region.memory = Memory { is_range_confirmed, ..Memory::default() };
        false
    }

    fn pull(&mut self, at: usize, from: usize) -> Result<(), Finding> {
        if !(self.reaches(at, from) && self.shake_hands(at, from) && self.is_served(at, from)) {
            return Ok(());
        }
        if !self.regions[from].is_active() {
            self.count("copies between joining regions");
        }
        let Ok([region, peer]) = self.regions.get_disjoint_mut([at, from]) else { return Ok(()) };
        peer.disk.finding.clone().map_or(Ok(()), Err)?;
        for written in &peer.disk.log {
            if !region.disk.frontier.covers(written.dot) {
                region.apply(written.clone())?;
            }
        }
        let (frontier, members) = (peer.disk.frontier.clone(), peer.disk.members.clone());
        region.memory.copied.add(peer.actor(), members.clone());
        let report = Report { region: peer.actor(), frontier, members };
        if peer.is_active() {
            region.memory.reports.record(report, &region.disk.members, &region.disk.frontier);
        }
        let reporters = region.memory.reports.iter().map(|it| it.region.region).collect();
        region.memory.is_range_confirmed |= region.others().is_subset(&reporters);
        let own = region.member();
        if own.state.is_joining()
            && region.memory.copied.is_enough(own, &region.disk.members, region.others())
        {
            let active = Member { state: MemberState::Active, ..own };
            region.disk.members.record(region.id, active);
            region.write(Entry::Member(at, active))?;
            self.count("finished joins");
        }
        Ok(())
    }

    fn work(&mut self, at: usize) -> Result<(), Finding> {
        if self.regions[at].is_active() {
            let others = self.regions[at].others();
            let Region { disk, memory, .. } = &mut self.regions[at];
            disk.closed.extend(memory.reports.closed(others, &disk.members, &disk.frontier));
        }
        let region = &self.regions[at];
        let candidate = region.candidate();
        let entry = match candidate.duty(region.home()).filter(|_| region.is_active()) {
            None => return Ok(()),
            Some(Duty::Write(tenure)) => Entry::Tenure(tenure, None),
            // The server also waits until the settings agree, but may have outdated reports of them.
            Some(Duty::Claim) => Entry::Tenure(candidate.claim(false), None),
            Some(Duty::Open) => {
                let (tenure, disk) = (candidate.opening(), &region.disk);
                let reports = Vec::from_iter(region.memory.reports.iter().cloned());
                let awaited =
                    candidate.awaited(disk.tenures[&tenure.rank()].1, &disk.frontier, &reports);
                let is_skipped = self.mutant == Some(Mutant::OpenAtOnce)
                    || (self.mutant == Some(Mutant::FenceIsEnough) && tenure.is_forced);
                if !awaited.is_empty() && !is_skipped {
                    return Ok(());
                }
                let is_new =
                    candidate.may_lack_numbers() && self.mutant != Some(Mutant::ContinueRange);
                let range = disk.numbering.new_range(self.rng.random()).filter(|_| is_new);
                self.count(if tenure.is_forced { "forced moves" } else { "planned moves" });
                Entry::Tenure(tenure, range)
            }
        };
        self.regions[at].write(entry)
    }

    fn plan(&mut self, at: usize, change: Change) {
        let region = &self.regions[at];
        let (succession, regions, disk) = (region.succession(), region.regions(), &region.disk);
        let is_held =
            succession.is_held_by(region.actor()) || self.mutant == Some(Mutant::TrustSetting);
        if region.home() != region.id || !is_held {
            return;
        }
        let entry = match change {
            Change::Create(name) if disk.names.contains(&name) => None,
            Change::Create(name) => {
                let range = match region.memory.is_range_confirmed
                    || self.mutant == Some(Mutant::TrustImage)
                {
                    true => Some(disk.numbering.current()),
                    false => disk.numbering.new_range(self.rng.random()),
                };
                range.and_then(|it| Some(Entry::Namespace(name, it.assign()?.1)))
            }
            Change::Version => next_version(region),
            Change::Add(new) if region.known().any(|it| it == new) => None,
            Change::Add(new) => {
                let link_addresses = vec!["region:7103".to_owned()];
                let add = Decision::Add { number: NUMBERS[new].into(), link_addresses };
                let incarnation = succession.first_incarnation();
                member_after(region, new, &add)
                    .map(|it| Entry::NewRegion(new, Member { incarnation, ..it }))
            }
        };
        self.regions[at].memory.planned = entry.map(|it| (it, succession.next_ranks(&regions)));
    }

    fn commit(&mut self, at: usize) -> Result<(), Finding> {
        let region = &mut self.regions[at];
        let planned = region.memory.planned.take().filter(|_| region.is_active());
        let Some((entry, ranks)) = planned else { return Ok(()) };
        let is_claimed = ranks.iter().any(|it| region.disk.tenures.contains_key(it));
        if is_claimed && self.mutant != Some(Mutant::UncheckedCommit) {
            self.count("changes that a claim overtook");
            return Ok(());
        }
        if let Entry::Namespace(_, range) = entry {
            region.memory.is_range_confirmed = true;
            if !self.assigned.insert(range.next) {
                let text = format!("region {} assigns {} again", region.id, range.next - 1);
                return Err((Invariant::UniqueNumbers, text));
            }
        }
        let mut disks = self.regions.iter().map(|it| &it.disk);
        match &entry {
            Entry::Namespace(name, _) if disks.any(|it| it.names.contains(name)) => {
                self.count("names that two homes created");
            }
            Entry::Version(new)
                if disks.clone().flat_map(|it| &it.version).any(|it| it.number == new.number) =>
            {
                self.count("versions that two homes wrote");
            }
            Entry::NewRegion(new, _)
                if disks.any(|it| it.added.iter().any(|&it| id_of(it) == id_of(*new))) =>
            {
                self.count("region numbers that two homes assigned");
            }
            _ => self.count("other changes"),
        }
        self.regions[at].write(entry)
    }

    fn move_home(&mut self, at: usize, is_forced: bool) -> Result<(), Finding> {
        let region = &self.regions[at];
        let candidate = region.candidate();
        if !region.is_active() || candidate.succession.chosen(&region.regions()) == Some(region.id)
        {
            return Ok(());
        }
        let lost =
            region.known().find(|&it| is_forced && Some(id_of(it)) == candidate.predecessor());
        if let Some(lost) = lost {
            self.decide(at, lost, &Decision::Fence)?;
        }
        self.regions[at].write(Entry::Tenure(candidate.claim(true), None))
    }

    fn decide(&mut self, at: usize, other: usize, decision: &Decision) -> Result<(), Finding> {
        let region = &self.regions[at];
        let member = member_after(region, other, decision).filter(|_| at != other);
        let Some(member) = member.filter(|_| region.is_active()) else { return Ok(()) };
        let members = region.disk.members.clone();
        let active = self.regions.iter().filter(|it| it.is_active());
        let decided = active.flat_map(|it| it.disk.members.iter());
        let unseen: Vec<_> = decided.filter(|&(id, it)| members.is_newer(id, it)).collect();
        if members.get(id_of(other)).state.is_joining() {
            self.count("fences of joining regions");
        }
        if !unseen.is_empty() {
            self.count("concurrent decisions");
        }
        if member.state.is_joining() && unseen.iter().any(|(_, it)| it.state.is_joining()) {
            self.count("simultaneous joins");
        }
        self.regions[at].write(Entry::Member(other, member))
    }

    /// Either all other regions notice the image, or none can. Otherwise, two histories of the region
    /// could spread, and an operator would have to choose one.
    fn start_from_image(&mut self, at: usize) {
        let region = &self.regions[at];
        let image = region.image.clone().filter(|it| it.members == region.disk.members);
        let Some(image) = image.filter(|_| region.is_active() && !region.is_rewound) else {
            return;
        };
        let has_more = |it: usize| {
            image.frontier.get(region.actor()) < self.regions[it].disk.frontier.get(region.actor())
        };
        let is_noticed = region.known().all(has_more);
        if is_noticed || !has_more(at) {
            let region = &mut self.regions[at];
            (region.disk, region.memory, region.is_rewound) =
                (image, Memory::default(), is_noticed);
            self.count(if is_noticed { "old images" } else { "unnoticed old images" });
        }
    }

    /// With working links, a region gets the catalog once it has fenced those whose reports it cannot use.
    fn heal(&mut self) -> Result<(), Finding> {
        self.partition = 0;
        self.regions.iter_mut().for_each(|it| it.configured = id_of(0));
        self.settle()?;
        let is_usable = |&at: &usize| self.regions[at].is_active() && !self.regions[at].is_rewound;
        let Some(at) = ALL.rev().find(is_usable) else { return Ok(()) };
        for _ in ALL {
            for other in ALL {
                // While it joined, it may have recorded a decision that only a fenced catalog has.
                let is_heard =
                    self.regions[at].disk.members.covers(&self.regions[other].disk.members);
                if !(is_heard && self.is_served(at, other) && self.is_served(other, at)) {
                    self.decide(at, other, &Decision::Fence)?;
                }
            }
            self.move_home(at, false)?;
            self.settle()?;
            let region = &self.regions[at];
            if !region.is_active() {
                return Ok(());
            }
            if region.succession().is_held_by(region.actor()) {
                return self.readmit_all(at);
            }
        }
        let candidate = self.regions[at].candidate();
        Err((Invariant::Settles, format!("the catalog does not move: {candidate:?}")))
    }

    /// Adds the fenced regions again, so that whatever they keep of their catalogs is checked, too.
    fn readmit_all(&mut self, home: usize) -> Result<(), Finding> {
        let known = Vec::from_iter(self.regions[home].known());
        let members = self.regions[home].disk.members.clone();
        let is_fenced = |at: usize| members.get(id_of(at)).state.is_excluded();
        for at in ALL.filter(|at| is_fenced(*at) || !known.contains(at)) {
            self.partition |= 1 << at;
        }
        for at in known.into_iter().filter(|&at| is_fenced(at)) {
            self.partition &= !(1 << at);
            self.step(Step::Readmit(home, at))?;
            self.settle()?;
            if self.is_served(home, at) && self.is_served(at, home) {
                self.count("returns after healing");
            } else {
                // It may have fenced the home itself, and then needs empty disks.
                self.partition |= 1 << at;
                self.decide(home, at, &Decision::Fence)?;
                self.settle()?;
            }
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<(), Finding> {
        (0..ROUNDS_TO_SETTLE).try_for_each(|_| self.round())
    }
}

fn member_after(region: &Region, other: usize, decision: &Decision) -> Option<Member> {
    let cluster =
        Cluster { regions: &region.regions(), local: region.id, catalog_home: region.home() };
    cluster.decide(&other.to_string(), decision).ok()?.map(|(_, member)| member)
}

/// A version of the default namespace's policy that changes a label.
fn next_version(region: &Region) -> Option<Entry> {
    let namespace = &Namespace::default_namespace();
    let present = region.disk.version.clone().map(|it| NamespacePolicy::new(it, None));
    let present = &present.unwrap_or_else(|| NamespacePolicy::initial(namespace));
    let (regions, labels, progress) = (&region.regions(), &BTreeMap::new(), &BTreeMap::new());
    let planner =
        Planner { namespace, present, regions, labels, progress, tree: ShardTree::new(1) };
    let mut wanted = Wanted::of(present);
    wanted.settings.labels.insert("after".to_owned(), present.version.number.to_string());
    let next = planner.next_version(&wanted, Author { region: region.id, ..Author::NONE });
    Some(Entry::Version(Box::new(next.ok()?)))
}
