//! Standard streams, environment and Ctrl-C, passed in so that tests can replace them.

use crate::exit::Exit;
use crate::pipes::Pipes;
use crate::{DataCommand, backup::BackupCommand};
use futures::future::{BoxFuture, FutureExt};
use std::collections::BTreeMap;
use std::io::{IsTerminal, Read, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;
use tombolo_stored::OpenStored;

/// Time limit for the exit after a signal. A file that an argument names may be a pipe, too.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The process environment of one command.
pub struct Io {
    pub out: Box<dyn Write + Send>,
    pub err: Box<dyn Write + Send>,
    pub input: Box<dyn Read + Send>,
    pub input_is_tty: bool,
    pub out_is_tty: bool,
    /// Whether standard output is redirected to a regular file.
    pub out_is_file: bool,
    pub err_is_tty: bool,
    pub env: BTreeMap<String, String>,
    /// Resolves when the user interrupts the command.
    pub interrupt: BoxFuture<'static, ()>,
    /// Opens data directories. `None` in programs without the storage engine.
    pub open_stored: Option<OpenStored>,
}

impl Io {
    /// The streams and environment of this process. Requires a multi-threaded runtime.
    pub fn standard(command: &DataCommand, pipes: &Pipes) -> Self {
        let mut kinds = vec![SignalKind::interrupt()];
        let is_service = matches!(
            command,
            DataCommand::Watch(_)
                | DataCommand::Sink(_)
                | DataCommand::Backup(BackupCommand::Follow(_))
        );
        kinds.extend(is_service.then(SignalKind::terminate));
        // `load` first finishes the writes that it has begun.
        let has_time_limit = !matches!(command, DataCommand::Load(_));
        let listener = pipes.clone();
        // Until the command waits for this, signals terminate the process.
        let interrupt = async move {
            let (signal, (sender, interrupted)) = (listener.listen(&kinds), oneshot::channel());
            tokio::spawn(async move {
                signal.await;
                // The command may have ended.
                let _ = sender.send(());
                if has_time_limit {
                    tokio::time::sleep(EXIT_TIMEOUT).await;
                    std::process::exit(Exit::Interrupted.code().into());
                }
            });
            interrupted.await.ok();
        };
        Self {
            out: Box::new(std::io::BufWriter::new(pipes.data())),
            err: Box::new(pipes.errors()),
            input: Box::new(pipes.input()),
            input_is_tty: std::io::stdin().is_terminal(),
            out_is_tty: std::io::stdout().is_terminal(),
            out_is_file: rustix::fs::fstat(std::io::stdout())
                .is_ok_and(|file| rustix::fs::FileType::from_raw_mode(file.st_mode).is_file()),
            err_is_tty: std::io::stderr().is_terminal(),
            env: std::env::vars_os()
                .filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.into_string().ok()?))
                })
                .collect(),
            interrupt: interrupt.boxed(),
            open_stored: None,
        }
    }

    pub(crate) fn env(&self, name: &str) -> Option<&str> {
        self.env.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// `$XDG_CONFIG_HOME`, by default `~/.config`.
    pub(crate) fn config_dir(&self) -> Option<PathBuf> {
        let home = || self.env("HOME").map(|home| PathBuf::from(home).join(".config"));
        self.env("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home)
    }
}
