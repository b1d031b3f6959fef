//! Executes maintenance: deletes expired values, resolves conflicts whose deadline has passed, and
//! drops tombstones.

use super::{
    ShardState, document, integrity, is_held,
    plan::{Plan, Replacement, Scope},
    repair::{fold_in, fold_in_values},
    write_obstacle,
};
use crate::{
    command::{Collect, Expire, Settle},
    element::user_key,
    hlc::HybridTime,
    ledger::Cause,
    record::{Content, Eviction, Record, Rule, Sibling},
    vector::VersionVector,
};

/// Deletes expired values, and returns their number.
pub(super) fn expire<S: ShardState>(
    state: &mut S,
    expire: &Expire,
    is_marked: bool,
) -> Result<usize, S::Error> {
    let Expire { namespace, rule, actor, time, .. } = *expire;
    if write_obstacle(state, actor).is_some() || !is_held(state, namespace) {
        return Ok(0);
    }
    if rule == Rule::Json {
        return expire_documents(state, expire);
    }
    fold_in(state, namespace, expire.values.iter().map(|(key, _)| key))?;
    let mut plan = Plan::new(&*state, Scope { namespace, rule, time }, actor, None);
    for (key, dot) in &expire.values {
        let record = plan.record(key)?;
        let is_expired =
            |held: &&Sibling| held.dot == *dot && crate::typed::has_expired(&record, held, time);
        if let Some(held) = record.siblings().iter().find(is_expired) {
            // Affects only this value. A concurrent one is kept, or wins if it would have won
            // against the value.
            let content = crate::typed::expiry_of(held, is_marked || rule == Rule::Lww);
            // The deletion of a share also replaces earlier deletions of it.
            let is_share = matches!(content, Content::CounterTombstone { .. });
            let supersedes = if is_share { record.superseded_by(None) } else { vec![*dot] };
            let replacement = Replacement { supersedes, ..Replacement::default() };
            plan.write(record, key.clone(), content, replacement);
        }
    }
    let expired = plan.len();
    plan.finish().execute(state);
    Ok(expired)
}

/// Deletes the expired documents with these roots, each in a change of its own.
fn expire_documents<S: ShardState>(state: &mut S, expire: &Expire) -> Result<usize, S::Error> {
    let Expire { namespace, rule, actor, time, .. } = *expire;
    let mut expired = 0;
    for (root, dot) in &expire.values {
        let key = user_key(rule, root);
        fold_in_values(state, namespace, [&key])?;
        let mut plan = Plan::new(&*state, Scope { namespace, rule, time }, actor, None);
        if plan.record(root)?.siblings().iter().all(|held| held.dot != *dot) {
            // The leader has not judged the newer write.
            continue;
        }
        expired += usize::from(document::expire(&mut plan, &key)?);
        plan.finish().execute(state);
    }
    Ok(expired)
}

/// Keeps the latest of several siblings, unless they are for a merge function.
pub(super) fn settle<S: ShardState>(state: &mut S, settle: &Settle) -> Result<(), S::Error> {
    let Settle { namespace, rule, actor, time, .. } = *settle;
    if write_obstacle(state, actor).is_some() || !is_held(state, namespace) {
        return Ok(());
    }
    let policy = state.policy(namespace);
    fold_in(state, namespace, settle.keys.iter().map(|(key, _)| key))?;
    for (key, since) in &settle.keys {
        if policy.as_ref().is_some_and(|it| it.check_write([&key[..]]).is_err()) {
            continue;
        }
        let record = state.record(namespace, key)?.unwrap_or_default();
        if record.siblings().len() < 2 || record.latest_time() != *since {
            // Already resolved, or there is a later value with its own deadline.
            continue;
        }
        let has_function = policy.as_ref().is_some_and(|it| it.version().settings.merge.is_some());
        if has_function && record.live_at(time).count() > 1 {
            continue;
        }
        let Some(kept) = latest(&record, time) else { continue };
        let content = kept.content.clone();
        // Duplicates are not lost, because they have the same value.
        let is_kept = |held: &&Sibling| held.dot == kept.dot || held.is_duplicate_of(kept);
        let (same, others): (Vec<&Sibling>, Vec<&Sibling>) =
            record.siblings().iter().partition(is_kept);
        let dots = |siblings: Vec<&Sibling>| siblings.into_iter().map(|held| held.dot).collect();
        let evicted = Eviction::new(dots(others), Cause::Deadline);
        let replacement = Replacement { supersedes: dots(same), evicted };
        // A separate change for each key keeps changes small; other regions apply them atomically.
        let mut plan = Plan::new(&*state, Scope { namespace, rule, time }, actor, None);
        plan.write(record, key.clone(), content, replacement);
        plan.finish().execute(state);
    }
    Ok(())
}

/// The latest sibling. An expired value does not win against one that can be read.
fn latest(record: &Record, now: HybridTime) -> Option<&Sibling> {
    let order = |held: &&Sibling| held.order();
    let live = record.live_at(now).map(|(held, _)| held).max_by_key(order);
    live.or_else(|| record.siblings().iter().max_by_key(order))
}

/// Drops tombstones that every holder has applied, and returns their number.
pub(super) fn collect<S: ShardState>(state: &mut S, collect: &Collect) -> Result<usize, S::Error> {
    if state.members() != collect.members {
        // A region that was added since may need them.
        return Ok(0);
    }
    if !is_held(state, collect.namespace) {
        return Ok(0);
    }
    // Tombstones that are not applied here are not stable.
    let stable = collect.stable.meet(&state.frontier(collect.namespace));
    fold_in(state, collect.namespace, &collect.keys)?;
    let (mut collected, mut forgotten) = (0, VersionVector::new());
    for key in &collect.keys {
        if let Some(record) = state.record(collect.namespace, key)?
            && record.is_dead()
            && stable.covers_all(record.context())
            && !super::typed::bounded::is_needed(state, collect.namespace, key)?
        {
            state.remove_record(collect.namespace, key);
            forgotten.join(record.context());
            collected += 1;
        }
    }
    integrity::forget(state, collect.namespace, &forgotten);
    Ok(collected)
}
