//! The six core workloads of YCSB: which operation comes next, and on which keys.
//!
//! Invariants:
//! * A client's operations depend only on the seed and its number, except for the keys that workload D reads.
//! * Only preloaded keys, and keys whose insert was acknowledged, are read.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use crate::workload::{Kind, ScanRange, key};
use crate::zipf;

const SCAN_KEYS_MAX: u64 = 100;

/// One of YCSB's core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mix {
    /// 50% gets, 50% puts
    A,
    /// 95% gets, 5% puts
    B,
    /// Only gets
    C,
    /// 95% gets that prefer the newest keys, 5% inserts
    D,
    /// 95% scans of 1 to 100 keys, 5% inserts
    E,
    /// 50% gets, 50% gets that are followed by a put
    F,
}

impl Mix {
    /// Its operations, with their percentages.
    pub(crate) const fn shares(self) -> &'static [(Kind, u32)] {
        match self {
            Self::A => &[(Kind::Get, 50), (Kind::Put, 50)],
            Self::B => &[(Kind::Get, 95), (Kind::Put, 5)],
            Self::C => &[(Kind::Get, 100)],
            Self::D => &[(Kind::Get, 95), (Kind::Insert, 5)],
            Self::E => &[(Kind::Scan, 95), (Kind::Insert, 5)],
            Self::F => &[(Kind::Get, 50), (Kind::ReadModifyWrite, 50)],
        }
    }
}

/// Chooses operations and keys. Clones share the acknowledged inserts.
#[derive(Clone, Debug)]
pub(crate) struct Ycsb {
    mix: Mix,
    /// The number of preloaded keys.
    keys: u64,
    seed: u64,
    /// In workload D, the ids of the acknowledged inserts, oldest first.
    inserted: Arc<Mutex<Vec<u64>>>,
}

impl Ycsb {
    pub(crate) fn new(mix: Mix, keys: u64, seed: u64) -> Self {
        Self { mix, keys, seed, inserted: Arc::default() }
    }

    pub(crate) fn kind(&self, random: &mut SmallRng) -> Kind {
        let shares = self.mix.shares();
        let is_first = random.random_range(0..100) < shares[0].1;
        shares[usize::from(!is_first)].0
    }

    /// The number of a preloaded key.
    pub(crate) fn popular(&self, random: &mut SmallRng) -> u64 {
        zipf::scrambled(self.keys, random)
    }

    pub(crate) fn key_to_get(&self, random: &mut SmallRng) -> Bytes {
        if self.mix != Mix::D {
            return stored_key(self.popular(random));
        }
        // The number of draws depends on the other clients, and must not shift this client's sequence.
        let mut random = SmallRng::seed_from_u64(random.random());
        let count = self.keys + self.inserted().len() as u64;
        let position = count - zipf::rank(count, &mut random);
        match position.checked_sub(self.keys).and_then(|it| usize::try_from(it).ok()) {
            Some(index) => {
                let id = self.inserted()[index];
                self.new_key(id)
            }
            None => stored_key(position),
        }
    }

    /// The range ends after `limit` preloaded keys. That changes no result, but etcd counts all keys of a range,
    /// whatever the limit.
    pub(crate) fn range(&self, random: &mut SmallRng) -> ScanRange {
        let first = self.popular(random);
        let limit = random.random_range(1..=SCAN_KEYS_MAX).min(self.keys - first);
        ScanRange { start: stored_key(first), end: stored_key(first + limit), limit }
    }

    /// The key of an insert, which sorts directly after a random preloaded key.
    pub(crate) fn new_key(&self, id: u64) -> Bytes {
        let suffix = format!("-{}-{id}", self.seed);
        [&key(zipf::scatter(id, self.keys))[..], suffix.as_bytes()].concat().into()
    }

    /// Lets all clients read the key of an insert.
    pub(crate) fn acknowledge(&self, id: u64) {
        if self.mix == Mix::D {
            self.inserted().push(id);
        }
    }

    fn inserted(&self) -> MutexGuard<'_, Vec<u64>> {
        self.inserted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stored_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&key(number))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::workload::{Operation, Workload};

    fn workload(mix: Mix, seed: u64) -> Workload {
        Workload::new(10_000, 8, 0).with_mix(mix, seed)
    }

    fn operations(workload: &Workload, client: usize) -> Vec<Operation> {
        let mut sequence = workload.sequence(0, client);
        (0..10_000).map(|_| sequence.next()).collect()
    }

    #[test]
    fn each_mix_has_the_shares_of_ycsb_and_is_reproducible() {
        for (mix, first, expected, second) in [
            (Mix::A, Kind::Get, 5000, Kind::Put),
            (Mix::B, Kind::Get, 9500, Kind::Put),
            (Mix::C, Kind::Get, 10_000, Kind::Get),
            (Mix::D, Kind::Get, 9500, Kind::Insert),
            (Mix::E, Kind::Scan, 9500, Kind::Insert),
            (Mix::F, Kind::Get, 5000, Kind::ReadModifyWrite),
        ] {
            let all = operations(&workload(mix, 0), 0);
            let count = all.iter().filter(|it| it.kind() == first).count();
            assert!(count.abs_diff(expected) < 200, "{mix:?}: {count}");
            assert!(all.iter().all(|it| [first, second].contains(&it.kind())), "{mix:?}");
            assert!(all == operations(&workload(mix, 0), 0), "{mix:?}");
        }
    }

    #[test]
    fn scans_have_1_to_100_keys_and_no_client_or_seed_repeats_an_insert() {
        let (mut limits, mut keys) = (BTreeSet::new(), BTreeSet::new());
        for (seed, client) in [(0, 0), (0, 1), (1, 0)] {
            for operation in operations(&workload(Mix::E, seed), client) {
                match operation {
                    Operation::Scan(range) => limits.extend([range.limit]),
                    Operation::Insert(key, _) => assert!(keys.insert(key)),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert!(limits.into_iter().eq(1..=100));
    }

    #[test]
    fn gets_prefer_the_newest_key_whose_insert_was_acknowledged() {
        let workload = workload(Mix::D, 0);
        let mut writer = workload.sequence(0, 1);
        let mut insert = |is_acknowledged| {
            let key = (0..1000).find_map(|_| match writer.next() {
                Operation::Insert(key, _) => Some(key),
                _ => None,
            });
            if is_acknowledged {
                writer.acknowledge_insert();
            }
            Operation::Get(key.unwrap())
        };
        let gets = [insert(true), insert(true), insert(false)];

        let all = operations(&workload, 0);

        // The weights of 10,002 ranks add up to 10.2.
        let [older, newest, failed] = gets.map(|get| all.iter().filter(|it| **it == get).count());
        assert!(older.abs_diff(468) < 100 && newest.abs_diff(930) < 120, "{older} {newest}");
        assert_eq!(failed, 0);
    }
}
