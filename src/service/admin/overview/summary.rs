//! What this region says about itself: its report, the problems that it sees, and its links.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use tombolo_core::NodeId;
use tombolo_edge::convert::{to_millis, to_u32};
use tombolo_health::{
    Code, Facts, PlacementFacts, escalate, lacks_leader, stalled_split, stuck_commits,
};
use tombolo_proto::{internal::v1 as internal, v1 as pb};
use tombolo_shard::catalog::Region;

use super::{Overview, Parts, exchange::Contact, gather::Gathered, split, timestamp};

/// How long the links of a shard may take to reconnect when its leader changes.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    pub(super) report: pb::RegionReport,
    pub(super) problems: Vec<pb::Problem>,
    /// The regions that are neither fenced nor removed.
    pub(super) peers: Vec<internal::PeerSummary>,
}

impl Overview {
    /// Returns the rows of all regions, and the summary of this one. Records the onsets of faults.
    pub(super) fn summarize(
        &self,
        gathered: &Gathered,
        parts: Parts,
    ) -> (Vec<pb::Region>, Summary) {
        let topology = self.gateway.topology();
        let report = self.report(gathered, parts);
        // Just after a seal, links may still be connecting.
        let linked = self.gateway.shards().ids().filter(|&id| !topology.splits.is_starting(id));
        let linked = BTreeSet::from_iter(linked.map(|id| u32::from(id.0)));
        let (mut rows, mut peers) = (Vec::new(), Vec::new());
        for region in topology.regions().iter() {
            let mut row = self.regions.encode_region(region, &gathered.links);
            if row.local {
                if gathered.replicas.iter().any(lacks_leader) {
                    row.shards_with_leader = report.shards_with_leader;
                    row.set_state(pb::RegionState::Degraded);
                }
            } else if !region.member().state.is_excluded() {
                let contact = self.peer(region.id).contact();
                row.set_state(state_with(row.state(), contact.as_ref()));
                peers.push(peer_summary(gathered, region, contact, &linked));
            }
            rows.push(row);
        }
        let facts = Facts {
            region: &topology.region_name,
            nodes: &gathered.nodes,
            shards: &gathered.replicas,
            regions: &rows,
            links: &gathered.links.links,
        };
        let mut problems = facts.problems();
        let stuck = gathered.shards().into_iter().flat_map(|(shard, figures)| {
            figures.stuck_commits.iter().map(move |(&decider, &seconds)| (shard, decider, seconds))
        });
        problems.extend(stuck_commits(stuck, facts.region));
        problems.extend(PlacementFacts(&gathered.placement).problems(facts.region));
        problems.extend(report.split.as_ref().and_then(|it| stalled_split(it, facts.region)));
        problems.extend(peers.iter().filter_map(|peer| paused_link(peer, facts.region)));
        problems.extend(self.namespace_problems(gathered, &rows));
        let mut summary = Summary { report, problems, peers };
        self.add_past(&mut summary, parts);
        (rows, summary)
    }

    fn report(&self, gathered: &Gathered, parts: Parts) -> pb::RegionReport {
        let (topology, shards) = (self.gateway.topology(), gathered.shards());
        let Gathered { nodes, replicas, .. } = gathered;
        let with_keys = || replicas.iter().filter(|it| !it.sealed);
        let mut report = pb::RegionReport {
            node_id: topology.node.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nodes_up: to_u32(nodes.iter().filter(|it| it.state() == pb::NodeState::Up).count()),
            node_count: to_u32(nodes.len()),
            shards_with_leader: to_u32(with_keys().filter(|it| !lacks_leader(it)).count()),
            shard_count: to_u32(with_keys().count()),
            split: Some(self.split_progress()),
            at_risk: Some(writes_at_risk(shards.values().flat_map(|it| &it.at_risk))),
            ledger_entries: shards.values().map(|it| it.ledger_entries).sum(),
            open_conflicts: shards.values().map(|it| it.open_conflicts).sum(),
            missing_shards: replicas
                .iter()
                .map(|it| it.shard)
                .filter(|it| !shards.contains_key(it))
                .collect(),
            ..Default::default()
        };
        if parts.nodes {
            report.nodes = nodes.iter().map(|node| node_overview(gathered, node)).collect();
            report.shards.clone_from(replicas);
            report.placement = Some(gathered.placement.clone());
        }
        if parts.traffic {
            report.traffic = traffic(gathered);
        }
        report
    }

    /// Adds the history, the rates and the onsets, and forgets the faults that have ended.
    fn add_past(&self, summary: &mut Summary, parts: Parts) {
        let (mut past, now_ms) = (self.past.lock(), to_millis(SystemTime::now()));
        let earlier = std::mem::take(&mut past.onsets);
        let mut onset_of = |fault| past.onsets.carry_over(&earlier, fault, now_ms);
        let is_settling = self.gateway.topology().splits.is_settling();
        summary.problems.retain_mut(|problem| {
            let since_ms = onset_of(fault_of(problem));
            problem.since_time = Some(timestamp(since_ms));
            let age = Duration::from_millis(now_ms - since_ms);
            escalate(problem, age);
            !(is_settling && age < RECONNECT_TIME && Code::RegionDegraded.is_of(problem))
        });
        for peer in &mut summary.peers {
            if peer.state != i32::from(pb::LinkState::Streaming) {
                peer.since_ms = Some(onset_of(format!("link {}", peer.region)));
            }
        }
        if let Some(state) = summary.report.split.as_ref().and_then(split::state_of) {
            onset_of(state);
        }
        past.problems = Some(summary.problems.clone());
        summary.report.latest = past.history.latest().cloned();
        summary.report.history = past.history.select(parts);
        for row in &mut summary.report.traffic {
            let rate = past.traffic_rates.get(&(row.namespace.clone(), row.peer_region.clone()));
            row.bytes_per_second = rate.copied().unwrap_or(0.0);
        }
    }
}

/// The problem of a link from `peer` that an operator has paused in the region `local`.
fn paused_link(peer: &internal::PeerSummary, local: &str) -> Option<pb::Problem> {
    (peer.state == i32::from(pb::LinkState::Paused)).then(|| {
        let (region, peer_region) = (peer.region.clone(), local.to_owned());
        let text = format!(
            "replication from {region} to {local} is paused; run `tombolo ctl link resume {region}` \
             in {local}"
        );
        let subject = pb::ProblemSubject { region, peer_region, ..Default::default() };
        pb::Problem { reporter_region: local.to_owned(), ..Code::LinkPaused.problem(subject, text) }
    })
}

/// Identifies a problem over time. A region that is unreachable at times and degraded at others has
/// one fault.
pub(super) fn fault_of(problem: &pb::Problem) -> String {
    let is_unreachable = Code::RegionUnreachable.is_of(problem);
    let code = if is_unreachable { Code::RegionDegraded.as_str() } else { &problem.code };
    let pb::ProblemSubject { region, node_id, shard, peer_region, namespace } =
        problem.subject.clone().unwrap_or_default();
    let shard = shard.map(|shard| shard.to_string()).unwrap_or_default();
    format!("{code} {region} {node_id} {shard} {peer_region}{namespace}")
}

/// Corrects the state of a region's links by the last call to it, which shows a change sooner.
const fn state_with(links: pb::RegionState, contact: Option<&Contact>) -> pb::RegionState {
    match (contact, links) {
        (Some(Contact::Silent(_)), _) => pb::RegionState::Unreachable,
        (Some(Contact::Answered), pb::RegionState::Unreachable) => pb::RegionState::Degraded,
        (_, state) => state,
    }
}

fn peer_summary(
    gathered: &Gathered,
    region: &Region,
    contact: Option<Contact>,
    linked: &BTreeSet<u32>,
) -> internal::PeerSummary {
    let links = gathered.links_with(&region.name);
    let sum = |figure: fn(&pb::Link) -> u64| links.clone().map(figure).reduce(u64::saturating_add);
    let longest = |figure: fn(&pb::Link) -> f64| links.clone().map(figure).fold(0.0, f64::max);
    let rates =
        BTreeMap::from_iter(links.clone().map(|link| (link.node_id, link.bytes_per_second)));
    let expected = links.clone().filter(|link| linked.contains(&link.shard));
    let link_error = expected.map(|link| &link.last_error).find(|error| !error.is_empty());
    let (state, silence) = match contact {
        Some(Contact::Silent(error)) => (pb::LinkState::Down, Some(error)),
        _ => (link_state(&Vec::from_iter(links.clone()), linked), None),
    };
    internal::PeerSummary {
        region: region.name.clone(),
        state: state.into(),
        since_ms: None,
        is_silent: silence.is_some(),
        last_error: link_error.cloned().or(silence).unwrap_or_default(),
        lag_seconds: gathered.lag_seconds(&region.name),
        unacknowledged_events: sum(|link| link.unacknowledged_events),
        unacknowledged_bytes: sum(|link| link.unacknowledged_bytes),
        send_stall_seconds: longest(|link| link.send_stall_seconds),
        bytes_per_second: rates.values().sum(),
        round_trip_seconds: longest(|link| link.round_trip_seconds),
        catch_up_seconds: longest(|link| link.catch_up_seconds),
    }
}

/// The state of the links over which the `expected` shards pull from another region.
fn link_state(links: &[&pb::Link], expected: &BTreeSet<u32>) -> pb::LinkState {
    use pb::LinkPhase::{Paused, Repairing, Seeding, Splitting, Streaming};
    let is_paused = links.iter().any(|link| link.phase() == Paused);
    let links = Vec::from_iter(links.iter().filter(|link| expected.contains(&link.shard)));
    let phases = || links.iter().map(|link| link.phase());
    let is_connected = |phase| matches!(phase, Streaming | Repairing | Seeding | Splitting);
    let linked_shards = links.iter().map(|link| link.shard).collect::<BTreeSet<_>>().len();
    if is_paused {
        pb::LinkState::Paused
    } else if !expected.is_empty() && !phases().any(is_connected) {
        pb::LinkState::Down
    } else if !phases().all(is_connected) || linked_shards < expected.len() {
        pb::LinkState::Degraded
    } else if phases().any(|phase| phase != Streaming) {
        pb::LinkState::CatchingUp
    } else if links.iter().any(|link| link.receive_stall_seconds > 0.0) {
        pb::LinkState::Stalled
    } else {
        pb::LinkState::Streaming
    }
}

/// Adds up the rows of all shards.
pub(super) fn writes_at_risk<'a>(
    rows: impl Iterator<Item = &'a internal::NamespaceRisk>,
) -> pb::WritesAtRisk {
    let (mut namespaces, mut unheard) = (BTreeMap::new(), BTreeSet::new());
    for row in rows {
        let sum = namespaces.entry(&row.namespace).or_insert_with(|| pb::NamespaceAtRisk {
            namespace: row.namespace.clone(),
            ..Default::default()
        });
        // While a policy changes, the shards may differ.
        sum.only_holder |= row.only_holder;
        sum.writes += row.writes;
        sum.oldest_seconds = sum.oldest_seconds.max(row.oldest_seconds);
        unheard.extend(row.unheard_regions.iter().cloned());
    }
    let shared = || namespaces.values().filter(|it| !it.only_holder);
    pb::WritesAtRisk {
        writes: shared().map(|it| it.writes).sum(),
        oldest_seconds: shared().map(|it| it.oldest_seconds).fold(0.0, f64::max),
        namespaces: namespaces.into_values().collect(),
        unheard_regions: unheard.into_iter().collect(),
    }
}

fn node_overview(gathered: &Gathered, node: &pb::Node) -> pb::NodeOverview {
    let figures = gathered.figures.get(&NodeId(node.node_id));
    let led = gathered.replicas.iter().filter(|shard| shard.leader_node_id == node.node_id);
    pb::NodeOverview {
        node: Some(node.clone()),
        shards_led: to_u32(led.count()),
        disk_free_bytes: figures.map(|it| it.disk_free_bytes),
        start_time: figures.map(|it| timestamp(it.started_ms)),
        stop_risks: tombolo_health::risks_of_stop(
            &gathered.nodes,
            &gathered.replicas,
            &[node.node_id].into(),
        ),
    }
}

fn traffic(gathered: &Gathered) -> Vec<pb::NamespaceTraffic> {
    let mut rows = BTreeMap::new();
    for sent in gathered.figures.values().flat_map(|node| &node.sent) {
        let internal::SentBytes { namespace, peer_region, .. } = sent;
        let row = rows.entry((namespace, peer_region)).or_insert_with(|| pb::NamespaceTraffic {
            namespace: namespace.clone(),
            peer_region: peer_region.clone(),
            ..Default::default()
        });
        row.change_bytes += sent.changes;
        row.repair_bytes += sent.repair;
        row.report_bytes += sent.reports;
    }
    rows.into_values().collect()
}
