//! The history of one key: its writes in the record, the change log and the ledger.
//!
//! Neither the log nor the ledger has an index by key, so a search reads them from the newest entry, and
//! stops after a fixed amount. It lists the current values first, then the writes in the log, and then the
//! dropped values that only the ledger still has.
//!
//! Invariants:
//! * Each write is listed once, even if the log is trimmed between two pages.
//! * Writes that are applied after the first page are not listed.
//! * A [`Position`] contains no key and no value, and is valid on every replica of the shard.

mod log;

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;
use tombolo_core::{
    Actor, Change, Content, DecodeError, Dot, HybridTime, NamespaceId, Record, Rule, VersionVector,
    codec::{Codec, Reader, Writer},
    document::node_key,
    element,
    ledger::{LedgerHead, LedgerId, LedgerPosition},
    record::{Delta, Sibling},
    stamp::Stamp,
    typed::hidden_assignments,
};

use self::log::{Logs, made_at, seen_by};
use crate::{ShardStore, StorageError};

/// What one page may read of the log or the ledger: more than the log keeps by default.
pub const READ_BYTES_MAX: usize = 16 << 20;
/// What reading an entry costs, in addition to its size.
const ENTRY_COST_BYTES: usize = 32;
/// A page ends when its writes have this size.
const PAGE_BYTES: usize = 2 << 20;
/// The approximate size of a listed write without its key, value and superseded dots.
const WRITE_BYTES: usize = 512;
/// The most overwritten writes that a position remembers.
const OVERWRITTEN_MAX: usize = 128;
const POSITION_VERSION: u8 = 1;

/// A page of a history.
#[derive(Clone, Debug)]
pub struct Query {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The user's key.
    pub key: Bytes,
    /// `None` for the first page.
    pub position: Option<Position>,
    /// The most writes. Current values may exceed it.
    pub limit: usize,
    /// Longer values are cut.
    pub value_bytes_max: usize,
    pub read_bytes_max: usize,
    pub now: HybridTime,
}

/// Where a search continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The last event of each actor that was not found in the log.
    unread: BTreeMap<Actor, u64>,
    /// No unread event has a later time.
    unread_until: HybridTime,
    /// The current values, which the first page has listed.
    listed: Vec<Dot>,
    /// Unread writes that a listed one has replaced, with its dot and time.
    overwritten: BTreeMap<Dot, (Dot, HybridTime)>,
    /// The events that the listed writes had seen.
    seen: VersionVector,
    /// The last entry that was read of the ledger, which follows the log.
    ledger: Option<LedgerPosition>,
    /// When a document last expired, with all writes of its fields until then.
    expired_until: Option<HybridTime>,
}

impl Position {
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| {
            writer.u8(POSITION_VERSION);
            self.unread.encode(writer);
            self.unread_until.encode(writer);
            self.listed.encode(writer);
            self.overwritten.encode(writer);
            self.seen.encode(writer);
            self.ledger.encode(writer);
            self.expired_until.iter().for_each(|time| time.encode(writer));
        })
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("position in a history", POSITION_VERSION, bytes, |reader| {
            Ok(Self {
                unread: Codec::decode(reader)?,
                unread_until: Codec::decode(reader)?,
                listed: Codec::decode(reader)?,
                overwritten: Codec::decode(reader)?,
                seen: Codec::decode(reader)?,
                ledger: Codec::decode(reader)?,
                expired_until: (reader.remaining() > 0)
                    .then(|| Codec::decode(reader))
                    .transpose()?,
            })
        })
    }

    /// The position in the form that nodes below release level 6 can read.
    #[must_use]
    pub fn without_expiry(self) -> Self {
        Self { expired_until: None, ..self }
    }

    fn is_unread(&self, dot: Dot) -> bool {
        self.unread.get(&dot.actor).is_some_and(|&last| dot.seq <= last)
    }
}

/// What has become of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    Current,
    Overwritten,
    /// With its entry of the ledger.
    Lost(LedgerId, LedgerHead),
    /// None of the others is known.
    Gone,
}

/// A write of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key of its record, which is that of an element in typed namespaces.
    pub key: Bytes,
    /// With the beginning of its value.
    pub sibling: Sibling,
    /// The length of the whole value.
    pub value_bytes: usize,
    pub supersedes: Vec<Dot>,
    pub overwritten_by: Option<(Dot, HybridTime)>,
    pub fate: Fate,
    /// Whether its value has expired, or it is the expiry of a value.
    pub has_expired: bool,
    /// With the number of the client. Only while the log has the write.
    pub stamp: Option<Stamp>,
}

/// The result of a [`Query`].
#[derive(Clone, Debug)]
pub struct Page {
    /// The newest first.
    pub writes: Vec<Write>,
    /// `None` after the last page.
    pub next: Option<Position>,
    /// All writes with a later time are listed by now. `None` if all writes are.
    pub complete_since: Option<HybridTime>,
}

/// Collects one page.
struct Search<'a> {
    store: &'a ShardStore,
    query: &'a Query,
    position: Position,
    /// The record of an untyped key.
    record: Option<Record>,
    /// Each with the events that its origin had seen, if they are known.
    writes: Vec<(Write, VersionVector)>,
    page_bytes: usize,
    read_bytes: usize,
    /// Earlier times than the position's `unread_until`, for single actors.
    unread_until: BTreeMap<Actor, HybridTime>,
}

impl ShardStore {
    /// Returns a page of the history of a key. It may be empty although more follow.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub fn history(&self, query: &Query) -> Result<Page, StorageError> {
        // Read before the record, which then has the effects of all these events.
        let mut applied = self.frontier(query.namespace);
        let is_typed = query.rule.is_typed();
        let record = if is_typed { None } else { self.record(query.namespace, &query.key)? };
        record.iter().for_each(|record| applied.join(record.context()));
        let position = query.position.clone().unwrap_or_else(|| Position {
            unread: applied.iter().collect(),
            unread_until: query.now,
            listed: Vec::new(),
            overwritten: BTreeMap::new(),
            seen: VersionVector::new(),
            ledger: None,
            expired_until: None,
        });
        let mut search = Search {
            store: self,
            query,
            position,
            record,
            writes: Vec::new(),
            page_bytes: 0,
            read_bytes: 0,
            unread_until: BTreeMap::new(),
        };
        if query.position.is_none() {
            search.list_current()?;
        }
        let is_log_read = search.position.ledger.is_some() || search.read_log()?;
        let is_last = is_log_read && (search.position.unread.is_empty() || search.read_ledger()?);
        self.inner.check_unsealed(query.namespace)?;
        Ok(search.into_page(is_last))
    }
}

impl Search<'_> {
    fn is_full(&self) -> bool {
        self.query.limit <= self.writes.len() || PAGE_BYTES <= self.page_bytes
    }

    fn list_current(&mut self) -> Result<(), StorageError> {
        let Query { namespace, key, .. } = self.query;
        if self.query.rule == Rule::Json
            && let Some(root) = self.store.record(*namespace, &node_key(key, &[]))?
        {
            let deadline = root.siblings().first().and_then(|held| root.expiry_of(held));
            self.position.expired_until = deadline.filter(|&time| time <= self.query.now);
        }
        let siblings = self.record.as_ref().map(|it| it.siblings().to_vec()).unwrap_or_default();
        let value_bytes_max = self.query.value_bytes_max.min(PAGE_BYTES / siblings.len().max(1));
        for sibling in siblings {
            let Dot { actor, seq } = sibling.dot;
            let change = self.store.inner.change_at_or_before(*namespace, actor, seq)?;
            let change = change.filter(|change| seq <= change.last().seq);
            let stamp = change.as_ref().and_then(stamp_of);
            let mut deltas = change.into_iter().flat_map(|change| change.deltas);
            let logged = deltas.find(|delta| delta.sibling.dot == sibling.dot);
            let supersedes = logged.map(|delta| delta.supersedes).unwrap_or_default();
            self.position.listed.push(sibling.dot);
            let write = Write::new(key, &sibling, supersedes, Fate::Current, value_bytes_max);
            self.add(Write { stamp, ..write }, VersionVector::new());
        }
        Ok(())
    }

    /// Lists the writes in the log. Returns whether it has reached its beginning.
    fn read_log(&mut self) -> Result<bool, StorageError> {
        let Query { namespace, rule, key, read_bytes_max, .. } = self.query;
        let prefix = element::prefix(key, &[]);
        let is_of_key =
            |it: &Delta| if rule.is_typed() { it.key.starts_with(&prefix) } else { it.key == *key };
        let unread = self.position.unread.iter().map(|(&actor, &seq)| (actor, seq));
        let mut logs = Logs::new(&self.store.inner, *namespace, unread)?;
        while self.read_bytes < *read_bytes_max {
            let Some(stored) = logs.next()? else { return Ok(true) };
            let change = stored.decoded;
            self.read_bytes += ENTRY_COST_BYTES + stored.bytes.len();
            self.narrow_unread_times(&change);
            let is_mark = tombolo_core::bounded::restock::Mark::among(&change);
            for delta in change
                .deltas
                .iter()
                .rev()
                .filter(|it| is_of_key(it) && !is_mark(it) && !it.sibling.content.is_restated())
            {
                let dot = delta.sibling.dot;
                if self.position.is_unread(dot) && !self.list_logged(&change, delta)? {
                    self.position.unread.insert(dot.actor, dot.seq);
                    return Ok(false);
                }
            }
            match change.first_seq - 1 {
                0 => self.position.unread.remove(&change.actor),
                seq => self.position.unread.insert(change.actor, seq),
            };
        }
        Ok(false)
    }

    /// Notes that the unread events which a change depends on are not later than it.
    fn narrow_unread_times(&mut self, change: &Change) {
        let Some(time) = made_at(change) else { return };
        for (&actor, &seq) in &self.position.unread {
            if actor == change.actor || seq <= change.depends_on.get(actor) {
                let until = self.unread_until.entry(actor).or_insert(time);
                *until = time.min(*until);
            }
        }
    }

    /// Lists a write of the log. Returns false if the page has no room for it.
    fn list_logged(&mut self, change: &Change, delta: &Delta) -> Result<bool, StorageError> {
        let Delta { key, sibling, supersedes, .. } = delta;
        let seen = seen_by(change, sibling.dot.seq);
        if self.position.listed.contains(&sibling.dot) {
            self.position.seen.join(&seen);
            let listed = self.writes.iter_mut().find(|(it, _)| it.sibling.dot == sibling.dot);
            listed.into_iter().for_each(|(_, unknown)| unknown.join(&seen));
            return Ok(true);
        }
        if self.is_full() {
            return Ok(false);
        }
        let overwritten_by = self.overwriter(key, sibling);
        let fate = self.fate(key, sibling, overwritten_by.is_some())?;
        let write = Write::new(key, sibling, supersedes.clone(), fate, self.query.value_bytes_max);
        self.add(Write { overwritten_by, stamp: stamp_of(change), ..write }, seen);
        Ok(true)
    }

    /// A listed write that has replaced this one. A write does not name the deletions that it replaces if
    /// they have left no sibling.
    fn overwriter(&mut self, key: &Bytes, sibling: &Sibling) -> Option<(Dot, HybridTime)> {
        self.position.overwritten.remove(&sibling.dot).or_else(|| {
            let mut later = self.writes.iter().rev().filter(|_| sibling.content.is_deletion());
            let (by, _) = later.find(|(it, seen)| it.key == *key && seen.covers(sibling.dot))?;
            Some((by.sibling.dot, by.sibling.time))
        })
    }

    fn fate(
        &self,
        key: &Bytes,
        sibling: &Sibling,
        has_overwriter: bool,
    ) -> Result<Fate, StorageError> {
        let Query { namespace, rule, .. } = *self.query;
        let element = if rule.is_typed() { self.store.record(namespace, key)? } else { None };
        let record = element.as_ref().or(self.record.as_ref());
        let is_current = |record: &Record| {
            record.siblings().iter().any(|held| held.dot == sibling.dot)
                && hidden_assignments(rule, key, record)
                    .iter()
                    .all(|it| it.loser.dot != sibling.dot)
        };
        if record.is_some_and(is_current) {
            return Ok(Fate::Current);
        }
        let id = LedgerId::of(namespace, key, sibling.dot);
        if let Some(entry) = self.store.ledger_entry(namespace, id)?
            && let Some(head) = self.store.ledger_head(namespace, entry.position(namespace))?
        {
            return Ok(Fate::Lost(id, head));
        }
        let is_deletion = sibling.content.is_deletion();
        let was_seen = !rule.is_typed() && self.position.seen.covers(sibling.dot);
        Ok(if has_overwriter || (is_deletion && was_seen) {
            Fate::Overwritten
        } else if is_deletion && record.is_none_or(|it| it.siblings().is_empty()) {
            Fate::Current
        } else {
            Fate::Gone
        })
    }

    /// Lists the dropped values that the log does not have. Returns whether it has reached the beginning
    /// of the ledger.
    fn read_ledger(&mut self) -> Result<bool, StorageError> {
        let (store, query) = (self.store, self.query);
        let mut result = Ok(true);
        store.each_conflict(
            query.namespace,
            HybridTime::ZERO,
            self.position.ledger,
            |at, head| {
                let is_wanted = element::user_key(query.rule, &head.key) == query.key
                    && self.position.is_unread(head.loser)
                    && !self.position.listed.contains(&head.loser);
                if query.read_bytes_max <= self.read_bytes || (is_wanted && self.is_full()) {
                    result = Ok(false);
                    return false;
                }
                self.read_bytes += 4 * ENTRY_COST_BYTES + head.key.len();
                self.position.ledger = Some(at);
                if is_wanted && let Err(error) = self.list_dropped(at.id, head) {
                    result = Err(error);
                }
                result.is_ok()
            },
        )?;
        result
    }

    fn list_dropped(&mut self, id: LedgerId, head: LedgerHead) -> Result<(), StorageError> {
        let Some(entry) = self.store.ledger_entry(self.query.namespace, id)? else { return Ok(()) };
        self.read_bytes += usize::try_from(head.bytes).unwrap_or(self.query.read_bytes_max);
        let (overwritten_by, fate) =
            (self.overwriter(&entry.key, &entry.loser), Fate::Lost(id, head));
        let write =
            Write::new(&entry.key, &entry.loser, Vec::new(), fate, self.query.value_bytes_max);
        self.add(Write { overwritten_by, ..write }, VersionVector::new());
        Ok(())
    }

    fn add(&mut self, write: Write, seen: VersionVector) {
        let by = (write.sibling.dot, write.sibling.time);
        if self.query.rule == Rule::Json && write.sibling.content.is_expiry() {
            self.position.expired_until = self.position.expired_until.max(Some(write.sibling.time));
        }
        self.position.overwritten.extend(write.supersedes.iter().map(|&dot| (dot, by)));
        self.position.seen.join(&seen);
        self.page_bytes += WRITE_BYTES + 2 * write.key.len() + 32 * write.supersedes.len();
        self.page_bytes += write.sibling.content.data().map_or(0, Bytes::len);
        self.writes.push((write, seen));
    }

    fn into_page(self, is_last: bool) -> Page {
        let Self { mut position, writes, unread_until, query, .. } = self;
        let until = |actor| unread_until.get(actor).copied().unwrap_or(position.unread_until);
        let complete_since = position.unread.keys().map(until).max();
        position.unread_until = complete_since.unwrap_or(position.unread_until);
        // The log is read backward, so the highest sequence numbers are needed first.
        while position.overwritten.len() > OVERWRITTEN_MAX
            && let Some(&oldest) = position.overwritten.keys().min_by_key(|dot| dot.seq)
        {
            position.overwritten.remove(&oldest);
        }
        let mut writes: Vec<Write> = writes.into_iter().map(|(write, _)| write).collect();
        for Write { sibling, fate, has_expired, .. } in &mut writes {
            // A touch moves the deadline of a counter's share without replacing it.
            let is_share = matches!(sibling.content, Content::Count { .. });
            *has_expired = sibling.content.is_expiry()
                || (sibling.content.has_expired(query.now)
                    && !(is_share && *fate == Fate::Current))
                || Some(sibling.time) <= position.expired_until;
        }
        writes.sort_by_key(|write| Reverse(write.sibling.time));
        Page { writes, next: (!is_last).then_some(position), complete_since }
    }
}

impl Write {
    fn new(
        key: &Bytes,
        sibling: &Sibling,
        supersedes: Vec<Dot>,
        fate: Fate,
        value_bytes_max: usize,
    ) -> Self {
        let (value_bytes, mut sibling) =
            (sibling.content.data().map_or(0, Bytes::len), sibling.clone());
        if let Content::Value { data, .. } | Content::Root { data, .. } = &mut sibling.content {
            data.truncate(value_bytes_max);
        }
        Self {
            key: key.clone(),
            sibling,
            value_bytes,
            supersedes,
            overwritten_by: None,
            fate,
            has_expired: false,
            stamp: None,
        }
    }
}

fn stamp_of(change: &Change) -> Option<Stamp> {
    Some(Stamp { client: change.client().unwrap_or(0), ..change.stamp.clone()? })
}

#[cfg(test)]
mod tests;
