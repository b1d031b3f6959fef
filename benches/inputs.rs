//! Inputs of the benchmarks of single steps, shared by `micro.rs` and `instructions/`.

use bytes::Bytes;
use tombolo_core::change::Change;
use tombolo_core::command::{Operation, Write};
use tombolo_core::record::{Delta, Sibling};
use tombolo_core::{
    Actor, Command, Content, Dot, HybridTime, NamespaceId, Record, RegionId, RequestId, Rule,
    VersionVector,
};

/// Number of commands per log entry, as under load.
pub(crate) const BATCH: u64 = 64;
pub(crate) const VALUE_BYTES: usize = 256;
pub(crate) const KEYS: u64 = 10_000;

pub(crate) fn actor(region: u16) -> Actor {
    Actor { region: RegionId(region), incarnation: 1 }
}

pub(crate) fn time(millis: u64) -> HybridTime {
    HybridTime::new(millis, 0).unwrap()
}

pub(crate) fn key(number: u64) -> Bytes {
    Bytes::from(format!("bench-{number:010}"))
}

/// Write number `seq` of a region. It supersedes the dots `supersedes`.
pub(crate) fn delta(region: u16, seq: u64, supersedes: Vec<Dot>) -> Delta {
    let dot = Dot { actor: actor(region), seq };
    let content = Content::value(vec![7; VALUE_BYTES]);
    let sibling = Sibling {
        epoch: tombolo_core::policy::Epoch::ZERO,
        dot,
        time: time(seq * 10 + u64::from(region)),
        request: None,
        content,
    };
    Delta { key: key(0), sibling, supersedes, evicted: tombolo_core::record::Eviction::default() }
}

/// A record with concurrent writes of all `regions`.
pub(crate) fn concurrent(regions: std::ops::Range<u16>, rule: Rule) -> Record {
    let mut record = Record::default();
    for region in regions {
        record.apply(&delta(region, 1, Vec::new()), &VersionVector::new(), rule);
    }
    record
}

pub(crate) fn put(number: u64, keys: u64) -> Command {
    let operation = Operation {
        key: key(number.wrapping_mul(7919) % keys),
        content: Content::value(vec![7; VALUE_BYTES]),
        context: None,
    };
    Command::Write(Write {
        namespace: NamespaceId::DEFAULT,
        rule: Rule::Lww,
        actor: actor(1),
        time: time(number),
        request: Some(RequestId { client: 1 + number % 64, number }),
        checks: Vec::new(),
        operations: vec![operation],
        mutations: Vec::new(),
        extent: Default::default(),
        stamp: None,
        erased_until: None,
    })
}

pub(crate) fn puts(from: u64, keys: u64) -> Vec<Bytes> {
    (from..from + BATCH).map(|number| put(number, keys).to_bytes()).collect()
}

/// A write of region 1 that depends on earlier ones of three regions.
pub(crate) fn change() -> Change {
    let depends_on: VersionVector = (1..4).map(|region| (actor(region), 1_000_000)).collect();
    Change {
        actor: actor(1),
        branch: tombolo_core::branch::Branch::default(),
        first_seq: 1_000_001,
        depends_on,
        commit: Vec::new(),
        stamp: None,
        request: None,
        deltas: vec![delta(1, 1_000_001, vec![Dot { actor: actor(2), seq: 5 }])],
    }
}
