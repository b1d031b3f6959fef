//! Batches commands into Raft entries, and returns their outcomes.
//!
//! Each entry costs a log frame, a message per follower, a sync and an apply, regardless of its
//! size. So one [`Batcher`] for each node proposes in *rounds*: it submits the queues of all groups
//! at once, so that they also share messages and syncs, and then collects the next commands
//! (`pace`). A lone command is sent at once, by its caller; other rounds are started by a task.
//!
//! Invariants:
//! * While leadership lasts, commands enter the log in the order in which they were queued.
//! * Cancelling a call removes its command only if it is still queued.
//! * A command that has waited past its `start_by` is refused if others can fill its entry. Otherwise, a
//!   backlog would have each command proposed just before its caller gives up.
//! * Every caller gets a result, even if the Raft core stops.
//! * The queue is bounded, both in commands and in bytes.
//! * A group that does not commit delays the others only by [`pace::ROUND_MAX`].
//! * While nothing can be committed, commands are rejected immediately, as not proposed.
//!
//! Not here: the meaning of commands (`tombolo-core`), retries and timeouts (the caller).

mod pace;
mod queue;
mod timing;

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures::FutureExt;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tombolo_core::{NodeId, Outcome, encode_batch, level};
use tombolo_raftlog::LogId;
use tombolo_tasks::Tasks;
use tombolo_trace::Stage;

use self::pace::{Due, Pace};
use self::queue::{Queue, QueuedCommand};
pub(crate) use self::timing::{EntryTimes, Syncs};
use crate::types::{Callback, Command, Outcomes, TypeConfig, WriteResponder, log_id_to_log};

/// Upper bound of an entry's overhead: the log's frame and the batch header.
const ENTRY_OVERHEAD_BYTES: u64 = 256;

/// A command that was committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The entry that contains the command.
    pub log_id: LogId,
    pub outcome: Outcome,
}

/// The reason a command has no outcome, grouped by the caller's next action.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not proposed: this node does not lead the group, or cannot confirm it. Safe to retry, here
    /// or at the leader.
    #[error("not the leader of this shard")]
    NotLeader {
        /// The leader. `None` is normal for some milliseconds around an election, even on the new
        /// leader, and never final.
        leader: Option<NodeId>,
    },
    /// Proposed, but the result was lost: the command may have been applied, or may still be. A
    /// retry with the same request id returns the outcome.
    #[error("the outcome is unknown: {reason}")]
    Unknown { reason: String },
    /// Not proposed: too many commands are queued, or this one has waited too long. Safe to retry later.
    #[error("too many commands are queued on this shard")]
    Overloaded,
    /// Never proposed: the command is too large.
    #[error("a command of {bytes} bytes exceeds the limit of {max}")]
    TooLarge { bytes: usize, max: usize },
    /// Not proposed: the replica has stopped or was closed, and this handle stays so.
    #[error("this shard's replica is stopped")]
    Stopped,
}

/// Receives the batches: the Raft core, or a fake in tests.
pub(crate) trait Proposer: Send + Sync + 'static {
    /// Submits an entry. The responder is called with the result, or dropped if the core stops.
    /// `Err` if the core has not accepted the entry.
    fn write(&self, command: Command, responder: WriteResponder) -> Submission;
}

/// Completes when the core has accepted the entry; `Err(())` if it has stopped.
pub(crate) type Submission = Pin<Box<dyn Future<Output = Result<(), ()>> + Send>>;

type Answer = Result<AppliedCommand, ProposeError>;

/// The command queues of all groups of a node. [`run`](Self::run) must be running.
#[derive(Clone)]
pub(crate) struct Batcher {
    shared: Arc<Shared>,
}

struct Shared {
    /// The release level of the region.
    level: AtomicU32,
    state: Mutex<State>,
    /// Wakes the task, because a round is due earlier than it knows.
    wake: Notify,
    tasks: Tasks,
}

struct State {
    queues: Vec<Queue>,
    pace: Pace,
    /// When the task will start the next round.
    planned: Due,
}

impl State {
    fn due(&self) -> Due {
        let ready = || self.queues.iter().filter(|queue| queue.is_ready());
        if ready().any(Queue::fills_an_entry) {
            return Due::Now;
        }
        self.pace.due(ready().map(Queue::len).sum())
    }
}

impl Batcher {
    pub(crate) fn new(tasks: Tasks) -> Self {
        let state = State { queues: Vec::new(), pace: Pace::default(), planned: Due::Never };
        let (level, state) = (AtomicU32::new(level::OLDEST), Mutex::new(state));
        Self { shared: Arc::new(Shared { level, state, wake: Notify::new(), tasks }) }
    }

    /// Adds the queue of a group, whose log accepts entries of up to `entry_bytes_max`. Dropping the
    /// result removes it.
    pub(crate) fn add(&self, proposer: Arc<dyn Proposer>, entry_bytes_max: u64) -> Proposals {
        let command_bytes_max = entry_bytes_max.saturating_sub(ENTRY_OVERHEAD_BYTES);
        let queues = &mut self.shared.state.lock().queues;
        let queue = queues.iter().position(Queue::is_unused).unwrap_or(queues.len());
        match queues.get_mut(queue) {
            Some(unused) => *unused = Queue::new(proposer),
            None => queues.push(Queue::new(proposer)),
        }
        Proposals {
            shared: self.shared.clone(),
            queue,
            command_bytes_max: usize::try_from(command_bytes_max).unwrap_or(usize::MAX),
        }
    }

    /// Writes later entries at this release level. All nodes of the region must support it.
    pub(crate) fn set_level(&self, level: u32) {
        self.shared.level.store(level, Ordering::Relaxed);
    }

    /// Starts the rounds that are due. Never returns.
    pub(crate) async fn run(self) {
        let (shared, mut timer) = (self.shared, pin!(tokio::time::sleep_until(Instant::now())));
        loop {
            let due = {
                let mut state = shared.state.lock();
                state.planned = state.due();
                state.planned
            };
            match due {
                Due::Never => shared.wake.notified().await,
                Due::At(at) if Instant::now() < at => {
                    timer.as_mut().reset(at);
                    // Both branches only wait.
                    tokio::select! {
                        () = shared.wake.notified() => {}
                        () = &mut timer => {}
                    }
                }
                Due::Now | Due::At(_) => {
                    // Requests that have arrived together are about to be queued.
                    tokio::task::yield_now().await;
                    shared.start_round(shared.state.lock());
                }
            }
        }
    }
}

/// The command queue of one group.
pub(crate) struct Proposals {
    shared: Arc<Shared>,
    queue: usize,
    /// Maximum size of a command. An entry that the log rejects would stop the group.
    command_bytes_max: usize,
}

impl fmt::Debug for Proposals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proposals").field("queued", &self.queued()).finish_non_exhaustive()
    }
}

impl Proposals {
    /// Returns the numbers of entries and of commands submitted to Raft since the start.
    pub(crate) fn proposed(&self) -> (u64, u64) {
        self.shared.state.lock().queues[self.queue].proposed()
    }

    /// Returns the number of commands that were abandoned or too late while they were queued.
    pub(crate) fn dropped(&self) -> u64 {
        self.shared.state.lock().queues[self.queue].dropped()
    }

    pub(crate) fn branch(&self) -> u32 {
        self.shared.state.lock().queues[self.queue].branch()
    }

    /// Returns the maximum size of a command, in bytes.
    pub(crate) fn command_bytes_max(&self) -> usize {
        self.command_bytes_max
    }

    fn queued(&self) -> usize {
        self.shared.state.lock().queues[self.queue].len()
    }

    /// Proposes an encoded command and waits for its outcome.
    ///
    /// Dropping the future removes the command only while it is queued.
    pub(crate) async fn propose(&self, command: Bytes) -> Answer {
        self.propose_by(command, None).await
    }

    /// Like [`Self::propose`], but after `start_by`, the command gives way to a backlog.
    pub(crate) async fn propose_by(&self, command: Bytes, start_by: Option<Instant>) -> Answer {
        let (bytes, max) = (command.len(), self.command_bytes_max);
        if max < bytes {
            return Err(ProposeError::TooLarge { bytes, max });
        }
        let stage = tombolo_trace::enter(Stage::Raft);
        let (answer, outcome) = oneshot::channel();
        {
            let mut state = self.shared.state.lock();
            state.queues[self.queue].push(QueuedCommand { command, start_by, answer })?;
            self.shared.proceed(state);
        }
        let (answer, stages) = outcome.await.map_err(|_| unknown("the replica has stopped"))?;
        if let Some(stages) = stages {
            stage.divide(&stages);
        }
        answer
    }

    /// Rejects all queued and future commands with [`ProposeError::Stopped`].
    pub(crate) fn stop(&self) {
        self.reject(ProposeError::Stopped);
    }

    /// Rejects all queued commands, and new ones until [`Self::accept`] is called. Commands in
    /// flight are not affected.
    pub(crate) fn reject(&self, rejection: ProposeError) {
        let queued = self.shared.state.lock().queues[self.queue].reject(rejection.clone());
        fail_all(queued, &rejection);
    }

    /// Accepts commands again, unless the queue was stopped.
    pub(crate) fn accept(&self) {
        self.shared.state.lock().queues[self.queue].accept();
    }
}

impl Drop for Proposals {
    fn drop(&mut self) {
        self.stop();
        let proposer = self.shared.state.lock().queues[self.queue].release();
        // Without the lock, because it may own entries in flight.
        drop(proposer);
    }
}

impl Shared {
    /// Acts on a change of the state: starts the round of a lone command, or wakes the task.
    fn proceed(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.planned == Due::Now {
            return;
        }
        let due = state.due();
        if due == Due::Now && state.pace.is_lone() {
            // Saves two task switches, which matter to a single client.
            self.start_round(state);
        } else if due < state.planned {
            state.planned = due;
            drop(state);
            self.wake.notify_one();
        }
    }

    /// Submits an entry of every group that is ready.
    ///
    /// Never blocks: if a core does not accept its entry immediately, a new task waits for it.
    fn start_round(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let queues = state.queues.iter_mut().enumerate();
        let entries: Vec<_> = queues.filter_map(|(queue, it)| Some((queue, it.take()?))).collect();
        if entries.is_empty() {
            return;
        }
        let commands = entries.iter().map(|(_, entry)| entry.commands.len()).sum();
        let round = state.pace.start(entries.len(), commands);
        drop(state);
        let (level, submitted) = (self.level.load(Ordering::Relaxed), std::time::Instant::now());
        for (queue, entry) in entries {
            let commands: Vec<Bytes> = entry.commands.iter().map(|it| it.command.clone()).collect();
            let command = Command(encode_batch(level, entry.branch, &commands));
            let slot = Slot { shared: self.clone(), queue, round, queued: entry.commands };
            let responder = Callback::new(move |result| slot.complete(result, submitted));
            let mut submission = entry.proposer.write(command, responder);
            // Exhausting Tokio's cooperative budget is no reason to spawn a task. The result is
            // ignored: a stopped core drops the responder, which fails the callers.
            if tokio::task::unconstrained(&mut submission).now_or_never().is_some() {
                self.finish_submitting(queue);
                continue;
            }
            let shared = self.clone();
            self.tasks.spawn("submission", async move {
                let _ = submission.await;
                shared.finish_submitting(queue);
            });
        }
    }

    fn finish_submitting(&self, queue: usize) {
        let mut state = self.state.lock();
        state.queues[queue].finish_submitting();
        if state.queues[queue].is_ready() {
            self.wake.notify_one();
        }
    }
}

/// An entry in flight. When it is completed or dropped, the slot is freed and all callers get a
/// result.
struct Slot {
    shared: Arc<Shared>,
    queue: usize,
    round: u64,
    queued: Vec<QueuedCommand>,
}

impl Slot {
    fn complete(mut self, result: ClientWriteResult<TypeConfig>, submitted: std::time::Instant) {
        let queued = std::mem::take(&mut self.queued);
        // Frees the slot first, so that the next command of a caller finds the round ended.
        drop(self);
        match result {
            Ok(response) => {
                let log_id = log_id_to_log(&response.log_id);
                let Outcomes(outcomes, times) = response.data;
                let stages = times.map(|times| times.stages(submitted));
                if outcomes.len() != queued.len() {
                    fail_all(
                        queued,
                        &unknown("this replica has found damage, and has not applied the entry"),
                    );
                    return;
                }
                for (queued, outcome) in queued.into_iter().zip(outcomes) {
                    // The caller may have been cancelled; its command is applied nevertheless.
                    let _ = queued.answer.send((Ok(AppliedCommand { log_id, outcome }), stages));
                }
            }
            Err(error) => fail_all(queued, &propose_error(error)),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        fail_all(std::mem::take(&mut self.queued), &unknown("the replica has stopped"));
        let mut state = self.shared.state.lock();
        state.queues[self.queue].finish_entry();
        let queued = state.queues.iter().filter(|queue| queue.is_ready()).map(Queue::len).sum();
        state.pace.finish_entry(self.round, queued);
        if tokio::runtime::Handle::try_current().is_ok() {
            self.shared.proceed(state);
        }
    }
}

fn fail_all(queued: impl IntoIterator<Item = QueuedCommand>, error: &ProposeError) {
    for queued in queued {
        let _ = queued.answer.send((Err(error.clone()), None));
    }
}

fn unknown(reason: &str) -> ProposeError {
    ProposeError::Unknown { reason: reason.to_owned() }
}

fn propose_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(to) => {
            ProposeError::NotLeader { leader: to.leader_id.map(NodeId) }
        }
        ClientWriteError::LogEntryDiscarded(_) => unknown("leadership was lost"),
        error @ (ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_)) => unknown(&error.to_string()),
    }
}

#[cfg(test)]
mod tests;
