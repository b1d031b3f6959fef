//! `load`: writes the records of a file in batches.
//!
//! The resume file holds the number of *leading* records that are acknowledged. After an
//! interruption, later records that were already acknowledged may be written again, which is
//! harmless.
//!
//! Invariants:
//! * Records with the same key are written in the order of the file.
//! * Nothing is lost or changed without an option that allows it. A file is read twice, so that all of its own
//!   problems show before the first write. A stream stops at the first problem.
//! * After a malformed record or Ctrl-C, the load finishes all records that it has passed to the
//!   writer before it saves the count.
//! * Nothing is written before the options, the format and the resume file are checked.
//!
//! Not here: reading the formats (`tombolo-load`), and batches and retries (`tombolo-client`).

mod surplus;

use crate::connection::Connection;
use crate::exit::{Exit, Failure, shorten};
use crate::io::Io;
use crate::output::{self, Format};
use crate::progress::Progress;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use surplus::SurplusScan;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tombolo_client::{BulkWriter, Error, FailedWrite, Keyspace};
use tombolo_core::Rule;
use tombolo_load::lines::{is_stream, name_key};
use tombolo_load::{
    Digest, Elements, InputOptions, Message, Pass, Position, Reader, SavedProgress, Surplus,
};
use tombolo_text::{Warning, printable};

/// Long enough for a leader change.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two updates of the resume file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How far `--rate` may fall behind and catch up. Longer than the timer's ticks.
const RATE_SLACK: Duration = Duration::from_millis(10);
/// The lowest `--rate`: about one record a day.
const RATE_MIN: f64 = 0.00001;
const RESUME_SUFFIX: &str = ".tombolo-load";

/// Writes the records of a JSON, CSV or TSV file, or another database's export
///
/// A file is checked as a whole before anything is written. At a line that would be lost or changed, the load stops,
/// and names the option that accepts it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo load users.jsonl
  tombolo load users.jsonl --resume
  tombolo load users.csv.gz --key-column email
  tombolo load orders.json.gz --format dynamodb --key-field customer --key-field id
  etcdctl get --prefix / -w json | tombolo load -")]
pub struct Load {
    /// Input file; - for standard input
    pub file: PathBuf,
    /// Skip the leading records that an earlier run has loaded, and save the progress for the next
    /// one
    #[arg(long)]
    pub resume: bool,
    /// File for the progress [default: FILE.tombolo-load]; implies --resume
    #[arg(long, value_name = "FILE")]
    pub resume_file: Option<PathBuf>,
    /// Sets and maps: afterwards, remove the elements that the file lacks from the keys that it names
    #[arg(long)]
    pub replace: bool,
    /// Sets and maps: keep the elements that the file lacks
    #[arg(long, conflicts_with = "replace")]
    pub merge: bool,
    /// Maximum number of records per second
    #[arg(long, value_name = "N")]
    pub rate: Option<f64>,
    /// Maximum number of records in flight; a low one slows the load
    #[arg(long, value_name = "N")]
    pub concurrency: Option<NonZeroUsize>,
    #[command(flatten)]
    pub input: InputOptions,
    #[command(flatten)]
    pub connection: Connection,
}

impl From<tombolo_load::Error> for Failure {
    fn from(error: tombolo_load::Error) -> Self {
        match error {
            tombolo_load::Error::Usage(text) => Self::Usage(text),
            tombolo_load::Error::Record { place, problem } => {
                Self::Other(format!("{place}: {}", printable(&shorten(problem))))
            }
            tombolo_load::Error::Other(text) => Self::Other(text),
        }
    }
}

pub(crate) async fn load(args: &Load, io: &mut Io) -> Result<Exit, Failure> {
    let resume_path = args.resume_path()?;
    let pace = Pace::new(args.rate)?;
    let (name, input) = args.open(io)?;
    let (_client, keys) = args.connection.connect(io, Some(TIMEOUT)).await?;
    let resuming = args.resume || args.resume_file.is_some();
    let saved = match &resume_path {
        Some(path) if resuming => SavedProgress::read(path, keys.name())?,
        Some(_) | None => None,
    };
    let skipped = saved
        .unwrap_or_else(|| SavedProgress { namespace: keys.name().into(), ..Default::default() });
    // A load of plain values does not depend on the catalog's shard, and its writes report a missing namespace or right.
    let (rule, no_comparison) = match keys.rule().await {
        Ok(rule) => (decode_rule(rule), None),
        Err(error) if args.replace => return Err(error.into()),
        Err(error) => (None, (!args.merge).then(|| error.to_string())),
    };
    let has_elements = matches!(rule, Some(Rule::Set | Rule::Map));
    let reader = Reader {
        file: args.file.clone(),
        name: name.clone(),
        options: args.input.clone(),
        rule,
        collects_elements: has_elements && !args.merge && may_have_keys(&keys).await,
        no_comparison,
        loaded: skipped.clone(),
    };
    let mut interrupt = std::mem::replace(&mut io.interrupt, Box::pin(std::future::pending()));
    let Prepared { messages, total, elements } = tokio::select! {
        biased;
        () = &mut interrupt => return Err(Failure::Interrupted("; no record was written".into())),
        prepared = prepare(input, &reader, args.replace, &keys, io) => prepared?,
    };
    let mut loader = Loader {
        writer: keys.bulk_writer().skip_expired().oversized(),
        messages,
        pace,
        in_flight_max: args.concurrency.map_or(usize::MAX, NonZeroUsize::get),
        unacknowledged: VecDeque::new(),
        acknowledged: 0,
        digest: None,
        skipped,
        failed: None,
        name,
        progress: Progress::new(io, total),
        save_to: resume_path.clone().filter(|_| resuming),
        saved_at: Instant::now(),
    };
    let mut result = loader.run(&mut interrupt, io).await;
    if let Some(elements) = elements.as_ref().filter(|_| result.is_ok()) {
        result = tokio::select! {
            () = interrupt => Err(Failure::Interrupted(String::new())),
            removed = SurplusScan::new(elements, &keys, Surplus::All).remove() => removed,
        };
    }
    let mut summary = loader.progress.finish();
    let expired = loader.writer.expired();
    summary.leave_out(expired);
    match expired {
        0 => {}
        1 => writeln!(io.err, "1 record has expired, and was left out")?,
        _ => writeln!(io.err, "{expired} records have expired, and were left out")?,
    }
    if let Err(failure) = result {
        // The options do not fit the input, so there is nothing to continue.
        if matches!(failure, Failure::Usage(_)) {
            return Err(failure);
        }
        writeln!(io.err, "{}", summary.line())?;
        if elements.is_some() {
            writeln!(io.err, "sets and maps may still have the elements that the input lacks")?;
        }
        return Err(args.report_stop(failure, &loader.loaded(), resume_path.as_deref(), io));
    }
    if let Some(path) = &resume_path {
        // Usually, there is none.
        std::fs::remove_file(path).ok();
    }
    match args.connection.output {
        Some(format @ (Format::Json | Format::Jsonl)) => {
            output::json(&mut io.out, format, &summary)?;
        }
        Some(Format::Table | Format::Raw) | None => writeln!(io.err, "{}", summary.line())?,
    }
    Ok(Exit::Ok)
}

fn decode_rule(rule: tombolo_client::proto::Rule) -> Option<Rule> {
    Rule::from_byte(u8::try_from(i32::from(rule)).ok()?)
}

/// True if the region does not tell.
async fn may_have_keys(keys: &Keyspace) -> bool {
    !keys.scan().keys_only().limit(1).collect().await.is_ok_and(|first| first.is_empty())
}

enum Input {
    File(File),
    /// It can be read only once.
    Stream(Box<dyn Read + Send>),
}

/// A load that is ready to write.
struct Prepared {
    messages: mpsc::Receiver<Message>,
    /// The size of the input, if it is known.
    total: Option<u64>,
    /// The elements of the input, if others have to be removed afterwards.
    elements: Option<Box<Elements>>,
}

/// Checks all that can be checked before the first record is written.
async fn prepare(
    input: Input,
    reader: &Reader,
    replaces: bool,
    keys: &Keyspace,
    io: &mut Io,
) -> Result<Prepared, Failure> {
    let mut file = match input {
        Input::File(file) => file,
        Input::Stream(stream) if reader.collects_elements => copy_to_file(stream).await?,
        Input::Stream(stream) => {
            let messages = reader.spawn(Pass::Stream, stream);
            return Ok(Prepared { messages, total: None, elements: None });
        }
    };
    let mut checked = reader.spawn(Pass::Check, Box::new(file.try_clone()?));
    let elements = loop {
        match checked.recv().await {
            Some(Message::Note(text)) => writeln!(io.err, "{text}")?,
            Some(Message::Checked(elements)) => break elements,
            Some(Message::Failed(error)) => {
                writeln!(io.err, "nothing was written")?;
                return Err(error.into());
            }
            Some(Message::Write(..) | Message::Filler) | None => {
                return Err(Failure::Other("the check of the input has not finished".into()));
            }
        }
    };
    match &elements {
        Some(elements) if replaces => {
            SurplusScan::new(elements, keys, Surplus::OtherTypes).remove().await?
        }
        Some(elements) => SurplusScan::new(elements, keys, Surplus::All).refuse().await?,
        None => {}
    }
    file.rewind()?;
    let total = Some(file.metadata()?.len());
    let messages = reader.spawn(Pass::Write, Box::new(file));
    Ok(Prepared { messages, total, elements: elements.filter(|_| replaces) })
}

/// The file has no name, and only this process can read it.
async fn copy_to_file(mut stream: Box<dyn Read + Send>) -> Result<File, Failure> {
    let copy = move || {
        let mut file = tempfile::tempfile()?;
        std::io::copy(&mut stream, &mut file)?;
        file.rewind().map(|()| file)
    };
    let copied = tokio::task::spawn_blocking(copy).await.map_err(std::io::Error::other)?;
    copied
        .map_err(|error| Failure::Other(format!("copying the input to a temporary file: {error}")))
}

impl Load {
    /// Also returns the name of the input in messages.
    fn open(&self, io: &mut Io) -> Result<(String, Input), Failure> {
        if self.file.as_os_str() == "-" {
            let stream = std::mem::replace(&mut io.input, Box::new(std::io::empty()));
            return Ok(("standard input".into(), Input::Stream(stream)));
        }
        let name = show(&self.file);
        let file =
            File::open(&self.file).map_err(|error| Failure::Other(format!("{name}: {error}")))?;
        let is_file = file.metadata()?.is_file();
        Ok((name, if is_file { Input::File(file) } else { Input::Stream(Box::new(file)) }))
    }

    /// The resume file; `None` for a stream without `--resume-file`.
    fn resume_path(&self) -> Result<Option<PathBuf>, Failure> {
        if let Some(path) = &self.resume_file {
            let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
            if let Some(missing) = directory.filter(|directory| !directory.is_dir()) {
                let text = format!("--resume-file: there is no directory {}", show(missing));
                return Err(Failure::Usage(text));
            }
            return Ok(Some(path.clone()));
        }
        if is_stream(&self.file) {
            let text = "--resume with standard input or a pipe requires --resume-file";
            return if self.resume { Err(Failure::Usage(text.into())) } else { Ok(None) };
        }
        let mut path = self.file.as_os_str().to_owned();
        path.push(RESUME_SUFFIX);
        Ok(Some(path.into()))
    }

    /// Saves the progress of a load that has stopped early, and tells how to continue.
    fn report_stop(
        &self,
        failure: Failure,
        loaded: &SavedProgress,
        resume_path: Option<&Path>,
        io: &mut Io,
    ) -> Failure {
        let saved =
            resume_path.filter(|_| loaded.records > 0).map(|path| (path, loaded.save(path)));
        let is_saved = matches!(saved, Some((_, Ok(()))));
        let advice = match (saved, &self.resume_file) {
            (Some((_, Ok(()))), None) => "; continue with --resume".to_owned(),
            (Some((path, Ok(()))), Some(_)) => {
                format!("; continue with --resume-file {}", show(path))
            }
            (Some((path, Err(error))), _) => format!(
                "; the progress was not saved ({}: {error}), but loading them again is harmless",
                show(path)
            ),
            (None, _) if loaded.records == 0 => String::new(),
            (None, _) => "; the progress was not saved, but loading them again is harmless".into(),
        };
        let hint = match loaded.records {
            1 => format!("the first record is loaded{advice}"),
            records => format!("the first {records} records are loaded{advice}"),
        };
        match failure {
            Failure::Interrupted(_) => Failure::Interrupted(format!("; {hint}")),
            // The cause comes first.
            Failure::Other(cause) if !is_saved && loaded.records > 0 => {
                Failure::Other(format!("{cause}; {hint}"))
            }
            failure => {
                // If standard error is closed, the failure still decides the exit code.
                writeln!(io.err, "{hint}").ok();
                failure
            }
        }
    }
}

fn show(path: &Path) -> String {
    printable(&path.to_string_lossy()).into()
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
            Some(rate) if rate.is_finite() && rate >= RATE_MIN => {
                Some(Duration::from_secs_f64(1.0 / rate))
            }
            Some(_) => {
                return Err(Failure::Usage(format!("--rate must be a number from {RATE_MIN} on")));
            }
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

struct Loader {
    writer: BulkWriter,
    messages: mpsc::Receiver<Message>,
    pace: Pace,
    in_flight_max: usize,
    /// The writes from the first unacknowledged one on. Bounded by the writer.
    unacknowledged: VecDeque<Position>,
    /// The number of records before them, in this run.
    acknowledged: u64,
    /// The digest up to the last of those.
    digest: Option<Digest>,
    /// The leading records that an earlier run has loaded.
    skipped: SavedProgress,
    failed: Option<FailedWrite>,
    /// The name of the input in errors.
    name: String,
    progress: Progress,
    save_to: Option<PathBuf>,
    saved_at: Instant,
}

impl Loader {
    /// Loads until the input ends, a record fails, or the user interrupts, then finishes the
    /// records that the writer has accepted.
    async fn run(
        &mut self,
        interrupt: &mut BoxFuture<'static, ()>,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let stopped = loop {
            let loaded = tokio::select! {
                biased;
                () = &mut *interrupt => break Err(Failure::Interrupted(String::new())),
                loaded = self.load_next(io) => loaded,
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
    async fn load_next(&mut self, io: &mut Io) -> Result<bool, Failure> {
        let has_room = self.unacknowledged.len() < self.in_flight_max;
        let next = async {
            self.pace.wait().await;
            self.messages.recv().await
        };
        let next = tokio::select! {
            biased;
            next = next, if has_room => next,
            // In the meantime, the writer finishes what it has.
            flushed = self.writer.flush(), if !self.unacknowledged.is_empty() => {
                return Ok(self.succeeds(flushed));
            }
        };
        let (position, change) = match next {
            Some(Message::Write(position, change)) => (position, change),
            Some(Message::Note(text)) => {
                self.progress.note(&text, io)?;
                return Ok(true);
            }
            Some(Message::Filler | Message::Checked(_)) => return Ok(true),
            Some(Message::Failed(error)) => return Err(error.into()),
            None => return Ok(false),
        };
        self.pace.advance();
        let written = change.write(position.key.clone(), &mut self.writer).await;
        self.unacknowledged.push_back(position);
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

    /// The failed write, with its line and key. If the reason is not the record itself, all later ones
    /// may have failed, too, so the first one that is not loaded is named.
    fn failure(&mut self) -> Option<Failure> {
        let failed = self.failed.take()?;
        let is_own = is_rejected(&failed)
            || matches!(failed.error, Error::Precondition { .. } | Error::Denied { .. });
        let number = if is_own { failed.number } else { self.acknowledged };
        let index = usize::try_from(number - self.acknowledged).unwrap_or(usize::MAX);
        let (line, key) =
            self.unacknowledged.get(index).map_or((0, &failed.key), |it| (it.line, &it.key));
        let place = format!("{}:{line}: {}", self.name, name_key(key));
        Some(Failure::Client { place, error: failed.error })
    }

    /// The leading records that are loaded, earlier runs included.
    fn loaded(&self) -> SavedProgress {
        let SavedProgress { records, namespace, digest } = self.skipped.clone();
        let digest = self.digest.map_or(digest, Digest::text);
        SavedProgress { records: records + self.acknowledged, namespace, digest }
    }

    /// Updates the progress and the resume file.
    fn count_acknowledged(&mut self, io: &mut Io) -> Result<(), Failure> {
        while self.acknowledged < self.writer.acknowledged()
            && let Some(Position { offset, bytes, digest, .. }) = self.unacknowledged.pop_front()
        {
            self.acknowledged += 1;
            self.digest = Some(digest);
            self.progress.add(bytes as u64, offset, io)?;
        }
        if let Some(path) = &self.save_to
            && self.acknowledged > 0
            && self.saved_at.elapsed() >= SAVE_INTERVAL
        {
            self.saved_at = Instant::now();
            if let Err(error) = self.loaded().save(path) {
                let text = format!("the progress is not saved: {}: {error}", show(path));
                self.progress.note(&Warning::Housekeeping.of(text), io)?;
                self.save_to = None;
            }
        }
        Ok(())
    }
}

/// Whether the region rejected the record itself.
fn is_rejected(failed: &FailedWrite) -> bool {
    matches!(failed.error, Error::Invalid { .. })
}
