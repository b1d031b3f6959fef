//! The node processes of a demo: starts, signals and supervises them.
//!
//! One task owns each child, and only this task signals and reaps it. So a signal can never reach
//! another process that has reused the child's pid.
//!
//! Invariants:
//! * An unexpected exit is reported at once as a [`Crash`], with the end of the log.
//! * No child outlives [`Fleet::stop`]. If this process ends without it, the kernel kills the
//!   children (`spawn`).
//!
//! Not here: readiness (`readiness`), the command lines of the nodes (`demo`).

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::spawn::Spawner;

const TAIL_LINES: usize = 12;
const TAIL_BYTES: u64 = 8 << 10;

/// The command that starts a process.
#[derive(Clone, Debug)]
pub struct ProcessSpec {
    /// The name used in messages and requests.
    pub name: String,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    /// Stdout and stderr are appended to this file.
    pub log: PathBuf,
    /// Worker threads of a tokio runtime; by default one for each CPU.
    pub worker_threads: Option<u16>,
}

/// The state of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Not started, or stopped on request.
    Down,
    /// Running.
    Up { pid: u32 },
    /// Frozen by SIGSTOP.
    Paused { pid: u32 },
    /// Exited unexpectedly.
    Crashed { exit_status: String },
}

impl State {
    /// The process id, unless the process has ended.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        match self {
            Self::Up { pid } | Self::Paused { pid } => Some(*pid),
            Self::Down | Self::Crashed { .. } => None,
        }
    }

    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Up { .. } => "up",
            Self::Paused { .. } => "paused",
            Self::Crashed { .. } => "crashed",
        }
    }
}

/// An unexpected exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    pub name: String,
    pub exit_status: String,
    /// The last lines of its log.
    pub log_tail: String,
}

/// Why a request to a process failed.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// There is no process of this name.
    #[error("unknown node `{name}`; the nodes are {known}")]
    Unknown { name: String, known: String },
    /// The request does not apply to the process's current state.
    #[error("{name} is {state}")]
    WrongState { name: String, state: &'static str },
    /// An operating system error.
    #[error("{name}: {source}")]
    System { name: String, source: io::Error },
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Start,
    Kill,
    Pause,
    Resume,
    /// SIGTERM, then SIGKILL after this time.
    Stop(Duration),
}

type Reply = oneshot::Sender<Result<(), ProcessError>>;

#[derive(Debug)]
struct ProcessHandle {
    actions: mpsc::Sender<(Action, Reply)>,
    state: watch::Receiver<State>,
}

/// All processes of a demo, by name.
///
/// Dropping it kills them.
#[derive(Debug)]
pub struct Fleet {
    processes: BTreeMap<String, ProcessHandle>,
    crashes: watch::Receiver<Vec<Crash>>,
}

impl Fleet {
    /// Creates a fleet without starting its processes. Requires a tokio runtime.
    ///
    /// # Errors
    /// A thread could not be created.
    pub fn new(specs: Vec<ProcessSpec>) -> io::Result<Self> {
        let spawner = Arc::new(Spawner::new()?);
        let (report, crashes) = watch::channel(Vec::new());
        let processes = specs.into_iter().map(|spec| {
            let (actions, incoming) = mpsc::channel(8);
            let (publish, state) = watch::channel(State::Down);
            let name = spec.name.clone();
            let supervisor = Supervisor {
                spec,
                spawner: Arc::clone(&spawner),
                publish,
                report: report.clone(),
                child: None,
            };
            tokio::spawn(supervisor.run(incoming));
            (name, ProcessHandle { actions, state })
        });
        Ok(Self { processes: processes.collect(), crashes })
    }

    /// Starts a process, which must not be running.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub async fn start(&self, name: &str) -> Result<(), ProcessError> {
        self.send_action(name, Action::Start).await
    }

    /// Kills a process with SIGKILL and waits for its end.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub async fn kill(&self, name: &str) -> Result<(), ProcessError> {
        self.send_action(name, Action::Kill).await
    }

    /// Freezes a process with SIGSTOP.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub async fn pause(&self, name: &str) -> Result<(), ProcessError> {
        self.send_action(name, Action::Pause).await
    }

    /// Resumes a paused process.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub async fn resume(&self, name: &str) -> Result<(), ProcessError> {
        self.send_action(name, Action::Resume).await
    }

    /// Stops one process with SIGTERM, and with SIGKILL after `grace`.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub async fn stop_one(&self, name: &str, grace: Duration) -> Result<(), ProcessError> {
        self.send_action(name, Action::Stop(grace)).await
    }

    /// Starts all processes that are not running.
    ///
    /// # Errors
    /// The first [`ProcessError`]; the other processes are still started.
    pub async fn start_all(&self) -> Result<(), ProcessError> {
        let down = self.processes.iter().filter(|(_, it)| it.state.borrow().pid().is_none());
        join_all(down.map(|(name, _)| self.start(name))).await.into_iter().collect()
    }

    /// Kills all processes concurrently, and waits for their end.
    ///
    /// # Errors
    /// The first [`ProcessError`]; the other processes are still killed.
    pub async fn kill_all(&self) -> Result<(), ProcessError> {
        let up = self.processes.iter().filter(|(_, it)| it.state.borrow().pid().is_some());
        join_all(up.map(|(name, _)| self.kill(name))).await.into_iter().collect()
    }

    /// Stops all processes concurrently, with SIGKILL after `grace`.
    pub async fn stop(&self, grace: Duration) {
        let up = self.processes.iter().filter(|(_, it)| it.state.borrow().pid().is_some());
        for result in join_all(up.map(|(name, _)| self.stop_one(name, grace))).await {
            if let Err(error) = result {
                tracing::debug!(%error, "the node had already ended");
            }
        }
    }

    /// Returns the state of a process.
    ///
    /// # Errors
    /// [`ProcessError::Unknown`].
    pub fn state(&self, name: &str) -> Result<State, ProcessError> {
        Ok(self.process(name)?.state.borrow().clone())
    }

    /// Returns all crashes so far; the receiver is notified of new ones.
    #[must_use]
    pub fn crashes(&self) -> watch::Receiver<Vec<Crash>> {
        self.crashes.clone()
    }

    fn process(&self, name: &str) -> Result<&ProcessHandle, ProcessError> {
        self.processes.get(name).ok_or_else(|| ProcessError::Unknown {
            name: name.into(),
            known: self.processes.keys().cloned().collect::<Vec<_>>().join(", "),
        })
    }

    async fn send_action(&self, name: &str, action: Action) -> Result<(), ProcessError> {
        let process = self.process(name)?;
        let ended = || ProcessError::System {
            name: name.into(),
            source: io::Error::other("its supervisor has ended"),
        };
        let (reply, result) = oneshot::channel();
        process.actions.send((action, reply)).await.map_err(|_| ended())?;
        result.await.map_err(|_| ended())?
    }
}

/// Owns one process.
struct Supervisor {
    spec: ProcessSpec,
    spawner: Arc<Spawner>,
    publish: watch::Sender<State>,
    report: watch::Sender<Vec<Crash>>,
    child: Option<Child>,
}

impl Supervisor {
    /// Executes actions until the fleet is dropped, which also kills the child.
    async fn run(mut self, mut actions: mpsc::Receiver<(Action, Reply)>) {
        loop {
            // Cancel safe: a later `wait` still returns the exit status.
            let action = tokio::select! {
                biased;
                status = wait_for_end(&mut self.child) => {
                    self.report_crash(status);
                    continue;
                }
                action = actions.recv() => action,
            };
            let Some((action, reply)) = action else { return };
            let result = self.execute(action).await;
            // Fails if the caller was dropped.
            reply.send(result).ok();
        }
    }

    async fn execute(&mut self, action: Action) -> Result<(), ProcessError> {
        let state = self.publish.borrow().clone();
        match (action, state) {
            (Action::Start, State::Down | State::Crashed { .. }) => self.start().await,
            (Action::Kill, State::Up { .. } | State::Paused { .. }) => {
                self.signal(Signal::KILL)?;
                self.reap().await
            }
            (Action::Pause, State::Up { pid }) => {
                self.signal(Signal::STOP)?;
                self.publish.send_replace(State::Paused { pid });
                Ok(())
            }
            (Action::Resume, State::Paused { pid }) => {
                self.signal(Signal::CONT)?;
                self.publish.send_replace(State::Up { pid });
                Ok(())
            }
            (Action::Stop(grace), State::Up { .. } | State::Paused { .. }) => {
                self.signal(Signal::TERM)?;
                self.signal(Signal::CONT)?;
                if timeout(grace, wait_for_end(&mut self.child)).await.is_err() {
                    tracing::warn!(
                        node = self.spec.name,
                        "the node did not stop in time, killing it"
                    );
                    self.signal(Signal::KILL)?;
                }
                self.reap().await
            }
            (_, state) => {
                Err(ProcessError::WrongState { name: self.spec.name.clone(), state: state.name() })
            }
        }
    }

    async fn start(&mut self) -> Result<(), ProcessError> {
        let (out, err) = open_log(&self.spec.log).map_err(|source| self.system(source))?;
        let mut command = Command::new(&self.spec.program);
        if let Some(threads) = self.spec.worker_threads {
            command.env("TOKIO_WORKER_THREADS", threads.to_string());
        }
        command.args(&self.spec.arguments).stdin(Stdio::null()).stdout(out).stderr(err);
        let child = self.spawner.spawn(command).await.map_err(|source| self.system(source))?;
        if let Some(pid) = child.id() {
            self.publish.send_replace(State::Up { pid });
        }
        self.child = Some(child);
        Ok(())
    }

    /// Waits for the end of a child that was signalled to end.
    async fn reap(&mut self) -> Result<(), ProcessError> {
        let waited = wait_for_end(&mut self.child).await;
        self.child = None;
        self.publish.send_replace(State::Down);
        waited.map(drop).map_err(|source| self.system(source))
    }

    fn report_crash(&mut self, status: io::Result<ExitStatus>) {
        self.child = None;
        let exit_status = match status {
            Ok(status) => status.to_string(),
            Err(error) => format!("unknown: {error}"),
        };
        self.publish.send_replace(State::Crashed { exit_status: exit_status.clone() });
        let name = self.spec.name.clone();
        let log_tail = log_tail(&self.spec.log);
        self.report.send_modify(|crashes| crashes.push(Crash { name, exit_status, log_tail }));
    }

    /// Signals the child. Only this task reaps it, so its pid is still valid.
    fn signal(&self, signal: Signal) -> Result<(), ProcessError> {
        let pid = self.child.as_ref().and_then(Child::id);
        let pid = pid.and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let Some(pid) = pid else { return Ok(()) };
        kill_process(pid, signal).map_err(|error| self.system(error.into()))
    }

    fn system(&self, source: io::Error) -> ProcessError {
        ProcessError::System { name: self.spec.name.clone(), source }
    }
}

/// Waits for the child's end, forever if there is no child. Cancel safe.
async fn wait_for_end(child: &mut Option<Child>) -> io::Result<ExitStatus> {
    match child {
        Some(child) => child.wait().await,
        None => std::future::pending().await,
    }
}

fn open_log(path: &Path) -> io::Result<(Stdio, Stdio)> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let file = std::fs::OpenOptions::new().create(true).append(true).open(path)?;
    Ok((file.try_clone()?.into(), file.into()))
}

/// Returns the last lines of a log, or the reason why there are none.
#[must_use]
pub fn log_tail(path: &Path) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    match read() {
        Ok(bytes) if bytes.is_empty() => "(its log is empty)".into(),
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let lines: Vec<_> = text.lines().collect();
            lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
        }
        Err(error) => format!("(no log at {}: {error})", path.display()),
    }
}

#[cfg(test)]
#[path = "processes_tests.rs"]
mod tests;
