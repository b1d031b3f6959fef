//! Repair: copying another region's state where the change log no longer reaches back.
//!
//! The *receiver* compares a snapshot of its Merkle tree with one of the *source*, and copies the
//! records that differ. The merge is based on the **coverage rule**: if a side lacks a dot that its
//! frontier covers, it has seen the write superseded. So "absent and covered" means "deleted", even
//! after the tombstone was dropped.
//!
//! That would take a lost value for a deleted one. So it applies only to writes that a side may have
//! [forgotten](crate::integrity::Integrity::forgotten). Otherwise, the side's record must show a write that can have
//! superseded the value ([`Recall`]). Demanding that always would be unsound (decision 49).
//!
//! A repair may be interrupted, so the copied records are invisible until it is complete
//! ([`crate::staging`]). Writes continue during a repair.
//!
//! Invariants:
//! * A merge is a join: it can be repeated, and concurrent writes survive it.
//! * One command advances the frontier to that of the source's snapshot, and only if no change of
//!   another region was applied since the comparison. Writes in the snapshot may have superseded
//!   such a change in records that were equal in the comparison, and were therefore not copied.
//! * Every tombstone that the receiver has not seen is copied. Merkle trees exclude tombstones, but
//!   a later deletion must win against an earlier write.
//! * Absence removes values, never tombstones: the comparison is older than the merge, and the key
//!   may have been deleted here in the meantime.
//!
//! Not here: messages (`tombolo-replication`), and reading leaves (`tombolo-storage`).
//!
//! Source: Merkle anti-entropy as in Dynamo (2007); coverage as in Almeida et al., "Scalable and
//! Accurate Causality Tracking for Eventually Consistent Stores" (2014), with one clock per shard.

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, enclosed, fields, variants},
    id::Dot,
    ledger::LedgerEntry,
    merkle::{Block, FAN_OUT, Tree, digest, leaf_of},
    record::{Content, DroppedSibling, Record, Rule, Sibling, decode_siblings},
    typed,
    vector::VersionVector,
};

/// A source's record of one key, with only those values that the receiver may lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordDiff {
    pub key: Bytes,
    /// The context of the source's record.
    pub context: VersionVector,
    /// The source's siblings, in order of their dots.
    pub siblings: Vec<SiblingDiff>,
    /// Whether the source has no value for the key.
    pub is_dead: bool,
}

/// A sibling of the source's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiblingDiff {
    /// The receiver has applied this write: it holds the sibling or has seen it superseded. Or
    /// another [part](RecordDiff::into_parts) of the diff has the sibling.
    Known(Dot),
    Whole(Sibling),
}

impl SiblingDiff {
    /// Approximate length of the encoding.
    fn bytes(&self) -> usize {
        match self {
            Self::Known(_) => 16,
            Self::Whole(sibling) => sibling.content.bytes(),
        }
    }

    /// The write that created the sibling.
    pub fn dot(&self) -> Dot {
        match self {
            Self::Known(dot) => *dot,
            Self::Whole(sibling) => sibling.dot,
        }
    }
}

/// The reason a side lacks a sibling whose write it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingCause {
    /// The write was superseded: the coverage rule.
    Superseded,
    /// With equal frontiers, both sides should hold the same siblings. The merge keeps those of
    /// either side.
    Damaged,
    /// A side that recalls must show why. For the others, the write was superseded.
    Recalled(Recall),
}

/// A side *recalls* if the other has applied all writes that it has forgotten. Whatever has superseded a value
/// there, and not in the other side, is then in the context of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recall {
    pub by_receiver: bool,
    pub by_source: bool,
    /// Whether the receiver is active and holds the namespace, so that it has missed no collection.
    pub is_active: bool,
}

fields!(Recall { by_receiver, by_source, is_active });

const DIFF_VERSION: u8 = 2;

variants!(SiblingDiff { 0 = Known(dot), 1 = Whole(sibling) });

impl RecordDiff {
    /// The diff for a receiver that has applied `known`.
    pub fn new(key: Bytes, record: &Record, known: &VersionVector) -> Self {
        let diff = |held: &Sibling| {
            if known.covers(held.dot) {
                SiblingDiff::Known(held.dot)
            } else {
                SiblingDiff::Whole(held.clone())
            }
        };
        let siblings = record.siblings().iter().map(diff).collect();
        Self { key, context: record.context().clone(), siblings, is_dead: record.is_dead() }
    }

    /// The diff for a key that the source does not hold.
    pub fn absent(key: Bytes) -> Self {
        Self { key, context: VersionVector::new(), siblings: Vec::new(), is_dead: true }
    }

    /// Whether it has no information except that the source has no value.
    pub fn is_absence(&self) -> bool {
        self.siblings.is_empty() && self.context.is_empty()
    }

    /// Approximate length of the encoding.
    pub fn bytes(&self) -> usize {
        32 + self.key.len() + self.siblings.iter().map(SiblingDiff::bytes).sum::<usize>()
    }

    /// Divides the values among diffs of about `bytes_max`, or of one larger value. Each names the other
    /// siblings by their dots. Staging more than one needs release level 3.
    pub fn into_parts(self, bytes_max: usize) -> Vec<Self> {
        if self.bytes() <= bytes_max {
            return vec![self];
        }
        let dots = self.siblings.iter().map(|it| SiblingDiff::Known(it.dot())).collect();
        let blank = Self { siblings: dots, ..self };
        let (mut parts, mut part, mut bytes) = (Vec::new(), blank.clone(), 0);
        let siblings = self.siblings.into_iter().enumerate();
        for (index, sibling) in siblings.filter(|(_, it)| matches!(it, SiblingDiff::Whole(_))) {
            if 0 < bytes && bytes_max < bytes + sibling.bytes() {
                parts.push(std::mem::replace(&mut part, blank.clone()));
                bytes = 0;
            }
            bytes += sibling.bytes();
            part.siblings[index] = sibling;
        }
        parts.push(part);
        parts
    }

    /// Whether it omits a value that a receiver with this frontier needs.
    pub(crate) fn is_part(&self, applied: &VersionVector) -> bool {
        self.siblings
            .iter()
            .any(|it| matches!(it, SiblingDiff::Known(dot) if !applied.covers(*dot)))
    }

    /// This part with the values of the earlier ones.
    pub(crate) fn with_values_of(mut self, earlier: &Self) -> Self {
        for sibling in self.siblings.iter_mut().filter(|it| matches!(it, SiblingDiff::Known(_))) {
            if let Some(found) = earlier.siblings.iter().find(|it| it.dot() == sibling.dot()) {
                *sibling = found.clone();
            }
        }
        self
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.write_to(writer))
    }

    fn write_to(&self, writer: &mut Writer) {
        writer.u8(DIFF_VERSION);
        self.key.encode(writer);
        self.is_dead.encode(writer);
        self.context.encode(writer);
        self.siblings.encode(writer);
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or a sibling is out of order or not covered by the
    /// context.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("repair offer", DIFF_VERSION, bytes, |reader| {
            let (key, is_dead) = Codec::decode(reader)?;
            let context = VersionVector::decode(reader)?;
            let siblings = decode_siblings(reader, &context, 4, SiblingDiff::dot)?.into_vec();
            Ok(Self { key, context, siblings, is_dead })
        })
    }
}

enclosed!(RecordDiff, 4);

/// The frontiers of the two sides of a merge.
#[derive(Clone, Copy, Debug)]
pub struct Sides<'a> {
    /// The frontier of the receiver.
    pub receiver: &'a VersionVector,
    /// The frontier of the source.
    pub source: &'a VersionVector,
    pub cause: MissingCause,
}

/// A dot that identifies two different writes, because a region's sequence numbers regressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DotReused(pub Dot);

/// Checks that no dot identifies different writes in the two regions.
///
/// # Errors
/// The first such dot.
pub fn check_dots(mine: &Record, diff: &RecordDiff) -> Result<(), DotReused> {
    for sibling in mine.siblings() {
        let is_another = |theirs: &SiblingDiff| match theirs {
            SiblingDiff::Whole(theirs) => theirs.dot == sibling.dot && theirs != sibling,
            SiblingDiff::Known(_) => false,
        };
        if diff.siblings.iter().any(is_another) {
            return Err(DotReused(sibling.dot));
        }
    }
    Ok(())
}

/// Merges a diff into the receiver's record. Also returns the siblings that the rule dropped.
///
/// # Errors
/// See [`check_dots`].
pub fn merge(
    mine: &Record,
    diff: &RecordDiff,
    sides: Sides<'_>,
    rule: Rule,
) -> Result<(Record, Vec<DroppedSibling>), DotReused> {
    check_dots(mine, diff)?;
    let is_in_source = |dot: Dot| diff.siblings.iter().any(|theirs| theirs.dot() == dot);
    let held = |dot: Dot| mine.siblings().iter().find(|held| held.dot == dot);
    let [receiver, source] = sides.with_contexts(mine.context(), &diff.context);
    let mut siblings = Vec::new();
    for sibling in mine.siblings() {
        let dot = sibling.dot;
        // A source without a value may have the same tombstone, or have collected it. The receiver
        // keeps it until it can be collected, because older writes may still arrive.
        let is_kept_deletion = diff.siblings.is_empty() && !sibling.content.is_present();
        // The removal of a document's node stays in its record until a write replaces it.
        let is_replaced = sibling.content == Content::Removed && diff.context.covers(dot);
        if is_in_source(dot)
            || (is_kept_deletion && !is_replaced)
            || !source.saw_superseded(sibling, &receiver)
        {
            siblings.push(sibling.clone());
        }
    }
    for sibling in &diff.siblings {
        if let SiblingDiff::Whole(theirs) = sibling
            && held(theirs.dot).is_none()
            && !receiver.saw_superseded(theirs, &source)
        {
            siblings.push(theirs.clone());
        }
    }
    let mut context = mine.context().clone();
    context.join(&diff.context);
    Ok(Record::resolved(context, siblings, rule))
}

/// What one side of a merge knows about a key.
struct Side<'a> {
    frontier: &'a VersionVector,
    context: &'a VersionVector,
    is_damaged: bool,
    recalls: bool,
}

impl<'a> Sides<'a> {
    /// The receiver and the source.
    fn with_contexts(self, mine: &'a VersionVector, theirs: &'a VersionVector) -> [Side<'a>; 2] {
        let recalls = match self.cause {
            MissingCause::Recalled(it) => [it.by_receiver, it.by_source],
            MissingCause::Superseded | MissingCause::Damaged => [false; 2],
        };
        let is_damaged = self.cause == MissingCause::Damaged;
        [(self.receiver, mine, recalls[0]), (self.source, theirs, recalls[1])]
            .map(|(frontier, context, recalls)| Side { frontier, context, is_damaged, recalls })
    }
}

impl Side<'_> {
    /// Whether this side, which lacks a sibling of the other, has seen it superseded.
    fn saw_superseded(&self, sibling: &Sibling, other: &Self) -> bool {
        if self.recalls && sibling.content.is_present() {
            return self.context.covers(sibling.dot) && !other.frontier.covers_all(self.context);
        }
        !self.is_damaged && (self.frontier.covers(sibling.dot) || self.context.covers(sibling.dot))
    }
}

/// Whether a receiver that has `applied` these writes, and that recalls, has lost the source's sibling `dot`. It has
/// not if its record shows the write, and another one that the source's record does not show.
pub fn is_lost(mine: &Record, diff: &RecordDiff, applied: &VersionVector, dot: Dot) -> bool {
    applied.covers(dot)
        && mine.siblings().iter().all(|held| held.dot != dot)
        && (!mine.context().covers(dot) || diff.context.covers_all(mine.context()))
}

/// Adds the values that a receiver [has lost](is_lost), and replaces those that differ from the source's. Unlike a
/// [`merge`], it takes no write that is still in flight, so the frontiers may differ and stay as they are.
pub fn regain(
    mine: &Record,
    diff: &RecordDiff,
    (applied, source_frontier): (&VersionVector, &VersionVector),
    rule: Rule,
) -> (Record, Vec<DroppedSibling>) {
    let is_altered =
        |it: &Sibling| mine.siblings().iter().any(|own| own.dot == it.dot && own != it);
    let lost = diff.siblings.iter().filter_map(|it| match it {
        SiblingDiff::Whole(it) if is_altered(it) || is_lost(mine, diff, applied, it.dot) => {
            Some(it)
        }
        SiblingDiff::Whole(_) | SiblingDiff::Known(_) => None,
    });
    let mut siblings: Vec<Sibling> = lost.cloned().collect();
    if siblings.is_empty() || diff.is_dead {
        return (mine.clone(), Vec::new());
    }
    let (mut context, has_all) = (mine.context().clone(), applied.covers_all(&diff.context));
    siblings.iter().for_each(|it| context.add(it.dot));
    if has_all {
        context.join(&diff.context);
    }
    // A store that loses a record may show its previous version instead.
    let is_outdated = |held: &Sibling| {
        let is_outlived = held.content.is_deletion() && source_frontier.covers(held.dot);
        diff.siblings.iter().all(|it| it.dot() != held.dot)
            && (is_outlived || (has_all && diff.context.covers(held.dot)))
    };
    let is_kept =
        |held: &&Sibling| !is_outdated(held) && siblings.iter().all(|it| it.dot != held.dot);
    let kept: Vec<Sibling> = mine.siblings().iter().filter(is_kept).cloned().collect();
    siblings.extend(kept);
    Record::resolved(context, siblings, rule)
}

/// The leaves of a node in which the receiver's tree differs from the source's block.
pub fn differing_leaves(mine: &Tree, high: u8, theirs: &Block) -> Vec<u16> {
    let mine = mine.block(high).unwrap_or([0; FAN_OUT]);
    let differs = |low: &u8| mine[usize::from(*low)] != theirs[usize::from(*low)];
    (0..=u8::MAX).filter(differs).map(|low| u16::from_be_bytes([high, low])).collect()
}

/// The nodes in which two middle levels differ.
pub fn differing_nodes(left: &Block, right: &Block) -> Vec<u8> {
    let differs = |high: &u8| left[usize::from(*high)] != right[usize::from(*high)];
    (0..=u8::MAX).filter(differs).collect()
}

/// The differences in one leaf.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeafDiff {
    /// The records that the receiver lacks, or has differently.
    pub diffs: Vec<RecordDiff>,
    /// The receiver's digests that match no record of the source.
    pub unmatched_digests: Vec<u64>,
}

/// Compares a leaf of the source (keys and records with a value) with the receiver's digests.
pub fn compare_leaf(
    held: &[(Bytes, Record)],
    mut theirs: Vec<u64>,
    known: &VersionVector,
) -> LeafDiff {
    theirs.sort_unstable();
    let mut mine: Vec<u64> = held.iter().map(|(key, record)| digest(key, record)).collect();
    let diff = |(digest, (key, record)): (&u64, &(Bytes, Record))| {
        let is_lacking = theirs.binary_search(digest).is_err();
        is_lacking.then(|| RecordDiff::new(key.clone(), record, known))
    };
    let diffs = mine.iter().zip(held).filter_map(diff).collect();
    mine.sort_unstable();
    theirs.retain(|digest| mine.binary_search(digest).is_err());
    LeafDiff { diffs, unmatched_digests: theirs }
}

/// Diffs for the receiver's keys in a leaf that are absent in the source: those with an unmatched
/// digest for which the source has sent no diff.
pub fn absent_diffs(
    listed: &[(Bytes, u64)],
    sent_keys: &[Bytes],
    unmatched_digests: &[u64],
) -> Vec<RecordDiff> {
    let is_absent = |(key, digest): &&(Bytes, u64)| {
        unmatched_digests.contains(digest) && !sent_keys.contains(key)
    };
    listed.iter().filter(is_absent).map(|(key, _)| RecordDiff::absent(key.clone())).collect()
}

/// Whether a receiver that has applied `known` may lack this deletion.
pub fn lacks_tombstone(known: &VersionVector, record: &Record) -> bool {
    !known.covers_all(record.context())
}

/// Whether a receiver that has applied `known` may lack this entry of the ledger. `differing` are
/// the nodes in which its tree differs from the source's, and `record` reads the source's record of
/// the key.
///
/// A region that has applied winner and loser has recorded the loss, with one exception: if the
/// winner of a register was deleted before the loser arrived, the receiver still shows the loser,
/// until it applies the write that evicts it.
///
/// # Errors
/// Those of `record`.
pub fn lacks_entry<E>(
    known: &VersionVector,
    entry: &LedgerEntry,
    differing: &[u8],
    record: impl FnOnce(&[u8]) -> Result<Option<Record>, E>,
) -> Result<bool, E> {
    if !known.covers(entry.winner) || !known.covers(entry.loser.dot) {
        return Ok(true);
    }
    let [node, _] = leaf_of(&entry.key).to_be_bytes();
    if !typed::is_register(&entry.key) || !differing.contains(&node) {
        return Ok(false);
    }
    // A missing record was collected, so every region had applied all of it.
    Ok(record(&entry.key)?.is_some_and(|record| !known.covers_all(record.context())))
}

#[cfg(test)]
pub(crate) mod tests;
