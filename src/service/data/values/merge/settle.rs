//! Settles overdue conflicts with the merge function of their namespace.
//!
//! The leader of each shard in the settling region passes over the open conflicts, oldest first. The
//! namespaces take turns, so that a slow function delays only its own. Nothing here is stored: a new
//! leader begins a new pass, and the state machine ignores a result whose inputs have changed.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{HybridTime, NamespaceId, catalog::Namespace, policy::Recorded};
use tombolo_merge::Output;
use tombolo_proto::v1::MergeErrorReason;
use tombolo_shard::{Settlement, Shard, ShardError};

use super::{Patience, Purpose, metrics::label};
use crate::values::Values;

/// The entries of the index that a turn reads.
const ENTRIES_PER_TURN: usize = 1024;
/// Few, because each has a value.
const SETTLEMENTS_PER_TURN: usize = 16;
const TURN_MAX: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The first wait before a failed conflict is tried again. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(3600);
/// So that repeated failures do not delay new conflicts.
const RETRIES_PER_PASS: usize = 16;
/// A pass is followed by a pause of at least this for each failed conflict, which the next one skips.
const PAUSE_PER_FAILURE: Duration = Duration::from_micros(10);

/// Settles conflicts in the shards that this node leads, with a pause of `interval` between passes, until
/// `shutdown` fires.
pub async fn settle_with_functions(
    values: Arc<Values>,
    interval: Duration,
    shutdown: CancellationToken,
) {
    let values = &*values;
    let settle = |shard: Shard| async move { settle_shard(values, &shard, interval).await };
    // Cancellation safe: whatever is not settled now is found again.
    shutdown.run_until_cancelled(values.gateway.shards().in_each_replica(settle)).await;
}

/// A replica's share of the gauge of failing conflicts. It ends with the replica.
struct Failing<'a>(&'a Values, i64);

impl Failing<'_> {
    fn set(&mut self, count: usize) {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        self.0.merges.metrics().failing.inc_by(count - self.1);
        self.1 = count;
    }
}

impl Drop for Failing<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

async fn settle_shard(values: &Values, shard: &Shard, interval: Duration) {
    let mut all: BTreeMap<NamespaceId, Passes> = BTreeMap::new();
    let mut failing = Failing(values, 0);
    let mut worker = values.gateway.shards().tasks().worker("merge functions").after(interval);
    while let Some(mut pass) = worker.next_pass().await {
        let mut next = Instant::now() + interval;
        let mut previous = std::mem::take(&mut all);
        let catalog = values.gateway.shards().catalog().current();
        let held: Vec<_> = catalog.with_hold().cloned().collect();
        for namespace in held {
            let Some(policy) = shard.merging_policy(namespace.id) else { continue };
            // Another version may have another function or schema.
            let version = policy.version().number;
            let passes = previous.remove(&namespace.id).filter(|it| it.version == version);
            let mut passes = passes.unwrap_or_else(|| Passes::new(version));
            // A result can be larger than its inputs, which the ledger keeps.
            if passes.next_turn <= Instant::now() && !values.gateway.shards().headroom().is_low() {
                let turn = Turn { values, shard, namespace: &namespace, policy: &policy };
                let progress = turn.take(&mut passes).await.map_err(Into::into);
                match progress {
                    Ok(Progress::Continues) => {}
                    Ok(Progress::Ended) => passes.end(shard, &namespace, interval),
                    Ok(Progress::Postponed) | Err(_) => {
                        passes.next_turn = Instant::now() + interval
                    }
                }
                passes.last_turn = progress.map(drop);
                next = next.min(passes.next_turn);
            } else if Instant::now() < passes.next_turn {
                next = next.min(passes.next_turn);
            }
            pass.check_in(shard.id(), "settle conflicts", passes.last_turn.clone());
            all.insert(namespace.id, passes);
        }
        failing.set(all.values().map(|it| it.failures.len()).sum());
        pass.pause_for(next.saturating_duration_since(Instant::now()));
    }
}

/// The passes over one namespace in one shard, under one version of its policy.
struct Passes {
    version: u64,
    next_turn: Instant,
    /// An error lasts until the next turn.
    last_turn: Result<(), tombolo_tasks::Failure>,
    /// The number of the current pass.
    number: u64,
    /// The last entry of the index that this pass has dealt with.
    cursor: Option<(HybridTime, Bytes)>,
    retries: usize,
    /// By a hash of the entry, which changes when the key gets a later value.
    failures: HashMap<u64, Failure>,
    hasher: RandomState,
    /// The conflicts that have failed for the first time in this pass, and the latest reason.
    new_failures: Option<(u64, MergeErrorReason)>,
}

struct Failure {
    wait: Duration,
    retry_at: Instant,
    /// The last pass that has found the conflict.
    pass: u64,
}

impl Passes {
    fn new(version: u64) -> Self {
        Self {
            version,
            next_turn: Instant::now(),
            last_turn: Ok(()),
            number: 0,
            cursor: None,
            retries: 0,
            failures: HashMap::new(),
            hasher: RandomState::new(),
            new_failures: None,
        }
    }

    /// Whether this pass tries a conflict.
    fn admit(&mut self, hash: u64) -> bool {
        let Some(failure) = self.failures.get_mut(&hash) else { return true };
        failure.pass = self.number;
        let is_due = failure.retry_at <= Instant::now() && self.retries < RETRIES_PER_PASS;
        self.retries += usize::from(is_due);
        is_due
    }

    fn record_failure(&mut self, hash: u64, reason: MergeErrorReason) {
        let earlier = self.failures.get(&hash);
        if earlier.is_none() {
            self.new_failures = Some((self.new_failures.map_or(1, |(count, _)| count + 1), reason));
        }
        let wait = earlier.map_or(RETRY_MIN, |it| (it.wait * 2).min(RETRY_MAX));
        let failure = Failure { wait, retry_at: Instant::now() + wait, pass: self.number };
        self.failures.insert(hash, failure);
    }

    /// Ends a pass, and forgets the failures of conflicts that it has not found.
    fn end(&mut self, shard: &Shard, namespace: &Namespace, interval: Duration) {
        if let Some((conflicts, reason)) = self.new_failures.take() {
            tombolo_log::warn!(
                shard = %shard.id(),
                namespace = namespace.name,
                conflicts,
                reason = label(reason),
                "the merge function fails, so conflicts stay open: see `tombolo ctl conflict list --open`"
            );
        }
        self.failures.retain(|_, failure| failure.pass == self.number);
        let failures = u32::try_from(self.failures.len()).unwrap_or(u32::MAX);
        self.next_turn = Instant::now() + interval.max(PAUSE_PER_FAILURE * failures);
        (self.number, self.cursor, self.retries) = (self.number + 1, None, 0);
    }
}

/// The state of a pass after a turn.
enum Progress {
    Continues,
    Ended,
    /// The function cannot run now.
    Postponed,
}

/// A short part of a pass.
struct Turn<'a> {
    values: &'a Values,
    shard: &'a Shard,
    namespace: &'a Namespace,
    policy: &'a Recorded,
}

impl Turn<'_> {
    async fn take(&self, passes: &mut Passes) -> Result<Progress, ShardError> {
        let (id, cursor) = (self.namespace.id, passes.cursor.clone());
        let entries = self.shard.read(move |store| {
            let after = cursor.as_ref().map(|(since, key)| (*since, &key[..]));
            store.open_conflicts(id, after, ENTRIES_PER_TURN)
        });
        let (entries, now) = (entries.await?, self.shard.clock().now());
        let is_overdue = |since| self.namespace.settles_at(since).is_some_and(|at| at <= now);
        let overdue: Vec<_> = entries.into_iter().take_while(|it| is_overdue(it.0)).collect();
        let is_last = overdue.len() < ENTRIES_PER_TURN;
        let mut progress = if is_last { Progress::Ended } else { Progress::Continues };
        let (mut settlements, until) = (Vec::new(), Instant::now() + TURN_MAX);
        for (since, key) in overdue {
            if settlements.len() == SETTLEMENTS_PER_TURN || until < Instant::now() {
                progress = Progress::Continues;
                break;
            }
            let hash = passes.hasher.hash_one((since.to_bits(), &key));
            // Under homes by prefix, another region may settle the key.
            if self.policy.check_write([&key[..]]).is_ok() && passes.admit(hash) {
                match self.decide(&key, since).await? {
                    Ok(settlement) => settlements.extend(settlement.map(|it| (key.clone(), it))),
                    Err(MergeErrorReason::Unavailable) => {
                        // The next pass tries again, so that one conflict cannot block the later ones.
                        (progress, passes.cursor) = (Progress::Postponed, Some((since, key)));
                        break;
                    }
                    Err(reason) => passes.record_failure(hash, reason),
                }
            }
            passes.cursor = Some((since, key));
        }
        let deadline = Instant::now() + TIMEOUT;
        let settle = |(key, settlement)| self.shard.settle(id, key, settlement, deadline);
        let written = try_join_all(settlements.into_iter().map(settle)).await?;
        let written = written.into_iter().filter(|&it| it).count();
        self.values.merges.metrics().settled.inc_by(written as u64);
        Ok(progress)
    }

    /// The settlement of a conflict; `None` if the key has changed since the index was read.
    async fn decide(
        &self,
        key: &Bytes,
        since: HybridTime,
    ) -> Result<Result<Option<Settlement>, MergeErrorReason>, ShardError> {
        let (id, version) = (self.namespace.id, self.policy.version());
        let record = self.shard.record(id, key).await?.filter(|it| it.latest_time() == since);
        let (Some(record), Some(module)) = (record, &version.settings.merge) else {
            return Ok(Ok(None));
        };
        let Some(conflict) = self.values.conflict(key, &record) else {
            return Ok(Ok(Some(Settlement::Single { since })));
        };
        let terms = (Purpose::Settlement, Patience::until(Instant::now() + TIMEOUT));
        let value = match self.values.merge((self.shard, id), module, &conflict, terms).await {
            Ok(Output::Value(value)) => Some(value),
            Ok(Output::Delete) => None,
            Err(error) => return Ok(Err(error.reason())),
        };
        Ok(Ok(Some(Settlement::Merged { version: version.number, inputs: conflict.dots, value })))
    }
}
