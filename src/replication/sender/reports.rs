//! What a sender tells its peer beside changes: reports, confirmations of third regions, and signs of life.
//!
//! A late report only delays the collection of tombstones, so reports are rare.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::{Actor, Members, NamespaceId, RegionId, VersionVector, reports::Report};
use tombolo_proto::internal::v1::{self as pb, pull_response::Body};
use tombolo_shard::{DirtyNamespaces, Shard};

use super::{ChangeSender, send_urgent};
use crate::{
    config::{HEARTBEAT_INTERVAL, REPEAT_INTERVAL, STREAM_HEARTBEAT_INTERVAL},
    gate::Payload,
    split, wire,
};

/// Of many idle namespaces, this many take turns to repeat their reports in each pass.
const REPEATS_PER_PASS: usize = 4;

/// What the peer has been told about one namespace.
#[derive(Debug, Default)]
pub(super) struct Told {
    /// Regions that the peer cannot reach, and whose reports are forwarded to it.
    forwarded: BTreeSet<RegionId>,
    /// Whether others wait for changed reports: forwarded ones carry acknowledgements, and those of the system's
    /// namespaces are part of operators' commands.
    is_pressing: bool,
    last: Option<(Vec<Report>, Instant)>,
    /// Whether the peer lacked writes in the last reports. It drops reports while it waits for the writes of an earlier one.
    may_be_dropped: bool,
    /// Whether the peer has got reports, and has not been told since that the gate is closed.
    pub(super) is_announced: bool,
    /// The writes for which requests in the peer have waited, and those of them that each forwarded region has.
    awaited: VersionVector,
    confirmed: BTreeMap<Actor, VersionVector>,
}

impl Told {
    pub(super) fn new(namespace: NamespaceId, forwarded: BTreeSet<RegionId>) -> Self {
        Self {
            is_pressing: namespace.is_system() || !forwarded.is_empty(),
            forwarded,
            ..Self::default()
        }
    }

    /// Whether nothing is to be told until the frontier changes.
    pub(super) fn is_complete(&self, frontier: &VersionVector) -> bool {
        let own = self.last.as_ref().and_then(|(reports, _)| reports.first());
        self.forwarded.is_empty()
            && !self.may_be_dropped
            && own.is_some_and(|own| own.frontier == *frontier)
    }

    /// Returns whether the peer waits for anything new.
    pub(super) fn await_confirmations(&mut self, writes: &VersionVector) -> bool {
        let is_new = !self.awaited.covers_all(writes);
        self.awaited.join(writes);
        is_new
    }

    /// This region's report, and those that are forwarded.
    fn reports(&self, shard: &Shard, namespace: NamespaceId) -> Vec<Report> {
        let (frontier, members) = shard.store().frontier_and_members(namespace);
        let mut reports = vec![Report { region: shard.actor(), frontier, members }];
        let is_forwarded = |report: &&Report| self.forwarded.contains(&report.region.region);
        reports.extend(shard.peers().reports(namespace).iter().filter(is_forwarded).cloned());
        reports
    }

    /// Whether to send `reports` now. `is_caught_up` if the peer has all of this region's writes in them.
    fn is_due(&self, reports: &[Report], is_sparing: bool, is_caught_up: bool) -> bool {
        let Some((last, sent_at)) = &self.last else { return true };
        let (has_paused, has_changed) = (sent_at.elapsed() >= HEARTBEAT_INTERVAL, last != reports);
        if !is_sparing {
            return has_changed || has_paused;
        }
        let has_same_members =
            last.iter().map(|it| &it.members).eq(reports.iter().map(|it| &it.members));
        (has_changed && (has_paused || !has_same_members || self.is_pressing))
            || (self.may_be_dropped && is_caught_up)
            || sent_at.elapsed() >= REPEAT_INTERVAL
    }
}

impl ChangeSender {
    /// Has idle namespaces report again: all of them, or those whose turn it is.
    fn take_turns(&mut self, needs_all: bool) {
        if needs_all || self.subscriptions.len() <= DirtyNamespaces::RECHECKS {
            return self.reporting.extend(self.subscriptions.keys());
        }
        let mut later = self.subscriptions.range(self.turn..).map(|(&id, _)| id);
        self.reporting.extend(later.by_ref().take(REPEATS_PER_PASS));
        self.turn = later.next().unwrap_or(NamespaceId::CATALOG);
    }

    /// Reports frontiers that have changed, and from time to time unchanged ones.
    pub(super) fn send_heartbeats(&mut self) {
        // To wait here would leave the peer's requests unread, and its receipts behind them.
        if self.outbound.is_full_of_reports() {
            return;
        }
        let (now, shard) = (Instant::now(), &self.gate.shard.clone());
        let own_level = shard.topology().levels.of(shard.topology().region);
        let has_new_level = std::mem::replace(&mut self.level, own_level) < own_level;
        // The peer learns the steps of a split from heartbeats.
        let is_sparing = !shard.topology().splits.must_split(shard.id());
        self.follow_shard();
        let earlier = std::mem::replace(&mut self.members, shard.store().members());
        self.take_turns(has_new_level || earlier != self.members);
        self.sending.extend(&self.reporting);
        for &namespace in &self.reporting {
            let Some(subscription) = self.subscriptions.get_mut(&namespace) else { continue };
            if subscription.closed.is_some() {
                subscription.check_gate(&self.gate, self.peer);
                subscription.reports.last = None;
                if subscription.closed.is_some()
                    && std::mem::take(&mut subscription.reports.is_announced)
                {
                    send_urgent(&self.outbound, Body::Heartbeat(heartbeat(shard, namespace)));
                }
                continue;
            }
            // The report of an old disk image would deny writes that are still on their way. The start
            // checks themselves may need relays of the catalog, which are chosen by its reports.
            let may_report = shard.trust().is_trusted() || namespace.is_system();
            let reports = if may_report {
                subscription.reports.reports(shard, namespace)
            } else {
                Vec::new()
            };
            let is_caught_up =
                reports.iter().all(|report| subscription.has_acknowledged_own_writes(report));
            let is_due = subscription.reports.is_due(&reports, is_sparing, is_caught_up);
            let is_awaited = subscription.waits_for_peer(&self.gate);
            if !is_due && !is_awaited && !has_new_level {
                continue;
            }
            let mut heartbeat = heartbeat(shard, namespace);
            heartbeat.reports = reports.iter().map(wire::encode_report).collect();
            heartbeat.is_awaited = is_awaited;
            let bytes = heartbeat.encoded_len();
            match self.gate.release(namespace, subscription.asked, Payload::Reports, bytes) {
                Ok(stamp) => {
                    heartbeat.stamp = wire::encode_stamp(stamp);
                    send_urgent(&self.outbound, Body::Heartbeat(heartbeat));
                    let told = &mut subscription.reports;
                    (told.last, told.is_announced, told.may_be_dropped) =
                        (Some((reports, now)), true, !is_caught_up);
                    self.last_heartbeat_at = now;
                }
                Err(closed) => subscription.closed = Some(closed),
            }
        }
        self.reporting.retain(|id| self.subscriptions.get(id).is_some_and(|it| !it.is_idle(shard)));
        let interval = if is_sparing { STREAM_HEARTBEAT_INTERVAL } else { HEARTBEAT_INTERVAL };
        let is_silent = now.duration_since(self.last_heartbeat_at) >= interval;
        if !self.subscriptions.is_empty() && (self.outbound.takes_heartbeat() || is_silent) {
            self.last_heartbeat_at = now;
            send_urgent(&self.outbound, Body::Heartbeat(heartbeat(shard, NamespaceId::CATALOG)));
        }
    }

    /// Passes on the acknowledgements for which a request in the peer waits.
    pub(super) fn send_confirmations(&mut self) {
        let shard = &self.gate.shard;
        for namespace in std::mem::take(&mut self.confirming) {
            let Some(subscription) = self.subscriptions.get_mut(&namespace) else { continue };
            let (told, mut reports) = (&mut subscription.reports, Vec::new());
            for region in told.forwarded.iter().map(|&region| shard.actor_of(region)) {
                let Some(frontier) = shard.peers().acknowledged(namespace, region) else {
                    continue;
                };
                let frontier = frontier.meet(&told.awaited);
                if frontier != told.awaited {
                    self.confirming.insert(namespace);
                }
                if told
                    .confirmed
                    .insert(region, frontier.clone())
                    .is_none_or(|before| before != frontier)
                {
                    reports.push(wire::encode_report(&Report {
                        region,
                        frontier,
                        members: Members::new(),
                    }));
                }
            }
            let mut confirmed = pb::Confirmations { namespace: namespace.0, reports, stamp: None };
            if !confirmed.reports.is_empty()
                && let Ok(stamp) = self.gate.release(
                    namespace,
                    subscription.asked,
                    Payload::Reports,
                    confirmed.encoded_len(),
                )
            {
                confirmed.stamp = wire::encode_stamp(stamp);
                send_urgent(&self.outbound, Body::Confirmations(confirmed));
            }
        }
    }
}

/// A heartbeat without reports.
pub(super) fn heartbeat(shard: &Shard, namespace: NamespaceId) -> pb::Heartbeat {
    let topology = shard.topology();
    pb::Heartbeat {
        namespace: namespace.0,
        time: shard.clock().now().to_bits(),
        level: topology.levels.of(topology.region),
        shared_level: topology.levels.shared(),
        split: split::state_of(shard).filter(|_| topology.splits.must_split(shard.id())),
        ..pb::Heartbeat::default()
    }
}
