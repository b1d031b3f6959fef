//! One shard of the store, and its state in memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tombolo_core::{
    Actor, DecodeError, NamespaceId, RegionId, ShardId, VersionVector,
    branch::Branches,
    codec::{Added, Codec, Reader, Writer},
    command::LinkSetting,
    commit::{self, Parts},
    feed::Extent,
    index::Indexes,
    integrity::Integrity,
    members::Members,
    merkle::Tree,
    policy::Recorded,
    roster::Roster,
    split::{self, Sealed},
    staging::{Folding, Staging},
    witness::{History, HistoryRef},
};

use crate::{
    Checkpoint, Finding, SnapshotExport, StorageError,
    apply::Tally,
    engine::Engine,
    layout::{self, Keys, Kind, Meta, PREFIX_BYTES},
    ledger::LedgerSize,
    pairs::Pairs,
    recent::Changed,
    requests::Marks,
    seal::StoredSeal,
    sizes::Sizes,
    split::{Inherited, Preparation},
    tree::PendingLeaves,
};

/// The position of a Raft log entry. Ordered by index first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Position {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The node that was the leader.
    pub node: u64,
    /// The index in the log.
    pub index: u64,
}

impl Ord for Position {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.index, self.term, self.node).cmp(&(other.index, other.term, other.node))
    }
}

impl PartialOrd for Position {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

const META_VERSION: u8 = 1;

impl Position {
    pub(crate) fn from_bytes(shard: ShardId, bytes: &[u8]) -> Result<Self, StorageError> {
        decode_applied(shard, bytes).map(|it| it.0)
    }
}

/// Encodes the applied position, with [`View::roots`].
pub(crate) fn encode_applied(position: Position, roots: Option<u64>) -> Bytes {
    encode_meta(&(position, Added(roots)))
}

pub(crate) fn decode_applied(
    shard: ShardId,
    bytes: &[u8],
) -> Result<(Position, Option<u64>), StorageError> {
    let (position, Added(roots)) =
        decode_meta(shard, "applied position", Bytes::copy_from_slice(bytes))?;
    Ok((position, roots))
}

impl Codec for Position {
    const BYTES_MIN: usize = 24;

    fn encode(&self, writer: &mut Writer) {
        writer.fixed64(self.term);
        writer.fixed64(self.node);
        writer.fixed64(self.index);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { term: reader.fixed64()?, node: reader.fixed64()?, index: reader.fixed64()? })
    }
}

/// Encodes a value of a shard's metadata.
pub(crate) fn encode_meta(value: &impl Codec) -> Bytes {
    let mut writer = Writer::with_capacity(64);
    writer.u8(META_VERSION);
    value.encode(&mut writer);
    writer.finish()
}

/// Decodes a value encoded by [`encode_meta`].
pub(crate) fn decode_meta<T: Codec>(
    shard: ShardId,
    what: &'static str,
    bytes: Bytes,
) -> Result<T, StorageError> {
    decode_whole(shard, what, META_VERSION, bytes, T::decode)
}

/// Decodes a value that consists of a format version and the fields that `decode` reads.
pub(crate) fn decode_whole<T>(
    shard: ShardId,
    what: &'static str,
    version: u8,
    bytes: Bytes,
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, StorageError> {
    let read = Reader::read_all(what, version, bytes, decode);
    read.map_err(|error| StorageError::value(shard, what, &error))
}

/// Encodes a membership with its position.
pub(crate) fn encode_membership(position: Position, membership: &[u8]) -> Bytes {
    let mut writer = Writer::with_capacity(25 + membership.len());
    writer.u8(META_VERSION);
    position.encode(&mut writer);
    writer.raw(membership);
    writer.finish()
}

pub(crate) fn decode_membership(
    shard: ShardId,
    bytes: Bytes,
) -> Result<(Position, Bytes), StorageError> {
    decode_whole(shard, "membership", META_VERSION, bytes, |reader| {
        let position = Position::decode(reader)?;
        let length = reader.remaining();
        Ok((position, reader.raw(length)?))
    })
}

/// One shard. Cheap to clone.
#[derive(Clone)]
pub struct ShardStore {
    pub(crate) inner: Arc<Shard>,
}

tombolo_tasks::thread_safe!(ShardStore { inner });

pub(crate) struct Shard {
    pub(crate) id: ShardId,
    /// Dropped before the engine, so that dropping that closes the store.
    pub(crate) pairs: Arc<Pairs>,
    /// See [`ShardStore::take_scrub`].
    pub(crate) pinned_scrub: Mutex<Option<(SnapshotExport, Checkpoint)>>,
    /// See [`ShardStore::request_scrub`].
    pub(crate) wants_scrub: AtomicBool,
    pub(crate) checkpoints: watch::Sender<Vec<Checkpoint>>,
    pub(crate) finding: watch::Sender<Option<Finding>>,
    pub(crate) engine: Arc<Engine>,
    pub(crate) view: RwLock<View>,
    /// Locked while a run is applied or a snapshot is installed.
    pub(crate) applying: Mutex<ApplyState>,
    /// Index of the last applied entry; 0 if none.
    pub(crate) applied: watch::Sender<u64>,
    /// Counts the runs that have advanced a frontier.
    pub(crate) frontier_advances: watch::Sender<u64>,
    /// Changes when records are staged, or staged records have been merged.
    pub(crate) staging_changes: watch::Sender<()>,
    /// Changes when a policy is recorded, or its stage changes.
    pub(crate) policy_changes: watch::Sender<()>,
    /// The members of the view, for watchers.
    pub(crate) members: watch::Sender<Members>,
    /// The roster of the view, for watchers.
    pub(crate) roster: watch::Sender<Arc<Roster>>,
    /// The seal of the view, for watchers.
    pub(crate) sealed: watch::Sender<Option<Arc<Sealed>>>,
    /// Set before a seal is written.
    pub(crate) is_sealed: AtomicBool,
    /// Locked during each step of the copy for the children.
    pub(crate) copying: Mutex<()>,
    /// The progress of the last such copy.
    pub(crate) preparation: Mutex<Preparation>,
    pub(crate) tally: Mutex<Tally>,
    /// See [`ShardStore::index_debt`].
    pub(crate) index_debts: Mutex<BTreeMap<NamespaceId, u64>>,
    /// If the shard was opened empty: the members that the catalog's shard had recorded then.
    pub(crate) members_at_arrival: Option<Members>,
    /// See [`ShardStore::disk_bytes`].
    pub(crate) disk_bytes: AtomicU64,
    /// The part of them that a split copies twice.
    pub(crate) doubled_bytes: AtomicU64,
}

/// The state that readers see. Updated only after the data is visible.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) applied: Option<Position>,
    /// From release level 4 on: the XOR of the roots of all trees. Every run stores it with its position, so it
    /// reveals a lost file that had records together with their parts of the trees.
    pub(crate) roots: Option<u64>,
    pub(crate) membership: Option<(Position, Bytes)>,
    /// Whether the shard has applied an entry of level 2, and writes chunks and blocks since.
    pub(crate) is_packed: bool,
    pub(crate) frontiers: BTreeMap<NamespaceId, VersionVector>,
    pub(crate) trimmed: BTreeMap<NamespaceId, VersionVector>,
    /// The branches of the actors' histories that the applied events belong to.
    pub(crate) branches: BTreeMap<NamespaceId, Branches>,
    /// Ended incarnations of which no region has more events than this shard.
    pub(crate) closed: BTreeMap<NamespaceId, BTreeSet<Actor>>,
    pub(crate) integrity: BTreeMap<NamespaceId, Arc<Integrity>>,
    pub(crate) indexes: BTreeMap<NamespaceId, Arc<Indexes>>,
    pub(crate) parts: Arc<Parts>,
    pub(crate) commit_marks: commit::Marks,
    /// The progress of repairs.
    pub(crate) staging: BTreeMap<NamespaceId, Staging>,
    /// The settings of the links to other regions.
    pub(crate) links: BTreeMap<RegionId, LinkSetting>,
    /// The members that this shard's log has recorded.
    pub(crate) members: Members,
    /// The policies that this shard's log has recorded.
    pub(crate) policies: BTreeMap<NamespaceId, Arc<Recorded>>,
    /// The keys of [`ShardStore::policies_with_duties`].
    pub(crate) with_duties: BTreeSet<NamespaceId>,
    pub(crate) changed: Changed,
    /// The nodes of this region; empty except in the shard of the catalog.
    pub(crate) roster: Arc<Roster>,
    pub(crate) seal: Option<Arc<StoredSeal>>,
    /// The keys of a child.
    pub(crate) position: Option<split::Position>,
    /// The frontiers of a child's ancestors at their seals, the parent first.
    pub(crate) ancestors: Vec<BTreeMap<NamespaceId, VersionVector>>,
    /// Number of tombstones per namespace, without zeros.
    pub(crate) tombstones: BTreeMap<NamespaceId, u64>,
    /// Number of open conflicts per namespace, without zeros.
    pub(crate) open_conflicts: BTreeMap<NamespaceId, u64>,
    /// Size of the ledger per namespace, without empty ones.
    pub(crate) ledgers: BTreeMap<NamespaceId, LedgerSize>,
    pub(crate) sizes: Sizes,
    /// The Merkle tree over each namespace's records.
    pub(crate) trees: BTreeMap<NamespaceId, Tree>,
}

/// State that is used only to apply runs. The order of its maps must have no effect.
#[derive(Debug, Default)]
pub(crate) struct ApplyState {
    pub(crate) marks: Marks,
    /// For each change log, the number of bytes ever written to it.
    pub(crate) log_ends: HashMap<(NamespaceId, Actor), u64>,
    /// For each tree, the changed leaves whose blocks are not written yet.
    pub(crate) pending_leaves: HashMap<NamespaceId, PendingLeaves>,
}

/// The parts of [`View`] and [`ApplyState`] that take a scan to load.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) tombstones: BTreeMap<NamespaceId, u64>,
    pub(crate) open_conflicts: BTreeMap<NamespaceId, u64>,
    pub(crate) ledgers: BTreeMap<NamespaceId, LedgerSize>,
    pub(crate) marks: Marks,
}

impl Shard {
    pub(crate) fn load(engine: Arc<Engine>, id: ShardId) -> Result<Self, StorageError> {
        let mut shard = Self {
            id,
            pairs: engine.buffers.of(id),
            disk_bytes: AtomicU64::new(engine.disk_bytes(id)),
            doubled_bytes: AtomicU64::new(engine.doubled_bytes(id)),
            engine,
            pinned_scrub: Mutex::default(),
            wants_scrub: AtomicBool::default(),
            checkpoints: watch::Sender::default(),
            finding: watch::Sender::default(),
            view: RwLock::default(),
            applying: Mutex::default(),
            applied: watch::Sender::new(0),
            frontier_advances: watch::Sender::new(0),
            staging_changes: watch::Sender::new(()),
            policy_changes: watch::Sender::new(()),
            members: watch::Sender::default(),
            roster: watch::Sender::default(),
            sealed: watch::Sender::default(),
            is_sealed: AtomicBool::default(),
            copying: Mutex::default(),
            preparation: Mutex::default(),
            tally: Mutex::default(),
            index_debts: Mutex::default(),
            members_at_arrival: None,
        };
        let inherited = shard.engine.db.inventory.lock().take_inherited(id);
        let (view, applying) = match inherited {
            Some(Inherited { counts, sizes, tally }) => {
                *shard.tally.get_mut() = tally;
                let (view, applying) = shard.load_state_with(counts)?;
                (View { sizes, ..view }, applying)
            }
            None => shard.load_state()?,
        };
        shard.applied.send_replace(view.applied.map_or(0, |applied| applied.index));
        shard.members.send_replace(view.members.clone());
        shard.roster.send_replace(view.roster.clone());
        *shard.view.get_mut() = view;
        *shard.applying.get_mut() = applying;
        shard.publish_seal();
        // A replica that was dropped may have left a finding.
        if shard.view.get_mut().applied.is_some() {
            shard.engine.db.stored_finding(id).into_iter().for_each(|it| shard.report(it));
            shard.check_trees();
        } else if !shard.engine.is_read_only {
            shard.end_finding()?;
        }
        Ok(shard)
    }

    /// Loads the state in memory again, after the data was replaced or mended.
    pub(crate) fn reload(&self, applying: &mut ApplyState) -> Result<(), StorageError> {
        let (view, loaded) = self.load_state()?;
        *applying = loaded;
        let index = view.applied.map_or(0, |applied| applied.index);
        *self.view.write() = view;
        self.end_finding()?;
        self.check_trees();
        self.publish_seal();
        self.applied.send_replace(index);
        self.frontier_advances.send_modify(|count| *count += 1);
        self.staging_changes.send_replace(());
        self.policy_changes.send_replace(());
        self.members.send_replace(self.view.read().members.clone());
        self.roster.send_replace(self.view.read().roster.clone());
        Ok(())
    }

    /// Loads the state in memory from disk.
    pub(crate) fn load_state(&self) -> Result<(View, ApplyState), StorageError> {
        self.load_state_with(Counts {
            tombstones: self.count_pairs(Kind::Tombstone, "tombstone")?,
            open_conflicts: self.count_pairs(Kind::OpenConflict, "open")?,
            ledgers: self.measure_ledgers()?,
            marks: self.load_marks()?,
        })
    }

    fn load_state_with(&self, counts: Counts) -> Result<(View, ApplyState), StorageError> {
        let Counts { tombstones, open_conflicts, ledgers, marks } = counts;
        let mut view = View { tombstones, open_conflicts, ledgers, ..self.load_view()? };
        let mut applying = ApplyState { marks, ..ApplyState::default() };
        for (namespace, (tree, pending_leaves)) in self.load_trees()? {
            view.trees.insert(namespace, tree);
            applying.pending_leaves.insert(namespace, pending_leaves);
        }
        // An import may have written records, but no frontier yet.
        view.sizes = Sizes::unknown(view.frontiers.keys().chain(view.trees.keys()).copied());
        Ok((view, applying))
    }

    fn load_view(&self) -> Result<View, StorageError> {
        let mut view = View { parts: self.load_parts()?, ..View::default() };
        let mut pairs = self.pairs.iterate(Keys::new(self.id).kind_range(Kind::Meta), true);
        pairs.seek_to_first();
        while let Some((key, value)) = pairs.item() {
            let value = Bytes::copy_from_slice(value);
            match Meta::from_rest(&key[PREFIX_BYTES..]) {
                Some(Meta::Applied) => {
                    let (position, roots) = decode_applied(self.id, &value)?;
                    (view.applied, view.roots) = (Some(position), roots);
                }
                Some(Meta::Integrity(namespace)) => {
                    let integrity = decode_meta(self.id, "integrity", value)?;
                    view.integrity.insert(namespace, Arc::new(integrity));
                }
                Some(Meta::Indexes(namespace)) => {
                    view.indexes
                        .insert(namespace, Arc::new(decode_meta(self.id, "indexes", value)?));
                }
                Some(Meta::Membership) => {
                    view.membership = Some(decode_membership(self.id, value)?);
                }
                Some(Meta::Frontier(namespace)) => {
                    view.frontiers.insert(namespace, decode_meta(self.id, "frontier", value)?);
                }
                Some(Meta::Trimmed(namespace)) => {
                    view.trimmed.insert(namespace, decode_meta(self.id, "frontier", value)?);
                }
                Some(Meta::Branches(namespace)) => {
                    view.branches.insert(namespace, decode_meta(self.id, "branches", value)?);
                }
                Some(Meta::Closed(namespace)) => {
                    let closed = decode_meta(self.id, "closed incarnations", value)?;
                    view.closed.insert(namespace, closed);
                }
                Some(Meta::Staging(namespace)) => {
                    view.staging.insert(namespace, decode_meta(self.id, "staging", value)?);
                }
                Some(Meta::Policy(namespace)) => {
                    let recorded = decode_meta(self.id, "policy", value)?;
                    view.set_policy(namespace, Some(Arc::new(recorded)));
                }
                Some(Meta::Commits) => view.commit_marks = decode_meta(self.id, "marks", value)?,
                Some(Meta::Members) => view.members = decode_meta(self.id, "members", value)?,
                Some(Meta::Roster) => {
                    view.roster = Arc::new(decode_meta(self.id, "roster", value)?);
                }
                Some(Meta::Links) => view.links = decode_meta(self.id, "link settings", value)?,
                Some(Meta::Packed) => view.is_packed = decode_meta(self.id, "packed", value)?,
                Some(Meta::Seal) => {
                    view.seal = Some(Arc::new(decode_meta(self.id, "seal", value)?))
                }
                Some(Meta::Ancestors) => view.ancestors = decode_meta(self.id, "ancestors", value)?,
                Some(Meta::Position) => {
                    view.position = Some(decode_meta(self.id, "position", value)?)
                }
                None => return Err(StorageError::key(self.id, "meta")),
            }
            pairs.advance();
        }
        pairs.check()?;
        Ok(view)
    }

    fn count_pairs(
        &self,
        kind: Kind,
        what: &'static str,
    ) -> Result<BTreeMap<NamespaceId, u64>, StorageError> {
        let mut counts: BTreeMap<NamespaceId, u64> = BTreeMap::new();
        let range = Keys::new(self.id).kind_range(kind);
        self.each_pair(range, usize::MAX, |key, _| {
            let namespace =
                layout::key_namespace(key).ok_or_else(|| StorageError::key(self.id, what))?;
            *counts.entry(namespace).or_default() += 1;
            Ok(())
        })?;
        Ok(counts)
    }

    /// Returns the namespaces that have metadata other than a policy, or keys of one of these kinds.
    pub(crate) fn namespaces_with(
        &self,
        kinds: &[Kind],
    ) -> Result<BTreeSet<NamespaceId>, StorageError> {
        let mut found = BTreeSet::new();
        {
            let view = self.view.read();
            found.extend(view.frontiers.keys().chain(view.trimmed.keys()).copied());
            found.extend(view.branches.keys().chain(view.closed.keys()).chain(view.staging.keys()));
            found.extend(view.indexes.keys().filter(|_| kinds.contains(&Kind::Index)));
        }
        let mut keys = Keys::new(self.id);
        for &kind in kinds {
            // Only between the known namespaces, which may begin with any number of deleted keys.
            let Range { mut start, end } = keys.kind_range(kind);
            for namespace in found.clone() {
                let known = keys.range(kind, namespace, b"", None);
                self.add_namespaces_in(kind, start..known.start, &mut found)?;
                start = known.end;
            }
            self.add_namespaces_in(kind, start..end, &mut found)?;
        }
        Ok(found)
    }

    fn add_namespaces_in(
        &self,
        kind: Kind,
        mut rest: Range<Vec<u8>>,
        found: &mut BTreeSet<NamespaceId>,
    ) -> Result<(), StorageError> {
        while !rest.is_empty() {
            let mut first = None;
            self.each_pair(rest.clone(), 1, |key, _| {
                first = layout::key_namespace(key);
                first.map(drop).ok_or_else(|| StorageError::key(self.id, "namespace"))
            })?;
            let Some(namespace) = first else { break };
            found.insert(namespace);
            rest.start = Keys::new(self.id).range(kind, namespace, b"", None).end;
        }
        Ok(())
    }

    /// Calls `visit` with the current pairs in a range of keys, in order: at most `limit`.
    pub(crate) fn each_pair(
        &self,
        range: Range<Vec<u8>>,
        limit: usize,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        // Without a limit, the scan may be long.
        let pinned = (limit == usize::MAX).then(|| self.pairs.pin());
        let mut pairs = match &pinned {
            Some(pinned) => pinned.iterate(range, false),
            None => self.pairs.iterate(range, false),
        };
        pairs.seek_to_first();
        let mut visited = 0;
        while visited < limit
            && let Some((key, value)) = pairs.item()
        {
            visit(key, value)?;
            visited += 1;
            pairs.advance();
        }
        pairs.check()
    }
}

impl ShardStore {
    /// Returns the shard's id.
    pub fn id(&self) -> ShardId {
        self.inner.id
    }

    /// Returns the position of the last applied log entry.
    pub fn applied(&self) -> Option<Position> {
        self.inner.view.read().applied
    }

    /// Blocks until the run that is being applied, if any, is written. A run that erases a namespace
    /// shows its new stage before that.
    pub fn wait_for_run(&self) {
        drop(self.inner.applying.lock());
    }

    /// Prevents entries from being applied until the result is dropped. For tests.
    #[cfg(feature = "testing")]
    pub fn suspend_applying(&self) -> impl Drop {
        self.inner.applying.lock()
    }

    /// Returns the last applied membership and its position.
    pub fn membership(&self) -> Option<(Position, Bytes)> {
        self.inner.view.read().membership.clone()
    }

    /// Watches the index of the last applied entry (0 if none). Updated after the data is visible.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.subscribe()
    }

    /// Watches a counter that increases whenever a frontier has advanced. Updated after the data is
    /// visible.
    pub fn watch_frontiers(&self) -> watch::Receiver<u64> {
        self.inner.frontier_advances.subscribe()
    }

    /// Watches the staged records of repairs: changes whenever some are added or merged.
    pub fn watch_staging(&self) -> watch::Receiver<()> {
        self.inner.staging_changes.subscribe()
    }

    /// Returns the frontier of a namespace.
    pub fn frontier(&self, namespace: NamespaceId) -> VersionVector {
        self.inner.view.read().frontiers.get(&namespace).cloned().unwrap_or_default()
    }

    /// Returns the frontiers of all namespaces that have data in this shard.
    pub fn frontiers(&self) -> BTreeMap<NamespaceId, VersionVector> {
        self.inner.view.read().frontiers.clone()
    }

    /// Returns the entry of `actor` in each of the [frontiers](Self::frontiers).
    pub fn writes_of(&self, actor: Actor) -> BTreeMap<NamespaceId, u64> {
        self.inner.view.read().frontiers.iter().map(|(&id, it)| (id, it.get(actor))).collect()
    }

    /// Returns the namespaces that have data or a recorded policy in this shard.
    pub fn active_namespaces(&self) -> BTreeSet<NamespaceId> {
        let view = self.inner.view.read();
        view.frontiers.keys().chain(view.policies.keys()).copied().collect()
    }

    /// Whether a value of a namespace expires, or has expired and is not deleted yet.
    ///
    /// # Errors
    /// If the shard cannot be read.
    pub fn has_expiring(&self, namespace: NamespaceId) -> Result<bool, StorageError> {
        let (range, mut found) =
            (Keys::new(self.id()).range(Kind::Expiry, namespace, b"", None), false);
        self.inner.each_pair(range, 1, |_, _| {
            found = true;
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the namespaces of which this shard stores anything: data, values for review, or a policy.
    ///
    /// # Errors
    /// If the shard cannot be read.
    pub fn namespaces(&self) -> Result<BTreeSet<NamespaceId>, StorageError> {
        let mut found = self.inner.namespaces_with(&[Kind::Record, Kind::Review])?;
        // The view counts the other primary kinds, which saves their seeks in every pass of the cleanup.
        let view = self.inner.view.read();
        found.extend(view.ledgers.iter().filter(|(_, it)| it.entries > 0).map(|(id, _)| id));
        found.extend(view.tombstones.keys().chain(view.policies.keys()));
        Ok(found)
    }

    /// Returns the part of `needed` that still exists in some region; `None` if nothing was lost.
    pub fn surviving_part(
        &self,
        namespace: NamespaceId,
        needed: &VersionVector,
    ) -> Option<VersionVector> {
        let view = self.inner.view.read();
        let closed = view.closed.get(&namespace)?;
        let applied = |actor| view.frontiers.get(&namespace).map_or(0, |it| it.get(actor));
        let is_closed = |actor| closed.iter().any(|last| last.is_or_follows(actor));
        let existing = |(actor, seq): (Actor, u64)| {
            (actor, if is_closed(actor) { seq.min(applied(actor)) } else { seq })
        };
        let existing = needed.iter().map(existing).filter(|(_, seq)| *seq > 0);
        let existing: VersionVector = existing.collect();
        (existing != *needed).then_some(existing)
    }

    /// Returns the closed incarnations. All earlier incarnations of their regions are closed, too.
    pub fn closed(&self, namespace: NamespaceId) -> BTreeSet<Actor> {
        self.inner.view.read().closed.get(&namespace).cloned().unwrap_or_default()
    }

    /// Returns the branches of the actors' histories that the applied events of a namespace belong
    /// to.
    pub fn branches(&self, namespace: NamespaceId) -> Branches {
        self.inner.view.read().branches.get(&namespace).cloned().unwrap_or_default()
    }

    /// Reads the frontier and the branches of a namespace at one moment, without copying them.
    pub fn with_history<T>(
        &self,
        namespace: NamespaceId,
        read: impl FnOnce(HistoryRef<'_>) -> T,
    ) -> T {
        let view = self.inner.view.read();
        let empty = History::default();
        read(HistoryRef {
            frontier: view.frontiers.get(&namespace).unwrap_or(&empty.frontier),
            branches: view.branches.get(&namespace).unwrap_or(&empty.branches),
        })
    }

    /// Returns the settings of the link to `peer`. Only the catalog's shard has them.
    pub fn link(&self, peer: RegionId) -> LinkSetting {
        self.inner.view.read().links.get(&peer).copied().unwrap_or_default()
    }

    /// Returns the members that this shard's log has recorded.
    pub fn members(&self) -> Members {
        self.inner.view.read().members.clone()
    }

    /// Reads the members without copying them.
    pub fn with_members<T>(&self, read: impl FnOnce(&Members) -> T) -> T {
        read(&self.inner.view.read().members)
    }

    /// Watches the members. Updated after the data is visible.
    pub fn watch_members(&self) -> watch::Receiver<Members> {
        self.inner.members.subscribe()
    }

    /// Returns the roster, which is never older than data that was read before. Blocks while entries are
    /// being applied.
    pub fn settled_roster(&self) -> Arc<Roster> {
        let _applying = self.inner.applying.lock();
        Arc::clone(&self.inner.view.read().roster)
    }

    /// Watches the nodes of this region. Only the shard of the catalog has them.
    pub fn watch_roster(&self) -> watch::Receiver<Arc<Roster>> {
        self.inner.roster.subscribe()
    }

    /// Returns a frontier, and the members at the same moment.
    pub fn frontier_and_members(&self, namespace: NamespaceId) -> (VersionVector, Members) {
        let view = self.inner.view.read();
        (view.frontiers.get(&namespace).cloned().unwrap_or_default(), view.members.clone())
    }

    /// Returns the state of a namespace's change log at one moment.
    pub fn extent(&self, namespace: NamespaceId) -> Extent {
        let view = self.inner.view.read();
        Extent {
            frontier: view.frontiers.get(&namespace).cloned().unwrap_or_default(),
            trimmed: view.trimmed.get(&namespace).cloned().unwrap_or_default(),
            members: view.members.clone(),
            is_exact: view.folding(namespace).is_none(),
        }
    }

    /// Whether a namespace is at this frontier. Cheaper than comparing a copy.
    pub fn is_at(&self, namespace: NamespaceId, frontier: &VersionVector) -> bool {
        let view = self.inner.view.read();
        view.frontiers.get(&namespace).map_or(frontier.is_empty(), |current| current == frontier)
    }

    /// Returns the position up to which the change log of a namespace is trimmed.
    pub fn trimmed(&self, namespace: NamespaceId) -> VersionVector {
        self.inner.view.read().trimmed.get(&namespace).cloned().unwrap_or_default()
    }

    /// Whether no repair is being merged into the records of a namespace. Readers see the merged
    /// state in both cases.
    pub fn is_exact(&self, namespace: NamespaceId) -> bool {
        self.inner.view.read().folding(namespace).is_none()
    }

    /// The source of a repair that has staged records of a namespace, and is not merging them.
    pub fn staged_source(&self, namespace: NamespaceId) -> Option<Actor> {
        let view = self.inner.view.read();
        let staging = view.staging.get(&namespace)?;
        staging.folding.is_none().then_some(staging.source)
    }

    /// Returns the namespaces into which a repair is being merged.
    pub fn folding(&self) -> Vec<NamespaceId> {
        let view = self.inner.view.read();
        let folding = view.staging.iter().filter(|(_, staging)| staging.folding.is_some());
        folding.map(|(&namespace, _)| namespace).collect()
    }
}

impl View {
    /// Forgets a namespace, except its policy.
    pub(crate) fn erase(&mut self, namespace: NamespaceId) {
        self.frontiers.remove(&namespace);
        self.trimmed.remove(&namespace);
        self.branches.remove(&namespace);
        self.closed.remove(&namespace);
        self.integrity.remove(&namespace);
        self.indexes.remove(&namespace);
        self.staging.remove(&namespace);
        self.tombstones.remove(&namespace);
        self.open_conflicts.remove(&namespace);
        self.ledgers.remove(&namespace);
        self.sizes.remove(namespace);
        self.trees.remove(&namespace);
    }

    /// The XOR of the roots of all trees.
    pub(crate) fn sum_of_roots(&self) -> u64 {
        self.trees.values().fold(0, |sum, tree| sum ^ tree.root())
    }

    pub(crate) fn has_whole_trees(&self) -> bool {
        self.roots.is_none_or(|it| it == self.sum_of_roots())
    }

    pub(crate) fn integrity_of(&self, namespace: NamespaceId) -> Integrity {
        let frontier = || self.frontiers.get(&namespace).cloned().unwrap_or_default();
        let stored = self.integrity.get(&namespace).map(|it| Integrity::clone(it));
        stored.unwrap_or_else(|| Integrity::initial(frontier()))
    }

    /// Returns the repair that is being merged into a namespace.
    pub(crate) fn folding(&self, namespace: NamespaceId) -> Option<&Folding> {
        self.staging.get(&namespace)?.folding.as_ref()
    }
}
