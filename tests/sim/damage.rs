//! Damage: tries the rules for lost values on the two states that a repair compares.
//!
//! The history itself stays undamaged, so that the oracle can judge it. It shows that the rules change nothing then.

use bytes::Bytes;
use tombolo_core::{
    Actor, Command, HybridTime, Record, ShardState, VersionVector,
    command::{Merge, Regain},
    execute, level,
    merkle::digest,
    repair::RecordDiff,
    testing::{MemoryRepair, MemoryState},
};

use crate::{invariant::Invariant, oracle::Finding, region::NAMESPACE};

/// Returns the number of losses that were tried. Both states have the same history, and are folded in.
///
/// # Errors
/// If a rule changes sound data, or gives up a lost value.
pub fn check(
    repair: MemoryRepair,
    receiver: &MemoryState,
    source: &MemoryState,
) -> Result<u64, Finding> {
    let receiver = &MemoryState { level: level::NEWEST, ..receiver.clone() };
    let failure =
        |text: &str, key: &Bytes| Err((Invariant::Convergence, format!("{text}: {key:?}")));
    let regained = regain(&repair, receiver.clone(), source);
    if let Some((key, _)) =
        regained.records_in(NAMESPACE).find(|&(key, it)| record(receiver, key) != Some(it))
    {
        return failure("a sound region has regained a value", key);
    }
    let recalls = |side: &MemoryState, other: &MemoryState| {
        other.frontier(NAMESPACE).covers_all(&side.forgotten(NAMESPACE))
    };
    let (repaired, mut count) = (catch_up(&repair, receiver.clone(), source), 0);
    let shown =
        |state: &MemoryState, key: &Bytes| record(state, key).map_or(0, |it| digest(key, it));
    for (key, held) in source.records_in(NAMESPACE).filter(|(_, it)| !it.is_dead()) {
        if record(receiver, key) != Some(held) {
            continue;
        }
        let without = |state: &MemoryState| {
            let mut damaged = state.clone();
            damaged.remove_record(NAMESPACE, key);
            damaged
        };
        let is_active =
            receiver.member(repair.local.region).state == tombolo_core::MemberState::Active;
        let after = catch_up(&repair, receiver.clone(), &without(source));
        let is_kept = |it: &tombolo_core::record::Sibling| {
            !it.content.is_present()
                || record(&after, key).is_some_and(|record| record.siblings().contains(it))
                || (!recalls(source, receiver)
                    && after.review.contains_key(&(NAMESPACE, key.clone(), it.dot)))
        };
        if is_active && shown(&repaired, key) != 0 && !held.siblings().iter().all(is_kept) {
            return failure("a repair has deleted the last copy", key);
        }
        if recalls(receiver, source) && accepts(&repair, receiver) {
            if shown(&regain(&repair, without(receiver), source), key) != shown(receiver, key) {
                return failure("a region has not regained a value", key);
            }
            count += 1;
        }
    }
    Ok(count)
}

fn record<'a>(state: &'a MemoryState, key: &Bytes) -> Option<&'a Record> {
    state.records.get(&(NAMESPACE, key.clone()))
}

fn accepts(&MemoryRepair { local, source, .. }: &MemoryRepair, receiver: &MemoryState) -> bool {
    let is_own = |actor: Actor| receiver.members.actor(actor.region) == actor;
    receiver.members.admits(source) && is_own(local)
}

fn catch_up(repair: &MemoryRepair, mut receiver: MemoryState, source: &MemoryState) -> MemoryState {
    for command in repair.commands(&receiver, source, usize::MAX) {
        let Ok(_) = execute(&mut receiver, &command);
    }
    receiver
}

fn regain(repair: &MemoryRepair, mut receiver: MemoryState, from: &MemoryState) -> MemoryState {
    let MemoryRepair { namespace, rule, local, source } = *repair;
    let live = from.records_in(namespace).filter(|(_, it)| !it.is_dead());
    let diffs =
        live.map(|(key, it)| RecordDiff::new(key.clone(), it, &VersionVector::new())).collect();
    let (time, source_frontier) = (HybridTime::MAX, from.frontier(namespace));
    let merge = Merge { namespace, rule, local, source, time, source_frontier, diffs };
    let Ok(_) = execute(&mut receiver, &Command::Regain(Regain(merge)));
    receiver
}
