//! `query`: lists keys in the order of a secondary index.

use std::io::Write as _;

use futures::TryStreamExt as _;
use serde_json::value::RawValue;
use tombolo_client::IndexValue;
use tombolo_text::Warning;

use crate::connection::Connection;
use crate::data::EntryPrinter;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::Format;
use crate::read_level::{AtLevel as _, ReadLevel, parse_consistency};
use crate::session_file::SessionOptions;

/// Lists the keys whose JSON values match, in the order of an index
///
/// A VALUE is a number, true, false, null or a string, as in JSON. A word that is none of these is a string, too. So the string
/// 100 needs quotes that reach the program: '"100"'.
#[derive(Clone, Debug, clap::Args)]
#[command(
    allow_negative_numbers = true,
    after_long_help = "\
Examples:
  tombolo query by-status --eq open --ge 100 --limit 20 -n shop
  tombolo query by-city --prefix Ber --reverse
  tombolo query newest --tag 'order/{ada}'"
)]
pub struct Query {
    /// The index, by its name in `ctl index list`
    pub index: String,
    /// The value of the index's first field; repeat for the next fields
    #[arg(long, value_name = "VALUE", value_parser = parse_value)]
    pub eq: Vec<IndexValue>,
    /// The next field is at least this
    #[arg(long, value_name = "VALUE", value_parser = parse_value, conflicts_with = "gt")]
    pub ge: Option<IndexValue>,
    /// The next field is greater than this
    #[arg(long, value_name = "VALUE", value_parser = parse_value)]
    pub gt: Option<IndexValue>,
    /// The next field is at most this
    #[arg(long, value_name = "VALUE", value_parser = parse_value, conflicts_with = "lt")]
    pub le: Option<IndexValue>,
    /// The next field is less than this
    #[arg(long, value_name = "VALUE", value_parser = parse_value)]
    pub lt: Option<IndexValue>,
    /// The next field is a string that begins with this text
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["ge", "gt", "le", "lt"])]
    pub prefix: Option<String>,
    /// For an index within hash tags: the keys up to the end of their tag
    #[arg(long, value_name = "KEY")]
    pub tag: Option<String>,
    /// Start behind the key of --after-key with this value; repeat for each field of the index
    #[arg(long, value_name = "VALUE", value_parser = parse_value, requires = "after_key")]
    pub after: Vec<IndexValue>,
    /// The last key of the previous page
    #[arg(long, value_name = "KEY", requires = "after")]
    pub after_key: Option<String>,
    /// Maximum number of keys; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub limit: u64,
    /// Against the order of the index
    #[arg(long)]
    pub reverse: bool,
    /// Omit the values
    #[arg(long)]
    pub keys_only: bool,
    /// Print the keys that the index has, and only warn if it lacks some
    #[arg(long)]
    pub allow_incomplete: bool,
    /// linearizable, causal, local, global, or stale:DURATION [default: linearizable]
    #[arg(long, value_name = "LEVEL", value_parser = parse_consistency)]
    pub consistency: Option<ReadLevel>,
    #[command(flatten)]
    pub session: SessionOptions,
    #[command(flatten)]
    pub connection: Connection,
}

fn parse_value(text: &str) -> Result<IndexValue, String> {
    // A raw value keeps every digit of a number.
    let json = serde_json::from_str::<&RawValue>(text).map(RawValue::get);
    match (text.trim_start().bytes().next(), json) {
        (Some(b'"'), _) => serde_json::from_str::<String>(text)
            .map(Into::into)
            .map_err(|error| format!("not a string of JSON: {error}")),
        (Some(b'{' | b'['), Ok(_)) => Err(
            "an index has no objects and arrays; expected a string, a number, true, false or null"
                .to_owned(),
        ),
        (_, Ok("null")) => Ok(IndexValue::NULL),
        (_, Ok(word @ ("true" | "false"))) => Ok((word == "true").into()),
        (_, Ok(number)) => Ok(IndexValue::number(number)),
        (_, Err(_)) => Ok(text.into()),
    }
}

pub(crate) async fn query(args: &Query, io: &mut Io) -> Result<Exit, Failure> {
    use tombolo_client::Query as Builder;
    let (encoding, format, session) =
        (args.connection.key_encoding, args.connection.format(io), args.session.open()?);
    let tag = encoding.parse_optional(args.tag.as_deref())?.unwrap_or_default();
    let after_key = encoding.parse_optional(args.after_key.as_deref())?;
    let (_client, keys) = args.connection.connect(io, None).await?;
    let mut query = session.apply_to(keys).query(&args.index).tag(tag).limit(args.limit);
    query = args.eq.iter().cloned().fold(query, Builder::equal);
    query = args.ge.iter().cloned().fold(query, Builder::at_least);
    query = args.gt.iter().cloned().fold(query, Builder::greater_than);
    query = args.le.iter().cloned().fold(query, Builder::at_most);
    query = args.lt.iter().cloned().fold(query, Builder::less_than);
    query = args.prefix.iter().fold(query, Builder::text_prefix);
    if let Some(key) = after_key {
        query = query.start_after(args.after.clone(), key);
    }
    if args.reverse {
        query = query.reverse();
    }
    // Raw output lists only keys.
    if args.keys_only || format == Format::Raw {
        query = query.keys_only();
    }
    if args.allow_incomplete {
        query = query.allow_incomplete();
    }
    let (mut hits, mut printer) = (
        query.at_level(args.consistency).stream(),
        EntryPrinter::new(format, encoding, args.keys_only),
    );
    while let Some(entry) = hits.try_next().await? {
        printer.print(&entry, None, io)?;
    }
    printer.finish(io)?;
    if hits.is_incomplete() {
        writeln!(
            io.err,
            "{}",
            Warning::Accepted.of("the index is incomplete, so keys may be missing")
        )?;
    }
    session.save()?;
    Ok(Exit::Ok)
}
