//! The lifetime of a replica, and work that must not outlast it.
//!
//! A replica that returns to its node is a new [`Shard`]; an old handle stays closed.
//!
//! Invariant: a replica is closed before its data is deleted. So what was read before a successful
//! [`Shard::check_open`] is complete.

#![expect(clippy::disallowed_types, reason = "the tracker only counts work, and starts no task")]

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tombolo_core::ShardId;

use crate::{error::ShardError, shard::Shard, shards::Shards};

#[derive(Debug, Default)]
pub(crate) struct Lifetime {
    /// Spares each read the lock of `closing`.
    is_closed: AtomicBool,
    closing: CancellationToken,
    /// Fires with `closing`, or when the node has stopped its groups.
    last_entry: CancellationToken,
    work: TaskTracker,
}

impl Lifetime {
    fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::SeqCst)
    }

    /// Returns `None` unless `work` has ended before the close.
    async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let _running = self.work.token();
        self.closing.run_until_cancelled(work).await.filter(|_| self.is_open())
    }

    /// Returns when all work is dropped.
    pub(crate) async fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.closing.cancel();
        self.last_entry.cancel();
        self.work.close();
        self.work.wait().await;
    }
}

impl Shard {
    /// Fails if this replica is closed. Call it after reading, because a dropped range looks empty.
    ///
    /// # Errors
    /// [`ShardError::NotLeader`], or [`ShardError::Split`].
    pub fn check_open(&self) -> Result<(), ShardError> {
        if self.inner.state.lifetime.is_open() { Ok(()) } else { Err(self.closed_error()) }
    }

    fn closed_error(&self) -> ShardError {
        self.or_split(ShardError::NotLeader { shard: self.id(), leader: None })
    }

    /// Waits until this replica begins to close. Cancellation safe.
    pub async fn closed(&self) {
        self.inner.state.lifetime.closing.cancelled().await;
    }

    /// Waits until this replica gets no more entries. Returns the error for a request that needs some.
    /// Cancellation safe.
    pub async fn out_of_entries(&self) -> ShardError {
        self.inner.state.lifetime.last_entry.cancelled().await;
        self.closed_error()
    }

    /// Runs `work`, and drops it when this replica closes. Closing waits for that, so the future must
    /// stay polled.
    ///
    /// # Errors
    /// As [`check_open`](Self::check_open).
    pub async fn while_open<T>(&self, work: impl Future<Output = T>) -> Result<T, ShardError> {
        self.inner.state.lifetime.run(work).await.ok_or_else(|| self.closed_error())
    }

    /// As [`while_open`](Self::while_open), for a task of its own.
    pub fn until_closed<F: Future<Output = ()>>(
        &self,
        work: F,
    ) -> impl Future<Output = ()> + use<F> {
        // Each async function that passes a future on has room for a copy of it.
        let (shard, work) = (self.clone(), Box::pin(work));
        async move {
            shard.inner.state.lifetime.run(work).await;
        }
    }

    /// Waits until this node's replica stops. Long waits should end then, so that they do not delay
    /// the stop of the node.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_stopped(&self) {
        let mut leadership = self.inner.group.leadership();
        while leadership.changed().await.is_ok() {}
    }
}

impl Shards {
    /// Sends the requests that wait for entries to other nodes, because the groups have stopped.
    pub fn end_waits_for_entries(&self) {
        self.local_replicas().for_each(|it| it.inner.state.lifetime.last_entry.cancel());
    }

    /// Runs `work` once for every present and future replica, [while it is open](Shard::while_open), in
    /// the caller's task. A new replica has no data at first. Never returns.
    pub async fn in_each_replica<F: Future<Output = ()>>(&self, mut work: impl FnMut(Shard) -> F) {
        let (mut replicas, mut running) = (self.watch_replicas(), FuturesUnordered::new());
        let mut known: BTreeMap<ShardId, Shard> = BTreeMap::new();
        loop {
            let present = replicas.borrow_and_update().clone();
            for (id, shard) in &present {
                if known.get(id).is_none_or(|it| !Arc::ptr_eq(&it.inner, &shard.inner)) {
                    running.push(shard.until_closed(work(shard.clone())));
                }
            }
            known = present;
            // Cancellation safe: `running` keeps its futures. `self` has the sender.
            tokio::select! {
                _ = replicas.changed() => {}
                Some(()) = running.next() => {}
            }
        }
    }

    /// As [`in_each_replica`](Self::in_each_replica), with a task for each replica. None starts after
    /// `stop` has fired; those that run must watch it themselves.
    pub fn spawn_in_each_replica<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        stop: &CancellationToken,
        mut work: impl FnMut(Shard) -> F + Send + 'static,
    ) {
        let (shards, tasks) = (self.clone(), self.tasks().clone());
        let spawn = move |shard: Shard| {
            tasks.spawn(name, shard.until_closed(work(shard.clone())));
            std::future::ready(())
        };
        let spawning = async move { shards.in_each_replica(spawn).await };
        self.tasks().spawn(name, stop.clone().run_until_cancelled_owned(spawning));
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin, task::Poll};

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn closing_waits_until_running_work_is_dropped_and_later_work_does_not_start() {
        let lifetime = Lifetime::default();
        assert_eq!(lifetime.run(async { 7 }).await, Some(7));
        let (mut endless, mut close) =
            (pin!(lifetime.run(pending::<()>())), pin!(lifetime.close()));
        assert!(poll!(&mut endless).is_pending());
        assert!(poll!(&mut close).is_pending() && !lifetime.is_open());
        assert_eq!(poll!(&mut endless), Poll::Ready(None));
        assert!(poll!(&mut close).is_ready());

        let mut has_started = false;
        assert_eq!(lifetime.run(async { has_started = true }).await, None);
        assert!(!has_started);
    }

    #[tokio::test]
    async fn the_result_of_work_that_overlaps_the_close_is_discarded() {
        let lifetime = Lifetime::default();
        let read = async { poll!(pin!(lifetime.close())).is_pending() };
        assert_eq!(lifetime.run(read).await, None);
    }
}
