//! What the collectors of a node share with each other, with metrics, and with operators.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tombolo_core::ShardId;
use tombolo_metrics::Counter;
use tombolo_shard::Shards;

use super::{Garbage, kept::Kept};

/// Searches that may block a thread at the same time.
const SEARCHES_MAX: usize = 4;

/// The state of a node's garbage collection.
pub struct Cleanup {
    pub(crate) shards: Shards,
    progress: Mutex<BTreeMap<(Garbage, ShardId), Arc<Progress>>>,
    pub(super) searches: Semaphore,
    pub(super) pauses: tokio::sync::Mutex<()>,
    pub(crate) kept: Kept,
    /// Conflicts removed from the ledger after its retention time.
    pub(crate) conflicts_expired: Counter,
    /// Conflicts removed earlier, to limit the ledger's size.
    pub(crate) conflicts_over_budget: Counter,
    /// Fires when the node stops.
    pub(super) stopped: CancellationToken,
}

impl Cleanup {
    pub(crate) fn new(shards: Shards) -> Self {
        Self {
            shards,
            progress: Mutex::default(),
            searches: Semaphore::new(SEARCHES_MAX),
            pauses: tokio::sync::Mutex::default(),
            kept: Kept::default(),
            conflicts_expired: Counter::default(),
            conflicts_over_budget: Counter::default(),
            stopped: CancellationToken::new(),
        }
    }

    /// Makes a pass over every kind of garbage now, in the shards that this node leads. Returns
    /// when they have ended, or the node stops.
    pub async fn collect_now(&self) {
        for kind in Garbage::ALL {
            let passes = join_all(self.shards.local_replicas().map(|shard| async move {
                shard.while_open(self.progress_of(kind, shard.id()).force_pass()).await
            }));
            self.stopped.run_until_cancelled(passes).await;
        }
    }

    /// The progress with one kind of garbage in one shard. It outlasts the replica, so that the counters
    /// never fall.
    pub(super) fn progress_of(&self, kind: Garbage, shard: ShardId) -> Arc<Progress> {
        Arc::clone(self.progress.lock().entry((kind, shard)).or_default())
    }

    /// The sums over all shards.
    pub(crate) fn totals(&self, kind: Garbage) -> Totals {
        let mut sum = Totals::default();
        let all = self.progress.lock();
        for (_, progress) in all.range((kind, ShardId(0))..=(kind, ShardId(u16::MAX))) {
            let Totals { backlog, removed } = *progress.totals.lock();
            (sum.backlog, sum.removed) = (sum.backlog + backlog, sum.removed + removed);
        }
        sum
    }
}

/// Numbers of items of one kind of garbage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// Found at the start of the last pass, and not removed yet.
    pub(crate) backlog: u64,
    pub(crate) removed: u64,
}

/// The progress of one collector.
#[derive(Debug, Default)]
pub(super) struct Progress {
    totals: Mutex<Totals>,
    /// Counts the start and the end of each pass, so it is odd during one.
    passes: watch::Sender<u64>,
    /// Starts a pass before its time.
    pub(super) wake: Notify,
    /// For the results of commits: the pass over the other results has seen one. Most shards need no second search.
    pub(super) is_wanted: AtomicBool,
}

impl Progress {
    pub(super) fn set_backlog(&self, backlog: u64) {
        self.totals.lock().backlog = backlog;
    }

    pub(super) fn count_removed(&self, count: u64) {
        let mut totals = self.totals.lock();
        totals.backlog = totals.backlog.saturating_sub(count);
        totals.removed += count;
    }

    pub(super) fn count_start_or_end(&self) {
        self.passes.send_modify(|count| *count += 1);
    }

    /// Ends the running pass, if there is one.
    pub(super) fn abandon(&self) {
        self.set_backlog(0);
        self.passes.send_modify(|count| *count = count.next_multiple_of(2));
    }

    /// Waits for the end of a pass that starts after this call.
    pub(super) async fn force_pass(&self) {
        let mut passes = self.passes.subscribe();
        let end = passes.borrow().next_multiple_of(2) + 2;
        self.wake.notify_one();
        // Cannot fail: `self` has the sender.
        let _ = passes.wait_for(|&count| end <= count).await;
    }
}
