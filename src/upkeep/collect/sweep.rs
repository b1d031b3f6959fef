//! One pass over one kind of garbage in a shard: counts it, then removes it step by step.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;
use tombolo_core::{Command, HybridTime, policy::Stage};
use tombolo_shard::ShardError;
use tombolo_storage::{Found, Quota, SKIPPED_MAX, Search, StorageError};
use tombolo_tasks::blocking;

use super::{Cleaner, Garbage, PROPOSAL_TIMEOUT, pace};

/// The size of a step that only counts.
const COUNTING: Quota = Quota { items: 16_384, bytes: 16 << 20 };
/// A node pauses this many times as long as it has spent on data that must be kept.
const SKIP_PAUSE_FACTOR: u32 = 4;
const SKIP_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A shard has clients if one has written within this time.
const CLIENT_AGE_MAX: Duration = Duration::from_secs(1);

/// The pairs that a search has passed over since its last pause, and the time that this took.
#[derive(Default)]
pub(super) struct Skipped(usize, Duration);

impl Cleaner {
    /// Removes what `search` finds in each of `places`, with the commands that `remove` returns for
    /// the items of a step. It gets the timestamp for commands that write.
    pub(super) async fn sweep<P: Send + Sync, T: Send + 'static>(
        &self,
        places: Vec<P>,
        search: impl Fn(&P) -> Search<T> + Send + Sync,
        remove: impl Fn(&P, Vec<T>, HybridTime) -> Vec<Command> + Send + Sync,
    ) -> Result<(), ShardError> {
        let (mut backlog, mut with_garbage) = (0, Vec::new());
        for place in places {
            let count = self.count(search(&place)).await?;
            backlog += count;
            with_garbage.extend((count > 0).then_some(place));
        }
        self.progress.set_backlog(backlog);
        let store = self.shard.store();
        for place in &with_garbage {
            let (mut search, mut skipped) = (search(place), Skipped::default());
            let mut quota = pace::BASE;
            while !search.is_done() {
                let before = store.activity();
                let items;
                (search, items) = self.step(search, quota, &mut skipped).await?;
                if !items.is_empty() {
                    let (count, started_at) = (items.len() as u64, Instant::now());
                    let commands = remove(place, items, self.timestamp().await?);
                    self.propose(commands).await?;
                    self.progress.count_removed(count);
                    let has_clients = self.shard.wrote_within(CLIENT_AGE_MAX);
                    let pause = pace::pause(started_at.elapsed(), has_clients);
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                }
                let follows_cleanup = matches!(self.kind, Garbage::Tombstones | Garbage::Ledger);
                quota = pace::quota(before, store.activity(), follows_cleanup);
                self.pause_after(&mut skipped).await;
            }
        }
        self.progress.set_backlog(0);
        Ok(())
    }

    async fn count<T: Send + 'static>(&self, search: Search<T>) -> Result<u64, ShardError> {
        let (mut search, mut skipped, mut count) = (search.for_counting(), Skipped::default(), 0);
        while !search.is_done() {
            let items;
            (search, items) = self.step(search, COUNTING, &mut skipped).await?;
            count += items.len() as u64;
            self.pause_after(&mut skipped).await;
        }
        Ok(count)
    }

    pub(super) async fn step<T: Send + 'static>(
        &self,
        mut search: Search<T>,
        quota: Quota,
        skipped: &mut Skipped,
    ) -> Result<(Search<T>, Vec<T>), ShardError> {
        if !self.shard.is_leader() {
            let (shard, leader) = (self.shard.id(), self.shard.leader());
            return Err(ShardError::NotLeader { shard, leader });
        }
        let _turn = self.cleanup.searches.acquire().await;
        let (search, Found { items, skipped: count }, duration) = blocking(move || {
            let started_at = std::time::Instant::now();
            let found = search.step(quota)?;
            Ok::<_, StorageError>((search, found, started_at.elapsed()))
        })
        .await?;
        skipped.0 += count;
        skipped.1 += duration.mul_f64(count as f64 / (count + items.len()).max(1) as f64);
        Ok((search, items))
    }

    /// Limits the processor time for data that must be kept, such as millions of tombstones while a
    /// region is down.
    pub(super) async fn pause_after(&self, skipped: &mut Skipped) {
        if SKIPPED_MAX <= skipped.0 {
            let Skipped(_, duration) = std::mem::take(skipped);
            // One pause after the other, so that the limit holds for the node.
            let _turn = self.cleanup.pauses.lock().await;
            tokio::time::sleep((duration * SKIP_PAUSE_FACTOR).min(SKIP_PAUSE_MAX)).await;
        }
    }

    async fn timestamp(&self) -> Result<HybridTime, ShardError> {
        if !matches!(self.kind, Garbage::ExpiredValues | Garbage::OverdueConflicts) {
            return Ok(self.shard.clock().now());
        }
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        self.shard.trust().require_trusted(deadline).await?;
        self.shard.next_timestamp(deadline).await
    }

    /// Queues all commands at once, in their order, and waits until they are applied.
    pub(super) async fn propose(&self, commands: Vec<Command>) -> Result<(), ShardError> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        try_join_all(commands.iter().map(|command| self.propose_one(command, deadline))).await?;
        Ok(())
    }

    /// Whether a command would put keys of a namespace into the log after its erasure.
    fn has_erased_keys(&self, command: &Command) -> bool {
        let namespace = match command {
            Command::Collect(collect) => collect.namespace,
            Command::Expire(expire) | Command::ExpireUnmarked(expire) => expire.namespace,
            Command::Settle(settle) => settle.namespace,
            _ => return false,
        };
        self.shard.policies().stage_of(namespace) == Stage::Absent
    }

    async fn propose_one(&self, command: &Command, deadline: Instant) -> Result<(), ShardError> {
        loop {
            if self.has_erased_keys(command) {
                return Ok(());
            }
            match self.shard.propose(command, deadline).await {
                // Giving up would stop the collection just when clients write most.
                Err(ShardError::Overloaded { .. }) if Instant::now() < deadline => {}
                result => return result.map(drop),
            }
            self.shard.pause(deadline).await;
        }
    }
}
