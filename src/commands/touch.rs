//! `touch`.

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{DotJson, Format, json, object, table};
use crate::session_file::SessionOptions;
use std::io::Write;
use std::time::Duration;
use tombolo_client::{Dot, Error, TouchOutcome};

/// Gives a value a new time to live
///
/// The value stays the same, and a concurrent write is not overwritten. The exit code is 3 if the key
/// is absent, and 5 if it has several concurrent values. Typed values other than counters get
/// their time to live from `mutate --ttl`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Example:
  tombolo touch session:ada --ttl 30m")]
pub struct Touch {
    /// The key, written as --key-encoding says
    pub key: String,
    /// Expire the value after this time, from now
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
    pub ttl: Duration,
    /// Under the rules siblings and json, accept that a value which another region replaces or deletes
    /// concurrently is revived
    #[arg(long)]
    pub force: bool,
    /// Wait until this many other regions have applied the write
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub ack_regions: u32,
    #[command(flatten)]
    pub session: SessionOptions,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn touch(args: &Touch, io: &mut Io) -> Result<Exit, Failure> {
    let encoding = args.connection.key_encoding;
    let key = encoding.parse(&args.key)?;
    let session = args.session.open()?;
    let (_client, keys) = args.connection.connect(io, None).await?;
    let touch = session.apply_to(keys).touch(&key, args.ttl).ack_regions(args.ack_regions);
    let outcome = if args.force { touch.force() } else { touch }.await;
    let key = encoding.show(&key);
    let printed = match outcome {
        Ok(TouchOutcome::Touched(dot)) => print(dot, args.connection.format(io), io),
        Ok(TouchOutcome::InConflict(versions)) => Err(Failure::Conflict { key, versions }),
        Ok(_) => Err(Failure::Absent(format!("key {key} is absent"))),
        // The write was applied, and only acknowledgements are missing.
        Err(error @ Error::Deadline { dot: Some(_), .. }) => Err(error.into()),
        Err(error) => return Err(error.into()),
    };
    session.finish(printed, io)
}

fn print(dot: Dot, format: Format, io: &mut Io) -> Result<Exit, Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            json(&mut io.out, format, &object("dot", DotJson::from(dot)))?
        }
        Format::Table => table(&mut io.out, ["DOT"], [[dot.to_string()]])?,
        Format::Raw => writeln!(io.out, "{dot}")?,
    }
    Ok(Exit::Ok)
}
