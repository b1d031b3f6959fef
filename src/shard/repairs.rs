//! Which namespaces of a shard are being repaired, and the end of what an interrupted repair has staged.
//!
//! Not here: the repairs (`tombolo-replication`).

use std::{collections::BTreeSet, sync::Arc};

use tokio::{sync::watch, time::Instant};
use tombolo_core::{Actor, MemberState, NamespaceId, RegionId, command::Stage};

use crate::{error::ShardError, shard::Shard};

/// The source of imported data. No region has this number.
pub const IMPORT: Actor = Actor { region: RegionId(u16::MAX), incarnation: 1 };
/// A source without data. What has been staged from another one is then discarded.
pub const NO_SOURCE: Actor = Actor { region: RegionId(u16::MAX - 1), incarnation: 1 };

/// The namespaces of a shard that are being repaired. Each has at most one repair, and streams
/// apply no changes to it meanwhile: they would invalidate the comparison.
#[derive(Clone, Debug, Default)]
pub struct RepairLocks {
    locked: Arc<watch::Sender<BTreeSet<NamespaceId>>>,
}

impl RepairLocks {
    pub fn try_lock(&self, namespace: NamespaceId) -> Option<RepairLock> {
        let is_new = self.locked.send_if_modified(|locked| locked.insert(namespace));
        is_new.then(|| RepairLock { locks: self.clone(), namespace })
    }

    pub fn is_locked(&self, namespace: NamespaceId) -> bool {
        self.locked.borrow().contains(&namespace)
    }

    pub fn watch(&self) -> watch::Receiver<BTreeSet<NamespaceId>> {
        self.locked.subscribe()
    }
}

/// Dropping it unlocks the namespace.
#[derive(Debug)]
pub struct RepairLock {
    locks: RepairLocks,
    namespace: NamespaceId,
}

impl Drop for RepairLock {
    fn drop(&mut self) {
        self.locks.locked.send_modify(|locked| {
            locked.remove(&self.namespace);
        });
    }
}

impl RepairLock {
    /// Discards what an interrupted repair or import has staged. Only on the leader. It needs the lock, because a running
    /// repair would complete without its earlier records.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn discard_staged(&self, shard: &Shard, deadline: Instant) -> Result<(), ShardError> {
        let namespace = self.namespace;
        let local = shard.actor();
        // An import takes no lock. It can complete while the region joins, or in an empty namespace of a lone region.
        let is_kept = |source| match source {
            IMPORT => shard.topology().peers().is_empty() && shard.frontier(namespace).is_empty(),
            source => source == NO_SOURCE,
        };
        if shard.own_member().state != MemberState::Active
            || shard.store().staged_source(namespace).is_none_or(is_kept)
        {
            return Ok(());
        }
        let stage = Stage {
            namespace,
            local,
            source: NO_SOURCE,
            time: shard.clock().now(),
            outdated_keys: Vec::new(),
            diffs: Vec::new(),
            ledger: Vec::new(),
        };
        shard.execute_from_source(stage, deadline).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_has_one_repair_at_a_time() {
        let locks = RepairLocks::default();
        let first = NamespaceId(1);
        let second = NamespaceId(2);
        let lock = locks.try_lock(first).unwrap();
        assert!(locks.try_lock(first).is_none());
        assert!(locks.try_lock(second).is_some(), "the lock is dropped immediately");
        assert!(locks.is_locked(first) && !locks.is_locked(second));
        drop(lock);
        assert!(locks.try_lock(first).is_some());
    }
}
