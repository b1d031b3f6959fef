//! The running tasks of a node, and the first failure among them.

use std::{collections::BTreeMap, io, sync::Arc, thread};

use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    panics::{Panic, Task, catch, catch_in_task},
    record::{Record, TaskReport},
    worker::Worker,
};

/// The tasks of a node, or a group of them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tasks {
    node: Arc<Node>,
    /// Of this group, and then of those that contain it.
    trackers: Arc<[TaskTracker]>,
    abort: CancellationToken,
}

/// What all groups share.
#[derive(Debug, Default)]
struct Node {
    failure: watch::Sender<Option<String>>,
    /// See [`Tasks::report_to`].
    owner: Mutex<Option<Arc<Node>>>,
    records: Mutex<BTreeMap<&'static str, Arc<Mutex<Record>>>>,
}

impl Node {
    /// Keeps only the first failure, since later ones are usually its consequences.
    fn fail(&self, failure: &str) {
        self.failure.send_modify(|first| {
            first.get_or_insert_with(|| failure.to_owned());
        });
        let owner = self.owner.lock().clone();
        if let Some(owner) = owner {
            owner.fail(failure);
        }
    }

    fn report(&self, name: &str, panic: &Panic) {
        tracing::error!(task = name, error = %panic, "a background task failed");
        self.fail(&format!("the task `{name}` {panic}"));
    }
}

impl Default for Tasks {
    fn default() -> Self {
        Self { node: Arc::default(), trackers: [tracker()].into(), abort: CancellationToken::new() }
    }
}

fn tracker() -> TaskTracker {
    let tracker = TaskTracker::new();
    // It still accepts tasks, but can be waited for.
    tracker.close();
    tracker
}

impl Tasks {
    /// Starts background work. If it panics, the node fails.
    ///
    /// The handle returns `None` after a panic or [`abort`](Self::abort), and may be dropped.
    pub fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        self.start(name, Box::pin(task), Node::report)
    }

    /// Like [`spawn`](Self::spawn), for a task that serves one request or stream. Its panic is only
    /// logged, so that no caller can stop the node.
    pub fn spawn_for_request<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        self.start(name, Box::pin(task), |_, name, panic| {
            tracing::error!(task = name, error = %panic, "serving a request failed");
        })
    }

    fn start<T: Send + 'static>(
        &self,
        name: &'static str,
        task: Task<T>,
        on_panic: fn(&Node, &str, &Panic),
    ) -> JoinHandle<Option<T>> {
        let running: Vec<_> = self.trackers.iter().map(TaskTracker::token).collect();
        // A token of its own, so that tasks do not contend for one lock.
        let (node, abort) = (Arc::clone(&self.node), self.abort.child_token());
        tokio::spawn(async move {
            let _running = running;
            let result = abort.run_until_cancelled(catch_in_task(task)).await?;
            result.inspect_err(|panic| on_panic(&node, name, panic)).ok()
        })
    }

    /// Starts a thread for background work. If it panics, the node fails. The caller ends and joins
    /// it.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    pub fn spawn_thread(
        &self,
        name: &'static str,
        work: impl FnOnce() + Send + 'static,
    ) -> io::Result<thread::JoinHandle<()>> {
        thread::Builder::new().name(name.to_owned()).spawn(self.supervised(name, work))
    }

    /// Wraps background work for a thread that the caller starts, so that its panic fails the node.
    pub fn supervised<F>(&self, name: &'static str, work: F) -> impl FnOnce() + Send + use<F>
    where
        F: FnOnce() + Send,
    {
        let node = Arc::clone(&self.node);
        move || catch(work).unwrap_or_else(|panic| node.report(name, &panic))
    }

    /// Returns a new group within this one, which can be aborted and waited for by itself.
    #[must_use]
    pub fn group(&self) -> Self {
        let trackers = [tracker()].into_iter().chain(self.trackers.iter().cloned()).collect();
        Self { node: Arc::clone(&self.node), trackers, abort: self.abort.child_token() }
    }

    /// Drops the tasks of this group when they next wait, and later ones before they start.
    pub fn abort(&self) {
        self.abort.cancel();
    }

    /// Waits until this group has no tasks, and what they owned is dropped. Cancellation safe.
    pub async fn wait(&self) {
        self.trackers[0].wait().await;
    }

    /// Fails the node, for a task that cannot continue.
    pub fn fail(&self, failure: &str) {
        self.node.fail(failure);
    }

    /// The first failure of the node's tasks.
    pub fn failure(&self) -> Option<String> {
        self.node.failure.borrow().clone()
    }

    /// Waits for the first failure. Cancellation safe.
    pub async fn failed(&self) -> String {
        let mut failure = self.node.failure.subscribe();
        // `self` has the sender.
        let failure = failure.wait_for(Option::is_some).await;
        failure.ok().and_then(|failure| failure.clone()).unwrap_or_default()
    }

    /// Makes failures of these tasks, also earlier ones, those of `owner`. For a part that also runs
    /// without a node, and so has `Tasks` of its own, such as the data store.
    pub fn report_to(&self, owner: &Self) {
        *self.node.owner.lock() = Some(Arc::clone(&owner.node));
        if let Some(failure) = self.failure() {
            owner.fail(&failure);
        }
    }

    /// Adds a loop to the background task `name`, which `ctl tasks` lists.
    pub fn worker(&self, name: &'static str) -> Worker {
        let new = || Arc::new(Mutex::new(Record::new(name)));
        Worker::new(Arc::clone(self.node.records.lock().entry(name).or_insert_with(new)))
    }

    /// The tasks that have had a [`Worker`], ordered by name.
    pub fn reports(&self) -> Vec<TaskReport> {
        self.node.records.lock().values().map(|record| record.lock().report()).collect()
    }

    /// The completed passes of a periodic task; `None` if no loop has this name. Once the number has
    /// risen by two, each of its loops has begun and ended a pass after this call.
    pub fn passes(&self, name: &str) -> Option<u64> {
        self.node.records.lock().get(name).map(|record| record.lock().passes)
    }
}
