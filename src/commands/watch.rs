//! `watch`: prints changes, one line per event.
//!
//! The position advances only after the lines that it covers were printed or, with a command, after
//! that command has succeeded for them. Only the latter proves that they were processed.

mod consumer;

use crate::connection::Connection;
use crate::consent::{Consent, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    DotJson, Format, KeyEncoding, KeyJson, VersionJson, base64, escape, json, show_instant,
    show_time, show_value, show_version, text_or_base64, unbase64, versions_json,
};
use crate::session_file::{check_writable, save_token};
use bytes::Bytes;
use consumer::Consumer;
use futures::StreamExt;
use serde::Serialize;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tombolo_client::{
    Change, Client, ConcurrentWrites, Dot, Entry, Error, PreviousState, ResetReason, Version,
    WatchEvent, WatchItem, WatchStream, proto,
};
use tombolo_text::{SMALL_FILE_BYTES_MAX, parse_duration, printable, read_text};

/// Interval between two updates of the position file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const REGION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a batch waits for more events after its first one.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Size at which a batch ends with the next token. No token points into a commit.
const BATCH_BYTES: usize = 1 << 20;
/// Size at which a batch ends even without a token.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// Prints changes, one line per event, until interrupted
///
/// At the end, prints the token to resume from to standard error.
///
/// With --exec, runs a command for each batch of events, with their lines as its standard input. The
/// position advances only when the command has succeeded, so it gets every event at least once. A
/// pipe does not guarantee that: it loses the lines that a reader has not processed when it fails.
/// So --position-file with a pipe needs `--accept loss`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo watch cart: --snapshot
  tombolo watch --position-file position --exec ./consume")]
pub struct Watch {
    /// Only keys with this prefix
    pub prefix: Option<String>,
    /// First key, inclusive
    #[arg(long, value_name = "KEY")]
    pub from: Option<String>,
    /// Last key, exclusive
    #[arg(long, value_name = "KEY")]
    pub to: Option<String>,
    /// Start with a snapshot of the current state
    #[arg(long)]
    pub snapshot: bool,
    /// Resume from this token, which may come from another region (base64)
    #[arg(long, value_name = "TOKEN", conflicts_with = "snapshot")]
    pub from_token: Option<String>,
    /// Save the token to resume from in FILE, and resume from the one it contains
    #[arg(long, value_name = "FILE", conflicts_with = "from_token")]
    pub position_file: Option<PathBuf>,
    /// Include the replaced versions
    #[arg(long)]
    pub previous: bool,
    /// With the rule json, print the fields that each write has changed instead of the document
    #[arg(long)]
    pub fields: bool,
    /// When a shard splits, take a snapshot of its children instead of continuing with their changes
    #[arg(long)]
    pub reset_at_splits: bool,
    /// Only writes that originate in this region
    #[arg(long, conflicts_with_all = ["remote", "origin"])]
    pub local: bool,
    /// Only writes that originate in other regions
    #[arg(long, conflicts_with = "origin")]
    pub remote: bool,
    /// Only writes that originate in REGION; repeat for several
    #[arg(long, value_name = "REGION")]
    pub origin: Vec<String>,
    /// Stop after this many lines; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub limit: u64,
    /// Print checkpoints, too
    #[arg(long)]
    pub checkpoints: bool,
    /// Maximum time between checkpoints
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "10s")]
    pub checkpoint_interval: Duration,
    /// Run this program, with all following arguments, for each batch of events; the watch ends if it fails
    #[arg(long = "exec", value_name = "COMMAND", num_args = 1.., allow_hyphen_values = true)]
    pub command: Vec<OsString>,
    #[command(flatten)]
    pub consent: Consent,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn watch(args: &Watch, io: &mut Io) -> Result<Exit, Failure> {
    let encoding = args.connection.key_encoding;
    let prefix = encoding.parse_optional(args.prefix.as_deref())?.unwrap_or_default();
    let range = encoding.range(args.from.as_deref(), args.to.as_deref())?;
    let mut consumer = Consumer::new(&args.command)?;
    let token = args.token()?;
    let is_piped = consumer.is_none() && !io.out_is_tty && !io.out_is_file;
    if is_piped && args.position_file.is_some() && !args.consent.accepts(Harm::Loss) {
        let text = "the saved position would cover lines that the reader of the output loses if it \
                    fails; run the reader with --exec instead";
        args.consent.check(&[Harm::Loss.of(text)], "watched", io)?;
    }
    let (client, keys) = args.connection.connect(io, None).await?;
    let stream = args.open(keys.watch().prefix(prefix).range(range), token.clone());
    let mut interrupt = std::mem::replace(&mut io.interrupt, Box::pin(std::future::pending()));
    let format = match consumer {
        Some(_) => args.connection.output.unwrap_or(Format::Jsonl),
        None => args.connection.format(io),
    };
    let saved = token.clone().unwrap_or_default();
    let mut follower = Follower { args, format, stream, remaining: args.limit, saved };
    let follow = async {
        match &mut consumer {
            Some(consumer) => follower.feed(consumer).await,
            None => follower.run(&mut io.out).await,
        }
    };
    let result = tokio::select! {
        // Polling installs the handlers, which must precede the first write: it may block.
        biased;
        () = &mut interrupt => Err(Failure::Interrupted(String::new())),
        result = follow => result,
        never = report_wrong_region(&client, &mut io.err) => match never {},
    };
    // Lines that were not written must not be covered by the token.
    io.out.flush()?;
    let position = match &mut consumer {
        Some(consumer) => consumer.stop().await.unwrap_or_else(|| follower.saved.clone()),
        None => follower.stream.token().clone(),
    };
    let is_rejected = matches!(result, Err(Failure::Remote(Error::Invalid { .. })));
    if position.is_empty() || (is_rejected && token.as_ref() == Some(&position)) {
        return result;
    }
    writeln!(io.err, "resume token: {}", base64(&position))?;
    follower.save(position)?;
    result
}

/// The watch outlasts a region that was created again, because the other regions may recover it. Unless they do, it
/// waits for ever, so this says why.
async fn report_wrong_region(client: &Client, err: &mut (dyn Write + Send)) -> Infallible {
    let mut was_wrong = false;
    loop {
        tokio::time::sleep(REGION_CHECK_INTERVAL).await;
        let refusal = client.cluster().await.err().filter(|it| it.reason() == Some("WRONG_REGION"));
        if let Some(error) = refusal.as_ref().filter(|_| !was_wrong) {
            // A closed standard error does not end the watch.
            writeln!(err, "waiting: {}", printable(&error.to_string())).ok();
        }
        was_wrong = refusal.is_some();
    }
}

impl Watch {
    /// The token to resume from, if any.
    fn token(&self) -> Result<Option<Bytes>, Failure> {
        let parse = |text: &str, place: &str| {
            unbase64(text)
                .map(Some)
                .map_err(|error| Failure::Usage(format!("{place}: not a resume token: {error}")))
        };
        let path = match (&self.from_token, &self.position_file) {
            (Some(text), _) => return parse(text, "--from-token"),
            (None, Some(path)) => path,
            (None, None) => return Ok(None),
        };
        let name = path.display().to_string();
        let token = match read_text(path, SMALL_FILE_BYTES_MAX) {
            // As `mktemp` and `touch` create it.
            Ok(text) if text.trim().is_empty() => None,
            Ok(text) => parse(&text, &name)?,
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(Failure::of_reading(&name, error)),
        };
        check_writable(path)?;
        Ok(token)
    }

    fn open(&self, watch: tombolo_client::Watch, token: Option<Bytes>) -> WatchStream {
        let mut watch = watch
            .checkpoint_interval(self.checkpoint_interval)
            .give_up_after(self.connection.timeout.unwrap_or(Duration::MAX));
        watch = match token {
            Some(token) => watch.resume(token),
            None if self.snapshot => watch.snapshot(),
            None => watch,
        };
        if self.previous {
            watch = watch.previous();
        }
        if self.fields {
            watch = watch.fields();
        }
        if self.reset_at_splits {
            watch = watch.reset_at_splits();
        }
        if self.local {
            watch = watch.local_only();
        }
        if self.remote {
            watch = watch.remote_only();
        }
        watch.origins(self.origin.iter()).stream()
    }
}

/// Delivers the events of a watch.
struct Follower<'a> {
    args: &'a Watch,
    format: Format,
    stream: WatchStream,
    /// Lines still to print; 0 if unlimited.
    remaining: u64,
    /// The token that was saved last.
    saved: Bytes,
}

impl Follower<'_> {
    async fn run(&mut self, out: &mut (dyn Write + Send)) -> Result<Exit, Failure> {
        let mut ticks = tokio::time::interval(SAVE_INTERVAL);
        loop {
            let item = tokio::select! {
                item = self.stream.next() => item,
                _ = ticks.tick() => {
                    out.flush()?;
                    self.save(self.stream.token().clone())?;
                    continue;
                }
            };
            let Some(item) = item else { return Ok(Exit::Ok) };
            let item = item?;
            let is_last = self.show(&item, out)?;
            if item.token.is_some() {
                out.flush()?;
            }
            if is_last {
                return Ok(Exit::Ok);
            }
        }
    }

    /// Runs the consumer for one batch after the other.
    async fn feed(&mut self, consumer: &mut Consumer<'_>) -> Result<Exit, Failure> {
        loop {
            let mut batch = Vec::new();
            // The events before an error are still delivered.
            let is_last = self.collect(&mut batch).await;
            let position = self.stream.token().clone();
            if !batch.is_empty() {
                consumer.run(batch, position.clone()).await?;
            }
            self.save(position)?;
            if is_last? {
                return Ok(Exit::Ok);
            }
        }
    }

    /// Waits for the lines of the next batch. Returns whether it is the last one.
    async fn collect(&mut self, batch: &mut Vec<u8>) -> Result<bool, Failure> {
        let (mut due, mut may_end) = (None, false);
        loop {
            let next = self.stream.next();
            let item = match due {
                Some(due) if may_end => match timeout_at(due, next).await {
                    Ok(item) => item,
                    Err(_) => return Ok(false),
                },
                Some(_) | None => next.await,
            };
            let Some(item) = item.transpose()? else { return Ok(true) };
            // Without the initial position, a watch whose first batch fails would resume after it.
            if batch.is_empty() && matches!(item.event, WatchEvent::Checkpoint { .. }) {
                self.save(self.stream.token().clone())?;
            }
            if self.show(&item, batch)? {
                return Ok(true);
            }
            due.get_or_insert_with(|| Instant::now() + BATCH_DELAY);
            may_end = item.token.is_some();
            if batch.len() >= if may_end { BATCH_BYTES } else { BATCH_BYTES_MAX } {
                return Ok(false);
            }
        }
    }

    /// Saves the position, unless it has not changed.
    fn save(&mut self, token: Bytes) -> Result<(), Failure> {
        if token.is_empty() || token == self.saved {
            return Ok(());
        }
        if let Some(path) = &self.args.position_file {
            save_token(path, &token)?;
        }
        self.saved = token;
        Ok(())
    }

    /// Prints an event, unless it is a checkpoint that nobody asked for. Returns whether that
    /// reaches the limit.
    fn show(&mut self, item: &WatchItem, out: &mut dyn Write) -> Result<bool, Failure> {
        if !self.args.checkpoints && matches!(item.event, WatchEvent::Checkpoint { .. }) {
            return Ok(false);
        }
        self.print(&item.event, item.token.as_ref(), out)?;
        let is_last = self.remaining == 1;
        self.remaining = self.remaining.saturating_sub(1);
        Ok(is_last)
    }

    fn print(
        &self,
        event: &WatchEvent,
        token: Option<&Bytes>,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let encoding = self.args.connection.key_encoding;
        let split = Some(proto::ResetReason::Split);
        let is_split = matches!(event, WatchEvent::Reset { shard, .. } if self.stream.reset_reason(*shard) == split);
        match self.format {
            // A stream has no end, so `json` cannot print one document either.
            Format::Json | Format::Jsonl => {
                json(out, Format::Jsonl, &event_json(event, is_split, token, encoding))?;
            }
            Format::Table => writeln!(out, "{}", printable(&show(event, is_split, encoding)))?,
            Format::Raw => match event {
                WatchEvent::Change(Change { key, .. })
                | WatchEvent::Entry { entry: Entry { key, .. }, .. } => {
                    writeln!(out, "{}", encoding.show(key))?;
                }
                WatchEvent::SnapshotDone { .. }
                | WatchEvent::Reset { .. }
                | WatchEvent::Checkpoint { .. } => {}
            },
        }
        Ok(())
    }
}

/// Formats an event for people. `is_split`: it is a reset that a split has caused.
fn show(event: &WatchEvent, is_split: bool, encoding: KeyEncoding) -> String {
    match event {
        WatchEvent::Change(change) => {
            let (key, part) = (encoding.show(&change.key), part(change.element.as_ref()));
            let action = match &change.version {
                Some(version) => format!("put     {key}{part} = {}", show_with_expiry(version)),
                None => format!("delete  {key}{part}"),
            };
            let (region, time) = (&change.origin_region, show_time(change.time));
            format!("{action}  {region} {time} {}{}", change.dot, note(change))
        }
        WatchEvent::Entry { entry, deletion: Some(_), .. } => {
            format!("entry   {} is deleted", encoding.show(&entry.key))
        }
        WatchEvent::Entry { entry, element, .. } => {
            let values: Vec<String> = entry.versions.iter().map(show_with_expiry).collect();
            let (key, part) = (encoding.show(&entry.key), part(element.as_ref()));
            format!("entry   {key}{part} = {}", values.join(" | "))
        }
        WatchEvent::SnapshotDone { shard, shards_left } => {
            format!("done    shard {shard}, {shards_left} left")
        }
        WatchEvent::Reset { shard, reason } => {
            let reason = match reason {
                ResetReason::HistoryGone => "the change log no longer reaches back",
                ResetReason::StartedOver => "a region started a new incarnation",
                ResetReason::Other if is_split => "it or its parent has split",
                ResetReason::Other => "unknown",
            };
            format!("reset   shard {shard}: {reason}")
        }
        WatchEvent::Checkpoint { shards_waiting: 0 } => "checkpoint".into(),
        WatchEvent::Checkpoint { shards_waiting } => {
            format!("checkpoint, {shards_waiting} shards wait")
        }
    }
}

fn show_with_expiry(version: &Version) -> String {
    match version.expire_time {
        Some(time) => format!("{} (expires {})", show_version(version), show_instant(time)),
        None => show_version(version),
    }
}

/// The part of a typed value that an event concerns; empty for plain values.
pub(crate) fn part(element: Option<&proto::Element>) -> String {
    let Some(element) = element else { return String::new() };
    let mut part: String =
        element.field_path.iter().map(|name| format!("/{}", escape(name.as_bytes()))).collect();
    match element.kind() {
        proto::ElementKind::Set => part += &format!(" {{{}}}", show_value(&element.member)),
        proto::ElementKind::Counter => part += &format!(" (share of {})", element.share_region),
        proto::ElementKind::Register
        | proto::ElementKind::Flag
        | proto::ElementKind::Max
        | proto::ElementKind::Min
        | proto::ElementKind::Unspecified => {}
    }
    part
}

/// Describes concurrent writes.
fn note(change: &Change) -> String {
    let mut note = String::new();
    if let Some((winner, id)) = &change.concurrent.lost_to {
        note += &format!("  lost to {winner} ({id})");
    }
    for (loser, id) in &change.concurrent.beat {
        note += &format!("  won over {loser} ({id})");
    }
    if !change.concurrent.beside.is_empty() {
        let others: Vec<String> = change.concurrent.beside.iter().map(Dot::to_string).collect();
        note += &format!("  concurrent with {}", others.join(" "));
    }
    note
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventJson {
    shard: u32,
    #[serde(flatten)]
    body: BodyJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    resume_token: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum BodyJson {
    Change(Box<ChangeJson>),
    SnapshotEntry(Box<EntryJson>),
    #[serde(rename_all = "camelCase")]
    SnapshotDone {
        shards_left: u32,
    },
    Reset {
        reason: &'static str,
    },
    #[serde(rename_all = "camelCase")]
    Checkpoint {
        shards_waiting: u32,
    },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeJson {
    #[serde(flatten)]
    key: KeyJson,
    kind: &'static str,
    dot: DotJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<VersionJson>,
    origin_region: String,
    write_time: String,
    hybrid_time: String,
    supersedes: Vec<DotJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    previous: Vec<PreviousJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflict: Option<ConflictJson>,
    group: GroupJson,
    current: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    element: Option<ElementJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ElementJson {
    field_path: Vec<String>,
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member_base64: Option<String>,
    share_region: String,
    share_total: String,
}

pub(crate) fn element_json(element: &proto::Element) -> ElementJson {
    let (member, member_base64) = text_or_base64(&element.member);
    ElementJson {
        field_path: element.field_path.clone(),
        kind: element.kind().as_str_name(),
        member,
        member_base64,
        share_region: element.share_region.clone(),
        share_total: element.share_total.to_string(),
    }
}

#[derive(Serialize)]
struct PreviousJson {
    dot: DotJson,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<VersionJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConflictJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_to: Option<DotJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ledger_id: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    beat: Vec<BeatenJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    beside: Vec<DotJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BeatenJson {
    dot: DotJson,
    ledger_id: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupJson {
    first_seq: String,
    size: u32,
}

#[derive(Serialize)]
struct EntryJson {
    #[serde(flatten)]
    key: KeyJson,
    versions: Vec<VersionJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deletion: Option<VersionJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    element: Option<ElementJson>,
}

fn event_json(
    event: &WatchEvent,
    is_split: bool,
    token: Option<&Bytes>,
    encoding: KeyEncoding,
) -> EventJson {
    let (shard, body) = match event {
        WatchEvent::Change(change) => {
            (change.shard, BodyJson::Change(Box::new(change_json(change, encoding))))
        }
        WatchEvent::Entry { shard, entry, deletion, element } => {
            let key = encoding.json(&entry.key);
            let versions = versions_json(&entry.versions, false);
            let deletion =
                deletion.as_ref().map(|it| VersionJson::new(it.dot, &it.origin_region, it.time));
            let element = element.as_ref().map(element_json);
            let entry = EntryJson { key, versions, deletion, element };
            (*shard, BodyJson::SnapshotEntry(Box::new(entry)))
        }
        WatchEvent::SnapshotDone { shard, shards_left } => {
            (*shard, BodyJson::SnapshotDone { shards_left: *shards_left })
        }
        WatchEvent::Reset { shard, reason } => {
            let reason = match reason {
                ResetReason::HistoryGone => "RESET_REASON_HISTORY_GONE",
                ResetReason::StartedOver => "RESET_REASON_STARTED_OVER",
                ResetReason::Other if is_split => "RESET_REASON_SPLIT",
                ResetReason::Other => "RESET_REASON_UNSPECIFIED",
            };
            (*shard, BodyJson::Reset { reason })
        }
        WatchEvent::Checkpoint { shards_waiting } => {
            (0, BodyJson::Checkpoint { shards_waiting: *shards_waiting })
        }
    };
    EventJson { shard, body, resume_token: token.map(|token| base64(token)) }
}

fn change_json(change: &Change, encoding: KeyEncoding) -> ChangeJson {
    let kind = match change.version {
        Some(_) => "CHANGE_KIND_PUT",
        None => "CHANGE_KIND_DELETE",
    };
    let to_json =
        |version: &Version| versions_json(std::slice::from_ref(version), false).into_iter().next();
    let previous = |(dot, replaced): &(Dot, PreviousState)| {
        let (state, version) = match replaced {
            PreviousState::Value(version) => ("PREVIOUS_STATE_VALUE", to_json(version)),
            PreviousState::Deleted => ("PREVIOUS_STATE_DELETED", None),
            PreviousState::Unknown => ("PREVIOUS_STATE_UNKNOWN", None),
            PreviousState::TooLarge => ("PREVIOUS_STATE_TOO_LARGE", None),
        };
        PreviousJson { dot: DotJson::from(*dot), state, version }
    };
    ChangeJson {
        key: encoding.json(&change.key),
        kind,
        dot: change.dot.into(),
        version: change.version.as_ref().and_then(to_json),
        origin_region: change.origin_region.clone(),
        write_time: show_time(change.time),
        hybrid_time: change.time.0.to_string(),
        supersedes: change.supersedes.iter().copied().map(DotJson::from).collect(),
        previous: change.previous.iter().map(previous).collect(),
        conflict: conflict_json(&change.concurrent),
        group: GroupJson { first_seq: change.group.first_seq.to_string(), size: change.group.size },
        current: change.current,
        element: change.element.as_ref().map(element_json),
    }
}

fn conflict_json(concurrent: &ConcurrentWrites) -> Option<ConflictJson> {
    if *concurrent == ConcurrentWrites::default() {
        return None;
    }
    let beaten =
        |(dot, id): &(Dot, String)| BeatenJson { dot: DotJson::from(*dot), ledger_id: id.clone() };
    Some(ConflictJson {
        lost_to: concurrent.lost_to.as_ref().map(|(winner, _)| DotJson::from(*winner)),
        ledger_id: concurrent.lost_to.as_ref().map(|(_, id)| id.clone()),
        beat: concurrent.beat.iter().map(beaten).collect(),
        beside: concurrent.beside.iter().copied().map(DotJson::from).collect(),
    })
}
