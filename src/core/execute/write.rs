//! Executes client writes: detects repetitions, evaluates the checks, and applies all operations or
//! none.
//!
//! The functions that `commit` shares are always inlined, so that a write in one shard does not pay for their calls.

use bytes::Bytes;

use super::{
    ShardState, document,
    duplicates::result_of,
    intent, migrate,
    plan::{Plan, PlannedChange, Replacement},
    repair::{fold_in, fold_in_range, fold_in_values},
    seen,
    typed::{self, ELEMENT_BYTES_MAX},
    write_obstacle,
};
use crate::{
    command::{
        Answer, Condition, Extent, FailedCheck, Operation, Rejection, RequestResult, Write,
        WriteOutcome, WriteResult,
        typed::{Mutation, MutationError, RejectedMutation},
    },
    document::node_key,
    element,
    hlc::HybridTime,
    id::Dot,
    key::BATCH_OPERATIONS_MAX,
    ledger::Cause,
    level,
    record::{Content, Eviction, Record, Rule, Sibling},
    request::RequestKey,
    vector::VersionVector,
};

/// Maximum number of siblings after a local write, including its own. The write names the oldest
/// ones that it evicts, so that every region drops the same ones.
pub const SIBLINGS_MAX: usize = 16;
/// Maximum size of these siblings, unless the new one alone is larger: three values of 1 MiB, with what is
/// stored beside them. Below release level 3, a repair needs a record to fit into one log entry, even
/// after five regions have written up to this limit concurrently.
pub const SIBLINGS_BYTES_MAX: usize = (3 << 20) + 1024;

pub(super) fn execute<S: ShardState>(
    state: &mut S,
    write: &Write,
) -> Result<Result<WriteOutcome, Rejection>, S::Error> {
    let request = write.request_key();
    let early = match admit(state, write, request)? {
        Ok(Admission::New(early)) => early,
        Ok(Admission::Repeated(answer)) => return repeated_outcome(state, write, answer).map(Ok),
        Err(rejection) => return Ok(Err(rejection)),
    };
    let failed = failed_checks(state, write, write.time)?;
    let (first, mut outcome) = if failed.is_empty() {
        match write_all(state, write, request)? {
            Ok(executed) => executed,
            Err(rejection) => return Ok(Err(rejection)),
        }
    } else {
        (None, WriteOutcome::ChecksFailed(failed))
    };
    if let Some(RequestKey { id, fingerprint }) = request.filter(|_| !document::is_stale(&outcome))
    {
        // Also if it was rejected: a duplicate that is still in flight must not succeed.
        let answer = take_answer(&mut outcome, first);
        let result = result_of(state, write, fingerprint, answer, early.as_deref());
        // The success in another region takes precedence.
        if early.is_none() || first.is_some() {
            state.put_request_result(id, &result);
        }
        if let Answer::Written { results, .. } = result.answer {
            outcome = WriteOutcome::Written(results);
        }
    }
    Ok(Ok(outcome))
}

/// A write that may have an outcome.
pub(super) enum Admission {
    /// With the result that a repair has brought before its write, if any.
    New(Option<Box<RequestResult>>),
    Repeated(Answer),
}

/// Everything that precedes the checks of a write.
#[inline(always)]
pub(super) fn admit<S: ShardState>(
    state: &mut S,
    write: &Write,
    request: Option<RequestKey>,
) -> Result<Result<Admission, Rejection>, S::Error> {
    if let Some(member) = write_obstacle(state, write.actor) {
        return Ok(Err(Rejection::NotActive(member)));
    }
    let policy = state.policy(write.namespace);
    if let Some(Err(refusal)) = policy.as_ref().map(|it| it.check_read()) {
        return Ok(Err(Rejection::Refused(refusal)));
    }
    fold_in_keys(state, write)?;
    let has_foreign_key =
        || state.position().is_some_and(|it| !write.keys().all(|key| it.contains(key)));
    let mut early = None;
    if let Some(request) = request
        && let Some(before) = state.request_result(request.id)?
    {
        if before.fingerprint != request.fingerprint {
            return Ok(Err(Rejection::RequestReused));
        }
        // The result of a part says nothing about the keys of other shards.
        let is_partial = before.spread().is_some() && has_foreign_key();
        if !is_partial && !before.is_early(&state.frontier(write.namespace)) {
            return Ok(Ok(Admission::Repeated(before.answer)));
        }
        early = Some(Box::new(before));
    }
    // After the stored result: a refusal says that the request had no effect.
    if has_foreign_key() {
        return Ok(Err(Rejection::ForeignKey));
    }
    if let Some(Err(refusal)) = policy.map(|it| it.check_commit(write)) {
        return Ok(Err(Rejection::Refused(refusal)));
    }
    if super::integrity::needs_lost_record(state, write) {
        return Ok(Err(Rejection::RecordsLost));
    }
    let frontier = state.frontier(write.namespace);
    let needed = context_ahead(write, &frontier);
    let is_covered = needed.is_empty()
        || (state.is_format_5() && migrate::records_cover_contexts(state, write, &frontier)?);
    if !is_covered {
        return Ok(Err(Rejection::ContextAhead { needed, frontier }));
    }
    Ok(Ok(Admission::New(early)))
}

/// Folds in the staged records for the keys of a write.
fn fold_in_keys<S: ShardState>(state: &mut S, write: &Write) -> Result<(), S::Error> {
    for range in write.ranges() {
        fold_in_range(state, write.namespace, range.records(write.rule))?;
    }
    let operations = write.operations.iter().map(|it| &it.key);
    let keys = operations.chain(write.checks.iter().map(|it| &it.key));
    if write.rule.is_typed() {
        let values = keys.chain(write.mutations.iter().map(|it| &it.key));
        return fold_in_values(state, write.namespace, values);
    }
    fold_in(state, write.namespace, keys)
}

/// The outcome of a repeated request.
fn repeated_outcome<S: ShardState>(
    state: &S,
    write: &Write,
    answer: Answer,
) -> Result<WriteOutcome, S::Error> {
    let checks = match answer {
        Answer::Written { results, .. } => return Ok(WriteOutcome::Written(results)),
        Answer::MutationRejected(rejected) => {
            return Ok(WriteOutcome::MutationRejected(rejected));
        }
        Answer::ChecksFailed(checks) => checks,
    };
    let mut failed = Vec::with_capacity(checks.len());
    for index in checks {
        // The same fingerprint means the same checks.
        let Some(check) = write.checks.get(index) else { continue };
        let actual = state.record(write.namespace, &check.key)?;
        failed.push(FailedCheck { check: index, actual });
    }
    Ok(WriteOutcome::ChecksFailed(failed))
}

/// The answer to store for an outcome. Takes the results of its writes.
fn take_answer(outcome: &mut WriteOutcome, first: Option<Dot>) -> Answer {
    match outcome {
        WriteOutcome::Written(results) => {
            Answer::Written { first, results: std::mem::take(results) }
        }
        WriteOutcome::ChecksFailed(failed) => {
            Answer::ChecksFailed(failed.iter().map(|failed| failed.check).collect())
        }
        WriteOutcome::MutationRejected(rejected) => Answer::MutationRejected(*rejected),
    }
}

/// The contexts of a write's operations and checks, with their keys.
pub(super) fn key_contexts(write: &Write) -> impl Iterator<Item = (&Bytes, &VersionVector)> {
    let of_operations =
        write.operations.iter().filter_map(|it| Some((&it.key, it.context.as_ref()?)));
    let of_checks = write.checks.iter().filter_map(|it| Some((&it.key, it.condition.context()?)));
    of_operations.chain(of_checks)
}

/// The contexts of a write that have seen events which this region has not applied.
fn context_ahead(write: &Write, frontier: &VersionVector) -> VersionVector {
    let of_keys = key_contexts(write).map(|(_, context)| context);
    let of_mutations = write.mutations.iter().filter_map(|it| it.context.as_ref());
    let mut needed = VersionVector::new();
    for context in of_keys.chain(of_mutations) {
        if !frontier.covers_all(context) {
            needed.join(context);
        }
    }
    needed
}

#[inline(always)]
pub(super) fn failed_checks<S: ShardState>(
    state: &S,
    write: &Write,
    now: HybridTime,
) -> Result<Vec<FailedCheck>, S::Error> {
    let mut failed = Vec::new();
    for (index, check) in write.checks.iter().enumerate() {
        let (holds, actual) = if let Some(limit) = check.condition.range() {
            let first = |from: &[u8], to: &[u8]| {
                state.elements(write.namespace, from, Some(to), 1).map(|mut found| found.pop())
            };
            (limit.holds(write.rule, now, first)?, None)
        } else if write.rule == Rule::Json {
            (document::holds(state, write.namespace, check, now)?, None)
        } else if let Condition::FieldCurrent(_, path) = &check.condition {
            let field = state.record(write.namespace, &node_key(&check.key, path))?;
            (check.condition.holds(field.as_ref(), now), None)
        } else if write.rule.is_typed() {
            let prefix = element::prefix(&check.key, &[]);
            let end = element::prefix_end(&prefix);
            let first = typed::visible_elements(prefix, 1, now, |from, limit| {
                state.elements(write.namespace, from, end.as_deref(), limit)
            })?;
            (check.condition.holds_for_typed(!first.is_empty()), None)
        } else {
            let actual = state.record(write.namespace, &check.key)?;
            (check.condition.holds(actual.as_ref(), now), actual)
        };
        if !holds {
            failed.push(FailedCheck { check: index, actual });
            if failed.len() == BATCH_OPERATIONS_MAX {
                break;
            }
        }
    }
    Ok(failed)
}

/// The dot of the first write, and the outcome.
type Executed = (Option<Dot>, WriteOutcome);

/// Executes all operations and mutations, or none of them.
fn write_all<S: ShardState>(
    state: &mut S,
    write: &Write,
    request: Option<RequestKey>,
) -> Result<Result<Executed, Rejection>, S::Error> {
    let mut plan = Plan::of_write(&*state, write, request);
    if let Some(results) = typed::bounded::earlier_results(&plan, &write.mutations)? {
        return Ok(Ok((None, WriteOutcome::Written(results))));
    }
    let mut results = match plan_all(&*state, write, &mut plan)? {
        Ok(results) => results,
        Err(rejected) => {
            let part = plan.first_part.take();
            drop(plan);
            if rejected.error == MutationError::TooManyElements
                && typed::large::delete_part(state, write, part)?
            {
                return Ok(Err(Rejection::Unfinished));
            }
            return Ok(Ok((None, WriteOutcome::MutationRejected(rejected))));
        }
    };
    if let Some(shortfall) = plan.take_shortfall() {
        return Ok(Err(Rejection::LacksRights(shortfall)));
    }
    let planned = plan.finish();
    let first = execute_plan(state, write, planned, &mut results);
    Ok(Ok((first, WriteOutcome::Written(results))))
}

/// Plans all operations and mutations, and returns their results.
#[inline(always)]
pub(super) fn plan_all<S: ShardState>(
    state: &S,
    write: &Write,
    plan: &mut Plan<'_, S>,
) -> Result<Result<Vec<WriteResult>, RejectedMutation>, S::Error> {
    let rejected = |mutation, error| Ok(Err(RejectedMutation { mutation, error }));
    let mut results = Vec::with_capacity(write.operations.len() + write.mutations.len());
    plan.begin_intents();
    for operation @ Operation { key, content, context } in &write.operations {
        let is_blind = write.rule == Rule::Lww && context.is_none() && content.is_present();
        let record = if is_blind { plan.record_to_overwrite(key)? } else { plan.record(key)? };
        let earlier = plan.len();
        let intent = intent::of_operation(write, operation, &record);
        if *content == Content::Tombstone && seen::is_limited(write, key) {
            results.push(seen::delete(plan, record, key, context.as_ref()));
            plan.note_intent(earlier, |_| intent);
            continue;
        }
        let supersedes = record.superseded_by(context.as_ref());
        let excess = if state.is_format_5() {
            migrate::excess_siblings(&record, &supersedes, content)
        } else {
            excess_siblings(write, &record, &supersedes, content)
        };
        let evicted = if is_blind_put(write, key, content, context.as_ref())
            && level::BLIND_PUTS <= state.level()
            && record.live_at(write.time).nth(1).is_some()
        {
            let unseen = record.live_at(write.time).map(|(held, _)| held.dot);
            Eviction::new(unseen.collect(), Cause::Blind)
        } else {
            Eviction::new(excess, Cause::Bound)
        };
        let replacement = Replacement { supersedes, evicted };
        results.push(plan.write(record, key.clone(), content.clone(), replacement));
        plan.note_intent(earlier, |_| intent);
    }
    let mut bytes_max = plan.bytes()
        + write.mutations.iter().map(Mutation::bytes).sum::<usize>()
        + ELEMENT_BYTES_MAX;
    if let (Rule::Json, Extent::Large(bytes) | Extent::Oversized(bytes)) =
        (write.rule, write.extent)
    {
        bytes_max = bytes_max.max(bytes);
    }
    for (index, mutation) in write.mutations.iter().enumerate() {
        let earlier = plan.len();
        match typed::mutate(plan, mutation, write.mutations[..index].last())? {
            Ok(written) => results.push(written),
            Err(error) => return rejected(index, error),
        }
        plan.note_intent(earlier, |deltas| intent::of_mutation(write, mutation, deltas));
        let elements = plan.len() - write.operations.len();
        if elements > write.extent.elements_max() || plan.bytes() > bytes_max {
            return rejected(index, MutationError::TooManyElements);
        }
    }
    Ok(Ok(results))
}

/// Executes the plan of a write, completes its results, and returns its first dot.
#[inline(always)]
pub(super) fn execute_plan<S: ShardState>(
    state: &mut S,
    write: &Write,
    planned: PlannedChange,
    results: &mut [WriteResult],
) -> Option<Dot> {
    let first = planned.first_dot();
    planned.execute(state);
    // The context of an element is everything that this region has applied.
    for result in results.iter_mut().skip(write.operations.len()) {
        result.context = state.frontier(write.namespace);
    }
    first
}

/// Whether this is a put under `siblings` that shows no read of the key, by its own context or that of a check.
fn is_blind_put(
    write: &Write,
    key: &Bytes,
    content: &Content,
    context: Option<&VersionVector>,
) -> bool {
    write.rule == Rule::Siblings
        && content.is_present()
        && context.is_none()
        && !write
            .checks
            .iter()
            .any(|check| check.key == *key && check.condition.context().is_some())
}

/// The oldest of the siblings that a write of `content` keeps, as many as exceed the limits. A deletion
/// adds nothing, so it drops only what its client has seen.
fn excess_siblings(
    write: &Write,
    record: &Record,
    supersedes: &[Dot],
    content: &Content,
) -> Vec<Dot> {
    if write.rule != Rule::Siblings || *content == Content::Tombstone {
        return Vec::new();
    }
    let mut kept: Vec<&Sibling> =
        record.siblings().iter().filter(|held| !supersedes.contains(&held.dot)).collect();
    kept.sort_by_key(|held| held.order());
    let (count_max, bytes_max) = match write.extent {
        Extent::Normal | Extent::Large(_) => (SIBLINGS_MAX, SIBLINGS_BYTES_MAX),
        Extent::Oversized(bytes) => (Extent::SIBLINGS_MAX, bytes.max(SIBLINGS_BYTES_MAX)),
    };
    let mut bytes = content.bytes();
    let has_room = |held: &&&Sibling| {
        bytes += held.content.bytes();
        bytes <= bytes_max
    };
    let newest = kept.iter().rev().take(count_max - 1).take_while(has_room).count();
    kept[..kept.len() - newest].iter().map(|held| held.dot).collect()
}
