//! Derives entries from records.
//!
//! Nothing but the entries is stored: the former entries of a key are derived again from its former records.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;

use super::{Build, Definition, EntryFormat, Indexes, Json};
use crate::{
    document::Nodes,
    element::{self, prefix_end, user_key},
    hlc::HybridTime,
    record::{Record, Rule},
};

/// A key with its concurrent values, including expired ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub key: Bytes,
    pub texts: Vec<Bytes>,
}

impl Value {
    /// `None` stands for a text that is not JSON.
    pub fn parse(&self) -> Vec<Option<Json<'_>>> {
        self.texts.iter().map(|text| Json::parse(text)).collect()
    }

    /// In the newest format.
    pub fn entries(&self, definition: &Definition) -> BTreeSet<Bytes> {
        definition.entries(&self.key, &self.parse(), EntryFormat::Sixth)
    }
}

/// Turns records, in the order of their keys, into values.
#[derive(Clone, Debug)]
pub struct Assembler {
    rule: Rule,
    document: Option<(Bytes, Nodes)>,
}

impl Assembler {
    pub const fn new(rule: Rule) -> Self {
        Self { rule, document: None }
    }

    /// Returns the value of this record, or the document that precedes it.
    pub fn add(&mut self, key: &Bytes, record: &Record) -> Option<Value> {
        if self.rule != Rule::Json {
            let texts =
                record.siblings().iter().filter_map(|held| held.content.live_at(HybridTime::ZERO));
            return Some(Value { key: key.clone(), texts: texts.cloned().collect() });
        }
        let owner = user_key(self.rule, key);
        let is_next = self.document.as_ref().is_some_and(|(last, _)| *last != owner);
        let finished = if is_next { self.finish() } else { None };
        self.document.get_or_insert_with(|| (owner, Nodes::default())).1.add(key, record);
        finished
    }

    /// Returns the last document. It has no text if all its records are hidden.
    pub fn finish(&mut self) -> Option<Value> {
        let (key, nodes) = self.document.take()?;
        let text = Some(nodes.document().to_text()).filter(|text| !text.is_empty());
        Some(Value { key, texts: Vec::from_iter(text) })
    }
}

/// The stored records of a namespace that have a value.
pub trait Records {
    type Error;

    /// # Errors
    /// If it cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Self::Error>;

    /// Visits those in `from..to` in order, until `visit` returns false.
    ///
    /// # Errors
    /// If one cannot be read.
    fn each(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(Bytes, Record) -> bool,
    ) -> Result<(), Self::Error>;
}

/// A bound of a range of users' keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyBound {
    Key(Bytes),
    /// After all keys.
    End,
}

impl KeyBound {
    pub(super) fn of(key: Option<&Bytes>) -> Self {
        key.cloned().map_or(Self::End, Self::Key)
    }

    pub(super) const fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Key(key) => Some(key),
            Self::End => None,
        }
    }
}

/// Visits the values of these keys, until `visit` returns false.
///
/// # Errors
/// If a record cannot be read.
pub fn each_value<R: Records>(
    records: &R,
    rule: Rule,
    keys: &Range<KeyBound>,
    mut visit: impl FnMut(Value) -> bool,
) -> Result<(), R::Error> {
    let Some(from) = keys.start.key().filter(|_| !keys.is_empty()) else { return Ok(()) };
    let to = keys.end.key().map(|key| &key[..]);
    let bound = |key: &[u8]| if rule.is_typed() { element::lower_bound(key) } else { key.to_vec() };
    let (mut assembler, mut goes_on) = (Assembler::new(rule), true);
    records.each(&bound(from), to.map(bound).as_deref(), &mut |key, record| {
        goes_on = assembler.add(&key, &record).is_none_or(&mut visit);
        goes_on
    })?;
    assembler.finish().filter(|_| goes_on).map(visit);
    Ok(())
}

/// A record that a run has written or removed.
#[derive(Clone, Copy, Debug)]
pub struct Changed<'a> {
    pub key: &'a Bytes,
    /// Whether [`Records`] has it.
    pub had_value: bool,
    pub record: Option<&'a Record>,
}

/// What to do with the entries of the index with an id. A drop precedes the other changes of its index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryChange {
    Drop,
    Add(Bytes),
    Remove(Bytes),
}

/// What a run means for the builds that have not ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunKeys {
    /// The new keys that a build has yet to pass.
    pub added: u64,
    /// The stored keys that builds have passed.
    pub passed: u64,
}

/// Finds the changes of entries that belong to a run. `stored` and `before` are the state before it, and `changed` is in the order
/// of the keys.
///
/// # Errors
/// If a record cannot be read.
pub fn update<'a, R: Records>(
    stored: &R,
    changed: impl Iterator<Item = Changed<'a>>,
    (before, after): (Option<&Indexes>, Option<&Indexes>),
    mut emit: impl FnMut(u64, EntryChange),
) -> Result<RunKeys, R::Error> {
    // An index that is further back than before was dropped, and defined again.
    let former = |id: &u64| -> Option<&Build> {
        let (before, after) =
            before.zip(after).filter(|(before, after)| before.rule == after.rule)?;
        let (old, new) = (before.builds.get(id)?, after.builds.get(id)?);
        let goes_on = !has_moved(old, new)
            || old.ends().into_iter().zip(new.ends()).all(|(old, new)| old <= new);
        goes_on.then_some(old)
    };
    let ids = before.iter().flat_map(|before| before.builds.keys());
    let formers = BTreeMap::from_iter(ids.filter_map(|id| Some((*id, former(id)?))));
    let continued = |id: &u64| formers.get(id).copied();
    for id in
        before.iter().flat_map(|before| before.builds.keys()).filter(|id| continued(id).is_none())
    {
        emit(*id, EntryChange::Drop);
    }
    let mut keys = RunKeys::default();
    let Some(&Indexes { rule, ref builds }) = after else { return Ok(keys) };
    let mut replace = |id: u64, key: &[u8], old: &[Option<Json<'_>>], new: BTreeSet<Bytes>| {
        let old = continued(&id).map(|build| build.entries(key, old)).unwrap_or_default();
        old.difference(&new).for_each(|entry| emit(id, EntryChange::Remove(entry.clone())));
        new.difference(&old).for_each(|entry| emit(id, EntryChange::Add(entry.clone())));
    };
    let mut by_key = BTreeMap::<Bytes, Vec<Changed<'_>>>::new();
    changed.for_each(|record| by_key.entry(user_key(rule, record.key)).or_default().push(record));
    for (key, changed) in &by_key {
        let is_new = changed.iter().all(|record| !record.had_value);
        let is_ahead =
            |build: &Build| !build.has_passed(key) && key.starts_with(&build.definition.prefix);
        keys.added += u64::from(is_new && builds.values().any(is_ahead));
        let mut covering =
            builds.iter().filter(|(_, build)| build.format_of(key).is_some()).peekable();
        if covering.peek().is_none() {
            continue;
        }
        let [old, new] = values_around(stored, rule, key, changed)?;
        let (old, new) = (old.parse(), new.parse());
        for (&id, build) in covering {
            replace(id, key, &old, build.entries(key, &new));
        }
    }
    let moved = Vec::from_iter(
        builds.iter().filter(|&(id, new)| continued(id).is_none_or(|old| has_moved(old, new))),
    );
    let passed = moved.iter().flat_map(|&(id, build)| {
        let start = build.definition.keys().start;
        let old = continued(id).map_or([start.clone(), start], Build::ends);
        old.into_iter().zip(build.ends()).map(|(old, new)| old..new)
    });
    for range in joined(passed.collect()) {
        each_value(stored, rule, &range, |value| {
            keys.passed += 1;
            if by_key.contains_key(&value.key) {
                return true;
            }
            let parsed = value.parse();
            for &(id, build) in &moved {
                if continued(id).and_then(|old| old.format_of(&value.key))
                    != build.format_of(&value.key)
                {
                    replace(*id, &value.key, &parsed, build.entries(&value.key, &parsed));
                }
            }
            true
        })?;
    }
    Ok(keys)
}

fn has_moved(old: &Build, new: &Build) -> bool {
    old.formats != new.formats || old.next != new.next
}

/// Joins the ranges that overlap, so that each key is read once.
fn joined(mut ranges: Vec<Range<KeyBound>>) -> Vec<Range<KeyBound>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|left, right| left.start.cmp(&right.start));
    ranges.dedup_by(|next, kept| {
        let overlaps = next.start <= kept.end;
        if overlaps && kept.end < next.end {
            kept.end = next.end.clone();
        }
        overlaps
    });
    ranges
}

/// The value of a key before and after some of its records have changed.
fn values_around<R: Records>(
    stored: &R,
    rule: Rule,
    key: &Bytes,
    changed: &[Changed<'_>],
) -> Result<[Value; 2], R::Error> {
    let mut records = BTreeMap::new();
    if rule == Rule::Json {
        let prefix = element::prefix(key, &[]);
        stored.each(&prefix, prefix_end(&prefix).as_deref(), &mut |key, record| {
            records.insert(key, record).is_none()
        })?;
    } else if changed.iter().any(|record| record.had_value) {
        records.extend(stored.get(key)?.map(|record| (key.clone(), record)));
    }
    let assemble = |records: &BTreeMap<Bytes, Record>| {
        let mut assembler = Assembler::new(rule);
        let plain = records.iter().filter_map(|(key, record)| assembler.add(key, record)).last();
        plain
            .or_else(|| assembler.finish())
            .unwrap_or_else(|| Value { key: key.clone(), texts: Vec::new() })
    };
    let old = assemble(&records);
    for &Changed { key, record, .. } in changed {
        match record.filter(|record| !record.is_dead()) {
            Some(record) => records.insert(key.clone(), record.clone()),
            None => records.remove(key),
        };
    }
    Ok([old, assemble(&records)])
}
