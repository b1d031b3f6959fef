//! The records of a document, and what readers see of them.

use bytes::Bytes;

use super::{Document, OBJECT};
use crate::{
    element::{Element, Kind, Part},
    hlc::HybridTime,
    id::Dot,
    record::{DroppedSibling, Record, Sibling},
    vector::VersionVector,
};

/// The key of the record of a node.
pub fn node_key(key: &Bytes, path: &[Bytes]) -> Bytes {
    Element { key: key.clone(), path: path.to_vec(), part: Part::Whole(Kind::Register) }.to_key()
}

/// Whether this is the key of the record of a root, with which every write of a document ends.
pub fn is_root(key: &[u8]) -> bool {
    Element::from_key(key).is_some_and(|element| element.path.is_empty())
}

/// The value of a node that readers see: an object if there is one, or else the latest.
pub fn shown(record: &Record) -> Option<(&Sibling, &Bytes)> {
    record.live_at(HybridTime::ZERO).max_by_key(|(held, value)| (**value == OBJECT, held.order()))
}

/// The values of a node that have lost to a different one.
pub(crate) fn hidden(record: &Record) -> Vec<DroppedSibling> {
    let Some((shown, _)) = shown(record) else { return Vec::new() };
    let lost = |held: &Sibling| DroppedSibling {
        loser: held.clone(),
        winner: shown.dot,
        winner_time: shown.time,
        cause: held.loses_to(shown.epoch),
    };
    record.siblings().iter().filter(|held| held.content != shown.content).map(lost).collect()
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
    document: Document,
    latest: Option<(HybridTime, Dot)>,
}

impl Nodes {
    pub(crate) fn of(records: &[(Bytes, Record)]) -> Self {
        let mut nodes = Self::default();
        records.iter().for_each(|(key, record)| nodes.add(key, record));
        nodes
    }

    /// Adds a record with its key.
    pub fn add(&mut self, key: &[u8], record: &Record) {
        let (Some(Element { path, .. }), Some((held, value))) =
            (Element::from_key(key), shown(record))
        else {
            return;
        };
        self.latest = self.latest.max(Some((held.time, held.dot)));
        self.document.add_parents(&path);
        // It is already an object if one of its members was added.
        self.document.nodes.entry(path).or_insert_with(|| value.clone());
    }

    pub const fn document(&self) -> &Document {
        &self.document
    }

    /// The time and dot of the latest write that readers see; `None` if the document is absent.
    pub const fn latest(&self) -> Option<(HybridTime, Dot)> {
        self.latest
    }

    /// The context of a read at this frontier. It is empty for an absent document, which tells it from
    /// one that was deleted after the read.
    pub fn context(&self, frontier: &VersionVector) -> VersionVector {
        if self.document.is_absent() { VersionVector::new() } else { frontier.clone() }
    }
}
