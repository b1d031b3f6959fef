//! The leader's decision to seal a shard.
//!
//! The waits for voters, clients, regions and flushes only keep the pause short. A seal is safe without them.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::Instant;
use tombolo_core::{
    NodeId,
    split::{Seal, SealRefusal},
};

use super::{ShardSplit, SplitPhase, SplitStep, prepare::Rules, wait::Wait};
use crate::{shard::Shard, shards::Shards};

/// One late probe must not cost a node its copy.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const SEAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether splits no longer wait for a node.
pub(super) fn is_absent(shards: &Shards, node: NodeId) -> bool {
    shards.topology().node(node).is_none() || Some(SILENCE_MAX) <= shards.silence_of(node)
}

fn present_voters(shards: &Shards, shard: &Shard) -> Vec<NodeId> {
    let group = shard.group().metrics();
    group.voters.iter().map(|&it| NodeId(it)).filter(|&it| !is_absent(shards, it)).collect()
}

/// Another voter that responds, and whose report does not meet a condition.
fn late_voter(
    shards: &Shards,
    shard: &Shard,
    condition: impl Fn(ShardSplit) -> bool,
) -> Option<NodeId> {
    let meets = |node| shards.split_state.report(node, shard.id()).is_some_and(&condition);
    present_voters(shards, shard).into_iter().find(|&it| it != shards.topology().node && !meets(it))
}

/// Whether the leader of a shard waits only for flushes.
pub(super) fn is_seal_near(shards: &Shards, shard: &Shard) -> bool {
    let report = shard.leader().and_then(|leader| shards.split_state.report(leader, shard.id()));
    report.is_some_and(|it| it.awaits_flushes)
}

/// A voter that would have much to flush after the seal. `is_flushed` is the state of this node.
pub(super) fn unflushed_voter(shards: &Shards, shard: &Shard, is_flushed: bool) -> Option<NodeId> {
    if !is_flushed {
        return Some(shards.topology().node);
    }
    late_voter(shards, shard, |it| it.is_flushed || it.phase == SplitPhase::Sealed)
}

/// Seals a shard that this node leads and has prepared, unless the flush of a voter is `awaited`.
pub(super) async fn seal(
    shards: &Shards,
    shard: &Shard,
    rules: &Rules,
    awaited: Option<NodeId>,
) -> Result<(), Wait> {
    let (id, topology) = (shard.id(), shards.topology());
    // No restore begins between the check and the seal.
    let _imports = shard.lock_imports().await;
    let checked = check_region(shards, shard);
    shard.inner.is_prepared.store(checked.is_ok(), Ordering::Relaxed);
    checked?;
    shards.split_state.begin(SplitStep::Seal)?;
    if let Some(&region) = shard.unprepared_regions().first() {
        return Err(Wait::Region(topology.region_name(region)));
    }
    if let Some(voter) = awaited {
        return Err(Wait::Flush(voter));
    }
    let seal = Seal { tree: topology.tree(), shard: id, rules: rules.clone() };
    let (outcome, revision) = shard.execute(seal, Instant::now() + SEAL_TIMEOUT).await?;
    outcome.map_err(Wait::Refused)?;
    shard.group().announce(revision.index);
    tracing::info!(shard = %id, term = revision.term, index = revision.index, "sealed a shard");
    Ok(())
}

/// Checks that nothing in this region delays the seal.
fn check_region(shards: &Shards, shard: &Shard) -> Result<(), Wait> {
    let (id, group, state) = (shard.id(), shard.group().metrics(), &shards.split_state);
    if shards.roster().next(id).is_some() || !group.has_settled_members {
        return Err(Wait::Refused(SealRefusal::Moving));
    }
    if shard.is_restoring() {
        return Err(Wait::Restore);
    }
    if 2 * present_voters(shards, shard).len() <= group.voters.len() {
        return Err(Wait::NoMajority);
    }
    if late_voter(shards, shard, |it| SplitPhase::Prepared <= it.phase).is_some() {
        return Err(Wait::Voters);
    }
    if state.age_of_decision(shards.wanted_count()) < shards.topology().placement.split_delay {
        return Err(Wait::Clients);
    }
    Ok(())
}
