//! Keeps commands from changing what a prepared part depends on ([`crate::commit`]).

use super::execute;
use crate::{
    command::{Command, Outcome, ResultsChange, StopReason},
    commit::{CommitState, Prepared},
};

/// Executes a command, without its keys that are locked. `None` if it must wait until parts have finished. An `Ingest`
/// stops before the first change of a locked key.
///
/// # Errors
/// As [`execute`].
pub fn execute_beside_parts<S: CommitState>(
    state: &mut S,
    command: &Command,
) -> Result<Option<Outcome>, S::Error> {
    if state.parts().is_empty() {
        return execute(state, command).map(Some);
    }
    let Some(allowed) = restricted(state, command.clone()) else { return Ok(None) };
    let mut outcome = execute(state, &allowed)?;
    if let Outcome::Ingest(ingested) = &mut outcome
        && allowed != *command
    {
        ingested.stopped.get_or_insert(StopReason::Locked);
    }
    if matches!(command, Command::StartOver(_) | Command::EraseDeleted(_)) {
        let is_void = |Prepared { part, .. }: &Prepared| {
            state.member(part.write.actor.region).incarnation != part.write.actor.incarnation
                || state.policy(part.write.namespace).is_some_and(|it| it.is_deleted)
        };
        let void = Vec::from_iter(
            state.parts().iter().filter(|(_, it)| is_void(it)).map(|(attempt, _)| attempt),
        );
        void.into_iter().for_each(|attempt| _ = state.remove_part(attempt));
    }
    Ok(Some(outcome))
}

fn restricted<S: CommitState>(state: &S, mut command: Command) -> Option<Command> {
    let parts = state.parts();
    let must_wait = match &mut command {
        Command::Write(write) => parts.locks_any_of(write),
        Command::Ingest(it) => {
            let frontier = state.frontier(it.namespace);
            let first_locked = it.changes.iter().position(|change| {
                !frontier.covers(change.last())
                    && change
                        .deltas
                        .iter()
                        .any(|delta| parts.locks_record(it.namespace, &delta.key))
            });
            it.changes.truncate(first_locked.unwrap_or(usize::MAX));
            false
        }
        Command::Expire(it) | Command::ExpireUnmarked(it) => {
            it.values.retain(|(key, _)| !parts.locks_record(it.namespace, key));
            false
        }
        Command::Settle(it) => {
            it.keys.retain(|(key, _)| !parts.locks_record(it.namespace, key));
            false
        }
        Command::Collect(it) => {
            it.keys.retain(|key| !parts.locks_record(it.namespace, key));
            false
        }
        Command::SettleMerged(it) => parts.locks_record(it.namespace, &it.key),
        // A share that is left out would count as deleted.
        Command::ChangeResults(it) => match &it.change {
            ResultsChange::Reverse(due) => {
                due.shares.iter().any(|key| parts.locks_record(it.namespace, key))
            }
            ResultsChange::Keep(_) => false,
        },
        Command::Advance(it) => parts.has_any_in(it.namespace),
        Command::Merge(it) => parts.has_any_in(it.namespace),
        Command::Regain(it) => parts.has_any_in(it.0.namespace),
        Command::TakeStep(it) => parts.has_any_in(it.namespace),
        Command::RecordPolicy(it) => {
            let namespace = it.policy.version.namespace;
            parts.has_any_in(namespace)
                && state
                    .policy(namespace)
                    .is_none_or(|present| !present.stamp().covers(it.policy.stamp()))
        }
        Command::RecordMembers(updates) => {
            let is_own = |region| parts.iter().any(|(_, it)| it.part.write.actor.region == region);
            updates
                .iter()
                .any(|(region, member)| is_own(region) && state.members().record(region, member))
        }
        Command::Seal(_) => true,
        // A `Prepare` has folded in its keys, and staged records are invisible.
        Command::Stage(_)
        | Command::Fold(_)
        | Command::StartOver(_)
        | Command::EraseDeleted(_)
        | Command::Trim(_)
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
        | Command::BeginChild(_) => false,
    };
    (!must_wait).then_some(command)
}
