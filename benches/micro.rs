//! Benchmarks of single steps of the write path: merging, encoding, timestamps, applying.
//!
//! Run `cargo bench --bench micro`, or a part, as in `cargo bench --bench micro -- apply`. For
//! whole servers, see `scripts/bench`.

#![allow(clippy::unwrap_used, reason = "a failed step should stop the benchmark")]

#[path = "inputs.rs"]
mod inputs;

use std::hint::black_box;

use bytes::Bytes;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use tombolo_core::change::Change;
use tombolo_core::command::{Write, decode_batch, encode_batch};
use tombolo_core::merkle::{Tree, digest, leaf_of};
use tombolo_core::repair::{MissingCause, RecordDiff, Sides, merge};
use tombolo_core::typed::{Action, Mutation};
use tombolo_core::{Command, HybridClock, NamespaceId, Record, Rule, ShardId, VersionVector};
use tombolo_storage::{ApplyEntry, ApplyPayload, Position, Store, StoreConfig};

use crate::inputs::{BATCH, KEYS, actor, change, concurrent, delta, put, puts, time};

fn records(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("record");
    for (name, rule) in [("lww", Rule::Lww), ("siblings", Rule::Siblings)] {
        for regions in [2, 6] {
            let (left, right) = (concurrent(1..regions, rule), concurrent(2..regions + 1, rule));
            let id = BenchmarkId::new(format!("merge/{name}"), regions);
            let nothing = VersionVector::new();
            let diff = RecordDiff::new(Bytes::from_static(b"k"), &right, &nothing);
            let sides =
                Sides { receiver: &nothing, source: &nothing, cause: MissingCause::Superseded };
            group.bench_function(id, |bencher| {
                bencher.iter(|| merge(black_box(&left), black_box(&diff), sides, rule));
            });
        }
        let existing = concurrent(1..3, rule);
        let overwrite = delta(1, 2, existing.superseded_by(None));
        let seen = VersionVector::new();
        group.bench_function(format!("apply/{name}"), |bencher| {
            bencher.iter_batched(
                || existing.clone(),
                |mut record| {
                    record.apply(black_box(&overwrite), &seen, rule);
                    record
                },
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn codecs(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec");
    let change = change();
    let encoded = change.to_bytes();
    group.throughput(Throughput::Bytes(encoded.len() as u64));
    group.bench_function("change/encode", |bencher| bencher.iter(|| black_box(&change).to_bytes()));
    group.bench_function("change/decode", |bencher| {
        bencher.iter(|| Change::from_bytes(black_box(&encoded).clone()).unwrap());
    });

    let command = put(1, KEYS);
    group.throughput(Throughput::Bytes(command.to_bytes().len() as u64));
    group.bench_function("command/encode", |bencher| {
        bencher.iter(|| black_box(&command).to_bytes())
    });

    let commands = puts(0, KEYS);
    let batch = encode_batch(1, 1, &commands);
    group.throughput(Throughput::Elements(BATCH));
    group.bench_function(BenchmarkId::new("batch/encode", BATCH), |bencher| {
        bencher.iter(|| encode_batch(1, 1, black_box(&commands)));
    });
    group.bench_function(BenchmarkId::new("batch/decode", BATCH), |bencher| {
        bencher.iter(|| decode_batch(black_box(&batch).clone()).unwrap());
    });

    let record = concurrent(1..3, Rule::Siblings);
    let stored = record.to_bytes();
    group.throughput(Throughput::Bytes(stored.len() as u64));
    group.bench_function("record/encode", |bencher| bencher.iter(|| black_box(&record).to_bytes()));
    group.bench_function("record/decode", |bencher| {
        bencher.iter(|| Record::from_bytes(black_box(&stored).clone()).unwrap());
    });
    group.finish();
}

fn clock(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("hlc");
    let mut clock = HybridClock::default();
    let mut wall = 1_700_000_000_000;
    group.bench_function("tick", |bencher| {
        bencher.iter(|| {
            wall += 1;
            clock.tick(black_box(wall), 500)
        });
    });
    group.bench_function("tick/frozen wall clock", |bencher| {
        bencher.iter(|| clock.tick(black_box(1_700_000_000_000), 500));
    });
    group.bench_function("observe", |bencher| {
        let remote = time(1_700_000_000_400);
        bencher.iter(|| clock.observe(black_box(remote), 1_700_000_000_000, 500));
    });
    group.finish();
}

/// The cost that the Merkle tree adds to a put. It is included in `apply/puts`.
fn merkle(criterion: &mut Criterion) {
    let entry = |number: u64| {
        let mut record = Record::default();
        record.apply(&delta(1, number + 1, Vec::new()), &VersionVector::new(), Rule::Lww);
        (Bytes::from(format!("key-{number:08}")), record)
    };
    let records: Vec<(Bytes, Record)> = (0..BATCH).map(entry).collect();
    let mut tree = Tree::default();
    let mut group = criterion.benchmark_group("merkle");
    group.throughput(Throughput::Elements(BATCH));
    group.bench_function(BenchmarkId::new("puts", BATCH), |bencher| {
        bencher.iter(|| {
            for (key, record) in &records {
                // The digests of the old and the new value.
                let change =
                    digest(key, black_box(record)) ^ digest(key, black_box(record)).rotate_left(1);
                tree.toggle(leaf_of(key), change);
            }
        });
    });
    group.finish();
}

/// Applies log entries of puts to a real store, mostly to existing keys (`puts`) or to new ones
/// (`new`).
fn apply(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(BATCH));
    for (name, keys) in [("puts", KEYS), ("new", u64::MAX)] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreConfig::default()).unwrap();
        let shard = store.shard(ShardId(0)).unwrap();
        let mut index = 0;
        let mut entry = || {
            index += 1;
            let payload = ApplyPayload::Commands(encode_batch(1, 1, &puts(index * BATCH, keys)));
            [ApplyEntry { position: Position { term: 1, node: 1, index }, payload }]
        };
        group.bench_function(BenchmarkId::new(name, BATCH), |bencher| {
            let apply = |entries: [ApplyEntry; 1]| shard.apply(&entries).unwrap();
            bencher.iter_batched(&mut entry, apply, BatchSize::SmallInput);
        });
    }
    group.finish();
}

/// The cost of adding an element to a set. It should not depend on the size of the set.
fn elements(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("set");
    for size in [10, 100_000] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreConfig::default()).unwrap();
        let shard = store.shard(ShardId(0)).unwrap();
        let (mut index, mut member) = (0, 0);
        let mut entry = |members: u64| {
            index += 1;
            let mutation = |number: u64| Mutation {
                key: Bytes::from_static(b"set"),
                path: Vec::new(),
                action: Action::Insert(Bytes::from(format!("member-{number:010}"))),
                context: None,
                expire: None,
            };
            let mutations = (member..member + members).map(mutation).collect();
            member += members;
            let write = Write {
                namespace: NamespaceId(16),
                rule: Rule::Set,
                actor: actor(1),
                time: time(index),
                request: None,
                checks: Vec::new(),
                operations: Vec::new(),
                mutations,
                extent: Default::default(),
                stamp: None,
                erased_until: None,
            };
            let payload =
                ApplyPayload::Commands(encode_batch(1, 1, &[Command::Write(write).to_bytes()]));
            [ApplyEntry { position: Position { term: 1, node: 1, index }, payload }]
        };
        for _ in 0..size / 10 {
            shard.apply(&entry(10)).unwrap();
        }
        group.bench_function(BenchmarkId::new("insert", size), |bencher| {
            let apply = |entries: [ApplyEntry; 1]| shard.apply(&entries).unwrap();
            bencher.iter_batched(|| entry(1), apply, BatchSize::SmallInput);
        });
    }
    group.finish();
}

criterion_group!(benches, records, codecs, clock, apply, merkle, elements);
criterion_main!(benches);
