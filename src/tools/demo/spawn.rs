//! Starts child processes that cannot outlive this process.
//!
//! Linux sends the signal of `PR_SET_PDEATHSIG` when the *thread* that created the child ends, not
//! the process. Runtime threads may end at any time, so a dedicated thread creates all children and
//! lives as long as the [`Spawner`].
//!
//! Invariants:
//! * When this process ends, even by SIGKILL, the kernel kills all children, including paused ones.
//!   Dropping the [`Spawner`] has the same effect. (Linux only; elsewhere, children are killed when
//!   their owner is dropped.)
//! * Each child has its own process group, so that Ctrl-C in a terminal reaches only this process,
//!   which then stops the children in order.
//!
//! Not here: supervision (`processes`).

use std::io;

use tokio::process::{Child, Command};
use tokio::sync::oneshot;

type Request = (Command, oneshot::Sender<io::Result<Child>>);

/// Creates child processes; see the module documentation.
#[derive(Debug)]
pub(crate) struct Spawner {
    requests: std::sync::mpsc::Sender<Request>,
}

impl Spawner {
    /// Starts the thread. Requires a tokio runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let (requests, incoming) = std::sync::mpsc::channel::<Request>();
        let runtime = tokio::runtime::Handle::current();
        std::thread::Builder::new().name("spawner".into()).spawn(move || {
            let _context = runtime.enter();
            for (mut command, reply) in incoming {
                // If the caller was dropped, this drops the child, which kills it.
                reply.send(command.spawn()).ok();
            }
        })?;
        Ok(Self { requests })
    }

    /// Starts `command` as a child that ends with this process.
    ///
    /// If the future is dropped, the child is killed as soon as it has started.
    pub(crate) async fn spawn(&self, mut command: Command) -> io::Result<Child> {
        command.kill_on_drop(true).process_group(0);
        tombolo_tasks::signal_on_death(&mut command, rustix::process::Signal::KILL);
        let ended = || io::Error::other("the thread that starts processes has ended");
        let (reply, child) = oneshot::channel();
        self.requests.send((command, reply)).map_err(|_| ended())?;
        child.await.map_err(|_| ended())?
    }
}
