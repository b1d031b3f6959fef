//! The jobs on one real replica. The tests speak for the other regions and the readers.

use std::{collections::BTreeSet, path::Path, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use tombolo_core::{
    Content, Dot, HybridTime, NamespaceId, RegionId, RequestId, ShardId,
    catalog::Namespace,
    command::{Operation, Stage, Write},
    erasure::{Erased, ErasureMarks, KeyErasure, Selection},
    policy::Epoch,
    readers::ReadWrites,
    record::Sibling,
    repair::{RecordDiff, SiblingDiff},
};
use tombolo_settings::defaults;
use tombolo_shard::{
    AppliedPart, Shard, register_reader,
    testing::{LoneNode, deadline, wait_until},
};

use super::*;
use crate::collect::Garbage;

const DEFAULT: NamespaceId = NamespaceId::DEFAULT;
const EU: RegionId = RegionId(2);
const ASIA: RegionId = RegionId(3);

struct NoOtherShards;

impl Confirmer for NoOtherShards {
    fn confirm<'a>(
        &'a self,
        _: &'a Shard,
        _: &'a [AppliedPart],
        _: &'a mut BTreeSet<ShardId>,
    ) -> BoxFuture<'a, BTreeSet<RequestId>> {
        std::future::ready(BTreeSet::new()).boxed()
    }
}

struct Fixture {
    node: LoneNode,
    upkeep: Upkeep,
}

impl Fixture {
    /// The change log may have `change_log_bytes`, and keeps `history_bytes` for watchers.
    async fn start(regions: u16, change_log_bytes: u64, history_bytes: u64) -> Self {
        let node = LoneNode::start(regions).await;
        let upkeep = Upkeep::new(&node.shards);
        let config = CollectConfig {
            interval: Duration::from_secs(3600),
            change_log_bytes,
            history_bytes,
            history_time: Duration::ZERO,
            ledger: defaults(),
        };
        let collector = Collector::new(upkeep.cleanup.clone(), config, Arc::new(NoOtherShards));
        node.shards.tasks().spawn("cleanup", collector.run(node.shutdown.clone()));
        Self { node, upkeep }
    }

    /// Some steps take several passes.
    async fn collect(&self) {
        for _ in 0..5 {
            self.upkeep.cleanup.collect_now().await;
        }
    }

    fn has_record(&self, key: &str) -> bool {
        self.node.shard().store().record(DEFAULT, key.as_bytes()).unwrap().is_some()
    }

    /// The number of writes that the change log no longer has.
    fn trimmed(&self) -> u64 {
        self.node.shard().store().trimmed(DEFAULT).get(self.node.shard().actor())
    }

    /// Registers a reader that has read all present writes, or releases it.
    async fn set_reader(&self, is_registered: bool) {
        let shard = self.node.shard();
        let positions = [(DEFAULT, shard.frontier(DEFAULT))].into();
        let read = is_registered.then(|| ReadWrites { positions, ..ReadWrites::default() });
        assert!(register_reader(shard, "sink/a", read, Duration::ZERO, deadline()).await.unwrap());
    }

    async fn erase(&self, key: &str) -> Dot {
        let shard = self.node.shard();
        let erasure = KeyErasure {
            namespace: DEFAULT,
            id: Dot { actor: shard.actor(), seq: 1 },
            time: shard.next_timestamp(deadline()).await.unwrap(),
            selection: Selection::key(DEFAULT, key.as_bytes()),
            place: None,
        };
        let entry = KeyErasure::catalog_key(DEFAULT, erasure.id);
        self.node.put_in_catalog(entry, erasure.to_bytes()).await;
        erasure.id
    }

    /// Stages a write of eu, as a repair does.
    async fn stage(&self, key: &'static str, content: Content) {
        let shard = self.node.shard();
        let source = shard.actor_of(EU);
        let time = shard.clock().now();
        let dot = Dot { actor: source, seq: 1 };
        let sibling = Sibling { dot, time, epoch: Epoch::ZERO, request: None, content };
        let diff = RecordDiff {
            context: [(source, 1)].into_iter().collect(),
            is_dead: !sibling.content.is_present(),
            siblings: vec![SiblingDiff::Whole(sibling)],
            key: key.into(),
        };
        let stage = Stage {
            namespace: DEFAULT,
            local: shard.actor(),
            source,
            time,
            outdated_keys: Vec::new(),
            diffs: vec![diff],
            ledger: Vec::new(),
        };
        assert_eq!(shard.stage(stage, deadline()).await.unwrap().unwrap().changed, 1);
    }

    fn is_staged(&self) -> bool {
        self.node.shard().store().staged_source(DEFAULT).is_some_and(|source| source.region == EU)
    }

    /// Collects, skips the time that watchers get to read a deletion, and collects again.
    async fn marks_after_waiting(&self) -> ErasureMarks {
        self.collect().await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(16)).await;
        tokio::time::resume();
        self.collect().await;
        self.node.shard().erasure_marks(DEFAULT).await.unwrap()
    }

    fn log_has(&self, text: &str) -> bool {
        let shard = self.node.shard();
        let from = Dot { actor: shard.actor(), seq: self.trimmed() + 1 };
        let changes = shard.store().changes_without(Some(Erased::Keys), DEFAULT, from, usize::MAX);
        changes.unwrap().iter().any(|change| contains(&change.bytes, text))
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// A file that vanishes meanwhile has nothing.
fn files_have(path: &Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| files_have(&entry.path(), text)),
        Err(_) => std::fs::read(path).is_ok_and(|bytes| contains(&bytes, text)),
    }
}

#[tokio::test]
async fn a_tombstone_stays_until_every_holder_has_reported_it() {
    let fixture = Fixture::start(3, u64::MAX, 0).await;
    fixture.node.put("deleted", Content::value("1")).await;
    fixture.node.hear_from(ASIA);
    fixture.node.put("deleted", Content::Tombstone).await;
    fixture.node.put("kept", Content::value("1")).await;
    fixture.node.hear_from(EU);
    fixture.collect().await;
    assert!(fixture.has_record("deleted"));
    let blocked = |region| fixture.upkeep.cleanup.kept.tombstones(&[ShardId(0)], region);
    assert_eq!([EU, ASIA].map(blocked), [0, 1]);

    fixture.node.hear_from(ASIA);
    fixture.collect().await;
    assert!(!fixture.has_record("deleted") && fixture.has_record("kept"));
    assert_eq!(blocked(ASIA), 0);
    fixture.node.stop().await;
}

#[tokio::test]
async fn only_values_whose_deadline_has_passed_are_deleted() {
    let fixture = Fixture::start(1, u64::MAX, 0).await;
    let now_ms = fixture.node.shard().clock().now().physical_ms();
    for (key, deadline_ms) in [("past", now_ms - 1), ("future", now_ms + 3_600_000)] {
        let expire = HybridTime::new(deadline_ms, 0);
        fixture.node.put(key, Content::Value { data: "1".into(), expire }).await;
    }
    fixture.collect().await;
    assert!(!fixture.has_record("past") && fixture.has_record("future"));
    fixture.node.stop().await;
}

#[tokio::test]
async fn one_pass_removes_all_expired_values_while_a_client_writes() {
    const KEYS: u64 = 80 * 128;
    const HOUR_MS: u64 = 3_600_000;
    let fixture = Fixture::start(1, u64::MAX, 0).await;
    let shard = fixture.node.shard();
    let expire = HybridTime::new(shard.clock().now().physical_ms() + HOUR_MS, 0);
    let put = |number| Operation {
        key: format!("k{number}").into(),
        content: Content::Value { data: "v".into(), expire },
        context: None,
    };
    for first in (0..KEYS).step_by(128) {
        let operations = (first..first + 128).map(put).collect();
        let write = Write { operations, ..Write::new(&Namespace::default_namespace()) };
        shard.write(&write, deadline()).await.unwrap();
    }
    shard.clock().set_offset_ms(2 * 3_600_000);

    let totals = || fixture.upkeep.cleanup.totals(Garbage::ExpiredValues);
    let client = wait_until("all expired values are removed", async || {
        fixture.node.put("live", Content::value("v")).await;
        let totals = totals();
        // A pass that has begun does not end before it has removed everything.
        assert!(totals.removed == 0 || totals.removed + totals.backlog == KEYS, "{totals:?}");
        totals.removed == KEYS
    });
    tokio::join!(client, fixture.upkeep.cleanup.collect_now());
    assert_eq!(totals().backlog, 0);
    fixture.node.put("live", Content::Tombstone).await;
    fixture.collect().await;
    assert!(!fixture.has_record("live"));
    assert!(!(0..KEYS).any(|number| fixture.has_record(&format!("k{number}"))));
    fixture.node.stop().await;
}

#[tokio::test]
async fn the_change_log_is_kept_for_holders_and_registered_readers() {
    let fixture = Fixture::start(2, u64::MAX, 0).await;
    fixture.node.put("a", Content::value("1")).await;
    fixture.collect().await;
    assert_eq!(fixture.trimmed(), 0, "eu has not reported");

    fixture.node.hear_from(EU);
    fixture.set_reader(true).await;
    fixture.node.put("b", Content::value("1")).await;
    fixture.node.hear_from(EU);
    fixture.collect().await;
    assert_eq!(fixture.trimmed(), 1, "the reader lacks the second write");

    fixture.set_reader(false).await;
    fixture.collect().await;
    assert_eq!(fixture.trimmed(), 2);
    fixture.node.stop().await;
}

#[tokio::test]
async fn a_change_log_beyond_its_budget_is_trimmed_although_a_holder_lacks_it() {
    let fixture = Fixture::start(2, 100_000, 0).await;
    for number in 0..20 {
        fixture.node.put(&number.to_string(), Content::value(vec![0; 10_000])).await;
    }
    fixture.collect().await;
    assert!((10..20).contains(&fixture.trimmed()), "{}", fixture.trimmed());
    fixture.node.stop().await;
}

#[tokio::test]
async fn an_erased_value_leaves_the_log_at_once_and_its_key_waits_for_a_reader() {
    let fixture = Fixture::start(1, u64::MAX, u64::MAX).await;
    fixture.set_reader(true).await;
    fixture.node.put("neighbour", Content::value("other-value")).await;
    fixture.node.put("person", Content::value("secret-value")).await;
    let erasure = fixture.erase("person").await;
    let marks = fixture.marks_after_waiting().await;
    assert!(marks.deleted.covers(erasure) && !marks.finished.covers(erasure));
    assert!(!fixture.log_has("secret-value") && fixture.log_has("person"));

    fixture.set_reader(false).await;
    assert!(fixture.marks_after_waiting().await.finished.covers(erasure));
    assert!(!fixture.has_record("person") && !fixture.log_has("person"));
    assert!(fixture.has_record("neighbour") && fixture.log_has("other-value"));
    fixture.node.stop().await;
}

#[tokio::test]
async fn an_erasure_waits_until_the_other_holders_have_the_deletion() {
    let fixture = Fixture::start(2, u64::MAX, u64::MAX).await;
    fixture.node.put("person", Content::value("secret-value")).await;
    fixture.node.hear_from(EU);
    let erasure = fixture.erase("person").await;
    fixture.collect().await;
    assert!(!fixture.node.shard().erasure_marks(DEFAULT).await.unwrap().deleted.covers(erasure));

    fixture.node.hear_from(EU);
    let marks = fixture.marks_after_waiting().await;
    assert!(marks.deleted.covers(erasure) && !fixture.log_has("secret-value"));
    assert!(!marks.finished.covers(erasure), "eu has not published its own deletions");
    fixture.node.stop().await;
}

#[tokio::test]
async fn an_erasure_waits_for_a_running_repair_and_discards_an_interrupted_one() {
    for content in [Content::value("secret-value"), Content::Tombstone] {
        let fixture = Fixture::start(1, u64::MAX, u64::MAX).await;
        let running = fixture.node.shard().peers().repair_locks.try_lock(DEFAULT);
        fixture.stage("person", content).await;
        let erasure = fixture.erase("person").await;
        assert!(!fixture.marks_after_waiting().await.finished.covers(erasure));
        assert!(fixture.is_staged());

        drop(running);
        assert!(fixture.marks_after_waiting().await.finished.covers(erasure));
        assert!(!fixture.is_staged());
        fixture.node.stop().await;
    }
}

#[tokio::test]
async fn an_erasure_leaves_a_later_value_that_a_repair_has_staged() {
    let fixture = Fixture::start(1, u64::MAX, u64::MAX).await;
    let erasure = fixture.erase("person").await;
    fixture.node.shard().clock().set_offset_ms(100);
    fixture.stage("person", Content::value("later-value")).await;
    assert!(fixture.marks_after_waiting().await.finished.covers(erasure));
    assert!(fixture.is_staged());
    fixture.node.stop().await;
}

/// A repair on a thin link may need many attempts, and each would bring the deletion again.
#[tokio::test]
async fn an_erasure_that_clears_early_discards_a_repair_only_for_a_value() {
    for (content, stays) in [(Content::Tombstone, true), (Content::value("secret-value"), false)] {
        let fixture = Fixture::start(2, u64::MAX, u64::MAX).await;
        fixture.stage("person", content).await;
        let erasure = fixture.erase("person").await;
        fixture.marks_after_waiting().await;
        assert!(fixture.marks_after_waiting().await.cleared.covers(erasure));
        assert_eq!(fixture.is_staged(), stays);
        fixture.node.stop().await;
    }
}

#[tokio::test]
async fn a_purge_removes_an_erased_value_from_the_store_and_the_raft_log() {
    // No part of it repeats, so compression cannot hide it.
    const SECRET: &str = "q7Zk2-Xw9Lp-4Rv8M";
    let fixture = Fixture::start(1, u64::MAX, u64::MAX).await;
    let node = &fixture.node;
    node.shards.tasks().spawn("erasure", fixture.upkeep.purges.clone().run(node.shutdown.clone()));
    node.put("neighbour", Content::value("other-value")).await;
    node.put("person", Content::value(SECRET)).await;
    fixture.stage("person", Content::value(SECRET)).await;
    node.shard().store().store().flush().unwrap();
    assert!(["data", "log"].iter().all(|dir| files_have(&node.dir.path().join(dir), SECRET)));

    let erasure = fixture.erase("person").await;
    assert!(fixture.marks_after_waiting().await.finished.covers(erasure));
    let is_noted = async || !node.shard().store().store().purged_keys().unwrap().is_empty();
    wait_until("the node has noted its purge", is_noted).await;
    assert!(!files_have(node.dir.path(), SECRET));
    assert!(fixture.has_record("neighbour"));
    fixture.node.stop().await;
}
