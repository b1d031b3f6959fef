//! The leader's decision to seal a shard.
//!
//! The waits for voters, clients, regions and flushes only keep the pause short. A seal is safe without them.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    NodeId,
    split::{Seal, SealRefusal},
};
use tombolo_shard::Shard;

use super::{ShardSplit, SplitPhase, SplitStep, Splits, prepare::Rules, wait::Wait};

/// One late probe must not cost a node its copy.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const SEAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a seal waits for flushes. A voter's disk may hang, or its compactions may never catch up.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(60);
/// The same once another region has sealed the shard, because their link is down meanwhile.
const LATE_FLUSH_WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether splits no longer wait for a node.
pub(super) fn is_absent(splits: &Splits, node: NodeId) -> bool {
    splits.shards.topology().node(node).is_none()
        || Some(SILENCE_MAX) <= splits.placement.silence_of(node)
        || splits.placement.node_status(node).is_some_and(|it| it.is_disk_low)
}

fn present_voters(splits: &Splits, shard: &Shard) -> Vec<NodeId> {
    let group = shard.group().metrics();
    group.voters.iter().map(|&it| NodeId(it)).filter(|&it| !is_absent(splits, it)).collect()
}

/// Another voter that responds, and whose report does not meet a condition.
fn late_voter(
    splits: &Splits,
    shard: &Shard,
    condition: impl Fn(ShardSplit) -> bool,
) -> Option<NodeId> {
    let meets = |node| splits.report(node, shard.id()).is_some_and(&condition);
    present_voters(splits, shard).into_iter().find(|&it| it != shard.topology().node && !meets(it))
}

/// Whether the leader of a shard waits only for flushes.
pub(super) fn is_seal_near(splits: &Splits, shard: &Shard) -> bool {
    let report = shard.leader().and_then(|leader| splits.report(leader, shard.id()));
    report.is_some_and(|it| it.awaits_flushes)
}

/// A voter that would have much to flush after the seal. `is_flushed` is the state of this node, and
/// `waited` the time for which only flushes have delayed the seal.
pub(super) fn awaited_flush(
    splits: &Splits,
    shard: &Shard,
    is_flushed: bool,
    waited: Duration,
) -> Option<NodeId> {
    let limit =
        if shard.peer_regions().has_any_sealed() { LATE_FLUSH_WAIT_MAX } else { FLUSH_WAIT_MAX };
    if limit <= waited {
        return None;
    }
    if !is_flushed {
        return Some(shard.topology().node);
    }
    late_voter(splits, shard, |it| it.is_flushed || it.phase == SplitPhase::Sealed)
}

/// Seals a shard that this node leads and has prepared, unless the flush of a voter is `awaited`.
pub(super) async fn seal(
    splits: &Splits,
    shard: &Shard,
    rules: &Rules,
    awaited: Option<NodeId>,
) -> Result<(), Wait> {
    let (id, topology) = (shard.id(), shard.topology());
    // No restore begins between the check and the seal.
    let _imports = shard.restore().lock_imports().await;
    let checked = check_region(splits, shard, rules);
    shard.set_prepared(checked.is_ok());
    checked?;
    splits.begin(SplitStep::Seal)?;
    if let Some(&region) = shard.peer_regions().unprepared().first() {
        return Err(Wait::Region(topology.region_name(region)));
    }
    if !splits.shards.split_decision().allows_seal(id) {
        return Err(Wait::Catalog);
    }
    if let Some(voter) = awaited {
        return Err(Wait::Flush(voter));
    }
    let seal = Seal { tree: topology.tree(), shard: id, rules: rules.clone() };
    let (outcome, revision) = shard.execute(seal, Instant::now() + SEAL_TIMEOUT).await?;
    outcome.map_err(Wait::Refused)?;
    shard.group().announce(revision.index);
    tombolo_log::info!(shard = %id, term = revision.term, index = revision.index, "sealed a shard");
    Ok(())
}

/// Checks that nothing in this region delays the seal.
fn check_region(splits: &Splits, shard: &Shard, rules: &Rules) -> Result<(), Wait> {
    let (id, group, shards) = (shard.id(), shard.group().metrics(), &splits.shards);
    if shards.roster().next(id).is_some() || !group.has_settled_members {
        return Err(Wait::Refused(SealRefusal::Moving));
    }
    if shard.restore().is_running() && !shards.catalog_shard().restore().is_overtaken() {
        return Err(Wait::Restore);
    }
    if 2 * present_voters(splits, shard).len() <= group.voters.len() {
        return Err(Wait::NoMajority);
    }
    if late_voter(splits, shard, |it| SplitPhase::Prepared <= it.phase).is_some() {
        return Err(Wait::Voters);
    }
    if splits.age_of_decision() < shards.topology().placement.split_delay {
        return Err(Wait::Clients);
    }
    // The copy also learns rules from writes, so it can be complete while this node's catalog lags.
    let mut stored = shard.store().frontiers().into_keys();
    if let Some(unknown) = stored.find(|it| !it.is_system() && !rules.contains_key(it)) {
        return Err(Wait::Refused(SealRefusal::UnknownRule(unknown)));
    }
    Ok(())
}
