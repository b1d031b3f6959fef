//! Executes repairs: merges damaged records, and stages and folds in the records of another region
//! ([`crate::staging`]).

use bytes::Bytes;

use super::{
    ShardState,
    integrity::{advance_frontier, forget, integrity_of},
    is_held, may_accept,
    plan::{Scope, put_merged},
    policy::stage_of,
    write_obstacle,
};
use crate::{
    Dot,
    codec::Added,
    command::{
        Advance, AdvanceOutcome, Fold, FoldOutcome, Merge, MergeOutcome, SourceRejected, Stage,
    },
    element,
    id::{Actor, NamespaceId},
    ledger::LedgerEntry,
    policy,
    record::{DroppedSibling, Record, Sibling},
    repair::{self, DotReused, MissingCause, Recall, RecordDiff, Sides},
    split::owns,
    staging::{Basis, Folding, Staging},
    vector::{ACTORS_MAX, VersionVector},
};

pub(super) fn merge<S: ShardState>(
    state: &mut S,
    merge: &Merge,
) -> Result<Result<Option<MergeOutcome>, SourceRejected>, S::Error> {
    if !may_accept(state, merge.local, merge.source) || !is_held(state, merge.namespace) {
        return Ok(Err(SourceRejected));
    }
    let Merge { namespace, rule, .. } = *merge;
    let applied = state.frontier(namespace);
    if folding(state, namespace).is_some() || applied != merge.source_frontier {
        // The records may differ only because of a write since the comparison.
        return Ok(Ok(None));
    }
    // Both frontiers are equal.
    let sides = Sides { receiver: &applied, source: &applied, cause: MissingCause::Damaged };
    merge_each(state, merge, |mine, diff| repair::merge(mine, diff, sides, rule)).map(Some).map(Ok)
}

pub(super) fn regain<S: ShardState>(
    state: &mut S,
    merge: &Merge,
) -> Result<Result<Option<MergeOutcome>, SourceRejected>, S::Error> {
    let Merge { namespace, rule, ref source_frontier, .. } = *merge;
    if !may_accept(state, merge.local, merge.source) || !is_held(state, namespace) {
        return Ok(Err(SourceRejected));
    }
    let (applied, integrity) = (state.frontier(namespace), integrity_of(state, namespace));
    if folding(state, namespace).is_some() || !source_frontier.covers_all(&integrity.forgotten) {
        return Ok(Ok(None));
    }
    let loss_of = |diff: &RecordDiff| integrity.loss.as_ref().filter(|it| it.affects(&diff.key));
    let position = state.position();
    for diff in merge.diffs.iter().filter(|it| owns(position, rule, &it.key)) {
        let mine = state.record(namespace, &diff.key)?.unwrap_or_default();
        let may_be_lost = |dot: Dot| {
            let is_held = mine.siblings().iter().any(|it| it.dot == dot);
            repair::is_lost(&mine, diff, &applied, dot)
                || (!is_held && loss_of(diff).is_some_and(|it| it.frontier.covers(dot)))
        };
        // Only a source that has the writes of this record knows what they have replaced.
        if !diff.is_dead
            && !source_frontier.covers_all(mine.context())
            && diff.siblings.iter().any(|it| may_be_lost(it.dot()))
        {
            return Ok(Ok(None));
        }
        if diff.is_absence() && loss_of(diff).is_some() {
            let is_dropped =
                |it: &&Sibling| it.content.is_present() && source_frontier.covers(it.dot);
            mine.siblings()
                .iter()
                .filter(is_dropped)
                .for_each(|it| state.add_reviewed(namespace, &diff.key, it));
        }
    }
    let regain = |mine: &Record, diff: &RecordDiff| {
        if loss_of(diff).is_none() {
            repair::check_dots(mine, diff)?;
        } else if diff.is_absence() {
            // A store that has lost a deletion shows the deleted value again.
            let sides = Sides {
                receiver: &applied,
                source: source_frontier,
                cause: MissingCause::Superseded,
            };
            return repair::merge(mine, diff, sides, rule);
        }
        Ok(repair::regain(mine, diff, (&applied, source_frontier), rule))
    };
    merge_each(state, merge, regain).map(Some).map(Ok)
}

fn merge_each<S: ShardState>(
    state: &mut S,
    merge: &Merge,
    join: impl Fn(&Record, &RecordDiff) -> Result<(Record, Vec<DroppedSibling>), DotReused>,
) -> Result<MergeOutcome, S::Error> {
    let Merge { namespace, rule, time, .. } = *merge;
    let mut merged = MergeOutcome::default();
    let position = state.position();
    for diff in merge.diffs.iter().filter(|it| owns(position, rule, &it.key)) {
        let mine = state.record(namespace, &diff.key)?.unwrap_or_default();
        match join(&mine, diff) {
            Ok(joined) => {
                merged.changed += u64::from(joined.0 != mine);
                put_merged(state, Scope { namespace, rule, time }, &diff.key, &mine, joined);
            }
            Err(DotReused(dot)) => {
                merged.reused.get_or_insert(dot);
            }
        }
    }
    Ok(merged)
}

pub(super) fn stage<S: ShardState>(
    state: &mut S,
    stage: &Stage,
) -> Result<Result<Option<MergeOutcome>, SourceRejected>, S::Error> {
    let namespace = stage.namespace;
    if !may_accept(state, stage.local, stage.source) || !stage_of(state, namespace).takes_repairs()
    {
        return Ok(Err(SourceRejected));
    }
    match state.staging(namespace) {
        Some(Staging { folding: Some(_), .. }) => return Ok(Ok(None)),
        Some(Staging { source, .. }) if source == stage.source => {}
        held => {
            if held.is_some() {
                state.set_staging(namespace, None);
            }
            let staging = Staging { source: stage.source, folding: None };
            state.set_staging(namespace, Some(staging));
        }
    }
    for key in &stage.outdated_keys {
        state.unstage(namespace, key);
    }
    let (mut merged, applied) = (MergeOutcome::default(), state.frontier(namespace));
    for diff in &stage.diffs {
        let mine = state.record(namespace, &diff.key)?.unwrap_or_default();
        if let Err(DotReused(dot)) = repair::check_dots(&mine, diff) {
            merged.reused.get_or_insert(dot);
            continue;
        }
        if diff.is_part(&applied)
            && let Some(earlier) = state.staged(namespace, &diff.key)?
        {
            state.stage(namespace, &diff.clone().with_values_of(&earlier));
            continue;
        }
        // A staged deletion has more information than the absence of a value.
        let is_redundant = diff.is_absence()
            && state.staged(namespace, &diff.key)?.is_some_and(|held| held.is_dead);
        if !is_redundant {
            state.stage(namespace, diff);
            merged.changed += 1;
        }
    }
    for entry in &stage.ledger {
        // Copying an entry does not extend its retention, even if the other region's clock is
        // ahead.
        let recorded_at = entry.recorded_at.min(stage.time);
        state.add_to_ledger(namespace, LedgerEntry { recorded_at, ..entry.clone() });
    }
    Ok(Ok(Some(merged)))
}

pub(super) fn advance<S: ShardState>(
    state: &mut S,
    advance: &Advance,
) -> Result<Result<AdvanceOutcome, SourceRejected>, S::Error> {
    let namespace = advance.namespace;
    let stage = stage_of(state, namespace);
    if !may_accept(state, advance.local, advance.source) || !stage.takes_repairs() {
        return Ok(Err(SourceRejected));
    }
    let applied = state.frontier(namespace);
    // A region that has erased the namespace gets its own writes back.
    let lacks_own = applied.get(advance.local) < advance.source_frontier.get(advance.local);
    if lacks_own && stage != policy::Stage::Seeding {
        return Ok(Ok(AdvanceOutcome::OwnChangeUnknown));
    }
    let others = |vector: &VersionVector| -> VersionVector {
        vector.iter().filter(|(actor, _)| *actor != advance.local).collect()
    };
    let is_staged = |held: Staging| held.source == advance.source && held.folding.is_none();
    if !state.staging(namespace).is_some_and(is_staged)
        || others(&applied) != others(&advance.since)
    {
        return Ok(Ok(AdvanceOutcome::Moved));
    }
    let is_new = |&(actor, seq): &(Actor, u64)| applied.get(actor) < seq;
    let skipped: VersionVector = advance.source_frontier.iter().filter(is_new).collect();
    let mut frontier = applied.clone();
    frontier.join(&advance.source_frontier);
    if frontier.iter().len() > ACTORS_MAX {
        return Ok(Ok(AdvanceOutcome::TooManyActors));
    }
    let recall = advance.forgotten.0.as_ref().map(|forgotten| Recall {
        by_receiver: advance.source_frontier.covers_all(&integrity_of(state, namespace).forgotten),
        by_source: applied.covers_all(forgotten),
        is_active: write_obstacle(state, advance.local).is_none() && is_held(state, namespace),
    });
    // The log never had these changes, so a region that needs them from here must also repair.
    state.trim_changes(namespace, &skipped);
    advance_frontier(state, namespace, frontier.clone());
    forget(state, namespace, &skipped);
    let mut branches = state.branches(namespace);
    skipped.iter().for_each(|(actor, _)| branches.replace(actor, &advance.branches));
    state.set_branches(namespace, branches);
    let source_frontier = advance.source_frontier.clone();
    let basis = Basis { recall: Added(recall), rule: advance.rule, applied, source_frontier };
    let folding = Folding { basis, recorded_at: advance.time, next: Bytes::new() };
    let staging = Staging { source: advance.source, folding: Some(folding) };
    let is_empty = state.staged_keys(namespace, b"", None, 1)?.is_empty();
    state.set_staging(namespace, (!is_empty).then_some(staging));
    Ok(Ok(AdvanceOutcome::Done(frontier)))
}

pub(super) fn fold<S: ShardState>(state: &mut S, fold: &Fold) -> Result<FoldOutcome, S::Error> {
    let namespace = fold.namespace;
    let Some(Staging { source, folding: Some(mut folding) }) = state.staging(namespace) else {
        return Ok(FoldOutcome { keys: 0, is_done: true });
    };
    let (keys_max, bytes_max) = (fold.keys.max(1) as usize, fold.bytes.max(1) as usize);
    // One more than the limit is the key with which the next command begins.
    let staged = state.staged_keys(namespace, &folding.next, None, keys_max + 1)?;
    let (mut bytes, mut folded) = (0, 0);
    while folded < keys_max.min(staged.len()) && bytes < bytes_max {
        bytes += fold_key(state, namespace, &folding, &staged[folded])?;
        folded += 1;
    }
    let staging = staged.get(folded).map(|next| {
        folding.next = next.clone();
        Staging { source, folding: Some(folding) }
    });
    let is_done = staging.is_none();
    state.set_staging(namespace, staging);
    Ok(FoldOutcome { keys: folded as u64, is_done })
}

/// The repair that is being folded in, if any.
fn folding<S: ShardState>(state: &S, namespace: NamespaceId) -> Option<Folding> {
    state.staging(namespace)?.folding
}

/// Merges the staged record of a key into the present one. Returns the approximate size of the
/// former.
fn fold_key<S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    Folding { basis, recorded_at, .. }: &Folding,
    key: &Bytes,
) -> Result<usize, S::Error> {
    let Some(diff) = state.staged(namespace, key)? else { return Ok(0) };
    let mine = state.record(namespace, key)?.unwrap_or_default();
    let scope = Scope { namespace, rule: basis.rule, time: *recorded_at };
    if owns(state.position(), basis.rule, key) {
        basis.unexplained(&mine, &diff).for_each(|it| state.add_reviewed(namespace, key, it));
        put_merged(state, scope, key, &mine, basis.fold(&mine, &diff));
    }
    state.unstage(namespace, key);
    Ok(diff.bytes())
}

/// Folds in the staged records of these keys, so that their present records are those that readers
/// see.
pub(super) fn fold_in<'a, S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), S::Error> {
    let Some(folding) = folding(state, namespace) else { return Ok(()) };
    for key in keys {
        fold_key(state, namespace, &folding, key)?;
    }
    Ok(())
}

/// Folds in the staged records of all elements of these typed values.
pub(super) fn fold_in_values<'a, S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    values: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), S::Error> {
    let Some(folding) = folding(state, namespace) else { return Ok(()) };
    for value in values {
        let prefix = element::prefix(value, &[]);
        let end = element::prefix_end(&prefix);
        for key in state.staged_keys(namespace, &prefix, end.as_deref(), usize::MAX)? {
            fold_key(state, namespace, &folding, &key)?;
        }
    }
    Ok(())
}

/// Folds in the staged records with these keys.
pub(super) fn fold_in_range<S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    keys: std::ops::Range<Vec<u8>>,
) -> Result<(), S::Error> {
    if keys.is_empty() || folding(state, namespace).is_none() {
        return Ok(());
    }
    let staged = state.staged_keys(namespace, &keys.start, Some(&keys.end), usize::MAX)?;
    fold_in(state, namespace, &staged)
}
