//! A node's wall clock, which a preloaded library shifts as a file specifies, or else the scheduler.
//!
//! Not here: the library (`tombolo-jepsen-clockshim`).

use anyhow::{Context, bail};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_util::task::AbortOnDropHandle;
use tombolo_guest::{Host, set_clock_offset};

const LIBRARY: &str = "libclockshim.so";
const FILE: &str = "clock";
/// Byte positions of the three numbers in the file.
const OFFSET_AT: u64 = 0;
const DRIFT_START_AT: u64 = 8;
const DRIFT_AT: u64 = 16;
const FILE_BYTES: u64 = 24;
/// The interval at which a drifting clock is set in virtual time.
const DRIFT_STEP_MS: u16 = 50;

/// The clock of a node.
#[derive(Debug)]
pub(crate) enum Clock {
    Shimmed { path: PathBuf, file: File },
    Virtual { host: Host, drifting: Mutex<Option<AbortOnDropHandle<()>>> },
}

impl Clock {
    /// Creates the clock of a node, in the node's directory. Initially, it is correct.
    pub(crate) fn create(node: &Path, host: Option<Host>) -> anyhow::Result<Self> {
        if let Some(host) = host {
            return Ok(Self::Virtual { host, drifting: Mutex::default() });
        }
        let path = node.join(FILE);
        let file = File::create_new(&path).with_context(|| path.display().to_string())?;
        file.set_len(FILE_BYTES)?;
        Ok(Self::Shimmed { path, file })
    }

    /// Wraps a command in `env`, which preloads the library, so that the program uses this clock.
    pub(crate) fn preload(
        &self,
        program: &Path,
        arguments: Vec<String>,
    ) -> anyhow::Result<(PathBuf, Vec<String>)> {
        let Self::Shimmed { path, .. } = self else { return Ok((program.to_owned(), arguments)) };
        let mut all = vec![
            format!("LD_PRELOAD={}", library()?.display()),
            format!("CLOCKSHIM_FILE={}", path.display()),
            program.display().to_string(),
        ];
        all.extend(arguments);
        Ok(("env".into(), all))
    }

    /// Sets the clock ahead by this many milliseconds.
    pub(crate) fn jump(&self, ahead_ms: i64) -> anyhow::Result<()> {
        match self {
            Self::Shimmed { file, .. } => write(file, OFFSET_AT, ahead_ms * 1_000_000),
            Self::Virtual { host, .. } => Ok(set_clock_offset(*host, ahead_ms)?),
        }
    }

    /// Makes the clock gain this many microseconds per second from now on.
    pub(crate) fn drift(&self, ppm: i64) -> anyhow::Result<()> {
        match self {
            Self::Shimmed { file, .. } => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
                write(file, DRIFT_AT, 0)?;
                write(file, DRIFT_START_AT, i64::try_from(now.as_nanos())?)?;
                write(file, DRIFT_AT, ppm)
            }
            Self::Virtual { host, drifting } => {
                let task =
                    (ppm != 0).then(|| AbortOnDropHandle::new(tokio::spawn(drift(*host, ppm))));
                *drifting.lock().unwrap_or_else(PoisonError::into_inner) = task;
                self.jump(0)
            }
        }
    }
}

fn write(file: &File, position: u64, number: i64) -> anyhow::Result<()> {
    Ok(file.write_all_at(&number.to_ne_bytes(), position)?)
}

async fn drift(host: Host, ppm: i64) {
    let mut elapsed_ms = 0;
    while set_clock_offset(host, elapsed_ms * ppm / 1_000_000).is_ok() {
        tokio::time::sleep(Duration::from_millis(DRIFT_STEP_MS.into())).await;
        elapsed_ms += i64::from(DRIFT_STEP_MS);
    }
}

/// Returns the path of the library, next to this executable.
fn library() -> anyhow::Result<PathBuf> {
    let library = std::env::current_exe()?.with_file_name(LIBRARY);
    let missing = || format!("{} (scripts/jepsen builds it)", library.display());
    library.canonicalize().with_context(missing)
}

/// Returns the reason why this machine does not support separate clocks, if any.
pub(crate) fn unsupported_reason() -> Option<String> {
    const HOUR: Duration = Duration::from_secs(3600);
    let try_clock = || -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let clock = Clock::create(dir.path(), None)?;
        clock.jump(i64::try_from(HOUR.as_millis())?)?;
        let (program, arguments) = clock.preload(Path::new("date"), vec!["+%s".into()])?;
        let output = Command::new(program).args(arguments).output().context("date")?;
        let reported = String::from_utf8_lossy(&output.stdout);
        let reported_secs: u64 = reported.trim().parse().context("date")?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        if Duration::from_secs(reported_secs) < now + HOUR / 2 {
            bail!("the preloaded library does not affect `date`");
        }
        Ok(())
    };
    try_clock().err().map(|error| format!("separate clocks: {error:#}"))
}
