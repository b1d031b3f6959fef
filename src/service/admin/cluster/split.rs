//! `ClusterService.SplitShards` and `CancelSplit`: checks and records the decision to split.
//!
//! The checks only keep a split from beginning when it would have to wait. Its safety does not depend on
//! them, because a failover or a recovery can begin at any time.

use tokio::time::Instant;
use tombolo_control::Control;
use tombolo_core::{
    MemberState, NodeId, RegionId, ShardId,
    allocator::NodeStatus,
    split::{ShardTree, SplitDecision},
};
use tombolo_edge::reason::Reason;
use tombolo_health::show::list;
use tombolo_peers::nodes::Nodes;
use tombolo_proto::v1 as pb;
use tombolo_shard::Shards;
use tonic::Status;

use crate::policy_status::unfinished_changes;

/// Runs on the leader of the catalog's shard.
pub(super) async fn decide(
    nodes: &Nodes,
    request: pb::SplitShardsRequest,
    deadline: Instant,
) -> Result<pb::SplitShardsResponse, Status> {
    let Control { shards, splits, .. } = nodes.gateway().control();
    let SplitDecision { tree, count: previous, round, .. } = shards.split_decision();
    let mut response = pb::SplitShardsResponse { previous_count: previous.into(), round };
    if request.count == response.previous_count {
        return Ok(response);
    }
    let count = check_count(tree, previous, request.count)
        .map_err(|text| Reason::RequestInvalid.status(text, &[]))?;
    let unready = splits.unready_regions(deadline).await;
    check_members(shards, &unready)?;
    check_policies(shards)?;
    let full = nodes_without_room(nodes.gateway().control());
    if !full.is_empty() {
        let text =
            format!("a split needs room for one more shard, which {} lacks", list("node", &full));
        return Err(Reason::NodeNeeded.status(text, &[]));
    }
    if !request.dry_run {
        let decided = splits.decide(count, deadline).await;
        response.round = decided.map_err(|error| nodes.nodes_status(error))?.round;
        nodes.await_roster_everywhere(deadline).await;
    }
    Ok(response)
}

/// Runs on the leader of the catalog's shard.
pub(super) async fn cancel(
    nodes: &Nodes,
    deadline: Instant,
) -> Result<pb::CancelSplitResponse, Status> {
    let shards = nodes.gateway().shards();
    if shards.catalog_shard().own_member().state.is_excluded() {
        let name = shards.topology().local_name();
        let text = format!(
            "region {name} is fenced or removed, and cannot cancel a split; use another region"
        );
        return Err(Reason::RegionFenced.status(text, &[("region", name)]));
    }
    let cancelled = nodes.gateway().control().splits.cancel(deadline).await;
    let [before, after] = cancelled.map_err(|error| nodes.nodes_status(error))?;
    nodes.await_roster_everywhere(deadline).await;
    let (previous_count, count) = (before.count.into(), after.count.into());
    Ok(pb::CancelSplitResponse { previous_count, count, round: after.round })
}

/// The room that a node needs to split a shard.
pub(crate) fn room_for(shards: &Shards, id: ShardId) -> u64 {
    let status = shards.status_of(id).filter(|_| shards.topology().splits.map().is_leaf(id));
    status.map_or(0, |status| status.split_bytes)
}

pub(crate) fn nodes_without_room(Control { shards, placement, .. }: &Control) -> Vec<u64> {
    let survey = placement.survey_region();
    let lacks_room = |(id, node): &(&NodeId, &NodeStatus)| {
        let free = node.disk_free_bytes.saturating_sub(node.reserve_bytes);
        let is_short =
            node.disk_bytes > 0 && node.replicas.iter().any(|&id| free < room_for(shards, id));
        survey.responds(**id) && (node.is_disk_low || is_short)
    };
    survey.nodes.iter().filter(lacks_room).map(|(id, _)| id.0).collect()
}

fn check_count(tree: ShardTree, present: u16, wanted: u32) -> Result<u16, String> {
    let possible = Vec::from_iter(tree.counts().filter(|&it| present < it));
    if let Some(&count) = possible.iter().find(|&&it| u32::from(it) == wanted) {
        return Ok(count);
    }
    let most = possible.last().copied().unwrap_or(present);
    let why = if wanted < u32::from(present) {
        "shards never merge".to_owned()
    } else if u32::from(most) < wanted {
        format!("this cluster can have at most {most}")
    } else {
        let counts = Vec::from_iter(possible.iter().map(u16::to_string));
        format!("a split doubles them, so choose one of {}", counts.join(", "))
    };
    Err(format!("the number of shards cannot change from {present} to {wanted}: {why}"))
}

fn check_members(shards: &Shards, not_active: &[(RegionId, MemberState)]) -> Result<(), Status> {
    let Some(&(region, state)) = not_active.first() else { return Ok(()) };
    let name = shards.topology().region_name(region);
    let (reason, remedy) = match state {
        MemberState::Fenced | MemberState::Removed => (Reason::RegionFenced, "use another region"),
        MemberState::Regressed => (Reason::RegionBusy, "recover or fence it"),
        MemberState::Joining | MemberState::Recovering | MemberState::Active => {
            (Reason::RegionBusy, "wait until it is active, or fence it")
        }
    };
    let state = format!("{state:?}").to_lowercase();
    let text = format!("the shards cannot split, because region {name} is {state}; {remedy}");
    Err(reason.status(text, &[("region", name)]))
}

fn check_policies(shards: &Shards) -> Result<(), Status> {
    let names = unfinished_changes(shards);
    let Some(first) = names.first() else { return Ok(()) };
    let text = format!(
        "the shards cannot split while the policy of {} is changing; `tombolo ctl namespace status \
         {first}` shows what it waits for",
        list("namespace", &names)
    );
    Err(Reason::PolicyBusy.status(text, &[]))
}
