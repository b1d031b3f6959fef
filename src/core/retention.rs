//! Retention: the deadlines that a namespace's policy gives to writes, and what a write adds to a quota.
//!
//! The leader of the writing region applies both before it proposes a write. So the log has the final
//! deadlines, and neither applying nor replicating a write depends on these settings.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    command::{Operation, Write},
    document::{Document, NODES_MAX, Nodes},
    element::{Element, Kind, Part},
    hlc::HybridTime,
    id::Actor,
    policy::Retention,
    record::{Content, Record, Rule, Sibling},
    typed::{Action, Mutation, can_expire},
};

/// The size of one region's share of a counter.
const SHARE_BYTES: u64 = 8;

/// The reason a write does not comply with a namespace's time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlViolation {
    /// A deadline is later than `max_ttl` allows.
    TooLong,
    /// Every written value must expire, but one of this kind cannot.
    CannotExpire(Kind),
}

impl Retention {
    /// The time to live of a write that names none, in milliseconds.
    pub fn implied_ttl_ms(&self) -> Option<u64> {
        [self.default_ttl_ms, self.max_ttl_ms].into_iter().find(|&ms| ms > 0)
    }

    pub const fn has_quota(&self) -> bool {
        self.quota_bytes > 0 || self.quota_keys > 0
    }

    /// Gives a deadline to each written value that lacks one, and shortens those that are too late.
    /// Returns the first violation, for which a client's write is refused.
    pub fn set_deadlines(&self, write: &mut Write, now: HybridTime) -> Option<TtlViolation> {
        let after = |ms: u64| {
            HybridTime::new(now.physical_ms().saturating_add(ms), 0).unwrap_or(HybridTime::MAX)
        };
        let implied = after(self.implied_ttl_ms()?);
        let latest = if self.max_ttl_ms > 0 { after(self.max_ttl_ms) } else { HybridTime::MAX };
        let set = |expire: &mut Option<HybridTime>| {
            let wanted = expire.unwrap_or(implied);
            *expire = Some(wanted.min(latest));
            (latest < wanted).then_some(TtlViolation::TooLong)
        };
        let mut violation = None;
        for operation in &mut write.operations {
            if let Content::Value { expire, .. } = &mut operation.content {
                violation = violation.or(set(expire));
            }
        }
        for Mutation { action, expire, .. } in &mut write.mutations {
            if let Action::Document(edit) = action {
                edit.has_default_deadline = expire.is_none();
            }
            if can_expire(write.rule, action) {
                violation = violation.or(set(expire));
            } else if action.adds() {
                violation = violation.or(action.kind().map(TtlViolation::CannotExpire));
            }
        }
        violation
    }
}

/// What a record with a value adds to the bytes of its namespace.
pub fn data_bytes(key: &[u8], record: &Record) -> u64 {
    let contents = record.concurrent().map(|held| content_bytes(&held.content));
    // A restated value counts only in place of an assigned one.
    let restated = || Some(content_bytes(&crate::document::shown(record)?.0.content));
    key.len() as u64 + contents.reduce(u64::saturating_add).or_else(restated).unwrap_or(0)
}

fn content_bytes(content: &Content) -> u64 {
    match content {
        Content::Value { data, .. }
        | Content::Root { data, .. }
        | Content::Restated { data, .. } => data.len() as u64,
        Content::Count { .. } => SHARE_BYTES,
        Content::Tombstone
        | Content::Expired { .. }
        | Content::CounterTombstone { .. }
        | Content::Removed => 0,
    }
}

/// The data that a write would change.
pub trait Stored {
    type Error;

    /// The record with this key; an empty one if there is none.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn record(&self, key: &[u8]) -> Result<Record, Self::Error>;

    /// The first elements of the typed value of this key, with the keys of their records.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn elements(&self, key: &[u8], limit: usize) -> Result<Vec<(Bytes, Record)>, Self::Error>;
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
    /// The growth if the write replaces nothing.
    pub fn at_most(write: &Write, actor: Actor) -> Self {
        let Ok(growth) = Self::of(write, actor, &Empty);
        growth
    }

    /// The growth if `actor` executes the write. What typed operations remove is not subtracted.
    ///
    /// # Errors
    /// Those of `stored`.
    pub fn of<S: Stored>(write: &Write, actor: Actor, stored: &S) -> Result<Self, S::Error> {
        let mut growth = Self::default();
        for operation in &write.operations {
            growth.add_operation(write.rule, operation, &stored.record(&operation.key)?);
        }
        let mut keys = BTreeSet::new();
        for mutation in write.mutations.iter().filter(|it| adds_data(write.rule, &it.action)) {
            if keys.insert(&mutation.key) && stored.elements(&mutation.key, 1)?.is_empty() {
                growth.keys += 1;
            }
            if let Action::Document(edit) = &mutation.action {
                let before = Nodes::of(&stored.elements(&mutation.key, NODES_MAX)?);
                let bytes = |document: &Document| signed(document.data_bytes(&mutation.key) as u64);
                growth.bytes += bytes(&edit.apply(before.document())) - bytes(before.document());
            } else if let Some((key, bytes)) = written_element(mutation, actor) {
                let before = held_bytes(&key, &stored.record(&key)?);
                growth.bytes += signed(key.len() as u64 + bytes) - signed(before);
            }
        }
        Ok(growth)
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

/// A subtraction from a bounded counter takes the place of a deletion.
fn adds_data(rule: Rule, action: &Action) -> bool {
    action.adds() && !(rule == Rule::Bounded && matches!(action, Action::Add(..0)))
}

/// The key of the one element that a mutation writes, and the size of its content.
fn written_element(mutation: &Mutation, actor: Actor) -> Option<(Bytes, u64)> {
    let (part, bytes) = match &mutation.action {
        Action::Add(_) => (Part::Share(actor), SHARE_BYTES),
        Action::Insert(member) => (Part::Member(member.clone()), 0),
        Action::Enable => (Part::Whole(Kind::Flag), 0),
        Action::Assign(data) | Action::Maximum(data) | Action::Minimum(data) => {
            (Part::Whole(mutation.action.kind()?), data.len() as u64)
        }
        Action::Remove(_)
        | Action::Disable
        | Action::Clear
        | Action::Give(_)
        | Action::Restock(_)
        | Action::Confirm(_)
        | Action::Document(_) => {
            return None;
        }
    };
    let Mutation { key, path, .. } = mutation;
    Some((Element { key: key.clone(), path: path.clone(), part }.to_key(), bytes))
}

fn held_bytes(key: &[u8], record: &Record) -> u64 {
    if record.is_dead() { 0 } else { data_bytes(key, record) }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
