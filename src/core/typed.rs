//! Typed values: the merge of counters, sets, maps, flags and extremes, and what readers see of
//! them.
//!
//! A value is a set of elements ([`crate::element`]), one record each. An operation is executed as
//! writes of single elements, each with the exact dots that it replaces. They are replicated,
//! merged and deleted like all other writes, so a type needs no merge function of its own. The
//! result of concurrent operations:
//!
//! | kind | meaning |
//! |---|---|
//! | counter | the sum of all additions, except those that a deletion had seen |
//! | set | an entry is present if a removal had not seen one of its additions |
//! | flag | on unless a disable had seen every enable |
//! | max, min | the largest or smallest value, except those that a deletion had seen |
//! | register | the latest assignment, by epoch, hybrid time and dot, that no later write had seen |
//! | map | each field by itself; the same name with two kinds is two fields |
//!
//! Invariants:
//! * A counter is exact: no addition is lost or counted twice, even with concurrent deletions. A
//!   deletion writes a [`Content::CounterTombstone`] for each region's share, with the amount that
//!   it had seen. If two regions execute the same request, the one with the higher number reverses
//!   its addition when it receives the other's, which counts unless a deletion had seen it.
//! * An element may have a deadline. From then on readers and writers ignore it, and the region that
//!   wrote it deletes exactly that write, like any other deletion. So merging never depends on a clock.
//!
//! Source: sets, flags and maps as in Almeida, Shoker and Baquero, "Delta State Replicated Data
//! Types" (2018), with the causal context of the whole shard. For the reason that counters need
//! their own tombstones, see Baquero, Almeida and Lerche, "The Problem with Embedded CRDT Counters
//! and a Solution" (2016).
//!
//! Not here: the execution of operations ([`mod@crate::execute`]), the storage of elements
//! (`tombolo-storage`), and pagination (`tombolo-service`).

pub(crate) mod order;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;

use self::order::ExtremeOrder;
pub use crate::command::typed::{
    Action, ELEMENTS_MAX, Mutation, MutationError, RejectedMutation, can_expire, permits,
};
use crate::{
    element::{Element, Kind, Part},
    hlc::HybridTime,
    id::Dot,
    record::{Content, Count, DroppedSibling, Record, Reversal, Rule, Sibling},
};

/// Maximum number of shares of a counter, one for each incarnation of a region.
pub const SHARES_MAX: usize = 1024;

/// Assignments of a register that readers do not see because of a later one. The ledger records
/// them as dropped. The record keeps them, because a writer that has not seen them may delete the
/// later one.
pub fn hidden_assignments(rule: Rule, key: &[u8], record: &Record) -> Vec<DroppedSibling> {
    if rule == Rule::Json {
        return crate::document::hidden(record);
    }
    if rule != Rule::Map || record.siblings().len() < 2 || !is_register(key) {
        return Vec::new();
    }
    let Some((shown, _)) = latest_assignment(record) else { return Vec::new() };
    let (winner, winner_time) = (shown.dot, shown.time);
    let others = record.siblings().iter().filter(|held| {
        held.content.is_present() && held.dot != shown.dot && !held.is_duplicate_of(shown)
    });
    let lost = |held: &Sibling| {
        let (loser, cause) = (held.clone(), held.loses_to(shown.epoch));
        DroppedSibling { loser, winner, winner_time, cause }
    };
    others.map(lost).collect()
}

/// Whether a key is that of a register in a map.
pub(crate) fn is_register(key: &[u8]) -> bool {
    kind_of(key) == Some(Kind::Register)
}

pub(crate) fn kind_of(key: &[u8]) -> Option<Kind> {
    crate::element::place_of(key).map(|(_, part)| part.kind())
}

/// A region's share of a counter.
pub(crate) struct Share {
    /// The last addition.
    pub(crate) dot: Dot,
    pub(crate) count: Count,
    pub(crate) reversals: Vec<Reversal>,
    pub(crate) expire: Option<HybridTime>,
}

impl Share {
    /// The content that deletes all of it.
    pub(crate) fn into_deletion(self, rule: Rule) -> Content {
        let accounts = if rule == Rule::Bounded { self.reversals } else { Vec::new() };
        Content::CounterTombstone {
            count: self.count,
            upto: self.dot.seq,
            is_expiry: false,
            accounts,
        }
    }
}

/// A deletion of a share, up to the last addition that it had seen.
pub(crate) struct Deletion<'a> {
    pub(crate) dot: Dot,
    pub(crate) total: i64,
    pub(crate) upto: u64,
    /// Empty unless the counter is bounded.
    pub(crate) accounts: &'a [Reversal],
}

pub(crate) fn share_in(record: &Record) -> Option<Share> {
    record.siblings().iter().rev().find_map(|held| match &held.content {
        &Content::Count { count, ref reversals, .. } => {
            let expire = record.expiry_of(held);
            Some(Share { dot: held.dot, count, reversals: reversals.clone(), expire })
        }
        Content::Value { .. }
        | Content::Tombstone
        | Content::Expired { .. }
        | Content::Root { .. }
        | Content::Restated { .. }
        | Content::Removed
        | Content::CounterDeadline { .. }
        | Content::CounterTombstone { .. } => None,
    })
}

/// The deadline that a sibling gives to a count, if it is a touch of it.
pub(crate) fn touched(held: &Sibling, count: Count) -> Option<HybridTime> {
    match held.content {
        Content::CounterDeadline { since, expire } if since == count.since => Some(expire),
        _ => None,
    }
}

pub(crate) fn has_expired(record: &Record, held: &Sibling, now: HybridTime) -> bool {
    record.expiry_of(held).is_some_and(|expire| expire <= now)
}

/// The siblings of an element that are present, and have not expired at `now`.
fn unexpired(record: &Record, now: HybridTime) -> impl Iterator<Item = &Sibling> + Clone {
    let siblings = record.siblings().iter();
    siblings.filter(move |held| held.content.is_present() && !has_expired(record, held, now))
}

/// Whether readers see an element at `now`.
pub fn is_visible(record: &Record, now: HybridTime) -> bool {
    unexpired(record, now).next().is_some()
}

/// The content that deletes exactly this expired sibling of an element.
pub(crate) fn expiry_of(held: &Sibling, is_marked: bool) -> Content {
    match held.content {
        Content::Count { count, .. } => Content::CounterTombstone {
            count,
            upto: held.dot.seq,
            is_expiry: is_marked,
            accounts: Vec::new(),
        },
        _ if is_marked => Content::Expired { value: held.dot, request: held.request },
        _ => Content::Tombstone,
    }
}

/// The deletion that has seen the most additions of the count that begins at `since`.
pub(crate) fn last_deletion(record: &Record, since: u64) -> Option<Deletion<'_>> {
    let deletions = record.siblings().iter().filter_map(|held| match held.content {
        Content::CounterTombstone { count, upto, ref accounts, .. } if count.since == since => {
            Some(Deletion { dot: held.dot, total: count.total, upto, accounts })
        }
        _ => None,
    });
    deletions.max_by_key(|deletion| (deletion.upto, deletion.dot))
}

/// The amount that a share adds to its counter: the additions that no deletion had seen.
pub(crate) fn share_amount(record: &Record) -> i128 {
    let Some(Share { count, reversals, .. }) = share_in(record) else { return 0 };
    let Some(Deletion { total, upto, accounts, .. }) = last_deletion(record, count.since) else {
        return i128::from(count.total);
    };
    // The total no longer includes additions that the deletion had seen and that were reversed
    // since.
    let reversals = if accounts.is_empty() { &reversals[..] } else { &[] };
    let reversed = reversals.iter().filter(|it| it.added_seq <= upto && upto < it.seq);
    let reversed: i128 = reversed.map(|it| i128::from(it.amount)).sum();
    i128::from(count.total) - (i128::from(total) - reversed)
}

/// Whether `data` is a greater maximum, or a smaller minimum, than `present`.
pub(crate) fn is_more_extreme(
    kind: Kind,
    data: &Bytes,
    present: &Bytes,
    order: ExtremeOrder,
) -> bool {
    let wanted = if kind == Kind::Min { Ordering::Less } else { Ordering::Greater };
    order.compare(data, present) == wanted
}

fn values(record: &Record) -> impl Iterator<Item = (&Sibling, &Bytes)> {
    record.live_at(HybridTime::ZERO)
}

/// The assignment of a register that readers see.
pub(crate) fn latest_assignment(record: &Record) -> Option<(&Sibling, &Bytes)> {
    values(record).max_by_key(|(held, _)| held.order())
}

/// The maximum or minimum that a record holds.
pub(crate) fn extreme(
    record: &Record,
    kind: Kind,
    order: ExtremeOrder,
) -> Option<(&Sibling, &Bytes)> {
    values(record)
        .reduce(|best, next| if is_more_extreme(kind, next.1, best.1, order) { next } else { best })
}

/// A typed value, or a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Concurrent additions in several regions may exceed the range of `i64`.
    Counter(i128),
    Set(Vec<Bytes>),
    Flag(bool),
    /// A register.
    Data(Bytes),
    Max(Bytes),
    Min(Bytes),
    /// Fields by name, in order. A name appears more than once if regions concurrently created
    /// fields of different kinds.
    Map(Vec<(Bytes, Value)>),
}

impl Value {
    /// The value of a register, maximum or minimum.
    pub(crate) const fn of_data(kind: Kind, data: Bytes) -> Self {
        match kind {
            Kind::Max => Self::Max(data),
            Kind::Min => Self::Min(data),
            Kind::Register | Kind::Counter | Kind::Set | Kind::Flag => Self::Data(data),
        }
    }
}

/// Assembles a value from its elements.
#[derive(Clone, Debug, Default)]
pub struct Assembly {
    root: Node,
    /// The latest write that is visible.
    latest: Option<(HybridTime, Dot)>,
    /// The length of the path of the requested value.
    depth: usize,
    /// Elements that have expired at this time are not visible.
    now: HybridTime,
    deadlines: Deadlines,
}

/// When the parts of an assembled value are gone. A counter is gone with its last share.
#[derive(Clone, Debug, Default)]
pub struct Deadlines {
    /// By path and kind; `None` for a counter with a share that does not expire.
    values: BTreeMap<(Vec<Bytes>, Kind), Option<HybridTime>>,
    /// By the path of a set, and its entry.
    members: BTreeMap<Vec<Bytes>, BTreeMap<Bytes, HybridTime>>,
}

impl Deadlines {
    /// The deadline of a counter, flag or register. The path begins at the assembled value.
    pub fn of_value(&self, path: &[Bytes], kind: Kind) -> Option<HybridTime> {
        *self.values.get(&(path.to_vec(), kind))?
    }

    /// The deadline of an element that was assembled by itself, or with the other shares of its counter.
    pub fn of_part(&self, part: &Part) -> Option<HybridTime> {
        match part {
            Part::Member(member) => self.of_members(&[])?.get(member).copied(),
            Part::Share(_) | Part::Whole(_) => self.of_value(&[], part.kind()),
        }
    }

    /// The entries of a set that expire; `None` if none does.
    pub fn of_members(&self, path: &[Bytes]) -> Option<&BTreeMap<Bytes, HybridTime>> {
        self.members.get(path)
    }

    fn add(&mut self, path: &[Bytes], part: &Part, expire: Option<HybridTime>) {
        match (part, expire) {
            (Part::Share(_), _) => {
                let known = self.values.entry((path.to_vec(), Kind::Counter)).or_insert(expire);
                *known = later(*known, expire);
            }
            (Part::Member(member), Some(expire)) => {
                self.members.entry(path.to_vec()).or_default().insert(member.clone(), expire);
            }
            (Part::Whole(kind), Some(_)) => {
                self.values.insert((path.to_vec(), *kind), expire);
            }
            (Part::Member(_) | Part::Whole(_), None) => {}
        }
    }
}

/// The later of two deadlines, where `None` means never.
fn later(left: Option<HybridTime>, right: Option<HybridTime>) -> Option<HybridTime> {
    Some(left?.max(right?))
}

#[derive(Clone, Debug, Default)]
struct Node {
    fields: BTreeMap<Bytes, Node>,
    values: BTreeMap<Kind, Value>,
}

impl Assembly {
    /// For a value at a path of `depth` names.
    pub fn at_depth(depth: usize) -> Self {
        Self { depth, ..Self::default() }
    }

    /// Hides the elements that have expired at `now`.
    #[must_use]
    pub fn at_time(self, now: HybridTime) -> Self {
        Self { now, ..self }
    }

    /// Whether [`add`](Self::add) would add an element with this record.
    pub fn shows(&self, record: &Record) -> bool {
        is_visible(record, self.now)
    }

    /// Adds an element, if it is visible.
    pub fn add(&mut self, element: &Element, record: &Record) {
        let present = unexpired(record, self.now);
        let Some(latest) = present.clone().map(|held| (held.time, held.dot)).max() else { return };
        self.latest = self.latest.max(Some(latest));
        let mut expire = present.map(|held| record.expiry_of(held)).reduce(later).flatten();
        let path = element.path.get(self.depth..).unwrap_or_default();
        let mut node = &mut self.root;
        for name in path {
            node = node.fields.entry(name.clone()).or_default();
        }
        let kind = element.part.kind();
        match (&element.part, node.values.entry(kind)) {
            (Part::Share(_), entry) => {
                if let Value::Counter(sum) = entry.or_insert(Value::Counter(0)) {
                    *sum += share_amount(record);
                }
            }
            (Part::Member(member), entry) => {
                if let Value::Set(members) = entry.or_insert_with(|| Value::Set(Vec::new())) {
                    members.push(member.clone());
                }
            }
            (Part::Whole(Kind::Flag), entry) => {
                entry.or_insert(Value::Flag(true));
            }
            (Part::Whole(kind), entry) => {
                let data = match kind {
                    Kind::Max | Kind::Min => extreme(record, *kind, ExtremeOrder::Numbers),
                    _ => record.live_at(self.now).max_by_key(|(held, _)| held.order()),
                };
                if let Some((shown, data)) = data {
                    expire = shown.content.expire();
                    entry.or_insert_with(|| Value::of_data(*kind, data.clone()));
                }
            }
        }
        self.deadlines.add(path, &element.part, expire);
    }

    /// The deadlines of the elements that were added.
    pub fn take_deadlines(&mut self) -> Deadlines {
        std::mem::take(&mut self.deadlines)
    }

    /// Whether no visible element was added.
    pub fn is_empty(&self) -> bool {
        self.latest.is_none()
    }

    /// The time and dot of the latest visible write.
    pub fn latest(&self) -> Option<(HybridTime, Dot)> {
        self.latest
    }

    /// The value that readers see; none if no visible element was added. There are several if
    /// regions concurrently created fields of different kinds at this path.
    pub fn finish(self) -> Vec<Value> {
        self.root.values()
    }
}

impl Node {
    fn values(self) -> Vec<Value> {
        let mut fields = Vec::new();
        for (name, node) in self.fields {
            fields.extend(node.values().into_iter().map(|value| (name.clone(), value)));
        }
        let mut values: Vec<Value> = self.values.into_values().collect();
        for value in &mut values {
            // Scans may add elements in reverse.
            if let Value::Set(members) = value {
                members.sort_unstable();
            }
        }
        if !fields.is_empty() {
            values.push(Value::Map(fields));
        }
        values
    }
}

#[cfg(test)]
pub(crate) mod tests;
