//! `patch`: changes some fields of a JSON document.

use crate::connection::Connection;
use crate::data::{print_write_outcome, read_value};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::write::{Unchanged, WriteOptions, optional_context};
use std::time::Duration;
use tombolo_client::{MutateOutcome, WriteOutcome};

/// Changes fields of a document in a namespace with the rule json
///
/// The patch is a JSON merge patch (RFC 7396): objects are merged, null removes a member, and any
/// other value replaces the field. An absent document is created.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo patch ada '{\"address\": {\"city\": \"Oslo\"}}' -n profiles
  tombolo patch ada '{\"phone\": null}' -n profiles
  tombolo patch ada @changes.json -n profiles")]
pub struct Patch {
    /// The key of the document, written as --key-encoding says
    pub key: String,
    /// The patch; - reads standard input, @FILE a file
    pub patch: String,
    #[command(flatten)]
    pub condition: Unchanged,
    /// Expire the whole document after this time, such as 90s, 30m or 7d; otherwise it keeps its deadline
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
    pub ttl: Option<Duration>,
    /// Fail if it would change a field that was written after the read with this context (base64, from
    /// get -o json)
    #[arg(long, value_name = "CONTEXT")]
    pub context_token: Option<String>,
    #[command(flatten)]
    pub write: WriteOptions,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn patch(args: &Patch, io: &mut Io) -> Result<Exit, Failure> {
    let key = args.connection.key_encoding.parse(&args.key)?;
    let context = optional_context(args.context_token.as_deref())?;
    let text = read_value(&args.patch, io)?;
    let pending = args.write.begin(&args.connection, io).await?;
    let patch = pending.keys.patch(key, text).request_id(pending.id);
    let mut patch = patch.ack_regions(args.write.ack_regions).context(context);
    if let Some(context) = &args.condition.if_unchanged {
        patch = patch.if_unchanged(context);
    }
    if let Some(ttl) = args.ttl {
        patch = patch.ttl(ttl);
    }
    let format = args.connection.format(io);
    let print = |outcome: &MutateOutcome, io: &mut Io| {
        let MutateOutcome { dot, results, context, token, time, revision, .. } = outcome.clone();
        let conflict = results.iter().any(|result| result.conflict);
        let written = WriteOutcome { dot, context, token, conflict, time, revision };
        print_write_outcome(&written, format, io)
    };
    pending.finish(patch, io, print).await
}
