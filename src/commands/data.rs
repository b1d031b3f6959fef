//! `put`, `get`, `delete` and `scan`.

use crate::connection::Connection;
use crate::ctl::merge::show::{MergeJson, describe_merged, show_merged};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    DotJson, Format, KeyEncoding, KeyJson, RevisionJson, VersionJson, base64, json, show_expiry,
    show_instant, show_time, show_version, table, table_with_optional, unbase64, value_text,
    versions_json,
};
use crate::read_level::{AtLevel as _, ReadLevel, parse_consistency};
use crate::session_file::SessionOptions;
use crate::write::{Unchanged, WriteOptions, optional_context};
use bytes::Bytes;
use futures::TryStreamExt;
use serde::Serialize;
use std::io::Write;
use std::time::{Duration, SystemTime};
use tombolo_client::{
    Entry, GetResult, Keyspace, Merged, MergedResult, Value, Version, WriteOutcome,
};
use tombolo_core::limits::VALUE_BYTES_MAX;
use tombolo_text::{ReadError, printable};

/// Rows per table block. Column widths are computed per block, so that memory stays bounded.
const TABLE_ROWS: usize = 1000;

/// Stores a value
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo put greeting hello
  tombolo put photo @cat.jpg --ttl 30d
  date | tombolo put now - --ack-regions 1
  tombolo put cart '3 lemons' --context-token \"$context\"")]
pub struct Put {
    /// The key, written as --key-encoding says
    pub key: String,
    /// The value; - reads standard input, @FILE a file
    pub value: String,
    #[command(flatten)]
    pub condition: Unchanged,
    /// Replace what the read with this context returned, and leave later values to the namespace's rule
    /// (base64, from get -o json); with the rule json, fail instead of changing a field that was
    /// written since
    #[arg(long, value_name = "CONTEXT")]
    pub context_token: Option<String>,
    /// Expire the value after this time, such as 90s, 30m or 7d
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub write: WriteOptions,
    #[command(flatten)]
    pub connection: Connection,
}

/// Deletes a key, or the keys with a prefix
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo delete greeting
  tombolo delete --prefix cache: --dry-run
  tombolo delete cart --context-token \"$context\"")]
pub struct Delete {
    /// The key, written as --key-encoding says
    #[arg(required_unless_present_any = ["prefix", "all"])]
    pub key: Option<String>,
    #[command(flatten)]
    pub many: crate::delete_prefix::ManyKeys,
    #[command(flatten)]
    pub condition: Unchanged,
    /// Delete only what the read with this context returned (base64, from get -o json)
    #[arg(long, value_name = "CONTEXT")]
    pub context_token: Option<String>,
    #[command(flatten)]
    pub write: WriteOptions,
    #[command(flatten)]
    pub connection: Connection,
}

/// Reads one or more keys
///
/// Several keys are printed like the result of a scan. If any key is absent, the others are still
/// printed, and the exit code is 3.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo get greeting
  tombolo get ada bob -o json
  tombolo get greeting --consistency stale:5s
  tombolo get ada --field address/city -n profiles")]
pub struct Get {
    /// One or more keys
    #[arg(required = true, value_name = "KEY")]
    pub keys: Vec<String>,
    /// linearizable, causal, local, global, or stale:DURATION [default: linearizable]
    #[arg(long, value_name = "LEVEL", value_parser = parse_consistency)]
    pub consistency: Option<ReadLevel>,
    /// Exit with code 5 if the key has several concurrent values; the raw output always does
    #[arg(long)]
    pub one: bool,
    /// Return only this field of a map, and everything below it; separate names with /
    #[arg(long, value_name = "PATH", value_parser = parse_path)]
    pub field: Option<FieldPath>,
    /// Maximum number of elements of a set or map; 0 for all
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub elements: u32,
    /// Continue after the last element of an earlier reply (base64, nextElementToken of -o json)
    #[arg(long, value_name = "TOKEN")]
    pub elements_from: Option<String>,
    /// Test whether a set contains this element; repeat for several
    #[arg(long, value_name = "ELEMENT")]
    pub element: Vec<String>,
    #[command(flatten)]
    pub session: SessionOptions,
    #[command(flatten)]
    pub connection: Connection,
}

/// Lists keys in byte order
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo scan cart: --limit 20
  tombolo scan photos/ --delimiter /
  tombolo scan --from 2026-01 --to 2026-02 --reverse
  tombolo scan -o raw | wc -l")]
pub struct Scan {
    /// Only keys with this prefix
    pub prefix: Option<String>,
    /// First key, inclusive
    #[arg(long, value_name = "KEY")]
    pub from: Option<String>,
    /// Last key, exclusive
    #[arg(long, value_name = "KEY")]
    pub to: Option<String>,
    /// List one level: cut each key after the first DELIMITER that follows the prefix, and print each
    /// such common prefix once
    #[arg(long)]
    pub delimiter: Option<String>,
    /// Maximum number of keys; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub limit: u64,
    /// Descending order
    #[arg(long)]
    pub reverse: bool,
    /// Omit the values
    #[arg(long)]
    pub keys_only: bool,
    /// linearizable, causal, local, global, or stale:DURATION [default: linearizable]
    #[arg(long, value_name = "LEVEL", value_parser = parse_consistency)]
    pub consistency: Option<ReadLevel>,
    #[command(flatten)]
    pub session: SessionOptions,
    #[command(flatten)]
    pub connection: Connection,
}

/// The names of nested fields of a map, outermost first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldPath(pub Vec<String>);

/// Parses `--field`: names separated by `/`.
pub(crate) fn parse_path(text: &str) -> Result<FieldPath, String> {
    let path: Vec<String> = text.split('/').map(str::to_owned).collect();
    if path.iter().any(String::is_empty) {
        return Err("a field name is empty".to_owned());
    }
    Ok(FieldPath(path))
}

/// Reads a VALUE argument: literal text, `-` for standard input, or `@FILE`. No byte is changed.
pub(crate) fn read_value(text: &str, io: &mut Io) -> Result<Bytes, Failure> {
    let limit = VALUE_BYTES_MAX as u64;
    let (name, read) = match text.strip_prefix('@') {
        Some(path) => (path, tombolo_text::read(path, limit)),
        None if text == "-" => ("standard input", tombolo_text::read_from(&mut io.input, limit)),
        None => return Ok(Bytes::copy_from_slice(text.as_bytes())),
    };
    read.map(Bytes::from).map_err(|error| match error {
        ReadError::TooLarge { .. } => Failure::Usage(format!(
            "{name}: {error}, the highest `limits.max_value_bytes` that a server can have"
        )),
        error => Failure::of_reading(name, error),
    })
}

pub(crate) async fn put(args: &Put, io: &mut Io) -> Result<Exit, Failure> {
    let key = args.connection.key_encoding.parse(&args.key)?;
    let context = optional_context(args.context_token.as_deref())?;
    let value = read_value(&args.value, io)?;
    let pending = args.write.begin(&args.connection, io).await?;
    let put = pending.keys.put(key, value).request_id(pending.id);
    let mut put = put.ack_regions(args.write.ack_regions).context(context);
    if let Some(context) = &args.condition.if_unchanged {
        put = put.if_unchanged(context);
    }
    if let Some(ttl) = args.ttl {
        put = put.ttl(ttl);
    }
    let format = args.connection.format(io);
    pending.finish(put, io, |written, io| print_write_outcome(written, format, io)).await
}

pub(crate) async fn delete(args: &Delete, io: &mut Io) -> Result<Exit, Failure> {
    let Some(key) = &args.key else { return crate::delete_prefix::delete_prefix(args, io).await };
    let key = args.connection.key_encoding.parse(key)?;
    let context = optional_context(args.context_token.as_deref())?;
    let pending = args.write.begin(&args.connection, io).await?;
    let delete = pending.keys.delete(key).request_id(pending.id);
    let mut delete = delete.ack_regions(args.write.ack_regions).context(context);
    if let Some(context) = &args.condition.if_unchanged {
        delete = delete.if_unchanged(context);
    }
    let format = args.connection.format(io);
    pending.finish(delete, io, |written, io| print_write_outcome(written, format, io)).await
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WriteOutcomeJson {
    context: String,
    session_token: String,
    conflict: bool,
    dot: DotJson,
    write_time: String,
    hybrid_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<RevisionJson>,
}

pub(crate) fn print_write_outcome(
    outcome: &WriteOutcome,
    format: Format,
    io: &mut Io,
) -> Result<Exit, Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            let reply = WriteOutcomeJson {
                context: base64(&outcome.context),
                session_token: base64(&outcome.token),
                conflict: outcome.conflict,
                dot: outcome.dot.into(),
                write_time: show_time(outcome.time),
                hybrid_time: outcome.time.0.to_string(),
                revision: outcome.revision.map(RevisionJson::from),
            };
            json(&mut io.out, format, &reply)?;
        }
        Format::Table => {
            let conflict = if outcome.conflict { "yes" } else { "no" };
            let row = [outcome.dot.to_string(), show_time(outcome.time), conflict.into()];
            table(&mut io.out, ["DOT", "TIME", "CONFLICT"], [row])?;
        }
        Format::Raw => writeln!(io.out, "{}", outcome.dot)?,
    }
    Ok(Exit::Ok)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GetJson {
    #[serde(flatten)]
    key: KeyJson,
    versions: Vec<VersionJson>,
    context: String,
    session_token: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<RevisionJson>,
    #[serde(skip_serializing_if = "String::is_empty")]
    next_element_token: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    settle_time: Option<String>,
    #[serde(flatten)]
    merge: MergeJson,
}

pub(crate) async fn get(args: &Get, io: &mut Io) -> Result<Exit, Failure> {
    let results = match &args.keys[..] {
        [key] => vec![get_one(args, key, io).await?],
        keys => get_many(args, keys, io).await?,
    };
    let absent = results.iter().filter(|got| got.versions.is_empty());
    let absent: Vec<_> = absent.map(|got| args.connection.key_encoding.show(&got.key)).collect();
    if absent.is_empty() { Ok(Exit::Ok) } else { Err(Failure::Absent(args.absent(&absent))) }
}

impl Get {
    /// Fails if a key has several values.
    fn check_conflicts(&self, results: &[GetResult]) -> Result<(), Failure> {
        match results.iter().find(|got| got.in_conflict()) {
            Some(got) => {
                let key = self.connection.key_encoding.show(&got.key);
                Err(Failure::Conflict { key, versions: got.versions.len() })
            }
            None => Ok(()),
        }
    }

    /// Describes what is absent: the key, or the requested part of its value.
    fn absent(&self, keys: &[String]) -> String {
        match (keys, &self.field) {
            ([key], Some(FieldPath(path))) => {
                format!("field {} of key {key} is absent", path.join("/"))
            }
            ([key], None) if !self.element.is_empty() => {
                format!("key {key} has no element {}", self.element.join(", "))
            }
            ([key], None) => format!("key {key} is absent"),
            (keys, _) => format!("keys {} are absent", keys.join(", ")),
        }
    }

    /// Rejects options that work only for a single key.
    fn check_multiple_keys(&self) -> Result<(), Failure> {
        let single_key_options = [
            ("--field", self.field.is_some()),
            ("--elements", self.elements > 0),
            ("--elements-from", self.elements_from.is_some()),
            ("--element", !self.element.is_empty()),
            ("-o raw", self.connection.output == Some(Format::Raw)),
        ];
        match single_key_options.iter().find(|(_, is_given)| *is_given) {
            Some((flag, _)) => Err(Failure::Usage(format!(
                "{flag} works only for a single key: get the keys one by one, or omit it"
            ))),
            None => Ok(()),
        }
    }
}

async fn get_one(args: &Get, key: &str, io: &mut Io) -> Result<GetResult, Failure> {
    let encoding = args.connection.key_encoding;
    let key = encoding.parse(key)?;
    let start = args.elements_from.as_deref().map(unbase64).transpose();
    let start = start.map_err(|error| Failure::Usage(format!("--elements-from: {error}")))?;
    // Piped output is the raw value, so that `x=$(tombolo get key)` works.
    let default_format = if io.out_is_tty { Format::Table } else { Format::Raw };
    let format = args.connection.output.unwrap_or(default_format);
    let session = args.session.open()?;
    let (_client, keys) = args.connection.connect(io, None).await?;
    let mut get = session.apply_to(keys).get(key).at_level(args.consistency);
    if let Some(FieldPath(path)) = &args.field {
        get = get.field(path);
    }
    // A table has room only for the first elements.
    let wants_page = args.elements > 0 || start.is_some() || format == Format::Table;
    let get = get.elements_from(start.unwrap_or_default()).only_elements(&args.element);
    let MergedResult { read: got, merged, .. } = match wants_page {
        true => get.elements_max(args.elements).merged().await?,
        false => get.all_elements().await?,
    };
    session.save()?;

    // The raw output has room for one value.
    let is_merged = matches!(merged, Some(Merged::Value(_) | Merged::Deleted));
    if args.one || (format == Format::Raw && !is_merged) {
        args.check_conflicts(std::slice::from_ref(&got))?;
    }
    print_result(&got, merged.as_ref(), format, encoding, io)?;
    check_overflow(&got.key, &got.versions, encoding)?;
    Ok(got)
}

async fn get_many(args: &Get, keys: &[String], io: &mut Io) -> Result<Vec<GetResult>, Failure> {
    args.check_multiple_keys()?;
    let encoding = args.connection.key_encoding;
    let keys: Vec<Bytes> = keys.iter().map(|key| encoding.parse(key)).collect::<Result<_, _>>()?;
    let session = args.session.open()?;
    let (_client, keyspace) = args.connection.connect(io, None).await?;
    let keyspace = session.apply_to(keyspace);
    let get = keyspace.batch_get(keys).at_level(args.consistency);
    let results = get.merged().await?.into_iter().map(|it| (it.read, it.merged));
    let (results, merged): (Vec<_>, Vec<_>) = results.unzip();
    if args.one {
        args.check_conflicts(&results)?;
    }
    let format = args.connection.format(io);
    let mut printer = EntryPrinter::new(format, encoding, false);
    for (got, merged) in results.iter().zip(&merged) {
        let entry = printer.complete(entry_of(got), &keyspace, args.consistency).await?;
        printer.print(&entry, merged.as_ref(), io)?;
    }
    session.save()?;
    printer.finish(io)?;
    Ok(results)
}

/// Converts to the form in which a scan prints keys. An absent key has no versions.
fn entry_of(got: &GetResult) -> Entry {
    Entry {
        key: got.key.clone(),
        versions: got.versions.clone(),
        context: got.context.clone(),
        partial: got.partial,
        settle_time: got.settle_time,
    }
}

fn print_result(
    got: &GetResult,
    merged: Option<&Merged>,
    format: Format,
    encoding: KeyEncoding,
    io: &mut Io,
) -> Result<(), Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            let reply = GetJson {
                key: encoding.json(&got.key),
                versions: versions_json(&got.versions, false),
                context: base64(&got.context),
                session_token: base64(&got.token),
                revision: got.revision.map(RevisionJson::from),
                next_element_token: base64(&got.next_elements),
                settle_time: got.settle_time.map(show_instant),
                merge: MergeJson::new(merged),
            };
            json(&mut io.out, format, &reply)?;
        }
        Format::Table => {
            warn_of_more_elements(got, io)?;
            print_conflict_note(&got.versions, got.settle_time, merged, "", io)?;
            if !got.versions.is_empty() {
                print_rows(rows(&got.key, &got.versions, merged, encoding, false), false, io)?;
            }
        }
        Format::Raw => {
            warn_of_more_elements(got, io)?;
            if let Some(merged) = merged {
                writeln!(io.err, "{}", describe_merged(merged, got.versions.len()))?;
            }
            match merged {
                Some(Merged::Value(value)) => return Ok(io.out.write_all(value)?),
                Some(Merged::Deleted) => {
                    return Err(Failure::Absent(format!(
                        "key {} is absent",
                        encoding.show(&got.key)
                    )));
                }
                _ => {}
            }
            match got.versions.first() {
                Some(version) if version.typed.is_some() => {
                    writeln!(io.out, "{}", value_text(version))?;
                }
                Some(version) => io.out.write_all(&version.value)?,
                None => {}
            }
        }
    }
    Ok(())
}

/// Fails if a value has a counter whose sum exceeds 64 bits.
fn check_overflow(key: &[u8], versions: &[Version], encoding: KeyEncoding) -> Result<(), Failure> {
    fn overflows(value: &Value) -> bool {
        match value {
            Value::Map(fields) => fields.iter().any(|(_, field)| overflows(field)),
            value => matches!(value, Value::Saturated(_)),
        }
    }
    if !versions.iter().filter_map(|version| version.typed.as_ref()).any(overflows) {
        return Ok(());
    }
    Err(Failure::Other(format!(
        "a counter of key {} exceeds 64 bits, so the output lacks its sum; subtract from it, or delete it",
        encoding.show(key)
    )))
}

/// Reports that a page is not the last one. JSON has the token for that.
fn warn_of_more_elements(got: &GetResult, io: &mut Io) -> std::io::Result<()> {
    if got.partial {
        let token = base64(&got.next_elements);
        writeln!(io.err, "there are more elements; continue with --elements-from {token}")?;
    }
    Ok(())
}

/// Says what becomes of a conflict.
fn print_conflict_note(
    versions: &[Version],
    settle_time: Option<SystemTime>,
    merged: Option<&Merged>,
    place: &str,
    io: &mut Io,
) -> std::io::Result<()> {
    if let Some(merged) = merged {
        let time = settle_time.filter(|_| !matches!(merged, Merged::Failed(_))).map(show_instant);
        let stored = time.map(|time| format!("; this is stored at {time}")).unwrap_or_default();
        writeln!(io.err, "{place}{}{stored}", describe_merged(merged, versions.len()))?;
    } else if let Some(time) = settle_time {
        let time = show_instant(time);
        writeln!(
            io.err,
            "{place}these values conflict; unless the conflict is settled, the first wins at {time}"
        )?;
    }
    Ok(())
}

type Row = [String; 6];

fn rows(
    key: &[u8],
    versions: &[Version],
    merged: Option<&Merged>,
    encoding: KeyEncoding,
    keys_only: bool,
) -> Vec<Row> {
    if versions.is_empty() {
        return vec![row_without_value(key, "(absent)", encoding)];
    }
    let row = |version: &Version| {
        [
            encoding.show(key),
            if keys_only { String::new() } else { show_version(version) },
            version.origin_region.clone(),
            show_time(version.time),
            version.dot.to_string(),
            show_expiry(version),
        ]
    };
    let merged = merged.and_then(show_merged).map(|value| {
        let [time, dot, expiry] = [const { String::new() }; 3];
        [encoding.show(key), value, "(merged)".to_owned(), time, dot, expiry]
    });
    versions.iter().map(row).chain(merged).collect()
}

fn row_without_value(key: &[u8], note: &str, encoding: KeyEncoding) -> Row {
    let [region, time, dot, expiry] = [const { String::new() }; 4];
    [encoding.show(key), note.to_owned(), region, time, dot, expiry]
}

fn print_rows(rows: Vec<Row>, keys_only: bool, io: &mut Io) -> std::io::Result<()> {
    let header = ["KEY", "VALUE", "REGION", "TIME", "DOT", "EXPIRES"];
    let optional: &[&str] = if keys_only { &["VALUE", "EXPIRES"] } else { &["EXPIRES"] };
    table_with_optional(&mut io.out, header, rows, optional)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EntryJson {
    #[serde(flatten)]
    key: KeyJson,
    versions: Vec<VersionJson>,
    context: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_prefix: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    settle_time: Option<String>,
    #[serde(flatten)]
    merge: MergeJson,
}

pub(crate) async fn scan(args: &Scan, io: &mut Io) -> Result<Exit, Failure> {
    let encoding = args.connection.key_encoding;
    let format = args.connection.format(io);
    let session = args.session.open()?;
    let prefix = encoding.parse_optional(args.prefix.as_deref())?.unwrap_or_default();
    let range = encoding.range(args.from.as_deref(), args.to.as_deref())?;
    let delimiter = encoding.parse_optional(args.delimiter.as_deref())?.unwrap_or_default();
    let (_client, keys) = args.connection.connect(io, None).await?;
    let keys = session.apply_to(keys);
    let mut scan = keys.scan().prefix(prefix).range(range).limit(args.limit);
    scan = scan.delimiter(delimiter);
    if args.reverse {
        scan = scan.reverse();
    }
    // Raw output lists only keys.
    if args.keys_only || format == Format::Raw {
        scan = scan.keys_only();
    }
    let mut entries = scan.at_level(args.consistency).stream();
    let mut printer = EntryPrinter::new(format, encoding, args.keys_only);
    printer.has_prefixes = args.delimiter.is_some();
    while let Some(entry) = entries.try_next().await? {
        let was_partial = entry.partial;
        let entry = printer.complete(entry, &keys, args.consistency).await?;
        // A key that was deleted between the two reads would look like a prefix.
        if !(was_partial && entry.versions.is_empty()) {
            printer.print(&entry, None, io)?;
        }
    }
    printer.finish(io)?;
    session.save()?;
    Ok(Exit::Ok)
}

/// Prints entries as they arrive; a table in blocks, so that memory stays bounded.
pub(crate) struct EntryPrinter {
    format: Format,
    encoding: KeyEncoding,
    keys_only: bool,
    /// Whether an entry without versions is a common prefix, and not an absent key.
    has_prefixes: bool,
    printed: u64,
    rows: Vec<Row>,
    /// The first counter whose printed sum is not exact.
    overflow: Option<Failure>,
}

impl EntryPrinter {
    pub(crate) fn new(format: Format, encoding: KeyEncoding, keys_only: bool) -> Self {
        Self {
            format,
            encoding,
            keys_only,
            has_prefixes: false,
            printed: 0,
            rows: Vec::new(),
            overflow: None,
        }
    }

    /// Reads a large set or map again, with all of its elements. A table has room only for the first ones.
    async fn complete(
        &self,
        entry: Entry,
        keys: &Keyspace,
        level: Option<ReadLevel>,
    ) -> Result<Entry, Failure> {
        if !entry.partial || self.keys_only || matches!(self.format, Format::Table | Format::Raw) {
            return Ok(entry);
        }
        Ok(entry_of(&keys.get(entry.key).at_level(level).all_elements().await?.read))
    }

    /// Reports that a value is incomplete, and what a table cannot show.
    fn print_notes(
        &self,
        entry: &Entry,
        merged: Option<&Merged>,
        io: &mut Io,
    ) -> std::io::Result<()> {
        let place = || format!("{}: ", printable(&self.encoding.show(&entry.key)));
        if entry.partial {
            writeln!(io.err, "{}there are more elements; get this key alone to read all", place())?;
        }
        if self.format == Format::Table && entry.versions.len() > 1 {
            print_conflict_note(&entry.versions, entry.settle_time, merged, &place(), io)?;
        }
        Ok(())
    }

    pub(crate) fn print(
        &mut self,
        entry: &Entry,
        merged: Option<&Merged>,
        io: &mut Io,
    ) -> Result<(), Failure> {
        if !self.keys_only && self.format != Format::Raw {
            self.print_notes(entry, merged, io)?;
        }
        if self.overflow.is_none() {
            self.overflow = check_overflow(&entry.key, &entry.versions, self.encoding).err();
        }
        let is_prefix = self.has_prefixes && entry.is_prefix();
        match self.format {
            Format::Json | Format::Jsonl => {
                let item = EntryJson {
                    key: self.encoding.json(&entry.key),
                    versions: versions_json(&entry.versions, self.keys_only),
                    context: base64(&entry.context),
                    partial: entry.partial,
                    is_prefix,
                    settle_time: entry.settle_time.map(show_instant),
                    merge: MergeJson::new(merged),
                };
                if self.format == Format::Json {
                    let lead = if self.printed == 0 { "{\"results\":[\n" } else { "," };
                    io.out.write_all(lead.as_bytes())?;
                }
                json(&mut io.out, Format::Jsonl, &item)?;
            }
            Format::Table => {
                let Entry { key, versions, .. } = entry;
                self.rows.extend(match is_prefix {
                    true => vec![row_without_value(key, "(prefix)", self.encoding)],
                    false => rows(key, versions, merged, self.encoding, self.keys_only),
                });
                if self.rows.len() >= TABLE_ROWS {
                    self.print_rows(io)?;
                }
            }
            Format::Raw => writeln!(io.out, "{}", self.encoding.show(&entry.key))?,
        }
        self.printed += 1;
        Ok(())
    }

    fn print_rows(&mut self, io: &mut Io) -> std::io::Result<()> {
        print_rows(std::mem::take(&mut self.rows), self.keys_only, io)
    }

    pub(crate) fn finish(&mut self, io: &mut Io) -> Result<(), Failure> {
        match self.format {
            Format::Json if self.printed == 0 => writeln!(io.out, "{{\"results\":[]}}")?,
            Format::Json => writeln!(io.out, "]}}")?,
            Format::Table if !self.rows.is_empty() => self.print_rows(io)?,
            Format::Table | Format::Jsonl | Format::Raw => {}
        }
        self.overflow.take().map_or(Ok(()), Err)
    }
}
