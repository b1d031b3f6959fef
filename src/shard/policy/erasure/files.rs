//! The steps of a purge: the results of requests, the data store, and then the Raft log.
//!
//! A purge does not end backups, repairs or snapshot transfers that still read the old files. It waits for
//! them, and says so.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_consensus::LogError;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_storage::{PurgeWait, StorageError};

use super::{erasures_of, results};
use crate::{collect::blocking, shard::Shard, shards::Shards};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A wait is reported after this time.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// How long a leader keeps its log for responsive followers. Afterwards, they need a snapshot.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(super) enum PurgeError {
    #[error(transparent)]
    Store(#[from] StorageError),
    #[error(transparent)]
    Log(#[from] LogError),
}

impl Shards {
    /// Removes namespaces that these shards have erased from the store's files and the Raft log. Returns the
    /// bytes freed for each.
    ///
    /// Dropping the future ends the purge after the current step.
    pub(super) async fn purge_files(
        &self,
        erased: Vec<(NamespaceId, ShardId)>,
    ) -> Result<BTreeMap<NamespaceId, u64>, PurgeError> {
        let ids: BTreeSet<ShardId> = erased.iter().map(|&(_, shard)| shard).collect();
        self.remove_results(&ids).await?;
        let shards: Vec<Shard> = ids.into_iter().filter_map(|id| self.replica(id).ok()).collect();
        let (sizes, store_bytes) = self.purge_store(erased).await?;
        let freed = u128::from(store_bytes + self.purge_log(&shards).await?);
        self.cleanup.erasures.lock().delay = None;
        // The namespaces share the files, so each gets a part that corresponds to its size.
        let total: u128 = sizes.values().map(|&bytes| u128::from(bytes) + 1).sum();
        let part = |bytes| u64::try_from(freed * (u128::from(bytes) + 1) / total).unwrap_or(0);
        Ok(sizes.into_iter().map(|(namespace, bytes)| (namespace, part(bytes))).collect())
    }

    /// Goes through all replicas and erased namespaces, because another node may be waiting for this one.
    async fn remove_results(&self, needed: &BTreeSet<ShardId>) -> Result<(), StorageError> {
        let (since, mut done) = (Instant::now(), BTreeMap::new());
        loop {
            let mut remaining = None;
            for shard in self.local_replicas() {
                let (is_needed, erased) = (needed.contains(&shard.id()), erasures_of(&shard));
                if !(is_needed || shard.is_leader()) || done.get(&shard.id()) == Some(&erased) {
                    continue;
                }
                if results::remove(&shard, erased.iter().map(|it| it.0).collect()).await? {
                    done.insert(shard.id(), erased);
                } else if is_needed {
                    remaining.get_or_insert(shard.id());
                }
            }
            let Some(shard) = remaining else { return Ok(()) };
            let what = format!("results of requests in shard {shard}: check that it has a leader");
            self.pause(since, &what).await;
        }
    }

    /// Returns the size that each namespace had in the table files, and the freed bytes.
    async fn purge_store(
        &self,
        erased: Vec<(NamespaceId, ShardId)>,
    ) -> Result<(BTreeMap<NamespaceId, u64>, u64), StorageError> {
        let begin = self
            .with_store(move |store| Ok((store.purge(&erased, [].into())?, store.file_bytes())));
        let (mut purge, bytes_before) = begin.await?;
        let mut since = Instant::now();
        while !purge.is_done() {
            let exclusive = self.cleanup.compactor.exclusive().await;
            let wait;
            (wait, purge) = blocking(move || purge.step().map(|wait| (wait, purge))).await?;
            drop(exclusive);
            match wait {
                None => since = Instant::now(),
                Some(PurgeWait::Reader) => {
                    self.local_replicas().for_each(|shard| shard.group().release_unused_snapshot());
                    let reader = "a backup, repair, scan or snapshot transfer that began before the \
                                  erasure: let it finish, or stop it";
                    self.pause(since, reader).await;
                }
                Some(PurgeWait::Transfer(shard)) => {
                    let transfer = format!("a snapshot that shard {shard} receives: let it finish");
                    self.pause(since, &transfer).await;
                }
            }
        }
        let bytes_after = self.with_store(|store| Ok(store.file_bytes())).await?;
        Ok((purge.table_bytes().clone(), bytes_before.saturating_sub(bytes_after)))
    }

    /// Removes all present entries of these shards from the log's files. Returns their size.
    async fn purge_log(&self, shards: &[Shard]) -> Result<u64, PurgeError> {
        let (since, mut ends) = (Instant::now(), Vec::new());
        let stalled = |shard: &Shard| {
            format!("the Raft log of shard {}: check that the shard has a leader", shard.id())
        };
        for shard in shards {
            // Entries after the erasure may have data, too.
            let (group, mut end) = (shard.group(), shard.group().last_index());
            while shard.store().applied().map_or(0, |applied| applied.index) < end
                || (group.has_follower_before(end) && since.elapsed() < FOLLOWER_TIMEOUT)
            {
                self.pause(since, &stalled(&shard)).await;
                // A new leader may have truncated the log.
                end = end.min(group.last_index());
            }
            ends.push((shard, end));
        }
        self.with_store(|store| store.flush()).await?;
        let bytes = shards.iter().map(|shard| shard.group().log_bytes()).sum();
        loop {
            let mut remaining = None;
            for &(shard, end) in &ends {
                if !shard.group().purge_through(end).await {
                    remaining.get_or_insert(shard);
                }
            }
            let Some(shard) = remaining else { break };
            self.pause(since, &stalled(&shard)).await;
        }
        let group = self.catalog_shard().group().clone();
        let (erasure, since) = (blocking(move || group.erase_purged()).await?, Instant::now());
        loop {
            let erasure = erasure.clone();
            if blocking(move || erasure.finish()).await? {
                return Ok(bytes);
            }
            let segments =
                "old segments of the Raft log: if they stay, the node's log has the cause";
            self.pause(since, segments).await;
        }
    }

    /// Waits for a moment. Reports `what` as the cause of the delay if the wait began long ago.
    async fn pause(&self, since: Instant, what: &str) {
        if QUIET_TIME <= since.elapsed() && self.set_delay(what) {
            tracing::warn!(waits_for = what, "the purge of an erased namespace is delayed");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    pub(super) fn report_failure(&self, error: &PurgeError) {
        // Not the error itself, whose numbers change: each new report is a write to the catalog.
        let cause = match error {
            PurgeError::Store(StorageError::InsufficientSpace { .. }) => {
                "files that cannot be rewritten on a full disk: free some space"
            }
            PurgeError::Store(_) | PurgeError::Log(_) => {
                "files that could not be rewritten: the node's log has the cause"
            }
        };
        if self.set_delay(cause) {
            tracing::warn!(%error, "cannot purge an erased namespace, will retry");
        }
    }

    /// Returns whether the cause is new.
    fn set_delay(&self, cause: &str) -> bool {
        let earlier = self.cleanup.erasures.lock().delay.replace(cause.to_owned());
        earlier.as_deref() != Some(cause)
    }
}
