//! Replays the history of one key twice: as it is, and with only the kept writes.
//!
//! A kept write names the siblings that it has replaced, but these may be removed ones. So in the second replay, it
//! replaces all that it had seen, except what it has left in the record.
//!
//! Invariant: an element that only kept writes have changed is never repaired.

mod counter;
mod document;
mod repair;
mod siblings;
mod timeline;
mod touches;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, HybridTime, Record, Rule, VersionVector,
    document::{OBJECT, is_root},
    element::{self, Element, Kind, Part},
    lock::{Term, is_lock_key},
    record::{Delta, Sibling},
    stamp::Purpose,
};

pub use self::repair::Repair;
use self::{counter::Counter, document::Roots, siblings::Siblings, touches::Touches};
use super::selection::Event;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Kept,
    Removed,
    /// A write of an undo, or of its cancellation.
    Undo,
    /// A kept value expires by its own deadline, so an expiry is neither kept nor removed.
    Expiry,
}

pub(super) struct Replay {
    rule: Rule,
    key: Bytes,
    /// What was written until then is never brought back.
    erased: Option<u64>,
    /// The first write of each actor that does not count as erased by its time.
    unerased: Vec<Dot>,
    /// The writes that count as erased, each with its record, and whether it is kept.
    erased_writes: Vec<(Bytes, Dot, bool)>,
    /// Whether a write with a later time counts as erased, because an erased write has seen it.
    has_erased_causes: bool,
    /// The records as they are.
    actual: BTreeMap<Bytes, Record>,
    /// The keys of those with a value. Except in a document, removed values do not count.
    live: BTreeSet<Bytes>,
    /// The siblings that the kept writes leave of each record, except for counters.
    kept: BTreeMap<Bytes, Vec<Sibling>>,
    /// By their paths.
    counters: BTreeMap<Vec<Bytes>, Counter>,
    siblings: Siblings,
    touches: Touches,
    actual_roots: Roots,
    kept_roots: Roots,
    /// The records that other writes have changed.
    touched: BTreeSet<Bytes>,
    /// The values that undos have written.
    copies: BTreeSet<Dot>,
    /// The values that removed writes have written.
    removed_values: BTreeSet<Dot>,
    /// The marks that other writes have left for removed fields of a document.
    other_removals: BTreeSet<Dot>,
    /// The deadlines of all writes, in milliseconds, and whether a policy has given each to a write of an undo.
    deadlines: BTreeMap<u64, bool>,
    /// The first removed write of each actor.
    removed: Vec<Dot>,
    /// The first write of each actor that is removed, or that an undo has made.
    others: Vec<Dot>,
    /// Whether a client's kept write has seen a removed one.
    pub(super) is_rewritten: bool,
    /// Why the key cannot be repaired.
    left: Option<&'static str>,
}

/// Whether the origin of a write had seen another one.
fn has_seen(event: &Event, write: &Delta, dot: Dot) -> bool {
    event.seen.covers(dot)
        || (dot.actor == write.sibling.dot.actor && dot.seq < write.sibling.dot.seq)
}

/// The later of two deadlines, where `None` means never.
fn later(left: Option<HybridTime>, right: Option<HybridTime>) -> Option<HybridTime> {
    Some(left?.max(right?))
}

/// The deadline that a write has, or gives.
const fn deadline_in(content: &Content) -> Option<HybridTime> {
    match content {
        Content::CounterDeadline { expire, .. } => Some(*expire),
        _ => content.expire(),
    }
}

fn add_if_first(firsts: &mut Vec<Dot>, dot: Dot) {
    if firsts.iter().all(|known| known.actor != dot.actor) {
        firsts.push(dot);
    }
}

impl Replay {
    pub(super) fn new(rule: Rule, key: Bytes, erased: Option<u64>) -> Self {
        Self {
            rule,
            key,
            erased,
            unerased: Vec::new(),
            erased_writes: Vec::new(),
            has_erased_causes: false,
            actual: BTreeMap::new(),
            live: BTreeSet::new(),
            kept: BTreeMap::new(),
            counters: BTreeMap::new(),
            siblings: Siblings::default(),
            touches: Touches::default(),
            actual_roots: Roots::default(),
            kept_roots: Roots::default(),
            touched: BTreeSet::new(),
            copies: BTreeSet::new(),
            removed_values: BTreeSet::new(),
            other_removals: BTreeSet::new(),
            deadlines: BTreeMap::new(),
            removed: Vec::new(),
            others: Vec::new(),
            is_rewritten: false,
            left: None,
        }
    }

    fn leave(&mut self, reason: &'static str) {
        self.left.get_or_insert(reason);
    }

    fn is_erased(&self, ms: u64) -> bool {
        self.erased.is_some_and(|erased| ms <= erased)
    }

    /// The erased writes that are still in effect, because the erasure is running, or had ended before their clock got there.
    fn lingering(&self) -> impl Iterator<Item = &(Bytes, Dot, bool)> {
        self.erased_writes.iter().filter(|(key, dot, _)| {
            let siblings = self.actual[key].siblings();
            let has = |held: &Sibling| match held.content {
                Content::Count { count, .. } => count.since <= dot.seq,
                _ => held.dot == *dot && held.content.is_present(),
            };
            let deletes = |held: &Sibling| matches!(held.content, Content::CounterTombstone { upto, .. } if dot.seq <= upto);
            siblings.iter().any(has) && !siblings.iter().any(deletes)
        })
    }

    fn note_unerased(&mut self, dot: Dot) {
        if self.erased.is_some() {
            add_if_first(&mut self.unerased, dot);
        }
    }

    /// What an erased write has seen is erased, too, although a wrong clock may have given it a later time.
    fn erase_causes(&mut self, event: &Event) {
        if self.unerased.iter().any(|&dot| event.seen.covers(dot)) {
            self.kept
                .values_mut()
                .for_each(|kept| kept.retain(|held| !event.seen.covers(held.dot)));
            self.counters.clear();
            self.kept_roots.forget(&event.seen);
            self.has_erased_causes = true;
        }
    }

    fn element(&self, key: &[u8]) -> Option<Element> {
        self.rule.is_typed().then(|| Element::from_key(key)).flatten()
    }

    /// Adds a record of the backup.
    pub(super) fn begin_with(&mut self, key: Bytes, record: Record) {
        let is_erased = self.is_erased(record.latest_time().physical_ms());
        if self.rule == Rule::Json && is_root(&key) {
            self.actual_roots.begin_with(&record);
            if !is_erased {
                self.kept_roots.begin_with(&record);
            }
        }
        for held in record.siblings() {
            self.note_deadline(held, Class::Kept);
            match is_erased {
                true if held.content.is_present() => {
                    self.erased_writes.push((key.clone(), held.dot, true))
                }
                true => {}
                false => self.note_unerased(held.dot),
            }
        }
        match self.element(&key) {
            _ if is_erased => {}
            Some(element @ Element { part: Part::Share(_), .. }) => {
                self.counters
                    .entry(element.path.clone())
                    .or_default()
                    .begin_with(&element, &record);
            }
            _ => _ = self.kept.insert(key.clone(), record.siblings().to_vec()),
        }
        self.live.extend((!record.is_dead()).then(|| key.clone()));
        self.actual.insert(key, record);
    }

    /// Adds the next event in causal order. `is_selected`: by any plan, even a cancelled one.
    pub(super) fn add(&mut self, event: &Event, class: Class, is_selected: bool) {
        if self.left.is_some() {
            return;
        }
        let is_erased = self.is_erased(event.not_before);
        let is_addition = event
            .writes
            .iter()
            .all(|write| matches!(write.0.sibling.content, Content::Count { .. }));
        match is_erased {
            // It hides nothing, so the erasure itself finds the earlier writes.
            true if is_addition => {}
            true => self.erase_causes(event),
            false => self.note_unerased(event.dot()),
        }
        for write in event.writes.iter().map(|write| &write.0) {
            let added = self.apply(event, write, class);
            if !is_erased {
                let replayed = self.replay(event, write, added, class, is_selected);
                replayed.unwrap_or_else(|reason| self.leave(reason));
            } else if write.sibling.content.is_present() {
                let is_kept = class == Class::Kept;
                self.erased_writes.push((write.key.clone(), write.sibling.dot, is_kept));
            }
        }
        if is_erased {
            return;
        }
        if self.rule == Rule::Json {
            self.add_edit(event, class);
        }
        match class {
            Class::Removed => {
                add_if_first(&mut self.removed, event.dot());
                add_if_first(&mut self.others, event.dot());
            }
            Class::Undo => add_if_first(&mut self.others, event.dot()),
            Class::Kept if event.purpose == Purpose::Upkeep => {}
            Class::Kept if !is_addition && self.has_seen_removed(event) => {
                self.is_rewritten = true;
                self.check_emptied(event);
            }
            Class::Kept | Class::Expiry => {}
        }
    }

    /// Applies a write to its actual record, and returns what it adds to a counter.
    fn apply(&mut self, event: &Event, write: &Delta, class: Class) -> i128 {
        self.note_deadline(&write.sibling, class);
        if class == Class::Removed && matches!(self.rule, Rule::Set | Rule::Map | Rule::Counter) {
            self.removed_values.insert(write.sibling.dot);
        }
        let record = self.actual.entry(write.key.clone()).or_default();
        let added = counter::amount(record, write);
        record.apply(write, &event.seen, self.rule);
        let counts =
            |held: &Sibling| held.content.is_present() && !self.removed_values.contains(&held.dot);
        if record.siblings().iter().any(counts) {
            self.live.insert(write.key.clone());
        } else {
            self.live.remove(&write.key);
        }
        added
    }

    /// Applies a write to what the kept writes make. Fails if the result is unknown.
    fn replay(
        &mut self,
        event: &Event,
        write: &Delta,
        added: i128,
        class: Class,
        is_selected: bool,
    ) -> Result<(), &'static str> {
        let element = self.element(&write.key);
        if class != Class::Kept {
            self.note_change(write, element.as_ref(), class);
        }
        if let Some(Element { path, part: Part::Share(owner), .. }) = element {
            let has_seen_other = self.has_seen_other(event);
            let counter = self.counters.entry(path).or_default();
            return counter.add(event, (owner, &write.sibling), added, class, has_seen_other);
        }
        match self.rule {
            Rule::Siblings => {
                let kept = self.kept.entry(write.key.clone()).or_default();
                let is_same = |held: &Sibling| held.content.data() == write.sibling.content.data();
                if class == Class::Kept && self.touches.repeats(write) && !kept.iter().any(is_same)
                {
                    return Err("a later put or touch has repeated a selected value");
                }
                self.siblings.add(kept, event, write, (class, is_selected))?;
            }
            // An edit is judged whole.
            Rule::Json => {}
            _ if class != Class::Kept => {}
            Rule::Lww => {
                let kept = self.kept.get(&write.key).map_or(&[][..], Vec::as_slice);
                if let Some(sibling) = self.touches.adapt(event, write, kept)? {
                    self.keep(event, write, sibling);
                }
            }
            _ => self.keep(event, write, write.sibling.clone()),
        }
        Ok(())
    }

    fn has_seen_removed(&self, event: &Event) -> bool {
        self.removed.iter().any(|&dot| event.seen.covers(dot))
    }

    fn has_seen_other(&self, event: &Event) -> bool {
        self.others.iter().any(|&dot| event.seen.covers(dot))
    }

    /// An undo writes only the deadlines of earlier writes, so a new one comes from a policy.
    fn note_deadline(&mut self, write: &Sibling, class: Class) {
        if let Some(deadline) = deadline_in(&write.content) {
            self.deadlines.entry(deadline.physical_ms()).or_insert(class == Class::Undo);
        }
    }

    /// A policy gives its default deadline to a value that an undo writes without one.
    fn is_same_deadline(&self, present: Option<HybridTime>, wanted: Option<HybridTime>) -> bool {
        match (present.map(HybridTime::physical_ms), wanted.map(HybridTime::physical_ms)) {
            (Some(present), None) => self.deadlines.get(&present) == Some(&true),
            (present, wanted) => present == wanted,
        }
    }

    /// Notes a write that is not kept.
    fn note_change(&mut self, write: &Delta, element: Option<&Element>, class: Class) {
        self.touched.insert(write.key.clone());
        self.copies.extend((class == Class::Undo).then_some(write.sibling.dot));
        if write.sibling.content == Content::Removed {
            self.other_removals.insert(write.sibling.dot);
        }
        if !self.rule.is_typed() {
            self.touches.note(&write.sibling);
        }
        if class != Class::Removed {
            return;
        }
        if element.is_some_and(|element| matches!(element.part.kind(), Kind::Max | Kind::Min)) {
            self.left =
                Some("the values that have lost to its maximum or minimum were never logged");
        }
        let mut values = self.kept.get(&write.key).into_iter().flatten().chain([&write.sibling]);
        if self.rule == Rule::Lww
            && is_lock_key(&self.key)
            && values.any(|held| Term::of(held).is_some())
        {
            self.left = Some("it is a lock");
        }
    }

    /// Adds `sibling` for a kept write, in place of what the write has seen.
    fn keep(&mut self, event: &Event, write: &Delta, sibling: Sibling) {
        let element = self.element(&write.key);
        let element = element.as_ref();
        // In a document, anything but an object replaces the fields below it. In a map, only a deletion has no value.
        let is_whole = match self.rule {
            Rule::Json => sibling.content.data().is_none_or(|data| *data != OBJECT),
            Rule::Map | Rule::Counter => {
                sibling.content == Content::Tombstone
                    && write.supersedes.is_empty()
                    && write.evicted.dots.is_empty()
                    && element.is_some_and(|it| {
                        it.part
                            == Part::Whole(if self.rule == Rule::Map {
                                Kind::Register
                            } else {
                                Kind::Flag
                            })
                    })
            }
            _ => false,
        };
        let below = element
            .filter(|_| is_whole)
            .map(|element| Bytes::from(element::prefix(&self.key, &element.path)));
        let (actual, copies) = (&self.actual, &self.copies);
        let mut emptied = Vec::new();
        let start = below.as_ref().unwrap_or(&write.key);
        for (key, values) in self
            .kept
            .range_mut(start.clone()..)
            .take_while(|(key, _)| *key == start || (is_whole && key.starts_with(start)))
        {
            let left = actual.get(key).map_or(&[][..], Record::siblings);
            let is_left = |held: &Sibling| {
                left.iter().any(|other| {
                    other.dot == held.dot
                        || (copies.contains(&other.dot)
                            && event.seen.covers(other.dot)
                            && other.content.data() == held.content.data())
                })
            };
            values.retain(|held| !has_seen(event, write, held.dot) || is_left(held));
            emptied.extend(values.is_empty().then(|| key.clone()));
        }
        for key in emptied {
            self.kept.remove(&key);
        }
        if let Some(Element { path, .. }) = element.filter(|_| is_whole) {
            let below = self.counters.iter_mut().filter(|(other, _)| other.starts_with(path));
            below.for_each(|(_, counter)| counter.delete_hidden(event, write.sibling.dot));
        }
        // Other deletions leave nothing in a record.
        if self.rule == Rule::Lww
            || sibling.content.is_present()
            || sibling.content == Content::Removed
        {
            self.kept.entry(write.key.clone()).or_default().push(sibling);
        }
    }

    /// A write that leaves only removed values in a set, a map or a counter may have meant to delete all of it. Then what a
    /// removed write had deleted, or had kept the write's context from deleting, must not return, but the change does not tell.
    fn check_emptied(&mut self, event: &Event) {
        if !matches!(self.rule, Rule::Set | Rule::Map | Rule::Counter) {
            return;
        }
        let deleted = event.writes.iter().map(|write| &write.0).filter(|write| {
            matches!(write.sibling.content, Content::Tombstone | Content::CounterTombstone { .. })
        });
        let mut after = event.seen.clone();
        event.writes.iter().for_each(|write| after.add(write.0.sibling.dot));
        let mut paths = BTreeSet::new();
        for (write, Element { path, part, .. }) in
            deleted.filter_map(|write| Some((write, self.element(&write.key)?)))
        {
            // The removal of one absent element.
            if write.supersedes.is_empty()
                && matches!(part, Part::Member(member) if !member.is_empty())
            {
                continue;
            }
            paths.extend((0..=path.len()).map(|depth| path[..depth].to_vec()));
        }
        for path in paths {
            let prefix = Bytes::from(element::prefix(&self.key, &path));
            let is_seen = |held: &Sibling| {
                held.content.is_present()
                    && !held.content.has_expired(event.made)
                    && event.seen.covers(held.dot)
            };
            let mut values =
                self.kept.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
            let mut live =
                self.live.range(prefix.clone()..).take_while(|key| key.starts_with(&prefix));
            let is_empty = !live.any(|key| {
                let record = &self.actual[key];
                record.siblings().iter().any(|held| {
                    held.content.is_present()
                        && record.expiry_of(held).is_none_or(|deadline| event.made < deadline)
                        && event.seen.covers(held.dot)
                        && !self.removed_values.contains(&held.dot)
                })
            });
            let mut counters = self.counters.iter().filter(|(other, _)| other.starts_with(&path));
            if is_empty
                && (values.any(|(_, held)| held.iter().any(is_seen))
                    || counters.any(|(_, counter)| counter.has_any(&after, event.made)))
            {
                self.left = Some("a later write has emptied the value");
            }
        }
    }

    /// The record that the kept writes make.
    fn kept_record(&self, key: &Bytes) -> Record {
        self.record_of(key, self.kept.get(key).cloned().unwrap_or_default())
    }

    fn record_of(&self, key: &Bytes, mut siblings: Vec<Sibling>) -> Record {
        let mut record = Record::default();
        siblings.sort_by_key(|held| held.dot);
        for sibling in siblings {
            let delta = Delta {
                key: key.clone(),
                sibling,
                supersedes: Vec::new(),
                evicted: Default::default(),
            };
            record.apply(&delta, &VersionVector::new(), self.rule);
        }
        record
    }
}
