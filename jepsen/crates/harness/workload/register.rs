//! Registers: each key belongs to one region, whose clients read, write, compare-and-set and delete
//! it. In the workload `home`, the clients of all regions share the keys.
//!
//! The number of operations per key is limited, because the cost of checking a key grows faster
//! than its history. Only a few keys are in use at a time, so that many operations are concurrent.

use super::{NAMESPACE, Pace, Role, Worker, busy, decode, encode};
use crate::client::{CasResult, Consistency, Failure};
use crate::plan::{Plan, Sabotage, Workload};
use crate::recorder::Operation;
use rand::Rng;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tombolo_proto::v1;

/// Number of operations per key.
const OPERATIONS: u32 = 150;
/// Number of keys in use per region.
const KEYS: usize = 2;

/// A key in use.
#[derive(Clone, Debug)]
struct Slot {
    key: String,
    remaining: u32,
    /// The last observed value, which compare-and-sets expect.
    last_value: Option<u64>,
}

/// State shared by all clients.
#[derive(Debug)]
pub(crate) struct Shared {
    consistency: Consistency,
    is_busy: bool,
    value_bytes: usize,
    slots: BTreeMap<String, Arc<Mutex<Vec<Slot>>>>,
    next_key: AtomicU64,
    next_value: AtomicU64,
}

impl Shared {
    pub(crate) fn new(regions: &[String], plan: &Plan) -> Arc<Self> {
        let next_key = AtomicU64::new(0);
        let new_slots = || Arc::new(Mutex::new((0..KEYS).map(|_| new_slot(&next_key)).collect()));
        let common = (plan.workload == Workload::Home).then(new_slots);
        let of_region =
            |region: &String| (region.clone(), common.clone().unwrap_or_else(new_slots));
        let slots = regions.iter().map(of_region).collect();
        let consistency = match plan.sabotage {
            Some(Sabotage::LocalReads) => Consistency::Local,
            _ => strongest_consistency(plan),
        };
        Arc::new(Self {
            consistency,
            is_busy: plan.busy,
            value_bytes: plan.value_bytes(),
            slots,
            next_key,
            next_value: AtomicU64::new(1),
        })
    }

    /// Returns the key in a slot of the region, and its last observed value.
    fn take_key(&self, region: &str, slot: usize) -> Option<(String, Option<u64>)> {
        let mut slots = self.slots.get(region)?.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = slots.get_mut(slot)?;
        if slot.remaining == 0 {
            *slot = new_slot(&self.next_key);
        }
        slot.remaining -= 1;
        Some((slot.key.clone(), slot.last_value))
    }

    fn set_last_value(&self, region: &str, key: &str, value: Option<u64>) {
        let Some(slots) = self.slots.get(region) else { return };
        let mut slots = slots.lock().unwrap_or_else(PoisonError::into_inner);
        for slot in slots.iter_mut().filter(|slot| slot.key == key) {
            slot.last_value = value;
        }
    }
}

/// The consistency of reads that are linearizable among all clients of a key.
pub(crate) fn strongest_consistency(plan: &Plan) -> Consistency {
    if plan.workload == Workload::Home { Consistency::Global } else { Consistency::Linearizable }
}

fn new_slot(next: &AtomicU64) -> Slot {
    let key = format!("k{:04}", next.fetch_add(1, Ordering::Relaxed));
    Slot { key, remaining: OPERATIONS, last_value: None }
}

/// Runs until the workload is stopped.
pub(crate) async fn run(mut worker: Worker, role: Role, pace: Pace, shared: Arc<Shared>) {
    let region = worker.client.region.clone();
    while pace.next(&mut worker.rng).await {
        let slot = worker.rng.random_range(0..KEYS);
        let Some((key, last)) = shared.take_key(&region, slot) else { return };
        let new_value = shared.next_value.fetch_add(1, Ordering::Relaxed);
        let may_read = !shared.is_busy || busy::may_read(&worker.recorder);
        let observed = match worker.rng.random_range(0..100) {
            _ if may_read && role == Role::ReadOnly => {
                read(&mut worker, &key, shared.consistency).await
            }
            0..20 if may_read => read(&mut worker, &key, shared.consistency).await,
            ..55 => write(&mut worker, &key, new_value, shared.value_bytes).await,
            55..88 => {
                // Sometimes expects a value that was never written.
                let expected = if worker.rng.random_ratio(1, 8) { Some(u64::MAX) } else { last };
                compare_and_set(&mut worker, &key, expected, new_value, shared.value_bytes).await
            }
            _ => delete(&mut worker, &key).await,
        };
        if let Some(value) = observed {
            shared.set_last_value(&region, &key, value);
        } else if shared.is_busy {
            tokio::time::sleep(busy::ERROR_PAUSE).await;
        }
    }
}

/// The value of the key after an operation; `None` if the operation returned an error.
type Observed = Option<Option<u64>>;

/// Reads a key, and records the operation.
pub(crate) async fn read(worker: &mut Worker, key: &str, consistency: Consistency) -> Observed {
    let operation = Operation { f: "read", key: key.into(), value: Value::Null };
    worker.record_call(&operation);
    let reply = worker.client.get(NAMESPACE, key, consistency).await;
    match reply.and_then(|reply| Ok((single_value(&reply.versions)?, reply))) {
        Ok((value, reply)) => {
            worker.record_read(&operation, json!(value), reply.revision);
            Some(value)
        }
        Err(failure) => {
            worker.record_failed_read(&operation, &failure);
            None
        }
    }
}

async fn write(worker: &mut Worker, key: &str, value: u64, value_bytes: usize) -> Observed {
    let operation = Operation { f: "write", key: key.into(), value: json!(value) };
    worker.record_call(&operation);
    let id = worker.next_id();
    let outcome = worker.client.put(NAMESPACE, key, encode(value, value_bytes), id).await;
    let observed = outcome.is_ok().then_some(Some(value));
    worker.record_write(&operation, outcome);
    observed
}

async fn delete(worker: &mut Worker, key: &str) -> Observed {
    let operation = Operation { f: "delete", key: key.into(), value: Value::Null };
    worker.record_call(&operation);
    let id = worker.next_id();
    let outcome = worker.client.delete(NAMESPACE, key, bytes::Bytes::new(), id).await;
    let observed = outcome.is_ok().then_some(None);
    worker.record_write(&operation, outcome);
    observed
}

async fn compare_and_set(
    worker: &mut Worker,
    key: &str,
    expected: Option<u64>,
    value: u64,
    value_bytes: usize,
) -> Observed {
    let operation = Operation { f: "cas", key: key.into(), value: json!([expected, value]) };
    worker.record_call(&operation);
    let id = worker.next_id();
    let expected = expected.map(|expected| encode(expected, value_bytes));
    let stored = encode(value, value_bytes);
    match worker.client.compare_and_set(NAMESPACE, key, expected, stored, id).await {
        Ok(CasResult::Succeeded(written)) => {
            worker.record_write(&operation, Ok(written));
            Some(Some(value))
        }
        Ok(CasResult::Mismatch(versions)) => match single_value(&versions) {
            Ok(actual) => {
                worker.record_mismatch(&operation, json!(actual));
                Some(actual)
            }
            Err(failure) => {
                worker.record_write(&operation, Err(failure));
                None
            }
        },
        Err(failure) => {
            worker.record_write(&operation, Err(failure));
            None
        }
    }
}

/// Returns the value of a register, which has at most one version.
pub(crate) fn single_value(versions: &[v1::Version]) -> Result<Option<u64>, Failure> {
    match versions {
        [] => Ok(None),
        [version] => match decode(version.value.as_ref()) {
            Some(value) => Ok(Some(value)),
            None => Err(Failure::Indeterminate("a value that was never written".into())),
        },
        _ => Err(Failure::Indeterminate("a register has several versions".into())),
    }
}
