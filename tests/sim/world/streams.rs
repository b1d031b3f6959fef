//! Streams: the work of `puller` and `sender` of `tombolo-replication`, one message at a time. The rules
//! are those of the product, in `tombolo-core`.

use std::time::Duration;

use tombolo_core::{
    Change, Command, VersionVector,
    command::Ingest,
    members::{NotServed, check_served},
    outgoing::Outgoing,
    pending::Pending,
    policy::Stamp,
    pull::{Acknowledgement, Acknowledger, Watchdog},
    relay::RelayRequest,
    reports::Report,
};

use crate::{
    link::{DueRepair, Reply, Request, Sender, Stream},
    mutant::Mutant,
    region::{CLOCK_OFFSET_MAX_MS, NAMESPACE, Region, Waiter},
};

use super::World;

/// Maximum time without a message or progress before a stream is broken.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
const HEARTBEAT: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(500);
/// In one of this many streams, the source claims that the puller has to start over.
const FALSE_CLAIM_EVERY: u64 = 16;

impl World {
    pub(super) fn stream(&mut self, puller: usize, source: usize) -> Option<&mut Stream> {
        self.regions.get_mut(puller)?.leader.streams.get_mut(&source)
    }

    /// The stream, if it is still the same session.
    pub(super) fn stream_of(
        &mut self,
        puller: usize,
        source: usize,
        session: u64,
    ) -> Option<&mut Stream> {
        self.stream(puller, source).filter(|stream| stream.session == session)
    }

    /// Whether messages arrive.
    pub(super) fn passes(&self, from: usize, to: usize) -> bool {
        !self.partitions.contains(&(from, to)) && !self.is_severed(from, to)
    }

    fn is_severed(&self, one: usize, two: usize) -> bool {
        self.severed.contains(&(one.min(two), one.max(two)))
    }

    /// Whether `puller` accepts data from `source`, and `source` serves it.
    fn may_pull(&self, puller: &Region, source: &Region) -> bool {
        let caller = puller.actor();
        let serves =
            match check_served(source.member(), source.members(), caller, !puller.is_static) {
                Ok(()) => true,
                Err(NotServed::Unknown(known)) => {
                    known.incarnation <= caller.incarnation && self.has_bug(Mutant::ServeUnrecorded)
                }
                Err(NotServed::NotActive(state)) => {
                    state.is_joining()
                        && (self.serves_beside(source, puller)
                            || self.has_bug(Mutant::ReportBeforeRepair))
                }
                Err(NotServed::Excluded(_) | NotServed::Regressed) => false,
            };
        let both_exist = puller.exists && source.exists && puller.id != source.id;
        both_exist
            && self.have_same_id(puller, source)
            && serves
            && puller.admits(source)
            && !puller.leader.start_over_proposed
    }

    pub(super) fn open(&mut self, puller: usize, source: usize) {
        if self.regions.get(puller).is_some_and(|region| region.is_rewound) {
            self.reconnect(puller, source);
            return;
        }
        let is_open = self.stream(puller, source).is_some();
        let passes = self.passes(puller, source) && self.passes(source, puller);
        let (Some(from), Some(to)) = (self.regions.get(source), self.regions.get(puller)) else {
            return;
        };
        if is_open || !passes || !self.may_pull(to, from) {
            return;
        }
        let must_repair = to.is_joining() && !self.has_repaired_from(to, from.id);
        let (local, from) = (to.actor(), from.actor());
        self.sessions += 1;
        let (session, now, id) = (self.sessions, self.now, self.regions[source].id);
        let region = &mut self.regions[puller];
        region.leader.relays.up(id);
        let relay_request = region.leader.relays.relayed_by(id, now);
        let stream = Stream {
            session,
            local,
            source: from,
            pending: Pending::default(),
            acknowledger: Acknowledger::new(acknowledgement(VersionVector::new()), now),
            trimmed: None,
            due: must_repair.then_some(DueRepair { compare_only: false, at: now, attempts: 0 }),
            repair: None,
            relay_request,
            is_ingesting: false,
            silence: Watchdog::new(now),
            watchdog: Watchdog::new(now),
        };
        region.leader.streams.insert(source, stream);
        self.subscribe(puller, source);
        if session.is_multiple_of(FALSE_CLAIM_EVERY) {
            self.claim_falsely(puller, source);
        }
    }

    /// Starts or restarts a stream at the puller's frontier.
    pub(super) fn subscribe(&mut self, puller: usize, source: usize) {
        let relays_always = self.has_bug(Mutant::AlwaysRelay);
        let ids = self.ids();
        let region = &mut self.regions[puller];
        let frontier = region.data.frontier();
        if region.is_joining() {
            // It accepts no changes before its repair.
            return;
        }
        let Some(stream) = region.leader.streams.get_mut(&source) else { return };
        let mut relay_request = stream.relay_request.clone();
        if relays_always {
            relay_request.changes.extend(ids.into_iter().filter(|&id| id != region.id));
        }
        stream.acknowledger.resubscribe(acknowledgement(frontier.clone()));
        if stream.trimmed.take().is_some() {
            stream.due = None;
        }
        if let Some(link) = self.links.get_mut(&(puller, source)) {
            link.requests.push_back(Request::Subscribe(frontier, relay_request));
        }
    }

    pub(super) fn reset_stream(&mut self, puller: usize, source: usize) {
        let now = self.now;
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        let Some(region) = self.regions.get_mut(puller) else { return };
        if let Some(stream) = region.leader.streams.remove(&source) {
            link.reset_stream(stream.local);
            region.leader.retry_at.insert(source, now + RETRY);
            let id = self.regions[source].id;
            self.regions[puller].leader.relays.down(id, now);
            let leader = &mut self.regions[source].leader;
            leader.senders.remove(&puller);
            leader.sources.remove(&puller);
        }
    }

    /// Breaks all streams from and to a region.
    pub(super) fn reset_streams(&mut self, at: usize) {
        for other in (0..self.regions.len()).filter(|&other| other != at) {
            self.reset_stream(at, other);
            self.reset_stream(other, at);
        }
    }

    pub(super) fn request_arrives(&mut self, puller: usize, source: usize) {
        if !self.passes(puller, source) {
            return;
        }
        let Some(peer) = self.stream(puller, source).map(|stream| stream.local) else { return };
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        let own = self.regions[source].id;
        let leader = &mut self.regions[source].leader;
        match link.requests.pop_front() {
            Some(Request::Subscribe(frontier, relay_request)) => {
                leader.acknowledged.entry(peer).or_default().join(&frontier);
                let RelayRequest { changes: mut origins, reports: forwarded, .. } = relay_request;
                origins.insert(own);
                let outgoing = Outgoing::new(origins, frontier);
                let sender = Sender { outgoing, forwarded, last_reports: None, is_trimmed: false };
                leader.senders.insert(puller, sender);
            }
            Some(Request::Acknowledge(frontier)) => {
                leader.acknowledged.entry(peer).or_default().join(&frontier);
                if let Some(sender) = leader.senders.get_mut(&puller) {
                    sender.outgoing.acknowledged(&frontier);
                }
            }
            None => {}
        }
        self.unchecked.insert(source);
    }

    pub(super) fn late_acknowledgement_arrives(&mut self, puller: usize, source: usize) {
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        if let Some((peer, frontier)) = link.late_acknowledgements.pop_front() {
            self.regions[source].leader.acknowledged.entry(peer).or_default().join(&frontier);
            self.unchecked.insert(source);
        }
    }

    pub(super) fn reply_arrives(&mut self, puller: usize, source: usize) {
        if !self.passes(source, puller) || self.stream(puller, source).is_none() {
            return;
        }
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        let Some(reply) = link.replies.pop_front() else { return };
        let settles_at_once = self.has_bug(Mutant::ApplyReportsEarly);
        let acknowledges_early = self.has_bug(Mutant::AcknowledgeOnArrival);
        let ignores_members = self.has_bug(Mutant::AcceptUnknownMembers);
        let (now, id) = (self.now, self.regions[source].id);
        let region = &mut self.regions[puller];
        let (local, members) = (region.data.frontier(), region.members().clone());
        let leader = &mut region.leader;
        let Some(stream) = leader.streams.get_mut(&source) else { return };
        stream.silence.note_progress(now);
        match reply {
            Reply::Changes(changes) => {
                self.received[puller] += changes.len() as u64;
                if acknowledges_early && let Some(link) = self.links.get_mut(&(puller, source)) {
                    let mut arrived = local;
                    changes.iter().for_each(|change| arrived.add(change.last()));
                    link.requests.push_back(Request::Acknowledge(arrived));
                }
                changes.into_iter().for_each(|change| stream.pending.push(change, 1));
            }
            Reply::Reports(reports) => {
                for report in reports {
                    if report.region == stream.source {
                        leader.relays.record_frontier(id, NAMESPACE, report.frontier.clone());
                    } else {
                        self.counts.forwarded_reports += 1;
                    }
                    let acknowledged = leader.acknowledged.entry(report.region).or_default();
                    acknowledged.join(&report.frontier);
                    let mut members = members.clone();
                    if ignores_members {
                        for (region, member) in report.members.iter() {
                            members.record(region, member);
                        }
                    }
                    let local = if settles_at_once { &report.frontier.clone() } else { &local };
                    let is_recorded = leader.reports.record(report, &members, local);
                    self.counts.ignored_reports += u64::from(!is_recorded);
                }
            }
            Reply::Trimmed(trimmed) => {
                stream.trimmed = Some(trimmed);
                stream.due = Some(DueRepair { compare_only: false, at: now, attempts: 0 });
            }
        }
    }

    /// The source sends one batch.
    pub(super) fn send(&mut self, puller: usize, source: usize) {
        let (batch, mutant) = (self.batch, self.mutant);
        let Some(region) = self.regions.get_mut(source) else { return };
        let Some(sender) = region.leader.senders.get_mut(&puller) else { return };
        if sender.is_trimmed || sender.outgoing.in_flight_bytes() >= 3 * batch {
            return;
        }
        let unsent = sender.outgoing.unsent(&region.data.frontier());
        if unsent.is_empty() {
            return;
        }
        let trimmed = region.data.trimmed();
        let reply = if sender.outgoing.is_trimmed(&unsent, &trimmed) {
            sender.is_trimmed = true;
            Reply::Trimmed(trimmed)
        } else {
            let logs =
                unsent.into_iter().map(|(actor, from)| region.data.log(actor, from)).collect();
            let changes = sender.outgoing.take(logs, batch, |change: &Change| (change, 1));
            if changes.is_empty() {
                return;
            }
            Reply::Changes(changes.into_iter().flat_map(|it| as_sent(it, mutant)).collect())
        };
        if let Some(link) = self.links.get_mut(&(puller, source)) {
            link.replies.push_back(reply);
        }
    }

    /// The source sends its report and those that it forwards, if they have changed.
    pub(super) fn send_reports(&mut self, puller: usize, source: usize) {
        let now = self.now;
        let reports_early = self.has_bug(Mutant::ReportBeforeRepair);
        let forwards = !self.has_bug(Mutant::ForwardNoReports);
        let Some(region) = self.regions.get_mut(source) else { return };
        if region.is_joining() && !reports_early {
            return;
        }
        let (frontier, members) = (region.data.frontier(), region.members().clone());
        let mut reports = vec![Report { region: region.actor(), frontier, members }];
        let Some(sender) = region.leader.senders.get_mut(&puller) else { return };
        let is_forwarded = |it: &&Report| forwards && sender.forwarded.contains(&it.region.region);
        reports.extend(region.leader.reports.iter().filter(is_forwarded).cloned());
        let is_due = sender
            .last_reports
            .as_ref()
            .is_none_or(|(last, at)| *last != reports || now.saturating_sub(*at) >= HEARTBEAT);
        if is_due && let Some(link) = self.links.get_mut(&(puller, source)) {
            link.replies.push_back(Reply::Reports(reports.clone()));
            sender.last_reports = Some((reports, now));
        }
    }

    /// The puller proposes changes whose dependencies are applied.
    pub(super) fn apply(&mut self, puller: usize, source: usize) {
        let (batch, rule, now) = (self.batch, self.rule, self.now);
        let Some(region) = self.regions.get_mut(puller) else { return };
        let (frontier, local) = (region.data.frontier(), region.actor());
        let (is_repairing, wall_ms) = (region.leader.is_repairing(), region.wall_ms(now));
        let Some(stream) = region.leader.streams.get_mut(&source) else { return };
        if stream.is_ingesting || (is_repairing && self.pauses_streams) {
            return;
        }
        let changes = stream.pending.take_ready(&frontier, batch);
        if changes.is_empty() {
            return;
        }
        stream.is_ingesting = true;
        let from = stream.source;
        let waiter = Waiter::Stream(source, stream.session);
        for change in &changes {
            // The clock ignores times that are too far ahead.
            let _ = region.clock.observe(change.time(), wall_ms, CLOCK_OFFSET_MAX_MS);
        }
        let time = region.wall_time(now);
        let ingest = Ingest { namespace: NAMESPACE, rule, local, source: from, time, changes };
        self.propose(puller, Command::Ingest(ingest), waiter);
    }

    /// The puller acknowledges its frontier, if it has changed.
    pub(super) fn acknowledge(&mut self, puller: usize, source: usize) {
        let region = &mut self.regions[puller];
        let present = acknowledgement(region.data.frontier());
        if !region.is_joining()
            && let Some(stream) = region.leader.streams.get_mut(&source)
            && let Some(told) = stream.acknowledger.acknowledge(present, self.now)
            && let Some(link) = self.links.get_mut(&(puller, source))
        {
            link.requests.push_back(Request::Acknowledge(told.frontier.clone()));
        }
    }

    fn may_defer_acknowledgement(&self, puller: usize, source: usize) -> bool {
        let region = &self.regions[puller];
        let present = acknowledgement(region.data.frontier());
        region.leader.streams.get(&source).is_some_and(|stream| {
            stream.relay_request == RelayRequest::default()
                && stream.acknowledger.may_defer(&present, stream.source.region, self.now)
        })
    }

    /// The periodic work of a region's leader.
    pub(super) fn tick(&mut self, at: usize) {
        let Some(region) = self.regions.get(at) else { return };
        if !region.exists {
            return;
        }
        self.rejoin(at);
        self.propose_decisions(at);
        let others: Vec<usize> = (0..self.regions.len()).filter(|&other| other != at).collect();
        for &source in &others {
            let retry_at = self.regions[at].leader.retry_at.get(&source).copied();
            if retry_at.is_none_or(|retry_at| retry_at <= self.now) {
                self.open(at, source);
            }
            if !self.may_defer_acknowledgement(at, source) {
                self.acknowledge(at, source);
            }
            self.update_relays(at, source);
            self.resume_trimmed(at, source);
            self.check_progress(at, source);
        }
        self.fold(at);
        self.continue_joining(at);
        self.start_repair(at);
    }

    pub(super) fn update_relays(&mut self, puller: usize, source: usize) {
        let (id, now) = (self.regions[source].id, self.now);
        let leader = &mut self.regions[puller].leader;
        let relay_request = leader.relays.relayed_by(id, now);
        let Some(stream) = leader.streams.get_mut(&source) else { return };
        if stream.relay_request != relay_request {
            stream.relay_request = relay_request;
            self.subscribe(puller, source);
        }
    }

    /// Restarts a stream whose source had trimmed its log, after a repair has covered the gap.
    pub(super) fn resume_trimmed(&mut self, puller: usize, source: usize) {
        let frontier = self.regions[puller].data.frontier();
        let Some(stream) = self.stream(puller, source) else { return };
        if stream.trimmed.as_ref().is_some_and(|trimmed| frontier.covers_all(trimmed)) {
            self.subscribe(puller, source);
        }
    }

    pub(super) fn check_progress(&mut self, puller: usize, source: usize) {
        let now = self.now;
        let is_repairing = self.regions[puller].leader.is_repairing();
        let Some(stream) = self.stream(puller, source) else { return };
        let is_waiting = !is_repairing && (!stream.pending.is_empty() || stream.is_ingesting);
        if stream.watchdog.has_expired(is_waiting, PROGRESS_TIMEOUT, now)
            || stream.silence.has_expired(true, PROGRESS_TIMEOUT, now)
        {
            self.reset_stream(puller, source);
        }
    }
}

/// These worlds have no policies.
fn acknowledgement(frontier: VersionVector) -> Acknowledgement {
    Acknowledgement::of(frontier, Stamp::ZERO)
}

/// A change as the source sends it.
fn as_sent(mut change: Change, mutant: Option<Mutant>) -> Vec<Change> {
    match mutant {
        Some(Mutant::OmitDependencies) => {
            let own = change.depends_on.iter().filter(|(actor, _)| *actor == change.actor);
            change.depends_on = own.collect();
            vec![change]
        }
        Some(Mutant::SplitBatches) => {
            let (actor, branch, mut depends_on) = (change.actor, change.branch, change.depends_on);
            let request = change.request;
            let split = change.deltas.into_iter().map(|delta| {
                let dot = delta.sibling.dot;
                let before = depends_on.clone();
                depends_on.add(dot);
                let first_seq = dot.seq;
                let (depends_on, deltas) = (before, vec![delta]);
                Change {
                    actor,
                    branch,
                    first_seq,
                    depends_on,
                    request,
                    commit: Vec::new(),
                    stamp: None,
                    deltas,
                }
            });
            split.collect()
        }
        _ => vec![change],
    }
}
