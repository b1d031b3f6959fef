//! Three regions of two shards in memory, with the real state machine.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::{Rng as _, rngs::StdRng};
use tombolo_core::{
    Actor, Change, Command, Content, HybridTime, NamespaceId, Outcome, RegionId, RequestId, Rule,
    ShardId, ShardState as _,
    catalog::Namespace,
    command::{EraseRecords, Ingest, Operation, Write, WriteOutcome},
    element::user_key,
    execute,
    key_hash::hash_of_key,
    level,
    split::{ShardMap, ShardTree},
    stamp::{Purpose, Stamp},
    testing::MemoryState,
};
use tombolo_proto::v1::{ExportChangesResponse, NamespaceChanges};

use crate::log::Log;

pub(crate) const NS: NamespaceId = NamespaceId(16);
pub(crate) const START_MS: u64 = 10_000_000;

pub(crate) fn actor(region: usize) -> Actor {
    Actor { region: RegionId(u16::try_from(region).unwrap() + 1), incarnation: 1 }
}

pub(crate) fn map() -> ShardMap {
    ShardMap::new(ShardTree::new(2))
}

#[derive(Clone)]
pub(crate) struct World {
    pub(crate) rule: Rule,
    pub(crate) now: u64,
    pub(crate) skew: [i64; 3],
    pub(crate) states: [[MemoryState; 2]; 3],
    /// What each region has applied, in order: the shard, the time, and the change.
    pub(crate) logs: [Vec<(usize, u64, Change)>; 3],
    /// The time of an erasure of all keys, once the catalog has it.
    pub(crate) erased: Option<u64>,
    /// Whether the archive has the intents of changes, as from release level 6 on.
    pub(crate) has_intents: bool,
    /// By the numbers of requests, the hashes of the keys of commits over both shards.
    spans: BTreeMap<u64, Vec<u64>>,
    requests: u64,
}

impl World {
    pub(crate) fn new(rule: Rule) -> Self {
        let state = || MemoryState { level: level::NEWEST, ..MemoryState::default() };
        let states = [(); 3].map(|()| [state(), state()]);
        Self {
            rule,
            now: START_MS,
            skew: [0; 3],
            states,
            logs: Default::default(),
            erased: None,
            has_intents: true,
            spans: BTreeMap::new(),
            requests: 0,
        }
    }

    pub(crate) fn time(&self) -> HybridTime {
        HybridTime::new(self.now, 0).unwrap()
    }

    pub(crate) fn state(&self, region: usize, key: &[u8]) -> &MemoryState {
        &self.states[region][usize::from(map().shard_of(key).0)]
    }

    /// An empty write.
    pub(crate) fn by(&self, user: &'static str, purpose: Purpose) -> Write {
        let stamp = Some(Box::new(Stamp { user: user.into(), purpose, ..Stamp::default() }));
        Write {
            stamp,
            ..Write::new(&Namespace { id: NS, rule: self.rule, ..Namespace::default_namespace() })
        }
    }

    /// Executes a write in each shard of its keys, and returns the number of its deltas.
    pub(crate) fn write(&mut self, region: usize, write: &Write) -> usize {
        self.requests += 1;
        let time = HybridTime::new(self.now.saturating_add_signed(self.skew[region]), 0).unwrap();
        let request = Some(RequestId { client: 7, number: self.requests });
        let shard_of = |key: &Bytes| usize::from(map().shard_of(key).0);
        if write
            .written_keys()
            .any(|key| Some(shard_of(key)) != write.written_keys().next().map(shard_of))
        {
            self.spans
                .insert(self.requests, write.written_keys().map(|key| hash_of_key(key)).collect());
        }
        let mut deltas = 0;
        for shard in (0..2).filter(|&shard| write.written_keys().any(|key| shard_of(key) == shard))
        {
            let mut part = Write { actor: actor(region), time, request, ..write.clone() };
            part.operations.retain(|it| shard_of(&it.key) == shard);
            part.mutations.retain(|it| shard_of(&it.key) == shard);
            let (outcome, count) = self.execute(region, shard, &Command::Write(part));
            assert!(matches!(outcome, Outcome::Write(Ok(WriteOutcome::Written(_)))), "{outcome:?}");
            deltas += count;
        }
        deltas
    }

    pub(crate) fn execute(
        &mut self,
        region: usize,
        shard: usize,
        command: &Command,
    ) -> (Outcome, usize) {
        let state = &mut self.states[region][shard];
        let before = state.frontier(NS);
        let Ok(outcome) = execute(state, command);
        let changes = state.changes_above(NS, &before);
        let count = changes.iter().map(|change| change.deltas.len()).sum();
        self.logs[region].extend(changes.into_iter().map(|change| (shard, self.now, change)));
        (outcome, count)
    }

    /// Deletes what an erasure covers of a key: by default, everything.
    pub(crate) fn erase(&mut self, region: usize, key: &Bytes) {
        let (time, shard) = (self.time(), usize::from(map().shard_of(key).0));
        let until = self.erased.and_then(|ms| HybridTime::new(ms, 0)).unwrap_or(time);
        let stored = self.state(region, key).records_in(NS).map(|(stored, _)| stored);
        let stored = stored.filter(|stored| user_key(self.rule, stored) == key);
        let records = stored.map(|stored| (stored.clone(), until)).collect();
        let erase =
            EraseRecords { namespace: NS, rule: self.rule, actor: actor(region), time, records };
        self.execute(region, shard, &Command::EraseRecords(erase));
    }

    pub(crate) fn deliver(&mut self, source: usize, target: usize, shard: usize) {
        let changes =
            self.states[source][shard].changes_above(NS, &self.states[target][shard].frontier(NS));
        let (local, source, time) = (actor(target), actor(source), self.time());
        self.execute(
            target,
            shard,
            &Command::Ingest(Ingest {
                namespace: NS,
                rule: self.rule,
                local,
                source,
                time,
                changes,
            }),
        );
    }

    pub(crate) fn settle(&mut self) {
        for (source, target) in [(1, 0), (2, 0), (0, 1), (0, 2)] {
            (0..2).for_each(|shard| self.deliver(source, target, shard));
        }
    }

    /// A region's changes, as an archive would have them in segment 1.
    pub(crate) fn log(&self, region: usize) -> Log {
        let mut log = Log::new(map().tree()).unwrap();
        for (shard, arrived, change) in &self.logs[region] {
            let commit = change
                .request
                .and_then(|it| self.spans.get(&it.id.number))
                .cloned()
                .unwrap_or_default();
            let mut change = Change { commit, ..change.clone() };
            if let Some(stamp) = change.stamp.as_mut().filter(|_| !self.has_intents) {
                stamp.intents = None;
            }
            let changes = vec![change.to_bytes()];
            let namespaces = vec![NamespaceChanges {
                namespace_id: NS.0,
                rule: self.rule.to_byte().into(),
                changes,
                ..Default::default()
            }];
            let (shard, hybrid_time) = (
                ShardId(u16::try_from(*shard).unwrap()).0.into(),
                HybridTime::new(*arrived, 0).unwrap().to_bits(),
            );
            log.add(
                1,
                ExportChangesResponse { shard, hybrid_time, namespaces, ..Default::default() },
                |_| true,
            )
            .unwrap();
        }
        log
    }

    pub(crate) fn balance(&self, region: usize, account: &Bytes) -> i64 {
        let record = self.state(region, account).records.get(&(NS, account.clone()));
        record
            .and_then(|record| record.live_at(self.time()).next())
            .map_or(0, |(_, value)| number(value))
    }

    /// Moves a random amount between two of so many accounts.
    pub(crate) fn transfer(
        &mut self,
        region: usize,
        user: &'static str,
        accounts: usize,
        random: &mut StdRng,
    ) {
        let (first, amount) =
            (random.random_range(0..accounts), random.random_range(1..1_000_000_000));
        let second = (first + random.random_range(1..accounts)) % accounts;
        let operations =
            [(account(first), amount), (account(second), -amount)].map(|(key, amount)| Operation {
                content: Content::value((self.balance(region, &key) + amount).to_string()),
                key,
                context: None,
            });
        self.write(
            region,
            &Write { operations: operations.into(), ..self.by(user, Purpose::Request) },
        );
    }
}

pub(crate) fn account(number: usize) -> Bytes {
    format!("account-{number}").into()
}

pub(crate) fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// As `sized` of the tests' support, which would link the server.
pub(crate) fn sized<T>(small: T, full: T) -> T {
    if std::env::var_os("TOMBOLO_FULL_SIZE").is_some() { full } else { small }
}
