//! The events of a watch.

use crate::error::{Error, Result};
use crate::types::{Dot, Entry, HybridTime, Version, versions};
use bytes::Bytes;
use tombolo_proto::v1;
use tombolo_proto::v1::watch_event::Body;

/// An event with its resume token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchItem {
    pub event: WatchEvent,
    /// Covers all events up to and including this one. Store it atomically with the results of
    /// processing them, to resume without a gap. Not every event has a token.
    pub token: Option<Bytes>,
}

/// A change, or the progress of a watch.
#[expect(clippy::large_enum_variant, reason = "nearly all are changes")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A write.
    Change(Change),
    /// One key of a snapshot. Its `context` is empty.
    Entry {
        shard: u32,
        /// The versions of the key, including expired ones.
        entry: Entry,
        /// The deletion, if the key has no value.
        deletion: Option<Deletion>,
        /// For a typed value: the part that this entry holds.
        element: Option<v1::Element>,
    },
    /// The snapshot of a shard is complete; its changes follow.
    SnapshotDone {
        shard: u32,
        /// Shards whose snapshot is not complete yet.
        shards_left: u32,
    },
    /// Earlier events of a shard are void, because its history has a gap. A snapshot follows; a key
    /// that it does not contain no longer exists. If the shard has split, its keys arrive in the
    /// snapshots of its children, before its own `SnapshotDone`.
    Reset { shard: u32, reason: ResetReason },
    /// No other event was due within the checkpoint interval.
    Checkpoint {
        /// Shards with changes that the region cannot deliver yet.
        shards_waiting: u32,
    },
}

/// The reason earlier events are void.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetReason {
    /// The region has discarded the changes after the resume token.
    HistoryGone,
    /// A region has started a new incarnation, and writes of the previous one may be lost.
    StartedOver,
    /// Any other reason, such as a split. [`crate::WatchStream::reset_reason`] names it.
    Other,
}

/// A deletion in a snapshot. Consumers that deduplicate by dot need it, because the change itself
/// may follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    pub dot: Dot,
    pub origin_region: String,
    pub time: HybridTime,
}

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Bytes,
    pub shard: u32,
    /// Identifies the event within its shard, the same in every region: see [`Change::id`].
    pub dot: Dot,
    /// The written version; `None` for a deletion. With the rule `json`, the whole document when the
    /// event was sent, which may include later writes.
    pub version: Option<Version>,
    /// The region that accepted the write.
    pub origin_region: String,
    pub time: HybridTime,
    /// The writes that this one replaced. More than one if it settled a conflict.
    pub supersedes: Vec<Dot>,
    /// The replaced versions, if requested with [`crate::Watch::previous`].
    pub previous: Vec<(Dot, PreviousState)>,
    /// The concurrent writes that the region had applied when it sent the event.
    pub concurrent: ConcurrentWrites,
    /// The atomic batch that contains the write.
    pub group: ChangeGroup,
    /// Whether the write was still current when the region sent the event. A consumer that applies
    /// only current changes converges to the region's state without comparing versions.
    pub current: bool,
    /// For a typed value: the part that was written.
    pub element: Option<v1::Element>,
}

impl Change {
    /// Identifies the event within its namespace, the same in every region. Use it to detect
    /// duplicates. After a split, a change may be repeated under another shard; its key and dot stay.
    pub const fn id(&self) -> (u32, Dot) {
        (self.shard, self.dot)
    }

    /// The written value; `None` for a deletion.
    pub fn value(&self) -> Option<&Bytes> {
        self.version.as_ref().map(|version| &version.value)
    }

    /// Whether the namespace's rule dropped this write in favour of a concurrent one; with the rule
    /// `json`, one of its fields.
    pub fn has_lost(&self) -> bool {
        self.concurrent.lost_to.is_some()
    }
}

/// The state that a write replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreviousState {
    Value(Version),
    Deleted,
    /// The change log no longer contains the write.
    Unknown,
    /// Omitted from the response.
    TooLarge,
}

/// Concurrent writes to the same key. Each string is an id in the conflict ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConcurrentWrites {
    /// The winner, if this write lost, and the ledger id of this write's value.
    pub lost_to: Option<(Dot, String)>,
    /// The writes that lost to this one, with the ledger ids of their values.
    pub beat: Vec<(Dot, String)>,
    /// The writes whose values the key holds in addition.
    pub beside: Vec<Dot>,
}

/// Consecutive writes of one region that were applied atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeGroup {
    /// The sequence number of the first write.
    pub first_seq: u64,
    /// The number of writes, including those that the watch filters out.
    pub size: u32,
}

impl TryFrom<v1::WatchEvent> for WatchEvent {
    type Error = Error;

    fn try_from(event: v1::WatchEvent) -> Result<Self> {
        let shard = event.shard;
        let body = event.body.ok_or_else(|| Error::protocol("an event of an unsupported kind"))?;
        Ok(match body {
            Body::Change(change) => Self::Change(change_of(shard, change)?),
            Body::SnapshotEntry(it) => {
                let versions = versions(it.versions)?;
                let entry = Entry {
                    key: it.key,
                    versions,
                    context: Bytes::new(),
                    partial: false,
                    settle_time: None,
                };
                let deletion = it.deletion.map(deletion_of).transpose()?;
                Self::Entry { shard, entry, deletion, element: it.element }
            }
            Body::SnapshotDone(it) => Self::SnapshotDone { shard, shards_left: it.shards_left },
            Body::Reset(it) => {
                let reason = match it.reason() {
                    v1::ResetReason::HistoryGone => ResetReason::HistoryGone,
                    v1::ResetReason::StartedOver => ResetReason::StartedOver,
                    v1::ResetReason::Split | v1::ResetReason::Unspecified => ResetReason::Other,
                };
                Self::Reset { shard, reason }
            }
            Body::Checkpoint(it) => Self::Checkpoint { shards_waiting: it.shards_waiting },
        })
    }
}

/// The changes of a document's fields; any other event as it is.
pub(super) fn by_field(event: v1::WatchEvent) -> Vec<v1::WatchEvent> {
    match event.body {
        Some(Body::Change(v1::Change { key, group, fields, .. })) if !fields.is_empty() => {
            let of_field = |field| v1::WatchEvent {
                shard: event.shard,
                body: Some(Body::Change(v1::Change { key: key.clone(), group, ..field })),
            };
            fields.into_iter().map(of_field).collect()
        }
        _ => vec![event],
    }
}

fn deletion_of(deletion: v1::Deletion) -> Result<Deletion> {
    Ok(Deletion {
        dot: dot(deletion.dot)?,
        origin_region: deletion.origin_region,
        time: HybridTime(deletion.hybrid_time),
    })
}

fn change_of(shard: u32, change: v1::Change) -> Result<Change> {
    let version = match change.kind() {
        v1::ChangeKind::Delete => None,
        v1::ChangeKind::Put => {
            let version = change.version.ok_or_else(|| Error::protocol("a put without a value"))?;
            Some(Version::try_from(version)?)
        }
        v1::ChangeKind::Unspecified => {
            return Err(Error::protocol("a change of an unsupported kind"));
        }
    };
    let group = change.group.unwrap_or_default();
    Ok(Change {
        key: change.key,
        shard,
        dot: dot(change.dot)?,
        version,
        origin_region: change.origin_region,
        time: HybridTime(change.hybrid_time),
        supersedes: change.supersedes.into_iter().map(Dot::from).collect(),
        previous: change.previous.into_iter().map(previous_of).collect::<Result<_>>()?,
        concurrent: change.conflict.map(concurrent_of).transpose()?.unwrap_or_default(),
        group: ChangeGroup { first_seq: group.first_seq, size: group.size },
        current: change.current,
        element: change.element,
    })
}

fn previous_of(previous: v1::Previous) -> Result<(Dot, PreviousState)> {
    let replaced = match previous.state() {
        v1::PreviousState::Value => {
            let version = previous.version.clone();
            let version = version.ok_or_else(|| Error::protocol("no previous value"))?;
            PreviousState::Value(Version::try_from(version)?)
        }
        v1::PreviousState::Deleted => PreviousState::Deleted,
        v1::PreviousState::TooLarge => PreviousState::TooLarge,
        v1::PreviousState::Unknown | v1::PreviousState::Unspecified => PreviousState::Unknown,
    };
    Ok((dot(previous.dot)?, replaced))
}

fn concurrent_of(conflict: v1::ChangeConflict) -> Result<ConcurrentWrites> {
    let beaten = |it: v1::BeatenWrite| Ok((dot(it.dot)?, it.ledger_id));
    Ok(ConcurrentWrites {
        lost_to: conflict.lost_to.map(|winner| (Dot::from(winner), conflict.ledger_id)),
        beat: conflict.beat.into_iter().map(beaten).collect::<Result<_>>()?,
        beside: conflict.beside.into_iter().map(Dot::from).collect(),
    })
}

fn dot(dot: Option<v1::Dot>) -> Result<Dot> {
    dot.map(Dot::from).ok_or_else(|| Error::protocol("no dot"))
}
