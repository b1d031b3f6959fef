//! Whether a node can serve clients: the checks behind `/readyz` and the gRPC health service.
//!
//! Invariants:
//! * Readiness does not depend on other regions. A partition between regions must not take them out of
//!   their own load balancers.
//! * No move, split or shard on other nodes makes a ready node unready.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use tombolo_consensus::{Group, NotReadyReason};
use tombolo_core::roster::Roster;
use tombolo_core::{NodeId, ShardId};
use tombolo_raftlog::RaftLog;
use tombolo_service::http::Checks;
use tombolo_shard::{Role, Shard, Shards};
use tombolo_tasks::Worker;

use crate::{assignment, config::Config};

/// How often the gRPC health service is updated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// Enough for several probes and a write.
const FOUNDING_TIME: Duration = Duration::from_secs(3);
/// The names under which the gRPC health service reports readiness.
const HEALTH_SERVICES: [&str; 2] = ["", "tombolo.v1.KvService"];

/// The checks of this node.
pub(crate) fn checks(config: &Config, shards: &Shards, log: &RaftLog) -> Checks {
    let checks = Checks::default();
    let timeout = config.raft.election_timeout_max * 2;
    let all = shards.clone();
    checks.add("raft", Box::new(move || check_raft(&all, timeout)));
    let all = shards.clone();
    let failure = move || all.local_replicas().find_map(|it| it.group().failure());
    checks.add("replicas", Box::new(move || failure().map_or(Ok(()), Err)));
    let log = log.clone();
    checks.add("log", Box::new(move || check_log(&log, timeout)));
    add_vote_check(&checks, shards.clone(), assignment::has_joined(&config.data_dir));
    let all = shards.clone();
    checks.add("data", Box::new(move || check_data(&all)));
    add_founding_check(&checks, shards.clone());
    let (local, text) = (Arc::clone(shards.topology()), "an operator has drained this node");
    let is_drained = move || if local.is_drained() { Err(text.to_owned()) } else { Ok(()) };
    checks.add("drained", Box::new(is_drained));
    let tasks = shards.tasks().clone();
    checks.add("tasks", Box::new(move || tasks.failure().map_or(Ok(()), Err)));
    checks
}

/// Fails after `timeout` without a message from the leader or a majority.
fn check_raft(shards: &Shards, timeout: Duration) -> Result<(), String> {
    // A departing replica loses contact with its leader before the roster shows that it has left.
    let staying = shards.local_replicas().filter(|it| shards.role(it.id()) == Role::Staying);
    let needed =
        staying.filter(|it| !it.is_retired() && !is_newly_opened_child(shards, it, timeout));
    check_groups(&Vec::from_iter(needed.map(|it| it.group().clone())), timeout)
}

/// Fails if the Raft log has failed, or while a write to it takes longer than `timeout`.
fn check_log(log: &RaftLog, timeout: Duration) -> Result<(), String> {
    let age = log.metrics().write_age;
    match log.failed() {
        Some(failure) => Err(failure),
        None if timeout < age => Err(format!("a write has taken {} s", age.as_secs())),
        None => Ok(()),
    }
}

/// Whether a running node has just opened this child, whose first election may not have ended.
fn is_newly_opened_child(shards: &Shards, shard: &Shard, timeout: Duration) -> bool {
    let is_child = shards.topology().tree().parent(shard.id()).is_some();
    is_child && shards.has_caught_up() && shard.age() <= timeout
}

/// Adds a check that fails until this node votes in all shards in which it should. Otherwise, other nodes
/// could be stopped too early. With `has_joined`, the node must first learn which ones these are.
///
/// With placement, it only delays a starting node in a region whose nodes all host every shard.
fn add_vote_check(checks: &Checks, shards: Shards, has_joined: bool) {
    let has_passed = AtomicBool::new(false);
    let check = move || {
        let (has_caught_up, roster) = (shards.has_caught_up(), shards.roster());
        let own = shards.topology().node;
        let awaits_votes = !roster.is_placed()
            || (gets_all_shards(&roster, own) && !has_passed.load(Ordering::Relaxed));
        let voters = |id| match shards.replica(id) {
            Ok(shard) => shard.group().metrics().voters.into_iter().map(NodeId).collect(),
            Err(_) => roster.hosts(id),
        };
        let awaited = shards.ids().filter(|_| awaits_votes).map(|id| (id, voters(id)));
        check_votes(&roster, own, has_joined, awaited)?;
        has_passed.fetch_or(has_caught_up, Ordering::Relaxed);
        Ok(())
    };
    checks.add("votes", Box::new(check));
}

fn gets_all_shards(roster: &Roster, node: NodeId) -> bool {
    let is_small =
        u32::try_from(roster.nodes.len()).is_ok_and(|it| it <= roster.placement.replicas);
    is_small && !roster.placement.is_paused && !roster.is_leaving(node)
}

/// Fails until the node has caught up after its start, and while the region has only a part of a backup.
/// A node that has not caught up cannot know the latter.
fn check_data(shards: &Shards) -> Result<(), String> {
    const RESTORING: &str =
        "a backup is being restored; if `tombolo backup restore` was interrupted, repeat it";
    if !shards.has_caught_up() {
        return Err("this node has not caught up with its region since it started".to_owned());
    }
    let is_restoring =
        |shard: Shard| shard.restore().is_running() && shards.role(shard.id()).is_host();
    if shards.local_replicas().any(is_restoring) { Err(RESTORING.to_owned()) } else { Ok(()) }
}

/// Adds a check that fails until a new region has its first roster. Before that, it has the oldest release
/// level, and refuses newer features. The roster may wait for all nodes, so a node that has all shards does not wait
/// for long.
fn add_founding_check(checks: &Checks, shards: Shards) {
    let caught_up_at = OnceLock::new();
    let check = move || {
        let is_late = || FOUNDING_TIME < caught_up_at.get_or_init(Instant::now).elapsed();
        if shards.roster().version > 0 || shards.has_caught_up() && is_late() {
            return Ok(());
        }
        Err("the region has not recorded its nodes and its release level yet".to_owned())
    };
    checks.add("founding", Box::new(check));
}

fn check_votes(
    roster: &Roster,
    own: NodeId,
    has_joined: bool,
    shards: impl Iterator<Item = (ShardId, BTreeSet<NodeId>)>,
) -> Result<(), String> {
    // A new node also applies the earlier versions of the roster, in which it is missing.
    if has_joined && !roster.nodes.contains_key(&own) {
        return Err("this node is not in the list of the region's nodes that it has".to_owned());
    }
    let is_missing =
        |voters: &BTreeSet<NodeId>| !voters.contains(&own) && roster.voters(voters).contains(&own);
    let missing: Vec<String> = shards
        .filter(|(_, voters)| is_missing(voters))
        .map(|(shard, _)| shard.to_string())
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!("this node does not vote yet in shards {}", missing.join(", ")))
}

/// Fails with the reasons that keep this node from serving its shards.
fn check_groups(groups: &[Group], timeout: Duration) -> Result<(), String> {
    let mut reasons: BTreeMap<NotReadyReason, Vec<String>> = BTreeMap::new();
    for group in groups {
        if let Some(reason) = group.not_ready_reason(timeout) {
            let shard = match group.rebuilding() {
                Some(bytes @ 1..) => format!("{}: {} KiB so far", group.shard(), bytes >> 10),
                Some(0) | None => group.shard().to_string(),
            };
            reasons.entry(reason).or_default().push(shard);
        }
    }
    let describe = |(reason, shards): (NotReadyReason, Vec<String>)| {
        let problem = match reason {
            NotReadyReason::Rebuilding => "this node is restoring damaged data in",
            NotReadyReason::Withheld => "the disk is nearly full, so this node gets no writes in",
            NotReadyReason::NoLeader => "no contact with the leader of",
            NotReadyReason::NoMajority => {
                "this node is the leader but has no contact with a majority in"
            }
            NotReadyReason::Lagging => "this node is still catching up in",
        };
        format!("{problem} {} of {} shards ({})", shards.len(), groups.len(), shards.join(", "))
    };
    let reads = match reasons.keys().any(|it| *it <= NotReadyReason::Withheld) {
        true => "",
        false => "; causal and local reads still work",
    };
    let problems: Vec<String> = reasons.into_iter().map(describe).collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(format!("{}{reads}", problems.join("; ")))
}

/// Reports readiness to the gRPC health service.
pub(crate) async fn report_health(
    mut reporter: tonic_health::server::HealthReporter,
    checks: Arc<Checks>,
    worker: Worker,
) {
    let (mut worker, mut was_ready) = (worker.every(HEALTH_INTERVAL), false);
    while let Some(_pass) = worker.next_pass().await {
        let is_ready = checks.is_ready();
        if std::mem::replace(&mut was_ready, is_ready) && is_ready {
            continue;
        }
        let status = if is_ready {
            tonic_health::ServingStatus::Serving
        } else {
            tonic_health::ServingStatus::NotServing
        };
        for service in HEALTH_SERVICES {
            reporter.set_service_status(service, status).await;
        }
    }
    // Ends the streams of clients that watch the status. They would keep the port open.
    for service in HEALTH_SERVICES {
        reporter.clear_service_status(service).await;
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::roster::{Addresses, RosterNode};

    use super::*;

    #[test]
    fn a_new_node_is_ready_only_when_it_votes_or_need_not() {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<NodeId>>();
        let check = |has_joined, nodes: &[u64], voters: &[u64]| {
            let entry = |&id: &u64| {
                let (directory, addresses) = (id.to_string(), Addresses::default());
                (NodeId(id), RosterNode { directory, addresses, is_drained: false })
            };
            let roster = match nodes {
                [] => Roster::default(),
                nodes => Roster::new(1, nodes.iter().map(entry)),
            };
            let shards = [(ShardId(0), ids(voters))];
            check_votes(&roster, NodeId(3), has_joined, shards.into_iter())
        };
        let unknown =
            Err("this node is not in the list of the region's nodes that it has".to_owned());
        assert_eq!(check(true, &[], &[1]), unknown);
        assert_eq!(check(true, &[1, 2], &[1]), unknown, "a version from before it joined");
        let no_vote = Err("this node does not vote yet in shards 0".to_owned());
        assert_eq!(check(true, &[1, 2, 3], &[1]), no_vote);
        assert_eq!(check(true, &[1, 2, 3], &[1, 2, 3]), Ok(()));
        assert_eq!(check(true, &[1, 3], &[1]), Ok(()), "of two nodes, only one votes");
        assert_eq!(check(false, &[], &[1, 2, 3]), Ok(()), "a configured node has no list at first");
    }
}
