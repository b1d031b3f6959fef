//! The effect of a write on the stored data, by which quotas and full disks judge it.

use std::collections::{BTreeMap, btree_map::Entry};

use bytes::Bytes;

use super::{SHARE_BYTES, content_bytes, data_bytes};
use crate::{
    change::Change,
    command::{Operation, Write},
    document::{Document, NODES_MAX, Nodes, OBJECT, is_root},
    element::{self, Element, Kind, Part},
    hlc::HybridTime,
    id::{Actor, Dot},
    record::{Delta, Record, Rule, Sibling},
    typed::{Action, ELEMENTS_MAX, Mutation, extreme, is_more_extreme, order::ExtremeOrder},
};

/// The data that a write would change.
pub trait Stored {
    type Error;

    /// The record with this key; an empty one if there is none.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn record(&self, key: &[u8]) -> Result<Record, Self::Error>;

    /// The first elements whose records have keys with this prefix.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn elements(&self, prefix: &[u8], limit: usize) -> Result<Vec<(Bytes, Record)>, Self::Error>;
}

/// A namespace without data, to which a write adds the most.
struct Empty;

impl Stored for Empty {
    type Error = std::convert::Infallible;

    fn record(&self, _: &[u8]) -> Result<Record, Self::Error> {
        Ok(Record::default())
    }

    fn elements(&self, _: &[u8], _: usize) -> Result<Vec<(Bytes, Record)>, Self::Error> {
        Ok(Vec::new())
    }
}

/// An estimate of how much a write adds to its namespace; negative if it removes more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    pub bytes: i64,
    pub keys: i64,
}

impl Growth {
    /// The growth of two writes with different keys.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            keys: self.keys.saturating_add(other.keys),
        }
    }

    /// The growth if the write replaces nothing.
    pub fn at_most(write: &Write, actor: Actor) -> Self {
        let Ok(growth) = Self::of(write, actor, &Empty);
        growth
    }

    /// The growth if `actor` executes the write.
    ///
    /// # Errors
    /// Those of `stored`.
    pub fn of<S: Stored>(write: &Write, actor: Actor, stored: &S) -> Result<Self, S::Error> {
        let mut growth = Self::default();
        for operation in &write.operations {
            growth.add_operation(write.rule, operation, &stored.record(&operation.key)?);
        }
        // A subtraction from a bounded counter takes the place of a deletion.
        let adds = |Mutation { action, .. }: &Mutation| {
            action.may_add() && !matches!(action, Action::Add(..0))
        };
        if write.rule == Rule::Bounded && !write.mutations.iter().any(adds) {
            return Ok(growth);
        }
        for (key, mutations) in by_key(write) {
            if write.rule == Rule::Json {
                let (before, after) = edited(key, &mutations, stored)?;
                let bytes = |document: &Document| signed(document.data_bytes(key) as u64);
                growth.bytes += bytes(&after) - bytes(&before);
                growth.keys += i64::from(before.is_absent()) - i64::from(after.is_absent());
            } else {
                let mut elements = Elements::default();
                mutations.iter().try_for_each(|it| elements.mutate(it, actor, stored))?;
                growth.add_elements(key, &elements, stored)?;
            }
        }
        Ok(growth)
    }

    fn add_elements<S: Stored>(
        &mut self,
        key: &[u8],
        Elements(changed): &Elements,
        stored: &S,
    ) -> Result<(), S::Error> {
        for (key, Changed { before, values }) in changed {
            let after = values.iter().map(|&(_, bytes)| bytes).reduce(u64::saturating_add);
            self.bytes += signed(after.map_or(0, |it| key.len() as u64 + it))
                - signed(held_bytes(key, before));
        }
        let has_value = changed.values().any(|it| !it.values.is_empty());
        let limit = if has_value { 1 } else { changed.len() + 1 };
        let held = stored.elements(&element::prefix(key, &[]), limit)?;
        let remains = has_value || held.iter().any(|(key, _)| !changed.contains_key(key));
        self.keys += i64::from(remains) - i64::from(!held.is_empty());
        Ok(())
    }

    fn add_operation(&mut self, rule: Rule, operation: &Operation, record: &Record) {
        let Operation { key, content, context } = operation;
        let replaced = record.superseded_by(context.as_ref().filter(|_| rule == Rule::Siblings));
        let kept = record.siblings().iter().filter(|held| !replaced.contains(&held.dot));
        let contents = kept.map(|held: &Sibling| &held.content).chain([content]);
        let values = contents.filter(|it| it.is_present()).map(content_bytes);
        let after = values.reduce(u64::saturating_add).map(|bytes| key.len() as u64 + bytes);
        self.bytes += signed(after.unwrap_or(0)) - signed(held_bytes(key, record));
        self.keys += i64::from(after.is_some()) - i64::from(!record.is_dead());
    }
}

/// The elements of one value that a write changes, by the keys of their records.
#[derive(Default)]
struct Elements(BTreeMap<Bytes, Changed>);

struct Changed {
    before: Record,
    /// The size of each value after the mutations so far. A new one has no dot.
    values: Vec<(Option<Dot>, u64)>,
}

impl Changed {
    fn new(before: Record) -> Self {
        let present = before.siblings().iter().filter(|it| it.content.is_present());
        Self {
            values: present.map(|it| (Some(it.dot), content_bytes(&it.content))).collect(),
            before,
        }
    }

    /// Removes the values that a mutation has seen.
    fn remove(&mut self, Mutation { context, .. }: &Mutation) {
        let seen = self.before.superseded_by(context.as_ref());
        self.values.retain(|(dot, _)| dot.map_or(context.is_some(), |dot| !seen.contains(&dot)));
    }
}

impl Elements {
    fn mutate<S: Stored>(
        &mut self,
        mutation: &Mutation,
        actor: Actor,
        stored: &S,
    ) -> Result<(), S::Error> {
        if mutation.action == Action::Clear {
            let prefix = element::prefix(&mutation.key, &mutation.path);
            // The rest of a larger deletion makes room only for later requests.
            let limit = ELEMENTS_MAX.saturating_sub(self.0.len()).max(1);
            for (key, record) in stored.elements(&prefix, limit)? {
                self.0.entry(key).or_insert_with(|| Changed::new(record));
            }
            let below = self.0.iter_mut().filter(|(key, _)| key.starts_with(&prefix));
            below.for_each(|(_, element)| element.remove(mutation));
        }
        let Some((key, bytes)) = written_element(mutation, actor) else { return Ok(()) };
        let element = match self.0.entry(key.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Changed::new(stored.record(&key)?)),
        };
        let Some(mut bytes) = bytes else {
            element.remove(mutation);
            return Ok(());
        };
        if let (Action::Maximum(data) | Action::Minimum(data), Some(kind)) =
            (&mutation.action, mutation.action.kind())
        {
            let remains =
                |(held, _): &(&Sibling, _)| element.values.iter().any(|it| it.0 == Some(held.dot));
            let present = extreme(&element.before, kind, ExtremeOrder::Numbers).filter(remains);
            if present.is_some_and(|(_, present)| {
                !is_more_extreme(kind, data, present, ExtremeOrder::Numbers)
            }) {
                return Ok(());
            }
            // An earlier one of the same write may win.
            bytes = element
                .values
                .iter()
                .filter(|it| it.0.is_none())
                .map(|it| it.1)
                .fold(bytes, u64::max);
        }
        element.remove(mutation);
        element.values.retain(|(dot, _)| dot.is_some_and(|dot| dot.actor != actor));
        element.values.push((None, bytes));
        Ok(())
    }
}

/// Whether a write stores nothing new, so that a full disk accepts it. A replaced value keeps its space
/// until a compaction.
///
/// # Errors
/// Those of `stored`.
pub fn only_removes<S: Stored>(write: &Write, stored: &S) -> Result<bool, S::Error> {
    let stores = |it: &Mutation| match &it.action {
        // A new deadline restates every field.
        Action::Document(edit) => {
            !edit.only_removes() || (it.expire.is_some() && !edit.has_default_deadline)
        }
        action => action.may_add(),
    };
    if write.operations.iter().any(|it| it.content.is_present())
        || write.mutations.iter().any(stores)
    {
        return Ok(false);
    }
    for (key, mutations) in by_key(write) {
        if mutations.iter().any(|it| it.action.may_add()) {
            let (before, after) = edited(key, &mutations, stored)?;
            if after.paths().any(|path| before.node(path) != after.node(path)) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Like [`only_removes`], for the change of another region. Removing a field also writes the root again.
pub fn change_only_removes(rule: Rule, change: &Change) -> bool {
    let renews_root = |Delta { key, sibling, supersedes, .. }: &Delta| {
        let is_object = sibling.content.live_at(HybridTime::ZERO).is_some_and(|it| *it == OBJECT);
        rule == Rule::Json && is_object && !supersedes.is_empty() && is_root(key)
    };
    change.deltas.iter().all(|delta| !delta.sibling.content.is_present() || renews_root(delta))
}

fn by_key(write: &Write) -> BTreeMap<&Bytes, Vec<&Mutation>> {
    let mut mutations: BTreeMap<_, Vec<_>> = BTreeMap::new();
    write.mutations.iter().for_each(|it| mutations.entry(&it.key).or_default().push(it));
    mutations
}

/// A document before and after its mutations.
fn edited<S: Stored>(
    key: &[u8],
    mutations: &[&Mutation],
    stored: &S,
) -> Result<(Document, Document), S::Error> {
    let before =
        Nodes::of(&stored.elements(&element::prefix(key, &[]), NODES_MAX)?).document().clone();
    let after = mutations.iter().fold(before.clone(), |document, it| match &it.action {
        Action::Document(edit) => edit.apply(&document),
        _ => Document::default(),
    });
    Ok((before, after))
}

/// The key of the one element that a mutation writes, and the size of its content unless it is removed.
pub(super) fn written_element(mutation: &Mutation, actor: Actor) -> Option<(Bytes, Option<u64>)> {
    let (part, bytes) = match &mutation.action {
        Action::Add(_) | Action::Restock(_) => (Part::Share(actor), SHARE_BYTES),
        Action::Insert(member) | Action::Remove(member) => (Part::Member(member.clone()), 0),
        Action::Enable | Action::Disable => (Part::Whole(Kind::Flag), 0),
        Action::Assign(data) | Action::Maximum(data) | Action::Minimum(data) => {
            (Part::Whole(mutation.action.kind()?), data.len() as u64)
        }
        Action::Clear
        | Action::Touch
        | Action::Give(_)
        | Action::Confirm(_)
        | Action::Document(_) => return None,
    };
    let Mutation { key, path, action, .. } = mutation;
    Some((
        Element { key: key.clone(), path: path.clone(), part }.to_key(),
        action.may_add().then_some(bytes),
    ))
}

fn held_bytes(key: &[u8], record: &Record) -> u64 {
    if record.is_dead() { 0 } else { data_bytes(key, record) }
}

pub(super) fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
