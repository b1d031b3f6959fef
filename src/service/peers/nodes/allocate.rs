//! Runs the allocator while this node leads the catalog's shard.
//!
//! Not here: its decisions ([`tombolo_core::allocator`]), and the changes of the Raft groups, which
//! follow the roster (`tombolo-consensus`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;
use tombolo_control::{Control, Placement};
use tombolo_core::{
    NodeId, ShardId,
    allocator::{Blocker, plan},
    roster::Roster,
};
use tombolo_tasks::Pass;

use super::Nodes;

const INTERVAL: Duration = Duration::from_secs(1);
/// The same while shards move. The next move waits until the allocator has seen the end of a copy.
const INTERVAL_MOVING: Duration = Duration::from_millis(200);
/// If more nodes take part in moves, the regular probes must do.
const WATCHED_MAX: usize = 32;

/// Never returns. Cancellation safe.
pub async fn place_shards(nodes: Arc<Nodes>) {
    let (control, mut blocked) = (nodes.gateway().control(), BTreeMap::new());
    let Control { shards, placement, .. } = control;
    let worker = shards.tasks().worker("allocator").every(INTERVAL);
    let mut worker = worker.waking_on(shards.watch_located_nodes());
    while let Some(mut pass) = worker.next_pass().await {
        let roster = shards.roster();
        if 0 < roster.version && shards.catalog_shard().is_leader() {
            let watched = watched(&roster);
            if (1..=WATCHED_MAX).contains(&watched.len()) {
                pass.pause_for(INTERVAL_MOVING);
                nodes.refresh(|node| watched.contains(&node) && placement.responds(node)).await;
            }
            let before = std::mem::replace(&mut blocked, step(control, &pass).await);
            for (shard, reason) in blocked.iter().filter(|(id, it)| before.get(id) != Some(it)) {
                tombolo_log::info!(%shard, %reason, "a move is blocked");
            }
        }
    }
}

/// The nodes for whose reports the allocator waits.
fn watched(roster: &Roster) -> BTreeSet<NodeId> {
    if !roster.is_placed() {
        return roster.nodes.keys().copied().collect();
    }
    let moving = roster.placement.shards.values().filter(|hosts| hosts.next.is_some());
    moving.flat_map(|hosts| hosts.present.union(hosts.target())).copied().collect()
}

/// Commits one plan, and returns the moves that are blocked.
async fn step(control: &Control, pass: &Pass<'_>) -> BTreeMap<ShardId, Blocker> {
    let Control { shards, placement, .. } = control;
    let present = shards.roster();
    let planned = plan(&present, &placement.survey_region());
    if let Some(next) = planned.roster {
        let change = |latest: &Roster| {
            let is_current = next.follows(latest);
            Ok((is_current, is_current.then(|| next.clone())))
        };
        let changed =
            placement.change_roster(Instant::now() + Placement::CHANGE_TIMEOUT, change).await;
        if pass.check("change the placement", changed) == Some(true) {
            log_moves(&present, &next);
        }
    }
    planned.blocked
}

fn log_moves(before: &Roster, after: &Roster) {
    let numbers = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|it| it.0).collect::<Vec<_>>();
    for (&shard, now) in &after.placement.shards {
        let (hosts, has_begun) = (numbers(&now.present), now.since == after.version);
        match before.next(shard).filter(|_| has_begun || now.next.is_none()) {
            Some(next) if *next == now.present => {
                tombolo_log::info!(%shard, ?hosts, "a shard has moved")
            }
            Some(next) => {
                tombolo_log::warn!(%shard, ?hosts, next = ?numbers(next), "a move was cancelled")
            }
            None => {}
        }
        if has_begun {
            tombolo_log::info!(%shard, ?hosts, next = ?numbers(now.target()), "a shard begins to move");
        }
    }
}
