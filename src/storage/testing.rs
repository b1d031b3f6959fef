//! Shared by the tests of this crate: random histories with their expected results, and helpers to
//! inspect stores and simulate crashes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::ErrorKind,
    ops::ControlFlow,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use bytes::Bytes;
use proptest::prelude::*;
use tempfile::TempDir;
use tombolo_core::{
    Actor, Change, Command, Content, HybridTime, NamespaceId, Outcome, Record, RegionId, RequestId,
    Rule, ShardId, ShardState, VersionVector,
    annex::{AnnexEntry, AnnexKey},
    command::{
        Check, Close, Collect, Condition, EraseDeleted, EraseLogged, Expire, Ingest, LinkSetting,
        Operation, RecordPolicy, RemoveConflicts, RemoveReviewed, RequestResult, ReviewConflict,
        Settle, StartOver, TakeStep, Trim, Write,
    },
    encode_batch,
    erasure::Erased,
    execute,
    ledger::{Cause, LedgerEntry, LedgerHead, Mark, MarkChange, Review, ReviewOutcome},
    level,
    members::{Member, MemberState},
    merkle::{self, Tree},
    policy::{NamespacePolicy, Stage, Step},
    repair::RecordDiff,
    testing::{MemoryRepair, MemoryState},
};

use crate::{
    ApplyEntry, ApplyPayload, LedgerSize, Position, Purge, PurgeWait, ReceivedSnapshot, ScanRange,
    ShardStore, SnapshotExport, Store, StoreConfig,
    layout::{self, Kind, Meta},
    pairs::Batch,
    seal::StoredSeal,
    shard::decode_meta,
    sizes::data_bytes,
};

pub(crate) const LOCAL: Actor = Actor { region: RegionId(1), incarnation: 1 };
pub(crate) const REMOTE: Actor = Actor { region: RegionId(2), incarnation: 1 };
pub(crate) const LWW: NamespaceId = NamespaceId(1);
pub(crate) const SIBLINGS: NamespaceId = NamespaceId(17);
pub(crate) const SHARD: ShardId = ShardId(3);
const BRANCH: u32 = 5;

pub(crate) fn small_config() -> StoreConfig {
    StoreConfig {
        record_cache_bytes: 1 << 20,
        block_cache_bytes: 1 << 20,
        memtable_bytes: 2 << 20,
        reserve_bytes: 0,
        ..StoreConfig::default()
    }
}

pub(crate) fn open(dir: &Path) -> (Store, ShardStore) {
    open_with_cache(dir, 1 << 20)
}

pub(crate) fn open_with_cache(dir: &Path, record_cache_bytes: usize) -> (Store, ShardStore) {
    let small = StoreConfig { record_cache_bytes, ..small_config() };
    let store = Store::open(dir, small).unwrap();
    let shard = store.shard(SHARD).unwrap();
    (store, shard)
}

pub(crate) fn fresh() -> (TempDir, Store, ShardStore) {
    let dir = tempfile::tempdir().unwrap();
    let (store, shard) = open(dir.path());
    (dir, store, shard)
}

/// A configuration with few cases, because each opens stores.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}

/// Returns a copy of the directory as a crash would leave it, without the data in memory. Files
/// change in the background, so the copy is repeated if it is not consistent.
pub(crate) fn crashed(store: &Store) -> TempDir {
    loop {
        let before = listing(store.dir());
        let copy = tempfile::tempdir().unwrap();
        let copied = copy_dir(store.dir(), copy.path());
        if copied && before == listing(store.dir()) {
            return copy;
        }
    }
}

/// Returns the sizes of all files, except for RocksDB's text log.
pub(crate) fn listing(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(listing(&path));
        } else if !path.ends_with("LOG") {
            files.insert(path.clone(), fs::metadata(&path).map_or(0, |file| file.len()));
        }
    }
    files
}

/// Copies a directory. Returns false if a file was deleted in the meantime.
fn copy_dir(from: &Path, to: &Path) -> bool {
    fs::create_dir_all(to).unwrap();
    let mut complete = true;
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            complete &= copy_dir(&path, &target);
        } else if !path.ends_with("LOCK") {
            match fs::copy(&path, &target) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::NotFound => complete = false,
                Err(error) => panic!("{error}"),
            }
        }
    }
    complete
}

pub(crate) fn rule(namespace: NamespaceId) -> Rule {
    if namespace == LWW { Rule::Lww } else { Rule::Siblings }
}

pub(crate) fn time(wall: u64) -> HybridTime {
    HybridTime::new(wall, 0).unwrap()
}

pub(crate) fn put(key: &str, value: impl Into<Bytes>) -> Operation {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Operation { key, content: Content::value(value), context: None }
}

pub(crate) fn delete(key: &str) -> Operation {
    Operation { content: Content::Tombstone, ..put(key, "") }
}

pub(crate) fn write(wall: u64, operations: Vec<Operation>) -> Write {
    Write {
        namespace: LWW,
        rule: Rule::Lww,
        actor: LOCAL,
        time: time(wall),
        request: None,
        checks: Vec::new(),
        operations,
        mutations: Vec::new(),
        extent: Default::default(),
        stamp: None,
        erased_until: None,
    }
}

pub(crate) fn position(index: u64) -> Position {
    Position { term: 1, node: 1, index }
}

pub(crate) fn entry(index: u64, commands: &[Command]) -> ApplyEntry {
    entry_at(level::NEWEST, index, commands)
}

pub(crate) fn entry_at(level: u32, index: u64, commands: &[Command]) -> ApplyEntry {
    let encoded: Vec<Bytes> = commands.iter().map(Command::to_bytes).collect();
    let payload = ApplyPayload::Commands(encode_batch(level, BRANCH, &encoded));
    ApplyEntry { position: position(index), payload }
}

/// Applies commands as the next log entry.
pub(crate) fn run(shard: &ShardStore, commands: &[Command]) -> Vec<Outcome> {
    let index = shard.applied().map_or(0, |applied| applied.index) + 1;
    shard.apply(&[entry(index, commands)]).unwrap().remove(0)
}

pub(crate) fn run_write(shard: &ShardStore, write: Write) -> Outcome {
    run(shard, &[Command::Write(write)]).remove(0)
}

pub(crate) fn run_write_at(shard: &ShardStore, level: u32, write: Write) {
    let index = shard.applied().map_or(0, |applied| applied.index) + 1;
    shard.apply(&[entry_at(level, index, &[Command::Write(write)])]).unwrap();
}

/// Empties the change log of [`LWW`], in which a large run is a blob.
pub(crate) fn trim_all(shard: &ShardStore) {
    run(shard, &[Command::Trim(Trim { namespace: LWW, upto: shard.frontier(LWW) })]);
}

/// Sends a snapshot of a shard to a store.
pub(crate) fn copy_of(source: &ShardStore, target: &Store) -> ReceivedSnapshot {
    receive(source.export().unwrap(), source.id(), target)
}

pub(crate) fn receive(
    mut export: SnapshotExport,
    shard: ShardId,
    target: &Store,
) -> ReceivedSnapshot {
    let mut copy = target.begin_install(shard, "copy").unwrap();
    while let Some(chunk) = export.chunk(copy.next_chunk()).unwrap() {
        copy.write(chunk.number, &chunk.data, chunk.crc).unwrap();
    }
    copy.finish(export.totals().unwrap()).unwrap()
}

/// The names of the table files below level 0 that have only keys in this range.
pub(crate) fn lower_files_in(store: &Store, keys: &std::ops::Range<Vec<u8>>) -> BTreeSet<String> {
    let has = |key: &Option<Vec<u8>>| key.as_ref().is_some_and(|it| keys.contains(it));
    let files = store.engine.db.live_files().unwrap().into_iter().filter(|it| 0 < it.level);
    files.filter(|it| has(&it.start_key) && has(&it.end_key)).map(|it| it.name).collect()
}

/// Takes steps until the purge waits or is done.
pub(crate) fn advance_purge(purge: &mut Purge) -> Option<PurgeWait> {
    for _ in 0..100 {
        let wait = purge.step().unwrap();
        if wait.is_some() || purge.is_done() {
            return wait;
        }
    }
    panic!("the purge does not end");
}

/// RocksDB deletes files in the background.
pub(crate) fn finish_purge(purge: &mut Purge) {
    for _ in 0..6000 {
        if advance_purge(purge).is_none() {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
    panic!("the purge still waits");
}

/// Replaces or deletes a pair, as damage would.
pub(crate) fn overwrite(shard: &ShardStore, key: &[u8], value: Option<&[u8]>) {
    let mut batch = Batch::default();
    match value {
        Some(value) => batch.put(key, Bytes::copy_from_slice(value)),
        None => batch.delete(key),
    }
    shard.inner.pairs.write(batch).unwrap();
}

pub(crate) fn count_pairs(shard: &ShardStore, kind: Kind) -> usize {
    let (range, mut count) = (layout::Keys::new(shard.id()).kind_range(kind), 0);
    let visit = |_: &[u8], _: &[u8]| {
        count += 1;
        Ok(())
    };
    shard.inner.each_pair(range, usize::MAX, visit).unwrap();
    count
}

/// The state of an empty shard.
pub(crate) fn empty() -> MemoryState {
    MemoryState { branch: BRANCH, level: level::NEWEST, ..MemoryState::default() }
}

/// Returns the complete state of a shard, read from its pairs instead of its view, and
/// checks all indexes against it.
pub(crate) fn dump(shard: &ShardStore) -> MemoryState {
    let inner = &*shard.inner;
    let mut state = empty();
    let (mut expiry_index, mut open_conflicts, mut staged_leaf_keys) =
        <(BTreeSet<_>, BTreeSet<_>, BTreeSet<_>)>::default();
    let (mut heads, mut entries) = (BTreeMap::new(), BTreeSet::new());
    let all = layout::shard_start(inner.id)..layout::shard_end(inner.id);
    let mut pairs = inner.pairs.iterate(all, false);
    pairs.seek_to_first();
    while let Some((key, value)) = pairs.item() {
        let value = Bytes::copy_from_slice(value);
        let rest = &key[layout::PREFIX_BYTES..];
        let namespace = || NamespaceId(u32::from_be_bytes(rest[..4].try_into().unwrap()));
        match key[2] {
            kind if kind == Kind::Meta as u8 => {
                let vector = || VersionVector::from_bytes(value.slice(1..)).unwrap();
                match Meta::from_rest(rest) {
                    Some(Meta::Frontier(namespace)) => {
                        state.frontiers.insert(namespace, vector());
                    }
                    Some(Meta::Trimmed(namespace)) => {
                        state.trimmed.insert(namespace, vector());
                    }
                    Some(Meta::Integrity(namespace)) => {
                        let integrity = decode_meta(inner.id, "integrity", value).unwrap();
                        state.integrity.insert(namespace, std::sync::Arc::new(integrity));
                    }
                    Some(Meta::Indexes(namespace)) => {
                        let indexes = decode_meta(inner.id, "indexes", value).unwrap();
                        state.indexes.insert(namespace, std::sync::Arc::new(indexes));
                    }
                    Some(Meta::Closed(namespace)) => {
                        state
                            .closed
                            .insert(namespace, decode_meta(inner.id, "closed", value).unwrap());
                    }
                    Some(Meta::Branches(namespace)) => {
                        let branches = decode_meta(inner.id, "branches", value).unwrap();
                        state.branches.insert(namespace, branches);
                    }
                    Some(Meta::Staging(namespace)) => {
                        state
                            .staging
                            .insert(namespace, decode_meta(inner.id, "staging", value).unwrap());
                    }
                    Some(Meta::Policy(namespace)) => {
                        let recorded = decode_meta(inner.id, "policy", value).unwrap();
                        state.policies.insert(namespace, std::sync::Arc::new(recorded));
                    }
                    Some(Meta::Commits) => {
                        state.commit_marks = decode_meta(inner.id, "marks", value).unwrap();
                    }
                    Some(Meta::Links) => {
                        state.links = decode_meta(inner.id, "links", value).unwrap();
                    }
                    Some(Meta::Roster) => {
                        state.roster = decode_meta(inner.id, "roster", value).unwrap();
                    }
                    Some(Meta::Members) => {
                        state.members = decode_meta(inner.id, "members", value).unwrap()
                    }
                    Some(Meta::Seal) => {
                        state.sealed = Some(
                            decode_meta::<StoredSeal>(inner.id, "seal", value).unwrap().sealed,
                        );
                    }
                    Some(Meta::Position) => {
                        state.position = Some(decode_meta(inner.id, "position", value).unwrap());
                    }
                    Some(Meta::Applied | Meta::Membership | Meta::Packed | Meta::Ancestors)
                    | None => {}
                }
            }
            kind if kind == Kind::Record as u8 || kind == Kind::Tombstone as u8 => {
                let user_key = Bytes::copy_from_slice(layout::user_key(key).unwrap());
                let record = Record::from_bytes(value).unwrap();
                assert_eq!(
                    record.is_dead(),
                    kind == Kind::Tombstone as u8,
                    "the record has the wrong kind"
                );
                let before = state.records.insert((namespace(), user_key), record);
                assert_eq!(before, None, "a key has two records");
            }
            kind if kind == Kind::Change as u8 => {
                let (namespace, actor) = layout::change_actor(key).unwrap();
                let trimmed = state.trimmed.get(&namespace).map_or(0, |it| it.get(actor));
                assert!(trimmed < layout::change_seq(key).unwrap(), "a trimmed pair is left");
                for logged in inner.changes_in(key, &value).unwrap() {
                    let erased = logged.erased();
                    let encoded = logged.encoded.slice(usize::from(erased.is_some())..);
                    let change = Change::from_bytes(encoded).unwrap();
                    assert_eq!(change.first_seq, logged.first_seq);
                    if trimmed < change.first_seq {
                        let place = (namespace, actor, change.first_seq);
                        state.erased_changes.extend(erased.map(|erased| (place, erased)));
                        let before =
                            state.changes.insert((namespace, actor, change.first_seq), change);
                        assert_eq!(before, None, "a change is stored twice");
                    }
                }
            }
            kind if kind == Kind::Ledger as u8 => {
                let entry = LedgerEntry::from_bytes(value).unwrap();
                state.ledger.insert((namespace(), entry.id(namespace())), entry);
            }
            kind if kind == Kind::Dedup as u8 || kind == Kind::DedupBlock as u8 => {
                for (request, result) in inner.results_in(key, &value).unwrap() {
                    let result = RequestResult::from_bytes(result).unwrap();
                    assert_eq!(state.requests.insert(request, result), None, "two results");
                }
            }
            kind if kind == Kind::Expiry as u8 => {
                let (value, key) = layout::parse_expiry(key).unwrap();
                let key = Bytes::copy_from_slice(key);
                expiry_index.insert((namespace(), key, value.dot, value.expires_at));
            }
            kind if kind == Kind::Review as u8 => {
                let (_, sibling) = inner.decode_review(&value).unwrap();
                let user_key = Bytes::copy_from_slice(layout::review_key(key).unwrap());
                state.review.insert((namespace(), user_key, sibling.dot), sibling);
            }
            kind if kind == Kind::LedgerByTime as u8 => {
                let (namespace, position) = layout::parse_ledger_by_time(key).unwrap();
                let mark = LedgerHead::from_bytes(value.clone()).unwrap().mark();
                state
                    .marks
                    .extend((mark != Mark::default()).then_some(((namespace, position.id), mark)));
                let before = heads.insert((namespace, position.id), (position, value));
                assert_eq!(before, None, "an entry has two heads");
            }
            kind if kind == Kind::OpenConflict as u8 => {
                let (since, key) = layout::parse_open_conflict(key).unwrap();
                open_conflicts.insert((namespace(), Bytes::copy_from_slice(key), since));
            }
            kind if kind == Kind::Staged as u8 => {
                let diff = RecordDiff::from_bytes(value).unwrap();
                state.staged.insert((namespace(), diff.key.clone()), diff);
            }
            kind if kind == Kind::StagedLeaf as u8 => {
                let key = Bytes::copy_from_slice(layout::hashed_key(key).unwrap());
                staged_leaf_keys.insert((namespace(), key));
            }
            kind if kind == Kind::Annex as u8 => {
                let entry = AnnexEntry::from_bytes(value).unwrap();
                let key = match &entry {
                    AnnexEntry::Secret(_) => AnnexKey::Secret,
                    AnnexEntry::LedgerPruned(_) => AnnexKey::LedgerPruned,
                    AnnexEntry::LateIndex(_) => AnnexKey::LateIndex,
                    AnnexEntry::LateWrite(write) => AnnexKey::LateWrite(write.sibling.dot),
                    AnnexEntry::FencingCounter(_) => AnnexKey::FencingCounter,
                    AnnexEntry::CommitsForgotten(_) => AnnexKey::CommitsForgotten,
                    AnnexEntry::RestoredRule(_) => AnnexKey::RestoredRule,
                    AnnexEntry::Intact(_) => AnnexKey::Intact,
                    AnnexEntry::TrimmedTimes(_) => AnnexKey::TrimmedTimes,
                    AnnexEntry::Erasures(_) => AnnexKey::Erasures,
                    AnnexEntry::Readers(_) => AnnexKey::Readers,
                };
                state.annex.insert((namespace(), key), entry);
            }
            kind if kind == Kind::Part as u8 => {
                let (attempt, prepared) = inner.decode_pair("part", key, &value).unwrap();
                state.parts.insert(attempt, prepared);
            }
            kind if kind == Kind::Verdict as u8 => {
                state.verdicts.extend([inner.decode_pair("verdict", key, &value).unwrap()]);
            }
            kind if kind == Kind::Index as u8 => {
                let id = u64::from_be_bytes(rest[4..12].try_into().unwrap());
                entries.insert((namespace(), id, Bytes::copy_from_slice(&rest[12..])));
            }
            kind if kind == Kind::Outline as u8 => {
                let key = Bytes::copy_from_slice(layout::user_key(key).unwrap());
                let record = &state.records[&(namespace(), key.clone())];
                let digest = merkle::digest(&key, record);
                assert_eq!(value, crate::read::outlines::encode_outline(digest, record));
            }
            kind if kind == Kind::Tree as u8 || kind == Kind::Hash as u8 => {}
            kind => panic!("unknown kind {kind}"),
        }
        pairs.advance();
    }
    pairs.check().unwrap();
    assert_eq!(entries, state.index_entries(), "the secondary indexes do not match the records");
    let staged: BTreeSet<_> = state.staged.keys().cloned().collect();
    assert_eq!(staged_leaf_keys, staged, "the index of staged keys does not match the diffs");
    let mut expiring = BTreeSet::new();
    for ((namespace, key), record) in &state.records {
        for sibling in record.siblings() {
            if let Content::Value { expire: Some(at), .. } = sibling.content {
                expiring.insert((*namespace, key.clone(), sibling.dot, at));
            }
        }
    }
    assert_eq!(expiry_index, expiring, "the expiry index does not match the records");
    let is_open = |record: &Record| {
        let live = Vec::from_iter(record.live_at(HybridTime::ZERO));
        live.iter().any(|(sibling, _)| sibling.content != live[0].0.content)
    };
    let several = state.records.iter().filter(|(_, record)| is_open(record));
    let several: BTreeSet<_> = several
        .map(|((namespace, key), record)| (*namespace, key.clone(), record.latest_time()))
        .collect();
    assert_eq!(open_conflicts, several, "the index of open conflicts does not match the records");
    let (mut sizes, mut expected) = (BTreeMap::<_, LedgerSize>::new(), BTreeMap::new());
    for (&(namespace, id), entry) in &state.ledger {
        let bytes = entry.to_bytes().len() as u64;
        let size = sizes.entry(namespace).or_default();
        (size.entries, size.bytes) = (size.entries + 1, size.bytes + bytes);
        size.late_bytes += if entry.cause == Cause::Epoch { bytes } else { 0 };
        let mark = state.marks.get(&(namespace, id)).copied().unwrap_or_default();
        size.marks_digest ^= mark.digest(id);
        let Mark { reopenings, review } = mark;
        let head = LedgerHead { review, reopenings, ..LedgerHead::new(entry, bytes) }.to_bytes();
        expected.insert((namespace, id), (entry.position(namespace), head));
    }
    assert_eq!(heads, expected, "the heads of the ledger do not match its entries");
    assert_eq!(shard.ledger_sizes(), sizes);
    let mut dead = BTreeMap::new();
    for ((namespace, _), _) in state.records.iter().filter(|(_, record)| record.is_dead()) {
        *dead.entry(*namespace).or_default() += 1;
    }
    assert_eq!(shard.tombstone_counts(), dead);
    for namespace in [LWW, SIBLINGS] {
        let mut tree = Tree::default();
        for ((_, key), record) in state.records.iter().filter(|((it, _), _)| *it == namespace) {
            tree.toggle(merkle::leaf_of(key), merkle::digest(key, record));
        }
        if shard.needs_measuring(namespace, rule(namespace)) {
            shard.measure(namespace, rule(namespace), || ControlFlow::Continue(())).unwrap();
        }
        let live =
            state.records.iter().filter(|((it, _), held)| *it == namespace && !held.is_dead());
        let bytes: Vec<_> = live.map(|((_, key), record)| data_bytes(key, record)).collect();
        let size = shard.size(namespace, rule(namespace)).unwrap();
        assert_eq!((size.keys, size.bytes), (bytes.len() as u64, bytes.iter().sum()));
        assert_eq!(shard.scrub(namespace).unwrap().not_indexed, Vec::<u16>::new());
        let kept = inner.view.read().trees.get(&namespace).cloned().unwrap_or_default();
        assert_eq!(kept, tree, "the tree does not match the records");
        let on_disk = inner.load_trees().unwrap().remove(&namespace).unwrap_or_default();
        assert_eq!(on_disk.0, tree, "the tree on disk does not match the records");
    }
    assert!(inner.view.read().has_whole_trees(), "the sum of the roots does not match the trees");
    state
}

/// One event of a random history.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A write of this region: keys with new values, or deletions.
    Write {
        sibling: bool,
        keys: Vec<(u8, Option<u8>)>,
        request: Option<(u8, u8)>,
        check: Option<u8>,
        blind: bool,
    },
    /// A write of the other region. This region receives it with the next pull.
    RemoteWrite { sibling: bool, keys: Vec<(u8, Option<u8>)>, pull_first: bool },
    /// This region pulls from the other.
    Pull { sibling: bool },
    /// Trims this fraction (in quarters) of each actor's change log.
    Trim { sibling: bool, quarters: u8 },
    /// Collects the tombstones below this fraction (in quarters) of each actor's events.
    Collect { sibling: bool, quarters: u8 },
    /// Removes the results of requests.
    RemoveRequestResults(Vec<(u8, u8)>),
    /// Removes an entry of the ledger, or attempts to with a wrong time.
    RemoveConflict { index: prop::sample::Index, is_wrong_time: bool },
    /// Marks an entry of the ledger, or removes its mark.
    ReviewConflict { index: prop::sample::Index, outcome: Option<ReviewOutcome> },
    /// Settles open conflicts as of their latest sibling, or with a wrong time.
    Settle { is_late: bool },
    /// Removes expired values of this region.
    Expire { sibling: bool },
    /// Pauses or resumes a link.
    SetLink { paused: bool },
    /// This region starts over. The other region has its writes or not.
    StartOver { known: bool },
    /// This region accepts writes again.
    Activate,
    /// Closes the incarnation of the other region.
    Close { sibling: bool },
    /// Erases the last write of a change in the log.
    EraseLogged { index: prop::sample::Index, erased: Erased },
    /// Dismisses a value that was kept for review.
    RemoveReviewed,
    /// One command of a repair from the other region, after all previous ones.
    Repair { sibling: bool, index: prop::sample::Index },
    /// Records a version of a policy that lists this region or not.
    Policy { sibling: bool, holds: bool },
    /// Takes the step that ends the present stage. The other region has this one's writes or not.
    Step { sibling: bool, known: bool },
    /// Erases a deleted namespace.
    EraseDeleted,
}

/// Log entries with their expected results.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) entries: Vec<ApplyEntry>,
    pub(crate) outcomes: Vec<Vec<Outcome>>,
    /// The state after each number of entries, from 0.
    pub(crate) states: Vec<MemoryState>,
}

pub(crate) fn events() -> impl Strategy<Value = Vec<Vec<Event>>> {
    let keys = || prop::collection::vec((0u8..6, prop::option::weighted(0.8, any::<u8>())), 1..4);
    let request = (0u8..3, 0u8..6);
    let outcomes = prop_oneof![Just(ReviewOutcome::Kept), Just(ReviewOutcome::Restored)];
    let event = prop_oneof![
        6 => (any::<bool>(), keys(), prop::option::of(request.clone()),
              prop::option::weighted(0.2, 0u8..6), any::<bool>())
            .prop_map(|(sibling, keys, request, check, blind)| {
                Event::Write { sibling, keys, request, check, blind }
            }),
        3 => (any::<bool>(), keys(), any::<bool>())
            .prop_map(|(sibling, keys, pull_first)| {
                Event::RemoteWrite { sibling, keys, pull_first }
            }),
        2 => any::<bool>().prop_map(|sibling| Event::Pull { sibling }),
        1 => (any::<bool>(), 0u8..5)
            .prop_map(|(sibling, quarters)| Event::Trim { sibling, quarters }),
        1 => (any::<bool>(), 0u8..5)
            .prop_map(|(sibling, quarters)| Event::Collect { sibling, quarters }),
        1 => prop::collection::vec(request, 1..4).prop_map(Event::RemoveRequestResults),
        1 => (any::<prop::sample::Index>(), prop::bool::weighted(0.2))
            .prop_map(|(index, is_wrong_time)| Event::RemoveConflict { index, is_wrong_time }),
        2 => (any::<prop::sample::Index>(), prop::option::weighted(0.8, outcomes))
            .prop_map(|(index, outcome)| Event::ReviewConflict { index, outcome }),
        1 => prop::bool::weighted(0.2).prop_map(|is_late| Event::Settle { is_late }),
        1 => any::<bool>().prop_map(|sibling| Event::Expire { sibling }),
        1 => any::<bool>().prop_map(|paused| Event::SetLink { paused }),
        1 => prop::bool::weighted(0.5).prop_map(|known| Event::StartOver { known }),
        3 => Just(Event::Activate),
        1 => any::<bool>().prop_map(|sibling| Event::Close { sibling }),
        1 => Just(Event::RemoveReviewed),
        2 => (any::<prop::sample::Index>(), prop_oneof![Just(Erased::Values), Just(Erased::Keys)])
            .prop_map(|(index, erased)| Event::EraseLogged { index, erased }),
        2 => (any::<bool>(), any::<prop::sample::Index>())
            .prop_map(|(sibling, index)| Event::Repair { sibling, index }),
        2 => (any::<bool>(), prop::bool::weighted(0.6))
            .prop_map(|(sibling, holds)| Event::Policy { sibling, holds }),
        4 => any::<(bool, bool)>().prop_map(|(sibling, known)| Event::Step { sibling, known }),
        1 => prop::bool::weighted(0.3)
            .prop_map(|erases| if erases { Event::EraseDeleted } else { Event::Activate }),
    ];
    prop::collection::vec(prop::collection::vec(event, 0..4), 1..24)
}

/// Executes events in memory.
pub(crate) fn history(events: &[Vec<Event>]) -> History {
    history_at(events, |_| level::NEWEST)
}

/// Like [`history`], with the release level of each entry by its index.
pub(crate) fn history_at(events: &[Vec<Event>], level_of: impl Fn(u64) -> u32) -> History {
    let mut world = World::default();
    let mut history = History { states: vec![world.local.clone()], ..History::default() };
    for (index, group) in (1u64..).zip(events) {
        world.local.level = level_of(index);
        let commands: Vec<Command> = group.iter().filter_map(|event| world.step(event)).collect();
        let mut outcomes = Vec::new();
        let entry = if commands.is_empty() {
            let payload = if index % 2 == 0 {
                ApplyPayload::Blank
            } else {
                ApplyPayload::Membership(Bytes::from(format!("members of {index}")))
            };
            ApplyEntry { position: position(index), payload }
        } else {
            outcomes = world.outcomes.split_off(world.outcomes.len() - commands.len());
            entry_at(level_of(index), index, &commands)
        };
        history.entries.push(entry);
        history.outcomes.push(outcomes);
        history.states.push(MemoryState { level: level::NEWEST, ..world.local.clone() });
    }
    history
}

struct World {
    local: MemoryState,
    remote: MemoryState,
    wall: u64,
    outcomes: Vec<Outcome>,
}

impl Default for World {
    fn default() -> Self {
        let local = empty();
        Self { local, remote: MemoryState::default(), wall: 0, outcomes: Vec::new() }
    }
}

impl World {
    /// Returns the command for this region that an event causes, after executing it in memory.
    fn step(&mut self, event: &Event) -> Option<Command> {
        self.wall += 1;
        let namespace = |sibling: bool| if sibling { SIBLINGS } else { LWW };
        let command = match event {
            Event::Write { sibling, keys, request, check, blind } => {
                let namespace = namespace(*sibling);
                let mut write = self.write(namespace, self.actor(), keys);
                let request_id = |&(client, number): &(u8, u8)| request_id(client, number);
                write.request = request.as_ref().map(request_id);
                write.checks = check.iter().map(|&at| absent(at)).collect();
                if !blind {
                    write.operations[0].context = Some(self.local.frontier(namespace));
                }
                Command::Write(write)
            }
            Event::RemoteWrite { sibling, keys, pull_first } => {
                let namespace = namespace(*sibling);
                if *pull_first {
                    let changes =
                        self.local.changes_above(namespace, &self.remote.frontier(namespace));
                    let pull = ingest(namespace, REMOTE, changes);
                    let Ok(_) = execute(&mut self.remote, &pull);
                }
                let mut write = self.write(namespace, REMOTE, keys);
                // Sometimes a request that this region has executed, too, or a different one with
                // the same id.
                let number = u8::try_from(keys.len()).unwrap_or(0);
                write.request = pull_first.then(|| request_id(keys[0].0 % 3, number));
                let Ok(_) = execute(&mut self.remote, &Command::Write(write));
                return None;
            }
            Event::Pull { sibling } => {
                let namespace = namespace(*sibling);
                let frontier = self.local.frontier(namespace);
                let changes = self.remote.changes_above(namespace, &frontier);
                ingest(namespace, self.actor(), changes)
            }
            Event::Trim { sibling, quarters } => {
                let namespace = namespace(*sibling);
                let part = |(actor, seq): (Actor, u64)| (actor, seq * u64::from(*quarters) / 4);
                let upto = self.local.frontier(namespace).iter().map(part).collect();
                Command::Trim(Trim { namespace, upto })
            }
            Event::Collect { sibling, quarters } => {
                let namespace = namespace(*sibling);
                let part = |(actor, seq): (Actor, u64)| (actor, seq * u64::from(*quarters) / 4);
                let stable = self.local.frontier(namespace).iter().map(part).collect();
                let keys = (0u8..6).map(|key| Bytes::from(format!("key-{key}"))).collect();
                let members = self.local.members.clone();
                Command::Collect(Collect { namespace, stable, members, keys })
            }
            Event::Expire { sibling } => {
                let namespace = namespace(*sibling);
                let mut values = Vec::new();
                for (key, record) in self.local.records_in(namespace) {
                    values.extend(record.siblings().iter().map(|value| (key.clone(), value.dot)));
                }
                let (rule, time) = (rule(namespace), time(self.wall));
                Command::Expire(Expire { namespace, rule, actor: self.actor(), time, values })
            }
            Event::SetLink { paused } => {
                let setting = LinkSetting { paused: *paused, bytes_per_second: self.wall };
                Command::SetLink(REMOTE.region, setting)
            }
            Event::Repair { sibling, index } => {
                let namespace = namespace(*sibling);
                let (rule, local, source) = (rule(namespace), self.actor(), REMOTE);
                let repair = MemoryRepair { namespace, rule, local, source };
                let mut commands = repair.commands(&self.local, &self.remote, 2);
                commands.swap_remove(index.index(commands.len()))
            }
            Event::StartOver { known } => {
                let local = Actor { incarnation: self.actor().incarnation + 1, ..LOCAL };
                let known = if *known { self.remote.frontiers.clone() } else { BTreeMap::new() };
                let members = self.remote.members.clone();
                Command::StartOver(StartOver { local, known, members })
            }
            Event::Policy { sibling, holds } => {
                let namespace = namespace(*sibling);
                let recorded = self.local.policy(namespace);
                let since = recorded.map_or(Some(0), |it| it.version().held_since(LOCAL.region));
                let since = holds.then(|| since.unwrap_or(self.wall));
                record_policy(namespace, self.actor(), self.wall, since)
            }
            Event::Step { sibling, known } => {
                let namespace = namespace(*sibling);
                let recorded = self.local.policy(namespace)?;
                let step = match recorded.stage {
                    Stage::Absent | Stage::Holding => return None,
                    Stage::Seeding => Step::Hold,
                    Stage::Leaving => Step::Erase,
                    Stage::Suspended => Step::Disown,
                    Stage::Returning if *known => Step::Reset(self.remote.frontier(namespace)),
                    Stage::Returning => Step::Reset(VersionVector::new()),
                };
                let (local, stamp) = (recorded.local, recorded.stamp());
                Command::TakeStep(TakeStep { namespace, local, stamp, step })
            }
            Event::EraseDeleted => erase_deleted(LWW, self.actor()),
            Event::Activate => {
                let incarnation = self.actor().incarnation;
                let member = Member { incarnation, state: MemberState::Active };
                Command::RecordMembers([(LOCAL.region, member)].into_iter().collect())
            }
            Event::Settle { is_late } => {
                let since = |record: &Record| {
                    let latest = record.latest_time();
                    if *is_late { latest.next() } else { latest }
                };
                let keys =
                    self.local.records_in(SIBLINGS).map(|(key, it)| (key.clone(), since(it)));
                let (namespace, time, actor) = (SIBLINGS, time(self.wall), self.actor());
                let (rule, keys) = (rule(namespace), keys.collect());
                Command::Settle(Settle { namespace, rule, actor, time, keys })
            }
            Event::RemoveConflict { index, is_wrong_time } => {
                let entries: Vec<_> = self.local.ledger.iter().collect();
                if entries.is_empty() {
                    return None;
                }
                let (&(namespace, _), entry) = entries[index.index(entries.len())];
                let mut position = entry.position(namespace);
                if *is_wrong_time {
                    position.recorded_at = position.recorded_at.next();
                }
                Command::RemoveConflicts(RemoveConflicts { namespace, entries: vec![position] })
            }
            Event::ReviewConflict { index, outcome } => {
                let entries = &self.local.ledger;
                let (&(namespace, _), entry) =
                    entries.iter().nth(index.index(entries.len().max(1)))?;
                let review = outcome.map(|outcome| Review { outcome, time: time(self.wall) });
                let review = review.map_or(MarkChange::Reopen, MarkChange::Review);
                let entry = entry.position(namespace);
                Command::ReviewConflict(ReviewConflict { namespace, entry, review })
            }
            Event::Close { sibling } => {
                let (namespace, members) = (namespace(*sibling), self.local.members.clone());
                Command::Close(Close { namespace, members, ended: vec![REMOTE] })
            }
            Event::EraseLogged { index, erased } => {
                let log = &self.local.changes;
                let (&(namespace, ..), change) = log.iter().nth(index.index(log.len().max(1)))?;
                let changes = vec![(change.first(), vec![change.last().seq])];
                Command::EraseLogged(EraseLogged { namespace, erased: *erased, changes })
            }
            Event::RemoveReviewed => {
                let (namespace, key, dot) = self.local.review.keys().next()?.clone();
                let writes = vec![(key, dot)];
                Command::RemoveReviewed(RemoveReviewed { namespace, writes })
            }
            Event::RemoveRequestResults(requests) => Command::RemoveRequestResults(
                requests.iter().map(|&(client, number)| request_id(client, number)).collect(),
            ),
        };
        let Ok(outcome) = execute(&mut self.local, &command);
        self.outcomes.push(outcome);
        Some(command)
    }

    /// The actor with which this region currently writes.
    fn actor(&self) -> Actor {
        self.local.members.actor(LOCAL.region)
    }

    fn write(&self, namespace: NamespaceId, actor: Actor, keys: &[(u8, Option<u8>)]) -> Write {
        let operation = |&(key, value): &(u8, Option<u8>)| match value {
            // Some values expire.
            Some(value) if value % 4 == 0 => Operation {
                content: Content::Value {
                    data: vec![value; 3].into(),
                    expire: Some(time(self.wall + u64::from(value % 16))),
                },
                ..put(&format!("key-{key}"), "")
            },
            // Some fill a chunk, and some are blobs.
            Some(value) if value % 8 == 1 => {
                put(&format!("key-{key}"), vec![value; 24 * usize::from(value)])
            }
            Some(value) => put(&format!("key-{key}"), vec![value; 1 + usize::from(value)]),
            None => delete(&format!("key-{key}")),
        };
        let operations = keys.iter().map(operation).collect();
        Write { namespace, rule: rule(namespace), actor, ..write(self.wall, operations) }
    }
}

pub(crate) fn ingest(namespace: NamespaceId, local: Actor, changes: Vec<Change>) -> Command {
    let source = if local == REMOTE { LOCAL } else { REMOTE };
    let (rule, time) = (rule(namespace), time_of(&changes));
    Command::Ingest(Ingest { namespace, rule, local, source, time, changes })
}

/// Records a version under which this region is a holder `since` a version, or else a leaver.
pub(crate) fn record_policy(
    namespace: NamespaceId,
    local: Actor,
    number: u64,
    since: Option<u64>,
) -> Command {
    let mut policy = NamespacePolicy::nowhere(namespace);
    let version = &mut policy.version;
    version.number = number;
    match since {
        Some(since) => {
            version.settings.regions = None;
            version.added.insert(local.region, since);
        }
        None => {
            version.settings.regions = Some([REMOTE.region].into());
            version.leavers.insert(local.region, number);
        }
    }
    Command::RecordPolicy(Box::new(RecordPolicy { local, policy, is_complete: true }))
}

pub(crate) fn erase_deleted(namespace: NamespaceId, local: Actor) -> Command {
    Command::EraseDeleted(EraseDeleted { namespace, local })
}

/// A possible arrival time of changes: not before they were written.
fn time_of(changes: &[Change]) -> HybridTime {
    changes.iter().map(Change::time).max().unwrap_or(HybridTime::ZERO)
}

/// The numbers are spread over several blocks.
pub(crate) fn request_id(client: u8, number: u8) -> RequestId {
    RequestId { client: u64::from(client), number: 30 * u64::from(number) }
}

fn absent(key: u8) -> Check {
    Check { key: Bytes::from(format!("key-{key}")), condition: Condition::Absent }
}

/// Checks the view of a shard, and every kind of reader, against `state`.
pub(crate) fn assert_caches_match(shard: &ShardStore, state: &MemoryState) {
    let frontiers: BTreeMap<_, _> = state.frontiers.clone();
    assert_eq!(shard.frontiers(), frontiers);
    assert_eq!(shard.policies(), state.policies);
    for namespace in [LWW, SIBLINGS] {
        let seen = state.visible_records(namespace);
        for (key, record) in &seen {
            assert_eq!(shard.record(namespace, key).unwrap().as_ref(), Some(record));
        }
        let keys: Vec<Bytes> = (0..6).map(|key| format!("key-{key}").into()).collect();
        let one_by_one: Vec<_> =
            keys.iter().map(|it| shard.record(namespace, it).unwrap()).collect();
        assert_eq!(
            Vec::from_iter(shard.records(namespace, &keys, false).unwrap().map(Result::unwrap)),
            one_by_one
        );
        let stored: Vec<_> =
            state.records_in(namespace).map(|(key, it)| (key.clone(), it.clone())).collect();
        assert_eq!(
            shard.page(namespace, b"", None, stored.len() + 1, usize::MAX).unwrap().records,
            stored
        );
        let (mut with_value, dead): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|(_, record)| !record.is_dead());
        assert_eq!(shard.tombstones(namespace, b"", dead.len() + 1).unwrap(), dead);
        with_value.reverse();
        let is_next = |key, record| with_value.pop().unwrap() == (key, record);
        shard.namespace_snapshot(namespace).each_record(is_next).unwrap();
        assert_eq!(with_value, []);
        let pinned = shard.pin_records(namespace).unwrap();
        assert_eq!(pinned.frontier(), &state.frontier(namespace));
        let logged = state.changes.iter().filter(|((it, ..), _)| *it == namespace);
        let sizes = logged.map(|(_, change)| 9 + change.to_bytes().len() as u64);
        // An erased change keeps its place in the log's count of bytes.
        if state.erased_changes.keys().all(|(id, ..)| *id != namespace) {
            assert_eq!(shard.change_log_bytes(namespace).unwrap(), sizes.sum::<u64>());
        }
        let live: Vec<_> = seen.into_iter().filter(|(_, record)| !record.is_dead()).collect();
        for reverse in [false, true] {
            let range = ScanRange { reverse, ..ScanRange::default() };
            let mut page = shard.scan(namespace, &range, usize::MAX, usize::MAX).unwrap();
            if reverse {
                page.records.reverse();
            }
            assert_eq!(page.records, live);
        }
    }
    for (&(namespace, actor, seq), change) in &state.changes {
        let erased = state.erased_changes.get(&(namespace, actor, seq)).copied();
        let stored = shard.changes_without(erased, namespace, change.first(), 1).unwrap();
        assert_eq!((&stored[0].decoded, stored[0].erased), (change, erased));
        assert_eq!(shard.changes(namespace, actor, seq, 1).is_ok(), erased.is_none());
        assert!(!shard.trimmed(namespace).covers(change.last()));
        let written = shard.logged_write(namespace, change.last()).unwrap();
        let last = change.deltas.last().unwrap();
        let is_known = erased.is_none() || last.sibling.content != Content::Tombstone;
        assert_eq!(written.as_ref(), is_known.then_some(last));
    }
    for request in (0..3).flat_map(|client| (0..6).map(move |number| request_id(client, number))) {
        assert_eq!(shard.request_result(request).unwrap().as_ref(), state.requests.get(&request));
    }
}

/// Returns bytes that cannot be compressed.
pub(crate) fn incompressible(seed: u32, length: usize) -> Vec<u8> {
    let mut state = u64::from(seed) + 1;
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        bytes.extend_from_slice(&state.to_be_bytes());
    }
    bytes
}
