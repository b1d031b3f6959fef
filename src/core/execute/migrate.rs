//! Executes the log entries of store format 5 ([`crate::migrate::format5`]), with the effect that they had in
//! the version that wrote them.
//!
//! This file has everything that has changed since:
//! * A repair merged its records at once, so records could be *ahead* of the frontier. A write depends
//!   on all that such a record has seen, and its context may include that.
//! * Siblings were limited by their number only, and deletions evicted siblings, too.
//! * An expiry was an ordinary deletion.
//! * A region that started over kept only its own writes for review.
//! * Request tags counted values and deletions together ([`crate::request`]).
//!
//! Invariant: upgrading a store and then executing an entry has the same result as executing it with
//! that version and then upgrading. `tests/releases` checks this with real logs.

use std::collections::BTreeMap;

use super::{
    SIBLINGS_MAX, ShardState, ingest, may_accept,
    plan::{Plan, Replacement, Scope, put_merged},
    start_over_with, write_obstacle,
};
use crate::{
    Command,
    branch::Branches,
    command::{Expire, Write},
    id::{Actor, Dot, NamespaceId, RegionId},
    ledger::LedgerEntry,
    migrate::format5::{self, Advance, BRANCH, Header, Kind, Merge},
    record::{Content, Record, Sibling},
    repair::{self, MissingCause, Sides},
    vector::VersionVector,
};

/// The state of a shard that can execute entries of format 5.
pub trait State: ShardState {
    /// As [`ShardState::start_over`], but keeps only writes of `region` for review.
    fn start_over_keeping(
        &mut self,
        region: RegionId,
        known: &BTreeMap<NamespaceId, VersionVector>,
    );
}

/// Executes one command; [`ShardState::is_format_5`] must be true. There is no outcome, because the
/// process that proposed the command has ended.
///
/// # Errors
/// Only if the state cannot be read. The replica must then stop.
pub fn execute<S: State>(state: &mut S, command: &format5::Command) -> Result<(), S::Error> {
    match &command.0 {
        Kind::Ingest(ingest, seen) => drop(ingest::execute_with(state, ingest, seen)?),
        Kind::Merge(command) => merge(state, command)?,
        Kind::Advance(command) => advance(state, command),
        Kind::Unchanged(Command::ExpireUnmarked(command)) => expire(state, command)?,
        Kind::Unchanged(Command::StartOver(start)) => start_over_with(state, start, |state| {
            state.start_over_keeping(start.local.region, &start.known);
        }),
        Kind::Unchanged(command) => drop(super::execute(state, command)?),
    }
    Ok(())
}

/// Records that the actors of `writes` have written in format 5.
pub fn add_branches(branches: &mut Branches, writes: &VersionVector) {
    writes.iter().for_each(|(actor, _)| branches.add(actor, BRANCH));
}

fn record_branches<S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    writes: [&VersionVector; 2],
) {
    let before = state.branches(namespace);
    let mut branches = before.clone();
    writes.into_iter().for_each(|writes| add_branches(&mut branches, writes));
    if branches != before {
        state.set_branches(namespace, branches);
    }
}

fn merge<S: ShardState>(state: &mut S, merge: &Merge) -> Result<(), S::Error> {
    let Header { namespace, rule, local, source, time } = merge.header;
    let applied = state.frontier(namespace);
    let has_moved = merge.cause == MissingCause::Damaged && applied != merge.source_frontier;
    if !may_accept(state, local, source) || has_moved {
        return Ok(());
    }
    let sides = Sides { receiver: &applied, source: &merge.source_frontier, cause: merge.cause };
    for diff in &merge.diffs {
        let mine = state.record(namespace, &diff.key)?.unwrap_or_default();
        if let Ok(joined) = repair::merge(&mine, diff, sides, rule) {
            put_merged(state, Scope { namespace, rule, time }, &diff.key, &mine, joined);
        }
    }
    for entry in &merge.ledger {
        let recorded_at = entry.recorded_at.min(time);
        state.add_to_ledger(namespace, LedgerEntry { recorded_at, ..entry.clone() });
    }
    record_branches(state, namespace, [&merge.source_frontier, &merge.source_ahead]);
    Ok(())
}

fn advance<S: ShardState>(state: &mut S, advance: &Advance) {
    let Advance { namespace, local, source, .. } = *advance;
    let mut frontier = state.frontier(namespace);
    let others = |vector: &VersionVector| -> VersionVector {
        vector.iter().filter(|(actor, _)| *actor != local).collect()
    };
    if !may_accept(state, local, source)
        || frontier.get(local) < advance.source_frontier.get(local)
        || others(&frontier) != others(&advance.since)
    {
        return;
    }
    let is_new = |&(actor, seq): &(Actor, u64)| frontier.get(actor) < seq;
    let skipped: VersionVector = advance.source_frontier.iter().filter(is_new).collect();
    frontier.join(&advance.source_frontier);
    state.trim_changes(namespace, &skipped);
    state.set_frontier(namespace, frontier);
    record_branches(state, namespace, [&advance.source_frontier, &advance.source_ahead]);
}

fn expire<S: ShardState>(state: &mut S, expire: &Expire) -> Result<(), S::Error> {
    let Expire { namespace, rule, actor, time, .. } = *expire;
    if write_obstacle(state, actor).is_some() {
        return Ok(());
    }
    let mut plan = Plan::new(&*state, Scope { namespace, rule, time }, actor, None);
    for (key, dot) in &expire.values {
        let record = plan.record(key)?;
        let is_expired = |held: &Sibling| {
            held.dot == *dot
                && matches!(held.content, Content::Value { expire: Some(at), .. } if at <= time)
        };
        if record.siblings().iter().any(is_expired) {
            let replacement = Replacement { supersedes: vec![*dot], ..Replacement::default() };
            plan.write(record, key.clone(), Content::Tombstone, replacement);
        }
    }
    plan.finish().execute(state);
    Ok(())
}

/// The oldest of the siblings that a write of `content` keeps, as many as exceed the limit.
pub(super) fn excess_siblings(record: &Record, supersedes: &[Dot], content: &Content) -> Vec<Dot> {
    let mut kept: Vec<&Sibling> =
        record.siblings().iter().filter(|held| !supersedes.contains(&held.dot)).collect();
    let added = usize::from(*content != Content::Tombstone);
    let excess = (kept.len() + added).saturating_sub(SIBLINGS_MAX);
    kept.sort_by_key(|held| (held.time, held.dot));
    kept.iter().take(excess).map(|held| held.dot).collect()
}

/// Whether each context of a write has seen only what `frontier` or the record of its key covers.
pub(super) fn records_cover_contexts<S: ShardState>(
    state: &S,
    write: &Write,
    frontier: &VersionVector,
) -> Result<bool, S::Error> {
    for (key, context) in super::write::key_contexts(write) {
        let mut seen = frontier.clone();
        if let Some(record) = state.record(write.namespace, key)? {
            seen.join(record.context());
        }
        if !seen.covers_all(context) {
            return Ok(false);
        }
    }
    let mut of_mutations = write.mutations.iter().filter_map(|it| it.context.as_ref());
    Ok(of_mutations.all(|context| frontier.covers_all(context)))
}

/// The writes beyond `frontier` on which a write of `record` by `writer` depends: those that an
/// unfinished repair of format 5 has merged into the record. After an upgrade, such records exist until
/// the next repair is complete.
pub(super) fn writes_ahead<S: ShardState>(
    state: &S,
    namespace: NamespaceId,
    writer: Actor,
    frontier: &VersionVector,
    record: &Record,
) -> impl Iterator<Item = Dot> {
    // No region will ever receive more writes of a closed incarnation.
    let is_closed =
        move |actor| state.closed(namespace).iter().any(|last| last.is_or_follows(actor));
    record.context().iter().map(|(actor, seq)| Dot { actor, seq }).filter(move |dot| {
        !frontier.covers(*dot)
            && dot.actor != writer
            && state.last_branch(namespace, dot.actor) == Some(BRANCH)
            && !is_closed(dot.actor)
    })
}
