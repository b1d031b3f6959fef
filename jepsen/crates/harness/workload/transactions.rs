//! Transactions of the client library: transfers in a bank, and appends to lists. The checkers describe
//! the operations.
//!
//! The key of an operation is a *group* of keys `GROUP/0`, `GROUP/1` and so on. They have no hash tag, so
//! they are in several shards. Only one region writes a group, because only there are commits atomic.

use super::{Pace, Role, Worker};
use crate::client::{Client, Consistency, Failure};
use crate::plan::{Plan, Sabotage, Workload};
use crate::recorder::Operation;
use bytes::Bytes;
use futures::future::try_join_all;
use rand::Rng;
use rand::seq::index::sample;
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tombolo_client::{Error, Keyspace, Transaction};

/// The keys of a group.
const KEYS: usize = 6;
/// The transactions in a group of lists, after which another group takes its place.
const TRANSACTIONS: u64 = 200;
/// For all attempts. Longer than an election.
const DEADLINE: Duration = Duration::from_secs(3);
/// A commit must fit into the small messages of runs with short logs.
const VALUE_BYTES_MAX: usize = 8 << 10;

/// State shared by the clients of a region.
#[derive(Debug)]
pub(crate) struct Shared {
    plan: Plan,
    keys: Keyspace,
    transactions: AtomicU64,
}

/// The bank of a region. With the seed in its name, its accounts are in other shards in each run.
pub(crate) fn bank_of(plan: &Plan, region: &str) -> String {
    format!("{region}{}", plan.seed)
}

/// The group of a key, and its name in there.
pub(crate) fn parse_key(key: &str) -> (&str, &str) {
    key.split_once('/').unwrap_or((key, ""))
}

/// Runs until the workload is stopped.
pub(crate) async fn run(mut worker: Worker, role: Role, pace: Pace, shared: Arc<Shared>) {
    while pace.next(&mut worker.rng).await {
        let (rng, bank) = (&mut worker.rng, bank_of(&shared.plan, &worker.client.region));
        let mut names = Vec::from_iter(sample(rng, KEYS, KEYS).iter().map(|it| it.to_string()));
        let number = shared.transactions.fetch_add(1, Ordering::Relaxed);
        let lists = format!("{bank}-{:03}", number / TRANSACTIONS);
        let (f, key, value) = match (shared.plan.workload, role) {
            (Workload::Bank, Role::ReadOnly) => ("read", bank, Value::Null),
            (Workload::Bank, Role::ReadWrite) => {
                let amount: i64 = rng.random_range(1..=2);
                names.truncate(2);
                ("transfer", bank, names.iter().zip([-amount, amount]).collect())
            }
            (_, Role::ReadOnly) => {
                // The library reads a single key without a commit.
                names.truncate(if rng.random() { 1 } else { rng.random_range(2..=4) });
                ("read", lists, Value::Null)
            }
            (_, Role::ReadWrite) => {
                names.truncate(rng.random_range(1..=4));
                let changed = names.iter().take(rng.random_range(1..=3));
                ("append", lists, changed.map(|name| (name, number)).collect())
            }
        };
        shared.transact(&mut worker, &Operation { f, key, value }, &names).await;
    }
}

impl Shared {
    pub(crate) fn new(plan: &Plan, keys: Keyspace) -> Arc<Self> {
        Arc::new(Self { plan: plan.clone(), keys, transactions: AtomicU64::new(0) })
    }

    /// Reads a whole group, and so waits for its unfinished commits. Returns whether that succeeded.
    pub(crate) async fn read_all(&self, worker: &mut Worker, group: String) -> bool {
        let names = Vec::from_iter((0..KEYS).map(|it| it.to_string()));
        self.transact(worker, &Operation { f: "read", key: group, value: Value::Null }, &names)
            .await
    }

    /// Reads these keys of a group, makes the changes of the operation, and records it.
    async fn transact(&self, worker: &mut Worker, operation: &Operation, names: &[String]) -> bool {
        worker.record_call(operation);
        let attempt = |tx: Transaction| async move {
            let read = try_join_all(names.iter().map(|name| self.access(&tx, operation, name)));
            Ok::<Value, Error>(names.iter().zip(read.await?).collect())
        };
        let error = match self.keys.transaction(attempt).deadline(DEADLINE).await {
            Ok(read) => {
                worker.record_read(operation, read, None);
                return true;
            }
            Err(error) => error,
        };
        let reason = error.reason().map_or_else(|| error.to_string(), str::to_owned);
        let may_have_applied = error.outcome_unknown() || matches!(error, Error::Protocol { .. });
        let is_open = may_have_applied && !operation.value.is_null();
        let failure =
            if is_open { Failure::Indeterminate(reason) } else { Failure::Rejected(reason) };
        worker.record_write(operation, Err(failure));
        false
    }

    /// Returns the value of a key, and changes it if the operation says so.
    async fn access(
        &self,
        tx: &Transaction,
        operation: &Operation,
        name: &str,
    ) -> Result<Value, Error> {
        let (key, change) = (format!("{}/{name}", operation.key), operation.value.get(name));
        let stored = if change.is_none() && self.plan.sabotage == Some(Sabotage::UncheckedReads) {
            self.keys.get(&key).deadline(DEADLINE).await?.value().cloned()
        } else {
            tx.get(&key).await?
        };
        let absent = if self.plan.workload == Workload::Bank { json!(0) } else { json!([]) };
        let old = stored.as_ref().map_or_else(|| absent.clone(), decode);
        let new = match (&old, change.and_then(Value::as_i64)) {
            (_, None) => return Ok(old),
            (Value::Array(list), Some(element)) => {
                list.iter().cloned().chain([json!(element)]).collect()
            }
            // Anything but a number stays, so that the checker finds it.
            (_, Some(amount)) => old.as_i64().map_or_else(|| old.clone(), |it| json!(it + amount)),
        };
        if new == absent {
            tx.delete(key);
        } else {
            let bytes = self.plan.value_bytes().min(VALUE_BYTES_MAX);
            tx.put(key, format!("{:bytes$}", new.to_string()));
        }
        Ok(old)
    }
}

/// Anything but JSON becomes a string, which no client has written.
fn decode(stored: &Bytes) -> Value {
    serde_json::from_slice(stored).unwrap_or_else(|_| json!(String::from_utf8_lossy(stored)))
}

/// The balances of a bank in a namespace that no client writes to.
pub(crate) async fn balances(
    client: &Client,
    namespace: &str,
    bank: &str,
) -> Result<Value, Failure> {
    let prefix = format!("{bank}/");
    let scanned =
        client.scan(namespace, &prefix, Consistency::Linearizable, false, DEADLINE).await?;
    let mut balances = Map::new();
    for result in scanned.results {
        let key = String::from_utf8_lossy(&result.key);
        balances
            .insert(parse_key(&key).1.to_owned(), super::documents::document_of(&result.versions));
    }
    Ok(balances.into())
}
