//! Replays the history of one key twice: as it is, and with only the kept writes.
//!
//! A kept write names the siblings that it has replaced, but these may be removed ones. So in the second replay, it
//! replaces all that it had seen, except what it has left in the record.
//!
//! Invariant: an element that only kept writes have changed is never repaired.

mod counter;
mod repair;
mod siblings;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, HybridTime, Record, Rule, VersionVector,
    document::{OBJECT, node_key},
    element::{self, Element, Kind, Part},
    lock::{Term, is_lock_key},
    record::{Delta, Sibling},
    stamp::Purpose,
};

pub use self::repair::Repair;
use self::{counter::Counter, siblings::Siblings};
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
    /// The keys of those with a value.
    live: BTreeSet<Bytes>,
    /// The siblings that the kept writes leave of each record, except for counters.
    kept: BTreeMap<Bytes, Vec<Sibling>>,
    /// By their paths.
    counters: BTreeMap<Vec<Bytes>, Counter>,
    siblings: Siblings,
    /// The records that other writes have changed.
    touched: BTreeSet<Bytes>,
    /// The values that undos have written.
    copies: BTreeSet<Dot>,
    /// The deadlines that removed writes have given to a document. A patch keeps the deadline that it finds.
    bad_deadlines: BTreeSet<HybridTime>,
    /// The first removed write of each actor.
    removed: Vec<Dot>,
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

impl Replay {
    pub(super) fn new(rule: Rule, key: Bytes, erased: Option<u64>) -> Self {
        let (actual, live, kept, counters, siblings, touched, copies, bad_deadlines, removed) =
            Default::default();
        Self {
            rule,
            key,
            erased,
            unerased: Vec::new(),
            erased_writes: Vec::new(),
            has_erased_causes: false,
            actual,
            live,
            kept,
            counters,
            siblings,
            touched,
            copies,
            bad_deadlines,
            removed,
            is_rewritten: false,
            left: None,
        }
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
        if self.erased.is_some() && self.unerased.iter().all(|known| known.actor != dot.actor) {
            self.unerased.push(dot);
        }
    }

    /// What an erased write has seen is erased, too, although a wrong clock may have given it a later time.
    fn erase_causes(&mut self, event: &Event) {
        if self.unerased.iter().any(|&dot| event.seen.covers(dot)) {
            self.kept
                .values_mut()
                .for_each(|kept| kept.retain(|held| !event.seen.covers(held.dot)));
            self.counters.clear();
            self.has_erased_causes = true;
        }
    }

    fn element(&self, key: &[u8]) -> Option<Element> {
        self.rule.is_typed().then(|| Element::from_key(key)).flatten()
    }

    /// Adds a record of the backup.
    pub(super) fn begin_with(&mut self, key: Bytes, record: Record) {
        let is_erased = self.is_erased(record.latest_time().physical_ms());
        for held in record.siblings() {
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
    pub(super) fn add(&mut self, event: &Event, mut class: Class, is_selected: bool) {
        let (root, is_erased) = (node_key(&self.key, &[]), self.is_erased(event.not_before));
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
        let was_absent = self.rule == Rule::Json
            && self
                .kept_document(&root)
                .is_none_or(|deadline| deadline.is_some_and(|it| it <= event.made));
        if self.rule == Rule::Json && class == Class::Expiry && was_absent {
            // Otherwise the fields would return with the next document of this key.
            class = Class::Kept;
        }
        let is_created = self.actual.get(&root).is_none_or(|record| {
            record.is_dead()
                || record.siblings().iter().all(|held| held.content.has_expired(event.made))
        });
        let ends_present =
            event.writes.last().is_some_and(|write| write.0.sibling.content.is_present());
        if self.rule == Rule::Json
            && class == Class::Kept
            && !was_absent
            && is_created
            && ends_present
            && self.has_seen_removed(event)
        {
            self.left = Some(
                "a later write has created the document anew; if it was a patch, the earlier fields are missing",
            );
        }
        for write in event.writes.iter().map(|write| &write.0) {
            let element = self.element(&write.key);
            let record = self.actual.entry(write.key.clone()).or_default();
            let (before, added) = (
                record.siblings().last().and_then(|held| held.content.expire()),
                counter::amount(record, write),
            );
            record.apply(write, &event.seen, self.rule);
            if record.is_dead() {
                self.live.remove(&write.key)
            } else {
                self.live.insert(write.key.clone())
            };
            let content = &write.sibling.content;
            if is_erased && content.is_present() {
                self.erased_writes.push((
                    write.key.clone(),
                    write.sibling.dot,
                    class == Class::Kept,
                ));
            }
            if is_erased || (content.is_restated() && !(was_absent && class == Class::Kept)) {
                continue;
            }
            if class != Class::Kept {
                self.note_change(write, element.as_ref(), class, before);
            }
            match element {
                Some(Element { path, part: Part::Share(owner), .. }) => {
                    self.counters.entry(path).or_default().add(
                        event,
                        (owner, &write.sibling),
                        added,
                        class,
                    );
                }
                _ if self.rule == Rule::Siblings => {
                    let kept = self.kept.entry(write.key.clone()).or_default();
                    self.left = self
                        .left
                        .or(self.siblings.add(kept, event, write, (class, is_selected)).err());
                }
                _ if class == Class::Kept => self.keep(event, write, element.as_ref()),
                _ => {}
            }
        }
        match class {
            _ if is_erased => {}
            Class::Removed if self.removed.iter().all(|dot| dot.actor != event.dot().actor) => {
                self.removed.push(event.dot())
            }
            Class::Kept if !is_addition && self.has_seen_removed(event) => {
                self.is_rewritten |= event.purpose != Purpose::Upkeep;
                self.check_emptied(event);
            }
            _ => {}
        }
    }

    fn has_seen_removed(&self, event: &Event) -> bool {
        self.removed.iter().any(|&dot| event.seen.covers(dot))
    }

    /// The deadline of the document that the kept writes make; `None` if they make none.
    fn kept_document(&self, root: &Bytes) -> Option<Option<HybridTime>> {
        let values = self.kept.get(root)?.iter().filter(|held| held.content.is_present());
        values.map(|held| held.content.expire()).reduce(|left, right| Some(left?.max(right?)))
    }

    /// Notes a write that is not kept. `deadline` is that of its record before.
    fn note_change(
        &mut self,
        write: &Delta,
        element: Option<&Element>,
        class: Class,
        deadline: Option<HybridTime>,
    ) {
        self.touched.insert(write.key.clone());
        self.copies.extend((class == Class::Undo).then_some(write.sibling.dot));
        if class != Class::Removed {
            return;
        }
        self.bad_deadlines.extend(
            write
                .sibling
                .content
                .expire()
                .filter(|&new| Some(new) != deadline && self.rule == Rule::Json),
        );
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

    fn keep(&mut self, event: &Event, write: &Delta, element: Option<&Element>) {
        let mut sibling = write.sibling.clone();
        if let Content::Restated { data, .. } = &sibling.content {
            // A put of an absent document assigns all its fields.
            sibling.content = Content::value(data.clone());
        }
        if let Content::Root { data, expire, .. } = &sibling.content
            && self.bad_deadlines.contains(expire)
        {
            sibling.content = match self.kept_document(&write.key).flatten() {
                Some(expire) => Content::Root { data: data.clone(), expire, is_shortened: false },
                None => Content::value(data.clone()),
            };
        }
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
        self.kept.entry(write.key.clone()).or_default();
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
        }
        if let Some(Element { path, .. }) = element.filter(|_| is_whole) {
            let below = self.counters.iter_mut().filter(|(other, _)| other.starts_with(path));
            below.for_each(|(_, counter)| counter.delete_hidden(&event.seen));
        }
        self.kept.entry(write.key.clone()).or_default().push(sibling);
    }

    /// A write that leaves nothing of a set or a map may have meant to delete all of it. Then the elements that a removed
    /// write had deleted must not return, but the change does not tell.
    fn check_emptied(&mut self, event: &Event) {
        let deleted = event
            .writes
            .iter()
            .map(|write| &write.0)
            .filter(|write| !write.sibling.content.is_present());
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
        for path in paths.into_iter().filter(|_| matches!(self.rule, Rule::Set | Rule::Map)) {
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
            let is_empty = !live.any(|key| self.actual[key].siblings().iter().any(is_seen));
            let mut counters = self.counters.iter().filter(|(other, _)| other.starts_with(&path));
            if is_empty
                && (values.any(|(_, held)| held.iter().any(is_seen))
                    || counters.any(|(_, it)| it.has_any(&event.seen, event.made)))
            {
                self.left = Some("a later write has emptied the value");
            }
        }
    }

    /// The record that the kept writes make.
    fn kept_record(&self, key: &Bytes) -> Record {
        let (mut record, mut siblings) =
            (Record::default(), self.kept.get(key).cloned().unwrap_or_default());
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
