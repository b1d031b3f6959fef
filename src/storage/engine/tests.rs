//! Opening a store: locks, formats, owners. Shards and metrics.

use super::*;
use crate::{in_memory, layout::STORE_FORMAT_KEY, testing::*};

fn open_error(dir: &Path) -> StorageError {
    match Store::open(dir, StoreConfig::default()) {
        Ok(_) => panic!("opened"),
        Err(error) => error,
    }
}

#[test]
fn a_store_that_is_open_elsewhere_is_rejected() {
    let (dir, _store, _shard) = fresh();
    let error = open_error(dir.path());
    assert!(matches!(error, StorageError::Locked { .. }), "{error}");
}

#[test]
fn a_store_closes_when_its_last_handle_is_dropped() {
    let (dir, store, shard) = fresh();
    let mut closed = std::pin::pin!(store.closed());
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    drop(store);
    assert!(closed.as_mut().poll(&mut context).is_pending(), "the shard still uses it");
    drop(shard);
    assert!(closed.as_mut().poll(&mut context).is_ready());
    Store::open(dir.path(), StoreConfig::default()).unwrap();
}

#[test]
fn unsupported_formats_are_rejected() {
    const NEWER: u32 = 12;
    let error_with_version = |version: u32| {
        let (dir, store, shard) = fresh();
        store.engine.db.put(STORE_FORMAT_KEY, version.to_le_bytes()).unwrap();
        drop((store, shard));
        open_error(dir.path())
    };
    let error = error_with_version(NEWER);
    let is_expected =
        matches!(error, StorageError::NewerFormat { found: NEWER, supported: 11, .. });
    assert!(is_expected, "{error}");
    for older in [1, 2, 3, 4, 6] {
        let error = error_with_version(older);
        let is_expected =
            matches!(error, StorageError::OlderFormat { found, .. } if found == older);
        assert!(is_expected && error.to_string().contains("dump"), "{error}");
    }
}

#[test]
fn data_without_a_format_version_is_rejected() {
    let (dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    store.engine.db.delete(STORE_FORMAT_KEY).unwrap();
    drop((store, shard));
    assert!(open_error(dir.path()).is_corruption());
}

#[test]
fn a_store_belongs_to_its_first_owner() {
    let (dir, store, shard) = fresh();
    store.claim("demo/us/1").unwrap();
    drop((store, shard));
    let (store, _shard) = open(dir.path());
    store.claim("demo/us/1").unwrap();
    let error = store.claim("demo/us/2").unwrap_err();
    assert!(error.to_string().contains("belongs to `demo/us/1`, not to `demo/us/2`"), "{error}");
}

#[test]
fn handles_of_one_shard_share_its_state_and_unknown_shards_are_rejected() {
    let (_dir, store, shard) = fresh();
    let other = store.shard(SHARD).unwrap();
    run_write(&shard, write(1, vec![put("a", "1")]));
    assert_eq!(other.applied(), shard.applied());
    assert_eq!(other.id(), SHARD);
    let unknown = store.shard(ShardId(SHARD_IDS_MAX)).map(drop);
    assert!(matches!(unknown, Err(StorageError::UnknownShard { .. })));
}

#[test]
fn metrics_and_free_space_are_reported() {
    let (_dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", vec![1; 1000])]));
    shard.inner.pairs.write_back().unwrap();
    assert_eq!(metric(&store, "tombolo_store_format"), 11);
    assert!(metric(&store, "tombolo_store_written_keys_total") > 0);
    assert!(metric(&store, "tombolo_store_record_cache_bytes") > 1000);
    assert!(metric(&store, "tombolo_rocksdb_memtable_bytes") > 1000);
    assert_eq!(metric(&store, "tombolo_rocksdb_write_stopped"), 0);
    assert_eq!(metric(&store, "tombolo_kept_copies_bytes"), 0);
    store.flush().unwrap();
    assert!(metric(&store, "tombolo_rocksdb_sst_bytes") > 0);
    assert!(store.disk_free_bytes().unwrap() > 0);
}

#[test]
fn reads_count_as_hits_and_misses_of_the_block_cache() {
    let (dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    store.flush().unwrap();
    drop((store, shard));
    let (store, shard) = open(dir.path());
    shard.record(LWW, b"a").unwrap();
    assert!(metric(&store, "tombolo_rocksdb_block_cache_misses_total") > 0);

    let before = metric(&store, "tombolo_rocksdb_block_cache_hits_total");
    shard.record(LWW, b"a").unwrap();
    assert!(before < metric(&store, "tombolo_rocksdb_block_cache_hits_total"));
}

#[test]
fn the_blocks_of_deleted_files_leave_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let store =
        Store::open(dir.path(), StoreConfig { block_cache_bytes: 64 << 20, ..small_config() })
            .unwrap();
    let db = &store.engine.db;
    for round in 0..12 {
        (0..1000_u16)
            .for_each(|key| db.put([[0, 3], key.to_be_bytes()].concat(), [round; 1000]).unwrap());
        store.flush().unwrap();
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
    }
    let cached = metric(&store, "tombolo_rocksdb_block_cache_bytes");
    assert!(cached < 3_000_000, "{cached} bytes are cached, for 1 MB of values");
}

fn metric(store: &Store, name: &str) -> u64 {
    let text = tombolo_metrics::render_one(store.clone());
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect("the metric is there").parse().unwrap()
}

#[test]
fn shards_flush_together_and_each_keeps_its_own_position() {
    let (_dir, store, shard) = fresh();
    let other = store.shard(ShardId(9)).unwrap();
    run_write(&shard, write(1, vec![put("a", "1")]));
    run_write(&shard, write(2, vec![put("a", "2")]));
    run_write(&other, write(1, vec![put("b", "1")]));
    assert_eq!(store.durable_position(SHARD).unwrap(), None);
    store.flush().unwrap();
    assert_eq!(store.durable_position(SHARD).unwrap(), Some(position(2)));
    assert_eq!(store.durable_position(ShardId(9)).unwrap(), Some(position(1)));
}

#[test]
fn operations_that_need_the_disk_do_not_run_on_async_threads() {
    let (dir, store, shard) = fresh();
    // The other values fill the blocks that are read when the shard is opened.
    let filling = |key| put(key, incompressible(1, 3000));
    let values = ["0", "1", "2", "3", "4", "b", "c", "d", "e", "f"].map(filling);
    run_write(&shard, write(1, values.into_iter().chain([put("a", "1")]).collect()));
    let warm = in_memory(|| shard.record(LWW, b"a")).unwrap();
    assert!(warm.expect("it is in the buffer").is_some());
    drop((store, shard));

    let (_store, shard) = open(dir.path());
    let read = || in_memory(|| shard.record(LWW, b"a")).unwrap();
    assert!(read().is_none());
    let overwrite = [entry(2, &[tombolo_core::Command::Write(write(2, vec![put("a", "2")]))])];
    assert_eq!(shard.try_apply(&overwrite).unwrap(), None);
    assert_eq!(shard.applied(), Some(position(1)));
    let outcomes = shard.apply(&overwrite).unwrap();
    assert_eq!(outcomes.len(), 1);
    assert!(read().expect("it is in memory now").is_some());
}
