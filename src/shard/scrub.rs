//! Scrubbing: regularly reads all data and compares it with the Merkle tree.
//!
//! This finds damage to data that is rarely read. RocksDB verifies the checksums of the blocks that
//! it reads; the tree also reveals records that were lost or changed without a checksum error.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tombolo_storage::StorageError;
use tombolo_tasks::{Failure, Pass, blocking};

use crate::{shard::Shard, shards::Shards};

/// Scrubs all replicas of a node, one at a time.
pub struct Scrubber {
    shards: Shards,
    interval: Duration,
}

impl Scrubber {
    /// Each round starts `interval` after the previous one, or after the start.
    pub fn new(shards: Shards, interval: Duration) -> Self {
        Self { shards, interval }
    }

    /// Scrubs until `shutdown` fires, but finishes the current shard.
    pub async fn run(self, shutdown: CancellationToken) {
        let worker = self.shards.tasks().worker("scrub").after(self.interval);
        let mut worker = worker.every(self.interval).until(shutdown.clone());
        while let Some(pass) = worker.next_pass().await {
            for shard in self.shards.local_replicas() {
                if shutdown.is_cancelled() {
                    return;
                }
                self.scrub(&shard, &pass).await;
            }
        }
    }

    async fn scrub(&self, shard: &Shard, pass: &Pass<'_>) {
        let counts = &self.shards.counts;
        for namespace in shard.store().frontiers().into_keys() {
            // The children have this data now.
            if shard.is_sealed() && !namespace.is_system() {
                continue;
            }
            let store = shard.store().clone();
            let shard = shard.id();
            let problem = match blocking(move || store.scrub(namespace)).await {
                Ok(found) => {
                    counts.scrubbed_records.inc_by(found.records);
                    if found.differing.is_empty() && found.not_indexed.is_empty() {
                        continue;
                    }
                    format!(
                        "{} leaves of the Merkle tree and {} of its index differ from the data",
                        found.differing.len(),
                        found.not_indexed.len()
                    )
                }
                Err(StorageError::Dropped { .. } | StorageError::Sealed { .. }) => return,
                Err(error) => error.to_string(),
            };
            counts.scrubbed_damaged.inc();
            tracing::error!(
                %shard,
                %namespace,
                %problem,
                "scrubbing found damage: stop this node, move `data/db` in its data directory away \
                 and start it again; it then copies the data from the other nodes"
            );
            pass.fail_in(shard, "verify the data", &Failure::new(problem));
        }
    }
}
