//! The state machine: executes commands, with the same outcome on every replica.
//!
//! Invariants:
//! * It depends only on the command and the shard's state: not on clocks, randomness or map order.
//! * A command takes effect completely or not at all, as its outcome states.
//! * A write has a later time than the siblings that it replaces, even if the leader's clock is
//!   behind. So the order by time extends the causal order, which `lww` relies on.
//! * An actor's events are contiguous: the frontier advances by exactly the applied events.
//! * A request with a stored result is not executed again, and the result is stored whenever the
//!   request's change is applied.
//! * A shard has records only of its own keys. Its log also has the whole changes of its ancestors.
//!
//! Not here: the storage of the state (`tombolo-storage`), and the time of a command
//! (`tombolo-shard`).

mod annex;
mod commit;
mod document;
mod duplicates;
mod erase;
mod expire;
mod ingest;
mod integrity;
mod intent;
mod locks;
pub mod migrate;
mod plan;
mod policy;
mod recheck;
mod repair;
mod seal;
pub mod seen;
mod settle;
mod state;
mod typed;
mod unseen;
mod write;

pub(crate) use self::document::is_present_document;
pub use self::{
    locks::obstacle_of,
    recheck::Recheck,
    state::{Erasure, ShardState, needs_review},
    write::{SIBLINGS_BYTES_MAX, SIBLINGS_MAX},
};
use crate::{
    command::{ChangeRoster, Close, Command, Outcome, StartOver},
    id::{Actor, NamespaceId},
    members::{Member, MemberState, Members},
    policy::Stage,
};

/// Executes one command.
///
/// # Errors
/// Only if the state cannot be read. The replica must then stop.
pub fn execute<S: ShardState>(state: &mut S, command: &Command) -> Result<Outcome, S::Error> {
    if state.sealed().is_some_and(|it| it.rejects(command, || state.roster())) {
        return Ok(Outcome::Sealed);
    }
    // The parts of a sealed shard are its children's.
    if state.parts().is_empty() || state.sealed().is_some() {
        run(state, command)
    } else {
        locks::execute(state, command)
    }
}

/// Executes a command that no prepared part obstructs.
fn run<S: ShardState>(state: &mut S, command: &Command) -> Result<Outcome, S::Error> {
    match command {
        Command::Step(step) => return commit::execute(state, step),
        Command::Seal(seal) => return Ok(Outcome::Seal(seal::execute(state, seal))),
        Command::Write(write) => return write::execute(state, write).map(Outcome::Write),
        Command::Ingest(ingest) => return ingest::execute(state, ingest).map(Outcome::Ingest),
        Command::Merge(merge) => return repair::merge(state, merge).map(Outcome::Merge),
        Command::Regain(it) => return repair::regain(state, &it.0).map(Outcome::Regain),
        Command::Stage(stage) => return repair::stage(state, stage).map(Outcome::Stage),
        Command::Advance(advance) => return repair::advance(state, advance).map(Outcome::Advance),
        Command::Fold(fold) => return repair::fold(state, fold).map(Outcome::Fold),
        Command::Collect(collect) => return expire::collect(state, collect).map(Outcome::Collect),
        Command::Expire(it) | Command::ExpireUnmarked(it) => {
            let is_marked = matches!(command, Command::Expire(_));
            return expire::expire(state, it, is_marked).map(Outcome::Expire);
        }
        Command::EraseRecords(it) => return erase::execute(state, it).map(Outcome::EraseRecords),
        Command::Settle(settle) => expire::settle(state, settle)?,
        Command::SettleMerged(it) => return settle::merged(state, it).map(Outcome::SettleMerged),
        Command::Trim(trim) => {
            // Changes that are not applied here must not be trimmed.
            let upto = trim.upto.meet(&state.frontier(trim.namespace));
            state.trim_changes(trim.namespace, &upto);
        }
        Command::EraseLogged(erase) => {
            // A change that is appended later in the same run must stay whole.
            let frontier = state.frontier(erase.namespace);
            let mut erase = erase.clone();
            erase.changes.retain(|(first, _)| frontier.covers(*first));
            state.erase_logged(&erase);
        }
        Command::Close(close) => record_closed(state, close),
        Command::ChangeRoster(ChangeRoster(roster)) => {
            let is_next = roster.follows(&state.roster());
            if is_next {
                state.set_roster(roster.clone());
            }
            return Ok(Outcome::ChangeRoster(is_next));
        }
        Command::RecordPolicy(record) => policy::record(state, record),
        Command::TakeStep(step) => return Ok(Outcome::TakeStep(policy::take_step(state, step))),
        &Command::EraseDeleted(erase) => policy::erase_deleted(state, erase),
        Command::ChangeAnnex(change) => annex::execute(state, change),
        Command::ChangeIntegrity(change) => integrity::execute(state, change),
        Command::ChangeIndexes(change) => change.execute(state),
        Command::Compare(_) => {}
        Command::BeginChild(position) => state.set_position(*position),
        Command::ChangeResults(change) => duplicates::execute(state, change)?,
        Command::RecordMembers(members) => record_members(state, members),
        Command::StartOver(start) => {
            start_over_with(state, start, |it| it.start_over(&start.known))
        }
        &Command::SetLink(peer, setting) => state.set_link(peer, setting),
        Command::RemoveRequestResults(requests) => {
            requests.iter().for_each(|it| state.remove_request_result(*it));
        }
        Command::RemoveReviewed(remove) => {
            for (key, dot) in &remove.writes {
                state.remove_reviewed(remove.namespace, key, *dot);
            }
        }
        Command::RemoveConflicts(remove) => {
            for &position in &remove.entries {
                state.remove_from_ledger(remove.namespace, position);
            }
        }
        Command::ReviewConflict(it) => state.review_in_ledger(it.namespace, it.entry, it.review),
    }
    Ok(Outcome::Done)
}

fn record_closed<S: ShardState>(state: &mut S, close: &Close) {
    if state.members() == close.members && is_held(state, close.namespace) {
        let mut closed = state.closed(close.namespace);
        for &ended in &close.ended {
            closed.retain(|it| !ended.is_or_follows(*it));
            closed.insert(ended);
        }
        state.set_closed(close.namespace, closed);
    }
}

fn record_members<S: ShardState>(state: &mut S, updates: &Members) {
    let mut members = state.members();
    let mut has_changed = false;
    for (region, member) in updates.iter() {
        has_changed |= members.record(region, member);
    }
    if has_changed {
        state.set_members(members);
        policy::suspend(state);
    }
}

fn start_over_with<S: ShardState>(
    state: &mut S,
    start: &StartOver,
    drop_data: impl FnOnce(&mut S),
) {
    if state.members().is_new_incarnation(start.local) {
        let Actor { region, incarnation } = start.local;
        let joining = Member { incarnation, state: MemberState::Joining };
        drop_data(state);
        let others = start.members.iter().filter(|(id, _)| *id != region);
        state.set_members(others.chain([(region, joining)]).collect());
        policy::suspend(state);
    }
}

/// Whether `local` may accept data from `source`: the source is neither fenced nor removed, and
/// both regions are in these incarnations.
fn may_accept<S: ShardState>(state: &S, local: Actor, source: Actor) -> bool {
    let members = state.members();
    members.admits(source) && members.actor(local.region) == local
}

/// Whether the shard has all data of a namespace, and may change it.
fn is_held<S: ShardState>(state: &S, namespace: NamespaceId) -> bool {
    policy::stage_of(state, namespace) == Stage::Holding
}

/// The membership because of which `actor` must not write, if any.
fn write_obstacle<S: ShardState>(state: &S, actor: Actor) -> Option<Member> {
    let member = state.member(actor.region);
    let active = Member { incarnation: actor.incarnation, state: MemberState::Active };
    (member != active).then_some(member)
}

#[cfg(test)]
mod conflict_tests;
#[cfg(test)]
mod tests;
