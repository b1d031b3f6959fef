//! Executes the steps of commits over several shards ([`crate::commit`]).
//!
//! A part never reaches `typed::large::delete_part`, which writes although its plan has failed.

use super::{
    ShardState, document,
    duplicates::result_of,
    plan::{Plan, PlannedChange},
    write::{Admission, admit, execute_plan, failed_checks, plan_all},
};
use crate::{
    command::{
        Answer, Outcome, Rejection, RequestResult, Spread, WriteOutcome, WriteResult,
        typed::RejectedMutation,
    },
    commit::{Attempt, Marks, Part, Prepared, Step, StepOutcome, Verdict, Vote},
    hlc::HybridTime,
    id::RequestId,
    members::MemberState,
    record::Rule,
    request::RequestKey,
};

pub(super) fn execute<S: ShardState>(state: &mut S, step: &Step) -> Result<Outcome, S::Error> {
    if !state.features().has_commits {
        return Ok(Outcome::Locked);
    }
    let (mut verdict, mut vote) = (None, None);
    match step {
        Step::Prepare { attempt, part, decider } => {
            vote = Some(prepare(state, *attempt, part, *decider)?)
        }
        Step::Decide { attempt, part, verdict: proposed, failure } => {
            verdict = verdict_of(state, *attempt)?;
            if verdict.is_none() {
                vote = Some(decide(state, part, proposed, failure.as_ref())?);
                verdict = vote.as_ref().and_then(|vote| record(state, *attempt, proposed, vote));
            }
        }
        // It would reuse the dots of lost writes.
        Step::Finish { attempt, .. } if has_regressed(state, *attempt) => {
            return Ok(Outcome::Locked);
        }
        Step::Finish { attempt, verdict, time } => vote = finish(state, *attempt, verdict, *time)?,
        &Step::Resolve(attempt) => {
            let known = verdict_of(state, attempt)?;
            if known.is_none() {
                state.set_verdict(attempt, Some(Verdict::Aborted));
            }
            verdict = known.or(Some(Verdict::Aborted));
        }
        Step::Forget(attempts) => {
            attempts.iter().for_each(|&it| state.set_verdict(it, None));
            let floor = attempts.iter().fold(state.marks().floor, |floor, it| floor.max(it.time));
            state.set_marks(Marks { floor, ..state.marks() });
        }
        &Step::Confirm(request) => confirm(state, request)?,
    }
    Ok(Outcome::Step(Box::new(StepOutcome { verdict, vote })))
}

fn has_regressed<S: ShardState>(state: &S, attempt: Attempt) -> bool {
    let region = state.parts().get(attempt).map(|it| it.part.write.actor.region);
    region.is_some_and(|it| state.member(it).state == MemberState::Regressed)
}

fn verdict_of<S: ShardState>(state: &S, attempt: Attempt) -> Result<Option<Verdict>, S::Error> {
    let is_forgotten = attempt.time <= state.marks().floor;
    Ok(state.verdict(attempt)?.or(is_forgotten.then_some(Verdict::Aborted)))
}

/// Returns the new value of [`Marks::steps`].
fn count_step(state: &mut impl ShardState) -> u64 {
    let mut marks = state.marks();
    marks.steps += 1;
    state.set_marks(marks);
    marks.steps
}

fn prepare<S: ShardState>(
    state: &mut S,
    attempt: Attempt,
    part: &Part,
    decider: u64,
) -> Result<Vote, S::Error> {
    if let Some(prepared) = state.parts().get(attempt) {
        return Ok(Vote::Prepared(prepared.number));
    }
    if let Err(vote) = evaluate(state, part)? {
        return Ok(vote);
    }
    let number = count_step(state);
    state.put_part(attempt, Prepared { part: part.clone(), decider, number });
    Ok(Vote::Prepared(number))
}

fn decide<S: ShardState>(
    state: &mut S,
    part: &Part,
    proposed: &Verdict,
    failure: Option<&Answer>,
) -> Result<Vote, S::Error> {
    let answer = match (evaluate(state, part)?, failure) {
        // Another part was refused, and may have a result that its shard has not looked up.
        (Ok(_) | Err(Vote::Locked | Vote::Failed(_)), None) if *proposed == Verdict::Aborted => {
            return Ok(Vote::Abstained);
        }
        (Ok(planned), None) => return write(state, part, planned, part.write.time),
        (Ok(_) | Err(Vote::Locked), Some(failure)) => failure.clone(),
        (Err(Vote::Failed(own)), failure) => own.with_failure(failure.cloned()),
        (Err(vote), _) => return Ok(vote),
    };
    // The first failure stays, and so does an early result of another region.
    match state.request_result(part.request.id)? {
        Some(RequestResult { answer: Answer::Written { .. }, .. }) => {}
        Some(earlier) => return Ok(Vote::Failed(earlier.answer)),
        None if matches!(answer, Answer::MutationRejected(it) if document::is_stale(&WriteOutcome::MutationRejected(it))) =>
            {}
        None => store_result(state, part, answer.clone(), part.write.time)?,
    }
    Ok(Vote::Failed(answer))
}

/// Stores the verdict that follows from the decider's vote. A refusal is stored, too, or a repeated `Decide` could commit.
fn record(
    state: &mut impl ShardState,
    attempt: Attempt,
    proposed: &Verdict,
    vote: &Vote,
) -> Option<Verdict> {
    let verdict = match vote {
        Vote::Locked => return None,
        Vote::Done(_) => proposed.clone(),
        Vote::Prepared(_)
        | Vote::Failed(_)
        | Vote::Refused(_)
        | Vote::Declined
        | Vote::Abstained => Verdict::Aborted,
    };
    if verdict != Verdict::Aborted {
        count_step(state);
    }
    state.set_verdict(attempt, Some(verdict.clone()));
    Some(verdict)
}

fn finish<S: ShardState>(
    state: &mut S,
    attempt: Attempt,
    verdict: &Verdict,
    time: HybridTime,
) -> Result<Option<Vote>, S::Error> {
    let Some(Prepared { mut part, number, .. }) = state.remove_part(attempt) else {
        return Ok(None);
    };
    let is_named = matches!(verdict, Verdict::Committed(prepared) if prepared.get(&part.hash) == Some(&number));
    // A part that was inherited from the parent also has the keys of the other child.
    if let Some(position) = state.position() {
        part.write.operations.retain(|operation| position.contains(&operation.key));
        part.write.mutations.retain(|mutation| position.contains(&mutation.key));
    }
    if !is_named || part.write.written_keys().next().is_none() {
        return Ok(None);
    }
    // A recovery may have begun a new incarnation.
    part.write.actor.incarnation = state.member(part.write.actor.region).incarnation;
    Ok(Some(match plan(state, &part, false)? {
        Ok(planned) => write(state, &part, planned, time.max(part.write.time))?,
        // Only if the replica has lost a record since the `Prepare`.
        Err(vote) => vote,
    }))
}

fn confirm<S: ShardState>(state: &mut S, request: RequestId) -> Result<(), S::Error> {
    if let Some(mut result) = state.request_result(request)?
        && let Some(spread) = result.trail.as_mut().and_then(|it| it.spread.0.as_mut())
    {
        spread.is_confirmed = true;
        state.put_request_result(request, &result);
    }
    Ok(())
}

type Planned = (PlannedChange, Vec<WriteResult>);

/// The plan of a part, or the reason why it is not executed now.
fn evaluate<S: ShardState>(state: &mut S, part: &Part) -> Result<Result<Planned, Vote>, S::Error> {
    let write = &part.write;
    // Before the stored result, which may be that of only the keys that are left here. The plan of a bounded counter
    // depends on more than its key, so its `Finish` could fail.
    if write.rule == Rule::Bounded
        || state.position().is_some_and(|it| !write.keys().all(|key| it.contains(key)))
    {
        return Ok(Err(Vote::Refused(Rejection::ForeignKey)));
    }
    match admit(state, write, Some(part.request))? {
        Ok(Admission::New(_)) => {}
        Ok(Admission::Repeated(Answer::Written { results, .. })) => {
            return Ok(Err(Vote::Done(results)));
        }
        Ok(Admission::Repeated(failure)) => return Ok(Err(Vote::Failed(failure))),
        Err(rejection) => return Ok(Err(Vote::Refused(rejection))),
    }
    if state.parts().holder_of_any(write).is_some() {
        return Ok(Err(Vote::Locked));
    }
    let failed = failed_checks(state, write, part.checked_at)?;
    if !failed.is_empty() {
        let positions = failed.iter().filter_map(|it| part.checks.get(it.check).copied());
        return Ok(Err(Vote::Failed(Answer::ChecksFailed(positions.collect()))));
    }
    plan(state, part, true)
}

/// Unless `searches_log`, the plan depends only on the part's keys and time.
fn plan<S: ShardState>(
    state: &S,
    part: &Part,
    searches_log: bool,
) -> Result<Result<Planned, Vote>, S::Error> {
    let write = &part.write;
    let mut plan = Plan::of_write(state, write, Some(part.request));
    plan.searches_log = searches_log;
    Ok(match plan_all(state, write, &mut plan)? {
        Ok(results) => Ok((plan.finish().in_commit(&part.written), results)),
        Err(RejectedMutation { mutation, error }) => {
            let mutation = part.mutations.get(mutation).copied().unwrap_or(mutation);
            Err(Vote::Failed(Answer::MutationRejected(RejectedMutation { mutation, error })))
        }
    })
}

/// Executes a plan, and keeps its result from `time` on.
fn write<S: ShardState>(
    state: &mut S,
    part: &Part,
    (planned, mut results): Planned,
    time: HybridTime,
) -> Result<Vote, S::Error> {
    let first = execute_plan(state, &part.write, planned, &mut results);
    store_result(state, part, Answer::Written { first, results: results.clone() }, time)?;
    Ok(Vote::Done(results))
}

fn store_result<S: ShardState>(
    state: &mut S,
    part: &Part,
    answer: Answer,
    executed_at: HybridTime,
) -> Result<(), S::Error> {
    let RequestKey { id, fingerprint } = part.request;
    let earlier = state.request_result(id)?;
    let mut result = result_of(state, &part.write, fingerprint, answer, earlier.as_ref());
    result.executed_at = executed_at;
    if let (Some(trail), Answer::Written { .. }) = (&mut result.trail, &result.answer) {
        trail.spread = Spread::of(&part.written);
    }
    state.put_request_result(id, &result);
    Ok(())
}
