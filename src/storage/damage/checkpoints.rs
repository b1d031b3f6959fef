//! Checkpoints: digests of a shard after a [`Compare`] command, which its replicas compare (`tombolo-consensus`).
//!
//! Invariant: a digest depends only on the commands that were applied, not on runs, restarts or snapshots.

use std::sync::{Arc, atomic::Ordering};

use tokio::sync::watch;
use tombolo_core::{NamespaceId, command::Compare};

use crate::{
    Scrub, ShardStore, StorageError, damage::audit::hash_pair, shard::Shard,
    snapshot::export::export,
};

/// How many are kept, besides that of the last scrub. A replica that lags further is compared later.
const CHECKPOINTS_MAX: usize = 8;

/// Digests of a shard after the log entry `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub index: u64,
    pub frontiers: u64,
    /// Of the Merkle trees.
    pub roots: u64,
    /// Only after a scrub: of all records, tombstones, conflicts and annexes.
    pub pairs: Option<u64>,
}

impl Shard {
    /// Notes the present state, which is that after the entry `index`. Only under [`Shard::applying`].
    pub(crate) fn add_checkpoint(&self, index: u64, Compare { scrubs }: Compare) {
        let hash = |id: &NamespaceId, value: &[u8]| hash_pair(&id.0.to_be_bytes(), value);
        let view = self.view.read();
        let frontiers = view.frontiers.iter().filter(|(_, it)| !it.is_empty());
        let frontiers = frontiers.fold(0, |sum, (id, it)| sum ^ hash(id, &it.to_bytes()));
        let roots = view.trees.iter().filter(|(_, it)| it.root() != 0);
        let roots = roots.fold(0, |sum, (id, it)| sum ^ hash(id, &it.root().to_be_bytes()));
        drop(view);
        let checkpoint = Checkpoint { index, frontiers, roots, pairs: None };
        if scrubs {
            // Without it, this replica scrubs by itself a little later.
            let pinned = export(&self.engine, Arc::clone(&self.pairs), None).ok();
            *self.pinned_scrub.lock() = pinned.map(|it| (it, checkpoint));
        }
        self.publish(checkpoint);
    }

    pub(crate) fn publish(&self, checkpoint: Checkpoint) {
        self.checkpoints.send_modify(|all| {
            let is_alike = |it: &&Checkpoint| it.pairs.is_some() == checkpoint.pairs.is_some();
            let kept = if checkpoint.pairs.is_some() { 0 } else { CHECKPOINTS_MAX - 1 };
            let newest_dropped = all.iter().rev().filter(is_alike).nth(kept).map(|it| it.index);
            all.retain(|it| !is_alike(&it) || newest_dropped < Some(it.index));
            all.push(checkpoint);
        });
    }
}

impl ShardStore {
    /// Watches the latest checkpoints since the data was loaded or replaced, in the order of their completion.
    pub fn watch_checkpoints(&self) -> watch::Receiver<Vec<Checkpoint>> {
        self.inner.checkpoints.subscribe()
    }

    /// Requests a scrub of this replica alone, and notifies the watchers of the checkpoints.
    pub fn request_scrub(&self) {
        self.inner.wants_scrub.store(true, Ordering::SeqCst);
        self.inner.checkpoints.send_modify(|_| ());
    }

    /// Whether [`take_scrub`](Self::take_scrub) has one. Does not block.
    pub fn has_requested_scrub(&self) -> bool {
        self.inner.wants_scrub.load(Ordering::SeqCst) || self.inner.pinned_scrub.lock().is_some()
    }

    /// Returns the scrub that the last [`Compare`] or [`request_scrub`](Self::request_scrub) has asked for, once.
    ///
    /// # Errors
    /// As [`begin_scrub`](Self::begin_scrub).
    pub fn take_scrub(&self) -> Result<Option<Scrub>, StorageError> {
        let pinned = self.inner.pinned_scrub.lock().take();
        if let Some((pinned, checkpoint)) = pinned {
            return Ok(Some(Scrub { shard: self.clone(), pinned, checkpoint: Some(checkpoint) }));
        }
        self.inner.wants_scrub.swap(false, Ordering::SeqCst).then(|| self.begin_scrub()).transpose()
    }
}
