//! Keeps the [trails](Trail) of requests, and reverses the additions that a region with a lower number has
//! made, too. If the region with the higher number ends before it has done so, the other one stands in.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    ShardState, is_held,
    plan::{Plan, Scope},
    policy::stage_of,
    repair::fold_in_values,
    typed::{bounded, reversal},
    write_obstacle,
};
use crate::{
    command::{
        Answer, ChangeResults, OwnAddition, RequestResult, ResultsChange, Reverse, Spread, Trail,
        Write,
    },
    element::{Element, Part, user_key},
    id::{Actor, Dot, RequestId},
    level,
    merkle::position_of,
    policy::Epoch,
    record::Rule,
    request::RequestKey,
    split::owns,
    typed::{Action, Mutation, is_visible},
};

/// The result of a request that this region has executed, with the executions that an `earlier` result knows.
#[inline(always)]
pub(super) fn result_of<S: ShardState>(
    state: &S,
    write: &Write,
    fingerprint: u64,
    answer: Answer,
    earlier: Option<&RequestResult>,
) -> RequestResult {
    let trail = trail_of(state, write, &answer);
    let result = RequestResult { executed_at: write.time, fingerprint, answer, trail };
    if earlier.is_some() { result.replacing(earlier) } else { result }
}

fn trail_of<S: ShardState>(state: &S, write: &Write, answer: &Answer) -> Option<Trail> {
    if !state.features().has_request_trails {
        return None;
    }
    let results = match answer {
        Answer::Written { first: Some(_), results } if !write.mutations.is_empty() => results,
        _ => return Some(Trail::new(write.namespace, false)),
    };
    // Their receipts tell the duplicates of restocks.
    let restocks = write.mutations.iter().filter(|it| matches!(it.action, Action::Restock(_)));
    let restocked: BTreeSet<&Bytes> = restocks.map(|it| &it.key).collect();
    let results = results.iter().skip(write.operations.len());
    let mut additions = Vec::new();
    for (Mutation { key, path, action, .. }, result) in write.mutations.iter().zip(results) {
        if let Action::Add(amount) = *action
            && amount != 0
            && !restocked.contains(key)
        {
            let share =
                Element { key: key.clone(), path: path.clone(), part: Part::Share(write.actor) };
            additions.push(OwnAddition {
                share: position_of(&share.to_key()),
                seq: result.dot.seq,
                amount,
            });
        }
    }
    let is_addition = !additions.is_empty();
    // The shares of a bounded counter do not show their reversals, and a second reversal could sell too much.
    let stands_in = is_addition && write.rule != Rule::Bounded && level::STAND_INS <= state.level();
    Some(Trail { stands_in, additions, ..Trail::new(write.namespace, is_addition) })
}

pub(super) fn execute<S: ShardState>(
    state: &mut S,
    command: &ChangeResults,
) -> Result<(), S::Error> {
    let ChangeResults { namespace, rule, local, time, .. } = *command;
    let scope = Scope { namespace, rule, time };
    let takes_repairs = state.member(local.region).incarnation == local.incarnation
        && stage_of(state, namespace).takes_repairs();
    match &command.change {
        ResultsChange::Keep(_) if !takes_repairs => Ok(()),
        ResultsChange::Keep(results) => results.iter().try_for_each(|it| keep(state, scope, it)),
        ResultsChange::Reverse(due) => reverse(state, scope, local, due),
    }
}

/// Stores the result of another region, as if its change had arrived.
fn keep<S: ShardState>(
    state: &mut S,
    scope: Scope,
    (id, theirs): &(RequestId, RequestResult),
) -> Result<(), S::Error> {
    let Some(trail) = theirs.trail.as_ref().filter(|it| it.namespace == scope.namespace) else {
        return Ok(());
    };
    let frontier = state.frontier(scope.namespace);
    let result = match state.request_result(*id)? {
        Some(mine) if mine.fingerprint != theirs.fingerprint => return Ok(()),
        Some(mine)
            if matches!(mine.answer, Answer::Written { .. }) && !mine.is_early(&frontier) =>
        {
            mine.replacing(Some(theirs))
        }
        mine => RequestResult {
            executed_at: theirs.executed_at.max(scope.time),
            trail: Some(Trail {
                stands_in: false,
                additions: Vec::new(),
                spread: Spread::of(theirs.spread().map_or(&[], |it| &it.hashes)),
                ..trail.clone()
            }),
            ..theirs.clone()
        }
        .replacing(mine.as_ref()),
    };
    state.put_request_result(*id, &result);
    Ok(())
}

pub(super) fn reverse<S: ShardState>(
    state: &mut S,
    scope: Scope,
    local: Actor,
    due: &Reverse,
) -> Result<(), S::Error> {
    if write_obstacle(state, local).is_some() || !is_held(state, scope.namespace) {
        return Ok(());
    }
    // Nobody writes the shares of an ended incarnation. After a split, each child reverses its own part.
    let is_own = |key: &&Bytes| {
        Element::from_key(key).is_some_and(|it| it.part == Part::Share(local))
            && owns(state.position(), scope.rule, key)
    };
    let shares: BTreeMap<u64, &Bytes> =
        due.shares.iter().filter(is_own).map(|key| (position_of(key), key)).collect();
    let keys: BTreeMap<u64, Bytes> =
        shares.iter().map(|(&share, key)| (share, user_key(scope.rule, key))).collect();
    fold_in_values(state, scope.namespace, keys.values())?;

    let stable = if state.members() == due.members { due.stable } else { 0 };
    let closed = state.closed(scope.namespace);
    let mut plan = Plan::new(&*state, scope, local, None);
    let mut losers = Vec::new();
    for &id in BTreeSet::from_iter(&due.requests) {
        let Some(result) = state.request_result(id)? else { continue };
        let Some(mut trail) = result.trail.clone().filter(|it| it.namespace == scope.namespace)
        else {
            continue;
        };
        let mut spared = Vec::new();
        if let Some(winner) = result.winner(plan.frontier()) {
            if let (Rule::Bounded, Answer::Written { results, .. }) = (scope.rule, &result.answer)
                && let Some(own) = results.first()
            {
                let request = RequestKey { id, fingerprint: result.fingerprint };
                let additions = trail.additions.drain(..);
                let amounts = additions.filter_map(|it| Some((keys.get(&it.share)?, it.amount)));
                let order = (Epoch::ZERO, own.time, winner);
                bounded::reverse(&mut plan, amounts, (request, own), order)?;
            }
        } else {
            let orphans = result.orphans(plan.frontier(), &closed);
            let Some(own) = result.executions().next().filter(|_| !orphans.is_empty()) else {
                continue;
            };
            let is_alone = result.spread().is_none()
                && matches!(&result.answer, Answer::Written { results, .. } if results.len() == 1);
            for addition in std::mem::take(&mut trail.additions) {
                let key = shares.get(&addition.share).copied();
                let offset = addition.seq.saturating_sub(own.seq);
                // A region with a lower number may still turn up with the same request.
                let is_spared =
                    addition.amount != 0 && !any_counts(&plan, key, &orphans, offset, is_alone)?;
                if is_spared { &mut spared } else { &mut trail.additions }.push(addition);
            }
        }
        losers.push((id, result, trail, spared));
    }
    let mut by_share: BTreeMap<u64, Vec<&mut OwnAddition>> = BTreeMap::new();
    for addition in losers.iter_mut().flat_map(|(_, _, trail, _)| &mut trail.additions) {
        by_share.entry(addition.share).or_default().push(addition);
    }
    let mut unfinished = BTreeSet::new();
    for (share, additions) in by_share {
        if let Some(key) = shares.get(&share)
            && !reversal::reverse(&mut plan, key, additions, stable)?
        {
            unfinished.insert(share);
        }
    }
    plan.finish().execute(state);
    for (id, result, mut trail, spared) in losers {
        trail.additions.retain(|it| unfinished.contains(&it.share));
        trail.stands_in &= !trail.additions.is_empty();
        trail.additions.extend(spared);
        if result.trail.as_ref() != Some(&trail) {
            state.put_request_result(id, &RequestResult { trail: Some(trail), ..result });
        }
    }
    Ok(())
}

/// Whether one of the `orphans` still adds to the counter of `own_share`. See [`reversal::counts`].
fn any_counts<S: ShardState>(
    plan: &Plan<'_, S>,
    own_share: Option<&Bytes>,
    orphans: &[Dot],
    offset: u64,
    is_alone: bool,
) -> Result<bool, S::Error> {
    let Some(element) = own_share.and_then(|key| Element::from_key(key)) else { return Ok(false) };
    for first in orphans {
        let key = Element { part: Part::Share(first.actor), ..element.clone() }.to_key();
        let record = plan.record(&key)?;
        if is_visible(&record, plan.time())
            && reversal::counts(&record, first.seq, offset, is_alone)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
