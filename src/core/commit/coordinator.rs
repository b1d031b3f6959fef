//! Sends the steps of commits: for a client's request, and for the leaders that clean up after a lost coordinator.
//!
//! Every step may be lost, delayed or repeated, and each function may stop at any point.
//!
//! Invariants:
//! * Once a `Decide` was sent, only the verdict tells the outcome.
//! * A reply that says "no effect" follows a vote of every part. None has returned a result, and no verdict has committed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Attempt, Part, Prepared, Step, StepOutcome, Verdict, Vote};
use crate::{
    command::{Answer, Rejection, Write, WriteResult},
    id::RequestId,
    split::ShardMap,
};

/// A step for the shard that has a hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub hash: u64,
    pub step: Step,
    /// Whether the leader waits for locks before it proposes the step.
    pub waits: bool,
}

/// The leaders of a region's shards.
pub trait Shards {
    /// Sends all calls at once. `None` for each whose outcome is unknown, or whose shard is sealed.
    fn send(&self, calls: Vec<Call>) -> impl Future<Output = Vec<Option<StepOutcome>>>;
}

/// The answer to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// With the results of all written parts, by their hashes.
    Committed(BTreeMap<u64, Vec<WriteResult>>),
    Failed(Answer),
    /// The sender knows the reason from the votes of the last attempt.
    Refused,
    /// Also if the region has some parts of the request, and cannot execute the others.
    Unknown,
}

/// Executes a write whose keys are in several shards. `begin` starts an attempt. It waits for what the shards
/// lacked in the previous one, and returns `None` when the time is up. Not for bounded counters.
pub async fn coordinate<F>(
    shards: &impl Shards,
    write: &Write,
    id: RequestId,
    mut begin: impl FnMut() -> F,
) -> Reply
where
    F: Future<Output = Option<(Attempt, ShardMap)>>,
{
    let (mut executed, mut in_order, mut has_effect) = (Executed::default(), false, false);
    while let Some((attempt, map)) = begin().await {
        let mut parts = Part::divide(write, id, attempt.time, &map);
        let Some(decider) = parts.pop() else { break };
        let votes = prepare(shards, attempt, (&parts, decider.hash), in_order).await;
        parts.iter().zip(&votes).for_each(|(part, vote)| executed.note(part, vote.as_ref()));
        in_order = votes.contains(&Some(Vote::Locked));

        let (mut verdict, mut own_vote) = (Verdict::Aborted, None);
        if votes.iter().all(|it| it.as_ref().is_some_and(is_final)) {
            let Some(decided) = decide(shards, attempt, &decider, (&parts, &votes)).await else {
                break;
            };
            (verdict, own_vote) = decided;
            executed.note(&decider, own_vote.as_ref());
        }
        let may_be_prepared =
            |(_, vote): &(&Part, &Option<Vote>)| matches!(vote, None | Some(Vote::Prepared(_)));
        let open =
            Vec::from_iter(parts.iter().zip(&votes).filter(may_be_prepared).map(|(part, _)| part));
        let finished =
            shards.send(open.iter().map(|it| finish(it.hash, attempt, &verdict)).collect()).await;
        for (part, outcome) in open.iter().zip(&finished) {
            executed.note(part, outcome.as_ref().and_then(|it| it.vote.as_ref()));
        }

        // If another sender has finished a part, the next attempt gets its results.
        if executed.has_all_of(write) {
            return Reply::Committed(executed.results);
        }
        has_effect |= verdict != Verdict::Aborted || !executed.results.is_empty();
        match own_vote.filter(|it| is_final(it) && !has_effect) {
            Some(Vote::Failed(answer)) => return Reply::Failed(answer),
            Some(own) if votes.iter().flatten().chain([&own]).any(refuses) => {
                return Reply::Refused;
            }
            Some(_) | None => {}
        }
    }
    Reply::Unknown
}

/// Finishes a part whose coordinator may be lost, in the shard with `hash`. That is not the part's own hash if the shard
/// has inherited the part.
pub async fn resolve(shards: &impl Shards, hash: u64, attempt: Attempt, prepared: &Prepared) {
    if let Some(verdict) = ask_verdict(shards, attempt, prepared.decider).await {
        shards.send(vec![finish(hash, attempt, &verdict)]).await;
    }
}

/// The parts of a request that are known to have taken effect in the region.
#[derive(Default)]
struct Executed {
    keys: BTreeSet<Bytes>,
    results: BTreeMap<u64, Vec<WriteResult>>,
}

impl Executed {
    fn note(&mut self, part: &Part, vote: Option<&Vote>) {
        if let Some(Vote::Done(results)) = vote {
            self.keys.extend(part.write.written_keys().cloned());
            self.results.insert(part.hash, results.clone());
        }
    }

    /// Of a request without writes, only the decider has a result.
    fn has_all_of(&self, write: &Write) -> bool {
        !self.results.is_empty() && write.written_keys().all(|key| self.keys.contains(key))
    }
}

/// Whether another attempt would get the same vote, unless the data changes.
const fn is_final(vote: &Vote) -> bool {
    !matches!(
        vote,
        Vote::Locked | Vote::Refused(Rejection::ContextAhead { .. } | Rejection::ForeignKey)
    )
}

const fn refuses(vote: &Vote) -> bool {
    matches!(vote, Vote::Refused(_) | Vote::Declined)
}

/// At once, or one after the other. Only the latter may wait for locks.
async fn prepare(
    shards: &impl Shards,
    attempt: Attempt,
    (parts, decider): (&[Part], u64),
    in_order: bool,
) -> Vec<Option<Vote>> {
    let call = |part: &Part| {
        let step = Step::Prepare { attempt, part: Box::new(part.clone()), decider };
        Call { hash: part.hash, step, waits: in_order }
    };
    let mut votes = Vec::with_capacity(parts.len());
    for group in parts.chunks(if in_order { 1 } else { usize::MAX }) {
        if !votes.iter().all(|it: &Option<Vote>| it.as_ref().is_some_and(is_final)) {
            break;
        }
        votes.extend(
            shards.send(group.iter().map(call).collect()).await.into_iter().map(|it| it?.vote),
        );
    }
    votes
}

/// The verdict and the decider's vote, after final votes of all other parts. `None` if the verdict is unknown.
async fn decide(
    shards: &impl Shards,
    attempt: Attempt,
    decider: &Part,
    (parts, votes): (&[Part], &[Option<Vote>]),
) -> Option<(Verdict, Option<Vote>)> {
    let (mut prepared, mut failure, mut agrees) = (BTreeMap::new(), None, true);
    for (part, vote) in parts.iter().zip(votes.iter().flatten()) {
        match vote {
            Vote::Prepared(number) => _ = prepared.insert(part.hash, *number),
            Vote::Done(_) => {}
            Vote::Failed(answer) => {
                (failure, agrees) = (Some(answer.clone().with_failure(failure)), false)
            }
            Vote::Refused(_) | Vote::Declined | Vote::Abstained | Vote::Locked => agrees = false,
        }
    }
    // A refused part may have been executed before, so the request must not count as failed.
    let failure = failure.filter(|_| !votes.iter().flatten().any(refuses));
    let verdict = if agrees { Verdict::Committed(prepared) } else { Verdict::Aborted };
    let step = Step::Decide { attempt, part: Box::new(decider.clone()), verdict, failure };
    match shards.send(vec![Call { hash: decider.hash, step, waits: true }]).await.pop()? {
        Some(StepOutcome { verdict: Some(verdict), vote }) => Some((verdict, vote)),
        unrecorded => {
            let verdict = ask_verdict(shards, attempt, decider.hash).await?;
            let vote = unrecorded.and_then(|it| it.vote).filter(|_| verdict == Verdict::Aborted);
            Some((verdict, vote))
        }
    }
}

async fn ask_verdict(shards: &impl Shards, attempt: Attempt, decider: u64) -> Option<Verdict> {
    shards
        .send(vec![Call { hash: decider, step: Step::Resolve(attempt), waits: false }])
        .await
        .pop()??
        .verdict
}

fn finish(hash: u64, attempt: Attempt, verdict: &Verdict) -> Call {
    Call {
        hash,
        step: Step::Finish { attempt, verdict: verdict.clone(), time: attempt.time },
        waits: false,
    }
}
