//! The command that `watch` runs for each batch of events.

use crate::exit::Failure;
use crate::processes::{descendants, id_of, send};
use bytes::Bytes;
use rustix::process::Signal;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;

/// How long a command may still run after `watch` was interrupted. Less than the time in which
/// `watch` has to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Consumer<'a> {
    program: &'a Path,
    arguments: &'a [OsString],
    /// The process that has a batch, and the position after that batch.
    running: Option<(Child, Bytes)>,
}

impl<'a> Consumer<'a> {
    /// Returns `None` if the command is empty. Checks that its program exists, because the first
    /// event may come much later.
    pub(super) fn new(command: &'a [OsString]) -> Result<Option<Self>, Failure> {
        let Some((program, arguments)) = command.split_first() else { return Ok(None) };
        let program = Path::new(program);
        if is_missing(program) {
            let text = format!("cannot run `{}`: there is no such program", program.display());
            return Err(Failure::Usage(text));
        }
        Ok(Some(Self { program, arguments, running: None }))
    }

    /// Runs the command with `batch` as its standard input, and waits until it has succeeded.
    pub(super) async fn run(&mut self, batch: Vec<u8>, position: Bytes) -> Result<(), Failure> {
        let name = self.program.display();
        let failed = |error| Failure::Other(format!("cannot run `{name}`: {error}"));
        let mut command = Command::new(self.program);
        command.args(self.arguments).stdin(Stdio::piped()).kill_on_drop(true);
        tombolo_tasks::signal_on_death(&mut command, Signal::KILL);
        let mut child = command.spawn().map_err(failed)?;
        if let Some(mut input) = child.stdin.take() {
            // The command need not read everything: only its exit status counts.
            tokio::spawn(async move { input.write_all(&batch).await.ok() });
        }
        let (child, _) = self.running.insert((child, position));
        let status = child.wait().await.map_err(failed)?;
        self.running = None;
        match status.signal() {
            _ if status.success() => Ok(()),
            // Ctrl-C reaches both processes, in any order.
            Some(signal) if signal == SignalKind::interrupt().as_raw_value() => {
                Err(Failure::Interrupted(String::new()))
            }
            Some(_) | None => Err(Failure::Other(format!(
                "`{name}` failed ({status}); a watch that resumes delivers its batch again"
            ))),
        }
    }

    /// Ends a [`run`](Self::run) that was cancelled. Returns the position after its batch if the
    /// command still succeeds.
    pub(super) async fn stop(&mut self) -> Option<Bytes> {
        let (mut child, position) = self.running.take()?;
        let Ok(status) = tokio::time::timeout(STOP_TIMEOUT, child.wait()).await else {
            let command = id_of(&child)?;
            send(Signal::KILL, std::iter::once(command).chain(descendants(command)));
            return None;
        };
        status.ok()?.success().then_some(position)
    }
}

/// Whether there is certainly no executable file for this program.
fn is_missing(program: &Path) -> bool {
    let is_executable = |path: &Path| {
        path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    if program.as_os_str().as_encoded_bytes().contains(&b'/') {
        return !is_executable(program);
    }
    // The command inherits the environment of this process.
    std::env::var_os("PATH").is_some_and(|directories| {
        !std::env::split_paths(&directories).any(|it| is_executable(&it.join(program)))
    })
}
