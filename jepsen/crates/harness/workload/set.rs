//! Sets: a set is a key prefix, and its elements are the keys with that prefix. All regions add
//! elements to the current set, read recent sets, and, in the workload `delete`, remove elements
//! that they have read.
//!
//! Clients add each element once, in a single attempt, and remove it at most once. So an element
//! that appears twice, vanishes or reappears indicates a bug in the database.

use super::{NAMESPACE, Pace, Role, Worker, encode, members};
use crate::client::{Client, Consistency, Failure};
use crate::plan::{Plan, Workload};
use crate::recorder::Operation;
use crate::residency::MARKER;
use bytes::Bytes;
use rand::Rng;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Number of elements per set.
pub(super) const ELEMENTS: u64 = 150;
/// Most reads choose one of this many latest sets. The others choose any set, to find elements that
/// arrive late or reappear.
const RECENT_SETS: u64 = 3;
/// Timeout of a scan.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_millis(2250);

/// An element that a region has read.
#[derive(Clone, Debug)]
struct ReadElement {
    set: u64,
    element: u64,
    context: Bytes,
}

/// State shared by all clients.
#[derive(Debug)]
pub(crate) struct Shared {
    removes: bool,
    /// The workload, if it keeps its sets in [typed values](members).
    typed: Option<Workload>,
    /// The end of every key and value.
    marker: &'static str,
    value_bytes: usize,
    next_element: AtomicU64,
    /// By region, the elements that it has read and could remove.
    removable: BTreeMap<String, Mutex<Vec<ReadElement>>>,
    /// The elements that a client has tried to remove.
    attempted_removes: Mutex<BTreeSet<u64>>,
}

impl Shared {
    pub(crate) fn new(regions: &[String], plan: &Plan) -> Arc<Self> {
        Arc::new(Self {
            removes: plan.workload != Workload::GSet,
            typed: plan.workload.has_members().then_some(plan.workload),
            marker: if plan.workload == Workload::Residency { MARKER } else { "" },
            value_bytes: plan.value_bytes(),
            next_element: AtomicU64::new(0),
            removable: regions.iter().map(|region| (region.clone(), Mutex::default())).collect(),
            attempted_removes: Mutex::default(),
        })
    }

    /// Returns an element that the region has read, and that no client has tried to remove.
    /// `position` selects it, from 0 (first) to 1 (last).
    fn take_removable(&self, region: &str, position: f64) -> Option<ReadElement> {
        let removable = self.removable.get(region)?;
        let mut removable = removable.lock().unwrap_or_else(PoisonError::into_inner);
        let mut attempted = self.attempted_removes.lock().unwrap_or_else(PoisonError::into_inner);
        removable.retain(|read| !attempted.contains(&read.element));
        #[expect(
            clippy::cast_precision_loss,
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an index in a short list"
        )]
        let index = (removable.len() as f64 * position) as usize;
        let chosen = removable.get(index)?.clone();
        attempted.insert(chosen.element);
        Some(chosen)
    }

    fn set_removable(&self, region: &str, elements: Vec<ReadElement>) {
        let Some(removable) = self.removable.get(region) else { return };
        *removable.lock().unwrap_or_else(PoisonError::into_inner) = elements;
    }
}

pub(super) fn set_name(set: u64) -> String {
    format!("s{set:04}")
}

pub(crate) fn key_in(set: &str, element: u64) -> String {
    format!("{set}/{element:08}")
}

pub(super) fn key(set: u64, element: u64) -> String {
    key_in(&set_name(set), element)
}

/// Parses the set and the element of a key. An invalid key is reported as an element that was never
/// added.
pub(crate) fn parse_key(key: &[u8]) -> (String, u64) {
    let text = String::from_utf8_lossy(key);
    let plain = text.strip_suffix(MARKER).unwrap_or(&text);
    match plain.split_once('/').and_then(|(set, element)| Some((set, element.parse().ok()?))) {
        Some((set, element)) => (set.to_owned(), element),
        None => (text.into_owned(), u64::MAX),
    }
}

/// Runs until the workload is stopped.
pub(crate) async fn run(mut worker: Worker, role: Role, pace: Pace, shared: Arc<Shared>) {
    while pace.next(&mut worker.rng).await {
        match worker.rng.random_range(0..100) {
            _ if role == Role::ReadOnly => read(&mut worker, &shared).await,
            0..40 if shared.removes => remove(&mut worker, &shared).await,
            _ => add(&mut worker, &shared).await,
        }
    }
}

async fn add(worker: &mut Worker, shared: &Shared) {
    let element = shared.next_element.fetch_add(1, Ordering::Relaxed);
    let set = element / ELEMENTS;
    let operation = Operation { f: "add", key: set_name(set), value: json!(element) };
    worker.record_call(&operation);
    let id = worker.next_id();
    if let Some(typed) = shared.typed {
        let addition = members::addition(typed, element);
        let outcome = worker.client.apply(NAMESPACE, &operation.key, addition, Some(id)).await;
        return worker.record_write(&operation, outcome);
    }
    let value = [&encode(element, shared.value_bytes), shared.marker.as_bytes()].concat();
    let key = key(set, element) + shared.marker;
    let outcome = worker.client.put(NAMESPACE, &key, value.into(), id).await;
    worker.record_write(&operation, outcome);
}

async fn remove(worker: &mut Worker, shared: &Shared) {
    let position = worker.rng.random_range(0.0..1.0);
    let Some(read) = shared.take_removable(&worker.client.region, position) else { return };
    let operation = Operation { f: "remove", key: set_name(read.set), value: json!(read.element) };
    worker.record_call(&operation);
    let id = worker.next_id();
    if let Some(typed) = shared.typed {
        let removal = members::removal(typed, read.element);
        let outcome = worker.client.apply(NAMESPACE, &operation.key, removal, Some(id)).await;
        return worker.record_write(&operation, outcome);
    }
    // Deletes either the versions that were read, or the region's current ones.
    let context = if worker.rng.random() { read.context } else { Bytes::new() };
    let key = key(read.set, read.element) + shared.marker;
    let outcome = worker.client.delete(NAMESPACE, &key, context, id).await;
    worker.record_write(&operation, outcome);
}

async fn read(worker: &mut Worker, shared: &Shared) {
    let current = shared.next_element.load(Ordering::Relaxed) / ELEMENTS;
    let rng = &mut worker.rng;
    let set = if rng.random_ratio(1, 3) {
        rng.random_range(0..=current)
    } else {
        current.saturating_sub(rng.random_range(0..RECENT_SETS))
    };
    let operation = Operation { f: "read", key: set_name(set), value: Value::Null };
    worker.record_call(&operation);
    match read_set(&worker.client, set, shared).await {
        Ok(read) => {
            let elements: Vec<u64> = read.iter().map(|read| read.element).collect();
            worker.record_read(&operation, json!(elements), None);
            shared.set_removable(&worker.client.region, read);
        }
        Err(failure) => worker.record_failed_read(&operation, &failure),
    }
}

async fn read_set(client: &Client, set: u64, shared: &Shared) -> Result<Vec<ReadElement>, Failure> {
    if shared.typed.is_some() {
        let got = client.get(NAMESPACE, &set_name(set), Consistency::Linearizable).await?;
        let elements = members::elements(&got.versions).into_iter();
        return Ok(elements
            .map(|element| ReadElement { set, element, context: Bytes::new() })
            .collect());
    }
    let prefix = format!("{}/", set_name(set));
    let scanned = client.scan(NAMESPACE, &prefix, Consistency::Linearizable, true, SCAN_TIMEOUT);
    let results = scanned.await?.results.into_iter();
    Ok(results
        .map(|it| ReadElement { set, element: parse_key(&it.key).1, context: it.context })
        .collect())
}
