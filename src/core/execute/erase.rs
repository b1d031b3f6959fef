//! Deletes the values that an erasure of keys covers ([`crate::erasure`]), with writes that replicate like any others.
//!
//! Each deletion has the time directly after the values of its record, so it wins against no later write. Like an
//! expiry, it needs neither a home nor room in a quota.

use bytes::Bytes;

use super::{
    ShardState, is_held,
    plan::{Plan, Replacement, Scope},
    repair::{fold_in, fold_in_values},
    write_obstacle,
};
use crate::{
    command::EraseRecords,
    document::{NODES_MAX, is_root},
    element::{self, user_key},
    erasure::erased_siblings,
    hlc::HybridTime,
    id::Dot,
    record::{Content, Record, Rule},
    typed::share_in,
};

/// Returns whether the region may write the namespace.
pub(super) fn execute<S: ShardState>(
    state: &mut S,
    erase: &EraseRecords,
) -> Result<bool, S::Error> {
    let EraseRecords { namespace, rule, actor, time, .. } = *erase;
    if write_obstacle(state, actor).is_some() || !is_held(state, namespace) {
        return Ok(false);
    }
    let scope = Scope { namespace, rule, time };
    if !matches!(rule, Rule::Json | Rule::Bounded) {
        fold_in(state, namespace, erase.records.iter().map(|(key, _)| key))?;
        let mut plan = Plan::new(&*state, scope, actor, None);
        for (key, until) in &erase.records {
            let record = plan.record(key)?;
            let erased = erased_siblings(&record, rule, *until, plan.level());
            if !erased.is_empty() {
                delete(&mut plan, key.clone(), record, erased);
            }
        }
        plan.finish().execute(state);
        return Ok(true);
    }
    // The records of these values depend on each other, so each value has a change of its own.
    let mut values =
        Vec::from_iter(erase.records.iter().map(|(key, it)| (user_key(rule, key), *it)));
    values.dedup();
    for (key, until) in values {
        fold_in_values(state, namespace, [&key])?;
        let mut plan = Plan::new(&*state, scope, actor, None);
        delete_value(&mut plan, &key, until)?;
        plan.finish().execute(state);
    }
    Ok(true)
}

/// Plans the deletion of a document's old fields, or of a bounded counter.
fn delete_value<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &[u8],
    until: HybridTime,
) -> Result<(), S::Error> {
    let prefix = element::prefix(key, &[]);
    let records = plan.elements(&prefix, element::prefix_end(&prefix), NODES_MAX)?;
    let (rule, level) = (plan.rule(), plan.level());
    if records.iter().all(|(_, record)| erased_siblings(record, rule, until, level).is_empty()) {
        return Ok(());
    }
    // Without its other shares, a later share could have spent rights that nobody has added.
    let until = if plan.rule() == Rule::Bounded { HybridTime::MAX } else { until };
    for (key, record) in records {
        let erased = erased_siblings(&record, rule, until, level);
        // Every change of a document ends with a write of its root, which is the last record.
        if !erased.is_empty() || (plan.rule() == Rule::Json && is_root(&key)) {
            delete(plan, key, record, erased);
        }
    }
    Ok(())
}

fn delete<S: ShardState>(plan: &mut Plan<'_, S>, key: Bytes, record: Record, supersedes: Vec<Dot>) {
    let share = share_in(&record).filter(|share| supersedes.contains(&share.dot));
    let content = share.map_or(Content::Tombstone, |share| share.into_deletion(plan.rule()));
    plan.write_in_place(record, key, content, Replacement { supersedes, ..Replacement::default() });
}
