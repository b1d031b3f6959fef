//! Applies the changes of other regions.

use super::{
    ShardState, duplicates, is_held, may_accept,
    plan::{Plan, Scope, append, apply},
    repair::{fold_in, fold_in_values},
    typed::{self, Addition},
    write_obstacle,
};
use crate::{
    bounded::restock::Mark,
    branch::Branch,
    change::Change,
    command::{
        Answer, Ingest, IngestOutcome, RequestResult, Reverse, Spread, StopReason, Trail,
        WriteResult,
    },
    document::is_root,
    id::{Dot, NamespaceId, RequestId},
    ledger::LedgerEntry,
    record::{Rule, Sibling},
    request::RequestKey,
    split::owns,
    vector::VersionVector,
};

pub(super) fn execute<S: ShardState>(
    state: &mut S,
    ingest: &Ingest,
) -> Result<IngestOutcome, S::Error> {
    execute_with(state, ingest, &[])
}

/// `origin_frontiers` has the frontier of each change's origin, or is empty if these are the changes'
/// dependencies.
pub(super) fn execute_with<S: ShardState>(
    state: &mut S,
    ingest: &Ingest,
    origin_frontiers: &[VersionVector],
) -> Result<IngestOutcome, S::Error> {
    let mut outcome = IngestOutcome {
        applied: 0,
        repeated: 0,
        frontier: state.frontier(ingest.namespace),
        stopped: None,
        reused: None,
    };
    if !may_accept(state, ingest.local, ingest.source) {
        outcome.stopped = Some(StopReason::SourceRejected);
        return Ok(outcome);
    }
    if !is_held(state, ingest.namespace) {
        outcome.stopped = Some(StopReason::NotHeld);
        return Ok(outcome);
    }
    for (index, change) in ingest.changes.iter().enumerate() {
        if outcome.frontier.covers(change.last()) {
            if differs_from_log(state, ingest.namespace, change)? {
                outcome.stopped = Some(StopReason::DotReused(change.first()));
                break;
            }
            outcome.repeated += 1;
            continue;
        }
        // Only a region that has lost its list of branches begins a later one without a predecessor.
        let is_unknown = state.features().has_healing
            && change.branch.follows == 0
            && change.branch.since == change.first_seq;
        let last_branch = state.last_branch(ingest.namespace, change.actor).filter(|_| !is_unknown);
        outcome.stopped = stop_reason(ingest, change, &outcome.frontier, last_branch);
        if outcome.stopped.is_some() {
            break;
        }
        let seen = origin_frontiers.get(index).unwrap_or(&change.depends_on);
        let applied = apply_change(state, ingest, change, seen)?;
        outcome.applied += 1;
        if let Some(reused) = store_result(state, ingest, change, seen, &applied)? {
            outcome.reused.get_or_insert(reused);
        }
        outcome.frontier = state.frontier(ingest.namespace);
    }
    Ok(outcome)
}

/// Whether the log has a different change with the same dots.
fn differs_from_log<S: ShardState>(
    state: &S,
    namespace: NamespaceId,
    change: &Change,
) -> Result<bool, S::Error> {
    let held = state.logged(namespace, change.actor, change.first_seq)?;
    Ok(held.is_some_and(|held| held != change.to_bytes()))
}

/// The reason a change cannot be applied.
fn stop_reason(
    ingest: &Ingest,
    change: &Change,
    frontier: &VersionVector,
    last_branch: Option<Branch>,
) -> Option<StopReason> {
    let is_own = change.actor.region == ingest.local.region;
    if is_own && ingest.local <= change.actor {
        return Some(StopReason::OwnChangeUnknown);
    }
    if change.first_seq != frontier.get(change.actor) + 1 {
        return Some(StopReason::Gap);
    }
    let fork = last_branch.and_then(|last| change.branch.fork_after(last, change.first_seq));
    if let Some(seq) = fork {
        // The actor's earlier changes differ from those that were applied here.
        return Some(StopReason::DotReused(Dot { actor: change.actor, seq }));
    }
    if !frontier.covers_all(&change.depends_on) {
        return Some(StopReason::Dependency);
    }
    (!frontier.has_room_for(change.actor)).then_some(StopReason::TooManyActors)
}

struct Applied {
    /// For each delta, whether it was concurrent with another value.
    conflicts: Vec<bool>,
    /// The change's additions to counters.
    additions: Vec<Addition>,
}

fn apply_change<S: ShardState>(
    state: &mut S,
    Ingest { namespace, rule, time, .. }: &Ingest,
    change: &Change,
    seen: &VersionVector,
) -> Result<Applied, S::Error> {
    fold_in(state, *namespace, change.deltas.iter().map(|delta| &delta.key))?;
    let mut conflicts = Vec::with_capacity(change.deltas.len());
    let mut additions = Vec::new();
    let position = state.position();
    for delta in &change.deltas {
        // The change is from an ancestor. It is logged whole, so that sequence numbers have no gaps.
        if !owns(position, *rule, &delta.key) {
            conflicts.push(false);
            continue;
        }
        let mut record = state.record(*namespace, &delta.key)?.unwrap_or_default();
        typed::collect_addition(&mut additions, &record, delta);
        let dropped = apply(&mut record, delta, seen, *rule);
        conflicts.push(!dropped.is_empty() || record.versions() > 1);
        for dropped in dropped {
            let entry = LedgerEntry::new(delta.key.clone(), dropped, *time);
            state.add_to_ledger(*namespace, entry);
        }
        state.put_record(*namespace, &delta.key, record);
    }
    append(state, *namespace, change);
    Ok(Applied { conflicts, additions })
}

/// If this region and the origin of a change executed the same request concurrently, the additions
/// to counters would count twice. The region with the higher number therefore reverses its own.
fn reverse_duplicates<S: ShardState>(
    state: &mut S,
    &Ingest { namespace, rule, local, time, .. }: &Ingest,
    (change, additions): (&Change, &[Addition]),
    (request, mut own): (RequestKey, RequestResult),
) -> Result<(), S::Error> {
    let (id, scope) = (request.id, Scope { namespace, rule, time });
    if own.trail.is_some() {
        own.note_execution(change.first());
        state.put_request_result(id, &own);
        let shares = additions.iter().map(|it| it.share_of(local)).collect();
        let due = Reverse { requests: vec![id], shares, ..Reverse::default() };
        return duplicates::reverse(state, scope, local, &due);
    }
    let is_winner = local.region < change.actor.region;
    if additions.is_empty() || is_winner || write_obstacle(state, local).is_some() {
        return Ok(());
    }
    let Answer::Written { first: Some(first), results } = own.answer else { return Ok(()) };
    if first.actor != local {
        return Ok(());
    }
    let seqs = results.iter().filter(|it| it.dot.actor == local).map(|it| it.dot.seq);
    let seqs = (first.seq, seqs.max().unwrap_or(first.seq));
    fold_in_values(state, namespace, additions.iter().map(|it| &it.key))?;
    let mut plan = Plan::new(&*state, scope, local, None);
    if rule != Rule::Bounded {
        for addition in additions {
            typed::reversal::reverse_without_trail(&mut plan, addition, seqs)?;
        }
    } else if let Some((own, winner)) = results.first().zip(change.deltas.first()) {
        let amounts = additions.iter().map(|it| (&it.key, it.amount));
        typed::bounded::reverse(&mut plan, amounts, (request, own), winner.sibling.order())?;
    }
    plan.finish().execute(state);
    // The stored result now names the other region's change, so that nothing is reversed twice.
    // Repetitions still return the same results.
    let answer = Answer::Written { first: Some(change.first()), results };
    state.put_request_result(id, &RequestResult { answer, ..own });
    Ok(())
}

/// Stores the result of a change's request, for repetitions in this region. Returns the request's
/// id if this region has stored it for a different write.
fn store_result<S: ShardState>(
    state: &mut S,
    ingest @ &Ingest { namespace, rule, time: now, .. }: &Ingest,
    change: &Change,
    seen: &VersionVector,
    Applied { conflicts, additions }: &Applied,
) -> Result<Option<RequestId>, S::Error> {
    let Some(request) = change.request else { return Ok(None) };
    let mut early = None;
    if let Some(before) = state.request_result(request.id)? {
        if before.fingerprint != request.fingerprint {
            return Ok(Some(request.id));
        }
        match before.answer {
            _ if before.is_early(&state.frontier(namespace)) => early = Some(before),
            // The first result is kept, whichever region executed the request.
            Answer::Written { .. } => {
                reverse_duplicates(state, ingest, (change, additions), (request, before))?;
                return Ok(None);
            }
            // The request failed here, but the success in another region takes precedence.
            Answer::ChecksFailed(_) | Answer::MutationRejected(_) => {}
        }
    }
    // The origin's frontier includes the context of each key.
    let mut context = seen.clone();
    let is_mark = Mark::among(change);
    let deltas = change.deltas.iter().zip(conflicts).filter(|(delta, _)| !is_mark(delta));
    // As at the origin, a write of a document has one result, not one for each field.
    let deltas = deltas.filter(|(delta, _)| rule != Rule::Json || is_root(&delta.key));
    let results = deltas.map(|(delta, &conflict)| {
        let Sibling { dot, time, .. } = delta.sibling;
        context.add(dot);
        WriteResult { dot, time, context: context.clone(), conflict, sum: None }
    });
    let answer = Answer::Written { results: results.collect(), first: Some(change.first()) };
    // Retention starts now, because a change may arrive late, or have been written with a slow
    // clock.
    let (executed_at, fingerprint) = (change.time().max(now), request.fingerprint);
    let trail = state.features().has_request_trails.then(|| Trail {
        spread: Spread::of(&change.commit),
        ..Trail::new(namespace, !additions.is_empty())
    });
    let result = RequestResult { executed_at, fingerprint, answer, trail };
    state.put_request_result(request.id, &result.replacing(early.as_ref()));
    Ok(None)
}
