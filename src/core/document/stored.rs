//! The records of a document, and what readers see of them.

use std::{collections::BTreeMap, sync::OnceLock};

use bytes::Bytes;

use super::{Document, OBJECT};
use crate::{
    element::{Kind, kind_prefix, place_of},
    hlc::HybridTime,
    id::Dot,
    record::{Content, DroppedSibling, Record, Sibling},
    vector::VersionVector,
};

/// The key of the record of a node.
pub fn node_key(key: &Bytes, path: &[Bytes]) -> Bytes {
    kind_prefix(key, path, Kind::Register).into()
}

/// Whether this is the key of the record of a root, with which every write of a document ends.
pub fn is_root(key: &[u8]) -> bool {
    place_of(key).is_some_and(|(path, _)| path.is_empty())
}

/// The value that readers see if a node is in its document: an assigned one, or else the restated one
/// that was assigned last.
pub fn shown(record: &Record) -> Option<(&Sibling, &Bytes)> {
    assigned(record).or_else(|| {
        let restated = record.siblings().iter().filter(|held| held.content.is_restated());
        let held = restated.max_by_key(|held| (held.epoch, assignment_of(held)))?;
        Some((held, held.content.data()?))
    })
}

/// The winner of a node's assigned values: an object if there is one, or else the latest.
fn assigned(record: &Record) -> Option<(&Sibling, &Bytes)> {
    record.live_at(HybridTime::ZERO).max_by_key(|(held, value)| (**value == OBJECT, held.order()))
}

/// The time and dot of the write that has assigned a value.
pub(crate) const fn assignment_of(held: &Sibling) -> (HybridTime, Dot) {
    match held.content {
        Content::Restated { time, dot, .. } => (time, dot),
        _ => (held.time, held.dot),
    }
}

/// The assigned values of a node that have lost to a different one.
pub(crate) fn hidden(record: &Record) -> Vec<DroppedSibling> {
    let Some((shown, value)) = assigned(record) else { return Vec::new() };
    let differs =
        |held: &&Sibling| held.content.live_at(HybridTime::ZERO).is_some_and(|it| it != value);
    let lost = |held: &Sibling| DroppedSibling {
        loser: held.clone(),
        winner: shown.dot,
        winner_time: shown.time,
        cause: held.loses_to(shown.epoch),
    };
    record.siblings().iter().filter(differs).map(lost).collect()
}

/// Whether a node has no assigned value, because a put or patch has removed it.
pub(crate) fn is_removed(record: &Record) -> bool {
    record.siblings().iter().any(|held| held.content == Content::Removed)
        && assigned(record).is_none()
}

/// When a document expires: at the latest deadline of its concurrent writes, if each has one.
pub(crate) fn deadline(root: &Record) -> Option<HybridTime> {
    let deadlines = root.siblings().iter().map(|held| held.content.expire());
    deadlines.reduce(|left, right| Some(left?.max(right?)))?
}

pub(crate) fn has_expired(root: &Record, now: HybridTime) -> bool {
    deadline(root).is_some_and(|deadline| deadline <= now)
}

/// Whether a document with the new deadline `expire` has ever had a later one, or none.
pub(crate) fn is_shortened_to(root: &Record, expire: HybridTime) -> bool {
    root.siblings().iter().any(|held| match held.content {
        Content::Root { expire: former, is_shortened, .. } => is_shortened || expire < former,
        _ => true,
    })
}

/// Whether a patch with a later deadline can still arrive, which needs the stored fields of an expired
/// document. All writes that can arrive have seen `stable`.
pub fn may_be_extended(root: &Record, stable: &VersionVector) -> bool {
    root.siblings().iter().any(|held| {
        matches!(held.content, Content::Root { is_shortened: true, .. }) && !stable.covers(held.dot)
    })
}

/// Whether a node is as it was when a read returned `context`; for the root, the whole document.
pub fn is_unchanged(record: &Record, context: &VersionVector) -> bool {
    if context.is_empty() {
        return record.is_dead();
    }
    // Without a record, the value that was read has been deleted, and its tombstone collected.
    !record.context().is_empty() && record.is_current(context)
}

/// Assembles a document from its records, in any order.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    assigned: Document,
    /// The nodes without an assigned value: the restated one, and [`is_removed`].
    restated: BTreeMap<Vec<Bytes>, (Bytes, bool)>,
    /// Whether the root is an object in several concurrent writes. Otherwise removals do not count: the
    /// only write has not seen them, so the document that had them was deleted or replaced.
    is_merged: bool,
    /// `assigned` with the restated nodes that readers see.
    whole: OnceLock<Document>,
    latest: Option<(HybridTime, Dot)>,
    deadline: Option<HybridTime>,
    now: HybridTime,
}

impl Nodes {
    pub(crate) fn of(records: &[(Bytes, Record)]) -> Self {
        let mut nodes = Self::default();
        records.iter().for_each(|(key, record)| nodes.add(key, record));
        nodes
    }

    /// Makes the document absent if it has expired at `now`.
    #[must_use]
    pub fn at_time(self, now: HybridTime) -> Self {
        Self { now, ..self }
    }

    /// Adds a record with its key.
    pub fn add(&mut self, key: &[u8], record: &Record) {
        let Some(((path, _), (held, value))) = place_of(key).zip(shown(record)) else { return };
        self.whole.take();
        if held.content.is_restated() {
            self.restated.insert(path, (value.clone(), is_removed(record)));
            return;
        }
        if path.is_empty() {
            let values = record.siblings().iter().filter_map(|held| held.content.data());
            self.is_merged = values.filter(|value| **value == OBJECT).count() > 1;
            self.deadline = deadline(record);
        }
        self.latest = self.latest.max(Some((held.time, held.dot)));
        self.assigned.add_parents(&path);
        // It is already an object if one of its members was added.
        self.assigned.nodes.entry(path).or_insert_with(|| value.clone());
    }

    pub fn document(&self) -> &Document {
        static ABSENT: Document = Document { nodes: BTreeMap::new() };
        if self.has_expired() {
            &ABSENT
        } else if self.restated.is_empty() {
            &self.assigned
        } else {
            self.whole.get_or_init(|| self.with_restated())
        }
    }

    fn with_restated(&self) -> Document {
        let mut whole = self.assigned.clone();
        for (path, (value, is_removed)) in &self.restated {
            let parent = path.split_last().and_then(|(_, parent)| whole.node(parent));
            if parent.is_some_and(|it| *it == OBJECT) && !(*is_removed && self.is_merged) {
                whole.nodes.entry(path.clone()).or_insert_with(|| value.clone());
            }
        }
        whole
    }

    /// The nodes that have a value in the store, whether readers see it or not, and that `after` lacks.
    pub(crate) fn paths_missing_in(&self, after: &Document) -> Vec<&[Bytes]> {
        let mut paths = self.assigned.paths_unlike(after);
        paths.extend(self.restated.keys().map(Vec::as_slice));
        paths.retain(|path| after.node(path).is_none());
        paths
    }

    fn has_expired(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= self.now)
    }

    /// When the document expires; `None` if it never does, or is absent.
    pub fn deadline(&self) -> Option<HybridTime> {
        self.deadline.filter(|_| !self.has_expired())
    }

    /// The time and dot of the latest write that readers see; `None` if the document is absent.
    pub fn latest(&self) -> Option<(HybridTime, Dot)> {
        self.latest.filter(|_| !self.has_expired())
    }

    /// The context of a read at this frontier. It is empty for an absent document, which tells it from
    /// one that was deleted after the read.
    pub fn context(&self, frontier: &VersionVector) -> VersionVector {
        if self.document().is_absent() { VersionVector::new() } else { frontier.clone() }
    }
}
