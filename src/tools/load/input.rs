//! Reads the input of a load, on its own thread because file access blocks: chooses the format,
//! skips what an earlier run has loaded, and passes the records on.

use super::change::{Change, kind_of};
use super::elements::Elements;
use super::layout::Layout;
use super::options::{Allow, InputOptions, LoadFormat};
use super::repeats::Repeats;
use super::resume::{Digest, SavedProgress};
use super::sink::{Sink, Stop};
use super::source::Source;
use super::{export, json, table, tsv};
use crate::Error;
use crate::lines::{FileType, LineFormat, Record, is_tsv_header};
use bytes::Bytes;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;
use tombolo_core::{Rule, element::Kind, key::check_key};
use tombolo_text::printable;

const NO_ITEMS: &str = "--key-field and the options for expiries are for JSON and for --format cqlsh; \
                        in other CSV, use --key-column";
pub(super) const ION: &str =
    "this is Amazon Ion; export the table as DynamoDB JSON, and use --format dynamodb";
const HAS_NUL: &str = "the first line contains a NUL byte, so the file is probably UTF-16 without a \
                       byte order mark; convert it, as with `iconv -f utf-16le -t utf-8`, or load \
                       its bytes as they are with --format tsv";

/// Maximum number of messages that wait for the writer. A record takes one more for each MiB.
const READ_AHEAD: usize = 64;
/// A check reports its progress after so many records.
const CHECKED_INTERVAL: u64 = 2_000_000;

pub enum Message {
    /// A line for standard error.
    Note(String),
    Write(Position, Change),
    /// Takes room in the channel after a large record.
    Filler,
    /// The last message of a check that has found no problem.
    Checked(Option<Box<Elements>>),
    Failed(Error),
}

/// What the progress and an error need to know about a record.
pub struct Position {
    pub key: Bytes,
    /// The line number, from 1.
    pub line: u64,
    /// How much of the file was read, in bytes.
    pub offset: u64,
    /// The size of key and value.
    pub bytes: usize,
    /// Of all records up to this one.
    pub digest: Digest,
}

/// Why the input is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    /// To find its problems before anything is written.
    Check,
    /// To write it after a check.
    Write,
    /// For both, because it can be read only once.
    Stream,
}

#[derive(Clone)]
pub struct Reader {
    pub file: PathBuf,
    /// The name of the input in messages.
    pub name: String,
    pub options: InputOptions,
    pub rule: Option<Rule>,
    /// Whether a check collects the elements of sets and maps.
    pub collects_elements: bool,
    /// The error that keeps the load from comparing sets and maps, if it has to.
    pub no_comparison: Option<String>,
    /// The leading records to skip.
    pub loaded: SavedProgress,
}

enum Format {
    Json,
    /// JSON whose objects are the values.
    Items,
    Cqlsh,
    Tsv,
    Table,
}

impl Reader {
    /// Sends messages until the input ends, a record has a problem, or the receiver is dropped.
    pub fn spawn(&self, pass: Pass, input: Box<dyn Read + Send>) -> mpsc::Receiver<Message> {
        let (sender, messages) = mpsc::channel(READ_AHEAD);
        let reader = self.clone();
        tokio::task::spawn_blocking(move || {
            let last = reader
                .run(pass, input, &sender)
                .unwrap_or_else(|error| Some(Message::Failed(error)));
            // Nobody may wait for it.
            last.and_then(|message| sender.blocking_send(message).ok());
        });
        messages
    }

    /// Returns the last message.
    fn run(
        &self,
        pass: Pass,
        input: Box<dyn Read + Send>,
        sender: &mpsc::Sender<Message>,
    ) -> Result<Option<Message>, Error> {
        let name = &self.name;
        let of_input = |problem: &str| format!("{name}: {}", printable(problem));
        let of_line = |line, problem| Error::Record { place: format!("{name}:{line}"), problem };
        let offset = Arc::new(AtomicU64::new(0));
        let (mut source, layers) = Source::open(Counted { input, offset: offset.clone() })
            .map_err(|error| Error::Other(of_input(&error.to_string())))?;
        let finds_repeats = pass != Pass::Write && !self.options.allows(Allow::RepeatedKeys);
        let mut sink = Sender {
            reader: self,
            pass,
            sender,
            layers,
            offset,
            records: 0,
            digest: Digest::default(),
            repeats: finds_repeats.then(Repeats::default),
            elements: (pass == Pass::Check && self.collects_elements).then(Box::default),
        };
        match self.read(&mut source, &mut sink) {
            Ok(()) => Ok((pass == Pass::Check).then_some(Message::Checked(sink.elements))),
            Err(Stop::Closed) => Ok(None),
            Err(Stop::Record(problem)) => Err(of_line(source.record_line, problem)),
            Err(Stop::Line(line, problem)) => Err(of_line(line, problem)),
            Err(Stop::Usage(problem)) => Err(Error::Usage(of_input(&problem))),
        }
    }

    fn read(&self, source: &mut Source, sink: &mut Sender<'_>) -> Result<(), Stop> {
        let options = &self.options;
        source.skip_lines(options.skip_lines.unwrap_or(0))?;
        match self.detect(source)? {
            Format::Json | Format::Tsv if options.require_csv() => {
                let text = "--key-column, --value-column, --whole-row, --delimiter and --quotes are \
                            for CSV; in JSON, name the key with --key-field";
                return Err(Stop::Usage(text.to_owned()));
            }
            Format::Items => export::read(source, options, sink)?,
            Format::Cqlsh => export::cqlsh::read(source, options, sink)?,
            Format::Json => json::read(source, options, sink)?,
            Format::Tsv => tsv::read(source, options, sink)?,
            Format::Table => {
                if let Some(layout) = Layout::detect(source, options)? {
                    table::read(source, &layout, options, sink)?;
                }
            }
        }
        if sink.records < self.loaded.records { Err(self.changed()) } else { Ok(()) }
    }

    /// Decides by the options, the name and the first line. JSON is recognized under any name.
    fn detect(&self, source: &mut Source) -> Result<Format, Stop> {
        let options = &self.options;
        let line = source.first_line()?;
        let named = FileType::of(&self.file).format;
        let has_tab = line.contains(&b'\t');
        let is_header = is_tsv_header(&line) && !(options.header || options.no_header);
        Ok(match options.format {
            LoadFormat::Dynamodb
            | LoadFormat::Mongodb
            | LoadFormat::Consul
            | LoadFormat::Couchdb => Format::Items,
            LoadFormat::Cqlsh => Format::Cqlsh,
            LoadFormat::Jsonl if options.require_items() => Format::Items,
            LoadFormat::Auto if options.require_items() && json::begins_json(&line) => {
                Format::Items
            }
            _ if options.require_items() => return Err(Stop::Usage(NO_ITEMS.to_owned())),
            LoadFormat::Jsonl => Format::Json,
            LoadFormat::Tsv => Format::Tsv,
            LoadFormat::Csv => Format::Table,
            LoadFormat::Auto if line.starts_with(b"$ion_1_0") && !has_tab => {
                return Err(Stop::Usage(ION.to_owned()));
            }
            // Only zeros are not UTF-16, and no format accepts them.
            LoadFormat::Auto if line.contains(&0) && line.iter().any(|&byte| byte != 0) => {
                return Err(Stop::Usage(HAS_NUL.to_owned()));
            }
            LoadFormat::Auto if named == Some(LineFormat::Jsonl) || json::begins_json(&line) => {
                Format::Json
            }
            LoadFormat::Auto if options.require_csv() || named == Some(LineFormat::Csv) => {
                Format::Table
            }
            LoadFormat::Auto if has_tab && !is_header || line.is_empty() => Format::Tsv,
            LoadFormat::Auto => Format::Table,
        })
    }

    fn changed(&self) -> Stop {
        Stop::Usage(format!(
            "cannot resume: the first {} records differ from those that were loaded, so the file \
             or the options have changed; load all of it, without --resume and --resume-file",
            self.loaded.records
        ))
    }
}

/// Checks what a format's reader finds, and passes it to the loader.
struct Sender<'a> {
    reader: &'a Reader,
    pass: Pass,
    sender: &'a mpsc::Sender<Message>,
    /// The compression, encoding and line ends.
    layers: Vec<&'static str>,
    offset: Arc<AtomicU64>,
    /// The number and digest of the records so far, skipped ones included.
    records: u64,
    digest: Digest,
    repeats: Option<Repeats>,
    elements: Option<Box<Elements>>,
}

impl Sender<'_> {
    fn send(&self, message: Message) -> Result<(), Stop> {
        self.sender.blocking_send(message).map_err(|_| Stop::Closed)
    }

    fn change_of(&mut self, line: u64, record: Record) -> Result<Change, Stop> {
        let kind = kind_of(&record, self.reader.rule)?;
        if let Some(error) = &self.reader.no_comparison
            && (kind == Some(Kind::Set) || !record.field.is_empty())
        {
            let problem = "cannot look for elements that the input lacks; --merge keeps them";
            return Err(format!("{error}, so the load {problem}").into());
        }
        if kind != Some(Kind::Set)
            && let Some(first) = self.repeats.as_mut().and_then(|keys| keys.add(line, &record))
        {
            let problem = format!(
                "line {first} has the same key with another value; is the key the right one?"
            );
            self.reader.options.doubt(Allow::RepeatedKeys, &problem)?;
        }
        if let Some((elements, kind)) = self.elements.as_mut().zip(kind) {
            elements.add(&record, kind);
        }
        Ok(Change::of(record, kind, self.reader.rule)?)
    }
}

impl Sink for Sender<'_> {
    fn detected(&mut self, format: &str) -> Result<(), Stop> {
        if self.pass == Pass::Write {
            return Ok(());
        }
        let all = [&self.layers[..], &[format]].concat().join(", ");
        self.send(Message::Note(format!("{}: {}", self.reader.name, printable(&all))))
    }

    fn record(&mut self, line: u64, record: Record) -> Result<(), Stop> {
        check_key(&record.key).map_err(|error| error.to_string())?;
        let loaded = &self.reader.loaded;
        self.records += 1;
        let is_loaded = self.records <= loaded.records;
        if is_loaded || self.pass != Pass::Check {
            self.digest.add(&record);
        }
        if self.records == loaded.records && loaded.digest != self.digest.text() {
            return Err(self.reader.changed());
        }
        let key = record.key.clone();
        let bytes = key.len() + record.value.len();
        let sibling_bytes: usize = record.siblings.iter().map(|(value, _)| value.len()).sum();
        let change = self.change_of(line, record).map_err(|stop| stop.with_key(&key))?;
        if self.pass == Pass::Check && self.records.is_multiple_of(CHECKED_INTERVAL) {
            self.send(Message::Note(format!("{} records are checked", self.records)))?;
        }
        if is_loaded || self.pass == Pass::Check {
            return if self.sender.is_closed() { Err(Stop::Closed) } else { Ok(()) };
        }
        let offset = self.offset.load(Ordering::Relaxed);
        self.send(Message::Write(
            Position { key, line, offset, bytes, digest: self.digest },
            change,
        ))?;
        (0..(bytes + sibling_bytes) >> 20).try_for_each(|_| self.send(Message::Filler))
    }
}

/// Counts the bytes that are read.
struct Counted {
    input: Box<dyn Read + Send>,
    offset: Arc<AtomicU64>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.offset.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}
