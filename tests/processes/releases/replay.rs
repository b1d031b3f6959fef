//! This version executes the Raft log of a release exactly as that release did.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use tombolo_core::{ShardId, format5};
use tombolo_raftlog::{EntryKind, Group, RaftLog};
use tombolo_storage::{
    ApplyEntry, ApplyPayload, Position, ShardStore, Store, StoreConfig, read_chunk,
};

use super::release::Release;

pub(super) fn open_store(data_dir: &Path) -> Store {
    Store::open(&data_dir.join("data"), StoreConfig::default()).unwrap()
}

fn open_log(data_dir: &Path) -> RaftLog {
    let config =
        tombolo_raftlog::Config { segment_bytes: 2 << 20, cache_bytes: 1 << 20, spare_segments: 0 };
    RaftLog::open(&data_dir.join("raft"), config).unwrap().0
}

/// All keys and values of a shard (`docs/internals/format.md`), in a form that depends only on their meaning.
pub(super) fn contents(shard: &ShardStore) -> BTreeMap<Bytes, Bytes> {
    let (mut export, mut contents) = (shard.export().unwrap(), BTreeMap::new());
    for number in 0.. {
        let Some(chunk) = export.chunk(number).unwrap() else { break };
        for (key, value) in read_chunk(chunk.data).unwrap() {
            let value = match key[0] {
                // A change, without the header, which counts the bytes of its encoding.
                3 if format5::is_change(&value[9..]) => {
                    format5::decode_change(value.slice(9..)).unwrap().0.to_bytes()
                }
                3 => value.slice(9..),
                // The keys of a tree depend on how entries were grouped.
                7 => continue,
                // A value for review, which had no branch in format 5.
                10 if value[0] == 1 => [&[3, 5, 0, 0], &value[1..]].concat().into(),
                _ => value,
            };
            contents.insert(key, value);
        }
    }
    for namespace in shard.frontiers().into_keys() {
        let report = shard.scrub(namespace).unwrap();
        assert!(report.differing.is_empty() && report.not_indexed.is_empty(), "{report:?}");
    }
    contents
}

/// Applies the entries up to the position of `expected`, compares, and returns their number.
fn replay(shard: &ShardStore, log: &Group, expected: &ShardStore, name: &str) -> u64 {
    let first = shard.applied().map_or(0, |applied| applied.index + 1);
    let end = expected.applied().unwrap().index + 1;
    for index in first..end {
        let entry = log.read(index..index + 1, usize::MAX).unwrap().remove(0);
        let position = Position { term: entry.id.term, node: entry.id.node, index };
        let payload = match entry.kind {
            EntryKind::Blank => ApplyPayload::Blank,
            EntryKind::Membership => ApplyPayload::Membership(entry.payload),
            EntryKind::Normal => ApplyPayload::Commands(entry.payload),
        };
        shard.apply(&[ApplyEntry { position, payload }]).unwrap();
    }
    let (found, expected) = (contents(shard), contents(expected));
    for key in found.keys().chain(expected.keys()) {
        assert_eq!(found.get(key), expected.get(key), "{name}, shard {}: {key:?}", shard.id());
    }
    end - first
}

#[test]
fn replaying_the_log_of_a_release_gives_the_data_that_the_release_had() {
    for commit in Release::all() {
        let release = Release::unpack(&commit);
        // The node that was stopped cleanly, the one with the log, and those that replay it.
        for (stopped, logged, replicas) in [
            ("us-1", "us-2", &["us-2", "us-3", "empty-us"][..]),
            ("eu-1", "eu-1", &["empty-eu"]),
            ("ap-1", "ap-1", &["empty-ap"]),
        ] {
            let (expected, log) =
                (open_store(&release.path(stopped)), open_log(&release.path(logged)));
            for replica in replicas {
                let (store, mut entries) = (open_store(&release.path(replica)), 0);
                for group in log.groups() {
                    let (id, log) = (ShardId(group.try_into().unwrap()), log.group(group));
                    let shard = store.shard(id).unwrap();
                    if shard.applied().is_some() || log.state().purged.is_none() {
                        entries += replay(&shard, &log, &expected.shard(id).unwrap(), replica);
                    }
                }
                assert!(entries > 10, "{commit}: {replica} has replayed only {entries} entries");
            }
        }
    }
}
