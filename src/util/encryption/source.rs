//! Where master keys come from: a file, or the output of a command.

use std::{
    fmt,
    io::{self, ErrorKind, IsTerminal as _, Read as _},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process_group, setrlimit};
use zeroize::Zeroizing;

use crate::{KeyError, MasterKeys};

const BYTES_MAX: usize = 64 << 10;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Where master keys come from.
#[derive(Clone)]
pub enum KeySource {
    File(PathBuf),
    Command {
        /// For `/bin/sh`. It may contain a secret, so it is never shown.
        line: String,
        /// Whether its standard error is that of this process.
        shows_messages: bool,
    },
}

impl KeySource {
    /// A command whose messages are discarded. They may quote a key or a token, so they must not get into a
    /// log, which a server's terminal can be.
    pub const fn command(line: String) -> Self {
        Self::Command { line, shows_messages: false }
    }

    /// Lets a command show its messages if this process runs on a terminal.
    #[must_use]
    pub fn interactive(mut self) -> Self {
        if let Self::Command { shows_messages, .. } = &mut self {
            *shows_messages = io::stderr().is_terminal();
        }
        self
    }

    /// Reads the file, or runs the command. Blocks.
    ///
    /// # Errors
    /// If that fails, or gives anything but keys.
    pub fn read(&self) -> Result<MasterKeys, KeyError> {
        forbid_core_dumps();
        match self {
            Self::File(path) => {
                let origin = tombolo_text::hide_secrets(&path.display().to_string());
                match tombolo_text::read(path, BYTES_MAX as u64).map(Zeroizing::new) {
                    Ok(content) => MasterKeys::parse(&content, &origin),
                    Err(error) => Err(KeyError::Invalid { origin, detail: error.to_string() }),
                }
            }
            Self::Command { line, shows_messages } => {
                let output =
                    run(line, *shows_messages, COMMAND_TIMEOUT).map_err(KeyError::Command)?;
                MasterKeys::parse(&output, "the output of the key command")
            }
        }
    }
}

impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Command { .. } => f.write_str("Command(hidden)"),
        }
    }
}

/// Keeps this process's memory, and so its keys, out of core dumps.
pub fn forbid_core_dumps() {
    // A limit does not stop a handler such as systemd-coredump, but the filter leaves it only the registers.
    let _ = std::fs::write("/proc/self/coredump_filter", "0");
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
}

/// Leads a process group, and kills it when this process ends, however that happens.
struct Watchdog(Child);

impl Watchdog {
    /// `None` without a shell, as in the container image, where all processes end together.
    fn start() -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "read _; kill -KILL 0"]).stdin(Stdio::piped());
        shell.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn().ok().map(Self)
    }
}

impl Drop for Watchdog {
    /// Spares the group: an agent that the command has started may stay.
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Returns the standard output of a command that succeeds in time.
pub(crate) fn run(
    line: &str,
    shows_messages: bool,
    timeout: Duration,
) -> io::Result<Zeroizing<Vec<u8>>> {
    let (program, arguments) = program_of(line);
    let watchdog = Watchdog::start();
    let group = watchdog.as_ref().map(|it| Pid::from_child(&it.0));
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(if shows_messages { Stdio::inherit() } else { Stdio::null() })
        .process_group(Pid::as_raw(group))
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot start {program}: {error}")))?;
    // It never grows, which would leave copies in memory.
    let mut output = Zeroizing::new(Vec::with_capacity(BYTES_MAX + 1));
    let status = collect(&mut child, &mut output, timeout).inspect_err(|_| {
        // These fail only if the processes have ended.
        let _ = kill_process_group(group.unwrap_or(Pid::from_child(&child)), Signal::KILL);
        let _ = child.kill().and_then(|()| child.wait());
    })?;
    let hint = match status.code() {
        Some(0) => return Ok(output),
        Some(126) => "; a program is not executable",
        Some(127) => "; a program was not found",
        _ if shows_messages => "",
        _ => "; to see its messages, run it or `tombolo config check` in a terminal",
    };
    Err(io::Error::other(format!("{status}{hint}")))
}

/// An absolute path with simple words runs without a shell, which the container image lacks.
fn program_of(line: &str) -> (&str, Vec<&str>) {
    let is_simple = line.chars().all(|it| it.is_alphanumeric() || " /._-=:,@+%".contains(it));
    let mut words = line.split_whitespace();
    match words.next() {
        Some(program) if is_simple && program.starts_with('/') => (program, words.collect()),
        _ => ("/bin/sh", vec!["-c", line]),
    }
}

/// Reads until the process ends. The pipe may stay open for longer, in an agent that it has started.
fn collect(child: &mut Child, output: &mut Vec<u8>, timeout: Duration) -> io::Result<ExitStatus> {
    let (pipe, start) = (child.stdout.take().ok_or(ErrorKind::BrokenPipe)?, Instant::now());
    rustix::io::ioctl_fionbio(&pipe, true)?;
    let mut pipe = pipe.take(BYTES_MAX as u64 + 1);
    loop {
        let status = child.try_wait()?;
        match pipe.read_to_end(output) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            Ok(_) | Err(_) => {}
        }
        if BYTES_MAX < output.len() {
            return Err(io::Error::other(format!("it printed more than {BYTES_MAX} bytes")));
        }
        if let Some(status) = status {
            return Ok(status);
        }
        if timeout <= start.elapsed() {
            return Err(io::Error::other(format!("it did not end within {timeout:?}")));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
