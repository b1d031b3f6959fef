//! The statuses of shards in probes.

use std::collections::BTreeSet;

use tombolo_core::{Member, MemberState, NamespaceId, NodeId, ShardId};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{ShardStatus, Shards};
use tombolo_storage::NamespaceSize;

/// The statuses of the asked shards that this node leads.
pub(super) fn report(shards: &Shards, asked: &[u32]) -> Vec<pb::ShardStatus> {
    let asked: BTreeSet<u16> = asked.iter().filter_map(|&id| id.try_into().ok()).collect();
    let report = |id| Some(encode(id, shards.status_to_report(id)?));
    asked.into_iter().map(ShardId).filter_map(report).collect()
}

/// Keeps what a node has reported, except statuses that this version does not understand.
pub(super) fn record(shards: &Shards, leader: NodeId, statuses: Vec<pb::ShardStatus>) {
    for (id, status) in statuses.into_iter().filter_map(|status| decode(leader, status)) {
        shards.record_status(id, status);
    }
}

fn encode(id: ShardId, status: ShardStatus) -> pb::ShardStatus {
    let size = |(NamespaceId(namespace), NamespaceSize { keys, bytes, .. })| pb::QuotaSize {
        namespace,
        keys,
        bytes,
    };
    pb::ShardStatus {
        shard: id.0.into(),
        term: status.term,
        incarnation: status.member.incarnation,
        state: status.member.state.to_byte().into(),
        quota_sizes: status.quota_sizes.into_iter().map(size).collect(),
    }
}

fn decode(leader: NodeId, status: pb::ShardStatus) -> Option<(ShardId, ShardStatus)> {
    let pb::ShardStatus { shard, term, incarnation, state, quota_sizes } = status;
    let member = Member { incarnation, state: MemberState::from_byte(state.try_into().ok()?)? };
    let size = |pb::QuotaSize { namespace, keys, bytes }| {
        (NamespaceId(namespace), NamespaceSize { keys, bytes, is_estimate: true })
    };
    let quota_sizes = quota_sizes.into_iter().map(size).collect();
    Some((ShardId(shard.try_into().ok()?), ShardStatus { leader, term, member, quota_sizes }))
}
