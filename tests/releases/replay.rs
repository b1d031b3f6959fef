//! This version executes the Raft log of a release exactly as that release did.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use tombolo_core::{Actor, NamespaceId, RegionId, ShardId, codec::Reader, migrate::format5};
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

/// The changes of a chunk that are not trimmed, each with the key that it would have alone. Where chunks end differs
/// between replicas.
fn changes_in_chunk(shard: &ShardStore, key: &[u8], chunk: &Bytes) -> Vec<(Bytes, Bytes)> {
    let namespace = NamespaceId(u32::from_be_bytes(key[1..5].try_into().unwrap()));
    let region = RegionId(u16::from_be_bytes(key[5..7].try_into().unwrap()));
    let incarnation = u32::from_be_bytes(key[7..11].try_into().unwrap());
    let trimmed = shard.trimmed(namespace).get(Actor { region, incarnation });
    let (mut reader, mut changes) = (Reader::new("chunk", chunk.slice(9..)), Vec::new());
    while reader.remaining() > 0 {
        let (first_seq, change) = (reader.varint().unwrap(), reader.bytes().unwrap());
        if first_seq > trimmed {
            changes.push(([&key[..11], &first_seq.to_be_bytes()].concat().into(), change));
        }
    }
    changes
}

fn sorted_results(block: &Bytes) -> Bytes {
    let (mut reader, mut results) = (Reader::new("block", block.slice(1..)), Vec::new());
    while reader.remaining() > 0 {
        let (place, length) = (reader.u8().unwrap(), reader.u8().unwrap());
        results.push([&[place, length], &reader.raw(length.into()).unwrap()[..]].concat());
    }
    results.sort();
    results.concat().into()
}

/// All keys and values of a shard (`docs/internals/format.md`), in a form that depends only on their meaning.
pub(super) fn contents(shard: &ShardStore) -> BTreeMap<Bytes, Bytes> {
    let (mut export, mut contents) = (shard.export().unwrap(), BTreeMap::new());
    for number in 0.. {
        let Some(chunk) = export.chunk(number).unwrap() else { break };
        for (key, value) in read_chunk(chunk.data).unwrap() {
            if key[0] == 3 && value[0] == 2 {
                contents.extend(changes_in_chunk(shard, &key, &value));
                continue;
            }
            let value = match key[0] {
                // A change, without the header, which counts the bytes of its encoding.
                3 if format5::is_change(&value[9..]) => {
                    format5::decode_change(value.slice(9..)).unwrap().0.to_bytes()
                }
                3 => value.slice(9..),
                // A block of request results, whose order has no meaning.
                15 => sorted_results(&value),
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

pub(super) fn gives_the_same_data(name: &str) {
    let release = Release::unpack(name);
    // The node that was stopped cleanly, the one with the log, and those that replay it.
    for (stopped, logged, replicas) in [
        ("us-1", "us-2", &["us-2", "us-3", "empty-us"][..]),
        ("eu-1", "eu-1", &["empty-eu"]),
        ("ap-1", "ap-1", &["empty-ap"]),
    ] {
        let (expected, log) = (open_store(&release.path(stopped)), open_log(&release.path(logged)));
        // From level 2 on, the erasure of a namespace has purged the beginning of every log.
        let is_purged =
            |replica: &str| release.listed.has_policies() && replica.starts_with("empty");
        for replica in replicas.iter().filter(|replica| !is_purged(replica)) {
            let (store, mut entries) = (open_store(&release.path(replica)), 0);
            for group in log.groups() {
                let (id, log) = (ShardId(group.try_into().unwrap()), log.group(group));
                let shard = store.shard(id).unwrap();
                if shard.applied().is_some() || log.state().purged.is_none() {
                    entries += replay(&shard, &log, &expected.shard(id).unwrap(), replica);
                }
            }
            assert!(entries > 10, "{replica} has replayed only {entries} entries");
        }
    }
}
