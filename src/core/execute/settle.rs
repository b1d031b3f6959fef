//! Writes the result of a merge function. The function itself has run before, on the leader, so it
//! cannot make replicas or regions differ.

use super::{
    ShardState, is_held,
    plan::{Plan, Replacement, Scope},
    repair::fold_in,
    write_obstacle,
};
use crate::{
    command::SettleMerged,
    id::Dot,
    ledger::Cause,
    record::{Content, Eviction, Rule},
};

/// Returns whether the result was written.
pub(super) fn merged<S: ShardState>(
    state: &mut S,
    settle: &SettleMerged,
) -> Result<bool, S::Error> {
    let SettleMerged { namespace, actor, time, version, ref key, ref inputs, ref value } = *settle;
    let is_allowed = state.policy(namespace).map_or(version == 0, |recorded| {
        recorded.version().number == version && recorded.check_write([&key[..]]).is_ok()
    });
    if write_obstacle(state, actor).is_some() || !is_held(state, namespace) || !is_allowed {
        return Ok(false);
    }
    fold_in(state, namespace, [key])?;
    let record = state.record(namespace, key)?.unwrap_or_default();
    let live = record.merge_inputs(time);
    if live.len() < 2 || !live.iter().map(|(held, _)| held.dot).eq(inputs.iter().copied()) {
        return Ok(false);
    }
    // The result lasts as long as its longest-lived input.
    let deadlines = live.iter().map(|(held, _)| match held.content {
        Content::Value { expire, .. } => expire,
        _ => None,
    });
    let expire = deadlines.reduce(|left, right| Some(left?.max(right?))).flatten();
    let content = value.clone().map_or(Content::Tombstone, |data| Content::Value { data, expire });
    // The other siblings are no loss: they have expired, or are duplicates of inputs.
    let (evicted, supersedes): (Vec<Dot>, Vec<Dot>) =
        record.siblings().iter().map(|held| held.dot).partition(|dot| inputs.contains(dot));
    let replacement = Replacement { supersedes, evicted: Eviction::new(evicted, Cause::Merged) };
    let scope = Scope { namespace, rule: Rule::Siblings, time };
    let mut plan = Plan::new(&*state, scope, actor, None);
    plan.write(record, key.clone(), content, replacement);
    plan.finish().execute(state);
    Ok(true)
}
