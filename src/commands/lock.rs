//! `lock`: runs a command while a lock is held.
//!
//! Not here: taking and renewing the lock (`tombolo-client`), the command's processes (`job`).

mod job;

use self::job::{Job, Signals};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::Format;
use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;
use tombolo_client::{AcquireLock, Error};

/// The exit codes of `lock` itself, next to those of shells for commands that cannot be started.
const HELD: u8 = 124;
const LOST: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Runs a command while holding a lock
///
/// The lock excludes only clients of the same region and namespace. The command finds a number that
/// grows with every holder in TOMBOLO_FENCING_NUMBER, and is stopped if the lock is lost. The exit
/// code is that of the command, 124 if the lock was not free in time, or 125 if it was lost.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo lock migration -- ./migrate.sh
  tombolo lock report --wait 0s --ttl 1m -n locks -- make report")]
pub struct Lock {
    /// The name of the lock; its key is NAME@REGION
    pub name: String,
    /// How long the lock outlasts a holder that has crashed, from 1s to 1day
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    pub ttl: crate::Ttl,
    /// Give up if another one still holds the lock after this time [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
    pub wait: Option<Duration>,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn lock(args: &Lock, io: &mut Io) -> Result<Exit, Failure> {
    let name = args.connection.key_encoding.parse(&args.name)?;
    let Some((program, arguments)) = args.command.split_first() else {
        return Err(Failure::Usage("the command is missing".to_owned()));
    };
    let ttl = args.ttl.duration(io);
    let (_client, keys) = args.connection.connect(io, None).await?;
    let request = keys.lock(name).ttl(ttl).holder(holder());
    let lock = match acquire(request, args.wait, io).await {
        Err(error) if is_held(&error) => return Ok(args.fail(HELD, &error.into(), io)),
        lock => lock?,
    };
    // Until here, signals terminate the process.
    let signals = Signals::listen()?;
    if !lock.is_held() {
        return Ok(args.fail(LOST, &lock.lost().await.into(), io));
    }
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).env("TOMBOLO_FENCING_NUMBER", lock.fencing_number().to_string());
    let mut job = match Job::start(command, signals) {
        Ok(job) => job,
        Err(error) => {
            // Otherwise the lock expires.
            lock.release().await.ok();
            let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
            let failure = Failure::Other(format!("cannot run {}: {error}", program.display()));
            return Ok(args.fail(code, &failure, io));
        }
    };

    let ended = tokio::select! {
        biased;
        error = lock.lost() => Err(error),
        status = job.wait() => Ok(status),
    };
    let ended = if lock.is_held() { ended } else { Err(lock.lost().await) };
    // Half of the time that is left after renewals have failed. The rest allows for clock errors.
    let grace = ttl / 6;
    let has_ended = matches!(ended, Ok(Ok(_))) && !job.was_signaled();
    // Nothing is printed before this, because printing may block.
    let is_stopped = has_ended || job.stop(grace).await;
    if !is_stopped {
        writeln!(io.err, "some processes of the command could not be stopped")?;
    }
    let status = match ended {
        Ok(status) => status?,
        Err(error) => return Ok(args.fail(LOST, &error.into(), io)),
    };
    if is_stopped && let Err(error) = lock.release().await {
        if error.reason() == Some("LOCK_LOST") {
            return Ok(args.fail(LOST, &error.into(), io));
        }
        writeln!(
            io.err,
            "the lock remains until it expires, because releasing it failed: {error}"
        )?;
    }
    Ok(exit_of(status))
}

impl Lock {
    /// Prints a failure that has an exit code of its own.
    fn fail(&self, code: u8, failure: &Failure, io: &mut Io) -> Exit {
        // If standard error is closed, the exit code still reports the failure.
        failure.print(self.connection.output.unwrap_or(Format::Table), &mut io.err).ok();
        Exit::Code(code)
    }
}

/// Takes the lock. On a terminal, says for whom it waits.
async fn acquire(
    request: AcquireLock,
    wait: Option<Duration>,
    io: &mut Io,
) -> Result<tombolo_client::Lock, Error> {
    if io.err_is_tty && wait != Some(Duration::ZERO) {
        match request.clone().wait(Duration::ZERO).await {
            Err(error) if is_held(&error) => drop(writeln!(io.err, "waiting: {error}")),
            result => return result,
        }
    }
    match wait {
        Some(wait) => request.wait(wait).await,
        None => request.await,
    }
}

fn is_held(error: &Error) -> bool {
    error.reason() == Some("LOCK_HELD")
}

/// This process, for those who wait.
pub(crate) fn holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
    let host = host.as_deref().map_or("an unknown host", str::trim);
    format!("process {} on {host}", std::process::id())
}

/// The exit code that a shell would report.
fn exit_of(status: ExitStatus) -> Exit {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    match code.and_then(|code| u8::try_from(code).ok()) {
        Some(0) => Exit::Ok,
        Some(code) => Exit::Code(code),
        None => Exit::Other,
    }
}
