//! Keeps commands from changing what a prepared part depends on ([`crate::commit`]).

use std::borrow::Cow;

use super::{ShardState, run};
use crate::{
    command::{Command, Expire, Ingest, Outcome, ResultsChange, StopReason},
    commit::{Attempt, Parts, Prepared},
    policy::{Stage, Stamp},
};

/// Executes a command in a shard with parts, without its keys that are locked.
pub(super) fn execute<S: ShardState>(
    state: &mut S,
    command: &Command,
) -> Result<Outcome, S::Error> {
    if let Command::Ingest(ingest) = command {
        return ingest_unlocked(state, ingest);
    }
    if obstacle_of(state.parts(), command).is_some() && !is_harmless(state, command) {
        return Ok(Outcome::Locked);
    }
    let starts_over =
        matches!(command, Command::StartOver(it) if state.members().is_new_incarnation(it.local));
    let allowed = without_locked_keys(state.parts(), command);
    let outcome = run(state, &allowed)?;
    if starts_over || matches!(command, Command::EraseDeleted(_)) {
        let is_void = |Prepared { part, .. }: &Prepared| {
            match state.policy(part.write.namespace) {
                // It keeps its data, which may be the only copy.
                Some(policy) => {
                    policy.is_deleted || (starts_over && !state.features().has_leftover_parts)
                }
                None => starts_over,
            }
        };
        let void = Vec::from_iter(
            state.parts().iter().filter(|(_, it)| is_void(it)).map(|(attempt, _)| attempt),
        );
        void.into_iter().for_each(|attempt| _ = state.remove_part(attempt));
    }
    Ok(outcome)
}

/// An attempt whose part must finish before a command can have its whole effect.
pub fn obstacle_of(parts: &Parts, command: &Command) -> Option<Attempt> {
    match command {
        Command::Write(write) => parts.holder_of_any(write),
        Command::Ingest(it) => {
            let mut deltas = it.changes.iter().flat_map(|change| &change.deltas);
            deltas.find_map(|delta| parts.holder_of_record(it.namespace, &delta.key))
        }
        Command::SettleMerged(it) => parts.holder_of_record(it.namespace, &it.key),
        Command::EraseRecords(it) => {
            it.records.iter().find_map(|(key, _)| parts.holder_of_record(it.namespace, key))
        }
        // A share that is left out would count as deleted.
        Command::ChangeResults(it) => match &it.change {
            ResultsChange::Reverse(due) => {
                due.shares.iter().find_map(|key| parts.holder_of_record(it.namespace, key))
            }
            ResultsChange::Keep(_) => None,
        },
        Command::Advance(it) => parts.any_in(it.namespace),
        Command::Merge(it) => parts.any_in(it.namespace),
        Command::Regain(it) => parts.any_in(it.0.namespace),
        Command::TakeStep(it) => parts.any_in(it.namespace),
        Command::RecordPolicy(it) => parts.any_in(it.policy.version.namespace),
        // A region that has regressed cannot finish its parts, so only an exclusion waits for them.
        Command::RecordMembers(updates) => parts.iter().find_map(|(attempt, it)| {
            let own = updates.recorded(it.part.write.actor.region)?;
            own.state.is_excluded().then_some(attempt)
        }),
        Command::Seal(_) => parts.iter().next().map(|(attempt, _)| attempt),
        // These skip locked keys.
        Command::Expire(_)
        | Command::ExpireUnmarked(_)
        | Command::Settle(_)
        | Command::Collect(_) => None,
        // It has its own vote for a lock.
        Command::Step(_) => None,
        // A `Prepare` has folded in its keys, and staged records are invisible.
        Command::Stage(_)
        | Command::Fold(_)
        | Command::StartOver(_)
        | Command::EraseDeleted(_)
        | Command::Trim(_)
        | Command::EraseLogged(_)
        | Command::RemoveRequestResults(_)
        | Command::SetLink(..)
        | Command::RemoveReviewed(_)
        | Command::RemoveConflicts(_)
        | Command::Close(_)
        | Command::ChangeRoster(_)
        | Command::ReviewConflict(_)
        | Command::ChangeAnnex(_)
        | Command::Compare(_)
        | Command::ChangeIntegrity(_)
        | Command::ChangeIndexes(_)
        | Command::BeginChild(_) => None,
    }
}

/// Whether a command passes its [obstacle](obstacle_of). Parts that wait for a recovery must not hold that up.
fn is_harmless<S: ShardState>(state: &S, command: &Command) -> bool {
    let keeps_parts = state.features().has_leftover_parts;
    match command {
        Command::RecordPolicy(new) => match state.policy(new.policy.version.namespace) {
            // The end of a suspension can erase the namespace.
            Some(present) => {
                present.stamp().covers(new.policy.stamp())
                    && !(keeps_parts && present.stage == Stage::Suspended)
            }
            // Version 0 states what holds without a policy.
            None => {
                keeps_parts
                    && new.policy.stamp() == Stamp::ZERO
                    && new.policy.version.holds(new.local.region)
            }
        },
        Command::Seal(_) | Command::RecordMembers(_) => {
            keeps_parts
                && state.parts().iter().all(|(_, prepared)| {
                    prepared.is_left_over(state.member(prepared.part.write.actor.region))
                })
        }
        _ => false,
    }
}

/// Stops before the first change of a locked key.
fn ingest_unlocked<S: ShardState>(state: &mut S, ingest: &Ingest) -> Result<Outcome, S::Error> {
    let (parts, frontier) = (state.parts(), state.frontier(ingest.namespace));
    let is_locked = |key| parts.holder_of_record(ingest.namespace, key).is_some();
    let first_locked = ingest.changes.iter().position(|change| {
        !frontier.covers(change.last()) && change.deltas.iter().any(|it| is_locked(&it.key))
    });
    let Some(count) = first_locked else {
        return super::ingest::execute(state, ingest).map(Outcome::Ingest);
    };
    let unlocked = Ingest { changes: ingest.changes[..count].to_vec(), ..*ingest };
    let mut outcome = super::ingest::execute(state, &unlocked)?;
    outcome.stopped.get_or_insert(StopReason::Locked);
    Ok(Outcome::Ingest(outcome))
}

fn without_locked_keys<'a>(parts: &Parts, command: &'a Command) -> Cow<'a, Command> {
    let is_free = |namespace, key: &_| parts.holder_of_record(namespace, key).is_none();
    let unlocked = |it: &Expire| {
        let mut it = it.clone();
        it.values.retain(|(key, _)| is_free(it.namespace, key));
        it
    };
    Cow::Owned(match command {
        Command::Expire(it) => Command::Expire(unlocked(it)),
        Command::ExpireUnmarked(it) => Command::ExpireUnmarked(unlocked(it)),
        Command::Settle(it) => {
            let mut it = it.clone();
            it.keys.retain(|(key, _)| is_free(it.namespace, key));
            Command::Settle(it)
        }
        Command::Collect(it) => {
            let mut it = it.clone();
            it.keys.retain(|key| is_free(it.namespace, key));
            Command::Collect(it)
        }
        _ => return Cow::Borrowed(command),
    })
}
