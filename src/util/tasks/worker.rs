//! Runs one background loop: its pauses, its end, and the outcome of its steps.
//!
//! Not here: what a task remembers of its loops (`record.rs`).

use std::{
    fmt::Display,
    future::{pending, poll_fn},
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, task::coop::consume_budget, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    failure::Failure,
    record::{Record, Step},
};

/// One loop of a background task. See [`Tasks::worker`](crate::Tasks::worker).
///
/// ```
/// # use std::{io, time::Duration};
/// # async fn example(tasks: tombolo_tasks::Tasks, stop: tokio_util::sync::CancellationToken) {
/// # let (_sender, changes) = tokio::sync::watch::channel(0);
/// # let save = async || io::Result::Ok(());
/// let worker = tasks.worker("roster file").every(Duration::from_secs(1));
/// let mut worker = worker.waking_on(changes).until(stop);
/// while let Some(pass) = worker.next_pass().await {
///     pass.check("save the roster", save().await);
/// }
/// # }
/// ```
#[must_use]
pub struct Worker {
    record: Arc<Mutex<Record>>,
    /// Identifies this loop in `record`.
    index: usize,
    interval: Option<Duration>,
    /// Before the next pass. `None` lasts until a change.
    pause: Option<Duration>,
    changes: Vec<Box<dyn Changes>>,
    shutdown: CancellationToken,
}

/// A `watch::Receiver` of any type.
trait Changes: Send + Sync {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
    fn mark_seen(&mut self);
}

impl<T: Send + Sync> Changes for watch::Receiver<T> {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            if self.changed().await.is_err() {
                pending::<()>().await;
            }
        })
    }

    fn mark_seen(&mut self) {
        self.mark_unchanged();
    }
}

impl Worker {
    pub(crate) fn new(record: Arc<Mutex<Record>>) -> Self {
        let index = record.lock().add_loop();
        let (pause, shutdown) = (Some(Duration::ZERO), CancellationToken::new());
        Self { record, index, interval: None, pause, changes: Vec::new(), shutdown }
    }

    /// Pauses for at most `interval` after each pass. Without it, only a change ends a pause.
    pub const fn every(mut self, interval: Duration) -> Self {
        self.interval = Some(interval);
        self
    }

    /// Pauses before the first pass, which otherwise begins at once.
    pub const fn after(mut self, pause: Duration) -> Self {
        self.pause = Some(pause);
        self
    }

    /// Ends a pause if the value has changed since the last pass began. May be called several times.
    pub fn waking_on<T: Send + Sync + 'static>(mut self, changes: watch::Receiver<T>) -> Self {
        self.changes.push(Box::new(changes));
        self
    }

    /// Begins no pass after `shutdown` has fired. Without it, the loop runs until it is dropped.
    pub fn until(mut self, shutdown: CancellationToken) -> Self {
        self.shutdown = shutdown;
        self
    }

    /// Pauses, and begins the next pass. `None` after the shutdown.
    pub async fn next_pass(&mut self) -> Option<Pass<'_>> {
        self.next_pass_or(pending()).await
    }

    /// Like [`next_pass`](Self::next_pass), but `wake` also ends the pause.
    pub async fn next_pass_or(&mut self, wake: impl Future<Output = ()>) -> Option<Pass<'_>> {
        let pause = self.pause;
        let paused = async {
            match pause {
                Some(Duration::ZERO) => consume_budget().await,
                Some(pause) => sleep(pause).await,
                None => pending().await,
            }
        };
        let mut changes: Vec<_> = self.changes.iter_mut().map(|it| it.next()).collect();
        let changed = poll_fn(move |context| {
            let has_changed = changes.iter_mut().any(|it| it.as_mut().poll(context).is_ready());
            if has_changed { Poll::Ready(()) } else { Poll::Pending }
        });
        // Cancellation safe: every branch only waits.
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => return None,
            () = paused => {}
            () = changed => {}
            () = wake => {}
        }
        Some(self.begin_pass())
    }

    /// Begins a pass at once, for a loop whose work itself waits.
    pub fn begin_pass(&mut self) -> Pass<'_> {
        self.changes.iter_mut().for_each(|it| it.mark_seen());
        self.pause = self.interval;
        self.record.lock().begin_pass(self.index);
        Pass { worker: self, is_whole: true }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.record.lock().remove_loop(self.index);
    }
}

/// A pass in progress. A step that does not fail in it has recovered, also if it was not needed.
#[must_use = "the pass ends when this is dropped"]
pub struct Pass<'a> {
    worker: &'a mut Worker,
    is_whole: bool,
}

impl Pass<'_> {
    /// Records the outcome of a step, and returns its value. `step` continues "cannot ...".
    pub fn check<T>(&self, step: &'static str, result: Result<T, impl Into<Failure>>) -> Option<T> {
        result.map_err(|error| self.fail(Step { name: step, shard: None }, &error.into())).ok()
    }

    /// Like [`check`](Self::check), for a step that fails separately in each shard.
    pub fn check_in<T>(
        &self,
        shard: impl Display,
        step: &'static str,
        result: Result<T, impl Into<Failure>>,
    ) -> Option<T> {
        result.map_err(|error| self.fail_in(shard, step, &error.into())).ok()
    }

    /// Records the failure of such a step.
    pub fn fail_in(&self, shard: impl Display, step: &'static str, failure: &Failure) {
        self.fail(Step { name: step, shard: Some(shard.to_string()) }, failure);
    }

    fn fail(&self, step: Step, failure: &Failure) {
        if !self.worker.shutdown.is_cancelled() {
            self.worker.record.lock().fail(self.worker.index, step, failure);
        }
    }

    /// Replaces the interval, for the pause after this pass.
    pub const fn pause_for(&mut self, pause: Duration) {
        self.worker.pause = Some(pause);
    }

    /// States that this pass leaves out work that is due in others. It is then not counted, and no
    /// step recovers in it.
    pub const fn set_partial(&mut self) {
        self.is_whole = false;
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.worker.record.lock().end_pass(self.worker.index, self.is_whole);
    }
}
