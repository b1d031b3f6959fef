//! Scrubbing: regularly reads all data, and compares it with the Merkle trees and with the other replicas.
//!
//! This finds damage to data that is rarely read. RocksDB verifies the checksums of the blocks that it reads; the trees
//! also reveal records that were lost or changed without a checksum error. A leader makes all replicas scrub the same
//! state. A replica that has missed that scrubs alone.
//!
//! Not here: the audit itself (`tombolo-storage`), and what follows from a finding (`tombolo-consensus`).

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::future::join;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;
use tombolo_core::ShardId;
use tombolo_metrics::Counter;
use tombolo_shard::{Shard, Shards};
use tombolo_storage::{Scrub, StorageError};
use tombolo_tasks::{Failure, Pass, blocking};

/// A tenth of the interval, but at most this, passes before the first scrub of a replica, and before a follower stops
/// waiting for its leader.
const DELAY_MAX: Duration = Duration::from_hours(1);

/// What the scrubs of a node have found. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ScrubCounts {
    pub(crate) records: Counter,
    pub(crate) damaged: Counter,
}

/// Scrubs the replicas of a node. It begins one scrub at a time, the most overdue first.
pub struct Scrubber {
    shards: Shards,
    interval: Duration,
    counts: ScrubCounts,
    /// Each is locked during a scrub of its shard.
    locks: Mutex<BTreeMap<ShardId, Arc<tokio::sync::Mutex<()>>>>,
}

impl Scrubber {
    pub fn new(shards: Shards, interval: Duration, counts: ScrubCounts) -> Self {
        Self { shards, interval, counts, locks: Mutex::default() }
    }

    /// Scrubs until `shutdown` fires.
    pub async fn run(self, shutdown: CancellationToken) {
        let requested = self.shards.in_each_replica(|shard| self.follow_requests(shard));
        // Cancellation safe: an unfinished scrub stays due.
        shutdown.run_until_cancelled(join(self.follow_schedule(), requested)).await;
    }

    async fn follow_schedule(&self) {
        let delay = (self.interval / 10).min(DELAY_MAX);
        let mut worker = self.shards.tasks().worker("scrub").after(delay).every(delay);
        while let Some(pass) = worker.next_pass().await {
            let replicas = self.shards.local_replicas();
            let mut times =
                blocking(|| Vec::from_iter(replicas.map(|it| (age_of_scrub(&it), it)))).await;
            times.sort_by_key(|(age, _)| std::cmp::Reverse(*age));
            for (age, shard) in times {
                let interval =
                    if shard.is_leader() { self.interval } else { self.interval + delay };
                if interval <= age
                    && delay <= shard.age()
                    && shard.has_data()
                    && !shard.is_retired()
                {
                    let _ = shard.while_open(self.begin(&shard, &pass)).await;
                }
            }
        }
    }

    async fn begin(&self, shard: &Shard, pass: &Pass<'_>) {
        let _alone = self.lock(shard).await;
        let replica = shard.clone();
        // Its leader may have had it scrubbed meanwhile.
        if blocking(move || age_of_scrub(&replica)).await < self.interval {
            return;
        }
        if !shard.is_leader() || shard.group().compare(true).await.is_none() {
            shard.store().request_scrub();
        }
        self.scrub(shard, pass).await;
    }

    /// A requested scrub has pinned its state already, so it does not wait for other shards.
    async fn follow_requests(&self, shard: Shard) {
        let mut checkpoints = shard.store().watch_checkpoints();
        let mut worker = self.shards.tasks().worker("scrub");
        while checkpoints.wait_for(|_| shard.store().has_requested_scrub()).await.is_ok() {
            let _alone = self.lock(&shard).await;
            self.scrub(&shard, &worker.begin_pass()).await;
        }
    }

    async fn lock(&self, shard: &Shard) -> OwnedMutexGuard<()> {
        let lock = Arc::clone(self.locks.lock().entry(shard.id()).or_default());
        lock.lock_owned().await
    }

    async fn scrub(&self, shard: &Shard, pass: &Pass<'_>) {
        let store = shard.store().clone();
        let scrubbed = match blocking(move || store.take_scrub()).await {
            Ok(Some(scrub)) => finish(scrub).await,
            nothing => nothing.map(|_| 0),
        };
        match scrubbed {
            Ok(records) => drop(self.counts.records.inc_by(records)),
            Err(StorageError::Dropped { .. }) => {}
            Err(error) => {
                if error.is_corruption() {
                    self.counts.damaged.inc();
                    tombolo_log::error!(shard = %shard.id(), %error, "scrubbing found damage");
                }
                // The status reports damage.
                let failure = Failure::of(&error).expected_if(error.is_corruption());
                pass.fail_in(shard.id(), "verify the data", &failure);
            }
        }
    }
}

/// Returns the number of records.
async fn finish(mut scrub: Scrub) -> Result<u64, StorageError> {
    loop {
        let (step, rest) = blocking(move || (scrub.step(), scrub)).await;
        match step? {
            Some(records) => return Ok(records),
            None => scrub = rest,
        }
    }
}

/// The longest possible one if there was no scrub, or the clock was set back. Blocks on the disk.
fn age_of_scrub(shard: &Shard) -> Duration {
    let last = shard.store().scrubbed_at();
    last.and_then(|it| SystemTime::now().duration_since(it).ok()).unwrap_or(Duration::MAX)
}
