//! The layout of keys in a node's RocksDB.
//!
//! A key is `shard u16 | kind u8 | rest`. All integers are big-endian, so that byte order is
//! numeric order. The keys of a shard form one contiguous range, which consists of one range per
//! [`Kind`]. Keys that concern the whole store start with `0xffff`, which is not a valid shard.
//! `docs/internals/format.md` specifies the keys and values of each kind.
//!
//! Invariant: all keys of a shard are in the range from [`shard_start`] to [`shard_end`], and no
//! others.

use std::ops::Range;

use smallvec::SmallVec;
use tombolo_core::{
    Actor, Dot, HybridTime, NamespaceId, RegionId, RequestId, ShardId,
    annex::AnnexKey,
    commit::Attempt,
    index::Entry,
    ledger::{LedgerId, LedgerPosition},
    merkle,
};

/// Length of shard and kind.
pub(crate) const PREFIX_BYTES: usize = 3;
/// Length of everything before the user's key in a record's key.
const RECORD_PREFIX_BYTES: usize = PREFIX_BYTES + 4;
const CHANGE_KEY_BYTES: usize = PREFIX_BYTES + 4 + 2 + 4 + 8;
const DEDUP_KEY_BYTES: usize = PREFIX_BYTES + 16;

/// The key of the store's format version.
pub(crate) const STORE_FORMAT_KEY: &[u8] = &[0xff, 0xff, 1];
/// The key of the store's owner, a node.
pub(crate) const STORE_OWNER_KEY: &[u8] = &[0xff, 0xff, 2];

/// Followed by a namespace: what the node has purged of it.
pub(crate) const STORE_PURGED_PREFIX: &[u8] = &[0xff, 0xff, 3];
/// The start of a key that is only ever deleted, to make RocksDB's manifest grow.
pub(crate) const STORE_FILLER_PREFIX: &[u8] = &[0xff, 0xff, 4];
/// Followed by a shard: the node has dropped it, and not purged it yet.
pub(crate) const STORE_DROPPED_PREFIX: &[u8] = &[0xff, 0xff, 5];
/// Followed by a shard: it needs a drop mark if the node restarts.
pub(crate) const STORE_PENDING_PREFIX: &[u8] = &[0xff, 0xff, 6];
/// Followed by a shard: its open [`Finding`](crate::Finding).
pub(crate) const STORE_FINDING_PREFIX: &[u8] = &[0xff, 0xff, 7];
/// Followed by a shard: when this node last scrubbed it.
pub(crate) const STORE_SCRUBBED_PREFIX: &[u8] = &[0xff, 0xff, 8];
/// Followed by a namespace: which erasures of its keys the node has purged.
pub(crate) const STORE_PURGED_KEYS_PREFIX: &[u8] = &[0xff, 0xff, 9];

/// The kind of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Meta = 1,
    Record = 2,
    Change = 3,
    Ledger = 4,
    /// Results of requests, each alone.
    Dedup = 5,
    /// Keys of records with a value, in the order of the Merkle tree's leaves.
    Hash = 6,
    Tree = 7,
    /// Records without a value. They are separate, so that scans do not read them.
    Tombstone = 8,
    /// Values that expire, by time.
    Expiry = 9,
    /// Values that other regions may not have had when this region started over. For operators to
    /// review; not part of the data.
    Review = 10,
    /// Heads of the ledger's entries, by the time at which they were recorded.
    LedgerByTime = 11,
    /// Keys with several siblings, by the time of the latest.
    OpenConflict = 12,
    /// Record diffs that a repair received, until they are merged into the records.
    Staged = 13,
    /// The keys of [`Self::Staged`], in the order of the Merkle tree's leaves.
    StagedLeaf = 14,
    /// Results of requests, in blocks.
    DedupBlock = 15,
    /// What the shard keeps about a namespace beside its data.
    Annex = 16,
    /// Prepared parts of commits over several shards.
    Part = 17,
    /// The verdicts of such commits, by the time of their attempts.
    Verdict = 18,
    /// Entries of secondary indexes.
    Index = 19,
    /// Large records without their values ([`crate::read::outlines`]).
    Outline = 20,
}

impl Kind {
    /// The kinds that have the data of namespaces. Their keys begin with the namespace.
    pub(crate) const DATA: [Self; 15] = [
        Self::Record,
        Self::Change,
        Self::Ledger,
        Self::Hash,
        Self::Tree,
        Self::Tombstone,
        Self::Expiry,
        Self::LedgerByTime,
        Self::OpenConflict,
        Self::Staged,
        Self::StagedLeaf,
        Self::Annex,
        Self::Part,
        Self::Index,
        Self::Outline,
    ];

    /// A namespace has no other kinds without one of these, or without metadata.
    pub(crate) const PRIMARY: [Self; 4] =
        [Self::Record, Self::Tombstone, Self::Ledger, Self::Review];

    /// The kind of a key; `None` if it is unknown.
    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        let others = [Self::Meta, Self::Dedup, Self::Review, Self::DedupBlock, Self::Verdict];
        Self::DATA.into_iter().chain(others).find(|&kind| is_kind(key, kind))
    }
}

/// Metadata of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meta {
    /// Position of the last applied log entry, and from format 11 on the XOR of all roots.
    Applied,
    /// Last applied membership, with its position.
    Membership,
    /// The frontier of a namespace.
    Frontier(NamespaceId),
    /// The position up to which the change log of a namespace is trimmed.
    Trimmed(NamespaceId),
    /// The source of the staged records of a namespace, and the progress of merging them.
    Staging(NamespaceId),
    /// The branches of the actors' histories that the applied events of a namespace belong to.
    Branches(NamespaceId),
    /// Closed incarnations: ended ones of which no region has more events than this shard.
    Closed(NamespaceId),
    /// The settings of the links to other regions.
    Links,
    /// The members that this shard's log has recorded.
    Members,
    /// The nodes of this region.
    Roster,
    /// Exists once the shard packs changes into chunks, and results of requests into blocks.
    Packed,
    /// The policy of a namespace that this shard's log has recorded.
    Policy(NamespaceId),
    /// Exists once the shard is sealed.
    Seal,
    /// The keys of a child.
    Position,
    /// The frontiers of a child's ancestors at their seals.
    Ancestors,
    /// See [`tombolo_core::integrity`].
    Integrity(NamespaceId),
    /// See [`tombolo_core::commit::Marks`].
    Commits,
    /// The secondary indexes of a namespace, and how far they are built.
    Indexes(NamespaceId),
}

impl Meta {
    /// The metadata of a namespace's data, which is all except its policy.
    pub(crate) const fn of_data(id: NamespaceId) -> [Self; 7] {
        [
            Self::Frontier(id),
            Self::Trimmed(id),
            Self::Staging(id),
            Self::Branches(id),
            Self::Closed(id),
            Self::Integrity(id),
            Self::Indexes(id),
        ]
    }

    /// Parses the rest of a meta key; `None` if the field is unknown.
    pub(crate) fn from_rest(rest: &[u8]) -> Option<Self> {
        let namespace = |rest: &[u8]| Some(NamespaceId(u32::from_be_bytes(rest.try_into().ok()?)));
        match rest {
            [1] => Some(Self::Applied),
            [2] => Some(Self::Membership),
            [8] => Some(Self::Links),
            [9] => Some(Self::Members),
            [10] => Some(Self::Roster),
            [11] => Some(Self::Packed),
            [13] => Some(Self::Seal),
            [14] => Some(Self::Position),
            [15] => Some(Self::Ancestors),
            [17] => Some(Self::Commits),
            [3, rest @ ..] => Some(Self::Frontier(namespace(rest)?)),
            [4, rest @ ..] => Some(Self::Trimmed(namespace(rest)?)),
            [5, rest @ ..] => Some(Self::Staging(namespace(rest)?)),
            [6, rest @ ..] => Some(Self::Branches(namespace(rest)?)),
            [7, rest @ ..] => Some(Self::Closed(namespace(rest)?)),
            [12, rest @ ..] => Some(Self::Policy(namespace(rest)?)),
            [16, rest @ ..] => Some(Self::Integrity(namespace(rest)?)),
            [18, rest @ ..] => Some(Self::Indexes(namespace(rest)?)),
            _ => None,
        }
    }
}

/// Whether a key is of a kind.
pub(crate) fn is_kind(key: &[u8], kind: Kind) -> bool {
    key.get(PREFIX_BYTES - 1) == Some(&(kind as u8))
}

/// Whether a key is that of a tree's changed leaves.
pub(crate) fn is_tree_changes(key: &[u8]) -> bool {
    is_kind(key, Kind::Tree) && matches!(tree_key(key), Some(TreeKey::Changes(..)))
}

/// The first key of a shard.
pub(crate) fn shard_start(shard: ShardId) -> Vec<u8> {
    shard.0.to_be_bytes().to_vec()
}

/// The end of a shard's keys, exclusive.
pub(crate) fn shard_end(shard: ShardId) -> Vec<u8> {
    // Cannot overflow: shard numbers are below `SHARD_IDS_MAX`.
    shard.0.saturating_add(1).to_be_bytes().to_vec()
}

/// Turns a key into the same key of another shard.
pub(crate) fn set_shard(key: &mut [u8], shard: ShardId) {
    key[..2].copy_from_slice(&shard.0.to_be_bytes());
}

/// All keys of a shard.
pub(crate) fn shard_range(shard: ShardId) -> Range<Vec<u8>> {
    shard_start(shard)..shard_end(shard)
}

/// Builds keys of one shard in a reusable buffer.
#[derive(Debug)]
pub(crate) struct Keys {
    shard: [u8; 2],
    buffer: SmallVec<[u8; 64]>,
}

impl Keys {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self { shard: shard.0.to_be_bytes(), buffer: SmallVec::new() }
    }

    pub(crate) fn meta(&mut self, meta: Meta) -> &[u8] {
        self.start(Kind::Meta);
        let (field, namespace) = match meta {
            Meta::Applied => (1, None),
            Meta::Membership => (2, None),
            Meta::Links => (8, None),
            Meta::Members => (9, None),
            Meta::Roster => (10, None),
            Meta::Packed => (11, None),
            Meta::Seal => (13, None),
            Meta::Position => (14, None),
            Meta::Ancestors => (15, None),
            Meta::Commits => (17, None),
            Meta::Frontier(namespace) => (3, Some(namespace)),
            Meta::Trimmed(namespace) => (4, Some(namespace)),
            Meta::Staging(namespace) => (5, Some(namespace)),
            Meta::Branches(namespace) => (6, Some(namespace)),
            Meta::Closed(namespace) => (7, Some(namespace)),
            Meta::Policy(namespace) => (12, Some(namespace)),
            Meta::Integrity(namespace) => (16, Some(namespace)),
            Meta::Indexes(namespace) => (18, Some(namespace)),
        };
        self.buffer.push(field);
        if let Some(namespace) = namespace {
            self.buffer.extend_from_slice(&namespace.0.to_be_bytes());
        }
        &self.buffer
    }

    pub(crate) fn record(&mut self, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_namespace(Kind::Record, namespace, key)
    }

    pub(crate) fn outline(&mut self, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_namespace(Kind::Outline, namespace, key)
    }

    pub(crate) fn tombstone(&mut self, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_namespace(Kind::Tombstone, namespace, key)
    }

    pub(crate) fn ledger(&mut self, namespace: NamespaceId, id: LedgerId) -> &[u8] {
        self.in_namespace(Kind::Ledger, namespace, &id.0)
    }

    /// The key of a ledger entry's head.
    pub(crate) fn ledger_by_time(
        &mut self,
        namespace: NamespaceId,
        position: LedgerPosition,
    ) -> &[u8] {
        self.in_namespace(Kind::LedgerByTime, namespace, &position.to_bytes())
    }

    /// The range of the heads of ledger entries that were recorded at `since` or later and are
    /// before `before`.
    pub(crate) fn ledger_range(
        &mut self,
        namespace: NamespaceId,
        since: HybridTime,
        before: Option<LedgerPosition>,
    ) -> Range<Vec<u8>> {
        let since = since.to_bits().to_be_bytes();
        let before = before.map(LedgerPosition::to_bytes);
        self.range(Kind::LedgerByTime, namespace, &since, before.as_ref().map(|end| &end[..]))
    }

    /// The index key of an open conflict. `time` is that of its latest sibling.
    pub(crate) fn open_conflict(
        &mut self,
        namespace: NamespaceId,
        time: HybridTime,
        key: &[u8],
    ) -> &[u8] {
        self.in_namespace(Kind::OpenConflict, namespace, &time.to_bits().to_be_bytes());
        self.buffer.extend_from_slice(key);
        &self.buffer
    }

    /// The key of `key` in the hash index.
    pub(crate) fn hash(&mut self, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_leaf(Kind::Hash, namespace, key)
    }

    /// The key of an entry of the secondary index with an id.
    pub(crate) fn entry(&mut self, namespace: NamespaceId, id: u64, entry: &[u8]) -> &[u8] {
        self.in_namespace(Kind::Index, namespace, &id.to_be_bytes());
        self.buffer.extend_from_slice(entry);
        &self.buffer
    }

    /// The range of its entries in `from..to`; without `to`, up to the last one.
    pub(crate) fn entries(
        &mut self,
        namespace: NamespaceId,
        id: u64,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Range<Vec<u8>> {
        let end = match (to, id.checked_add(1)) {
            (Some(to), _) => self.entry(namespace, id, to),
            (None, Some(next)) => self.entry(namespace, next, b""),
            (None, None) => self.namespace_end(Kind::Index, namespace),
        };
        let end = end.to_vec();
        self.entry(namespace, id, from).to_vec()..end
    }

    /// The key of a staged diff.
    pub(crate) fn staged(&mut self, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_namespace(Kind::Staged, namespace, key)
    }

    /// The key of `key` in the index of staged keys, in the order of leaves.
    pub(crate) fn staged_leaf(&mut self, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_leaf(Kind::StagedLeaf, namespace, key)
    }

    fn in_leaf(&mut self, kind: Kind, namespace: NamespaceId, key: &[u8]) -> &[u8] {
        self.in_namespace(kind, namespace, &merkle::position_of(key).to_be_bytes());
        self.buffer.extend_from_slice(key);
        &self.buffer
    }

    /// The ranges of a namespace's data, without values for review and metadata.
    pub(crate) fn data_ranges(
        &mut self,
        namespace: NamespaceId,
    ) -> [Range<Vec<u8>>; Kind::DATA.len()] {
        Kind::DATA.map(|kind| self.range(kind, namespace, b"", None))
    }

    /// The key of an entry of the annex. Late writes are in the order of their dots.
    pub(crate) fn annex(&mut self, namespace: NamespaceId, key: AnnexKey) -> &[u8] {
        let tag = match key {
            AnnexKey::Secret => 0,
            AnnexKey::LedgerPruned => 1,
            AnnexKey::LateIndex => 2,
            AnnexKey::LateWrite(_) => 3,
            AnnexKey::FencingCounter => 4,
            AnnexKey::CommitsForgotten => 5,
            AnnexKey::RestoredRule => 6,
            AnnexKey::Intact => 7,
            AnnexKey::TrimmedTimes => 8,
            AnnexKey::Erasures => 12,
            AnnexKey::Readers => 13,
        };
        self.in_namespace(Kind::Annex, namespace, &[tag]);
        if let AnnexKey::LateWrite(dot) = key {
            self.buffer.extend_from_slice(&dot.actor.region.0.to_be_bytes());
            self.buffer.extend_from_slice(&dot.actor.incarnation.to_be_bytes());
            self.buffer.extend_from_slice(&dot.seq.to_be_bytes());
        }
        &self.buffer
    }

    pub(crate) fn part(&mut self, namespace: NamespaceId, attempt: Attempt) -> &[u8] {
        self.in_namespace(Kind::Part, namespace, b"");
        self.ending_with(attempt)
    }

    pub(crate) fn verdict(&mut self, attempt: Attempt) -> &[u8] {
        self.start(Kind::Verdict);
        self.ending_with(attempt)
    }

    fn ending_with(&mut self, attempt: Attempt) -> &[u8] {
        self.buffer.extend_from_slice(&attempt.time.to_bits().to_be_bytes());
        self.buffer.extend_from_slice(&attempt.number.to_be_bytes());
        &self.buffer
    }

    /// The key of a value that is kept for review.
    pub(crate) fn review(&mut self, namespace: NamespaceId, key: &[u8], dot: Dot) -> &[u8] {
        self.in_namespace(Kind::Review, namespace, &dot.actor.region.0.to_be_bytes());
        self.buffer.extend_from_slice(&dot.actor.incarnation.to_be_bytes());
        self.buffer.extend_from_slice(&dot.seq.to_be_bytes());
        self.buffer.extend_from_slice(key);
        &self.buffer
    }

    /// The key of a value that expires.
    pub(crate) fn expiry(
        &mut self,
        namespace: NamespaceId,
        key: &[u8],
        value: ExpiringValue,
    ) -> &[u8] {
        let ExpiringValue { expires_at, dot } = value;
        self.expiry_start(namespace, dot.actor.region, expires_at);
        self.buffer.extend_from_slice(&dot.actor.incarnation.to_be_bytes());
        self.buffer.extend_from_slice(&dot.seq.to_be_bytes());
        self.buffer.extend_from_slice(key);
        &self.buffer
    }

    /// The start of the values that a region wrote and that expire at `time` or later.
    pub(crate) fn expiry_start(
        &mut self,
        namespace: NamespaceId,
        region: RegionId,
        time: HybridTime,
    ) -> &[u8] {
        self.in_namespace(Kind::Expiry, namespace, &region.0.to_be_bytes());
        self.buffer.extend_from_slice(&time.to_bits().to_be_bytes());
        &self.buffer
    }

    /// The range of a leaf's keys in an index that is in the order of leaves.
    pub(crate) fn leaf(&mut self, kind: Kind, namespace: NamespaceId, leaf: u16) -> Range<Vec<u8>> {
        let next = leaf.checked_add(1).map(u16::to_be_bytes);
        self.range(kind, namespace, &leaf.to_be_bytes(), next.as_ref().map(|next| &next[..]))
    }

    /// The range of a namespace's keys of a kind whose rest is in `from..to`; without `to`, up to
    /// the last one.
    pub(crate) fn range(
        &mut self,
        kind: Kind,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Range<Vec<u8>> {
        let start = self.in_namespace(kind, namespace, from).to_vec();
        let end = match to {
            Some(to) => self.in_namespace(kind, namespace, to),
            None => self.namespace_end(kind, namespace),
        };
        start..end.to_vec()
    }

    /// The end of a namespace's keys of a kind, exclusive.
    fn namespace_end(&mut self, kind: Kind, namespace: NamespaceId) -> &[u8] {
        match namespace.0.checked_add(1) {
            Some(next) => self.in_namespace(kind, NamespaceId(next), b""),
            None => self.kind_end(kind),
        }
    }

    pub(crate) fn tree(&mut self, key: TreeKey) -> &[u8] {
        match key {
            TreeKey::Block(namespace, high) => self.in_namespace(Kind::Tree, namespace, &[0, high]),
            TreeKey::Changes(namespace, index) => {
                self.in_namespace(Kind::Tree, namespace, &[1]);
                self.buffer.extend_from_slice(&index.to_be_bytes());
                &self.buffer
            }
        }
    }

    pub(crate) fn change(&mut self, namespace: NamespaceId, actor: Actor, seq: u64) -> &[u8] {
        self.in_namespace(Kind::Change, namespace, &actor.region.0.to_be_bytes());
        self.buffer.extend_from_slice(&actor.incarnation.to_be_bytes());
        self.buffer.extend_from_slice(&seq.to_be_bytes());
        &self.buffer
    }

    /// The key of a request's result, or of the block that begins with the request.
    pub(crate) fn dedup(&mut self, kind: Kind, request: RequestId) -> &[u8] {
        self.start(kind);
        self.buffer.extend_from_slice(&request.client.to_be_bytes());
        self.buffer.extend_from_slice(&request.number.to_be_bytes());
        &self.buffer
    }

    /// The range of all keys of a kind.
    pub(crate) fn kind_range(&mut self, kind: Kind) -> Range<Vec<u8>> {
        self.start(kind);
        self.buffer.to_vec()..self.kind_end(kind).to_vec()
    }

    /// The end of a kind's keys, exclusive.
    fn kind_end(&mut self, kind: Kind) -> &[u8] {
        self.start(kind);
        if let Some(last) = self.buffer.last_mut() {
            *last += 1;
        }
        &self.buffer
    }

    fn in_namespace(&mut self, kind: Kind, namespace: NamespaceId, rest: &[u8]) -> &[u8] {
        self.start(kind);
        self.buffer.extend_from_slice(&namespace.0.to_be_bytes());
        self.buffer.extend_from_slice(rest);
        &self.buffer
    }

    fn start(&mut self, kind: Kind) {
        self.buffer.clear();
        self.buffer.extend_from_slice(&self.shard);
        self.buffer.push(kind as u8);
    }
}

/// A value with an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpiringValue {
    pub(crate) expires_at: HybridTime,
    /// The write that created it.
    pub(crate) dot: Dot,
}

/// Parses the index key of an open conflict: the time of its latest sibling, and the user's key.
pub(crate) fn parse_open_conflict(key: &[u8]) -> Option<(HybridTime, &[u8])> {
    let (time, key) = key.get(RECORD_PREFIX_BYTES..)?.split_first_chunk::<8>()?;
    Some((HybridTime::from_bits(u64::from_be_bytes(*time)), key))
}

/// Parses the key of a ledger entry's head: its namespace and position.
pub(crate) fn parse_ledger_by_time(key: &[u8]) -> Option<(NamespaceId, LedgerPosition)> {
    Some((key_namespace(key)?, LedgerPosition::from_bytes(key.get(RECORD_PREFIX_BYTES..)?)?))
}

/// Parses the key of an entry of a secondary index: the entry, and its parts.
pub(crate) fn parse_entry(key: &[u8]) -> Option<(&[u8], Entry)> {
    let bytes = key.get(RECORD_PREFIX_BYTES + 8..)?;
    Some((bytes, Entry::at_start_of(bytes).filter(|entry| entry.end == bytes.len())?))
}

/// The attempt in the key of a part or a verdict.
pub(crate) fn attempt_in(key: &[u8]) -> Option<Attempt> {
    let (rest, number) = key.split_last_chunk()?;
    let time = HybridTime::from_bits(u64::from_be_bytes(*rest.last_chunk()?));
    Some(Attempt { time, number: u64::from_be_bytes(*number) })
}

/// The user's key in a review key.
pub(crate) fn review_key(key: &[u8]) -> Option<&[u8]> {
    key.get(RECORD_PREFIX_BYTES + 2 + 4 + 8..)
}

/// Parses an expiry key: the value, and the user's key.
pub(crate) fn parse_expiry(key: &[u8]) -> Option<(ExpiringValue, &[u8])> {
    let rest = key.get(RECORD_PREFIX_BYTES..)?;
    let region = RegionId(u16::from_be_bytes(rest.get(..2)?.try_into().ok()?));
    let expires_at = HybridTime::from_bits(u64::from_be_bytes(rest.get(2..10)?.try_into().ok()?));
    let incarnation = u32::from_be_bytes(rest.get(10..14)?.try_into().ok()?);
    let seq = u64::from_be_bytes(rest.get(14..22)?.try_into().ok()?);
    let dot = Dot { actor: Actor { region, incarnation }, seq };
    Some((ExpiringValue { expires_at, dot }, rest.get(22..)?))
}

/// A part of a namespace's Merkle tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TreeKey {
    /// The leaves with this high byte.
    Block(NamespaceId, u8),
    /// The leaves changed by one or more runs, of which the last ends at this log index.
    Changes(NamespaceId, u64),
}

/// Parses a tree key.
pub(crate) fn tree_key(key: &[u8]) -> Option<TreeKey> {
    let namespace = key_namespace(key)?;
    match key.get(RECORD_PREFIX_BYTES..)? {
        [0, high] => Some(TreeKey::Block(namespace, *high)),
        [1, index @ ..] => {
            Some(TreeKey::Changes(namespace, u64::from_be_bytes(index.try_into().ok()?)))
        }
        _ => None,
    }
}

/// The namespace in the key of a record, tombstone, head or tree.
pub(crate) fn key_namespace(key: &[u8]) -> Option<NamespaceId> {
    let bytes = key.get(PREFIX_BYTES..RECORD_PREFIX_BYTES)?;
    Some(NamespaceId(u32::from_be_bytes(bytes.try_into().ok()?)))
}

/// The user's key in the key of a record or tombstone.
pub(crate) fn user_key(key: &[u8]) -> Option<&[u8]> {
    key.get(RECORD_PREFIX_BYTES..)
}

/// The user's key in an index that is in the order of leaves.
pub(crate) fn hashed_key(key: &[u8]) -> Option<&[u8]> {
    key.get(RECORD_PREFIX_BYTES + 8..)
}

/// The sequence number in a change key.
pub(crate) fn change_seq(key: &[u8]) -> Option<u64> {
    if key.len() != CHANGE_KEY_BYTES {
        return None;
    }
    Some(u64::from_be_bytes(key[CHANGE_KEY_BYTES - 8..].try_into().ok()?))
}

/// The namespace and actor in a change key.
#[cfg(test)]
pub(crate) fn change_actor(key: &[u8]) -> Option<(NamespaceId, Actor)> {
    if key.len() != CHANGE_KEY_BYTES {
        return None;
    }
    let namespace = NamespaceId(u32::from_be_bytes(key[3..7].try_into().ok()?));
    let region = RegionId(u16::from_be_bytes(key[7..9].try_into().ok()?));
    let incarnation = u32::from_be_bytes(key[9..13].try_into().ok()?);
    Some((namespace, Actor { region, incarnation }))
}

/// The request in a dedup key.
pub(crate) fn dedup_request(key: &[u8]) -> Option<RequestId> {
    if key.len() != DEDUP_KEY_BYTES {
        return None;
    }
    let client = u64::from_be_bytes(key[3..11].try_into().ok()?);
    let number = u64::from_be_bytes(key[11..].try_into().ok()?);
    Some(RequestId { client, number })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(258);

    #[test]
    fn keys_round_trip_and_are_in_the_range_of_their_shard() {
        let mut keys = Keys::new(SHARD);
        let actor = Actor { region: RegionId(7), incarnation: 9 };
        let request = RequestId { client: u64::MAX, number: 3 };
        let (start, end) = (shard_start(SHARD), shard_end(SHARD));

        let change = keys.change(NamespaceId(5), actor, 77).to_vec();
        assert_eq!(change_seq(&change), Some(77));
        assert_eq!(change_actor(&change), Some((NamespaceId(5), actor)));
        let dedup = keys.dedup(Kind::Dedup, request).to_vec();
        assert_eq!(dedup_request(&dedup), Some(request));
        let record = keys.record(NamespaceId(u32::MAX), &[0xff; 9]).to_vec();
        assert_eq!(user_key(&record), Some(&[0xff; 9][..]));
        assert!(record < keys.namespace_end(Kind::Record, NamespaceId(u32::MAX)).to_vec());

        let hash = keys.hash(NamespaceId(5), b"k").to_vec();
        assert_eq!(hashed_key(&hash), Some(&b"k"[..]));
        let leaf = merkle::leaf_of(b"k");
        assert!(keys.leaf(Kind::Hash, NamespaceId(5), leaf).contains(&hash));
        let last_leaf = keys.leaf(Kind::Hash, NamespaceId(5), u16::MAX);
        assert_eq!(last_leaf.end, keys.namespace_end(Kind::Hash, NamespaceId(5)));

        let time = HybridTime::from_bits(77);
        let value = ExpiringValue { expires_at: time, dot: Dot { actor, seq: 5 } };
        let expiry = keys.expiry(NamespaceId(5), b"k", value).to_vec();
        assert_eq!(parse_expiry(&expiry), Some((value, &b"k"[..])));
        assert!(expiry > keys.expiry_start(NamespaceId(5), actor.region, time).to_vec());

        let position = LedgerPosition { recorded_at: time, id: LedgerId([3; 16]) };
        let head = keys.ledger_by_time(NamespaceId(5), position).to_vec();
        assert_eq!(parse_ledger_by_time(&head), Some((NamespaceId(5), position)));
        assert!(keys.ledger_range(NamespaceId(5), time, None).contains(&head));
        assert!(!keys.ledger_range(NamespaceId(5), time, Some(position)).contains(&head));
        assert!(!keys.ledger_range(NamespaceId(5), time.next(), None).contains(&head));

        let open = keys.open_conflict(NamespaceId(5), time, b"k").to_vec();
        assert_eq!(parse_open_conflict(&open), Some((time, &b"k"[..])));
        assert!(open < keys.open_conflict(NamespaceId(5), time.next(), b"").to_vec());

        for key in [change, dedup, record, hash, expiry, head, open] {
            assert!(start < key && key < end);
        }
    }

    #[test]
    fn meta_keys_round_trip() {
        let mut keys = Keys::new(SHARD);
        let namespace = NamespaceId(1 << 20);
        let all = [
            Meta::Applied,
            Meta::Membership,
            Meta::Frontier(namespace),
            Meta::Trimmed(namespace),
            Meta::Staging(namespace),
            Meta::Branches(namespace),
            Meta::Closed(namespace),
            Meta::Links,
            Meta::Members,
            Meta::Roster,
            Meta::Packed,
            Meta::Seal,
            Meta::Position,
            Meta::Ancestors,
            Meta::Commits,
            Meta::Policy(namespace),
            Meta::Indexes(namespace),
        ];
        for meta in all {
            assert_eq!(Meta::from_rest(&keys.meta(meta)[PREFIX_BYTES..]), Some(meta));
        }
        assert_eq!(Meta::from_rest(&[12]), None);
        assert_eq!(Meta::from_rest(&[3, 0]), None);
    }

    #[test]
    fn byte_order_is_numeric_order() {
        let mut keys = Keys::new(SHARD);
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        let low = keys.change(NamespaceId(1), actor, 255).to_vec();
        let high = keys.change(NamespaceId(1), actor, 256).to_vec();
        assert!(low < high);
        assert!(shard_end(ShardId(255)) == shard_start(ShardId(256)));
    }
}
