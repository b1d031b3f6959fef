//! The steps of a purge: the results of requests, the data store, and then the Raft log.
//!
//! A purge does not end backups, repairs or snapshot transfers that still read the old files. It waits for
//! them, and says so. It does not wait for a replica that has closed: that one is purged after its drop.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_consensus::LogError;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_shard::Shard;
use tombolo_storage::{DropMark, PurgeWait, StorageError};
use tombolo_tasks::{Failure, blocking};

use super::{Due, Purges, erasures_of, keys::KeysDue, results};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A wait is reported after this time.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// How long a leader keeps its log for responsive followers. Afterwards, they need a snapshot.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The logs of the shards without erased keys are copied up to this total size, and purged beyond it.
const COPIED_LOG_BYTES_MAX: u64 = 4 << 20;
/// Limit on the rest after a step.
const REST_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(super) enum PurgeError {
    #[error(transparent)]
    Store(#[from] StorageError),
    #[error(transparent)]
    Log(#[from] LogError),
}

impl Purges {
    /// Removes erased namespaces, erased keys and dropped replicas from the store's files and the Raft log. Returns the
    /// bytes freed for each namespace.
    ///
    /// Dropping the future ends the purge after the current step.
    pub(super) async fn purge_files(
        &self,
        due: &Due,
        keys: &KeysDue,
        marks: &[DropMark],
    ) -> Result<BTreeMap<NamespaceId, u64>, PurgeError> {
        let mut shards: BTreeMap<_, _> =
            due.values().map(|(it, _)| (it.id(), it.clone())).collect();
        if !shards.is_empty() {
            self.remove_results(&shards.keys().copied().collect()).await?;
        }
        shards.extend(keys.values().map(|(shard, _)| (shard.id(), shard.clone())));
        if !keys.is_empty() {
            let mut others = Vec::from_iter(self.shards.local_replicas());
            others.retain(|shard| {
                !shards.contains_key(&shard.id())
                    && !shard.is_sealed()
                    && shard.check_not_rebuilding().is_ok()
            });
            if COPIED_LOG_BYTES_MAX
                < others.iter().map(|shard| shard.group().log_bytes()).sum::<u64>()
            {
                shards.extend(others.into_iter().map(|shard| (shard.id(), shard)));
            }
        }
        // The catalog's shard drops its user data after a split, but keeps its log.
        let catalog = self.shards.catalog_shard();
        if marks.iter().any(|it| it.shard == catalog.id()) {
            shards.insert(catalog.id(), catalog.clone());
        }
        let (shards, dropped) =
            (Vec::from_iter(shards.into_values()), marks.iter().map(|it| it.shard).collect());
        let (sizes, store_bytes) = self
            .purge_store(due.keys().copied().collect(), keys.keys().copied().collect(), dropped)
            .await?;
        let freed = u128::from(store_bytes + self.purge_log(&shards).await?);
        self.erasures.lock().delay = None;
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
            for shard in self.shards.local_replicas().filter(|it| !it.is_sealed()) {
                let (is_needed, erased) = (needed.contains(&shard.id()), erasures_of(&shard));
                if !(is_needed || shard.is_leader()) || done.get(&shard.id()) == Some(&erased) {
                    continue;
                }
                let removal = results::remove(&shard, erased.iter().map(|it| it.0).collect());
                let Ok(is_removed) = shard.while_open(removal).await else { continue };
                if is_removed? {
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

    /// Returns the size that each namespace had in the table files, and the bytes freed for all of them.
    async fn purge_store(
        &self,
        erased: Vec<(NamespaceId, ShardId)>,
        keys: Vec<(NamespaceId, ShardId)>,
        dropped: BTreeSet<ShardId>,
    ) -> Result<(BTreeMap<NamespaceId, u64>, u64), StorageError> {
        let begin = self.with_store(move |store| {
            Ok((store.purge(&erased, dropped)?.with_keys_of(&keys), store.file_bytes()))
        });
        let (mut purge, bytes_before) = begin.await?;
        let mut since = Instant::now();
        while !purge.is_done() {
            let exclusive = self.compactor.pause().await;
            let (started_at, writes) = (Instant::now(), self.applied_writes());
            let wait;
            (wait, purge) = blocking(move || purge.step().map(|wait| (wait, purge))).await?;
            drop(exclusive);
            match wait {
                None => {
                    // RocksDB has one thread for compactions, and clients' writes need it, too.
                    if writes != self.applied_writes() && !self.shards.headroom().is_low() {
                        tokio::time::sleep(started_at.elapsed().min(REST_MAX)).await;
                    }
                    since = Instant::now();
                }
                Some(PurgeWait::Reader) => {
                    self.shards
                        .local_replicas()
                        .for_each(|shard| shard.group().release_unused_snapshot());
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
        let freed = bytes_before.saturating_sub(bytes_after).saturating_sub(purge.dropped_bytes());
        Ok((purge.table_bytes().clone(), freed))
    }

    fn applied_writes(&self) -> u64 {
        self.shards.local_replicas().map(|shard| shard.store().activity().writes).sum()
    }

    /// Removes all present entries of these shards, and those of dropped replicas, from the log's files.
    /// Returns the size of the former.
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
                if shard.check_open().is_err() {
                    break;
                }
                self.pause(since, &stalled(shard)).await;
                // A new leader may have truncated the log.
                end = end.min(group.last_index());
            }
            ends.push((shard, end));
        }
        self.with_store(|store| store.flush_slowly()).await?;
        let bytes = shards.iter().map(|shard| shard.group().log_bytes()).sum();
        loop {
            let mut remaining = None;
            for &(shard, end) in &ends {
                if matches!(shard.while_open(shard.group().purge_through(end)).await, Ok(false)) {
                    remaining.get_or_insert(shard);
                }
            }
            let Some(shard) = remaining else { break };
            self.pause(since, &stalled(shard)).await;
        }
        let group = self.shards.catalog_shard().group().clone();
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
            tombolo_log::warn!(waits_for = what, "the purge of erased or dropped data is delayed");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        self.erasures.lock().waited += POLL_INTERVAL;
    }

    pub(super) fn report_failure(&self, error: &PurgeError) -> Failure {
        let is_full = matches!(error, PurgeError::Store(StorageError::InsufficientSpace { .. }));
        // Not the error itself, whose numbers change: each new report is a write to the catalog.
        let cause = match is_full {
            true => "files that cannot be rewritten on a full disk: free some space",
            false => "files that could not be rewritten: the node's log has the cause",
        };
        // The worker warns of the other failures.
        if self.set_delay(cause) && is_full {
            tombolo_log::warn!(%error, "cannot purge erased or dropped data, will retry");
        }
        Failure::of(error).expected_if(is_full)
    }

    /// Returns whether the cause is new.
    fn set_delay(&self, cause: &str) -> bool {
        let earlier = self.erasures.lock().delay.replace(cause.to_owned());
        earlier.as_deref() != Some(cause)
    }
}
