//! The rows of `ClusterService.ListShards`, and the damage of this node's replicas.

use tombolo_control::Control;
use tombolo_core::ShardId;
use tombolo_edge::gateway::Gateway;
use tombolo_proto::v1 as pb;
use tombolo_shard::{Damage, Role, Shard};

use super::numbers;

/// Describes this node's replica of a shard, or else what its leader has reported. A replica that is
/// still being copied, or has moved away, does not know the members.
pub(super) fn describe(control: &Control, id: ShardId) -> pb::Shard {
    let shards = &control.shards;
    let status = shards.status_of(id);
    let is_current = |row: &pb::Shard| match shards.role(id) {
        Role::Staying | Role::Departing => true,
        Role::Arriving => row.voters.contains(&shards.topology().node.0),
        Role::Unassigned => row.leader_node_id == shards.topology().node.0,
    };
    let local = shards.replica(id).ok().as_ref().map(describe_local).filter(is_current);
    let mut row = local.unwrap_or_else(|| {
        let (voters, learners) = match &status {
            Some(status) => (numbers(&status.group.voters), numbers(&status.group.learners)),
            None => (numbers(&shards.roster().hosts(id)), Vec::new()),
        };
        pb::Shard {
            shard: id.0.into(),
            term: shards.leadership_of(id).0,
            voters,
            learners,
            remote: true,
            ..Default::default()
        }
    });
    if let Some(status) = status {
        row.waits_for = status.waits_for;
    }
    row.leader_node_id = control.placement.working_leader(id).map_or(0, |leader| leader.0);
    (row.sealed, row.starting) = split_state(control, id);
    row
}

/// Whether a shard is sealed, and whether a split has just created it.
pub(super) fn split_state(
    Control { shards, placement, .. }: &Control,
    id: ShardId,
) -> (bool, bool) {
    let splits = &shards.topology().splits;
    let is_sealed = splits.has_split(id);
    // Without a majority, no first election is to be expected.
    (is_sealed, !is_sealed && splits.is_starting(id) && !placement.lacks_majority(id))
}

pub(super) fn damage(gateway: &Gateway) -> Vec<pb::Damage> {
    let row = |state: pb::DamageState, shard: Option<ShardId>, text| pb::Damage {
        state: state.into(),
        shard: shard.map(|it| it.0.into()),
        text,
        ..Default::default()
    };
    let encode = |damage| match damage {
        Damage::Healing(shard, text) => row(pb::DamageState::Healing, Some(shard), text),
        Damage::Healed(shard, text) => row(pb::DamageState::Healed, shard, text),
        Damage::Disputed(shard) => row(pb::DamageState::Disputed, Some(shard), String::new()),
        Damage::Lost(shard, namespace) => pb::Damage {
            namespace: gateway.namespace_name(namespace),
            ..row(pb::DamageState::Lost, Some(shard), String::new())
        },
    };
    gateway.shards().damage().into_iter().map(encode).collect()
}

fn describe_local(shard: &Shard) -> pb::Shard {
    let metrics = shard.group().metrics();
    pb::Shard {
        shard: u32::from(shard.id().0),
        leader_node_id: metrics.leader.unwrap_or(0),
        term: metrics.term,
        last_log_index: metrics.last_log.unwrap_or(0),
        commit_index: metrics.committed.unwrap_or(0),
        applied_index: metrics.applied.unwrap_or(0),
        purged_index: metrics.purged.unwrap_or(0),
        flushed_index: metrics.flushed.unwrap_or(0),
        voters: metrics.voters,
        learners: metrics.learners,
        problem: metrics.failure.unwrap_or_default(),
        waits_for: metrics.waits_for.unwrap_or_default(),
        ..Default::default()
    }
}
