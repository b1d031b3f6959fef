//! `count`.

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json, object};
use crate::read_level::{AtLevel as _, ReadLevel, parse_consistency};
use crate::session_file::SessionOptions;
use std::io::Write;

/// Counts keys
///
/// The count is exact, and takes as long as a scan without values. `ctl namespace list` shows the
/// size of whole namespaces without reading them.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo count cart:
  tombolo count --from 2026-01 --to 2026-02 -n orders")]
pub struct Count {
    /// Only keys with this prefix
    pub prefix: Option<String>,
    /// First key, inclusive
    #[arg(long, value_name = "KEY")]
    pub from: Option<String>,
    /// Last key, exclusive
    #[arg(long, value_name = "KEY")]
    pub to: Option<String>,
    /// linearizable, causal, local, global, or stale:DURATION [default: linearizable]
    #[arg(long, value_name = "LEVEL", value_parser = parse_consistency)]
    pub consistency: Option<ReadLevel>,
    #[command(flatten)]
    pub session: SessionOptions,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn count(args: &Count, io: &mut Io) -> Result<Exit, Failure> {
    let encoding = args.connection.key_encoding;
    let prefix = encoding.parse_optional(args.prefix.as_deref())?.unwrap_or_default();
    let range = encoding.range(args.from.as_deref(), args.to.as_deref())?;
    let session = args.session.open()?;
    let (_client, keys) = args.connection.connect(io, None).await?;
    let scan = session.apply_to(keys).scan().prefix(prefix).range(range).at_level(args.consistency);
    let count = scan.count().await?.to_string();
    session.save()?;
    match args.connection.output {
        Some(format @ (Format::Json | Format::Jsonl)) => {
            json(&mut io.out, format, &object("count", count))?;
        }
        // Also in a pipe, so that `n=$(tombolo count)` works.
        Some(Format::Table | Format::Raw) | None => writeln!(io.out, "{count}")?,
    }
    Ok(Exit::Ok)
}
