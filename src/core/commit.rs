//! Commits over several shards of a region: their parts, the steps that shards execute, and the locks.
//!
//! A [coordinator](coordinate) divides a write into a [`Part`] for each shard, and stores nothing. The part with the
//! highest hash is the *decider*. The others are prepared, which locks their keys. Then the decider executes its part and
//! stores the [`Verdict`], and the others finish accordingly.
//!
//! Invariants:
//! * The first verdict of an attempt stays. Once it is forgotten, the attempt counts as aborted.
//! * Nothing changes a locked key, so a part that was prepared can be executed.
//! * A shard does not split while it has a prepared part. Its children inherit verdicts and [`Marks`].
//! * Nothing that holds a lock waits for a link, or for a lock with a lower hash.
//!
//! Not here: the effect of each step, and of other commands on locked keys ([`mod@crate::execute`]).

mod coordinator;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub use self::coordinator::{Call, Reply, Shards, coordinate, forget, resolve};
use crate::{
    command::{Answer, Rejection, Write, WriteResult},
    element::user_key,
    execute::ShardState,
    hlc::HybridTime,
    id::{Actor, NamespaceId, RequestId},
    key_hash::hash_of_key,
    request::RequestKey,
    split::ShardMap,
};

/// One try of a coordinator. All its parts have its time, so that under `lww` they normally win or lose together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt {
    pub time: HybridTime,
    /// Random.
    pub number: u64,
}

/// The checks and writes of a request in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The highest hash of its keys. It names the part, and finds its shard after any split.
    pub hash: u64,
    pub write: Write,
    /// The time at which its checks see values expire. It may have waited since the attempt began.
    pub checked_at: HybridTime,
    /// With the fingerprint of the whole request.
    pub request: RequestKey,
    /// The hashes of all keys that the request writes ([`crate::Change::commit`]).
    pub written: Vec<u64>,
    /// The positions of its checks and mutations in the request.
    pub checks: Vec<usize>,
    pub mutations: Vec<usize>,
}

impl Part {
    /// The parts of a write, in order of their hashes.
    pub fn divide(write: &Write, id: RequestId, time: HybridTime, map: &ShardMap) -> Vec<Self> {
        let request = RequestKey { id, fingerprint: write.fingerprint() };
        let written =
            Vec::from_iter(BTreeSet::from_iter(write.written_keys().map(|key| hash_of_key(key))));
        let mut hashes = BTreeMap::new();
        for key in write.keys() {
            let highest = hashes.entry(map.shard_of(key)).or_default();
            *highest = hash_of_key(key).max(*highest);
        }
        let part = |(shard, hash)| {
            let is_own = |key: &Bytes| map.shard_of(key) == shard;
            let (checks, own_checks) =
                write.checks.iter().cloned().enumerate().filter(|(_, it)| is_own(&it.key)).unzip();
            let (mutations, own_mutations) = write
                .mutations
                .iter()
                .cloned()
                .enumerate()
                .filter(|(_, it)| is_own(&it.key))
                .unzip();
            let operations =
                write.operations.iter().filter(|it| is_own(&it.key)).cloned().collect();
            let write = Write {
                time,
                request: Some(id),
                checks: own_checks,
                operations,
                mutations: own_mutations,
                ..*write
            };
            Self {
                hash,
                write,
                checked_at: time,
                request,
                written: written.clone(),
                checks,
                mutations,
            }
        };
        let mut parts = Vec::from_iter(hashes.into_iter().map(part));
        parts.sort_by_key(|it| it.hash);
        parts
    }
}

/// What the decider has recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// For the hash of each prepared part, its [`Prepared::number`]. A `Prepare` that arrives again gets another one.
    Committed(BTreeMap<u64, u64>),
    Aborted,
}

/// A command of the protocol. Its leader [stamps](Self::stamp) it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Evaluates a part, stores it, and locks its checked and written keys.
    Prepare { attempt: Attempt, part: Box<Part>, decider: u64 },
    /// Executes the decider's part if `verdict` commits, and records the outcome. `failure` becomes the request's result.
    Decide { attempt: Attempt, part: Box<Part>, verdict: Verdict, failure: Option<Answer> },
    /// Unlocks a part, and executes it if the verdict names it. The request's result is kept from `time` on.
    Finish { attempt: Attempt, verdict: Verdict, time: HybridTime },
    /// Returns the verdict, and aborts an attempt that has none.
    Resolve(Attempt),
    /// Drops a verdict whose parts have all finished.
    Forget(Attempt),
    /// Notes that every shard of the region has its part of a request ([`crate::command::Spread`]).
    Confirm(RequestId),
}

impl Step {
    /// Adds what the leader knows when it proposes the step.
    pub fn stamp(&mut self, actor: Actor, now: HybridTime) {
        match self {
            Self::Prepare { part, .. } | Self::Decide { part, .. } => {
                (part.write.actor, part.checked_at) = (actor, now.max(part.write.time));
            }
            Self::Finish { time, .. } => *time = now,
            Self::Resolve(_) | Self::Forget(_) | Self::Confirm(_) => {}
        }
    }
}

/// What a shard says about its part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Vote {
    Prepared(u64),
    /// It was executed now, or by an earlier attempt in any region.
    Done(Vec<WriteResult>),
    /// With positions in the request.
    Failed(Answer),
    Refused(Rejection),
    /// The decider has no result of the request, and another part was refused.
    Abstained,
    /// Another attempt has one of its keys. Nothing was recorded.
    Locked,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepOutcome {
    /// After `Decide` and `Resolve`, unless the vote is [`Vote::Locked`].
    pub verdict: Option<Verdict>,
    /// Absent if the step has not looked at a part.
    pub vote: Option<Vote>,
}

/// A stored part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    pub part: Part,
    /// The hash of the decider.
    pub decider: u64,
    /// The value of [`Marks::steps`] after its `Prepare`.
    pub number: u64,
}

/// The prepared parts of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    by_attempt: BTreeMap<Attempt, Prepared>,
    /// By users' keys. A lock covers all elements of a typed value.
    locks: BTreeMap<NamespaceId, BTreeMap<Bytes, Attempt>>,
}

impl Parts {
    pub fn get(&self, attempt: Attempt) -> Option<&Prepared> {
        self.by_attempt.get(&attempt)
    }

    /// The oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Attempt, &Prepared)> {
        self.by_attempt.iter().map(|(attempt, prepared)| (*attempt, prepared))
    }

    pub fn is_empty(&self) -> bool {
        self.by_attempt.is_empty()
    }

    pub fn has_any_in(&self, namespace: NamespaceId) -> bool {
        self.locks.contains_key(&namespace)
    }

    pub fn insert(&mut self, attempt: Attempt, prepared: Prepared) {
        let write = &prepared.part.write;
        let locks = write.keys().map(|key| (Bytes::copy_from_slice(key), attempt));
        self.locks.entry(write.namespace).or_default().extend(locks);
        self.by_attempt.insert(attempt, prepared);
    }

    pub fn remove(&mut self, attempt: Attempt) -> Option<Prepared> {
        let prepared = self.by_attempt.remove(&attempt)?;
        let write = &prepared.part.write;
        let locks = self.locks.entry(write.namespace).or_default();
        write.keys().for_each(|key| _ = locks.remove(key));
        if locks.is_empty() {
            self.locks.remove(&write.namespace);
        }
        Some(prepared)
    }

    /// The attempt that has locked a user's key.
    pub fn holder_of(&self, namespace: NamespaceId, key: &[u8]) -> Option<Attempt> {
        self.locks.get(&namespace)?.get(key).copied()
    }

    /// The attempt that a linearizable read of a key waits for: its decider may already show its part. A read that
    /// finds an expired value waits for the [holder](Self::holder_of), whose check may have seen that value.
    pub fn writer_of(&self, namespace: NamespaceId, key: &[u8]) -> Option<Attempt> {
        let writes = |it: &Prepared| it.part.write.written_keys().any(|written| written == key);
        self.holder_of(namespace, key).filter(|&it| self.get(it).is_some_and(writes))
    }

    pub fn locks_any_of(&self, write: &Write) -> bool {
        write.keys().any(|key| self.holder_of(write.namespace, key).is_some())
    }

    /// Whether the value with this record is locked.
    pub fn locks_record(&self, namespace: NamespaceId, stored_key: &Bytes) -> bool {
        let any = self.locks.get(&namespace).and_then(|it| self.get(*it.values().next()?));
        any.is_some_and(|it| {
            self.holder_of(namespace, &user_key(it.part.write.rule, stored_key)).is_some()
        })
    }
}

/// What a shard remembers of all attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// An attempt up to this time without a verdict is aborted.
    pub floor: HybridTime,
    /// The number of parts that were prepared, and of attempts that were committed here. Snapshots of several shards tear no
    /// commit if none has a prepared part, and each number is still the same after the last snapshot.
    pub steps: u64,
}

/// The state of a shard that takes part in commits.
pub trait CommitState: ShardState {
    fn parts(&self) -> &Parts;
    fn put_part(&mut self, attempt: Attempt, prepared: Prepared);
    fn remove_part(&mut self, attempt: Attempt) -> Option<Prepared>;
    fn verdict(&self, attempt: Attempt) -> Result<Option<Verdict>, Self::Error>;
    fn set_verdict(&mut self, attempt: Attempt, verdict: Option<Verdict>);
    fn marks(&self) -> Marks;
    fn set_marks(&mut self, marks: Marks);
}
