//! Groups writes into batches for one shard each, and decides when a batch is sent. Pure.
//!
//! The writer sends a batch when it is full, or when its shard has no other in flight. So a single
//! write never waits for others, and under load, batches grow without a timer.
//!
//! Invariant: a key is in at most one of the batches that are queued or in flight. Its next write
//! is queued when that batch has finished, so the writes of a key are applied in their order,
//! whatever happens to a batch on its way. A mutation takes the next mutations of its key into its
//! batch, so that a large set does not need a commit for each element.

use super::write::Write;
use bytes::Bytes;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use tombolo_core::id::ShardId;
use tombolo_core::key::BATCH_OPERATIONS_MAX;

/// Maximum number of batches in flight for each shard. The leader packs several into one log entry.
const IN_FLIGHT_MAX: usize = 8;
/// The server's limit for the typed operations of a commit.
const OPERATIONS_MAX: usize = 1024;

/// The keys that are queued or in flight, each with its later writes.
type Keys = HashMap<Bytes, VecDeque<Write>>;

/// Writes to keys of one shard. Only adjacent mutations share a key.
#[derive(Debug)]
pub(super) struct Batch {
    shard: ShardId,
    pub(super) writes: Vec<Write>,
}

#[derive(Debug)]
pub(super) struct Queue {
    /// Maximum size of a batch. A larger write is a batch of its own.
    batch_bytes_max: usize,
    shards: BTreeMap<ShardId, Shard>,
    keys: Keys,
    /// The size of all unfinished writes.
    bytes: usize,
}

#[derive(Debug, Default)]
struct Shard {
    queued: VecDeque<Write>,
    queued_bytes: usize,
    /// The number of batches.
    in_flight: usize,
}

impl Queue {
    pub(super) fn new(batch_bytes_max: usize) -> Self {
        Self { batch_bytes_max, shards: BTreeMap::new(), keys: HashMap::new(), bytes: 0 }
    }

    /// The size of all unfinished writes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a write. Returns the batch that can be sent now, if any.
    pub(super) fn add(&mut self, shard: ShardId, write: Write) -> Option<Batch> {
        self.bytes += write.bytes();
        match self.keys.entry(write.key.clone()) {
            Entry::Occupied(mut later) => {
                later.get_mut().push_back(write);
                None
            }
            Entry::Vacant(vacant) => {
                vacant.insert(VecDeque::new());
                let queue = self.shards.entry(shard).or_default();
                queue.add(write);
                queue.next_batch(shard, self.batch_bytes_max, &mut self.keys)
            }
        }
    }

    /// Removes a batch whose writes have been acknowledged or have failed. Returns the next one to
    /// send, if any.
    pub(super) fn finish(&mut self, batch: &Batch) -> Option<Batch> {
        let queue = self.shards.entry(batch.shard).or_default();
        queue.in_flight -= 1;
        self.bytes -= batch.writes.iter().map(Write::bytes).sum::<usize>();
        for of_key in batch.writes.chunk_by(|left, right| left.key == right.key) {
            let key = &of_key[0].key;
            match self.keys.get_mut(key).and_then(VecDeque::pop_front) {
                Some(next) => queue.add(next),
                None => drop(self.keys.remove(key)),
            }
        }
        queue.next_batch(batch.shard, self.batch_bytes_max, &mut self.keys)
    }
}

impl Shard {
    fn add(&mut self, write: Write) {
        self.queued_bytes += write.bytes();
        self.queued.push_back(write);
    }

    fn next_batch(&mut self, shard: ShardId, bytes_max: usize, keys: &mut Keys) -> Option<Batch> {
        let is_full = BATCH_OPERATIONS_MAX <= self.queued.len() || bytes_max <= self.queued_bytes;
        let in_flight_max = if is_full { IN_FLIGHT_MAX } else { 1 };
        if self.queued.is_empty() || in_flight_max <= self.in_flight {
            return None;
        }
        let (mut writes, mut key_count, mut bytes, mut operations) = (Vec::new(), 0, 0, 0);
        // Reserves room for a write. The first one always fits.
        let mut reserve = |write: &Write, is_first: bool| {
            let needed = (bytes + write.bytes(), operations + write.operations());
            let fits = is_first || (needed.0 <= bytes_max && needed.1 <= OPERATIONS_MAX);
            if fits {
                (bytes, operations) = needed;
            }
            fits
        };
        while key_count < BATCH_OPERATIONS_MAX
            && let Some(next) = self.queued.pop_front_if(|next| reserve(next, key_count == 0))
        {
            key_count += 1;
            self.queued_bytes -= next.bytes();
            let later = keys.get_mut(&next.key).filter(|_| next.is_mutation());
            writes.push(next);
            let Some(later) = later else { continue };
            while let Some(next) = later.pop_front_if(|it| it.is_mutation() && reserve(it, false)) {
                writes.push(next);
            }
        }
        self.in_flight += 1;
        Some(Batch { shard, writes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operations;
    use crate::bulk::write::Change;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    const SHARD: ShardId = ShardId(0);
    const BYTES_MAX: usize = 1000;

    fn write(number: u64, key: impl Into<Bytes>, value_bytes: usize) -> Write {
        Write { number, key: key.into(), change: Change::Put(vec![0; value_bytes].into()) }
    }

    fn numbers(batch: Option<Batch>) -> Vec<u64> {
        batch.map_or_else(Vec::new, |it| it.writes.iter().map(|write| write.number).collect())
    }

    #[test]
    fn a_single_write_is_sent_immediately_and_later_ones_share_a_batch() {
        let mut queue = Queue::new(BYTES_MAX);
        let first = queue.add(SHARD, write(0, "a", 1)).expect("a batch");
        assert!(queue.add(SHARD, write(1, "b", 1)).is_none());
        assert!(queue.add(SHARD, write(2, "c", 1)).is_none());
        assert_eq!(numbers(queue.add(ShardId(1), write(3, "d", 1))), [3]);
        assert_eq!(numbers(queue.finish(&first)), [1, 2]);
    }

    #[test]
    fn full_batches_are_sent_while_others_are_in_flight() {
        let mut queue = Queue::new(usize::MAX);
        let keys = (0..).map(|number: u64| write(number, number.to_string(), 1));
        let batches: Vec<Batch> =
            keys.take(10_000).filter_map(|write| queue.add(SHARD, write)).collect();
        assert_eq!(batches.len(), IN_FLIGHT_MAX);
        assert_eq!(batches[0].writes.len(), 1);
        assert!(batches[1..].iter().all(|it| it.writes.len() == BATCH_OPERATIONS_MAX));
    }

    #[test]
    fn a_batch_is_limited_in_bytes_unless_it_has_only_one_write() {
        let mut queue = Queue::new(BYTES_MAX);
        let first = queue.add(SHARD, write(0, "a", 5000)).expect("a batch");
        assert!(queue.add(SHARD, write(1, "b", 600)).is_none());
        assert_eq!(numbers(queue.add(SHARD, write(2, "c", 600))), [1]);
        assert!(queue.add(SHARD, write(3, "d", 300)).is_none());
        assert_eq!(queue.bytes(), 6504);
        assert!(queue.finish(&first).is_none());
        assert_eq!(queue.bytes(), 1503);
    }

    #[test]
    fn mutations_of_a_key_share_a_batch_up_to_the_limit_or_another_kind_of_write() {
        let mut queue = Queue::new(usize::MAX);
        let change = Change::Mutate(Operations::new().insert_all(["x", "y"]).into_proto());
        let mutation = |number| Write { number, key: "a".into(), change: change.clone() };
        let mut batch = queue.add(SHARD, mutation(0));
        for number in 1..600 {
            assert!(queue.add(SHARD, mutation(number)).is_none());
        }
        assert!(queue.add(SHARD, write(600, "a", 1)).is_none());
        assert!(queue.add(SHARD, mutation(601)).is_none());
        for expected in [1..513, 513..600, 600..601, 601..602] {
            batch = queue.finish(&batch.expect("a batch"));
            let numbers = batch.iter().flat_map(|it| &it.writes).map(|it| it.number);
            assert!(numbers.eq(expected));
        }
        assert!(queue.finish(&batch.expect("a batch")).is_none());
        assert_eq!((queue.bytes(), queue.keys.len()), (0, 0));
    }

    #[test]
    fn writes_of_a_key_are_sent_in_order_and_never_together() {
        let mut random = StdRng::seed_from_u64(1);
        let mut queue = Queue::new(BYTES_MAX);
        let mut in_flight: Vec<Batch> = Vec::new();
        let mut last = BTreeMap::new();
        let mut finished = 0;
        for number in 0.. {
            let may_add = in_flight.is_empty() || random.random_bool(0.7);
            let batch = if number < 20_000 && may_add {
                let (key, bytes) = (random.random_range(0..300u32), random.random_range(0..50));
                queue.add(SHARD, write(number, key.to_string(), bytes))
            } else if in_flight.is_empty() {
                break;
            } else {
                let batch = in_flight.swap_remove(random.random_range(0..in_flight.len()));
                finished += batch.writes.len();
                queue.finish(&batch)
            };
            for write in batch.iter().flat_map(|batch| &batch.writes) {
                let is_busy = |other: &Write| other.key == write.key;
                assert!(!in_flight.iter().flat_map(|it| &it.writes).any(is_busy));
                assert!(last.insert(write.key.clone(), write.number) < Some(write.number));
            }
            in_flight.extend(batch);
        }
        assert!(finished > 10_000);
        assert_eq!((queue.bytes(), queue.keys.len()), (0, 0));
    }
}
