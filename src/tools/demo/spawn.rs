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
        die_with_parent(&mut command);
        let ended = || io::Error::other("the thread that starts processes has ended");
        let (reply, child) = oneshot::channel();
        self.requests.send((command, reply)).map_err(|_| ended())?;
        child.await.map_err(|_| ended())?
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only the child can request a signal on its parent's death")]
fn die_with_parent(command: &mut Command) {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};

    let parent = rustix::process::getpid();
    let request_signal = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) {
            return Ok(());
        }
        // The parent died before the request, so no signal will be sent.
        Err(io::Error::from(rustix::io::Errno::SRCH))
    };
    // SAFETY: `request_signal` runs between fork and exec, where only async-signal-safe work is
    // allowed. It makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(request_signal) };
}

#[cfg(not(target_os = "linux"))]
fn die_with_parent(_: &mut Command) {}
