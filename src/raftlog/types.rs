//! The types of the log's interface.
//!
//! They correspond to Raft's concepts, but do not depend on a Raft library, so that the log can be
//! tested on its own.

use std::fmt;

use bytes::Bytes;

/// The id of an entry: its term, the leader that created it, and its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub term: u64,
    pub node: u64,
    pub index: u64,
}

impl LogId {
    /// Whether the same leader has created both entries.
    pub(crate) fn has_leader_of(self, other: Self) -> bool {
        (self.term, self.node) == (other.term, other.node)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-N{}.{}", self.term, self.node, self.index)
    }
}

/// The vote of a replica; `committed` if a quorum granted the same vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.committed { "committed" } else { "uncommitted" };
        write!(f, "T{}-N{} ({mark})", self.term, self.node)
    }
}

/// The kind of an entry. The numbers are stored on disk: never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    Blank = 0,
    Normal = 1,
    Membership = 2,
}

impl EntryKind {
    pub(crate) fn from_code(code: u16) -> Option<Self> {
        match code {
            0 => Some(Self::Blank),
            1 => Some(Self::Normal),
            2 => Some(Self::Membership),
            _ => None,
        }
    }
}

/// An entry of a group's log. Cheap to clone: the payload is reference counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: LogId,
    pub kind: EntryKind,
    pub payload: Bytes,
}

/// The current state of a group's log, including changes that are not durable yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// The newest purged entry.
    pub purged: Option<LogId>,
    /// The newest entry, or the purged one if the log is empty.
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

/// The owner of a log directory, stored in the watermark file at the first start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: String,
    pub region: String,
    pub node_id: u64,
    /// A random id of this directory, which distinguishes it from a new, empty one of the same
    /// node.
    pub directory_id: String,
    pub incarnation: u32,
    pub shard_count: u32,
}

/// A lower bound of what a group has made durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.last {
            Some(last) => write!(f, "last {last}")?,
            None => write!(f, "no entries")?,
        }
        match self.vote {
            Some(vote) => write!(f, ", vote {vote}"),
            None => write!(f, ", no vote"),
        }
    }
}
