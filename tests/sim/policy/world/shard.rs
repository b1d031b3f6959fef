//! A region's own tasks: clients' writes, recording, steps, progress, and garbage collection.

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    Command, Content, MemberState, Members, RegionId, ShardState,
    command::{Close, Collect, Operation, RecordPolicy, TakeStep, Trim, Write},
    policy::{FailoverMode, Next, OnIsolation, Progress, Stage, Standing, Step},
    stability,
};

use super::{LEASE_MS, World};
use crate::{
    policy::{Mutant, catalog::Entry, region::index_of, step::KEYS},
    region::NAMESPACE,
};

impl World {
    /// Whether a region lets a client's write of a key into its log.
    pub(super) fn admits(&self, at: usize, key: &str) -> bool {
        let region = &self.regions[at];
        region.is_serving()
            && region.owns(key)
            && region.recorded().check_write([key.as_bytes()]).is_ok()
            && self.has_lease(at)
    }

    /// Whether enough holders have confirmed a region, if its policy needs that.
    fn has_lease(&self, at: usize) -> bool {
        let (region, recorded) = (&self.regions[at], self.regions[at].recorded());
        let (version, now) = (recorded.version(), region.monotonic(self.now));
        if version.settings.on_isolation == OnIsolation::Continue {
            return true;
        }
        let lease = |peer| {
            region
                .leader
                .leases
                .get(&index_of(peer))
                .filter(|(epoch, _)| *epoch == recorded.epoch())
        };
        let pretended = self.has_bug(Mutant::ForcedHomeIgnoresSilent).then(|| {
            let mut manual = (**recorded).clone();
            manual.policy.version.settings.failover = FailoverMode::Manual;
            manual.policy.version.failover_switched = 0;
            manual
        });
        let quorum = region.standing(pretended.as_ref().unwrap_or(recorded), |it| {
            Standing { progress: &self.progress_for(at), ..*it }
                .quorum(|peer| lease(peer).is_some())
        });
        let leases = quorum.voters.iter().filter_map(|&peer| lease(peer));
        quorum.needed <= leases.filter(|(_, since)| now < since + LEASE_MS).count()
    }

    /// A write without operations.
    pub(super) fn new_write(&self, at: usize) -> Write {
        Write {
            namespace: NAMESPACE,
            rule: self.namespace.rule,
            actor: self.regions[at].actor(),
            time: self.regions[at].wall_time(self.now),
            request: None,
            checks: Vec::new(),
            operations: Vec::new(),
            mutations: Vec::new(),
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        }
    }

    pub(super) fn write(&mut self, at: usize, key: usize, is_deletion: bool) {
        self.in_part_of(KEYS[key], |it| it.write_in_part(at, KEYS[key], is_deletion));
    }

    fn write_in_part(&mut self, at: usize, key: &'static str, is_deletion: bool) {
        // A client that is refused tries the other regions.
        let count = self.regions.len();
        let Some(at) = (at..at + count).map(|it| it % count).find(|&it| self.admits(it, key))
        else {
            return self.counts.count("refused writes");
        };
        let content = if is_deletion { Content::Tombstone } else { Content::value("value") };
        let operations = vec![Operation { key: Bytes::from(key), content, context: None }];
        self.propose(at, Command::Write(Write { operations, ..self.new_write(at) }));
    }

    /// Records the catalog's decisions on other regions, and then its policy.
    pub(super) fn record(&mut self, at: usize) {
        let region = &self.regions[at];
        let is_new =
            |&(id, member): &_| id != region.id && region.state.members.is_newer(id, member);
        let members: Members = region.catalog.members.iter().filter(is_new).collect();
        if !members.is_empty() {
            self.propose(at, Command::RecordMembers(members));
        }
        let region = &self.regions[at];
        let (Some(policy), recorded) = (&region.catalog.policy, region.recorded()) else { return };
        let is_complete = region.has_recorded() && recorded.stage == Stage::Suspended;
        let is_due =
            if is_complete { region.is_active() } else { !recorded.stamp().covers(policy.stamp()) };
        if is_due && !region.catalog.is_deleted {
            let record =
                RecordPolicy { local: region.actor(), policy: policy.clone(), is_complete };
            self.propose(at, Command::RecordPolicy(Box::new(record)));
        }
    }

    /// Calls `read` with a region's standing.
    pub(super) fn standing<T>(&self, at: usize, read: impl FnOnce(&Standing<'_>) -> T) -> T {
        let region = &self.regions[at];
        if self.has_bug(Mutant::EarlierCut) {
            let mut recorded = (**region.recorded()).clone();
            recorded.policy.version.leavers.values_mut().for_each(|since| *since = 0);
            return region.standing(&recorded, read);
        }
        if self.has_bug(Mutant::TrustRegressed) {
            let known = region.state.members.iter();
            let members = &known.filter(|(_, it)| it.state != MemberState::Regressed).collect();
            return region.standing(region.recorded(), |it| read(&Standing { members, ..*it }));
        }
        region.standing(region.recorded(), |it| {
            read(&Standing { progress: &self.progress_for(at), ..*it })
        })
    }

    pub(super) fn take_next_step(&mut self, at: usize) {
        if !self.regions[at].has_recorded() || !self.regions[at].is_serving() {
            return;
        }
        let step = match self.standing(at, |it| it.next()) {
            Next::Take(step) => Some(step),
            Next::OpenAfterLeases(_) => self.have_leases_ended(at).then_some(Step::Open),
            Next::Wait(_) if self.has_copied(at) => Some(Step::Hold),
            Next::Wait(regions) => self.premature_step(at, &regions),
            Next::Rest => self.premature_inheritance(at).map(Step::Inherit),
        };
        if let Some(step) = step {
            self.take_step(at, step);
        }
    }

    pub(super) fn take_step(&mut self, at: usize, step: Step) {
        let recorded = self.regions[at].recorded();
        let (local, stamp) = (recorded.local, recorded.stamp());
        self.propose(at, Command::TakeStep(TakeStep { namespace: NAMESPACE, local, stamp, step }));
    }

    /// The step that a mutant takes although it must wait for these regions.
    fn premature_step(&self, at: usize, awaited: &BTreeSet<RegionId>) -> Option<Step> {
        let (region, stage) = (&self.regions[at], self.regions[at].stage());
        let is_done = |&holder: &RegionId| {
            !awaited.contains(&holder) && region.state.members.last_ended(holder).is_none()
        };
        match (self.mutant?, stage) {
            (Mutant::EraseAtOnce, Stage::Leaving) => Some(Step::Erase),
            (Mutant::EraseAfterOneHolder, Stage::Leaving) => {
                self.standing(at, |it| it.holders()).iter().any(is_done).then_some(Step::Erase)
            }
            (Mutant::WriteBeforeCopy, Stage::Seeding) => Some(Step::Hold),
            (Mutant::OpenWithoutCuts, Stage::Holding) => {
                // The previous writers have stopped.
                let epoch = region.recorded().epoch();
                let has_stopped =
                    |&it: &RegionId| self.regions[index_of(it)].recorded().epoch() == epoch;
                awaited.iter().all(has_stopped).then_some(Step::Open)
            }
            _ => None,
        }
    }

    fn have_leases_ended(&mut self, at: usize) -> bool {
        let is_impatient = self.has_bug(Mutant::LeaseNotAwaited);
        let region = &mut self.regions[at];
        let (epoch, now) = (region.recorded().epoch(), region.monotonic(self.now));
        let earlier = region.leader.awaits_leases.filter(|it| it.0 == epoch);
        let (_, since) = *region.leader.awaits_leases.insert(earlier.unwrap_or((epoch, now)));
        let have_ended = since + LEASE_MS * 5 / 4 <= now;
        if have_ended {
            self.counts.count("waits for leases");
        }
        have_ended || is_impatient
    }

    /// Whether a newcomer has all copies that it needs.
    fn has_copied(&self, at: usize) -> bool {
        let region = &self.regions[at];
        let copies = &region.leader.copies;
        region.stage() == Stage::Seeding
            && !copies.is_empty()
            && !region.recorded().lacks_own_writes(&region.frontier())
            && self.standing(at, |it| {
                let sources = it.sources().into_iter();
                copies.is_enough(region.member(), it.members, sources)
            })
    }

    pub(super) fn publish(&mut self, at: usize) {
        let region = &self.regions[at];
        if !region.is_serving() || region.started.is_catalog_regressed || !region.has_recorded() {
            return;
        }
        let state = self.standing(at, |it| it.to_publish(region.index));
        let published = region.catalog.progress.get(&region.id);
        let mut progress =
            published.cloned().unwrap_or_else(|| Progress::new(NAMESPACE, region.id));
        progress.update(region.shard, state);
        self.spoil_parent_entry(at, &mut progress);
        if published != Some(&progress) {
            self.put_entry(at, Entry::Progress(progress));
        }
    }

    pub(super) fn trim(&mut self, at: usize) {
        let region = &self.regions[at];
        if region.recorded().stage == Stage::Holding {
            self.propose(at, Command::Trim(Trim { namespace: NAMESPACE, upto: region.frontier() }));
        }
    }

    /// Closes incarnations, and drops tombstones.
    pub(super) fn collect(&mut self, at: usize) {
        let region = &self.regions[at];
        if region.catalog.is_deleted {
            return self.erase_deleted(at);
        }
        if !region.is_active() || region.recorded().stage != Stage::Holding {
            return;
        }
        self.confirm_restocks(at);
        let region = &self.regions[at];
        let forgets_leavers = self.has_bug(Mutant::ForgetLeaver);
        let counted =
            self.standing(at, |it| if forgets_leavers { it.holders() } else { it.counted() });
        let mut others = &region.others - &counted;
        if self.has_bug(Mutant::ForgetFenced) {
            others.clear();
        }
        let region = &mut self.regions[at];
        let (members, local) = (region.state.members.clone(), region.frontier());
        let (reports, closed) = (&mut region.leader.reports, region.state.closed(NAMESPACE));
        let mut ended = reports.closed(counted.iter().copied(), &members, &local);
        ended.retain(|actor| !closed.contains(actor));
        let required = reports.required_among(counted, others, &members, &local);
        let reported = required.into_iter().map(|actor| reports.effective(actor, &local));
        let stable = stability::collectable(&local, reported);
        let records = region.state.records_in(NAMESPACE);
        let dead = records.filter(|(_, it)| it.is_dead() && stable.covers_all(it.context()));
        let dead = dead.filter(|(key, _)| self.restocks.young_receipt.as_ref() != Some(key));
        let keys: Vec<Bytes> = dead.map(|(key, _)| key.clone()).collect();
        let namespace = NAMESPACE;
        if !ended.is_empty() {
            self.propose(at, Command::Close(Close { namespace, members: members.clone(), ended }));
        }
        if !keys.is_empty() {
            self.propose(at, Command::Collect(Collect { namespace, stable, members, keys }));
        }
    }
}
