//! Documents: the values of the rule `json`, which merge field by field.
//!
//! A document is a tree of *nodes*, and each node is a register at its path ([`crate::element`]). A
//! *leaf* holds the canonical text of a number, string, boolean, null or array. An object holds `{}`,
//! so that it outlives its last member. The root has the empty path.
//!
//! Invariants:
//! * A write that assigns a node also assigns the objects above it. So if one region writes into an
//!   object that another replaces by a leaf, the two meet in one register. The object wins, and the
//!   ledger records the leaf.
//! * Every write ends with a write of the root. So the root has a value exactly if the document
//!   exists, and its record shows whether the document has changed.
//! * A write of a node removes its hidden values, too. They never reappear in a region that had them.
//! * A put, and a write that changes the deadline, *restates* the nodes that it does not change: it adds
//!   a copy beside their values. Readers see the copy only if a deletion or an expiry of the document
//!   has removed these values. Other removals leave a [`Content::Removed`](crate::Content::Removed).
//! * Only the root has a deadline, and the document expires in one change. That waits while it
//!   [`may_be_extended`], because a patch that keeps a deadline restates nothing.
//! * Commands carry nodes instead of text, so executing them does not depend on a JSON parser.
//!
//! Not here: which nodes a write changes ([`mod@crate::execute`]), and schemas (`tombolo-service`).

mod oversized;
mod stored;
mod text;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use self::stored::{
    assignment_of, deadline, has_expired, hidden, is_removed, is_shortened_to,
};
pub use self::{
    oversized::OVERSIZED_FACTOR,
    stored::{Nodes, is_root, is_unchanged, may_be_extended, node_key, shown},
    text::{DEPTH_MAX, DocumentError, pointer},
};
use crate::{
    codec::{Codec, DecodeError, Reader, Writer, fields, variants},
    element,
    hlc::HybridTime,
    vector::VersionVector,
};

/// The value of a node that is an object.
pub const OBJECT: &[u8] = b"{}";
const NULL: &[u8] = b"null";
/// More nodes than the concurrent writes of all regions can give one document.
pub(crate) const NODES_MAX: usize = 1 << 16;
/// What a node adds to a change, beside its key and its value.
const NODE_OVERHEAD_BYTES: usize = 48;

/// A JSON value, or none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Document {
    /// By path, so an object directly precedes its members. Empty if there is no value.
    nodes: BTreeMap<Vec<Bytes>, Bytes>,
}

/// A limit of one document. With these, replacing a document fits into one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Leaves,
    /// Objects outside of arrays.
    Objects,
    /// The length of the canonical text.
    TextBytes,
    /// The size of the nodes, each with the key and its path.
    StoredBytes,
}

/// A change of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub mode: Mode,
    pub document: Document,
    /// The context of the document with which the leader has checked the result against a schema. If the
    /// document has changed since, the edit is [`Refusal::Stale`].
    pub basis: Option<VersionVector>,
    /// Whether puts restate nodes, and removals are marked. The leader sets it from release level 3 on.
    pub restates: bool,
    /// Whether the mutation's deadline is that of a policy, and not the client's.
    pub has_default_deadline: bool,
}

/// What an edit does with its document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Replaces the stored one.
    Put,
    /// Applies it as a JSON merge patch (RFC 7396).
    Patch,
    /// Like a patch, except that `null` is a value.
    Assign,
}

/// The reason a write of a document was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It changes a node whose last write its context has not seen.
    Moved,
    /// See [`Edit::basis`]. This is not stored as the request's result, because the leader tries again.
    Stale,
    Exceeds(Limit),
}

fields!(Document { nodes });
variants!(Limit { 0 = Leaves, 1 = Objects, 2 = TextBytes, 3 = StoredBytes });
variants!(Refusal { 0 = Moved, 1 = Stale, 2 = Exceeds(limit) });

/// Flags in the byte of an edit's mode.
const RESTATES: u8 = 0x10;
const DEFAULT_DEADLINE: u8 = 0x20;

impl Codec for Edit {
    const BYTES_MIN: usize = 3;

    fn encode(&self, writer: &mut Writer) {
        let mode = match self.mode {
            Mode::Put => 0,
            Mode::Patch => 1,
            Mode::Assign => 2,
        };
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags =
            flag(self.restates, RESTATES) | flag(self.has_default_deadline, DEFAULT_DEADLINE);
        writer.u8(mode | flags);
        self.document.encode(writer);
        self.basis.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let byte = reader.u8()?;
        let mode = match byte & !(RESTATES | DEFAULT_DEADLINE) {
            0 => Mode::Put,
            1 => Mode::Patch,
            2 => Mode::Assign,
            _ => return Err(reader.invalid(u64::from(byte))),
        };
        let (document, basis) = Codec::decode(reader)?;
        let (restates, has_default_deadline) = (byte & RESTATES != 0, byte & DEFAULT_DEADLINE != 0);
        Ok(Self { mode, document, basis, restates, has_default_deadline })
    }
}

impl Limit {
    const ALL: [Self; 4] = [Self::Leaves, Self::Objects, Self::TextBytes, Self::StoredBytes];

    /// The most that a document may have.
    pub const fn max(self) -> usize {
        match self {
            Self::Leaves | Self::Objects => 1000,
            Self::TextBytes => 1 << 20,
            Self::StoredBytes => 2 << 20,
        }
    }
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let unit = match self {
            Self::Leaves => "leaves (values other than objects; an array is one)",
            Self::Objects => "objects outside of arrays",
            Self::TextBytes => "bytes",
            Self::StoredBytes => {
                "bytes in storage, where each field has the key and its whole path"
            }
        };
        write!(f, "{} {unit}", self.max())
    }
}

impl Document {
    /// Whether there is no value, not even `null`.
    pub fn is_absent(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The value at a path, which is absent if there is none.
    #[must_use]
    pub fn at(&self, path: &[Bytes]) -> Self {
        let relative = |(below, value): (&Vec<Bytes>, &Bytes)| {
            Some((below.strip_prefix(path)?.to_vec(), value.clone()))
        };
        Self { nodes: self.nodes.range(path.to_vec()..).map_while(relative).collect() }
    }

    /// The limit that this document exceeds under `key`, if any. Concurrent writes may have taken the
    /// document `before` it beyond a limit. That counts only if this one is larger still.
    pub fn excess(&self, key: &[u8], before: &Self) -> Option<Limit> {
        Limit::ALL.into_iter().find(|&limit| {
            let size = self.size(key, limit);
            limit.max() < size && before.size(key, limit) < size
        })
    }

    fn size(&self, key: &[u8], limit: Limit) -> usize {
        match limit {
            Limit::Leaves => self.nodes.values().filter(|value| **value != OBJECT).count(),
            Limit::Objects => self.nodes.values().filter(|value| **value == OBJECT).count(),
            Limit::TextBytes => self.to_text().len(),
            Limit::StoredBytes => self.data_bytes(key) + self.nodes.len() * NODE_OVERHEAD_BYTES,
        }
    }

    /// The length of the keys and values of its records, as quotas count it.
    pub(crate) fn data_bytes(&self, key: &[u8]) -> usize {
        let bytes = |(path, value): (&Vec<Bytes>, &Bytes)| {
            element::kind_prefix(key, path, element::Kind::Register).len() + value.len()
        };
        self.nodes.iter().map(bytes).sum()
    }

    /// Approximate length of the encoding.
    pub fn bytes(&self) -> usize {
        let bytes = |(path, value): (&Vec<Bytes>, &Bytes)| {
            path.iter().map(|name| name.len() + 2).sum::<usize>() + value.len() + 4
        };
        self.nodes.iter().map(bytes).sum()
    }

    pub(crate) fn node(&self, path: &[Bytes]) -> Option<&Bytes> {
        self.nodes.get(path)
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &[Bytes]> {
        self.nodes.keys().map(Vec::as_slice)
    }

    /// The paths of the nodes that `other` lacks, or has with another value. Both are read once.
    pub(crate) fn paths_unlike<'a>(&'a self, other: &Self) -> Vec<&'a [Bytes]> {
        let mut others = other.nodes.iter().peekable();
        let mut paths = Vec::new();
        for (path, value) in &self.nodes {
            while others.next_if(|&(earlier, _)| earlier < path).is_some() {}
            if others.next_if(|&other| other == (path, value)).is_none() {
                paths.push(path.as_slice());
            }
        }
        paths
    }

    /// Makes objects of all nodes above a path.
    fn add_parents(&mut self, path: &[Bytes]) {
        for parent in (0..path.len()).map(|depth| &path[..depth]) {
            if self.node(parent).is_none_or(|value| *value != OBJECT) {
                self.nodes.insert(parent.to_vec(), Bytes::from_static(OBJECT));
            }
        }
    }

    /// Removes a node with all nodes below it.
    fn remove(&mut self, path: &[Bytes]) {
        let paths = self.nodes.range(path.to_vec()..).map(|(below, _)| below);
        let removed: Vec<_> = paths.take_while(|below| below.starts_with(path)).cloned().collect();
        for path in removed {
            self.nodes.remove(&path);
        }
    }
}

impl Edit {
    pub(crate) const fn new(mode: Mode, document: Document) -> Self {
        Self { mode, document, basis: None, restates: false, has_default_deadline: false }
    }

    pub const fn put(document: Document) -> Self {
        Self::new(Mode::Put, document)
    }

    pub const fn patch(document: Document) -> Self {
        Self::new(Mode::Patch, document)
    }

    /// Assigns the stored value of a leaf again.
    pub fn assign(path: Vec<Bytes>, value: Bytes) -> Self {
        let mut document = Document::default();
        document.add_parents(&path);
        document.nodes.insert(path, value);
        Self::new(Mode::Assign, document)
    }

    /// The document after this edit.
    pub fn apply(&self, before: &Document) -> Document {
        if self.mode == Mode::Put {
            return self.document.clone();
        }
        let mut after = before.clone();
        for (path, value) in &self.document.nodes {
            if *value != OBJECT {
                after.remove(path);
            }
            if *value != NULL || path.is_empty() || self.mode == Mode::Assign {
                after.nodes.insert(path.clone(), value.clone());
            }
        }
        after
    }

    /// Whether this is a patch that only removes members.
    pub fn only_removes(&self) -> bool {
        let mut leaves = self.document.nodes.values().filter(|value| **value != OBJECT).peekable();
        self.mode == Mode::Patch && leaves.peek().is_some() && leaves.all(|value| *value == NULL)
    }

    /// The members that this patch removes.
    pub(crate) fn removed_paths(&self) -> impl Iterator<Item = &[Bytes]> {
        self.document.paths().filter(|path| {
            self.mode == Mode::Patch
                && !path.is_empty()
                && self.document.node(path).is_some_and(|value| *value == NULL)
        })
    }

    /// The deadline after this edit. A patch keeps the `present` one, unless its client names another.
    pub(crate) fn deadline(
        &self,
        given: Option<HybridTime>,
        present: Option<HybridTime>,
    ) -> Option<HybridTime> {
        match self.mode {
            Mode::Put => given,
            Mode::Patch | Mode::Assign if self.has_default_deadline => present.or(given),
            Mode::Patch | Mode::Assign => given.or(present),
        }
    }

    /// Whether a node is written even if it has that value already. A patch names what its author
    /// wants, which must win against earlier writes of other regions. A put does not show that.
    pub(crate) fn names_value(&self, path: &[Bytes]) -> bool {
        let is_empty = || {
            let next = self.document.nodes.range(path.to_vec()..).nth(1);
            next.is_none_or(|(next, _)| !next.starts_with(path))
        };
        let is_value = |value: &Bytes| *value != OBJECT || (self.restates && is_empty());
        self.mode != Mode::Put && self.document.node(path).is_some_and(is_value)
    }
}

#[cfg(test)]
mod tests;
