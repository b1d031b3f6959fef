//! Decides when a lock that nobody has released is free, and stores the fencing counter.
//!
//! Invariant: a write of a lock is neither replaced by another holder nor deleted as expired, until this
//! node has known it for its time to live, by the monotonic clock. The holder counts from before it sent
//! the write. So wall clocks do not matter, and a new leader or home only waits longer.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{
    Dot, NamespaceId, Record,
    annex::{AnnexChange, AnnexEntry, AnnexKey},
    lock::{Term, is_lock_key},
    record::Sibling,
};
use tombolo_storage::StorageError;
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard};

/// How long a term is kept after its end. One that is forgotten too early begins again.
const RETENTION: Duration = Duration::from_secs(600);
/// With fewer terms, none is forgotten.
const PRUNE_MIN: usize = 1024;

/// The ends of the terms that this node has seen.
#[derive(Default)]
pub(crate) struct LockTerms(Mutex<Ends>);

#[derive(Clone, Default)]
struct Ends {
    by_write: BTreeMap<(NamespaceId, Dot), Instant>,
    prune_at: usize,
}

impl LockTerms {
    /// Continues the terms of a parent, so that a split does not prolong the locks of failed holders.
    pub(crate) fn inherit(&self, parent: &Self) {
        *self.0.lock() = parent.0.lock().clone();
    }

    /// The first call begins the term.
    fn has_ended(&self, write: (NamespaceId, Dot), term: Term) -> bool {
        let (mut ends, now) = (self.0.lock(), Instant::now());
        if ends.prune_at.max(PRUNE_MIN) <= ends.by_write.len() {
            ends.by_write.retain(|_, end| now < *end + RETENTION);
            ends.prune_at = 2 * ends.by_write.len();
        }
        *ends.by_write.entry(write).or_insert(now + Duration::from_millis(term.ttl_ms)) <= now
    }
}

impl Shard {
    /// Whether a holder may still rely on the lock with this record. Begins the terms of new writes.
    pub fn is_locked(&self, namespace: NamespaceId, record: &Record) -> bool {
        let now = self.clock().now();
        let is_in_force = |it: &&Sibling| {
            let is_live = it.content.live_at(now).is_some();
            Term::of(it).map_or(is_live, |term| {
                !self.inner.state.lock_terms.has_ended((namespace, it.dot), term)
                    || (is_live && !term.is_stated)
            })
        };
        // Visits all, so that their terms run at the same time.
        record.siblings().iter().filter(is_in_force).count() > 0
    }

    /// Forgets the terms of a record that was replaced.
    pub fn forget_lock(&self, namespace: NamespaceId, record: &Record) {
        let mut ends = self.inner.state.lock_terms.0.lock();
        for sibling in record.siblings() {
            ends.by_write.remove(&(namespace, sibling.dot));
        }
    }

    /// Raises the fencing counter to at least `minimum`, and returns it. It stays lower if a new
    /// incarnation begins meanwhile.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn raise_fencing_counter(
        &self,
        minimum: u64,
        deadline: Instant,
    ) -> Result<u64, ShardError> {
        self.check_active()?;
        // This annex outlasts the namespaces of the locks.
        let (store, id) = (self.store().clone(), NamespaceId::CATALOG);
        if minimum > 0 {
            self.change_annex(id, AnnexChange::RaiseFencingCounter(minimum), deadline).await?;
        }
        let entry = blocking(move || store.annex(id, AnnexKey::FencingCounter)).await?;
        Ok(if let Some(AnnexEntry::FencingCounter(counter)) = entry { counter } else { 0 })
    }

    /// Whether a value that has expired by the wall clock may be deleted. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn may_expire(
        &self,
        namespace: NamespaceId,
        key: &[u8],
        dot: Dot,
    ) -> Result<bool, StorageError> {
        if !is_lock_key(key) {
            return Ok(true);
        }
        let record = self.store().record(namespace, key)?.unwrap_or_default();
        let term = record.siblings().iter().find(|it| it.dot == dot).and_then(Term::of);
        Ok(term.is_none_or(|term| self.inner.state.lock_terms.has_ended((namespace, dot), term)))
    }
}
