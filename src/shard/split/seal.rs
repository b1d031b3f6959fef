//! The leader's decision to seal a shard.
//!
//! The waits for voters, clients and regions only keep the pause short. A seal is safe without them.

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

/// Whether the reports of all other voters that respond meet a condition.
pub(super) fn other_voters_report(
    shards: &Shards,
    shard: &Shard,
    condition: impl Fn(ShardSplit) -> bool,
) -> bool {
    let meets = |node| shards.split_state.report(node, shard.id()).is_some_and(&condition);
    present_voters(shards, shard).into_iter().all(|it| it == shards.topology().node || meets(it))
}

/// Seals a shard that this node leads and has prepared.
pub(super) async fn seal(shards: &Shards, shard: &Shard, rules: &Rules) -> Result<(), Wait> {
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
    if !other_voters_report(shards, shard, |it| it.is_flushed || it.phase == SplitPhase::Sealed) {
        return Err(Wait::Voters);
    }
    if state.age_of_decision(shards.wanted_count()) < shards.topology().placement.split_delay {
        return Err(Wait::Clients);
    }
    Ok(())
}
