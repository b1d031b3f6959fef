//! A region: its durable data, the memory of its leader, and its clock.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tombolo_core::{
    Actor, Change, Command, Dot, HybridClock, HybridTime, NamespaceId, Record, RegionId, RequestId,
    Rule, ShardId, ShardState, VersionVector,
    annex::{AnnexEntry, AnnexKey},
    branch::{Branch, Branches},
    command::{LinkSetting, RequestResult},
    commit::{Attempt, Marks, Parts, Prepared, Verdict},
    element::user_key,
    index::Indexes,
    integrity::Integrity,
    ledger::{LedgerEntry, LedgerPosition},
    members::{CopySources, Member, MemberState, Members},
    merkle::{Tree, digest, leaf_of},
    record::Sibling,
    relay::Relays,
    repair::RecordDiff,
    reports::Reports,
    roster::Roster,
    split::{Position, Sealed},
    staging::Staging,
    testing::MemoryState,
};

use crate::{
    indexes::Stored,
    link::{Sender, Stream},
    repair::Source,
};

/// The only namespace.
pub const NAMESPACE: NamespaceId = NamespaceId(1);
/// The maximum offset of a remote time that advances a region's clock.
pub const CLOCK_OFFSET_MAX_MS: u64 = 500;
/// The time without a path after which another region relays.
pub const RELAY_AFTER: Duration = Duration::from_secs(3);

/// The state of a shard, with a Merkle tree that is updated incrementally, as in the storage.
#[derive(Clone, Debug, Default)]
pub struct Data {
    pub memory: MemoryState,
    pub tree: Tree,
    pub stored: Stored,
    /// [`crate::Mutant::SkipDeletionsInTree`].
    pub skips_deletions: bool,
    /// The newest by default.
    pub level: Option<u32>,
}

impl Data {
    pub fn frontier(&self) -> VersionVector {
        self.memory.frontier(NAMESPACE)
    }

    /// The number of shards of this size that a region has.
    pub fn shard_count(&self) -> u16 {
        self.memory.position.map_or(1, |it| it.count)
    }

    pub fn shard(&self) -> ShardId {
        ShardId(self.memory.position.map_or(0, |it| it.count - 1 + it.index))
    }

    pub fn owns(&self, user_key: &[u8]) -> bool {
        self.memory.position.is_none_or(|it| it.contains(user_key))
    }

    pub fn owns_record(&self, rule: Rule, key: &Bytes) -> bool {
        self.memory.position.is_none() || self.owns(&user_key(rule, key))
    }

    pub fn is_folded(&self) -> bool {
        self.memory.is_folded(NAMESPACE)
    }

    /// The vector up to which the change log is trimmed.
    pub fn trimmed(&self) -> VersionVector {
        self.memory.trimmed.get(&NAMESPACE).cloned().unwrap_or_default()
    }

    /// An actor's changes from `from_seq` on, up to the first gap.
    pub fn log(&self, actor: Actor, from_seq: u64) -> VecDeque<Change> {
        let all = (NAMESPACE, actor, from_seq)..=(NAMESPACE, actor, u64::MAX);
        let mut next = from_seq;
        let mut found = VecDeque::new();
        for change in self.memory.changes.range(all).map(|(_, change)| change) {
            if change.first_seq != next {
                break;
            }
            next = change.last().seq + 1;
            found.push_back(change.clone());
        }
        found
    }

    fn update_tree(&mut self, key: &[u8], new_digest: u64) {
        let record = self.memory.records.get(&(NAMESPACE, Bytes::copy_from_slice(key)));
        let old_digest = record.map_or(0, |record| digest(key, record));
        if !(self.skips_deletions && new_digest == 0) {
            self.tree.toggle(leaf_of(key), old_digest ^ new_digest);
        }
    }
}

impl ShardState for Data {
    type Error = Infallible;

    fn record(&self, namespace: NamespaceId, key: &[u8]) -> Result<Option<Record>, Infallible> {
        self.memory.record(namespace, key)
    }

    fn elements(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Record)>, Infallible> {
        self.memory.elements(namespace, from, to, limit)
    }

    fn put_record(&mut self, namespace: NamespaceId, key: &Bytes, record: Record) {
        self.update_tree(key, digest(key, &record));
        self.memory.put_record(namespace, key, record);
    }

    fn remove_record(&mut self, namespace: NamespaceId, key: &Bytes) {
        self.update_tree(key, 0);
        self.memory.remove_record(namespace, key);
    }

    fn frontier(&self, namespace: NamespaceId) -> VersionVector {
        self.memory.frontier(namespace)
    }

    fn annex(&mut self, namespace: NamespaceId, key: AnnexKey) -> Option<AnnexEntry> {
        self.memory.annex(namespace, key)
    }

    fn set_annex(&mut self, namespace: NamespaceId, key: AnnexKey, entry: Option<AnnexEntry>) {
        self.memory.set_annex(namespace, key, entry);
    }

    fn set_frontier(&mut self, namespace: NamespaceId, frontier: VersionVector) {
        self.memory.set_frontier(namespace, frontier);
    }

    fn level(&self) -> u32 {
        self.level.unwrap_or(tombolo_core::level::NEWEST)
    }

    fn branch(&self) -> u32 {
        self.memory.branch
    }

    fn last_branch(&self, namespace: NamespaceId, actor: Actor) -> Option<Branch> {
        self.memory.last_branch(namespace, actor)
    }

    fn branches(&self, namespace: NamespaceId) -> Branches {
        self.memory.branches(namespace)
    }

    fn set_branches(&mut self, namespace: NamespaceId, branches: Branches) {
        self.memory.set_branches(namespace, branches);
    }

    fn closed(&self, namespace: NamespaceId) -> BTreeSet<Actor> {
        self.memory.closed(namespace)
    }

    fn policy(&self, namespace: NamespaceId) -> Option<Arc<tombolo_core::policy::Recorded>> {
        self.memory.policy(namespace)
    }

    fn set_policy(
        &mut self,
        namespace: NamespaceId,
        recorded: Option<tombolo_core::policy::Recorded>,
    ) {
        self.memory.set_policy(namespace, recorded);
    }

    fn sealed(&self) -> Option<Arc<Sealed>> {
        self.memory.sealed()
    }

    fn set_sealed(&mut self, sealed: Sealed) {
        self.memory.set_sealed(sealed);
    }

    fn position(&self) -> Option<Position> {
        self.memory.position
    }

    fn set_position(&mut self, position: Position) {
        self.memory.set_position(position);
    }

    fn namespaces(&self) -> BTreeSet<NamespaceId> {
        self.memory.namespaces()
    }

    fn namespaces_with_policy(&self) -> Vec<NamespaceId> {
        self.memory.namespaces_with_policy()
    }

    fn erase(&mut self, namespace: NamespaceId, erasure: tombolo_core::execute::Erasure<'_>) {
        self.memory.erase(namespace, erasure);
        self.tree = self.memory.tree(NAMESPACE);
    }

    fn set_closed(&mut self, namespace: NamespaceId, closed: BTreeSet<Actor>) {
        self.memory.set_closed(namespace, closed);
    }

    fn integrity(&self, namespace: NamespaceId) -> Option<Arc<Integrity>> {
        self.memory.integrity(namespace)
    }

    fn set_integrity(&mut self, namespace: NamespaceId, integrity: Integrity) {
        self.memory.set_integrity(namespace, integrity);
    }

    fn indexes(&self, namespace: NamespaceId) -> Option<Arc<Indexes>> {
        self.memory.indexes(namespace)
    }

    fn set_indexes(&mut self, namespace: NamespaceId, indexes: Option<Indexes>) {
        self.memory.set_indexes(namespace, indexes);
    }

    fn add_reviewed(&mut self, _: NamespaceId, _: &Bytes, _: &Sibling) {
        // The oracle's reviews are those of regions that start over. `damage` checks these.
    }

    fn staging(&self, namespace: NamespaceId) -> Option<Staging> {
        self.memory.staging(namespace)
    }

    fn set_staging(&mut self, namespace: NamespaceId, staging: Option<Staging>) {
        self.memory.set_staging(namespace, staging);
    }

    fn staged(&self, namespace: NamespaceId, key: &[u8]) -> Result<Option<RecordDiff>, Infallible> {
        self.memory.staged(namespace, key)
    }

    fn staged_keys(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, Infallible> {
        self.memory.staged_keys(namespace, from, to, limit)
    }

    fn stage(&mut self, namespace: NamespaceId, diff: &RecordDiff) {
        self.memory.stage(namespace, diff);
    }

    fn unstage(&mut self, namespace: NamespaceId, key: &Bytes) {
        self.memory.unstage(namespace, key);
    }

    fn logged(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        first_seq: u64,
    ) -> Result<Option<Bytes>, Infallible> {
        self.memory.logged(namespace, actor, first_seq)
    }

    fn append_change(&mut self, namespace: NamespaceId, change: &Change) {
        self.memory.append_change(namespace, change);
    }

    fn trim_changes(&mut self, namespace: NamespaceId, upto: &VersionVector) {
        self.memory.trim_changes(namespace, upto);
    }

    fn erase_logged(&mut self, command: &tombolo_core::command::EraseLogged) {
        self.memory.erase_logged(command);
    }

    fn add_to_ledger(&mut self, namespace: NamespaceId, entry: LedgerEntry) {
        self.memory.add_to_ledger(namespace, entry);
    }

    fn remove_from_ledger(&mut self, namespace: NamespaceId, position: LedgerPosition) {
        self.memory.remove_from_ledger(namespace, position);
    }

    fn review_in_ledger(
        &mut self,
        namespace: NamespaceId,
        position: LedgerPosition,
        review: tombolo_core::ledger::MarkChange,
    ) {
        self.memory.review_in_ledger(namespace, position, review);
    }

    fn request_result(&self, request: RequestId) -> Result<Option<RequestResult>, Infallible> {
        self.memory.request_result(request)
    }

    fn put_request_result(&mut self, request: RequestId, result: &RequestResult) {
        self.memory.put_request_result(request, result);
    }

    fn remove_request_result(&mut self, request: RequestId) {
        self.memory.remove_request_result(request);
    }

    fn parts(&self) -> &Parts {
        self.memory.parts()
    }

    fn put_part(&mut self, attempt: Attempt, prepared: Prepared) {
        self.memory.put_part(attempt, prepared);
    }

    fn remove_part(&mut self, attempt: Attempt) -> Option<Prepared> {
        self.memory.remove_part(attempt)
    }

    fn verdict(&self, attempt: Attempt) -> Result<Option<Verdict>, Infallible> {
        self.memory.verdict(attempt)
    }

    fn set_verdict(&mut self, attempt: Attempt, verdict: Option<Verdict>) {
        self.memory.set_verdict(attempt, verdict);
    }

    fn marks(&self) -> Marks {
        self.memory.marks()
    }

    fn set_marks(&mut self, marks: Marks) {
        self.memory.set_marks(marks);
    }

    fn set_link(&mut self, peer: RegionId, setting: LinkSetting) {
        self.memory.set_link(peer, setting);
    }

    fn roster(&self) -> Roster {
        self.memory.roster()
    }

    fn set_roster(&mut self, roster: Roster) {
        self.memory.set_roster(roster);
    }

    fn members(&self) -> Members {
        self.memory.members.clone()
    }

    fn set_members(&mut self, members: Members) {
        self.memory.set_members(members);
    }

    fn start_over(&mut self, known: &BTreeMap<NamespaceId, VersionVector>) {
        self.tree = Tree::default();
        self.memory.start_over(known);
    }

    fn remove_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, dot: Dot) {
        self.memory.remove_reviewed(namespace, key, dot);
    }
}

/// A command in a region's Raft log that is not committed yet.
#[derive(Clone, Debug)]
pub struct Proposal {
    pub command: Command,
    pub waiter: Waiter,
}

/// The process that waits for the outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    Client,
    /// The stream from the region with this index, if its session is still the same.
    Stream(usize, u64),
    /// The repair from the region with this index, if it still has the same id.
    Repair(usize, u64),
    None,
}

/// The state of a leader, which is lost in a crash.
#[derive(Debug)]
pub struct Leader {
    pub acknowledged: BTreeMap<Actor, VersionVector>,
    pub reports: Reports,
    /// The number of received decisions that were proposed.
    pub proposed: usize,
    /// The region has proposed to start over. Until that is committed, it opens no streams.
    pub start_over_proposed: bool,
    pub relays: Relays,
    /// Streams from other regions, by index.
    pub streams: BTreeMap<usize, Stream>,
    /// When a broken stream may be opened again.
    pub retry_at: BTreeMap<usize, Duration>,
    /// Streams to other regions.
    pub senders: BTreeMap<usize, Sender>,
    /// Repairs of other regions from this one.
    pub sources: BTreeMap<usize, Source>,
}

impl Leader {
    pub fn new(own: RegionId, all: impl Iterator<Item = RegionId>, now: Duration) -> Self {
        let peers = all.filter(|&region| region != own);
        Self {
            acknowledged: BTreeMap::new(),
            reports: Reports::default(),
            proposed: 0,
            start_over_proposed: false,
            relays: Relays::new(peers, RELAY_AFTER, now),
            streams: BTreeMap::new(),
            retry_at: BTreeMap::new(),
            senders: BTreeMap::new(),
            sources: BTreeMap::new(),
        }
    }

    pub fn is_repairing(&self) -> bool {
        self.streams.values().any(|stream| stream.repair.is_some())
    }
}

#[derive(Debug)]
pub struct Region {
    pub id: RegionId,
    /// Whether the region was configured from the start, so that no decision is needed to admit it.
    pub is_static: bool,
    pub exists: bool,
    /// The region was restored from an old copy, which was not detected yet.
    pub is_rewound: bool,
    /// No participating region accepts the region's writes any more, directly or through others.
    pub is_isolated: bool,
    /// The decisions that the region has received, by index, in order of arrival.
    pub received_decisions: Vec<usize>,
    pub data: Data,
    /// The latest copy of `data`.
    pub backup: Option<Data>,
    /// The uncommitted part of the Raft log.
    pub queue: VecDeque<Proposal>,
    pub leader: Leader,
    pub clock: HybridClock,
    /// The offset of the wall clock from true time.
    pub offset_ms: i64,
    /// The regions from which a joining region has completed a repair.
    pub repaired_from: CopySources,
}

impl Region {
    pub fn new(id: RegionId, is_static: bool, all: impl Iterator<Item = RegionId>) -> Self {
        Self {
            id,
            is_static,
            exists: is_static,
            is_rewound: false,
            is_isolated: false,
            received_decisions: Vec::new(),
            data: Data::default(),
            backup: None,
            queue: VecDeque::new(),
            leader: Leader::new(id, all, Duration::ZERO),
            clock: HybridClock::default(),
            offset_ms: 0,
            repaired_from: CopySources::default(),
        }
    }

    /// The memberships that the region's log has recorded.
    pub fn members(&self) -> &Members {
        &self.data.memory.members
    }

    /// The region's own membership.
    pub fn member(&self) -> Member {
        self.members().get(self.id)
    }

    /// The actor of the region's writes.
    pub fn actor(&self) -> Actor {
        self.members().actor(self.id)
    }

    pub fn is_active(&self) -> bool {
        self.exists && self.member().state == MemberState::Active
    }

    pub fn is_joining(&self) -> bool {
        self.exists && self.member().state.is_joining()
    }

    pub fn has_recorded(&self, other: &Self) -> bool {
        other.is_static || self.members().recorded(other.id).is_some()
    }

    /// Whether the region accepts data from another one.
    pub fn admits(&self, other: &Self) -> bool {
        self.has_recorded(other) && self.members().admits(other.actor())
    }

    pub fn wall_time(&self, now: Duration) -> HybridTime {
        HybridTime::new(self.wall_ms(now), 0).unwrap_or(HybridTime::MAX)
    }

    pub fn wall_ms(&self, now: Duration) -> u64 {
        // Starts some days after the epoch, so that a clock that is behind does not precede it.
        let true_ms = i64::try_from(now.as_millis()).unwrap_or(i64::MAX) + 5 * 24 * 3_600_000;
        u64::try_from(true_ms + self.offset_ms).unwrap_or(0)
    }

    /// Returns the time of a new event.
    pub fn stamp(&mut self, now: Duration) -> HybridTime {
        let wall_ms = self.wall_ms(now);
        self.clock.tick(wall_ms, CLOCK_OFFSET_MAX_MS)
    }
}
