//! `lock`: runs a command while a lock is held.
//!
//! Not here: taking and renewing the lock (`tombolo-client`), the command's processes (`job`), what
//! happens if this process is killed (`guard`).

mod guard;
mod job;
mod signals;

use self::{guard::Guard, job::Job, signals::Signals};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::Format;
use rustix::process::Signal;
use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use tombolo_client::{AcquireLock, Error};

/// The exit codes of `lock` itself, next to those of shells for commands that cannot be started.
const HELD: u8 = 124;
const LOST: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
/// The time to release a lock that was lost. Its region is probably down.
const LOST_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a command while holding a lock
///
/// If several regions hold the namespace, pass --global or --regional. The command finds a number that
/// grows with every holder in TOMBOLO_FENCING_NUMBER, and is stopped if the lock is lost. The exit
/// code is that of the command, 124 if the lock was not free in time, or 125 if it was lost.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo lock migration -- ./migrate.sh
  tombolo lock report --wait 0s --ttl 1m -n locks -- make report
  tombolo lock billing --global -n jobs -- ./bill.sh")]
pub struct Lock {
    /// The name of the lock; its key is NAME@REGION, or NAME@* with --global
    pub name: String,
    /// Exclude the clients of all regions; needs a namespace with a home
    #[arg(long)]
    pub global: bool,
    /// Exclude only the clients of the same region, so that each region can have a holder
    #[arg(long, conflicts_with = "global")]
    pub regional: bool,
    /// How long the lock outlasts a holder that has crashed, from 1s to 1day
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = tombolo_text::parse_duration)]
    pub ttl: Duration,
    /// Give up after this time if another one holds the lock or the region is down [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
    pub wait: Option<Duration>,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn lock(args: &Lock, io: &mut Io) -> Result<Exit, Failure> {
    let Some(guard) = Guard::of(io) else { return Ok(end_with(guard::run().await?)) };
    let name = args.connection.key_encoding.parse(&args.name)?;
    let Some((program, arguments)) = args.command.split_first() else {
        return Err(Failure::Usage("the command is missing".to_owned()));
    };
    let ttl = args.ttl;
    let begun = Instant::now();
    let keys = tokio::select! {
        keys = args.connection.wait_for_connection(io, args.wait.unwrap_or_default()) => keys?,
        () = guard.death() => return Ok(end_with(ended_by(Signal::KILL))),
    };
    let request = keys.lock(name).ttl(ttl).holder(describe(guard.id()));
    let request = if args.global { request.global() } else { request };
    let request = if args.regional { request.regional() } else { request };
    // Until here, signals terminate the process.
    let mut signals = Signals::listen()?;
    let cancel = async {
        tokio::select! {
            signal = signals.next_fatal() => signal,
            () = guard.death() => Signal::KILL,
        }
    };
    let remaining = args.wait.map(|wait| wait.saturating_sub(begun.elapsed()));
    let lock = match acquire(request, remaining, cancel, io).await {
        Ok(Ok(lock)) => lock,
        Ok(Err(signal)) => return Ok(end_with(ended_by(signal))),
        Err(error) if is_held(&error) => return Ok(args.fail(HELD, &error.into(), io)),
        Err(error) => return Err(error.into()),
    };
    if !lock.is_held() {
        return Ok(args.fail(LOST, &lock.lost().await.into(), io));
    }
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).env("TOMBOLO_FENCING_NUMBER", lock.fencing_number().to_string());
    command.env_remove(guard::VARIABLE);
    let job = match Job::start(command, signals) {
        Ok(job) => job,
        Err(error) => {
            // Otherwise the lock expires.
            lock.release().await.ok();
            let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
            let failure = Failure::Other(format!("cannot run {}: {error}", program.display()));
            return Ok(args.fail(code, &failure, io));
        }
    };
    supervise(args, (lock, ttl), job, guard, io).await
}

/// Waits until the command has ended or was stopped, and releases the lock.
async fn supervise(
    args: &Lock,
    (lock, ttl): (tombolo_client::Lock, Duration),
    mut job: Job,
    guard: Guard,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let mut is_killed = false;
    let ended = tokio::select! {
        biased;
        error = lock.lost() => Err(error),
        () = guard.death() => {
            is_killed = true;
            Ok(Ok(ended_by(Signal::KILL)))
        }
        status = job.wait() => Ok(status),
    };
    let ended = if lock.is_held() { ended } else { Err(lock.lost().await) };
    // Half of the time that is left after renewals have failed. The rest allows for clock errors.
    let grace = if is_killed { Duration::ZERO } else { ttl / 6 };
    let has_ended = matches!(ended, Ok(Ok(_))) && !job.was_signaled() && !is_killed;
    // Nothing is printed before this, because printing may block.
    let is_stopped = has_ended || job.stop(grace).await;
    if !is_stopped {
        // The lock stays taken until it expires.
        writeln!(io.err, "some processes of the command could not be stopped")?;
        return match ended {
            Ok(status) => Ok(end_with(status?)),
            Err(error) => Ok(args.fail(LOST, &error.into(), io)),
        };
    }
    let status = match ended {
        Ok(status) => status?,
        Err(error) => {
            tokio::time::timeout(LOST_RELEASE_TIMEOUT, lock.release()).await.ok();
            return Ok(args.fail(LOST, &error.into(), io));
        }
    };
    if let Err(error) = lock.release().await {
        if error.reason() == Some("LOCK_LOST") {
            return Ok(args.fail(LOST, &error.into(), io));
        }
        writeln!(
            io.err,
            "the lock remains until it expires, because releasing it failed: {error}"
        )?;
    }
    // Ctrl-C may have come too late for the command.
    Ok(end_with(if has_ended && job.is_interrupted() { ended_by(Signal::INT) } else { status }))
}

impl Lock {
    /// Prints a failure that has an exit code of its own.
    fn fail(&self, code: u8, failure: &Failure, io: &mut Io) -> Exit {
        // If standard error is closed, the exit code still reports the failure.
        failure.print(self.connection.output.unwrap_or(Format::Table), &mut io.err).ok();
        Exit::Code(code)
    }
}

/// Takes the lock, unless `cancel` resolves first. On a terminal, says for what it waits.
async fn acquire(
    request: AcquireLock,
    wait: Option<Duration>,
    cancel: impl Future<Output = Signal>,
    io: &mut Io,
) -> Result<Result<tombolo_client::Lock, Signal>, Error> {
    let mut cancel = pin!(cancel);
    if io.err_is_tty && wait != Some(Duration::ZERO) {
        match request.clone().wait(Duration::ZERO).unless(cancel.as_mut()).await {
            Err(error) if is_held(&error) || error.is_retryable() => {
                drop(writeln!(io.err, "waiting: {error}"))
            }
            result => return result,
        }
    }
    request.wait(wait.unwrap_or(Duration::MAX)).unless(cancel).await
}

fn ended_by(signal: Signal) -> ExitStatus {
    ExitStatus::from_raw(signal.as_raw())
}

fn is_held(error: &Error) -> bool {
    error.reason() == Some("LOCK_HELD")
}

/// This process, for those who wait.
pub(crate) fn holder() -> String {
    describe(std::process::id())
}

fn describe(process: u32) -> String {
    format!("process {process} on {}", host_name().as_deref().unwrap_or("an unknown host"))
}

pub(crate) fn host_name() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

/// The exit code that a shell would report. After SIGINT, this process ends by that signal instead: a shell
/// takes any exit code to mean that Ctrl-C was handled, and goes on with its script.
fn end_with(status: ExitStatus) -> Exit {
    if status.signal() == Some(Signal::INT.as_raw()) {
        signals::raise_interrupt();
    }
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    match code.and_then(|code| u8::try_from(code).ok()) {
        Some(0) => Exit::Ok,
        Some(code) => Exit::Code(code),
        None => Exit::Other,
    }
}
