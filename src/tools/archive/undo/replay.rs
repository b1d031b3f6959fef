//! Replays the history of one key twice: as it is, and with only the kept writes.
//!
//! The writes of a kept request depend on the values that it has found, and these may be removed ones. So once a request has
//! seen a write that is not kept, the second replay carries out its intent ([`tombolo_core::intent`]) instead.
//!
//! Invariant: an element that only kept writes have changed is never repaired.

mod counter;
mod document;
mod erasure;
mod repair;
mod siblings;
mod timeline;
mod touches;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, HybridTime, Record, Rule, VersionVector,
    element::{self, Element, Kind, Part},
    intent::{Intent, IntentKind},
    lock::{Term, is_lock_key},
    record::{Delta, Sibling},
    stamp::Purpose,
};

pub use self::repair::Repair;
use self::{
    counter::Counter,
    document::KeptDocument,
    erasure::{EventErasure, LastErasure},
    timeline::Timeline,
    touches::Touches,
};
use super::selection::Event;

const LACKS_INTENT: &str = "the log does not say what a later write has asked for";
const EMPTY_CONTEXT: &str =
    "a later write may have meant to replace a value that a selected write had removed";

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
    /// What it has removed is never brought back.
    erasure: LastErasure,
    /// The writes that count as erased, each with its record, and whether it is kept.
    erased_writes: Vec<(Bytes, Dot, bool)>,
    /// The records as they are.
    actual: BTreeMap<Bytes, Record>,
    /// The siblings that the kept writes leave of each record, except for counters and documents.
    kept: BTreeMap<Bytes, Vec<Sibling>>,
    /// By their paths.
    counters: BTreeMap<Vec<Bytes>, Counter>,
    document: KeptDocument,
    touches: Touches,
    /// All writes before the present event, and the kept ones among them.
    all_writes: VersionVector,
    kept_writes: VersionVector,
    /// What the writes that are not kept had seen; under `lww` and `siblings`, also the writes that follow them.
    causes: Timeline<()>,
    /// The records that other writes have changed.
    touched: BTreeSet<Bytes>,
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

/// What the origin of a write had, including the earlier writes of its change.
fn seen_before(event: &Event, write: Dot) -> VersionVector {
    let mut seen = event.seen.clone();
    seen.advance(write.actor, write.seq - 1);
    seen
}

/// Whether a write has replaced a sibling in the actual record.
fn names(write: &Delta, held: &Sibling) -> bool {
    write.supersedes.contains(&held.dot) || write.evicted.dots.contains(&held.dot)
}

/// Removes the values that a write with this context replaces. A context that covers a value covers its duplicates, too.
fn remove_covered(
    values: &mut Vec<Sibling>,
    event: &Event,
    write: &Delta,
    context: Option<&VersionVector>,
) {
    let is_seen = |held: &Sibling| has_seen(event, write, held.dot);
    let is_covered = |held: &mut Sibling| {
        is_seen(held) && context.is_none_or(|context| context.covers(held.dot))
    };
    let covered = Vec::from_iter(values.extract_if(.., is_covered));
    values
        .retain(|held| !(is_seen(held) && covered.iter().any(|other| other.is_duplicate_of(held))));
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
            erasure: LastErasure::at(erased),
            erased_writes: Vec::new(),
            actual: BTreeMap::new(),
            kept: BTreeMap::new(),
            counters: BTreeMap::new(),
            document: KeptDocument::default(),
            touches: Touches::default(),
            all_writes: VersionVector::new(),
            kept_writes: VersionVector::new(),
            causes: Timeline::default(),
            touched: BTreeSet::new(),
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

    /// What an erasure's deletion has seen is erased, too, although a wrong clock may have given it a later time.
    fn erase_causes(&mut self, event: &Event) {
        let mut counters = self.counters.values_mut();
        let cleared = counters.try_for_each(|counter| counter.clear(event, event.dot(), None));
        cleared.unwrap_or_else(|reason| self.leave(reason));
        self.kept.values_mut().for_each(|kept| kept.retain(|held| !event.seen.covers(held.dot)));
        self.document.forget(event);
    }

    fn element(&self, key: &[u8]) -> Option<Element> {
        self.rule.is_typed().then(|| Element::from_key(key)).flatten()
    }

    /// Adds a record of the backup.
    pub(super) fn begin_with(&mut self, key: Bytes, record: Record) {
        let is_erased = self.erasure.covers(record.latest_time());
        self.all_writes.join(record.context());
        self.kept_writes.join(record.context());
        for held in record.siblings() {
            self.note_deadline(deadline_in(&held.content), Class::Kept);
            match is_erased {
                true if held.content.is_present() => {
                    self.erased_writes.push((key.clone(), held.dot, true))
                }
                true => {}
                false => self.erasure.note_unerased(
                    held.dot,
                    Some(held.time).filter(|_| !matches!(held.content, Content::Count { .. })),
                ),
            }
        }
        match self.element(&key) {
            _ if is_erased => {}
            Some(element) if self.rule == Rule::Json => {
                self.document.begin_with(element.path, &record)
            }
            Some(element @ Element { part: Part::Share(_), .. }) => {
                self.counters
                    .entry(element.path.clone())
                    .or_default()
                    .begin_with(&element, &record);
            }
            _ => _ = self.kept.insert(key.clone(), record.siblings().to_vec()),
        }
        self.actual.insert(key, record);
    }

    /// Adds the next event in causal order.
    pub(super) fn add(&mut self, event: &Event, class: Class) {
        if self.left.is_some() {
            return;
        }
        let is_addition = event
            .writes
            .iter()
            .all(|write| matches!(write.0.sibling.content, Content::Count { .. }));
        let erasure = match self.erasure.add(&self.key, event, is_addition) {
            Ok(erasure) => erasure,
            Err(reason) => return self.leave(reason),
        };
        if erasure == EventErasure::WithCauses {
            self.erase_causes(event);
        }
        let is_erased = erasure != EventErasure::None;
        for write in event.writes.iter().map(|write| &write.0) {
            let added = self.apply(event, write, class);
            if !is_erased {
                let replayed = self.replay(event, write, added, class);
                replayed.unwrap_or_else(|reason| self.leave(reason));
            } else if write.sibling.content.is_present() {
                let is_kept = class == Class::Kept;
                self.erased_writes.push((write.key.clone(), write.sibling.dot, is_kept));
            }
        }
        if !is_erased {
            self.complete(event, class, is_addition);
        }
        event.writes.iter().for_each(|write| self.all_writes.add(write.0.sibling.dot));
    }

    /// What follows the single writes of an event that is not erased.
    fn complete(&mut self, event: &Event, class: Class, is_addition: bool) {
        if self.rule == Rule::Json {
            self.add_edits(event, class).unwrap_or_else(|reason| self.leave(reason));
        }
        let has_seen_other = self.has_seen_other(event);
        if self.rule.is_typed()
            && self.rule != Rule::Json
            && class == Class::Kept
            && has_seen_other
            && event.purpose != Purpose::Upkeep
            && self.needs_intent(event)
        {
            self.leave(LACKS_INTENT);
        }
        if class != Class::Kept || (has_seen_other && !self.rule.is_typed()) {
            self.causes.add(event.dot(), &event.seen, ());
        }
        match class {
            Class::Removed => {
                add_if_first(&mut self.removed, event.dot());
                add_if_first(&mut self.others, event.dot());
            }
            Class::Undo => add_if_first(&mut self.others, event.dot()),
            Class::Kept => {
                self.kept_writes.add(event.dot());
                self.is_rewritten |= event.purpose != Purpose::Upkeep
                    && !is_addition
                    && self.has_seen_removed(event);
            }
            Class::Expiry => {}
        }
    }

    /// Applies a write to its actual record, and returns what it adds to a counter.
    fn apply(&mut self, event: &Event, write: &Delta, class: Class) -> i128 {
        self.note_deadline(deadline_in(&write.sibling.content), class);
        self.note_deadline(event.intent_of(write).and_then(|intent| intent.deadline), class);
        let record = self.actual.entry(write.key.clone()).or_default();
        let added = counter::amount(record, write);
        record.apply(write, &event.seen, self.rule);
        added
    }

    /// Applies a write to what the kept writes make. Fails if the result is unknown.
    fn replay(
        &mut self,
        event: &Event,
        write: &Delta,
        added: i128,
        class: Class,
    ) -> Result<(), &'static str> {
        let element = self.element(&write.key);
        if class != Class::Kept {
            self.note_change(write, element.as_ref(), class);
        }
        // An edit is replayed whole.
        if self.rule == Rule::Json {
            return Ok(());
        }
        let has_seen_other = self.has_seen_other(event);
        if class == Class::Kept
            && has_seen_other
            && let Some(element) = &element
            && let Some(intent @ Intent { kind: IntentKind::Clear(depth), .. }) =
                event.intent_of(write)
        {
            return self.clear(
                event,
                write,
                intent,
                element.path.get(..*depth).unwrap_or_default(),
            );
        }
        if let Some(Element { path, part: Part::Share(owner), .. }) = element {
            let counter = self.counters.entry(path).or_default();
            return counter.add(event, (owner, write), added, class, has_seen_other);
        }
        match self.rule {
            _ if class != Class::Kept => {}
            Rule::Siblings => self.keep_sibling(event, write)?,
            // A deletion that has found no value, and has changed nothing.
            Rule::Lww if write.sibling.content.is_expiry() && !has_seen_other => {}
            Rule::Lww => {
                let is_limited = has_seen_other && event.purpose != Purpose::Upkeep;
                let context = self.context_of(event, write).filter(|_| is_limited);
                let kept = self.kept.get(&write.key).map_or(&[][..], Vec::as_slice);
                if let Some(sibling) = self.touches.adapt(event, write, context.as_ref(), kept)? {
                    self.keep(event, write, None, sibling);
                }
            }
            _ => {
                let mut context = self.context_of(event, write);
                // An element has one value of each region.
                if let Some(context) =
                    context.as_mut().filter(|_| write.sibling.content.is_present())
                {
                    context.add(write.sibling.dot);
                }
                self.keep(event, write, context.as_ref(), write.sibling.clone());
            }
        }
        Ok(())
    }

    /// What the client of a write had provably read; `None` if the write replaces everything. A record forgets its
    /// context when its tombstone is collected, so this adds what the covered writes had seen.
    fn context_of(&self, event: &Event, write: &Delta) -> Option<VersionVector> {
        let context = match event.intent_of(write) {
            Some(intent) => intent.context.clone()?,
            // Under `lww`, and in a write of an element, a value is also replaced if it was not read.
            None if self.rule == Rule::Lww
                || (self.rule.is_typed() && write.sibling.content.is_present()) =>
            {
                VersionVector::new()
            }
            None => {
                let mut replaced = VersionVector::new();
                write.supersedes.iter().for_each(|&dot| replaced.add(dot));
                replaced
            }
        };
        Some(self.causes.with_causes(context))
    }

    /// Whether an event has seen a kept value of a record which another write has removed from the actual record.
    fn misses_value(&self, event: &Event, key: &Bytes) -> bool {
        let actual = self.actual.get(key).map_or(&[][..], Record::siblings);
        self.kept.get(key).into_iter().flatten().any(|held| {
            event.seen.covers(held.dot)
                && !held.content.has_expired(event.made)
                && actual.iter().all(|other| other.dot != held.dot)
        })
    }

    /// Whether the unknown context of a kept write of elements matters. Any deletion may have been one of the whole key.
    fn needs_intent(&self, event: &Event) -> bool {
        let mut writes = event
            .writes
            .iter()
            .map(|write| &write.0)
            .filter(|write| event.intent_of(write).is_none());
        let deletes = writes.clone().any(|write| {
            matches!(write.sibling.content, Content::Tombstone | Content::CounterTombstone { .. })
        });
        match deletes {
            true => {
                !self.counters.is_empty()
                    || self.touched.iter().any(|key| self.misses_value(event, key))
            }
            false => writes.any(|write| {
                write.sibling.content.expire().is_some() && self.misses_value(event, &write.key)
            }),
        }
    }

    fn has_seen_removed(&self, event: &Event) -> bool {
        self.removed.iter().any(|&dot| event.seen.covers(dot))
    }

    fn has_seen_other(&self, event: &Event) -> bool {
        self.others.iter().any(|&dot| event.seen.covers(dot))
    }

    /// An undo writes only the deadlines of earlier requests, so a new one comes from a policy.
    fn note_deadline(&mut self, deadline: Option<HybridTime>, class: Class) {
        if let Some(deadline) = deadline {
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
        if self.rule == Rule::Lww {
            self.touches.note(&write.sibling);
        }
        if class != Class::Removed {
            return;
        }
        if self.rule == Rule::Json {
            self.document.note_removed(&write.sibling);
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

    /// Adds `sibling` for a kept write, in place of what the write replaces with this context.
    fn keep(
        &mut self,
        event: &Event,
        write: &Delta,
        context: Option<&VersionVector>,
        sibling: Sibling,
    ) {
        let values = self.kept.entry(write.key.clone()).or_default();
        remove_covered(values, event, write, context);
        values.retain(|held| !names(write, held));
        // Other deletions leave nothing in a record.
        if self.rule == Rule::Lww || sibling.content.is_present() {
            values.push(sibling);
        }
        if values.is_empty() {
            self.kept.remove(&write.key);
        }
    }

    /// For a write in the kept deletion of all elements under a path. The first write carries out the deletion.
    fn clear(
        &mut self,
        event: &Event,
        write: &Delta,
        intent: &Intent,
        path: &[Bytes],
    ) -> Result<(), &'static str> {
        if write.sibling.dot.seq != intent.first_seq {
            return Ok(());
        }
        let context = intent.context.as_ref();
        let prefix = Bytes::from(element::prefix(&self.key, path));
        let end = element::prefix_end(&prefix).map_or(Unbounded, |end| Excluded(Bytes::from(end)));
        let emptied = self.kept.extract_if((Included(prefix), end), |_, values| {
            remove_covered(values, event, write, context);
            values.is_empty()
        });
        emptied.for_each(drop);
        let mut below = self.counters.iter_mut().filter(|(other, _)| other.starts_with(path));
        below.try_for_each(|(_, counter)| counter.clear(event, write.sibling.dot, context))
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
