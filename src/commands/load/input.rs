//! Reads the input of a load, on its own thread because file access blocks: chooses the format,
//! skips what an earlier run has loaded, and passes the records on.

use super::change::Change;
use super::layout::{Layout, Sample};
use super::options::{InputOptions, LoadFormat};
use super::resume::{Digest, SavedProgress};
use super::sink::{Sink, Stop};
use super::source::Source;
use super::{export, json, key, table, tsv};
use crate::exit::Failure;
use crate::lines::{FileType, LineFormat, Record};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;
use tombolo_client::Operations;
use tombolo_core::Rule;
use tombolo_text::printable;

const TSV_AS_CSV: &str = "no column is called `key`, so this line is loaded as a record; if it is a header, use --key-column";
const NO_ITEMS: &str = "--key-field and the options for expiries are for JSON and for --format cqlsh; \
                        in other CSV, use --key-column";
pub(super) const ION: &str =
    "this is Amazon Ion; export the table as DynamoDB JSON, and use --format dynamodb";
const REPEATED_KEY: &str =
    "an earlier row has the same key, and its value is replaced; is the key the right one?";
const HAS_NUL: &str = "the first line contains a NUL byte, so the file is probably UTF-16 without a \
                       byte order mark; convert it, as with `iconv -f utf-16le -t utf-8`, or load \
                       its bytes as they are with --format tsv";

/// A repeated key is noticed among at least so many recent keys. They fill a table of 2^20 hashes.
const SEEN_KEYS: usize = 900_000;

pub(super) enum Message {
    /// A line for standard error.
    Note(String),
    Write(Position, Change),
    Failed(Failure),
}

/// What the progress and an error need to know about a record.
pub(super) struct Position {
    pub(super) key: Bytes,
    /// The line number, from 1.
    pub(super) line: u64,
    /// How much of the file was read, in bytes.
    pub(super) offset: u64,
    /// The size of key and value.
    pub(super) bytes: usize,
    /// Of all records up to this one. `None` for the deletion that precedes the first record of a key.
    pub(super) digest: Option<Digest>,
}

pub(super) struct Reader {
    pub(super) file: PathBuf,
    /// The name of the input in messages.
    pub(super) name: String,
    pub(super) options: InputOptions,
    pub(super) rule: Option<Rule>,
    /// Whether each key is deleted before its first record.
    pub(super) replaces: bool,
    /// The leading records to skip.
    pub(super) loaded: SavedProgress,
    pub(super) sender: mpsc::Sender<Message>,
}

enum Format {
    Json,
    /// JSON whose objects are the values.
    Items,
    Cqlsh,
    Tsv,
    /// `None` for an empty file.
    Table(Option<Box<Layout>>),
}

impl Reader {
    /// Sends the records until the input ends, a record is malformed, or the channel closes.
    pub(super) fn run(&self, input: Box<dyn Read + Send>) {
        let offset = Arc::new(AtomicU64::new(0));
        let (result, line) = match Source::open(Counted { input, offset: offset.clone() }) {
            Ok((mut source, layers)) => {
                let mut sink = Sender {
                    reader: self,
                    layers,
                    offset,
                    warnings: BTreeMap::new(),
                    records: 0,
                    replaced: BTreeSet::new(),
                    seen: [(); 2].map(|()| HashSet::new()),
                    digest: Digest::default(),
                };
                let result = self.read(&mut source, &mut sink);
                (sink.report_repeated_warnings().and(result), source.record_line)
            }
            Err(error) => (Err(Stop::Input(error.to_string())), 1),
        };
        let name = &self.name;
        let failure = match result {
            Ok(()) | Err(Stop::Closed) => return,
            Err(Stop::Record(it)) => Failure::Other(format!("{name}:{line}: {}", printable(&it))),
            Err(Stop::Input(it)) => Failure::Other(format!("{name}: {}", printable(&it))),
            Err(Stop::Usage(it)) => Failure::Usage(format!("{name}: {}", printable(&it))),
        };
        self.sender.blocking_send(Message::Failed(failure)).ok();
    }

    fn read(&self, source: &mut Source, sink: &mut Sender<'_>) -> Result<(), Stop> {
        let options = &self.options;
        match self.detect(source, sink)? {
            Format::Json | Format::Tsv if options.require_csv() => {
                let text = "--key-column, --value-column, --whole-row, --delimiter and --quotes are \
                            for CSV; in JSON, name the key with --key-field";
                return Err(Stop::Usage(text.to_owned()));
            }
            Format::Items => export::read(source, options, sink)?,
            Format::Cqlsh => export::cqlsh::read(source, options, sink)?,
            Format::Json => json::read(source, sink)?,
            Format::Tsv => tsv::read(source, options, sink)
                .map_err(|stop| stop.with_key(|| key::of_tsv(&source.record)))?,
            Format::Table(Some(layout)) => {
                table::read(source, &layout, options, sink).map_err(|stop| {
                    stop.with_key(|| {
                        key::of_row(&source.text_from_record(), layout.dialect, layout.key)
                    })
                })?
            }
            Format::Table(None) => {}
        }
        if sink.records < self.loaded.records { Err(self.changed()) } else { Ok(()) }
    }

    /// The content overrules the name, because earlier releases dumped JSON lines under any name.
    fn detect(&self, source: &mut Source, sink: &mut dyn Sink) -> Result<Format, Stop> {
        let (options, line) = (&self.options, source.first_line()?);
        let (named, has_tab) = (FileType::of(&self.file).format, line.contains(&b'\t'));
        let is_csv = match options.format {
            LoadFormat::Dynamodb
            | LoadFormat::Mongodb
            | LoadFormat::Consul
            | LoadFormat::Couchdb => {
                return Ok(Format::Items);
            }
            LoadFormat::Cqlsh => return Ok(Format::Cqlsh),
            LoadFormat::Jsonl if options.require_items() => return Ok(Format::Items),
            LoadFormat::Auto if options.require_items() && json::begins_json(&line) => {
                return Ok(Format::Items);
            }
            _ if options.require_items() => return Err(Stop::Usage(NO_ITEMS.to_owned())),
            LoadFormat::Jsonl => return Ok(Format::Json),
            LoadFormat::Auto if line.starts_with(b"$ion_1_0") && !has_tab => {
                return Err(Stop::Usage(ION.to_owned()));
            }
            LoadFormat::Tsv => return Ok(Format::Tsv),
            LoadFormat::Csv => true,
            // Only zeros are not UTF-16, and no format accepts them.
            LoadFormat::Auto if line.contains(&0) && line.iter().any(|&byte| byte != 0) => {
                return Err(Stop::Usage(HAS_NUL.to_owned()));
            }
            LoadFormat::Auto if named == Some(LineFormat::Jsonl) || json::begins_json(&line) => {
                return Ok(Format::Json);
            }
            LoadFormat::Auto => options.require_csv(),
        };
        let is_named_csv = named == Some(LineFormat::Csv);
        if !is_csv && !is_named_csv && (has_tab || line.is_empty()) {
            return Ok(Format::Tsv);
        }
        let samples = Sample::all(source, options)?;
        let has_header = samples.iter().any(|sample| sample.header(options).is_some());
        if !(is_csv || has_header) {
            if has_tab && !(options.header || options.no_header) {
                sink.warn(1, TSV_AS_CSV)?;
                return Ok(Format::Tsv);
            }
            if !(is_named_csv || line.contains(&b',') || line.contains(&b';')) {
                return Ok(Format::Tsv);
            }
        }
        Ok(Format::Table(Layout::detect(&samples, options)?.map(Box::new)))
    }

    fn changed(&self) -> Stop {
        Stop::Usage(format!(
            "cannot resume: the first {} records differ from those that were loaded, so the file \
             or the options have changed; load all of it, without --resume and --resume-file",
            self.loaded.records
        ))
    }
}

/// Passes what a format's reader finds to the loader.
struct Sender<'a> {
    reader: &'a Reader,
    /// The compression, encoding and line ends.
    layers: Vec<&'static str>,
    offset: Arc<AtomicU64>,
    /// Each warning is given once, and counted.
    warnings: BTreeMap<&'static str, Lines>,
    /// The number and digest of the records so far, skipped ones included.
    records: u64,
    digest: Digest,
    /// The keys of those records, if keys are replaced.
    replaced: BTreeSet<Vec<u8>>,
    /// The hashes of the latest keys, and of those before them.
    seen: [HashSet<u64>; 2],
}

/// The lines to which a warning applies.
struct Lines {
    first: u64,
    last: u64,
    count: u64,
}

impl Sender<'_> {
    fn report_repeated_warnings(&self) -> Result<(), Stop> {
        let name = &self.reader.name;
        for Lines { first, last, count } in self.warnings.values().filter(|it| it.count > 1) {
            self.send(Message::Note(format!(
                "warning: {name}:{first}: this warning applies to {count} lines, up to line {last}"
            )))?;
        }
        Ok(())
    }

    fn has_seen(&mut self, key: &[u8]) -> bool {
        let ([latest, earlier], hash) =
            (&mut self.seen, BuildHasherDefault::<DefaultHasher>::new().hash_one(key));
        if latest.len() == SEEN_KEYS {
            std::mem::swap(latest, earlier);
            latest.clear();
        }
        !latest.insert(hash) || earlier.contains(&hash)
    }

    fn send(&self, message: Message) -> Result<(), Stop> {
        self.reader.sender.blocking_send(message).map_err(|_| Stop::Closed)
    }
}

impl Sink for Sender<'_> {
    fn detected(&mut self, format: &str) -> Result<(), Stop> {
        let all = [&self.layers[..], &[format]].concat().join(", ");
        self.send(Message::Note(format!("{}: {}", self.reader.name, printable(&all))))
    }

    fn record(&mut self, line: u64, record: Record) -> Result<(), Stop> {
        let loaded = &self.reader.loaded;
        self.records += 1;
        self.digest.add(&record);
        let is_first = self.reader.replaces && self.replaced.insert(record.key.to_vec());
        // The elements of a set or a map share their key.
        let is_element = record.kind.is_some()
            || !record.field.is_empty()
            || self.reader.rule == Some(Rule::Set);
        let is_repeated = !is_element && self.has_seen(&record.key);
        if self.records <= loaded.records {
            let differs = |digest: &String| *digest != self.digest.text();
            let has_changed = self.records == loaded.records && loaded.digest.iter().any(differs);
            return if has_changed { Err(self.reader.changed()) } else { Ok(()) };
        }
        let (key, bytes) = (record.key.clone(), record.key.len() + record.value.len());
        let offset = self.offset.load(Ordering::Relaxed);
        let change = Change::of(record, self.reader.rule)?;
        if is_repeated {
            self.warn(line, REPEATED_KEY)?;
        }
        if is_first {
            // Apart from the record, which may have expired. Only a deletion alone can remove a very large value.
            let position = Position { key: key.clone(), line, offset, bytes: 0, digest: None };
            self.send(Message::Write(position, Change::Mutate(Operations::new().delete())))?;
        }
        self.send(Message::Write(
            Position { key, line, offset, bytes, digest: Some(self.digest) },
            change,
        ))
    }

    fn warn(&mut self, line: u64, text: &'static str) -> Result<(), Stop> {
        let lines = self.warnings.entry(text).or_insert(Lines { first: line, last: 0, count: 0 });
        let is_repeated = lines.count > 0;
        (lines.last, lines.count) = (line, lines.count + u64::from(lines.last != line));
        if is_repeated {
            return Ok(());
        }
        self.send(Message::Note(format!("warning: {}:{line}: {text}", self.reader.name)))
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
