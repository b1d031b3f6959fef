//! The handle to the log.

use std::{fmt, io, path::PathBuf, sync::Arc, thread::JoinHandle, time::Duration};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tombolo_tasks::Tasks;

use crate::{
    chain::Head,
    config::AuditConfig,
    line::Event,
    metrics::Counters,
    queue::{Entry, Queue},
    writer::Writer,
};

/// How long a call waits for its line. A disk that hangs reports no error.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason an event is not in the log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AuditError {
    /// Free disk space, or repair the disk.
    #[error("cannot write the audit log: {0}")]
    Write(String),
    /// Repair the disk.
    #[error("the audit log's disk did not respond within {} seconds", SYNC_TIMEOUT.as_secs())]
    TimedOut,
    /// Try again later.
    #[error("too many events wait for the audit log, or the node is stopping")]
    Refused,
}

/// The audit log of this node. Cheap to clone.
#[derive(Clone)]
pub struct AuditLog(Arc<Handle>);

/// Stops the thread when it is dropped.
struct Handle {
    shared: Arc<Shared>,
    tasks: Tasks,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// What the handle and the thread share.
pub(crate) struct Shared {
    pub(crate) queue: Queue,
    pub(crate) counters: Counters,
    pub(crate) head: Mutex<Head>,
}

impl AuditLog {
    /// Starts the thread that writes the log in `dir`. `node` is the name of this node in the lines.
    ///
    /// An unusable directory is not an error: the thread tries to open it again before each write.
    ///
    /// # Errors
    /// If the system has no thread left.
    pub fn start(dir: PathBuf, node: String, config: &AuditConfig) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Queue::default(),
            counters: Counters::default(),
            head: Mutex::new(Head::START),
        });
        let writer = Writer::new(Arc::clone(&shared), dir, node, config.clone());
        let tasks = Tasks::default();
        let thread = tasks.spawn_thread("audit", || writer.run())?;
        Ok(Self(Arc::new(Handle { shared, tasks, thread: Mutex::new(Some(thread)) })))
    }

    /// Makes a panic of the log's thread a failure of the node that has these tasks.
    pub fn report_panics_to(&self, tasks: &Tasks) {
        self.0.tasks.report_to(tasks);
    }

    /// Records an event without waiting. If the log cannot keep up, the event is lost and counted.
    pub fn record(&self, event: Event) {
        self.push(Entry::Plain(event));
    }

    /// Records a refused call or connection, without waiting. Refusals of the same caller, address
    /// and reason within ten seconds share a line with their number.
    pub fn record_denial(&self, event: Event) {
        self.push(Entry::Denial(event));
    }

    /// Records an event, waits until its line is on disk, and returns the line's number.
    pub async fn record_synced(&self, event: Event) -> Result<u64, AuditError> {
        let (reply, line) = oneshot::channel();
        if !self.0.shared.queue.push(Entry::Urgent(event, reply)) {
            return Err(AuditError::Refused);
        }
        match tokio::time::timeout(SYNC_TIMEOUT, line).await {
            Ok(line) => line.unwrap_or(Err(AuditError::Refused)),
            Err(_) => Err(AuditError::TimedOut),
        }
    }

    /// Counts an event that is missing in the log, although the call that it describes has run.
    pub fn count_lost(&self) {
        self.0.shared.queue.lose();
        self.counters().lost.inc();
    }

    /// The last line on disk. Where an intruder on this node cannot change it, it proves later that
    /// no line up to it was changed or removed.
    pub fn head(&self) -> Head {
        *self.0.shared.head.lock()
    }

    /// Writes what is waiting and ends the thread. Blocks until then.
    pub fn close(&self) {
        self.0.shared.queue.close();
        // The thread has already reported its panic.
        let _ = self.0.thread.lock().take().map(JoinHandle::join);
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.0.shared.counters
    }

    fn push(&self, entry: Entry) {
        if !self.0.shared.queue.push(entry) {
            self.counters().lost.inc();
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.queue.close();
    }
}

impl fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuditLog").field("head", &self.head()).finish_non_exhaustive()
    }
}
