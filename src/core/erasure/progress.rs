//! How far a shard, a node or a region is with the erasures of a namespace's keys.
//!
//! | mark | in a shard | in a region |
//! |---|---|---|
//! | deleted | It has deleted the values, and every holder has applied all that it had then. | all of its shards |
//! | cleared | It has also removed the copies that it had. The keys stay, and other regions may still send values. | all of its nodes have purged their files |
//! | finished | It has cleared again after every holder had deleted, and has dropped the tombstones. | the same |
//!
//! When every holder has deleted, each has received the others' erased values, so none can arrive later. A shard
//! clears without finishing only while a holder or a registered reader is away.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;

use super::keys_under;
use crate::{
    codec::{Codec, DecodeError, Reader, Writer, fields},
    hlc::HybridTime,
    id::{Dot, NamespaceId, NodeId, RegionId, ShardId},
    roster::Roster,
    vector::VersionVector,
};

const VERSION: u8 = 1;
/// So many erasures are remembered as rewritten.
const REWRITTEN_MAX: usize = 1000;
/// Added to the incarnation if rewritten erasures follow the marks.
const HAS_REWRITTEN: u64 = 1 << u32::BITS;
pub(super) const PREFIX: &str = "{catalog}/erasing/";

/// The erasures that have reached each step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErasureMarks {
    /// The region's. A new incarnation may have old data, so it repeats all erasures.
    pub incarnation: u32,
    pub deleted: VersionVector,
    /// Includes the finished ones.
    pub cleared: VersionVector,
    pub finished: VersionVector,
    /// The erasures whose keys the region had written again before it heard of them. Those values stay, and may repeat
    /// erased ones. Needs release level 6.
    pub rewritten: BTreeSet<Dot>,
}

impl Codec for ErasureMarks {
    const BYTES_MIN: usize = 4;

    fn encode(&self, writer: &mut Writer) {
        let flag = if self.rewritten.is_empty() { 0 } else { HAS_REWRITTEN };
        writer.varint(u64::from(self.incarnation) | flag);
        self.deleted.encode(writer);
        self.cleared.encode(writer);
        self.finished.encode(writer);
        if flag != 0 {
            self.rewritten.encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let head = reader.varint()?;
        let incarnation = u32::try_from(head & !HAS_REWRITTEN).map_err(|_| reader.invalid(head))?;
        let (deleted, (cleared, finished)) = Codec::decode(reader)?;
        let mut marks =
            Self { incarnation, deleted, cleared, finished, rewritten: BTreeSet::new() };
        if head & HAS_REWRITTEN != 0 {
            marks.rewritten = Codec::decode(reader)?;
            if marks.rewritten.is_empty() {
                return Err(reader.invalid(head));
            }
        }
        Ok(marks)
    }
}

impl ErasureMarks {
    /// The marks that count in an incarnation.
    pub fn of_incarnation(&self, incarnation: u32) -> Self {
        if self.incarnation == incarnation {
            return self.clone();
        }
        Self { incarnation, rewritten: self.rewritten.clone(), ..Self::default() }
    }

    /// Adds the marks of the present incarnation.
    pub fn advance(&mut self, new: &Self) {
        *self = self.of_incarnation(new.incarnation);
        self.deleted.join(&new.deleted);
        self.cleared.join(&new.cleared);
        self.finished.join(&new.finished);
        self.rewritten.extend(&new.rewritten);
        if REWRITTEN_MAX < self.rewritten.len() {
            // The age of an erasure is the number of later ones from its region.
            let mut all = Vec::from_iter(std::mem::take(&mut self.rewritten));
            all.sort_by_key(|id| self.deleted.get(id.actor).saturating_sub(id.seq));
            self.rewritten.extend(&all[..REWRITTEN_MAX]);
        }
    }

    /// Whether a node that has purged its files at these marks needs no purge at the `later` ones.
    pub fn includes_purges_of(&self, later: &Self) -> bool {
        let own = self.of_incarnation(later.incarnation);
        own.cleared.covers_all(&later.cleared) && own.finished.covers_all(&later.finished)
    }
}

/// What a node tells the leader of the catalog's shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The version of the node's roster; 0 while every node has every shard.
    pub roster_version: u64,
    /// Each shard that may be in the node's files.
    pub shards: BTreeMap<ShardId, ReplicaReport>,
    /// Why a purge takes long, as a phrase for an operator.
    pub delay: Option<String>,
    /// Where the node has data that a purge does not remove, as phrases for an operator.
    pub blockers: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// What the replica has applied.
    pub applied: ErasureMarks,
    /// What it had applied when the node's last purge began.
    pub purged: ErasureMarks,
}

fields!(NodeReport { roster_version, shards, delay, blockers });
fields!(ReplicaReport { applied, purged });

/// A region's entry in the catalog. Only that region writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasureProgress {
    pub namespace: NamespaceId,
    pub region: RegionId,
    pub marks: ErasureMarks,
    /// When the region last cleared or finished an erasure.
    pub time: HybridTime,
    /// The region's nodes that delay it, as phrases for an operator.
    pub waits_for: Vec<String>,
}

fields!(ErasureProgress { namespace, region, marks, time, waits_for });

impl ErasureProgress {
    pub fn new(namespace: NamespaceId, region: RegionId) -> Self {
        let (marks, time, waits_for) = Default::default();
        Self { namespace, region, marks, time, waits_for }
    }

    /// Advances by the last report of every node of the region. `roster` must be read after them.
    ///
    /// A move can carry data to a node that has already reported. So a report counts only if its node knew of the
    /// last move to it, as in [`crate::policy::Progress::set_erasures`].
    pub fn advance(
        &mut self,
        (incarnation, now): (u32, HybridTime),
        leaves: &[ShardId],
        reports: &BTreeMap<NodeId, Option<NodeReport>>,
        roster: &Roster,
    ) {
        let replicas = || reports.values().flatten().flat_map(|report| &report.shards);
        let of_leaf = |leaf: &ShardId| {
            let mut marks = ErasureMarks { incarnation, ..Default::default() };
            for (_, replica) in replicas().filter(|(shard, _)| *shard == leaf) {
                marks.advance(&replica.applied.of_incarnation(incarnation));
            }
            marks
        };
        let meet = |left: ErasureMarks, right: ErasureMarks| ErasureMarks {
            incarnation,
            deleted: left.deleted.meet(&right.deleted),
            cleared: left.cleared.meet(&right.cleared),
            finished: left.finished.meet(&right.finished),
            rewritten: &left.rewritten | &right.rewritten,
        };
        let Some(applied) = leaves.iter().map(of_leaf).reduce(meet) else { return };
        let nothing = ErasureMarks { incarnation, ..Default::default() };
        let mut purged = applied.clone();
        self.waits_for.clear();
        for (&node, report) in reports {
            let valid = roster.last_move_to(node)..=roster.version;
            let Some(report) = report.as_ref().filter(|it| valid.contains(&it.roster_version))
            else {
                self.waits_for.push(format!("node {node}, which has not reported"));
                purged = nothing.clone();
                continue;
            };
            let shards = report.shards.values().map(|it| it.purged.of_incarnation(incarnation));
            let own = shards.fold(applied.clone(), meet);
            if !report.blockers.is_empty() {
                self.waits_for.push(format!("node {node}: {}", report.blockers.join(", ")));
                purged = nothing.clone();
            } else if !own.includes_purges_of(&applied) {
                self.waits_for.push(match &report.delay {
                    Some(delay) => format!("node {node}: {delay}"),
                    None => format!("node {node} to remove the values from its files"),
                });
            }
            purged = meet(purged, own);
        }
        if self.marks.includes_purges_of(&applied) {
            // No purge is due, so no node delays one.
            self.waits_for.clear();
        }
        if !self.marks.includes_purges_of(&purged) {
            self.time = now;
        }
        let ErasureMarks { deleted, rewritten, .. } = applied;
        self.marks.advance(&ErasureMarks { deleted, rewritten, ..purged });
    }

    pub fn catalog_key(&self) -> Bytes {
        format!("{PREFIX}{:010}/{:05}", self.namespace.0, self.region.0).into()
    }

    pub fn catalog_keys(namespace: NamespaceId) -> Range<Bytes> {
        keys_under(&format!("{PREFIX}{:010}/", namespace.0))
    }

    pub fn all_catalog_keys() -> Range<Bytes> {
        keys_under(PREFIX)
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::versioned(VERSION, self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("progress of erasures", VERSION, bytes, Self::decode)
    }
}
