//! Plans the writes of a command before any of them takes effect.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{ShardState, migrate::writes_ahead, typed::visible_elements, unseen::SearchBudget};
use crate::{
    bounded::Shortfall,
    branch::Branch,
    change::Change,
    command::{Extent, Write, WriteResult},
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId},
    intent::Intent,
    ledger::LedgerEntry,
    level,
    members::Members,
    migrate::{EntryFeatures, format5},
    policy::{Epoch, Recorded},
    record::{Content, Delta, DroppedSibling, Eviction, Record, Rule, Sibling},
    request::{RequestKey, Tags},
    small_map::SmallMap,
    stamp::{Purpose, Stamp},
    typed,
    vector::VersionVector,
};

/// The parameters that all writes of a command have in common.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    pub(super) namespace: NamespaceId,
    pub(super) rule: Rule,
    /// The time of the writes, and of the conflicts that they cause.
    pub(super) time: HybridTime,
}

/// Planned writes. Each sees the earlier ones, and the state does not change until all of them are
/// known to succeed.
pub(super) struct Plan<'a, S: ShardState> {
    state: &'a S,
    scope: Scope,
    actor: Actor,
    epoch: Epoch,
    tags: Tags,
    extent: Extent,
    stamp: Stamp,
    /// See [`Write::erased_until`].
    erased_until: Option<HybridTime>,
    first_seq: u64,
    /// The frontier before the writes.
    frontier: VersionVector,
    /// Dependencies beyond the frontier ([`writes_ahead`]).
    ahead: Vec<Dot>,
    deltas: Vec<Delta>,
    /// Approximate length of the encoded deltas.
    bytes: usize,
    records: SmallMap<Bytes, Record>,
    ledger: Vec<LedgerEntry>,
    /// The rights that the writes lack. With any, the plan must not be executed.
    shortfall: Option<Shortfall>,
    pub(super) search_budget: SearchBudget,
    /// False if the same writes have passed the search before, and their keys were locked since.
    pub(super) searches_log: bool,
    /// What a deletion has read before it found too many elements.
    pub(super) first_part: Option<Vec<(Bytes, Record)>>,
}

/// The siblings that a write removes.
#[derive(Default)]
pub(super) struct Replacement {
    /// Siblings that the writer has seen.
    pub(super) supersedes: Vec<Dot>,
    /// Siblings that the write removes without replacing them.
    pub(super) evicted: Eviction,
}

impl<'a, S: ShardState> Plan<'a, S> {
    pub(super) fn new(
        state: &'a S,
        scope: Scope,
        actor: Actor,
        request: Option<RequestKey>,
    ) -> Self {
        let frontier = state.frontier(scope.namespace);
        Self {
            state,
            scope,
            actor,
            epoch: state.policy(scope.namespace).map_or(Epoch::ZERO, |it| it.epoch()),
            tags: Tags::new(request, state.is_format_5()),
            first_seq: frontier.get(actor) + 1,
            frontier,
            extent: Extent::Normal,
            stamp: Stamp { made: scope.time, purpose: Purpose::Upkeep, ..Stamp::default() },
            erased_until: None,
            ahead: Vec::new(),
            deltas: Vec::new(),
            bytes: 0,
            records: SmallMap::default(),
            ledger: Vec::new(),
            shortfall: None,
            search_budget: SearchBudget::FULL,
            searches_log: true,
            first_part: None,
        }
    }

    /// A plan for a client's write, or for a part of one.
    #[inline(always)]
    pub(super) fn of_write(state: &'a S, write: &Write, request: Option<RequestKey>) -> Self {
        let scope = Scope { namespace: write.namespace, rule: write.rule, time: write.time };
        let mut stamp = write.stamp.as_deref().cloned().unwrap_or_default();
        stamp.made = stamp.made.max(write.time);
        if let (None, Some(id), 0) = (request, write.request, stamp.client) {
            stamp.client = id.client;
        }
        let Write { extent, erased_until, .. } = *write;
        Self { extent, stamp, erased_until, ..Self::new(state, scope, write.actor, request) }
    }

    pub(super) fn extent(&self) -> Extent {
        self.extent
    }

    pub(super) fn rule(&self) -> Rule {
        self.scope.rule
    }

    pub(super) fn time(&self) -> HybridTime {
        self.scope.time
    }

    pub(super) fn actor(&self) -> Actor {
        self.actor
    }

    pub(super) fn policy(&self) -> Option<Arc<Recorded>> {
        self.state.policy(self.scope.namespace)
    }

    pub(super) fn request(&self) -> Option<RequestKey> {
        self.tags.request()
    }

    /// The frontier before the writes.
    pub(super) fn frontier(&self) -> &VersionVector {
        &self.frontier
    }

    /// See [`ShardState::features`].
    pub(super) fn features(&self) -> EntryFeatures {
        self.state.features()
    }

    /// See [`ShardState::level`].
    pub(super) fn level(&self) -> u32 {
        self.state.level()
    }

    /// See [`ShardState::logged`].
    pub(super) fn logged(&self, actor: Actor, first_seq: u64) -> Result<Option<Bytes>, S::Error> {
        self.state.logged(self.scope.namespace, actor, first_seq)
    }

    pub(super) fn members(&self) -> Members {
        self.state.members()
    }

    /// Keeps the largest shortfall of the first key that has one.
    pub(super) fn note_shortfall(&mut self, new: Shortfall) {
        if self.shortfall.as_ref().is_none_or(|it| it.key == new.key && it.missing < new.missing) {
            self.shortfall = Some(new);
        }
    }

    pub(super) fn take_shortfall(&mut self) -> Option<Shortfall> {
        self.shortfall.take()
    }

    /// Plans an entry of the ledger that no write causes.
    pub(super) fn record_loss(&mut self, key: Bytes, dropped: DroppedSibling) {
        self.ledger.push(LedgerEntry::new(key, dropped, self.scope.time));
    }

    /// Makes the change say that it has the intents of all its writes.
    pub(super) fn begin_intents(&mut self) {
        self.stamp.intents = (level::INTENTS <= self.level()).then(Vec::new);
    }

    /// Adds the intent of the writes that follow the first `earlier` ones.
    pub(super) fn note_intent(&mut self, earlier: usize, intent: impl FnOnce(&[Delta]) -> Intent) {
        if let Some(intents) = &mut self.stamp.intents {
            let deltas = &self.deltas[earlier..];
            let first_seq = self.first_seq + earlier as u64;
            Intent { first_seq, count: deltas.len() as u64, ..intent(deltas) }.append_to(intents);
        }
    }

    /// The number of planned writes.
    pub(super) fn len(&self) -> usize {
        self.deltas.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The dot of the next write.
    pub(super) fn next_dot(&self) -> Dot {
        Dot { actor: self.actor, seq: self.first_seq + self.deltas.len() as u64 }
    }

    /// The record of a key as it was before the plan, if a planned write has changed it.
    pub(super) fn replaced_record(&self, key: &[u8]) -> Result<Option<Record>, S::Error> {
        if self.records.get(key).is_none() {
            return Ok(None);
        }
        Ok(Some(self.state.record(self.scope.namespace, key)?.unwrap_or_default()))
    }

    /// The record of a key, after the planned writes.
    pub(super) fn record(&self, key: &[u8]) -> Result<Record, S::Error> {
        match self.records.get(key) {
            Some(record) => Ok(record.clone()),
            None => Ok(self.state.record(self.scope.namespace, key)?.unwrap_or_default()),
        }
    }

    /// For a write that replaces the record whatever it has. If the record is lost, the write only
    /// conflicts with it in other regions, and wins.
    pub(super) fn record_to_overwrite(&self, key: &[u8]) -> Result<Record, S::Error> {
        let stored = || self.state.record_to_overwrite(self.scope.namespace, key);
        self.records.get(key).map_or_else(|| Ok(stored()?.unwrap_or_default()), |it| Ok(it.clone()))
    }

    /// Records with a value in a range of keys, after the planned writes: at least `limit`, if
    /// there are that many.
    pub(super) fn elements(
        &self,
        from: &[u8],
        to: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Record)>, S::Error> {
        // The plan may have deleted as many as it has changed.
        let limit = limit + self.records.len();
        let to = to.as_deref();
        let held = self.state.elements(self.scope.namespace, from, to, limit)?;
        if self.records.is_empty() {
            return Ok(held);
        }
        let mut merged: BTreeMap<Bytes, Record> = held.into_iter().collect();
        let planned = self.records.iter_from(from);
        let within = planned.take_while(|(key, _)| to.is_none_or(|to| key[..] < *to));
        merged.extend(within.map(|(key, record)| (key.clone(), record.clone())));
        Ok(merged.into_iter().filter(|(_, record)| !record.is_dead()).collect())
    }

    /// The first `count` elements in a range of keys that have not expired.
    pub(super) fn visible_elements(
        &self,
        from: &[u8],
        to: Option<Vec<u8>>,
        count: usize,
    ) -> Result<Vec<(Bytes, Record)>, S::Error> {
        visible_elements(from.to_vec(), count, self.time(), |from, limit| {
            self.elements(from, to.clone(), limit)
        })
    }

    /// The first element in a range of keys that has not expired.
    pub(super) fn first_element(
        &self,
        from: &[u8],
        to: Option<Vec<u8>>,
    ) -> Result<Option<(Bytes, Record)>, S::Error> {
        Ok(self.visible_elements(from, to, 1)?.pop())
    }

    /// Plans a write of `content` to `key`, whose present record is `record`.
    pub(super) fn write(
        &mut self,
        mut record: Record,
        key: Bytes,
        content: Content,
        Replacement { supersedes, evicted }: Replacement,
    ) -> WriteResult {
        let dot = self.next_dot();
        let Scope { namespace, rule, time: now } = self.scope;
        self.ahead.extend(writes_ahead(self.state, namespace, self.actor, &self.frontier, &record));
        let (epoch, time) = match content {
            // Under `lww`, an expiry has the epoch and the time of its value.
            Content::Expired { .. } if rule == Rule::Lww => {
                (record.latest_epoch(), record.latest_time())
            }
            _ => {
                let replaced = record.latest_time().max(self.erased_until.unwrap_or_default());
                (self.epoch.max(record.latest_epoch()), now.max(replaced.next()))
            }
        };
        let request = self.tags.next(&key, &content);
        let sibling = Sibling { dot, time, epoch, request, content };
        let delta = Delta { key, sibling, supersedes, evicted };
        let dropped = apply(&mut record, &delta, &self.frontier, rule);
        let conflict = !dropped.is_empty() || record.versions() > 1;
        let entry = |dropped| LedgerEntry::new(delta.key.clone(), dropped, now);
        self.ledger.extend(dropped.into_iter().map(entry));
        let context = record.context().clone();
        self.records.insert(delta.key.clone(), record);
        self.bytes += delta.key.len() + delta.sibling.content.bytes();
        self.deltas.push(delta);
        WriteResult { dot, time, context, conflict, sum: None }
    }

    /// Plans the deletion of all siblings, with the time directly after theirs.
    pub(super) fn delete_in_place(&mut self, record: Record, key: Bytes) -> WriteResult {
        let all = Replacement { supersedes: record.superseded_by(None), ..Replacement::default() };
        self.write_in_place(record, key, Content::Tombstone, all)
    }

    /// Plans a write with the time directly after those of the record.
    pub(super) fn write_in_place(
        &mut self,
        record: Record,
        key: Bytes,
        content: Content,
        replacement: Replacement,
    ) -> WriteResult {
        let now = std::mem::replace(&mut self.scope.time, HybridTime::ZERO);
        let result = self.write(record, key, content, replacement);
        self.scope.time = now;
        result
    }

    /// Any write that was applied before the plan.
    pub(super) fn earlier_dot(&self) -> Option<Dot> {
        self.frontier.iter().next().map(|(actor, seq)| Dot { actor, seq })
    }

    /// Completes the plan, which releases the state.
    pub(super) fn finish(self) -> PlannedChange {
        let Scope { namespace, .. } = self.scope;
        let last = self.state.last_branch(namespace, self.actor);
        let (id, follows) = (self.state.branch(), last.map_or(0, |last| last.id));
        let new = Branch { id, since: self.first_seq, follows };
        let branch = if self.state.is_format_5() {
            format5::BRANCH
        } else {
            last.filter(|last| last.id == id && *last != format5::BRANCH).unwrap_or(new)
        };
        let mut depends_on = self.frontier;
        self.ahead.into_iter().for_each(|dot| depends_on.add(dot));
        let change = Change {
            actor: self.actor,
            branch,
            first_seq: self.first_seq,
            depends_on,
            commit: Vec::new(),
            request: self.tags.request(),
            deltas: self.deltas,
            stamp: self.state.features().has_stamps.then_some(self.stamp),
        };
        PlannedChange { namespace, change, records: self.records, ledger: self.ledger }
    }
}

/// The effects of a [`Plan`].
pub(super) struct PlannedChange {
    namespace: NamespaceId,
    change: Change,
    records: SmallMap<Bytes, Record>,
    ledger: Vec<LedgerEntry>,
}

impl PlannedChange {
    /// See [`Change::commit`].
    pub(super) fn in_commit(mut self, hashes: &[u64]) -> Self {
        self.change.commit = hashes.to_vec();
        self
    }

    /// The dot of the first write, if there is any.
    pub(super) fn first_dot(&self) -> Option<Dot> {
        Some(self.change.deltas.first()?.sibling.dot)
    }

    pub(super) fn execute<S: ShardState>(mut self, state: &mut S) {
        self.records.drain(|key, record| state.put_record(self.namespace, &key, record));
        for entry in self.ledger {
            state.add_to_ledger(self.namespace, entry);
        }
        if !self.change.deltas.is_empty() {
            append(state, self.namespace, &self.change);
        }
    }
}

/// Appends a change to the log, and advances the frontier.
pub(super) fn append<S: ShardState>(state: &mut S, namespace: NamespaceId, change: &Change) {
    state.append_change(namespace, change);
    if state.last_branch(namespace, change.actor) != Some(change.branch) {
        let mut branches = state.branches(namespace);
        branches.add(change.actor, change.branch);
        state.set_branches(namespace, branches);
    }
    let mut frontier = state.frontier(namespace);
    frontier.add(change.last());
    super::integrity::advance_frontier(state, namespace, frontier);
}

/// Applies a write to a record, and returns the siblings that were dropped.
pub(super) fn apply(
    record: &mut Record,
    delta: &Delta,
    seen: &VersionVector,
    rule: Rule,
) -> Vec<DroppedSibling> {
    let before = typed::hidden_assignments(rule, &delta.key, record);
    let mut dropped = record.apply(delta, seen, rule);
    let after = typed::hidden_assignments(rule, &delta.key, record);
    dropped.extend(newly_hidden(&before, after));
    dropped
}

/// Replaces the record `mine` by a merged one, and records the dropped siblings in the ledger.
pub(super) fn put_merged<S: ShardState>(
    state: &mut S,
    Scope { namespace, rule, time }: Scope,
    key: &Bytes,
    mine: &Record,
    (joined, dropped): (Record, Vec<DroppedSibling>),
) {
    if joined == *mine {
        return;
    }
    let before = typed::hidden_assignments(rule, key, mine);
    let after = typed::hidden_assignments(rule, key, &joined);
    for dropped in dropped.into_iter().chain(newly_hidden(&before, after)) {
        state.add_to_ledger(namespace, LedgerEntry::new(key.clone(), dropped, time));
    }
    state.put_record(namespace, key, joined);
}

fn newly_hidden(before: &[DroppedSibling], mut after: Vec<DroppedSibling>) -> Vec<DroppedSibling> {
    after.retain(|lost| before.iter().all(|known| known.loser.dot != lost.loser.dot));
    after
}
