//! The sequence of calls of each client. Depends only on the seed and the client's number.
//!
//! The load generator may share processors with the servers, so a put or get of `--op` costs no allocation here:
//! its key and value reuse the buffer of the client's last call.

use bytes::{Bytes, BytesMut};
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use tombolo_core::key_hash::shard_of_key;

use crate::args::{BenchArgs, OperationKind};
use crate::ycsb::{Mix, Ycsb};

const SEED: u64 = 0x746f_6d62_6f6c_6f21;
/// The key with the number 0.
const FIRST_KEY: [u8; 16] = *b"bench-0000000000";
const KEY_DIGITS: usize = 10;
/// The ids of one client's inserts are this far apart: the largest number of clients.
const INSERT_ID_STEP: u64 = 1 << 16;

/// The keys and values of a commit.
pub(crate) type Pairs = [(Bytes, Bytes); 2];

/// One call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Put(Bytes, Bytes),
    Get(Bytes),
    Commit(Pairs),
    Transfer([Bytes; 2]),
    /// A put of a new key.
    Insert(Bytes, Bytes),
    Scan(ScanRange),
    /// A get, and then a put without a condition.
    ReadModifyWrite(Bytes, Bytes),
}

/// The first `limit` keys from `start` to before `end`. The range has at least that many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScanRange {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    pub(crate) limit: u64,
}

/// The operations whose latencies are reported separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Put,
    Get,
    Insert,
    Scan,
    ReadModifyWrite,
}

impl Operation {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Put(..) | Self::Commit(_) | Self::Transfer(_) => Kind::Put,
            Self::Get(_) => Kind::Get,
            Self::Insert(..) => Kind::Insert,
            Self::Scan(_) => Kind::Scan,
            Self::ReadModifyWrite(..) => Kind::ReadModifyWrite,
        }
    }
}

impl Kind {
    /// The name in reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Insert => "insert",
            Self::Scan => "scan",
            Self::ReadModifyWrite => "read-modify-write",
        }
    }
}

/// Shared by all clients of a run.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) keys: u64,
    reads_percent: u32,
    value_bytes: u32,
    /// The text of each value, in which `?` stands for a random letter.
    document: Option<Bytes>,
    /// The kind of the calls that are not gets.
    writes: OperationKind,
    shard_count: u16,
    /// Chooses the operations and keys instead.
    ycsb: Option<Ycsb>,
}

/// The endless sequence of calls of one client.
#[derive(Debug)]
pub(crate) struct Sequence {
    workload: Workload,
    random: SmallRng,
    buffer: BytesMut,
    /// The id of the client's last insert.
    insert_id: u64,
}

impl Workload {
    /// The keys and values that the options ask for, both in the preload and in the run.
    pub(crate) fn of(args: &BenchArgs) -> Self {
        let workload = Self::new(args.keys, args.value_bytes, args.reads_percent());
        if args.documents { workload.with_documents() } else { workload }
    }

    pub(crate) fn new(keys: u64, value_bytes: u32, reads_percent: u32) -> Self {
        Self {
            keys,
            reads_percent,
            value_bytes,
            document: None,
            writes: OperationKind::Put,
            shard_count: 1,
            ycsb: None,
        }
    }

    pub(crate) fn with_mix(self, mix: Mix, seed: u64) -> Self {
        Self { ycsb: Some(Ycsb::new(mix, self.keys, seed)), ..self }
    }

    /// Commits across shards need two shards, and transfers two keys.
    pub(crate) fn with_writes(self, writes: OperationKind, shard_count: u16) -> Self {
        Self { writes, shard_count, ..self }
    }

    /// Makes the values orders in JSON, with as many items as fit.
    fn with_documents(self) -> Self {
        const HEAD: &str = concat!(
            r#"{"id":"order-????????????","state":"open","#,
            r#""customer":{"name":"????????????","city":"????????"},"items":["#
        );
        const ITEM: &str =
            r#"{"sku":"????????","title":"????????????????????????","quantity":2,"price":19.95}"#;
        const TAIL: &str = r#"],"note":""#;
        let value_bytes = self.value_bytes.max(128);
        let before_end = value_bytes as usize - 2;
        let items = (before_end - HEAD.len() - TAIL.len()) / (ITEM.len() + 1);
        let text = format!("{HEAD}{}{TAIL}", vec![ITEM; items].join(","));
        let note = "?".repeat(before_end - text.len());
        Self { value_bytes, document: Some(format!("{text}{note}\"}}").into()), ..self }
    }

    pub(crate) fn sequence(&self, seed: u64, client: usize) -> Sequence {
        let random = SmallRng::seed_from_u64(SEED ^ seed.rotate_left(32) ^ (client as u64 + 1));
        Sequence {
            workload: self.clone(),
            random,
            buffer: BytesMut::new(),
            insert_id: client as u64,
        }
    }

    /// The key and value of a preload.
    pub(crate) fn preload(&self, number: u64) -> (Bytes, Bytes) {
        self.record(number, &mut SmallRng::seed_from_u64(SEED ^ number), &mut BytesMut::new())
    }

    /// A key with its value: random bytes, different for each call, so that compression gives no
    /// advantage.
    fn record(&self, number: u64, random: &mut SmallRng, buffer: &mut BytesMut) -> (Bytes, Bytes) {
        buffer.resize(FIRST_KEY.len() + self.value_bytes as usize, 0);
        let (key_part, value_part) = buffer.split_at_mut(FIRST_KEY.len());
        key_part.copy_from_slice(&key(number));
        random.fill_bytes(value_part);
        for (byte, &fixed) in value_part.iter_mut().zip(self.document.as_deref().unwrap_or(&[])) {
            *byte = if fixed == b'?' { b'a' + *byte % 26 } else { fixed };
        }
        (buffer.split_to(FIRST_KEY.len()).freeze(), buffer.split().freeze())
    }

    /// The second key of a commit. Its hash tag is the first key, with dashes until it leaves that key's shard if it must.
    fn partner(&self, first: &[u8]) -> Bytes {
        let (mut tag, shard) = (first.to_vec(), |key: &[u8]| shard_of_key(key, self.shard_count));
        while self.writes == OperationKind::CommitAcross && shard(&tag) == shard(first) {
            tag.push(b'-');
        }
        [&b"bench-{"[..], &tag, b"}"].concat().into()
    }
}

impl Sequence {
    pub(crate) fn next(&mut self) -> Operation {
        let Self { workload, random, buffer, insert_id } = self;
        let Some(ycsb) = &workload.ycsb else { return self.next_uniform() };
        let kind = ycsb.kind(random);
        let mut record = || workload.record(ycsb.popular(random), random, buffer);
        match kind {
            Kind::Get => Operation::Get(ycsb.key_to_get(random)),
            Kind::Scan => Operation::Scan(ycsb.range(random)),
            Kind::Put => {
                let (key, value) = record();
                Operation::Put(key, value)
            }
            Kind::ReadModifyWrite => {
                let (key, value) = record();
                Operation::ReadModifyWrite(key, value)
            }
            Kind::Insert => {
                *insert_id += INSERT_ID_STEP;
                Operation::Insert(ycsb.new_key(*insert_id), record().1)
            }
        }
    }

    /// Notes that the last insert has succeeded.
    pub(crate) fn acknowledge_insert(&self) {
        if let Some(ycsb) = &self.workload.ycsb {
            ycsb.acknowledge(self.insert_id);
        }
    }

    fn next_uniform(&mut self) -> Operation {
        let workload = &self.workload;
        let number = self.random.random_range(0..workload.keys);
        if self.random.random_range(0..100) < workload.reads_percent {
            self.buffer.extend_from_slice(&key(number));
            return Operation::Get(self.buffer.split().freeze());
        }
        if workload.writes == OperationKind::Transfer {
            let other = (number + self.random.random_range(1..workload.keys)) % workload.keys;
            return Operation::Transfer([number, other].map(|it| Bytes::copy_from_slice(&key(it))));
        }
        let mut record = || workload.record(number, &mut self.random, &mut self.buffer);
        let (key, value) = record();
        if matches!(workload.writes, OperationKind::Commit | OperationKind::CommitAcross) {
            let second = (workload.partner(&key), record().1);
            return Operation::Commit([(key, value), second]);
        }
        Operation::Put(key, value)
    }
}

/// The key with this number.
pub fn key(mut number: u64) -> [u8; 16] {
    let mut key = FIRST_KEY;
    for digit in key.iter_mut().rev().take(KEY_DIGITS) {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_json_of_the_requested_size() {
        for (requested, size) in [(0, 128), (256, 256), (1024, 1024)] {
            let (_, value) = Workload::new(1, requested, 0).with_documents().preload(0);
            assert_eq!(value.len(), size);
            assert!(serde_json::from_slice::<serde_json::Value>(&value).unwrap().is_object());
        }
    }

    #[test]
    fn a_commit_has_two_keys_in_as_many_shards_as_requested() {
        for (writes, shares_shard) in
            [(OperationKind::Commit, true), (OperationKind::CommitAcross, false)]
        {
            let mut sequence = Workload::new(1000, 8, 0).with_writes(writes, 2).sequence(0, 0);
            for _ in 0..100 {
                let Operation::Commit([first, second]) = sequence.next() else {
                    panic!("no commit")
                };
                assert!(first.0 != second.0 && first.1 != second.1);
                assert_eq!(shard_of_key(&first.0, 2) == shard_of_key(&second.0, 2), shares_shard);
            }
        }
    }

    #[test]
    fn a_key_ends_with_its_number() {
        for number in [0, 7, 10_203, 999_999_999] {
            assert_eq!(key(number), format!("bench-{number:010}").as_bytes());
        }
        assert_eq!(Workload::new(10, 0, 0).preload(3), ("bench-0000000003".into(), Bytes::new()));
    }

    #[test]
    fn a_call_reuses_the_buffer_of_the_last_one_but_not_its_value() {
        let mut sequence = Workload::new(10, 256, 0).sequence(0, 0);
        let mut next = || match sequence.next() {
            Operation::Put(_, value) => (value.as_ptr(), value.to_vec()),
            other => panic!("{other:?}"),
        };
        let (first, second) = (next(), next());
        assert_eq!(first.0, second.0);
        assert_ne!(first.1, second.1);
    }

    #[test]
    fn each_client_and_seed_has_its_own_reproducible_sequence() {
        let workload = Workload::new(1000, 16, 50);
        let calls = |seed, client| {
            let mut sequence = workload.sequence(seed, client);
            (0..100).map(|_| sequence.next()).collect::<Vec<_>>()
        };
        assert_eq!(calls(0, 3), calls(0, 3));
        assert_ne!(calls(0, 3), calls(0, 4));
        assert!((0..64).all(|client| calls(1, client) != calls(0, 3)));
    }

    #[test]
    fn operations_match_the_requested_ratio_and_sizes() {
        for (percent, expected) in [(0, 0..=0), (50, 4700..=5300), (100, 10_000..=10_000)] {
            let mut sequence = Workload::new(10, 100, percent).sequence(0, 0);
            let mut gets = 0;
            for _ in 0..10_000 {
                match sequence.next() {
                    Operation::Get(key) => {
                        assert_eq!(key.len(), 16);
                        gets += 1;
                    }
                    Operation::Put(key, value) => assert_eq!((key.len(), value.len()), (16, 100)),
                    other => panic!("{other:?}"),
                }
            }
            assert!(expected.contains(&gets), "{percent} %: {gets}");
        }
    }
}
