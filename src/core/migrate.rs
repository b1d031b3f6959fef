//! Reads what releases below the level [`OLDEST`] have stored.
//!
//! Nothing is converted. Replicas stop with different ends of their logs, and a follower can get old entries days
//! later. So every new entry has at least the level [`OLDEST`], and every stored entry is executed at the level that it
//! states ([`EntryFeatures`]).
//!
//! Invariant: replaying an entry stores exactly what the release that wrote it has stored. So a roster is lifted by its
//! next change, and never while it is decoded.
//!
//! Not here: the execution of entries of store format 5 ([`crate::execute::migrate`]).

pub mod format5;
mod roster;

use crate::{
    codec::{DecodeError, Reader, Writer},
    level::{FIFTH, FIRST, FOURTH, OLDEST, PACKED, THIRD, released},
    roster::Roster,
};

/// The version of a batch of level 1, which does not state its level.
const BATCH_VERSION: u8 = 3;
const BATCH_WITH_LEVEL_VERSION: u8 = 4;

/// How a log entry is executed and stored. Entries of the level [`OLDEST`] and above have all features.
#[derive(Clone, Copy, Debug)]
pub struct EntryFeatures {
    /// The shard stores changes in chunks, and request results in blocks.
    pub is_packed: bool,
    /// A seal takes effect.
    pub has_splits: bool,
    /// The result of a request has a [`crate::command::Trail`].
    pub has_request_trails: bool,
    /// An outdated write of a document brings back no removed field.
    pub has_whole_documents: bool,
    /// The shard stores what tells lost records from deleted records ([`crate::integrity`]).
    pub has_healing: bool,
    /// The steps of a commit over several shards take effect ([`crate::commit`]).
    pub has_commits: bool,
    /// Prepared parts outlast what precedes a recovery: a first policy, and a start without the other data.
    pub has_leftover_parts: bool,
    /// A change says who made it, and when ([`crate::stamp`]).
    pub has_stamps: bool,
    /// An empty bounded counter can be deleted.
    pub has_bounded_deletions: bool,
}

impl EntryFeatures {
    /// The features of an entry that states this level.
    #[inline]
    pub const fn of(level: u32) -> Self {
        Self {
            is_packed: PACKED <= level,
            has_splits: THIRD <= level,
            has_request_trails: THIRD <= level,
            has_whole_documents: THIRD <= level,
            has_healing: FOURTH <= level,
            has_commits: FOURTH <= level,
            has_leftover_parts: FIFTH <= level,
            has_stamps: FIFTH <= level,
            has_bounded_deletions: FIFTH <= level,
        }
    }
}

/// Whether a node that supports the level `supported` must stop before this version may run beside it. `roster` is the
/// newest roster that this node knows.
///
/// This version writes at the level [`OLDEST`] at once. A node of 0.6 understands that level. But until all regions
/// have it, that node would pass the new changes on to regions that cannot read them.
pub const fn must_stop_first(supported: u32, roster: &Roster) -> bool {
    if roster.version == 0 {
        supported < OLDEST
    } else {
        roster.needs_lift() && released(supported) <= OLDEST
    }
}

/// What an operator must do about these nodes, for which [`must_stop_first`] holds.
pub fn stop_first_advice(nodes: &str) -> String {
    format!(
        "an earlier release runs on {nodes}, and a rolling upgrade needs release 0.6 with the upgrade \
         finished in all regions: stop all nodes of this region, and then start them with this version"
    )
}

pub(crate) fn write_batch_level(writer: &mut Writer, level: u32) {
    if level == FIRST {
        writer.u8(BATCH_VERSION);
    } else {
        writer.u8(BATCH_WITH_LEVEL_VERSION);
        writer.varint(u64::from(level));
    }
}

pub(crate) fn read_batch_level(reader: &mut Reader) -> Result<u32, DecodeError> {
    match reader.u8()? {
        BATCH_VERSION => Ok(FIRST),
        BATCH_WITH_LEVEL_VERSION => match reader.u32()? {
            // These levels have the other version.
            level @ ..=FIRST => Err(reader.invalid(level.into())),
            level => Ok(level),
        },
        version => Err(DecodeError::Version { what: "command batch", version }),
    }
}
