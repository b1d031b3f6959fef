//! The writes on this node that wait for rights. Those of one key share their transfers: one asks for all
//! of them, and the others try again when it has.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, RegionId, bounded::Shortfall};

/// The keys for which writes wait.
#[derive(Default)]
pub(crate) struct Waiting {
    keys: Mutex<BTreeMap<(NamespaceId, Bytes), Entry>>,
    /// Numbers the arrivals of all keys.
    arrivals: AtomicU64,
    /// When each region last failed to respond, or its gift to arrive.
    failures: Mutex<BTreeMap<RegionId, Instant>>,
}

#[derive(Default)]
struct Entry {
    waiters: usize,
    /// The sum of what they lack.
    need: u128,
    /// The number of the last arrival.
    arrival: u64,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Waiting {
    /// Whether a write waits for rights of a key.
    pub(super) fn includes(&self, namespace: NamespaceId, key: &Bytes) -> bool {
        self.keys.lock().contains_key(&(namespace, key.clone()))
    }

    pub(super) fn record_failure(&self, region: RegionId) {
        self.failures.lock().insert(region, Instant::now());
    }

    pub(super) fn failed_at(&self, region: RegionId) -> Option<Instant> {
        self.failures.lock().get(&region).copied()
    }

    /// The number of the last arrival.
    pub(super) fn arrivals(&self) -> u64 {
        self.arrivals.load(Ordering::Relaxed)
    }

    /// Counts a write as waiting until the result is dropped.
    pub(super) fn join(&self, namespace: NamespaceId, shortfall: &Shortfall) -> Waiter<'_> {
        let (id, missing) = ((namespace, shortfall.key.clone()), u128::from(shortfall.missing));
        let mut keys = self.keys.lock();
        let entry = keys.entry(id.clone()).or_default();
        entry.waiters += 1;
        entry.need += missing;
        Waiter { waiting: self, id, missing, turn: Arc::clone(&entry.turn) }
    }
}

/// One write that waits for rights of a key.
pub(super) struct Waiter<'a> {
    waiting: &'a Waiting,
    id: (NamespaceId, Bytes),
    missing: u128,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Waiter<'_> {
    pub(super) const fn key(&self) -> &Bytes {
        &self.id.1
    }

    /// Waits until no other write asks for rights of the key.
    pub(super) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// What all writes that wait for the key lack.
    pub(super) fn need(&self) -> u64 {
        let need = self.waiting.keys.lock().get(&self.id).map_or(self.missing, |it| it.need);
        u64::try_from(need).unwrap_or(u64::MAX)
    }

    /// Lets the other writes try again before they ask.
    pub(super) fn record_arrival(&self) {
        if let Some(entry) = self.waiting.keys.lock().get_mut(&self.id) {
            entry.arrival = self.waiting.arrivals.fetch_add(1, Ordering::Relaxed) + 1;
        }
    }

    /// Whether the key has had an arrival since [`Waiting::arrivals`] returned this number.
    pub(super) fn has_arrival_after(&self, arrival: u64) -> bool {
        self.waiting.keys.lock().get(&self.id).is_some_and(|it| arrival < it.arrival)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut keys = self.waiting.keys.lock();
        let Some(entry) = keys.get_mut(&self.id) else { return };
        entry.waiters -= 1;
        entry.need -= self.missing;
        if entry.waiters == 0 {
            keys.remove(&self.id);
        }
    }
}
