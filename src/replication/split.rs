//! What two regions tell each other about splitting shards, and the adoption of a peer's decision.
//!
//! Invariants:
//! * Data passes only between shards with the same id, and users' data only while neither is sealed.
//! * A region adopts only a decision that a peer has signed with the cluster's key. A peer that is not active cannot
//!   ask for more shards than this region has ever wanted. It must still be heard, because it may have sealed or
//!   cancelled just before, and cannot recover until both have the same shards.
//!
//! Not here: preparing and sealing (`tombolo-control`), and when a link asks (`puller/splitting`).

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tombolo_control::Control;
use tombolo_core::{
    MemberState, NamespaceId, RegionId, ShardId,
    split::SplitDecision,
    token::{decode_split, decode_whole_split, encode_split, encode_whole_split},
};
use tombolo_proto::internal::v1::{self as pb, LinkSplitStage};
use tombolo_shard::{PeerSplit, Shard, Shards, catalog::Topology};

use crate::{config::INGEST_TIMEOUT, status::LinkStatuses, wire};

/// The time until a decision that could not be recorded is proposed again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Why two regions cannot exchange the keys of `parent` yet.
pub fn must_split_first(topology: &Topology, region: RegionId, parent: ShardId) -> String {
    format!("region `{}` must split shard {parent} first", topology.region_name(region))
}

/// The region that must split a shard before a namespace passes between it and `peer` again.
pub(crate) fn region_behind(shard: &Shard, peer: RegionId, id: NamespaceId) -> Option<RegionId> {
    if !shard.has_namespace(id) {
        return Some(peer);
    }
    let is_behind = !id.is_system() && shard.peers().splits.of(peer) == PeerSplit::Sealed;
    is_behind.then_some(shard.topology().region)
}

/// This region's state of a shard; `None` if it has never split. Call it after reading the rest of a message.
pub(crate) fn state_of(shard: &Shard) -> Option<pb::LinkSplit> {
    let splits = &shard.topology().splits;
    let stage = if shard.is_sealed() {
        LinkSplitStage::Sealed
    } else if !splits.is_decided() {
        return None;
    } else if splits.must_split(shard.id()) && shard.is_prepared() {
        LinkSplitStage::Prepared
    } else {
        LinkSplitStage::Unspecified
    };
    let prepared_regions = shard.peers().splits.prepared().iter().map(|it| it.0.into()).collect();
    Some(pb::LinkSplit { prepared_regions, ..with_decision(shard, stage) })
}

/// A state with the decision, which is signed with the present key, so that it outlasts a rotation.
pub(crate) fn with_decision(shard: &Shard, stage: LinkSplitStage) -> pb::LinkSplit {
    let topology = shard.topology();
    let (own, is_active) =
        (topology.splits.decision(), shard.own_member().state == MemberState::Active);
    pb::LinkSplit {
        wanted_count: own.count.into(),
        decision: if is_active {
            encode_split(&topology.key, own.fixed)
        } else {
            Default::default()
        },
        whole_decision: encode_whole_split(&topology.key, own),
        stage: stage.into(),
        prepared_regions: Vec::new(),
    }
}

/// The stage of a shard that has no links in this region, because it has split or does not exist yet.
pub(crate) fn stage_without_links(shards: &Shards, id: ShardId) -> Option<LinkSplitStage> {
    let map = shards.topology().splits.map();
    if !map.has_reached(id) {
        return Some(LinkSplitStage::Absent);
    }
    let is_sealed = map.has_split(id) || shards.replica(id).is_ok_and(|it| it.is_sealed());
    (is_sealed && id != map.tree().catalog()).then_some(LinkSplitStage::Sealed)
}

/// Why `caller` cannot link a shard that has this stage in the region `called`.
pub(crate) fn mismatch(
    topology: &Topology,
    (caller, called): (RegionId, RegionId),
    id: ShardId,
    stage: LinkSplitStage,
) -> Option<String> {
    match stage {
        LinkSplitStage::Absent => {
            Some(must_split_first(topology, called, topology.tree().parent(id).unwrap_or(id)))
        }
        LinkSplitStage::Sealed if id != topology.catalog_shard() => {
            Some(must_split_first(topology, caller, id))
        }
        LinkSplitStage::Sealed | LinkSplitStage::Prepared | LinkSplitStage::Unspecified => None,
    }
}

/// Records a peer's state of a shard, and what it passes on from regions that this one does not hear.
pub(crate) fn record_state(shard: &Shard, peer: RegionId, state: &pb::LinkSplit) {
    let (peers, topology) = (shard.peers(), shard.topology());
    // Otherwise a copy may be that of a cancelled split.
    let is_due = topology.splits.must_split(shard.id());
    let stage = match state.stage() {
        LinkSplitStage::Prepared if is_due => PeerSplit::Prepared,
        LinkSplitStage::Unspecified | LinkSplitStage::Absent | LinkSplitStage::Prepared => {
            PeerSplit::Unprepared
        }
        LinkSplitStage::Sealed => PeerSplit::Sealed,
    };
    peers.splits.record(peer, stage);
    for region in state.prepared_regions.iter().filter_map(|&it| wire::decode_region(it).ok()) {
        let is_third =
            region != peer && region != topology.region && topology.region(region).is_some();
        if is_due
            && is_third
            && !peers.has_link_from(region)
            && peers.splits.of(region) == PeerSplit::Unprepared
        {
            peers.splits.record(region, PeerSplit::Prepared);
        }
    }
}

/// A peer's decision, if it is signed and valid.
pub(crate) fn decision_in(topology: &Topology, state: &pb::LinkSplit) -> Option<SplitDecision> {
    let decision = decode_whole_split(&topology.key, topology.tree(), &state.whole_decision);
    decision.ok().filter(SplitDecision::is_valid)
}

/// Hands a peer's decision to [`adopt_decisions`], if it is new and valid.
pub(crate) fn offer_decision(
    shards: &Shards,
    statuses: &LinkStatuses,
    peer: RegionId,
    state: &pb::LinkSplit,
) {
    let topology = shards.topology();
    let own = topology.splits.decision();
    let Some(mut decision) = decision_in(topology, state) else { return };
    if decode_split(&topology.key, &state.decision).is_err() {
        if !topology.splits.is_decided() {
            return;
        }
        for count in [&mut decision.fixed, &mut decision.count, &mut decision.peak] {
            *count = own.peak.min(*count);
        }
    }
    if !own.includes(decision)
        && shards.catalog_shard().store().members().get(peer).state <= MemberState::Active
    {
        statuses.offered_split.send_if_modified(|offered| {
            let joined = offered.map_or(decision, |it| it.join(decision));
            offered.replace(joined) != Some(joined)
        });
    }
}

/// Records offered decisions in the roster. Runs on the leader of the catalog's shard, whose links
/// exist whatever has split.
///
/// Cancellation safe: the proposal can be repeated.
pub(crate) async fn adopt_decisions(control: Control, statuses: Arc<LinkStatuses>) {
    let Control { shards, splits, .. } = control;
    let worker = shards.tasks().worker("split decisions");
    let mut worker = worker.waking_on(statuses.offered_split.subscribe());
    while let Some(mut pass) = worker.next_pass().await {
        let offered = *statuses.offered_split.borrow();
        let Some(decision) = offered.filter(|it| shards.roster().decide_split(*it).is_some())
        else {
            continue;
        };
        pass.pause_for(RETRY_INTERVAL);
        if shards.roster().version > 0 {
            let decided = splits.adopt(decision, Instant::now() + INGEST_TIMEOUT).await;
            if pass.check("adopt a decision to split", decided).is_some() {
                tracing::info!(
                    count = decision.count,
                    "adopted another region's decision to split the shards"
                );
            }
        }
    }
}
