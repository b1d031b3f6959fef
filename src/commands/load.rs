//! `load`: writes the records of a file in batches.
//!
//! The resume file holds the number of *leading* records that are acknowledged. After an
//! interruption, later records that were already acknowledged may be written again, which is
//! harmless.
//!
//! Invariants:
//! * Records with the same key are written in the order of the file.
//! * Memory is bounded by the client's `BulkWriter`, and [`READ_AHEAD`].
//! * After a malformed record or Ctrl-C, the load finishes all records that it has passed to the
//!   writer before it saves the count.
//!
//! Not here: reading the input (`load/input.rs`), batches and retries (`tombolo-client`).

mod input;

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json};
use crate::progress::Progress;
use crate::session_file::replace_file;
use input::{InputRecord, Reader};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tombolo_client::{BulkWriter, Error, FailedWrite};

pub use input::LoadFormat;

/// Long enough for a leader change.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two updates of the resume file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of parsed records that wait for the writer.
const READ_AHEAD: usize = 64;
/// How far `--rate` may fall behind and catch up. Longer than the timer's ticks.
const RATE_SLACK: Duration = Duration::from_millis(10);
const RESUME_SUFFIX: &str = ".tombolo-load";

/// Writes the records of a file, one per line
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo load users.jsonl
  tombolo load users.jsonl --resume
  zcat users.tsv.gz | tombolo load - --format tsv")]
pub struct Load {
    /// Input file; - for standard input
    pub file: PathBuf,
    /// Line format; auto decides by the file's name, then by its first line
    #[arg(long, value_enum, default_value = "auto")]
    pub format: LoadFormat,
    /// Skip the leading records that an earlier run has loaded, and save the progress for the next
    /// one
    #[arg(long)]
    pub resume: bool,
    /// File for the progress [default: FILE.tombolo-load]; implies --resume
    #[arg(long, value_name = "FILE")]
    pub resume_file: Option<PathBuf>,
    /// Maximum number of records per second
    #[arg(long, value_name = "N")]
    pub rate: Option<f64>,
    /// Maximum number of records in flight; a low one slows the load
    #[arg(long, value_name = "N")]
    pub concurrency: Option<NonZeroUsize>,
    #[command(flatten)]
    pub connection: Connection,
}

/// The content of the resume file.
#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct SavedProgress {
    /// Number of leading records that are acknowledged.
    records: u64,
    namespace: String,
}

pub(crate) async fn load(args: &Load, io: &mut Io) -> Result<Exit, Failure> {
    let from_stdin = args.file.as_os_str() == "-";
    let resume_path = args.resume_path(from_stdin)?;
    let pace = Pace::new(args.rate)?;
    let name = if from_stdin { "standard input".into() } else { args.file.display().to_string() };
    let (_client, keys) = args.connection.connect(io, Some(TIMEOUT)).await?;
    let resuming = args.resume || args.resume_file.is_some();
    let skipped = match &resume_path {
        Some(path) if resuming => read_progress(path, keys.name())?,
        Some(_) | None => 0,
    };

    let (input, total): (Box<dyn Read + Send>, Option<u64>) = if from_stdin {
        (std::mem::replace(&mut io.input, Box::new(std::io::empty())), None)
    } else {
        let file = std::fs::File::open(&args.file)
            .map_err(|error| Failure::Other(format!("{name}: {error}")))?;
        let total = file.metadata().ok().map(|it| it.len());
        (Box::new(file), total)
    };
    let reader = Reader { format: args.format, name: name.clone(), skip: skipped };
    let (sender, records) = mpsc::channel(READ_AHEAD);
    let file = args.file.clone();
    // The thread ends when the channel closes.
    let _reader = tokio::task::spawn_blocking(move || reader.run(&file, input, &sender));

    let mut loader = Loader {
        writer: keys.bulk_writer(),
        records,
        pace,
        in_flight_max: args.concurrency.map_or(usize::MAX, NonZeroUsize::get),
        unacknowledged: VecDeque::new(),
        acknowledged: 0,
        skipped,
        failed: None,
        name,
        namespace: keys.name().to_owned(),
        progress: Progress::new(io, total),
        save_to: if resuming { resume_path.clone() } else { None },
        saved_at: Instant::now(),
    };
    let result = loader.run(io).await;
    let summary = loader.progress.finish();
    let loaded = loader.loaded();
    match result {
        Ok(()) => {
            if let Some(path) = &loader.save_to {
                std::fs::remove_file(path).ok();
            }
            match args.connection.output {
                Some(format @ (Format::Json | Format::Jsonl)) => {
                    json(&mut io.out, format, &summary)?;
                }
                Some(Format::Table | Format::Raw) | None => writeln!(io.err, "{}", summary.line())?,
            }
            Ok(Exit::Ok)
        }
        Err(failure) => {
            writeln!(io.err, "{}", summary.line())?;
            let hint = match &resume_path {
                Some(path) => {
                    save_progress(path, loaded, keys.name())?;
                    let flag = match &args.resume_file {
                        Some(path) => format!("--resume-file {}", path.display()),
                        None => "--resume".into(),
                    };
                    format!("the first {loaded} records are loaded; continue with {flag}")
                }
                None => {
                    format!("the first {loaded} records are loaded; loading them again is harmless")
                }
            };
            match failure {
                Failure::Interrupted(_) => Err(Failure::Interrupted(format!("; {hint}"))),
                failure => {
                    writeln!(io.err, "{hint}")?;
                    Err(failure)
                }
            }
        }
    }
}

impl Load {
    /// The resume file; `None` for standard input without `--resume-file`.
    fn resume_path(&self, from_stdin: bool) -> Result<Option<PathBuf>, Failure> {
        if let Some(path) = &self.resume_file {
            return Ok(Some(path.clone()));
        }
        if from_stdin {
            return match self.resume {
                true => Err(Failure::Usage(
                    "--resume with standard input requires --resume-file".into(),
                )),
                false => Ok(None),
            };
        }
        let mut path = self.file.as_os_str().to_owned();
        path.push(RESUME_SUFFIX);
        Ok(Some(path.into()))
    }
}

fn read_progress(path: &Path, namespace: &str) -> Result<u64, Failure> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(Failure::Other(format!("{}: {error}", path.display()))),
    };
    let saved: SavedProgress = serde_json::from_str(&text)
        .map_err(|error| Failure::Other(format!("{}: {error}", path.display())))?;
    if saved.namespace == namespace {
        Ok(saved.records)
    } else {
        let (path, loaded) = (path.display(), saved.namespace);
        Err(Failure::Usage(format!("{path} belongs to a load into namespace `{loaded}`")))
    }
}

fn save_progress(path: &Path, records: u64, namespace: &str) -> Result<(), Failure> {
    let saved = SavedProgress { records, namespace: namespace.to_owned() };
    let text = serde_json::to_vec(&saved).map_err(std::io::Error::other);
    text.and_then(|text| replace_file(path, &text))
        .map_err(|error| Failure::Other(format!("{}: {error}", path.display())))
}

/// Limits the rate of records.
struct Pace {
    /// The time between two records; `None` without a limit.
    interval: Option<Duration>,
    next_at: Instant,
}

impl Pace {
    fn new(rate: Option<f64>) -> Result<Self, Failure> {
        let interval = match rate {
            Some(rate) if rate.is_finite() && rate > 0.0 => {
                Some(Duration::from_secs_f64(1.0 / rate))
            }
            Some(_) => return Err(Failure::Usage("--rate must be greater than 0".into())),
            None => None,
        };
        Ok(Self { interval, next_at: Instant::now() })
    }

    /// Waits until the next record may be written.
    async fn wait(&self) {
        // Sleeping until a past instant would still cost one timer tick (1 ms).
        if self.interval.is_some() && Instant::now() < self.next_at {
            sleep_until(self.next_at).await;
        }
    }

    /// Counts a record.
    fn advance(&mut self) {
        if let Some(interval) = self.interval {
            self.next_at = (self.next_at + interval).max(Instant::now() - RATE_SLACK);
        }
    }
}

/// What the progress and an error need to know about a record.
struct Position {
    line: u64,
    /// Offset of the end of the record.
    end: u64,
    /// The size of key and value.
    bytes: usize,
}

struct Loader {
    writer: BulkWriter,
    records: mpsc::Receiver<Result<InputRecord, Failure>>,
    pace: Pace,
    in_flight_max: usize,
    /// The records from the first unacknowledged one on. Bounded by the writer.
    unacknowledged: VecDeque<Position>,
    /// The number of records before them, in this run.
    acknowledged: u64,
    /// The number of leading records that an earlier run has loaded.
    skipped: u64,
    failed: Option<FailedWrite>,
    /// The name of the input in errors.
    name: String,
    namespace: String,
    progress: Progress,
    save_to: Option<PathBuf>,
    saved_at: Instant,
}

impl Loader {
    /// Loads until the input ends, a record fails, or the user interrupts, then finishes the
    /// records that the writer has accepted.
    async fn run(&mut self, io: &mut Io) -> Result<(), Failure> {
        let mut interrupt = std::mem::replace(&mut io.interrupt, Box::pin(std::future::pending()));
        let stopped = loop {
            let loaded = tokio::select! {
                biased;
                () = &mut interrupt => break Err(Failure::Interrupted(String::new())),
                loaded = self.load_next() => loaded,
            };
            self.count_acknowledged(io)?;
            match loaded {
                Ok(true) => {}
                Ok(false) => break Ok(()),
                Err(failure) => break Err(failure),
            }
        };
        while self.failed.as_ref().is_none_or(is_rejected)
            && let Err(failed) = self.writer.flush().await
        {
            self.fail(failed);
        }
        self.count_acknowledged(io)?;
        match stopped {
            Err(Failure::Interrupted(_)) => stopped,
            // If a record failed, it precedes a malformed one.
            Ok(()) | Err(_) => self.failure().map_or(stopped, Err),
        }
    }

    /// Passes a record to the writer. Returns false at the end of the input, and after a failed
    /// write. If the future is dropped, the writer does not accept the record.
    async fn load_next(&mut self) -> Result<bool, Failure> {
        let has_room = self.unacknowledged.len() < self.in_flight_max;
        let next = async {
            self.pace.wait().await;
            self.records.recv().await
        };
        let next = tokio::select! {
            biased;
            next = next, if has_room => next,
            // In the meantime, the writer finishes what it has.
            flushed = self.writer.flush(), if !self.unacknowledged.is_empty() => {
                return Ok(self.succeeds(flushed));
            }
        };
        let Some(next) = next else { return Ok(false) };
        self.pace.advance();
        let InputRecord { line, position: end, record } = next?;
        let bytes = record.key.len() + record.value.len();
        let written = self.writer.put(record.key, record.value).await;
        self.unacknowledged.push_back(Position { line, end, bytes });
        Ok(self.succeeds(written))
    }

    fn succeeds(&mut self, written: Result<(), FailedWrite>) -> bool {
        written.map_err(|failed| self.fail(failed)).is_ok()
    }

    /// Keeps the first of several failed writes.
    fn fail(&mut self, failed: FailedWrite) {
        if self.failed.as_ref().is_none_or(|first| failed.number < first.number) {
            self.failed = Some(failed);
        }
    }

    /// The failed write, with its line. If the reason is not the record itself, all later ones may
    /// have failed, too, so the first one that is not loaded is named.
    fn failure(&mut self) -> Option<Failure> {
        let failed = self.failed.take()?;
        let number = if is_rejected(&failed) { failed.number } else { self.acknowledged };
        let index = usize::try_from(number - self.acknowledged).unwrap_or(usize::MAX);
        let line = self.unacknowledged.get(index).map_or(0, |position| position.line);
        Some(Failure::Client { place: format!("{}:{line}", self.name), error: failed.error })
    }

    /// The number of leading records that are loaded, earlier runs included.
    fn loaded(&self) -> u64 {
        self.skipped + self.acknowledged
    }

    /// Updates the progress and the resume file.
    fn count_acknowledged(&mut self, io: &mut Io) -> Result<(), Failure> {
        while self.acknowledged < self.writer.acknowledged()
            && let Some(Position { end, bytes, .. }) = self.unacknowledged.pop_front()
        {
            self.acknowledged += 1;
            self.progress.add(u64::try_from(bytes).unwrap_or(u64::MAX), end, io)?;
        }
        if let Some(path) = &self.save_to
            && self.saved_at.elapsed() >= SAVE_INTERVAL
        {
            self.saved_at = Instant::now();
            save_progress(path, self.loaded(), &self.namespace)?;
        }
        Ok(())
    }
}

/// Whether the region rejected the record itself.
fn is_rejected(failed: &FailedWrite) -> bool {
    matches!(failed.error, Error::Invalid { .. })
}
