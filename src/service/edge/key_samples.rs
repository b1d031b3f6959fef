//! A random sample of the keys that clients have requested from this node in the last minute.
//!
//! Each period begins by taking every request. Whenever it is full, it drops half of its samples and
//! halves its rate. So quiet nodes count exactly, and most requests of busy ones only draw a number.
//!
//! Invariants:
//! * Keys are only in memory, and only those of namespaces that this region holds.
//! * A request counts on the first node of the region that it reaches.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tombolo_core::{NamespaceId, access::Verb, key::check_key};
use tombolo_proto::v1 as pb;

use super::{
    access::{Allowed, Caller},
    gateway::{CallOptions, Gateway},
};

/// The periods that count, besides the current one.
pub const RECENT_PERIODS: usize = 12;
/// The bounds of one period.
const SAMPLES_MAX: usize = 1024;
const KEY_BYTES_MAX: usize = 128 << 10;

/// One use of a key.
#[derive(Clone, Debug)]
pub struct KeySample {
    pub namespace: NamespaceId,
    pub key: Bytes,
    pub is_write: bool,
    /// How many halvings it survives.
    level: u32,
}

#[derive(Clone, Debug)]
struct Period {
    start: Instant,
    halvings: u32,
    samples: Vec<KeySample>,
    key_bytes: usize,
}

impl Default for Period {
    fn default() -> Self {
        Self { start: Instant::now(), halvings: 0, samples: Vec::new(), key_bytes: 0 }
    }
}

impl Period {
    fn retain(&mut self, keeps: impl Fn(&KeySample) -> bool) {
        self.samples.retain(keeps);
        self.key_bytes = self.samples.iter().map(|it| it.key.len()).sum();
    }

    fn add(&mut self, sample: KeySample) {
        if sample.level < self.halvings {
            return;
        }
        self.key_bytes += sample.key.len();
        self.samples.push(sample);
        while SAMPLES_MAX < self.samples.len() || KEY_BYTES_MAX < self.key_bytes {
            self.halvings += 1;
            let halvings = self.halvings;
            self.retain(|it| halvings <= it.level);
        }
    }
}

#[derive(Debug, Default)]
pub struct KeySamples {
    /// That of `current`, for requests to read without the lock.
    halvings: AtomicU32,
    current: Mutex<Period>,
    /// Oldest first. Locked before `current`.
    earlier: Mutex<VecDeque<Period>>,
}

impl KeySamples {
    /// Begins a period, and forgets the oldest one and the namespaces that are not to be kept.
    pub fn advance(&self, keeps: impl Fn(NamespaceId) -> bool) {
        let mut earlier = self.earlier.lock();
        earlier.push_back(std::mem::take(&mut *self.current.lock()));
        self.halvings.store(0, Ordering::Relaxed);
        if RECENT_PERIODS < earlier.len() {
            earlier.pop_front();
        }
        let samples = earlier.iter().flat_map(|it| &it.samples);
        let mut gone = BTreeSet::from_iter(samples.map(|it| it.namespace));
        gone.retain(|&it| !keeps(it));
        if !gone.is_empty() {
            earlier.iter_mut().for_each(|period| period.retain(|it| !gone.contains(&it.namespace)));
        }
    }

    /// Calls `visit` with each sample, and the uses per second that it stands for.
    pub fn each(&self, mut visit: impl FnMut(&KeySample, f64)) {
        let earlier = self.earlier.lock();
        let current = self.current.lock().clone();
        let seconds = earlier.front().unwrap_or(&current).start.elapsed().as_secs_f64().max(1.0);
        for period in earlier.iter().chain([&current]) {
            let rate = f64::from(period.halvings).exp2() / seconds;
            period.samples.iter().for_each(|sample| visit(sample, rate));
        }
    }
}

/// A request that names keys.
pub trait NamesKeys {
    const VERB: Verb;
    fn namespace(&self) -> &str;
    fn keys(&self) -> impl IntoIterator<Item = &Bytes>;
}

macro_rules! names_keys {
    ($($request:ident $verb:ident |$it:ident| $keys:expr,)*) => {$(
        impl NamesKeys for pb::$request {
            const VERB: Verb = Verb::$verb;

            fn namespace(&self) -> &str {
                &self.namespace
            }

            fn keys(&self) -> impl IntoIterator<Item = &Bytes> {
                let $it = self;
                $keys
            }
        }
    )*};
}

names_keys! {
    GetRequest Read |it| [&it.key],
    BatchGetRequest Read |it| &it.keys,
    PutRequest Write |it| [&it.key],
    DeleteRequest Write |it| [&it.key],
    MutateRequest Write |it| [&it.key],
    TouchRequest Write |it| [&it.key],
    CommitRequest Write |it| it.writes.iter().map(|write| &write.key),
}

impl Gateway {
    /// Offers the keys of a request to the sample.
    pub fn sample_keys<M: NamesKeys>(&self, message: &M, call: &CallOptions) {
        if call.is_from_node {
            return;
        }
        for key in message.keys() {
            let level = rand::random::<u32>().trailing_zeros();
            if self.key_samples().halvings.load(Ordering::Relaxed) <= level {
                self.sample_key((message.namespace(), key), M::VERB, level, call);
            }
        }
    }

    /// Skips a use that is going to be refused for its key, or redirected.
    fn sample_key(&self, (name, key): (&str, &[u8]), verb: Verb, level: u32, call: &CallOptions) {
        let Some(namespace) = self.shards().catalog().current().named(name).map(|it| it.id) else {
            return;
        };
        let allowed = self.sampled_namespace(namespace, verb, &call.caller);
        if check_key(key).is_err() || !allowed.is_some_and(|it| it.allows(verb, key)) {
            return;
        }
        let (shard, is_write) = (self.topology().shard_of(key), verb == Verb::Write);
        if is_write
            && call.no_forward
            && self.shards().leader_of(shard) != Some(self.topology().node)
        {
            return;
        }
        // A copy, because the key shares its buffer with the value.
        let key = Bytes::copy_from_slice(key);
        let mut current = self.key_samples().current.lock();
        current.add(KeySample { namespace, key, is_write, level });
        self.key_samples().halvings.store(current.halvings, Ordering::Relaxed);
    }

    /// Whether this node may have keys of a namespace in its sample.
    pub fn may_sample(&self, id: NamespaceId) -> bool {
        let (topology, catalog) = (self.topology(), self.shards().catalog().current());
        catalog.with_id(id).is_some_and(|it| catalog.shared_number(it).is_none())
            && topology.policies.of(id).is_none_or(|it| it.policy.version.holds(topology.region))
            && self.shards().catalog_shard().policies().holds(id)
    }

    /// A namespace that may be sampled, if the caller has a grant there.
    pub fn sampled_namespace(
        &self,
        id: NamespaceId,
        verb: Verb,
        caller: &Caller,
    ) -> Option<Allowed> {
        let namespace = Arc::clone(self.shards().catalog().current().with_id(id)?);
        Allowed::new(&namespace, &[verb], caller).filter(|_| self.may_sample(id))
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    fn sample(namespace: u32, key: String, level: u32) -> KeySample {
        KeySample { namespace: NamespaceId(namespace), key: key.into(), is_write: false, level }
    }

    #[test]
    fn a_busy_period_stays_bounded_and_estimates_a_hot_key() {
        for width in [8, 500] {
            let (mut period, mut random) = (Period::default(), StdRng::seed_from_u64(1));
            for number in 0..40_000 {
                let key =
                    if number % 2 == 0 { "hot".to_owned() } else { format!("{number:width$}") };
                period.add(sample(1, key, random.random::<u32>().trailing_zeros()));
                assert!(period.samples.len() <= SAMPLES_MAX && period.key_bytes <= KEY_BYTES_MAX);
            }
            let hot = period.samples.iter().filter(|it| it.key == "hot").count() << period.halvings;
            assert!((15_000..25_000).contains(&hot), "{hot}");
        }
    }

    #[test]
    fn keys_are_forgotten_with_their_namespace_or_after_a_minute() {
        let samples = KeySamples::default();
        let namespaces = || {
            let mut found = Vec::new();
            samples.each(|it, _| found.push(it.namespace.0));
            found
        };
        (1..=2).for_each(|it| samples.current.lock().add(sample(it, "k".to_owned(), 0)));
        assert_eq!(namespaces(), [1, 2]);
        samples.advance(|it| it.0 == 2);
        assert_eq!(namespaces(), [2]);
        (0..RECENT_PERIODS).for_each(|_| samples.advance(|_| true));
        assert!(namespaces().is_empty());
    }
}
