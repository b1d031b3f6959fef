//! Passes on late writes ([`tombolo_core::late`]) in a repair. The differences of the records lack those
//! that were overwritten, and none of them enters the receiver's change log. Also passes on what the
//! source has removed from its ledger and from the results of commits, and therefore cannot send.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Dot, HybridTime, NamespaceId, VersionVector,
    annex::{AnnexChange, AnnexEntry, AnnexKey},
    catalog::Namespace,
    element::user_key,
    late::{LateIndex, LateWrite, Takeover},
    policy::EpochKind,
    repair::{RecordDiff, SiblingDiff},
};
use tombolo_shard::{Shard, ShardError, late::STEP_BYTES_MAX};
use tombolo_storage::StorageError;
use tombolo_tasks::blocking;

use super::receiver::RepairError;
use crate::config::MERGE_TIMEOUT;

/// Calls `send`, until it returns `false`, with the source's takeovers, and with its writes beyond `known`
/// that may be late. The receiver decides, because a former home may not know the cut yet.
pub(super) fn each_entry(
    shard: &Shard,
    namespace: NamespaceId,
    known: &VersionVector,
    send: &mut dyn FnMut(Bytes) -> bool,
) -> Result<(), StorageError> {
    let (store, epoch, kept_at) =
        (shard.store(), shard.policies().stamp(namespace).epoch, shard.clock().now());
    let (index, frontier) = (shard.late_index(namespace)?, shard.frontier(namespace));
    let lacks_cut = epoch.kind() != EpochKind::Planned && !index.takeovers.contains_key(&epoch);
    let pruned =
        store.annex(namespace, AnnexKey::LedgerPruned)?.filter(|_| !known.covers_all(&frontier));
    if pruned.is_some_and(|it| !send(it.to_bytes())) || (index.takeovers.is_empty() && !lacks_cut) {
        return Ok(());
    }
    let mut skipped = if lacks_cut { VersionVector::new() } else { index.examined(&frontier) };
    skipped.join(known);
    let mut is_open = send(AnnexEntry::LateIndex(index).to_bytes());
    for (actor, _) in frontier.iter() {
        // The log first, because writes move from there to the annex.
        while is_open {
            skipped.join(&store.trimmed(namespace));
            let from = Dot { actor, seq: skipped.get(actor) + 1 };
            let writes = store.logged_writes(namespace, from, STEP_BYTES_MAX)?;
            for write in writes.into_iter().take_while(|it| it.sibling.epoch < epoch) {
                skipped.add(write.sibling.dot);
                if write.is_erased() {
                    continue;
                }
                let write = LateWrite { key: write.key, sibling: write.sibling, kept_at };
                is_open = is_open && send(AnnexEntry::LateWrite(write).to_bytes());
            }
            if !skipped.covers(from) {
                break;
            }
        }
        store.each_late_write(namespace, Dot { actor, seq: known.get(actor) + 1 }, |write| {
            if write.sibling.dot.actor != actor {
                return false;
            }
            is_open = is_open && send(AnnexEntry::LateWrite(write).to_bytes());
            is_open
        })?;
    }
    Ok(())
}

/// Calls `send` if the source has dropped results of commits early. Must follow the results, because the note
/// precedes their removal.
pub(super) fn forgotten_commits(
    shard: &Shard,
    namespace: NamespaceId,
    known: &VersionVector,
    send: &mut dyn FnMut(Bytes) -> bool,
) -> Result<(), StorageError> {
    if let Some(time) = shard.commits_forgotten(namespace)?
        && !known.covers_all(&shard.frontier(namespace))
    {
        send(AnnexEntry::CommitsForgotten(time).to_bytes());
    }
    Ok(())
}

/// Keeps the late writes among what a repair receives. They are listed once its frontier covers them.
pub(super) struct LateReceiver<'a> {
    shard: &'a Shard,
    namespace: &'a Namespace,
    index: LateIndex,
}

impl<'a> LateReceiver<'a> {
    pub(super) async fn new(
        shard: &'a Shard,
        namespace: &'a Namespace,
    ) -> Result<Self, ShardError> {
        let (owned, id) = (shard.clone(), namespace.id);
        Ok(Self { shard, namespace, index: blocking(move || owned.late_index(id)).await? })
    }

    /// Takes the output of [`each_entry`] and [`forgotten_commits`].
    pub(super) async fn take_entries(&mut self, entries: Vec<Bytes>) -> Result<(), RepairError> {
        let mut writes = Vec::new();
        for entry in entries {
            match AnnexEntry::from_bytes(entry) {
                Ok(AnnexEntry::LateWrite(write)) => writes.push(write),
                Ok(AnnexEntry::LateIndex(index)) => self.take_index(index).await?,
                Ok(AnnexEntry::LedgerPruned(time)) => {
                    self.change(AnnexChange::NotePruned(time)).await?
                }
                Ok(AnnexEntry::CommitsForgotten(time)) => self.take_forgotten(time).await?,
                _ => return Err(RepairError::Broken("received a damaged late write".to_owned())),
            }
        }
        Ok(self.keep(writes).await?)
    }

    async fn take_index(&mut self, index: LateIndex) -> Result<(), ShardError> {
        for takeover in index.takeovers.into_values() {
            let takeover = Takeover { examined: VersionVector::new(), ..takeover };
            self.index.merge(&takeover);
            self.change(AnnexChange::NoteTakeover(takeover, VersionVector::new())).await?;
        }
        Ok(())
    }

    async fn take_forgotten(&self, time: HybridTime) -> Result<(), ShardError> {
        let (owned, id) = (self.shard.clone(), self.namespace.id);
        if blocking(move || owned.commits_forgotten(id)).await? < Some(time) {
            self.change(AnnexChange::NoteForgotten(time)).await?;
        }
        Ok(())
    }

    async fn change(&self, change: AnnexChange) -> Result<(), ShardError> {
        self.shard.change_annex(self.namespace.id, change, Instant::now() + MERGE_TIMEOUT).await
    }

    /// Takes records before they are staged. Afterwards, a client could overwrite them at once.
    pub(super) async fn take_diffs(&self, diffs: &[RecordDiff]) -> Result<(), ShardError> {
        if self.index.takeovers.is_empty() {
            return Ok(());
        }
        let (kept_at, mut writes) = (self.shard.clock().now(), Vec::new());
        for diff in diffs {
            for sibling in &diff.siblings {
                if let SiblingDiff::Whole(sibling) = sibling {
                    writes.push(LateWrite {
                        key: diff.key.clone(),
                        sibling: sibling.clone(),
                        kept_at,
                    });
                }
            }
        }
        self.keep(writes).await
    }

    async fn keep(&self, mut writes: Vec<LateWrite>) -> Result<(), ShardError> {
        let (rule, now) = (self.namespace.rule, self.shard.clock().now());
        writes.retain(|it| self.index.is_late(&user_key(rule, &it.key), &it.sibling));
        for write in &mut writes {
            // A clock that is ahead does not extend the retention.
            write.kept_at = write.kept_at.min(now);
        }
        self.shard.keep_late(self.namespace, writes, Instant::now() + MERGE_TIMEOUT).await
    }
}
