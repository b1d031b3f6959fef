//! `mutate`: applies typed operations to a key.

use crate::connection::Connection;
use crate::data::{parse_path, read_value};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{DotJson, Format, RevisionJson, base64, json, show_time, table};
use crate::write::{WriteOptions, optional_context};
use bytes::Bytes;
use serde::Serialize;
use std::io::Write;
use std::time::Duration;
use tombolo_client::{MutateOutcome, Operations};
use tombolo_core::limits::MESSAGE_BYTES_MAX;

/// Applies typed operations to a key atomically
///
/// An operation is `[PATH:]NAME[=VALUE]`, where PATH selects a field of a map, its names separated
/// by /: add=5, insert=apple, remove=pear, assign=Ada, enable, disable, max=9, min=1, delete, as in
/// `mutate profile address/city:assign=Oslo visits:add=1`. - as VALUE reads standard input, @FILE a
/// file. max and min compare whole numbers by their value, and all else byte by byte. With the rule
/// json, patch=JSON applies a merge patch.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo mutate post-7 add=1 -n likes
  tombolo mutate cart insert=lemons remove=limes -n carts
  tombolo mutate ada address/city:assign=Oslo visits:add=1 -n profiles
  tombolo mutate online insert=ada --ttl 5m -n presence")]
pub struct Mutate {
    /// The key, written as --key-encoding says
    pub key: String,
    /// `[PATH:]NAME[=VALUE]`
    #[arg(required = true, value_name = "OPERATION", allow_negative_numbers = true)]
    pub operations: Vec<String>,
    /// Remove and replace only what the read with this context returned (base64, from get -o json)
    #[arg(long, value_name = "CONTEXT")]
    pub context_token: Option<String>,
    /// Expire the written elements after this time; a counter keeps the first deadline that it gets
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub write: WriteOptions,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn mutate(args: &Mutate, io: &mut Io) -> Result<Exit, Failure> {
    let key = args.connection.key_encoding.parse(&args.key)?;
    let context = optional_context(args.context_token.as_deref())?;
    let mut operations = read_operations(&args.operations, io)?;
    if let Some(ttl) = args.ttl {
        operations = operations.ttl(ttl);
    }
    let pending = args.write.begin(&args.connection, io).await?;
    let mutate = pending.keys.mutate(key, operations).request_id(pending.id);
    let mutate = mutate.ack_regions(args.write.ack_regions).context(context);
    let format = args.connection.format(io);
    pending.finish(mutate, io, |outcome, io| print(outcome, format, io)).await
}

/// Parses the operations of the command line, and reads their values.
fn read_operations(texts: &[String], io: &mut Io) -> Result<Operations, Failure> {
    let (mut bytes, mut has_read_input) = (0, false);
    let mut read = |text: &str| {
        if text == "-" && std::mem::replace(&mut has_read_input, true) {
            return Err(Failure::Usage("only one value can come from standard input".into()));
        }
        let value = read_value(text, io)?;
        bytes += value.len();
        if MESSAGE_BYTES_MAX < bytes {
            return Err(Failure::Usage(format!(
                "together, the values are larger than {MESSAGE_BYTES_MAX} bytes, the highest \
                 `limits.max_message_bytes` that a server can have"
            )));
        }
        Ok(value)
    };
    texts.iter().try_fold(Operations::new(), |all, text| push_operation(all, text, &mut read))
}

/// Parses one operation of the command line and appends it. `read` reads its value.
pub(crate) fn push_operation(
    operations: Operations,
    text: &str,
    mut read: impl FnMut(&str) -> Result<Bytes, Failure>,
) -> Result<Operations, Failure> {
    let (target, value) = match text.split_once('=') {
        Some((target, value)) => (target, Some(value)),
        None => (text, None),
    };
    let (path, name) = match target.rsplit_once(':') {
        Some((path, name)) => {
            let path = parse_path(path)
                .map_err(|error| Failure::Usage(format!("operation `{text}`: {error}")))?;
            (path.0, name)
        }
        None => (Vec::new(), target),
    };
    let operations = operations.field(path);
    Ok(match (name, value) {
        ("add", Some(amount)) => {
            let amount = amount.parse().map_err(|_| {
                Failure::Usage(format!("operation `{text}`: `{amount}` is not a 64-bit integer"))
            })?;
            operations.add(amount)
        }
        ("insert", Some(element)) => operations.insert(read(element)?),
        ("remove", Some(element)) => operations.remove(read(element)?),
        ("assign", Some(value)) => operations.assign(read(value)?),
        ("max", Some(value)) => operations.maximum(read(value)?),
        ("min", Some(value)) => operations.minimum(read(value)?),
        ("patch", Some(patch)) => operations.patch(read(patch)?),
        ("enable", None) => operations.enable(),
        ("disable", None) => operations.disable(),
        ("delete", None) => operations.delete(),
        ("add" | "insert" | "remove" | "assign" | "max" | "min" | "patch", None) => {
            return Err(Failure::Usage(format!(
                "operation `{text}` requires a value: `{text}=...`"
            )));
        }
        ("enable" | "disable" | "delete", Some(_)) => {
            return Err(Failure::Usage(format!("operation `{text}` takes no value")));
        }
        _ => {
            return Err(Failure::Usage(format!(
                "unknown operation `{name}`: expected add, insert, remove, assign, enable, disable, max, min, \
                 patch, delete"
            )));
        }
    })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MutateJson {
    context: String,
    session_token: String,
    dot: DotJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<RevisionJson>,
    results: Vec<ResultJson>,
    write_time: String,
    hybrid_time: String,
}

#[derive(Serialize)]
struct ResultJson {
    dot: DotJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    sum: Option<String>,
    conflict: bool,
}

fn print(outcome: &MutateOutcome, format: Format, io: &mut Io) -> Result<Exit, Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            let results = outcome.results.iter().map(|it| ResultJson {
                dot: it.dot.into(),
                sum: it.sum.map(|sum| sum.to_string()),
                conflict: it.conflict,
            });
            let reply = MutateJson {
                context: base64(&outcome.context),
                session_token: base64(&outcome.token),
                dot: outcome.dot.into(),
                revision: outcome.revision.map(RevisionJson::from),
                results: results.collect(),
                write_time: show_time(outcome.time),
                hybrid_time: outcome.time.0.to_string(),
            };
            json(&mut io.out, format, &reply)?;
        }
        Format::Table => {
            let row = |it: &tombolo_client::OperationResult| {
                let sum = it.sum.map_or_else(String::new, |sum| sum.to_string());
                let conflict = if it.conflict { "yes" } else { "no" };
                [it.dot.to_string(), sum, conflict.to_owned()]
            };
            table(&mut io.out, ["DOT", "SUM", "CONFLICT"], outcome.results.iter().map(row))?;
        }
        Format::Raw => match outcome.sum {
            Some(sum) => writeln!(io.out, "{sum}")?,
            None => writeln!(io.out, "{}", outcome.dot)?,
        },
    }
    Ok(Exit::Ok)
}
