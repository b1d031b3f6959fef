//! `history`.

use std::io::Write;

use serde::Serialize;
use tombolo_client::{Dot, HybridTime, proto as v1};

use crate::connection::Connection;
use crate::ctl::conflict::review::ReviewJson;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    DotJson, Format, VersionJson, fail_if_unreachable, json, json_list, label, show_instant,
    show_time, show_timestamp, show_value_of, table_with_optional, version_json,
};
use crate::watch::{ElementJson, element_json, part};

/// Shows who wrote a key, when, and why a write won
///
/// It lists the writes that the region's change log and conflict ledger still have, newest first. If
/// older ones may be missing, standard error says since when the list is complete.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo history basket -n carts
  tombolo history basket -n carts --limit 0 -o json")]
pub struct History {
    /// The key, written as --key-encoding says
    pub key: String,
    /// Maximum number of writes; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: usize,
    /// Cut longer values to this size, at most 1MiB
    #[arg(long, value_name = "SIZE", default_value = "4KiB", value_parser = parse_value_size)]
    pub max_value_size: u32,
    #[command(flatten)]
    pub connection: Connection,
}

fn parse_value_size(text: &str) -> Result<u32, String> {
    let bytes = tombolo_text::parse_size(text).map_err(|error| error.to_string())?;
    let bytes = u32::try_from(bytes).ok().filter(|bytes| (1..=1 << 20).contains(bytes));
    bytes.ok_or_else(|| "expected 1 byte to 1MiB".to_owned())
}

pub(crate) async fn history(args: &History, io: &mut Io) -> Result<Exit, Failure> {
    let format = args.connection.format(io);
    if format == Format::Raw {
        return Err(Failure::Usage("a history has no raw format; use -o json".to_owned()));
    }
    let key = args.connection.key_encoding.parse(&args.key)?;
    let (_client, keys) = args.connection.connect(io, None).await?;
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    let history = keys.history(key).limit(limit).value_bytes_max(args.max_value_size).await?;
    let since = history.complete_since.and_then(|time| time.try_into().ok()).map(show_instant);
    let writes = history.writes.iter().map(WriteJson::new);
    match format {
        Format::Json => {
            let whole = HistoryJson {
                writes: writes.collect(),
                complete: history.complete,
                complete_since: since.clone(),
                rule: history.rule().as_str_name(),
                region: history.region.clone(),
            };
            json(&mut io.out, format, &whole)?;
        }
        Format::Jsonl => json_list(&mut io.out, format, "writes", writes)?,
        Format::Table | Format::Raw => {
            let header = ["TIME", "REGION", "DOT", "WRITE", "ELEMENT", "VALUE", "STATE", "BY"];
            table_with_optional(
                &mut io.out,
                header,
                history.writes.iter().map(row),
                &["ELEMENT", "BY"],
            )?;
        }
    }
    if let Some(since) = since {
        let reason = match history.next_page_token.is_empty() {
            true => "the change log has no older writes",
            false => "see --limit",
        };
        writeln!(io.err, "complete only after {since}; {reason}")?;
    }
    fail_if_unreachable(&history.unreachable, io)
}

fn row(write: &v1::HistoryWrite) -> [String; 8] {
    let value = match write.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => show_value_of(data, write.value_bytes),
        Some(v1::value::Kind::Counter(total)) => total.to_string(),
        None if write.value_withheld => "(withheld)".to_owned(),
        Some(_) | None => String::new(),
    };
    [
        time_of(write),
        write.origin_region.clone(),
        Dot::from(write.dot.unwrap_or_default()).to_string(),
        label(write.kind().as_str_name(), "HISTORY_KIND_"),
        part(write.element.as_ref()).trim().to_owned(),
        value,
        explain(write),
        write.stamp.as_ref().map(author).unwrap_or_default(),
    ]
}

/// Without a stamp, a deletion or an expiry may only have the time of the value that it has removed.
fn time_of(write: &v1::HistoryWrite) -> String {
    let time = HybridTime(write.hybrid_time);
    match write.stamp.as_ref().and_then(|stamp| stamp.time?.try_into().ok()) {
        Some(made) => show_instant(made),
        None if write.kind() == v1::HistoryKind::Put => show_time(time),
        None => format!("{} or later", show_time(time)),
    }
}

fn author(stamp: &v1::Stamp) -> String {
    match stamp.plan {
        0 if stamp.by_region => "(the region)".to_owned(),
        0 => stamp.user.clone(),
        plan => format!("{} (undo {plan:016x})", stamp.user).trim_start().to_owned(),
    }
}

/// What has become of a write, and why.
fn explain(write: &v1::HistoryWrite) -> String {
    let name = |other: &v1::HistoryReference| {
        format!("{} of {}", Dot::from(other.dot.unwrap_or_default()), other.origin_region)
    };
    match (write.state(), &write.lost_to, &write.overwritten_by) {
        (v1::HistoryState::Lost, Some(winner), _) => {
            let why = match write.cause() {
                v1::ConflictCause::Rule => "the latest concurrent write wins",
                v1::ConflictCause::Bound => "too many concurrent values",
                v1::ConflictCause::Deadline => "not settled in time",
                v1::ConflictCause::Epoch => "written by a former home",
                v1::ConflictCause::Merged => "an input of the merge function",
                v1::ConflictCause::Blind => "replaced by a put without a context",
                v1::ConflictCause::Unspecified => "unknown cause",
            };
            format!("lost to {} ({why}), conflict {}", name(winner), write.conflict_id)
        }
        (v1::HistoryState::Overwritten, _, Some(later)) => {
            format!("overwritten by {}", name(later))
        }
        (state, ..) => label(state.as_str_name(), "HISTORY_STATE_"),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HistoryJson {
    writes: Vec<WriteJson>,
    complete: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    complete_since: Option<String>,
    rule: &'static str,
    region: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WriteJson {
    #[serde(flatten)]
    version: VersionJson,
    kind: &'static str,
    value_bytes: String,
    value_truncated: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    value_withheld: bool,
    state: &'static str,
    supersedes: Vec<DotJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    overwritten_by: Option<VersionJson>,
    #[serde(flatten)]
    loss: Option<LossJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    element: Option<ElementJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stamp: Option<StampJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StampJson {
    time: String,
    user: String,
    client: String,
    by_region: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LossJson {
    lost_to: VersionJson,
    cause: &'static str,
    conflict_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    review: Option<ReviewJson>,
}

impl WriteJson {
    fn new(write: &v1::HistoryWrite) -> Self {
        let version = v1::Version {
            dot: write.dot,
            value: write.value.clone(),
            origin_region: write.origin_region.clone(),
            hybrid_time: write.hybrid_time,
            expire_time: write.expire_time,
            ..Default::default()
        };
        let loss = write.lost_to.as_ref().map(|winner| LossJson {
            lost_to: reference_json(winner),
            cause: write.cause().as_str_name(),
            conflict_id: write.conflict_id.clone(),
            review: write.review.as_ref().map(ReviewJson::new),
        });
        Self {
            version: version_json(&version),
            kind: write.kind().as_str_name(),
            value_bytes: write.value_bytes.to_string(),
            value_truncated: write.value_truncated,
            value_withheld: write.value_withheld,
            state: write.state().as_str_name(),
            supersedes: write.supersedes.iter().map(|&dot| Dot::from(dot).into()).collect(),
            overwritten_by: write.overwritten_by.as_ref().map(reference_json),
            loss,
            element: write.element.as_ref().map(element_json),
            stamp: write.stamp.as_ref().map(|stamp| StampJson {
                time: show_timestamp(stamp.time),
                user: stamp.user.clone(),
                client: stamp.client.to_string(),
                by_region: stamp.by_region,
                plan: (stamp.plan != 0).then(|| format!("{:016x}", stamp.plan)),
            }),
        }
    }
}

fn reference_json(other: &v1::HistoryReference) -> VersionJson {
    let v1::HistoryReference { dot, origin_region, hybrid_time, .. } = other.clone();
    version_json(&v1::Version { dot, origin_region, hybrid_time, ..Default::default() })
}
