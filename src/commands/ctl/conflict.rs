//! `ctl conflict`: lists dropped values and unresolved keys, and settles them.
//!
//! Settling takes two steps, so that no unseen write is overwritten: `show` prints the key's
//! versions with a context; `restore` and `resolve` require that context, and fail if the key has
//! changed.

pub(crate) mod review;

use self::review::{Review, ReviewJson};
use crate::connection::Connection;
use crate::data::{print_write_outcome, read_value};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, KeyEncoding, KeyJson, MessageJson, VersionJson, base64, escape, fail_if_unreachable,
    json, json_list, label, show_instant, show_time, show_value, table, table_with_optional,
    version_json,
};
use crate::session_file::SessionOptions;
use crate::since::parse_since;
use crate::write::parse_context;
use clap::Subcommand;
use serde::Serialize;
use std::io::Write;
use std::time::SystemTime;
use tombolo_client::{ConflictFilter, ConflictList, Dot, HybridTime, Resolution, proto as v1};

#[derive(Clone, Debug, Subcommand)]
pub enum ConflictCommand {
    /// Lists dropped values, newest first; with --open, keys that hold several values
    #[command(after_long_help = "\
Examples:
  tombolo ctl conflict list --since 1h --key-prefix cart
  tombolo ctl conflict list --open -n carts")]
    List {
        /// Only keys with this prefix
        #[arg(long, value_name = "PREFIX")]
        key_prefix: Option<String>,
        /// Only values written in this region
        #[arg(long, value_name = "REGION", conflicts_with = "open")]
        origin: Option<String>,
        /// Only values recorded since a time (RFC 3339), or within a duration, as in 2h
        #[arg(long, value_name = "TIME", value_parser = parse_since, conflicts_with = "open")]
        since: Option<SystemTime>,
        /// Only values that nobody has reviewed, restored or merged
        #[arg(long, conflicts_with_all = ["open", "reviewed"])]
        unreviewed: bool,
        /// Only the others
        #[arg(long, conflicts_with = "open")]
        reviewed: bool,
        /// Maximum number of rows; 0 for no limit
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
        /// List keys that hold several values, oldest conflict first
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Shows a dropped value, the value that won, and the current state of the key
    #[command(after_long_help = "\
Examples:
  tombolo ctl conflict show 792a11d4fd76ae70f5b28eeb0b13d4a1
  tombolo ctl conflict show 792a11d4fd76ae70f5b28eeb0b13d4a1 -o raw")]
    Show {
        /// The conflict, by its id in `ctl conflict list`
        #[arg(value_name = "ID")]
        id: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Restores a dropped value; fails if the key has changed since `show`
    #[command(after_long_help = "\
Example:
  tombolo ctl conflict restore 792a11d4fd76ae70f5b28eeb0b13d4a1 --context-token \"$context\"")]
    Restore {
        /// The conflict, by its id in `ctl conflict list`
        #[arg(value_name = "ID")]
        id: String,
        /// The context that `show` printed (base64)
        #[arg(long, value_name = "CONTEXT", required_unless_present = "latest")]
        context_token: Option<String>,
        /// Restore the value even if the key has changed
        #[arg(long, conflicts_with = "context_token")]
        latest: bool,
        #[command(flatten)]
        session: SessionOptions,
        #[command(flatten)]
        connection: Connection,
    },
    Review(Review),
    /// Settles a key that holds several values; fails if the key has changed since they were read
    #[command(after_long_help = "\
Examples:
  tombolo ctl conflict resolve basket -n carts --context-token \"$context\" --choose 1.1:1
  tombolo ctl conflict resolve basket -n carts --context-token \"$context\" --value 'plums, pears'")]
    Resolve {
        /// The key, as in `ctl conflict list --open`
        #[arg(value_name = "KEY")]
        key: String,
        /// The context from `list --open -o json` or `get -o json` (base64)
        #[arg(long, value_name = "CONTEXT")]
        context_token: String,
        /// Merge a dropped value by hand: mark this conflict of the key as reviewed; the context is
        /// that of `show`
        #[arg(long, value_name = "ID")]
        conflict: Option<String>,
        #[command(flatten)]
        choice: Choice,
        #[command(flatten)]
        session: SessionOptions,
        #[command(flatten)]
        connection: Connection,
    },
    /// Counts dropped values, by winning and losing region
    #[command(after_long_help = "\
Example:
  tombolo ctl conflict stats --all")]
    Stats {
        /// Include all namespaces
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct Choice {
    /// Keep the value with this dot, as in 2.1:7
    #[arg(long, value_name = "DOT")]
    pub choose: Option<Dot>,
    /// Write a new value; - reads standard input, @FILE a file
    #[arg(long, value_name = "VALUE")]
    pub value: Option<String>,
    /// Delete the key
    #[arg(long)]
    pub delete: bool,
}

impl ConflictCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::List { connection, .. }
            | Self::Show { connection, .. }
            | Self::Restore { connection, .. }
            | Self::Review(Review { connection, .. })
            | Self::Resolve { connection, .. }
            | Self::Stats { connection, .. } => connection,
        }
    }
}

pub(crate) async fn conflict(command: &ConflictCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let keys = connection.key_encoding;
    let parse_prefix = |prefix: &Option<String>| keys.parse(prefix.as_deref().unwrap_or_default());
    let (client, keyspace) = connection.connect(io, None).await?;
    let (conflicts, format) = (client.conflicts(keyspace.name()), connection.format(io));
    match command {
        ConflictCommand::List { key_prefix, limit, open: true, .. } => {
            let list = conflicts.list_open(parse_prefix(key_prefix)?, bound(*limit)).await?;
            print_open(&list.rows, format, keys, &mut io.out)?;
            finish(&list, *limit, io)
        }
        ConflictCommand::List {
            key_prefix, origin, since, unreviewed, reviewed, limit, ..
        } => {
            let filter = ConflictFilter {
                key_prefix: parse_prefix(key_prefix)?,
                origin_region: origin.clone(),
                since: *since,
            };
            let review = match (unreviewed, reviewed) {
                (true, _) => v1::ReviewFilter::Unreviewed,
                (_, true) => v1::ReviewFilter::Reviewed,
                _ => v1::ReviewFilter::Unspecified,
            };
            let list = conflicts.list_by_review(&filter, review, bound(*limit)).await?;
            print_conflicts(&list.rows, format, keys, &mut io.out)?;
            note_removed(conflicts.removed_time(&filter).await?.map(Into::into), io)?;
            finish(&list, *limit, io)
        }
        ConflictCommand::Show { id, .. } => {
            let shown = conflicts.get(id).await?;
            print_conflict(&shown, format, keys, io)?;
            fail_if_unreachable(&shown.unreachable, io)
        }
        ConflictCommand::Restore { id, context_token, session, .. } => {
            let session = session.open()?;
            let context = match context_token {
                Some(context) => parse_context(context)?,
                None => conflicts.get(id).await?.context,
            };
            let written = session.apply_to_conflicts(conflicts).restore(id, context).await?;
            session.finish(print_write_outcome(&written, format, io), io)
        }
        ConflictCommand::Review(args) => review::review(args, &conflicts, io).await,
        ConflictCommand::Resolve { key, context_token, conflict, choice, session, .. } => {
            let session = session.open()?;
            let context = parse_context(context_token)?;
            let resolution = match choice {
                Choice { choose: Some(dot), .. } => Resolution::Choose(*dot),
                Choice { value: Some(value), .. } => Resolution::Value(read_value(value, io)?),
                Choice { .. } => Resolution::Delete,
            };
            let conflicts = session.apply_to_conflicts(conflicts);
            let key = keys.parse(key)?;
            let written = match conflict.clone() {
                Some(id) => {
                    let conflict = v1::Conflict { id, key, ..Default::default() };
                    conflicts.merge(&conflict, context, resolution).await?
                }
                None => conflicts.resolve(key, context, resolution).await?,
            };
            session.finish(print_write_outcome(&written, format, io), io)
        }
        ConflictCommand::Stats { all, .. } => {
            let stats =
                if *all { conflicts.stats_of_all().await? } else { conflicts.stats().await? };
            print_stats(&stats.stats, format, &mut io.out)?;
            note_removed(stats.removed_time, io)?;
            fail_if_unreachable(&stats.unreachable, io)
        }
    }
}

/// Maps 0 to no limit.
fn bound(limit: usize) -> usize {
    if limit == 0 { usize::MAX } else { limit }
}

/// Reports on standard error what the list is missing.
fn finish<T>(list: &ConflictList<T>, limit: usize, io: &mut Io) -> Result<Exit, Failure> {
    if list.more {
        writeln!(io.err, "there are more than {limit}; see --limit")?;
    }
    fail_if_unreachable(&list.unreachable, io)
}

fn note_removed(newest: Option<prost_types::Timestamp>, io: &mut Io) -> std::io::Result<()> {
    if newest.is_none() {
        return Ok(());
    }
    let time = show_timestamp(newest);
    writeln!(
        io.err,
        "note: the ledger has removed conflicts from up to {time}; see ledger.retention and ledger.bytes"
    )
}

fn time_of(version: &v1::Version) -> String {
    show_time(HybridTime(version.hybrid_time))
}

fn show_timestamp(time: Option<prost_types::Timestamp>) -> String {
    time.and_then(|time| SystemTime::try_from(time).ok()).map(show_instant).unwrap_or_default()
}

/// A field path for a table.
fn show_path(path: &[String]) -> String {
    escape(path.join("/").as_bytes())
}

/// The value of a version for a table.
fn value_of(version: &v1::Version, is_delete: bool) -> String {
    match version.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => show_value(data),
        Some(_) => "(typed)".to_owned(),
        None if is_delete => "(deletion)".to_owned(),
        None => "(no longer stored)".to_owned(),
    }
}

fn cause(it: &v1::Conflict) -> String {
    label(it.cause().as_str_name(), "CONFLICT_CAUSE_")
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConflictJson {
    id: String,
    namespace: String,
    #[serde(flatten)]
    key: KeyJson,
    /// In a map: the path of the register.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    field_path: Vec<String>,
    winner: VersionJson,
    loser: VersionJson,
    loser_is_delete: bool,
    cause: &'static str,
    resolve_time: String,
    bytes: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    review: Option<ReviewJson>,
}

impl ConflictJson {
    fn new(it: &v1::Conflict, keys: KeyEncoding) -> Self {
        let (winner, loser) =
            (it.winner.clone().unwrap_or_default(), it.loser.clone().unwrap_or_default());
        Self {
            id: it.id.clone(),
            namespace: it.namespace.clone(),
            key: keys.json(&it.key),
            field_path: it.field_path.clone(),
            winner: version_json(&winner),
            loser: version_json(&loser),
            loser_is_delete: it.loser_is_delete,
            cause: it.cause().as_str_name(),
            resolve_time: show_timestamp(it.resolve_time),
            bytes: it.bytes.to_string(),
            review: it.review.as_ref().map(ReviewJson::new),
        }
    }
}

fn print_conflicts(
    conflicts: &[v1::Conflict],
    format: Format,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => {
            let rows = conflicts.iter().map(|it| ConflictJson::new(it, keys));
            json_list(out, format, "conflicts", rows)
        }
        Format::Raw => conflicts.iter().try_for_each(|it| writeln!(out, "{}", it.id)),
        Format::Table => {
            let row = |it: &v1::Conflict| {
                let (winner, loser) =
                    (it.winner.clone().unwrap_or_default(), it.loser.clone().unwrap_or_default());
                let lost = if it.loser_is_delete { "deletion" } else { "value" };
                [
                    it.id.clone(),
                    keys.show(&it.key),
                    show_path(&it.field_path),
                    format!("{lost} of {}", loser.origin_region),
                    time_of(&loser),
                    winner.origin_region.clone(),
                    time_of(&winner),
                    cause(it),
                    review::outcome(it),
                ]
            };
            let header =
                ["ID", "KEY", "FIELD", "LOST", "WRITTEN", "WON", "WRITTEN", "CAUSE", "REVIEW"];
            table_with_optional(out, header, conflicts.iter().map(row), &["FIELD", "REVIEW"])
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConflictDetailsJson {
    conflict: ConflictJson,
    current: Vec<VersionJson>,
    context: String,
    rule: &'static str,
}

fn print_conflict(
    shown: &v1::GetConflictResponse,
    format: Format,
    keys: KeyEncoding,
    io: &mut Io,
) -> Result<(), Failure> {
    let conflict = shown.conflict.clone().unwrap_or_default();
    match format {
        Format::Json | Format::Jsonl => {
            let row = ConflictDetailsJson {
                conflict: ConflictJson::new(&conflict, keys),
                current: shown.current.iter().map(version_json).collect(),
                context: base64(&shown.context),
                rule: shown.rule().as_str_name(),
            };
            json(&mut io.out, format, &row)?;
        }
        Format::Raw => {
            let value = conflict.loser.and_then(|loser| loser.value);
            if value.is_none() && !conflict.loser_is_delete {
                return Err(Failure::Absent("the lost value or its document is gone".to_owned()));
            }
            if let Some(v1::value::Kind::Data(data)) = value.and_then(|value| value.kind) {
                io.out.write_all(&data)?;
            }
        }
        Format::Table => {
            let out = &mut io.out;
            writeln!(out, "key      {}", keys.show(&conflict.key))?;
            if !conflict.field_path.is_empty() {
                writeln!(out, "field    {}", show_path(&conflict.field_path))?;
            }
            writeln!(out, "rule     {}", label(shown.rule().as_str_name(), "RULE_"))?;
            writeln!(out, "cause    {}", cause(&conflict))?;
            writeln!(out, "recorded {}", show_timestamp(conflict.resolve_time))?;
            if let Some(it) = &conflict.review {
                let (outcome, time) = (review::outcome(&conflict), show_timestamp(it.review_time));
                writeln!(out, "review   {outcome} at {time}")?;
            }
            writeln!(out)?;
            let row = |role: &str, it: &v1::Version, is_delete: bool| {
                let dot = Dot::from(it.dot.unwrap_or_default()).to_string();
                let region = it.origin_region.clone();
                [role.to_owned(), value_of(it, is_delete), region, time_of(it), dot]
            };
            let loser = conflict.loser.clone().unwrap_or_default();
            let winner = conflict.winner.clone().unwrap_or_default();
            let mut rows =
                vec![row("lost", &loser, conflict.loser_is_delete), row("won", &winner, false)];
            rows.extend(shown.current.iter().map(|it| row("now", it, false)));
            table(out, ["", "VALUE", "REGION", "TIME", "DOT"], rows)?;
            if shown.current.is_empty() {
                let part = if conflict.field_path.is_empty() { "key" } else { "field" };
                writeln!(out, "now: the {part} is absent")?;
            }
            writeln!(out)?;
            print_restore_command(shown, &conflict, keys, out)?;
        }
    }
    Ok(())
}

/// Prints the command that restores the lost value.
fn print_restore_command(
    shown: &v1::GetConflictResponse,
    conflict: &v1::Conflict,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let v1::Conflict { id, namespace, .. } = conflict;
    if !shown.context.is_empty() {
        let context = base64(&shown.context);
        let part = if shown.rule() == v1::Rule::Map { "field" } else { "key" };
        writeln!(out, "to restore the lost value, if the {part} has not changed since:")?;
        writeln!(
            out,
            "  tombolo ctl conflict restore {id} -n {namespace} --context-token '{context}'"
        )
    } else if let Some(mutation) = mutation(conflict, keys) {
        writeln!(out, "to restore the lost value, overwriting the field's current value:")?;
        writeln!(out, "  {mutation}")
    } else {
        writeln!(
            out,
            "the field name cannot be given on a command line; restore the lost value with the \
             client library"
        )
    }
}

/// The command that assigns the lost value to its field. `None` if no operation can name the field.
fn mutation(conflict: &v1::Conflict, keys: KeyEncoding) -> Option<String> {
    let v1::Conflict { id, namespace, field_path, .. } = conflict;
    let is_plain = |name: &String| {
        !name.is_empty() && !name.contains(['/', '=']) && !name.contains(char::is_control)
    };
    if !field_path.iter().all(is_plain) || field_path.first()?.starts_with('-') {
        return None;
    }
    let field = field_path.join("/");
    let key = key_words(&conflict.key, keys);
    if conflict.loser_is_delete {
        let operation = shell_word(&format!("{field}:delete"));
        return Some(format!("tombolo mutate {key} {operation} -n {namespace}"));
    }
    // The value may contain any bytes, so it goes through a pipe.
    let operation = shell_word(&format!("{field}:assign=-"));
    Some(format!(
        "tombolo ctl conflict show {id} -n {namespace} -o raw | tombolo mutate {key} {operation} -n {namespace}"
    ))
}

/// A key as command line arguments, in hex if it is not plain text.
fn key_words(key: &[u8], keys: KeyEncoding) -> String {
    let is_plain = |text: &&str| !text.starts_with('-') && !text.contains(char::is_control);
    match std::str::from_utf8(key).ok().filter(is_plain) {
        Some(text) if keys == KeyEncoding::Utf8 => shell_word(text),
        Some(_) | None => format!("{} --key-encoding hex", KeyEncoding::Hex.show(key)),
    }
}

/// Quotes a word for a POSIX shell if necessary.
fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', "'\\''")),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OpenJson {
    #[serde(flatten)]
    key: KeyJson,
    versions: Vec<VersionJson>,
    context: String,
    since_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    settle_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    merge_error: Option<MessageJson>,
}

fn print_open(
    conflicts: &[v1::OpenConflict],
    format: Format,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => {
            let row = |it: &v1::OpenConflict| OpenJson {
                key: keys.json(&it.key),
                versions: it.versions.iter().map(version_json).collect(),
                context: base64(&it.context),
                since_time: show_timestamp(it.since_time),
                settle_time: it.settle_time.map(|time| show_timestamp(Some(time))),
                merge_error: it.merge_error.as_ref().map(MessageJson::coarse),
            };
            json_list(out, format, "conflicts", conflicts.iter().map(row))
        }
        Format::Raw => conflicts.iter().try_for_each(|it| writeln!(out, "{}", keys.show(&it.key))),
        Format::Table => {
            let row = |it: &v1::OpenConflict| {
                let mut regions: Vec<&str> =
                    it.versions.iter().map(|version| version.origin_region.as_str()).collect();
                regions.sort_unstable();
                regions.dedup();
                [
                    keys.show(&it.key),
                    it.versions.len().to_string(),
                    regions.join(","),
                    show_timestamp(it.since_time),
                    show_timestamp(it.settle_time),
                    it.merge_error.as_ref().map(|error| error.message.clone()).unwrap_or_default(),
                ]
            };
            let header = ["KEY", "VALUES", "REGIONS", "LATEST", "SETTLES", "MERGE ERROR"];
            table_with_optional(out, header, conflicts.iter().map(row), &["MERGE ERROR"])
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatsJson {
    #[serde(flatten)]
    stats: MessageJson,
    oldest_time: String,
    newest_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reviewed_count: Option<String>,
}

fn print_stats(
    stats: &[v1::ConflictStats],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let reviewed =
        |it: &v1::ConflictStats| (it.reviewed_count > 0).then(|| it.reviewed_count.to_string());
    if format.is_json() {
        let row = |it: &v1::ConflictStats| StatsJson {
            stats: MessageJson::coarse(it)
                .only("namespace winnerRegion loserRegion cause count bytes"),
            oldest_time: show_timestamp(it.oldest_time),
            newest_time: show_timestamp(it.newest_time),
            reviewed_count: reviewed(it),
        };
        return json_list(out, format, "stats", stats.iter().map(row));
    }
    let row = |it: &v1::ConflictStats| {
        [
            it.namespace.clone(),
            it.winner_region.clone(),
            it.loser_region.clone(),
            label(it.cause().as_str_name(), "CONFLICT_CAUSE_"),
            it.count.to_string(),
            it.bytes.to_string(),
            show_timestamp(it.oldest_time),
            show_timestamp(it.newest_time),
            reviewed(it).unwrap_or_default(),
        ]
    };
    let header =
        ["NAMESPACE", "WON", "LOST", "CAUSE", "COUNT", "BYTES", "OLDEST", "NEWEST", "REVIEWED"];
    table_with_optional(out, header, stats.iter().map(row), &["REVIEWED"])
}
