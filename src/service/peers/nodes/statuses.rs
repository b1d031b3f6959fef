//! The statuses of nodes and shards in probes.

use std::collections::BTreeSet;

use tombolo_control::{Control, ShardSplit, SplitPhase};
use tombolo_core::{
    Member, MemberState, NamespaceId, NodeId, ShardId,
    allocator::{GroupReport, NodeStatus},
    roster::is_zone,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{QuotaSizes, ShardStatus};
use tombolo_storage::NamespaceSize;

/// Limits a response. The next ones bring the other sizes.
const SIZES_MAX: usize = 16_384;

/// The status of this node, and of the shards that it leads. It has the sizes that are new to `caller`.
pub(crate) fn report(control: &Control, caller: NodeId) -> pb::NodeStatus {
    let NodeStatus { zone, disk_bytes, disk_free_bytes, reserve_bytes, replicas, .. } =
        control.placement.own_status();
    let limit = SIZES_MAX / control.shards.led().count().max(1);
    let report = |&id: &ShardId| {
        let status = control.shards.status_to_report(id)?;
        let sizes = control.shards.sizes_to_report(caller, id, limit);
        Some(encode(id, status, sizes))
    };
    pb::NodeStatus {
        zone: zone.unwrap_or_default(),
        disk_bytes,
        disk_free_bytes,
        reserve_bytes,
        replicas: replicas.iter().map(|id| id.0.into()).collect(),
        led: replicas.iter().filter_map(report).collect(),
        splits: control.splits.own_reports().into_iter().map(encode_split).collect(),
    }
}

/// Takes the statuses out of a node's response, and keeps those that this version understands.
pub(super) fn record(control: &Control, node: NodeId, response: &mut pb::ProbeResponse) {
    let Some(status) = response.status.take() else {
        return control.placement.record_response(node, None);
    };
    let pb::NodeStatus { zone, disk_bytes, disk_free_bytes, reserve_bytes, replicas, led, splits } =
        status;
    control.splits.record_reports(node, splits.into_iter().filter_map(decode_split).collect());
    for (id, status, sizes) in led.into_iter().filter_map(|status| decode(node, status)) {
        control.shards.record_status(id, status, sizes);
    }
    let status = NodeStatus {
        zone: Some(zone).filter(|zone| is_zone(zone)),
        disk_bytes,
        disk_free_bytes,
        reserve_bytes,
        is_disk_low: response.low_disk_free_bytes.is_some(),
        replicas: replicas.into_iter().filter_map(|id| id.try_into().ok().map(ShardId)).collect(),
    };
    control.placement.record_response(node, Some(status));
}

fn encode_split((id, split): (ShardId, ShardSplit)) -> pb::SplitReport {
    pb::SplitReport {
        shard: id.0.into(),
        is_prepared: split.phase == SplitPhase::Prepared,
        is_sealed: split.phase == SplitPhase::Sealed,
        copied_bytes: split.copied_bytes,
        total_bytes: split.total_bytes,
        waits_for: split.waits_for,
        is_flushed: split.is_flushed,
        awaits_flushes: split.awaits_flushes,
    }
}

fn decode_split(report: pb::SplitReport) -> Option<(ShardId, ShardSplit)> {
    let split = ShardSplit {
        phase: SplitPhase::of_replica(report.is_prepared, report.is_sealed),
        copied_bytes: report.copied_bytes,
        total_bytes: report.total_bytes,
        waits_for: report.waits_for,
        is_flushed: report.is_flushed,
        awaits_flushes: report.awaits_flushes,
    };
    Some((ShardId(report.shard.try_into().ok()?), split))
}

fn encode(id: ShardId, status: ShardStatus, sizes: QuotaSizes) -> pb::ShardStatus {
    let size = |(NamespaceId(namespace), NamespaceSize { keys, bytes, .. })| pb::QuotaSize {
        namespace,
        keys,
        bytes,
    };
    let copy = |(NodeId(node_id), bytes)| pb::CopiedBytes { node_id, bytes };
    let numbers = |nodes: BTreeSet<NodeId>| nodes.into_iter().map(|node| node.0).collect();
    let GroupReport { voters, learners, is_changing, roster_version, bytes, copied_bytes } =
        status.group;
    pb::ShardStatus {
        shard: id.0.into(),
        term: status.term,
        incarnation: status.member.incarnation,
        state: status.member.state.to_byte().into(),
        quota_sizes: sizes.into_iter().map(size).collect(),
        voters: numbers(voters),
        learners: numbers(learners),
        is_changing,
        roster_version,
        bytes,
        copies: copied_bytes.into_iter().map(copy).collect(),
        waits_for: status.waits_for,
        split_bytes: status.split_bytes,
    }
}

fn decode(leader: NodeId, status: pb::ShardStatus) -> Option<(ShardId, ShardStatus, QuotaSizes)> {
    let state = MemberState::from_byte(status.state.try_into().ok()?)?;
    let size = |pb::QuotaSize { namespace, keys, bytes }| {
        (NamespaceId(namespace), NamespaceSize { keys, bytes, is_estimate: true })
    };
    let decoded = ShardStatus {
        leader,
        term: status.term,
        member: Member { incarnation: status.incarnation, state },
        group: GroupReport {
            voters: status.voters.into_iter().map(NodeId).collect(),
            learners: status.learners.into_iter().map(NodeId).collect(),
            is_changing: status.is_changing,
            roster_version: status.roster_version,
            bytes: status.bytes,
            copied_bytes: status.copies.iter().map(|it| (NodeId(it.node_id), it.bytes)).collect(),
        },
        waits_for: status.waits_for,
        split_bytes: status.split_bytes,
    };
    let sizes = status.quota_sizes.into_iter().map(size).collect();
    Some((ShardId(status.shard.try_into().ok()?), decoded, sizes))
}
