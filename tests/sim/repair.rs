//! Repairs: the state and messages of both ends, around `tombolo_core::repair`.
//!
//! As in `tombolo-replication`, each end reads the data that it pinned when the comparison began.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tombolo_core::{
    Actor, Record, Rule, ShardState, VersionVector,
    branch::Branches,
    ledger::LedgerEntry,
    members::Members,
    merkle::{Block, FAN_OUT, Tree},
    repair::{self, LeafDiff, RecordDiff},
    staging::Basis,
    testing::MemoryState,
};

use crate::{
    mutant::Mutant,
    region::{Data, NAMESPACE},
};

/// Maximum number of comparisons of a repair.
pub const ATTEMPTS_MAX: usize = 8;

/// A message to the source.
#[derive(Clone, Debug)]
pub enum RepairRequest {
    /// Starts a comparison with the receiver's frontier and the middle level of its tree.
    Open(VersionVector, Box<Block>),
    /// The receiver's digests in a differing leaf.
    Leaf(u16, Vec<u64>),
    Done,
}

/// A message to the receiver.
#[derive(Clone, Debug)]
pub enum RepairReply {
    /// The source's frontier and forgotten writes, branches, differing nodes and members in its snapshot.
    Snapshot([VersionVector; 2], Branches, Vec<(u8, Box<Block>)>, Members),
    Leaf(u16, LeafDiff),
    /// Tombstones and ledger entries, which trees do not include.
    TombstonesAndLedger(Vec<RecordDiff>, Vec<LedgerEntry>),
    End,
    /// The source is folding in records itself.
    Busy,
}

/// A region's data, pinned at the beginning of a comparison.
#[derive(Clone, Debug)]
pub struct Pinned {
    pub frontier: VersionVector,
    pub tree: Tree,
    pub memory: MemoryState,
}

impl Pinned {
    pub fn new(data: &Data) -> Self {
        let memory = MemoryState { changes: BTreeMap::new(), ..data.memory.clone() };
        Self { frontier: data.frontier(), tree: data.tree.clone(), memory }
    }

    /// The keys in a leaf, with the digests that they will have when all staged records are folded
    /// in.
    pub fn list(&self, leaf: u16, basis: &Basis) -> Vec<(Bytes, u64)> {
        self.memory.list(NAMESPACE, leaf, basis)
    }

    pub fn records(&self, leaf: u16) -> Vec<(Bytes, Record)> {
        self.memory.leaf(NAMESPACE, leaf)
    }

    /// The staged keys that this comparison cannot reuse.
    pub fn outdated_keys(&self, leaves: &[u16], basis: &Basis) -> Vec<Bytes> {
        self.memory.outdated_keys(NAMESPACE, leaves, basis)
    }
}

/// The source's end of a repair.
#[derive(Debug)]
pub struct Source {
    pub pinned: Pinned,
    known: VersionVector,
    /// The nodes in which the receiver's tree differs.
    differing: Vec<u8>,
    has_sent_tombstones: bool,
}

impl Source {
    /// Starts a comparison. All visible records must be folded in.
    pub fn open(
        data: &Data,
        known: VersionVector,
        nodes: &Block,
        mutant: Option<Mutant>,
    ) -> (Self, RepairReply) {
        let pinned = Pinned::new(data);
        let mut differing = repair::differing_nodes(nodes, &pinned.tree.nodes());
        if mutant == Some(Mutant::SkipTreeNode) && differing.len() > 1 {
            differing.pop();
        }
        let all = differing.clone();
        let node = |high: u8| (high, Box::new(pinned.tree.block(high).unwrap_or([0; FAN_OUT])));
        let nodes = differing.into_iter().map(node).collect();
        let members = data.memory.members.clone();
        let branches = data.branches(NAMESPACE);
        let reply = RepairReply::Snapshot(
            [pinned.frontier.clone(), pinned.memory.forgotten(NAMESPACE)],
            branches,
            nodes,
            members,
        );
        (Self { pinned, known, differing: all, has_sent_tombstones: false }, reply)
    }

    /// Compares a leaf.
    pub fn leaf(&self, leaf: u16, digests: Vec<u64>, mutant: Option<Mutant>) -> RepairReply {
        let known = match mutant {
            Some(Mutant::FilterBySourceFrontier) => &self.pinned.frontier,
            _ => &self.known,
        };
        RepairReply::Leaf(
            leaf,
            repair::compare_leaf(&self.pinned.memory.leaf(NAMESPACE, leaf), digests, known),
        )
    }

    /// Returns the tombstones and ledger entries in pages: once, before the first leaf.
    pub fn tombstones_and_ledger(
        &mut self,
        page: usize,
        mutant: Option<Mutant>,
    ) -> Vec<RepairReply> {
        if std::mem::replace(&mut self.has_sent_tombstones, true) {
            return Vec::new();
        }
        let Self { pinned, known, differing, .. } = &*self;
        let is_lacking = |(_, record): &(&Bytes, &Record)| {
            record.is_dead()
                && repair::lacks_tombstone(known, record)
                && mutant != Some(Mutant::SkipTombstones)
        };
        let dead = pinned.memory.records_in(NAMESPACE).filter(is_lacking);
        let diffs: Vec<RecordDiff> =
            dead.map(|(key, record)| RecordDiff::new(key.clone(), record, known)).collect();
        let ledger = pinned.memory.missing_ledger_entries(NAMESPACE, known, differing);
        let ledger = ledger.chunks(page).map(|it| (Vec::new(), it.to_vec()));
        let diffs = diffs.chunks(page).map(|it| (it.to_vec(), Vec::new()));
        let reply = |(diffs, ledger)| RepairReply::TombstonesAndLedger(diffs, ledger);
        ledger.chain(diffs).map(reply).collect()
    }
}

/// The receiver's end of a repair.
#[derive(Debug)]
pub struct Receiver {
    /// Distinguishes the repair from earlier ones.
    pub id: u64,
    pub compare_only: bool,
    /// This region, in the incarnation in which the repair began.
    pub local: Actor,
    /// The number of comparisons so far.
    pub attempts: usize,
    pub pinned: Pinned,
    /// The frontier of the source.
    pub source_frontier: VersionVector,
    pub source_forgotten: VersionVector,
    /// The branches of the source.
    pub branches: Branches,
    pub rule: Rule,
    /// Staged keys to discard.
    pub outdated_keys: Vec<Bytes>,
    /// The members that the source had recorded.
    pub members: Members,
    /// Leaves for which a reply is missing.
    pub awaited_leaves: VecDeque<(u16, Vec<(Bytes, u64)>)>,
    /// Diffs that are not staged yet.
    pub diffs: Vec<RecordDiff>,
    /// Ledger entries that are not copied yet.
    pub ledger: Vec<LedgerEntry>,
    /// Whether a command is in the Raft log.
    pub is_waiting: bool,
    /// Whether all replies have arrived.
    pub is_complete: bool,
}

impl Receiver {
    pub fn new(id: u64, compare_only: bool, local: Actor, rule: Rule, data: &Data) -> Self {
        Self {
            id,
            compare_only,
            local,
            attempts: 0,
            pinned: Pinned::new(data),
            source_frontier: VersionVector::new(),
            source_forgotten: VersionVector::new(),
            branches: Branches::default(),
            rule,
            outdated_keys: Vec::new(),
            members: Members::new(),
            awaited_leaves: VecDeque::new(),
            diffs: Vec::new(),
            ledger: Vec::new(),
            is_waiting: false,
            is_complete: false,
        }
    }

    /// Pins the present data, and returns the first request of a new comparison.
    pub fn compare(&mut self, data: &Data) -> RepairRequest {
        self.attempts += 1;
        self.pinned = Pinned::new(data);
        self.awaited_leaves.clear();
        self.outdated_keys.clear();
        self.diffs.clear();
        self.ledger.clear();
        self.is_waiting = false;
        self.is_complete = false;
        let nodes = Box::new(self.pinned.tree.nodes());
        RepairRequest::Open(self.pinned.frontier.clone(), nodes)
    }

    /// Whether both sides had the same frontier, with all records folded in.
    pub fn is_at_same_point(&self) -> bool {
        self.pinned.memory.is_folded(NAMESPACE) && self.pinned.frontier == self.source_frontier
    }

    /// Whether the source has the same history of every region.
    pub fn has_same_history(&self) -> bool {
        let branches = self.pinned.memory.branches(NAMESPACE);
        self.source_frontier.iter().all(|(actor, theirs)| {
            let ours = self.pinned.frontier.get(actor);
            branches.common(&self.branches, actor, ours, theirs) == ours.min(theirs)
        })
    }

    pub fn basis(&self) -> Basis {
        self.pinned.memory.basis(
            NAMESPACE,
            self.rule,
            [&self.source_frontier, &self.source_forgotten],
        )
    }

    pub fn differing(&self, nodes: &[(u8, Box<Block>)]) -> Vec<u16> {
        let in_node = |(high, block): &(u8, Box<Block>)| {
            repair::differing_leaves(&self.pinned.tree, *high, block)
        };
        nodes.iter().flat_map(in_node).collect()
    }

    /// Processes the reply for a leaf. Returns `false` if that leaf was not requested.
    pub fn process_leaf(&mut self, leaf: u16, leaf_diff: LeafDiff, mutant: Option<Mutant>) -> bool {
        let next = self.awaited_leaves.pop_front().filter(|(awaited, _)| *awaited == leaf);
        let Some((_, keys)) = next else { return false };
        let LeafDiff { diffs, unmatched_digests } = leaf_diff;
        let sent_keys: Vec<Bytes> = diffs.iter().map(|diff| diff.key.clone()).collect();
        self.diffs.extend(diffs);
        if mutant != Some(Mutant::IgnoreAbsentValues) {
            self.diffs.extend(repair::absent_diffs(&keys, &sent_keys, &unmatched_digests));
        }
        true
    }
}
