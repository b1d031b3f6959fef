//! `ctl merge`: tries a merge function in this process, in the sandbox that servers use.

mod cases;
pub(crate) mod show;

use self::cases::Case;
use self::show::MergedJson;
use crate::connection::Connection;
use crate::data::read_value;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, KeyEncoding, KeyJson, ValueJson, fail_if_unreachable, json_list, show_value, table,
};
use bytes::Bytes;
use clap::Subcommand;
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::time::SystemTime;
use tombolo_merge::{Call, FUEL_MAX, Function, Input, MODULE_BYTES_MAX, Output};
use tombolo_text::Warning;

#[derive(Clone, Debug, Subcommand)]
pub enum MergeCommand {
    Try(Try),
}

/// Runs a merge function on the conflicts of a namespace, or on given values, and changes nothing
///
/// The function runs on this machine, with the limits of a server; its results are not checked
/// against a schema. Exits with code 4 if it fails on a conflict. Warns if its result depends on the
/// order of the values, or changes when it is merged again.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl merge try cart.wasm -n carts
  tombolo ctl merge try cart.wasm '{\"apple\":1}' '{\"apple\":2,\"pear\":1}'")]
pub struct Try {
    /// A WebAssembly module, as binary or text
    pub file: PathBuf,
    /// Two or more values, oldest first, instead of stored conflicts; - reads standard input, @FILE a file
    #[arg(value_name = "VALUE")]
    pub values: Vec<String>,
    /// The key of the given values
    #[arg(long, value_name = "KEY", requires = "values")]
    pub for_key: Option<String>,
    /// The region that wrote each of the given values, as in us,eu
    #[arg(long, value_name = "REGIONS", value_delimiter = ',', requires = "values")]
    pub origins: Vec<String>,
    /// Only conflicts of keys with this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with = "values")]
    pub key_prefix: Option<String>,
    /// Maximum number of open conflicts, and of recorded ones; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: usize,
    #[command(flatten)]
    pub connection: Connection,
}

impl MergeCommand {
    pub(crate) fn connection(&self) -> &Connection {
        let Self::Try(args) = self;
        &args.connection
    }
}

/// What a function does with one conflict.
struct Tried {
    case: Case,
    call: Call,
    depends_on_order: bool,
    is_idempotent: bool,
}

pub(crate) async fn merge(command: &MergeCommand, io: &mut Io) -> Result<Exit, Failure> {
    let MergeCommand::Try(args) = command;
    let name = args.file.display().to_string();
    let source = tombolo_text::read(&args.file, MODULE_BYTES_MAX as u64);
    let source = source.map_err(|error| Failure::of_reading(&name, error))?;
    let function = Function::compile(&source);
    let function = function.map_err(|error| Failure::Usage(format!("{name}: {error}")))?;
    let mut unreachable = BTreeSet::new();
    let cases = if args.values.is_empty() {
        stored(args, &mut unreachable, io).await?
    } else {
        vec![given(args, io)?]
    };
    let mut tried = Vec::with_capacity(cases.len());
    for case in cases {
        tried.push(try_on(&function, case));
        // Lets Ctrl-C take effect.
        tokio::task::yield_now().await;
    }
    print(&tried, args.connection.format(io), args.connection.key_encoding, &mut io.out)?;
    summarize(&tried, &mut io.err)?;
    let exit = fail_if_unreachable(&Vec::from_iter(unreachable), io)?;
    Ok(if tried.iter().all(|it| it.call.result.is_ok()) { exit } else { Exit::CheckFailed })
}

async fn stored(
    args: &Try,
    unreachable: &mut BTreeSet<String>,
    io: &mut Io,
) -> Result<Vec<Case>, Failure> {
    let prefix = args.connection.key_encoding.parse_optional(args.key_prefix.as_deref())?;
    let prefix = prefix.unwrap_or_default();
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    let (client, keys) = args.connection.connect(io, None).await?;
    let conflicts = client.conflicts(keys.name());
    let mut cases = cases::open((&conflicts, &keys), &prefix, limit, unreachable, io).await?;
    cases.extend(cases::recorded(&conflicts, &prefix, limit, unreachable, io).await?);
    Ok(cases)
}

fn given(args: &Try, io: &mut Io) -> Result<Case, Failure> {
    let count = args.values.len();
    if count < 2 {
        return Err(Failure::Usage("a conflict has at least two values".to_owned()));
    }
    if ![0, count].contains(&args.origins.len()) {
        return Err(Failure::Usage(format!(
            "--origins must name {count} regions, one for each value"
        )));
    }
    let key = args.connection.key_encoding.parse_optional(args.for_key.as_deref())?;
    let key = key.unwrap_or(Bytes::from_static(b"key"));
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut inputs = Vec::with_capacity(count);
    for (index, value) in args.values.iter().enumerate() {
        let region = args.origins.get(index).cloned();
        inputs.push(Input {
            value: read_value(value, io)?,
            region: region.unwrap_or_else(|| format!("region{}", index + 1)),
            time_ms: now.as_secs() * 1000 + index as u64,
        });
    }
    Ok(Case { source: "arguments", key, inputs })
}

fn try_on(function: &Function, case: Case) -> Tried {
    let call = function.call(&case.key, &case.inputs);
    let differs = |inputs: &[Input]| function.call(&case.key, inputs).result != call.result;
    let (mut reversed, mut rotated) = (case.inputs.clone(), case.inputs.clone());
    reversed.reverse();
    rotated.rotate_left(1);
    let depends_on_order = call.result.is_ok() && (differs(&reversed) || differs(&rotated));
    let is_idempotent = match (&call.result, case.inputs.last()) {
        (Ok(Output::Value(value)), Some(last)) => {
            // A result can meet that of another region, or one of its inputs that was restored.
            let result = Input { value: value.clone(), time_ms: last.time_ms + 1, ..last.clone() };
            !differs(&[result.clone(), result.clone()])
                && !differs(&[&case.inputs[..], &[result]].concat())
        }
        _ => true,
    };
    Tried { case, call, depends_on_order, is_idempotent }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TriedJson {
    source: &'static str,
    #[serde(flatten)]
    key: KeyJson,
    inputs: Vec<InputJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    merged: Option<MergedJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    fuel: String,
    depends_on_order: bool,
    idempotent: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct InputJson {
    value: ValueJson,
    origin_region: String,
}

/// `None` for a deletion.
fn value_of(output: &Output) -> Option<&[u8]> {
    match output {
        Output::Value(value) => Some(value),
        Output::Delete => None,
    }
}

impl Tried {
    fn json(&self, keys: KeyEncoding) -> TriedJson {
        let input = |it: &Input| InputJson {
            value: ValueJson::of_bytes(&it.value),
            origin_region: it.region.clone(),
        };
        TriedJson {
            source: self.case.source,
            key: keys.json(&self.case.key),
            inputs: self.case.inputs.iter().map(input).collect(),
            merged: self.call.result.as_ref().ok().map(|it| MergedJson::new(value_of(it))),
            error: self.call.result.as_ref().err().map(ToString::to_string),
            fuel: self.call.fuel.to_string(),
            depends_on_order: self.depends_on_order,
            idempotent: self.is_idempotent,
        }
    }

    /// One row for each input, and one for the result.
    fn rows(&self, keys: KeyEncoding) -> Vec<[String; 5]> {
        let row = |from: &str, value: String, fuel: String| {
            [keys.show(&self.case.key), self.case.source.to_owned(), from.to_owned(), value, fuel]
        };
        let fuel = self.call.fuel.to_string();
        let result = match self.call.result.as_ref().map(value_of) {
            Ok(value) => row("(merged)", value.map_or("(deleted)".to_owned(), show_value), fuel),
            Err(error) => row("(failed)", error.to_string(), fuel),
        };
        let inputs = self.case.inputs.iter();
        let inputs = inputs.map(|it| row(&it.region, show_value(&it.value), String::new()));
        inputs.chain([result]).collect()
    }
}

fn print(
    tried: &[Tried],
    format: Format,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => {
            json_list(out, format, "conflicts", tried.iter().map(|it| it.json(keys)))
        }
        Format::Table => {
            let rows = tried.iter().flat_map(|it| it.rows(keys));
            table(out, ["KEY", "CONFLICT", "REGION", "VALUE", "FUEL"], rows)
        }
        Format::Raw => tried.iter().try_for_each(|it| {
            out.write_all(it.call.result.as_ref().ok().and_then(value_of).unwrap_or_default())?;
            writeln!(out)
        }),
    }
}

fn summarize(tried: &[Tried], err: &mut dyn Write) -> std::io::Result<()> {
    let Some(fuel) = tried.iter().map(|it| it.call.fuel).max() else {
        return writeln!(
            err,
            "the module is valid, but there is no conflict to try; give two values"
        );
    };
    let count = |condition: fn(&Tried) -> bool| tried.iter().filter(|it| condition(it)).count();
    let (all, failed) = (tried.len(), count(|it| it.call.result.is_err()));
    writeln!(err, "{all} tried, {failed} failed; at most {fuel} of {FUEL_MAX} units of fuel")?;
    if let ordered @ 1.. = count(|it| it.depends_on_order) {
        let text = format!(
            "in {ordered} of {all}, the result depends on the order of the values, and so on \
             the regions' clocks"
        );
        writeln!(err, "{}", Warning::Finding.of(text))?;
    }
    if let changed @ 1.. = count(|it| !it.is_idempotent) {
        let text = format!(
            "in {changed} of {all}, the function is not idempotent: its result changes when it \
             is merged again, as after two regions have settled one conflict"
        );
        writeln!(err, "{}", Warning::Finding.of(text))?;
    }
    Ok(())
}
