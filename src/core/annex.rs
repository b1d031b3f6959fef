//! The annex of a namespace: what a shard keeps about it beside its data.
//!
//! An annex is erased with its namespace, so it is the place for everything that has keys or values, or
//! opens them. All nodes of a region have the same annex. Streams and backups do not carry it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, fields, variants},
    erasure::ErasureMarks,
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId},
    late::{LateIndex, LateWrite, Takeover},
    readers::{Readers, Registration},
    record::Rule,
    vector::VersionVector,
};

const ENTRY_VERSION: u8 = 1;

/// Identifies the [`AnnexEntry`] of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AnnexKey {
    Secret,
    LedgerPruned,
    LateIndex,
    LateWrite(Dot),
    FencingCounter,
    CommitsForgotten,
    RestoredRule,
    Intact,
    TrimmedTimes,
    Erasures,
    Readers,
}

impl AnnexKey {
    /// The keys in the annex of the catalog's namespace that describe the shard itself. Its children inherit them.
    pub const OF_SHARD: [Self; 3] = [Self::FencingCounter, Self::Intact, Self::Readers];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnnexEntry {
    /// Random bytes for [`sealing_key`]. Only in the catalog's shard.
    Secret(Bytes),
    /// When the newest conflict was recorded that the ledger has removed.
    LedgerPruned(HybridTime),
    LateIndex(LateIndex),
    LateWrite(LateWrite),
    /// See [`crate::lock::fencing`]. Only in the annex of the catalog's namespace, in any shard.
    FencingCounter(u64),
    /// When the shard last dropped the result of a commit that may be incomplete.
    CommitsForgotten(HybridTime),
    /// The rule of restored data, for a region that splits before it has the catalog.
    RestoredRule(Rule),
    /// The incarnation that the shard began without having lost anything. Only in the annex of
    /// the catalog's namespace, in any shard.
    Intact(u32),
    /// When this region made those of its writes that were next for another region, and were then trimmed from the
    /// change log.
    TrimmedTimes(BTreeMap<Dot, HybridTime>),
    /// How far the shard is with the erasures of keys.
    Erasures(ErasureMarks),
    /// Needs release level 6. Only in the annex of the catalog's namespace, in any shard.
    Readers(Readers),
}

impl AnnexEntry {
    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::versioned(ENTRY_VERSION, self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("entry of an annex", ENTRY_VERSION, bytes, Self::decode)
    }
}

/// The command that changes an annex. It has no effect unless the shard holds or copies the namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeAnnex {
    pub namespace: NamespaceId,
    /// The region that executes the command. It has no effect in another incarnation.
    pub local: Actor,
    pub change: AnnexChange,
}

/// Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnnexChange {
    /// Stores a secret, unless there is one.
    CreateSecret(Bytes),
    /// Advances [`AnnexEntry::LedgerPruned`].
    NotePruned(HybridTime),
    /// Merges a takeover into the index, and advances [`LateIndex::lacking`].
    NoteTakeover(Takeover, VersionVector),
    KeepLate(Vec<LateWrite>),
    DropLate(Vec<Dot>),
    /// Advances [`AnnexEntry::FencingCounter`].
    RaiseFencingCounter(u64),
    /// Sets [`AnnexEntry::CommitsForgotten`].
    NoteForgotten(HybridTime),
    /// Sets [`AnnexEntry::RestoredRule`].
    NoteRule(Rule),
    /// Sets or removes [`AnnexEntry::Intact`].
    NoteIntact(Option<u32>),
    /// Sets [`AnnexEntry::TrimmedTimes`].
    NoteTrimmedTimes(BTreeMap<Dot, HybridTime>),
    /// Advances [`AnnexEntry::Erasures`].
    NoteErasures(ErasureMarks),
    /// Replaces or removes a reader in [`AnnexEntry::Readers`].
    NoteReader(String, Option<Registration>),
}

/// Stands for a prefix in calls to other regions, which may have ceased to be holders.
pub fn sealing_scope(prefix: &[u8]) -> [u8; 32] {
    blake3::hash(prefix).into()
}

/// The key with which the readers of a [`sealing_scope`] encrypt what they store outside of the namespace.
pub fn sealing_key(secret: &[u8], scope: &[u8]) -> [u8; 32] {
    blake3::keyed_hash(&blake3::derive_key("tombolo sealing key", secret), scope).into()
}

variants!(AnnexEntry {
    0 = Secret(it),
    1 = LedgerPruned(it),
    2 = LateIndex(it),
    3 = LateWrite(it),
    4 = FencingCounter(it),
    5 = CommitsForgotten(it),
    6 = RestoredRule(it),
    7 = Intact(it),
    8 = TrimmedTimes(it),
    12 = Erasures(it),
    13 = Readers(it),
});
fields!(ChangeAnnex { namespace, local, change });
variants!(AnnexChange {
    0 = CreateSecret(it),
    1 = NotePruned(it),
    2 = NoteTakeover(it, lacking),
    3 = KeepLate(it),
    4 = DropLate(it),
    5 = RaiseFencingCounter(it),
    6 = NoteForgotten(it),
    7 = NoteRule(it),
    8 = NoteIntact(it),
    9 = NoteTrimmedTimes(it),
    12 = NoteErasures(it),
    13 = NoteReader(name, registration),
});
