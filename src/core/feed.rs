//! Feeds: select the next changes of a shard for a watcher, and detect when it must start over.
//!
//! A [`Feed`] delivers the changes in the log that were not delivered before. It merges those of
//! all actors, causes before effects. Its position is a [`Cursor`]: a version vector, which is
//! valid in every region.
//!
//! A snapshot is read in pages, each at a different time. Before a page is delivered, the watcher
//! receives the changes of the keys that it already has, up to the page's frontier. So after each
//! page, everything delivered is consistent with one frontier, no old version is pinned in between,
//! and the position consists of a vector and a key. Pages include tombstones, because a write that
//! lost to one may arrive later.
//!
//! A watcher that resumes may have more of a snapshot than its cursor says, and the tombstones of those keys may be
//! collected before their page is read again. So it receives the changes of all keys ([`ChangesOf`]).
//!
//! Invariants:
//! * For each key, no change follows one that has seen it, except for repeats after resuming from
//!   an older cursor.
//! * A region that lacks writes which the watcher already has delivers nothing until it has applied
//!   them, because its state of a key might be older than the watcher's.
//! * Nothing is skipped. If the log is trimmed too far, or the watcher has writes that may have
//!   been lost in all regions, the feed reports a [`ResetReason`] and continues with a snapshot.
//! * A page is read only while the records match the frontier exactly ([`Extent::is_exact`]).
//!   Otherwise, older changes of its keys would follow it.
//!
//! Not here: reading the log and the records ([`Source`]), and the encoding of events
//! (`tombolo-service`).

mod remote;
mod split;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

pub use self::split::{PendingSplits, ShardCursor, SplitEvent};
use crate::{
    change::Change,
    codec::Writer,
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId, RegionId},
    ledger::{Cause, LedgerEntry, LedgerId},
    members::Members,
    record::{Content, Delta, Record, Sibling},
    vector::VersionVector,
    witness::Witnesses,
};

/// The regions whose writes a watcher has requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Origins {
    #[default]
    All,
    Only(BTreeSet<RegionId>),
    Except(BTreeSet<RegionId>),
}

impl Origins {
    pub fn includes(&self, region: RegionId) -> bool {
        match self {
            Self::All => true,
            Self::Only(regions) => regions.contains(&region),
            Self::Except(regions) => !regions.contains(&region),
        }
    }
}

/// The keys and origins that a watcher has requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The first key.
    pub start: Bytes,
    /// The key after the last; `None` for the end of the namespace.
    pub end: Option<Bytes>,
    pub origins: Origins,
}

impl Filter {
    pub fn includes_key(&self, key: &[u8]) -> bool {
        self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Identifies the filter in resume tokens. A watcher that resumed with another filter would
    /// miss the changes that the first one excluded.
    pub fn fingerprint(&self) -> u64 {
        let mut writer = Writer::default();
        writer.bytes(&self.start);
        writer.u8(u8::from(self.end.is_some()));
        writer.bytes(self.end.as_deref().unwrap_or_default());
        let (kind, regions) = match &self.origins {
            Origins::All => (0, None),
            Origins::Only(regions) => (1, Some(regions)),
            Origins::Except(regions) => (2, Some(regions)),
        };
        writer.u8(kind);
        for region in regions.into_iter().flatten() {
            writer.varint(u64::from(region.0));
        }
        let hash = blake3::hash(writer.as_slice());
        let mut first = [0; 8];
        first.copy_from_slice(&hash.as_bytes()[..8]);
        u64::from_le_bytes(first)
    }
}

/// The keys whose changes a watcher receives during a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangesOf {
    /// Those that the snapshot has passed.
    SentKeys,
    AllKeys,
}

/// The progress of a shard's snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    Start,
    /// The keys before this one were delivered.
    Before(Bytes),
    /// The snapshot is complete, or was not requested.
    Live,
}

/// A watcher's position in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The events that were delivered, for the keys that `progress` includes. Before a snapshot, events that all
    /// its pages will include, such as those of the shard's parent.
    pub delivered: VersionVector,
    /// Tell whether a replica has the same events under these numbers.
    pub witnesses: Witnesses,
    pub progress: Progress,
}

impl Cursor {
    /// A cursor that continues after the events in `delivered`.
    pub const fn live(delivered: VersionVector) -> Self {
        Self { delivered, witnesses: Witnesses::NONE, progress: Progress::Live }
    }

    /// A cursor that starts with a snapshot.
    pub const fn snapshot() -> Self {
        Self {
            delivered: VersionVector::new(),
            witnesses: Witnesses::NONE,
            progress: Progress::Start,
        }
    }

    /// The start of a snapshot of which the watcher may already have pages. It needs the changes since those.
    pub fn after_unknown_pages(&self, filter: &Filter) -> Self {
        Self { progress: Progress::Before(filter.start.clone()), ..self.clone() }
    }

    /// Whether the snapshot is complete, so that only changes follow.
    pub fn is_live(&self) -> bool {
        self.progress == Progress::Live
    }

    /// Whether changes of this key are delivered.
    fn follows(&self, key: &[u8]) -> bool {
        match &self.progress {
            Progress::Start => false,
            Progress::Before(next) => *key < **next,
            Progress::Live => true,
        }
    }

    /// The reason to start over, if the next changes are trimmed, or delivered writes may be lost.
    fn reset_reason(&self, extent: &Extent, filter: &Filter) -> Option<ResetReason> {
        let is_requested = |&(actor, _): &(Actor, u64)| filter.origins.includes(actor.region);
        let is_trimmed = |(actor, seq): (Actor, u64)| {
            let delivered = self.delivered.get(actor);
            delivered < seq && delivered < extent.trimmed.get(actor)
        };
        let needs_log = self.progress != Progress::Start;
        if needs_log && extent.frontier.iter().filter(is_requested).any(is_trimmed) {
            return Some(ResetReason::Trimmed);
        }
        let has_ended = |actor: Actor| {
            extent.members.last_ended(actor.region).is_some_and(|ended| ended.is_or_follows(actor))
        };
        let may_be_lost =
            |(actor, seq): (Actor, u64)| extent.frontier.get(actor) < seq && has_ended(actor);
        let is_lost = self.delivered.iter().filter(is_requested).any(may_be_lost);
        is_lost.then_some(ResetReason::StartedOver)
    }

    /// Whether `frontier` covers all delivered events of the requested origins.
    fn is_within(&self, frontier: &VersionVector, filter: &Filter) -> bool {
        self.delivered
            .iter()
            .filter(|(actor, _)| filter.origins.includes(actor.region))
            .all(|(actor, seq)| seq <= frontier.get(actor))
    }

    /// The actors with more changes in `upto` than were delivered, each with its next sequence
    /// number.
    fn undelivered(&self, upto: &VersionVector) -> Vec<(Actor, u64)> {
        let next = upto.iter().map(|(actor, seq)| (actor, self.delivered.get(actor) + 1, seq));
        next.filter(|(_, from, seq)| from <= seq).map(|(actor, from, _)| (actor, from)).collect()
    }

    /// Whether all requested events in `upto` were delivered, for the keys that `progress`
    /// includes.
    fn has_reached(&self, upto: &VersionVector, filter: &Filter) -> bool {
        let is_delivered = |(actor, seq): (Actor, u64)| {
            seq <= self.delivered.get(actor) || !filter.origins.includes(actor.region)
        };
        self.progress == Progress::Start || upto.iter().all(is_delivered)
    }

    /// Whether all dependencies of a change that belong to this feed were delivered.
    fn is_ready(&self, change: &Change, filter: &Filter) -> bool {
        change
            .depends_on
            .iter()
            .filter(|(actor, _)| filter.origins.includes(actor.region))
            .all(|(actor, seq)| seq <= self.delivered.get(actor))
    }

    /// The part of a change to deliver, if any.
    fn select(
        &self,
        change: Change,
        filter: &Filter,
        changes_of: ChangesOf,
    ) -> Option<FilteredChange> {
        let seen = change.depends_on.clone();
        let first = Dot { actor: change.actor, seq: change.first_seq };
        let size = change.deltas.len();
        let is_mark = crate::bounded::restock::Mark::among(&change);
        let follows = |key: &[u8]| changes_of == ChangesOf::AllKeys || self.follows(key);
        let matches = |delta: &Delta| {
            filter.includes_key(&delta.key) && follows(&delta.key) && !is_mark(delta)
        };
        let mut deltas: Vec<Delta> = change.deltas.into_iter().filter(matches).collect();
        // It is neither a put nor a deletion.
        deltas.retain(|it| !matches!(it.sibling.content, Content::CounterDeadline { .. }));
        (!deltas.is_empty()).then_some(FilteredChange { first, size, seen, deltas })
    }
}

/// The reason a watcher must start over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetReason {
    /// The change log no longer has the next changes.
    Trimmed,
    /// The watcher has writes of an ended incarnation that this region lacks and may never receive, or writes of
    /// another history.
    StartedOver,
}

/// The extent of a shard's data in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    pub frontier: VersionVector,
    /// The part of the change log that is trimmed.
    pub trimmed: VersionVector,
    pub members: Members,
    /// Whether the records match the frontier, because no staged ones remain to be folded in
    /// ([`crate::staging`]).
    pub is_exact: bool,
}

/// Some records, all read at the same time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub frontier: VersionVector,
    /// See [`Extent::is_exact`].
    pub is_exact: bool,
    /// Keys and records, tombstones included, in order of the keys.
    pub records: Vec<(Bytes, Record)>,
    /// The start of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
}

/// A shard's data in one namespace.
pub trait Source {
    type Error;

    fn extent(&self) -> Extent;

    /// The witnesses for a cursor that has delivered these events.
    fn witnesses(&self, delivered: &VersionVector) -> Witnesses;

    /// Whether these witnesses belong to another history. It sees at least what an earlier [`Self::extent`] has seen.
    fn refutes(&self, witnesses: &Witnesses) -> bool;

    /// An actor's changes from this sequence number on, each with its size: at least one, if there
    /// is any, and none after `bytes_max` is reached. `None` if the first of them is trimmed.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn changes(
        &self,
        actor: Actor,
        from_seq: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<(Change, usize)>>, Self::Error>;

    /// The records from `start` on, before `end`.
    ///
    /// # Errors
    /// If they cannot be read.
    fn page(&self, start: &Bytes, end: Option<&Bytes>) -> Result<Page, Self::Error>;
}

/// The part of a change that matches a filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilteredChange {
    /// The dot of the change's first write.
    pub first: Dot,
    /// The number of writes in the whole change.
    pub size: usize,
    /// All events that the origin had applied before the change.
    pub seen: VersionVector,
    /// At least one.
    pub deltas: Vec<Delta>,
}

/// The result of one [`Feed::step`], apart from the changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The watcher must discard everything delivered before. Then the step delivers nothing else.
    pub reset: Option<ResetReason>,
    /// A page of the snapshot.
    pub records: Vec<(Bytes, Record)>,
    /// Whether the snapshot is complete.
    pub is_done: bool,
    /// Whether the cursor has advanced, so that more may follow immediately.
    pub moved: bool,
    /// Whether there is more, but it cannot be delivered yet.
    pub waits: bool,
}

/// A watcher's feed of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Feed {
    cursor: Cursor,
    /// A page that was read. It is delivered after the changes up to its frontier.
    page: Option<Box<Page>>,
}

impl Feed {
    pub const fn new(cursor: Cursor) -> Self {
        Self { cursor, page: None }
    }

    pub const fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Delivers the next changes, up to `bytes_max`, or a page. `deliver` receives the changes,
    /// causes before effects, and returns the number of bytes that it adds to the size of each.
    ///
    /// # Errors
    /// If the source cannot be read, or `deliver` fails. The feed must not be used after that.
    pub fn step<S: Source>(
        &mut self,
        source: &S,
        filter: &Filter,
        changes_of: ChangesOf,
        bytes_max: usize,
        deliver: impl FnMut(FilteredChange) -> Result<usize, S::Error>,
    ) -> Result<Step, S::Error> {
        let extent = source.extent();
        if let Some(reason) = self.cursor.reset_reason(&extent, filter) {
            return Ok(self.reset(reason, source));
        }
        if source.refutes(&self.cursor.witnesses) {
            return Ok(self.reset(ResetReason::StartedOver, source));
        }
        if !self.cursor.is_within(&extent.frontier, filter) {
            return Ok(Step { waits: true, ..Step::default() });
        }
        self.fetch_page(source, filter, &extent)?;
        let upto = match &self.page {
            Some(page) => page.frontier.clone(),
            None => extent.frontier,
        };
        let before = self.cursor.delivered.clone();
        if !self.deliver_changes(source, filter, changes_of, &upto, bytes_max, deliver)? {
            return Ok(self.reset(ResetReason::Trimmed, source));
        }
        let mut step = Step::default();
        let is_behind = !self.cursor.has_reached(&upto, filter);
        match self.page.take_if(|_| !is_behind) {
            Some(page) => self.deliver_page(*page, &mut step),
            None => {
                step.moved = before != self.cursor.delivered;
                step.waits = !step.moved && (is_behind || !self.cursor.is_live());
            }
        }
        self.cursor.witnesses = source.witnesses(&self.cursor.delivered);
        Ok(step)
    }

    fn reset(&mut self, reason: ResetReason, source: &impl Source) -> Step {
        let delivered = source.extent().frontier;
        let witnesses = source.witnesses(&delivered);
        *self = Self::new(Cursor { delivered, witnesses, progress: Progress::Start });
        Step { reset: Some(reason), moved: true, ..Step::default() }
    }

    /// Reads the next page of a snapshot, if there is one and it can be delivered.
    fn fetch_page<S: Source>(
        &mut self,
        source: &S,
        filter: &Filter,
        extent: &Extent,
    ) -> Result<(), S::Error> {
        let start = match &self.cursor.progress {
            Progress::Live => return Ok(()),
            Progress::Start => &filter.start,
            Progress::Before(next) => next,
        };
        if self.page.is_none() && extent.is_exact {
            let mut page = source.page(start, filter.end.as_ref())?;
            page.records.retain(|(_, record)| {
                record.siblings().iter().any(|held| filter.origins.includes(held.dot.actor.region))
            });
            if page.is_exact && self.cursor.is_within(&page.frontier, filter) {
                self.page = Some(Box::new(page));
            }
        }
        Ok(())
    }

    fn deliver_page(&mut self, page: Page, step: &mut Step) {
        let Page { frontier, records, next, .. } = page;
        self.cursor.delivered = frontier;
        step.is_done = next.is_none();
        self.cursor.progress = next.map_or(Progress::Live, Progress::Before);
        step.records = records;
        step.moved = true;
    }

    /// Delivers the next changes that `upto` covers. Returns `false` if the log no longer has them.
    fn deliver_changes<S: Source>(
        &mut self,
        source: &S,
        filter: &Filter,
        changes_of: ChangesOf,
        upto: &VersionVector,
        bytes_max: usize,
        mut deliver: impl FnMut(FilteredChange) -> Result<usize, S::Error>,
    ) -> Result<bool, S::Error> {
        let cursor = &mut self.cursor;
        if cursor.progress == Progress::Start {
            return Ok(true);
        }
        let excluded = upto.iter().filter(|(actor, _)| !filter.origins.includes(actor.region));
        excluded.for_each(|(actor, seq)| cursor.delivered.advance(actor, seq));
        let mut waiting = Vec::new();
        for (actor, from) in cursor.undelivered(upto) {
            let Some(changes) = source.changes(actor, from, bytes_max)? else { return Ok(false) };
            let is_covered = |(change, _): &(Change, usize)| upto.covers(change.last());
            waiting.push(changes.into_iter().take_while(is_covered).collect::<VecDeque<_>>());
        }
        let mut bytes = 0;
        while bytes < bytes_max {
            let ready = |changes: &mut VecDeque<(Change, usize)>| {
                changes.pop_front_if(|(change, _)| cursor.is_ready(change, filter))
            };
            let Some((change, size)) = waiting.iter_mut().find_map(ready) else { break };
            bytes += size;
            cursor.delivered.add(change.last());
            if let Some(selected) = cursor.select(change, filter, changes_of) {
                bytes += deliver(selected)?;
            }
        }
        Ok(true)
    }
}

/// Whether a write still determines the record of its key. A copy that applies only such writes
/// ends up with the region's data, without resolving conflicts itself.
pub fn is_current(written: &Sibling, record: Option<&Record>) -> bool {
    match written.content {
        Content::Restated { .. } => record.is_some_and(|record| {
            crate::document::shown(record).is_some_and(|(held, _)| held.dot == written.dot)
        }),
        Content::CounterDeadline { .. } => false,
        Content::Removed => record.is_none_or(|it| it.is_dead() || crate::document::is_removed(it)),
        Content::Value { .. } | Content::Count { .. } | Content::Root { .. } => record
            .is_some_and(|record| record.siblings().iter().any(|held| held.dot == written.dot)),
        Content::Tombstone | Content::Expired { .. } | Content::CounterTombstone { .. } => {
            record.is_none_or(Record::is_dead)
        }
    }
}

/// The writes that are known to be concurrent with a write of the same key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conflict {
    /// The write that won against it.
    pub lost_to: Option<(Dot, LedgerId)>,
    /// Writes that lost to it.
    pub beat: Vec<(Dot, LedgerId)>,
    /// Writes whose values the key also holds.
    pub beside: Vec<Dot>,
}

impl Conflict {
    pub fn is_none(&self) -> bool {
        self.lost_to.is_none() && self.beat.is_empty() && self.beside.is_empty()
    }
}

/// Finds the conflicts of a write in the ledger and in the present record of its key.
///
/// If the write was replaced since, it may have won against more writes than this finds, because
/// the record has only the last write of each actor.
///
/// # Errors
/// Those of `ledger`.
pub fn conflict_of<E>(
    namespace: NamespaceId,
    delta: &Delta,
    seen: &VersionVector,
    record: Option<&Record>,
    mut ledger: impl FnMut(LedgerId) -> Result<Option<LedgerEntry>, E>,
) -> Result<Conflict, E> {
    let dot = delta.sibling.dot;
    let id = ledger_id(namespace, &delta.key, dot);
    let lost_to = ledger(id)?.map(|entry| (entry.winner, id));
    let mut conflict = Conflict { lost_to, ..Conflict::default() };
    let Some(record) = record else { return Ok(conflict) };
    for (actor, seq) in record.context().iter() {
        let other = Dot { actor, seq };
        if actor != dot.actor && !seen.covers(other) {
            let id = ledger_id(namespace, &delta.key, other);
            if ledger(id)?.is_some_and(|entry| entry.winner == dot) {
                conflict.beat.push((other, id));
            }
        }
    }
    let held: Vec<Dot> = record.concurrent().map(|held| held.dot).collect();
    if held.contains(&dot) {
        conflict.beside = held.into_iter().filter(|&other| other != dot).collect();
    }
    Ok(conflict)
}

/// The id of a write's ledger entry, whether it exists or not.
fn ledger_id(namespace: NamespaceId, key: &Bytes, loser: Dot) -> LedgerId {
    let (time, content) = (HybridTime::ZERO, Content::Tombstone);
    let loser =
        Sibling { epoch: crate::policy::Epoch::ZERO, dot: loser, time, request: None, content };
    let (winner, cause) = (loser.dot, Cause::Rule);
    let key = key.clone();
    LedgerEntry { key, loser, winner, winner_time: time, cause, recorded_at: time }.id(namespace)
}

#[cfg(test)]
mod tests;
