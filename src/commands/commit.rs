//! `commit`: writes several keys atomically.

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::mutate;
use crate::output::{
    DotJson, Format, KeyEncoding, KeyJson, VersionJson, base64, json, show_expiry, show_version,
    table, table_with_optional, versions_json,
};
use crate::write::{WriteOptions, require_context};
use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::io::Write;
use std::marker::PhantomData;
use std::time::Duration;
use tombolo_client::{CommitOutcome, Dot, Operations, WriteResult};
use tombolo_core::limits::ENTRY_BYTES_MAX;
use tombolo_core::typed::ELEMENTS_MAX;

/// Maximum size of the JSON form: room for the largest commit in base64, saved as UTF-16.
const DOCUMENT_BYTES_MAX: u64 = 3 * ENTRY_BYTES_MAX as u64;

/// Writes several keys atomically, if all checks hold
///
/// Keys with one hash tag, as in {cart-7}:items and {cart-7}:total, are cheaper, and also reach other
/// regions together. Pairs are split at the first =. Values are taken literally.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("expiring").args(["put", "mutate"]).multiple(true))]
#[command(after_long_help = "\
Examples:
  tombolo commit --check-absent '{cart-7}:lock' --put '{cart-7}:lock=me' --ttl 30s
  tombolo commit --put '{cart-7}:items=3 lemons' --context-token \"{cart-7}:items=$context\"
  tombolo commit --mutate 'ada=add=-5' --mutate 'bob=add=5' -n accounts
  tombolo commit - < commit.json")]
pub struct Commit {
    /// Read checks and writes as JSON from standard input
    #[arg(value_name = "-", value_parser = ["-"])]
    pub input: Option<String>,
    /// Require that the key has no value
    #[arg(long, value_name = "KEY")]
    pub check_absent: Vec<String>,
    /// Require that the key has a value
    #[arg(long, value_name = "KEY")]
    pub check_present: Vec<String>,
    /// Require that the key has exactly this value
    #[arg(long, value_name = "KEY=VALUE")]
    pub check_value: Vec<String>,
    /// Require that the key has exactly the value that this write created
    #[arg(long, value_name = "KEY=DOT")]
    pub check_dot: Vec<String>,
    /// Require that the key has not changed since the read that returned this context (base64, from
    /// get -o json)
    #[arg(long, value_name = "KEY=CONTEXT")]
    pub check_context: Vec<String>,
    /// Store a value
    #[arg(long, value_name = "KEY=VALUE")]
    pub put: Vec<String>,
    /// Expire what --put and --mutate write after this time, such as 90s, 30m or 7d
    #[arg(long, value_name = "DURATION", requires = "expiring", value_parser = tombolo_text::parse_duration)]
    pub ttl: Option<Duration>,
    /// Delete a key
    #[arg(long, value_name = "KEY")]
    pub delete: Vec<String>,
    /// Apply a typed operation, in the syntax of `mutate`; repeat for several, applied in order
    #[arg(long, value_name = "KEY=OPERATION")]
    pub mutate: Vec<String>,
    /// Make the write of KEY replace only what the read with this context returned (base64, from
    /// get -o json)
    #[arg(long, value_name = "KEY=CONTEXT")]
    pub context_token: Vec<String>,
    #[command(flatten)]
    pub write: WriteOptions,
    #[command(flatten)]
    pub connection: Connection,
}

/// The JSON form of a commit. Keys follow `--key-encoding`; values are text, or base64 as
/// `valueBase64`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    #[serde(deserialize_with = "bounded_list")]
    checks: Vec<CheckJson>,
    #[serde(deserialize_with = "bounded_list")]
    writes: Vec<WriteJson>,
}

/// Refuses a list that no server accepts, before it takes many times the memory of its text.
fn bounded_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct List<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(item) = items.next_element()? {
                if list.len() == ELEMENTS_MAX {
                    let text = format!("a list has more than {ELEMENTS_MAX} entries");
                    return Err(A::Error::custom(text));
                }
                list.push(item);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(List(PhantomData))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct CheckJson {
    key: String,
    #[serde(default)]
    absent: bool,
    #[serde(default)]
    present: bool,
    value: Option<String>,
    value_base64: Option<String>,
    dot: Option<String>,
    context: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct WriteJson {
    key: String,
    #[serde(default)]
    delete: bool,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    #[serde(default, deserialize_with = "bounded_list")]
    mutate: Vec<String>,
    context: Option<String>,
}

enum Check {
    Absent,
    Present,
    Value(Bytes),
    Dot(Dot),
    Context(Bytes),
}

enum Action {
    Put(Bytes, Option<Duration>),
    Delete,
    Mutate(Operations, Option<Duration>),
}

struct PlannedWrite {
    key: Bytes,
    action: Action,
    context: Option<Bytes>,
}

/// Checks and writes, from the command line or from JSON.
#[derive(Default)]
struct Plan {
    checks: Vec<(Bytes, Check)>,
    writes: Vec<PlannedWrite>,
}

impl Commit {
    fn plan(&self, io: &mut Io) -> Result<Plan, Failure> {
        let encoding = self.connection.key_encoding;
        let mut plan = match &self.input {
            Some(_) => {
                let text = tombolo_text::read_text_from(&mut io.input, DOCUMENT_BYTES_MAX)
                    .map_err(|error| Failure::of_reading("standard input", error))?;
                let document: Document = serde_json::from_str(&text)
                    .map_err(|error| Failure::Usage(format!("standard input: {error}")))?;
                document.plan(encoding)?
            }
            None => Plan::default(),
        };
        self.add_checks(&mut plan)?;
        self.add_writes(&mut plan)?;
        if plan.checks.is_empty() && plan.writes.is_empty() {
            return Err(Failure::Usage("the commit has no checks and no writes".into()));
        }
        Ok(plan)
    }

    fn add_checks(&self, plan: &mut Plan) -> Result<(), Failure> {
        let encoding = self.connection.key_encoding;
        for key in &self.check_absent {
            plan.checks.push((encoding.parse(key)?, Check::Absent));
        }
        for key in &self.check_present {
            plan.checks.push((encoding.parse(key)?, Check::Present));
        }
        for pair in &self.check_value {
            let (key, value) = split(pair, "--check-value")?;
            plan.checks.push((encoding.parse(key)?, Check::Value(literal(value)?)));
        }
        for pair in &self.check_dot {
            let (key, dot) = split(pair, "--check-dot")?;
            plan.checks
                .push((encoding.parse(key)?, Check::Dot(parse_dot(dot).map_err(about(key))?)));
        }
        for pair in &self.check_context {
            let (key, context) = split(pair, "--check-context")?;
            plan.checks.push((
                encoding.parse(key)?,
                Check::Context(parse_context(context).map_err(about(key))?),
            ));
        }
        Ok(())
    }

    fn add_writes(&self, plan: &mut Plan) -> Result<(), Failure> {
        let encoding = self.connection.key_encoding;
        for pair in &self.put {
            let (key, value) = split(pair, "--put")?;
            plan.add_write(encoding.parse(key)?, Action::Put(literal(value)?, self.ttl));
        }
        for key in &self.delete {
            plan.add_write(encoding.parse(key)?, Action::Delete);
        }
        for pair in &self.mutate {
            let (key, operation) = split(pair, "--mutate")?;
            plan.add_operation(encoding.parse(key)?, operation, self.ttl).map_err(about(key))?;
        }
        for pair in &self.context_token {
            let (key, context) = split(pair, "--context-token")?;
            let written_key = encoding.parse(key)?;
            let write = plan.writes.iter_mut().find(|write| write.key == written_key);
            let write = write.ok_or_else(|| {
                Failure::Usage(format!("--context-token: the commit does not write `{key}`"))
            })?;
            write.context =
                Some(parse_context(context).and_then(require_context).map_err(about(key))?);
        }
        Ok(())
    }
}

impl Plan {
    fn add_write(&mut self, key: Bytes, action: Action) {
        self.writes.push(PlannedWrite { key, action, context: None });
    }

    /// Appends an operation to the mutation of the key.
    fn add_operation(
        &mut self,
        key: Bytes,
        operation: &str,
        ttl: Option<Duration>,
    ) -> Result<(), Failure> {
        let planned = self.writes.iter_mut().find_map(|write| match &mut write.action {
            Action::Mutate(operations, ttl) if write.key == key => Some((operations, *ttl)),
            Action::Mutate(..) | Action::Put(..) | Action::Delete => None,
        });
        match planned {
            Some((_, planned_ttl)) if planned_ttl != ttl => {
                return Err(Failure::Usage(format!(
                    "--mutate `{operation}`: standard input has another ttl for this key"
                )));
            }
            Some((operations, _)) => {
                *operations = push_literal_operation(std::mem::take(operations), operation)?;
            }
            None => {
                let operations = push_literal_operation(Operations::new(), operation)?;
                self.add_write(key, Action::Mutate(operations, ttl));
            }
        }
        Ok(())
    }

    fn build(&self, mut commit: tombolo_client::Commit) -> tombolo_client::Commit {
        for (key, check) in &self.checks {
            commit = match check {
                Check::Absent => commit.check_absent(key),
                Check::Present => commit.check_present(key),
                Check::Value(value) => commit.check_value(key, value),
                Check::Dot(dot) => commit.check_dot(key, *dot),
                Check::Context(context) => commit.check_context(key, context),
            };
        }
        for PlannedWrite { key, action, context } in &self.writes {
            commit = match action {
                Action::Put(value, None) => commit.put(key, value),
                Action::Put(value, Some(ttl)) => commit.put_for(key, value, *ttl),
                Action::Delete => commit.delete(key),
                Action::Mutate(operations, None) => commit.mutate(key, operations.clone()),
                Action::Mutate(operations, Some(ttl)) => {
                    commit.mutate(key, operations.clone().ttl(*ttl))
                }
            };
            if let Some(context) = context {
                commit = commit.context(context);
            }
        }
        commit
    }
}

impl WriteJson {
    fn action(self) -> Result<Action, Failure> {
        let value = value(&self.key, self.value, self.value_base64)?;
        let ttl = self.ttl.as_deref().map(tombolo_text::parse_duration).transpose();
        let ttl = ttl.map_err(|error| Failure::Usage(format!("ttl of `{}`: {error}", self.key)))?;
        match (self.delete, value, &self.mutate[..], ttl) {
            (false, Some(value), [], ttl) => Ok(Action::Put(value, ttl)),
            (true, None, [], None) => Ok(Action::Delete),
            (false, None, [_, ..], ttl) => {
                let mut operations = self.mutate.iter().map(String::as_str);
                let operations = operations
                    .try_fold(Operations::new(), push_literal_operation)
                    .map_err(about(&self.key))?;
                Ok(Action::Mutate(operations, ttl))
            }
            _ => Err(Failure::Usage(format!(
                "the write of `{}` needs exactly one of value, delete and mutate; delete has no ttl",
                self.key
            ))),
        }
    }
}

impl Document {
    fn plan(self, encoding: KeyEncoding) -> Result<Plan, Failure> {
        let mut plan = Plan::default();
        for it in self.checks {
            let value = value(&it.key, it.value, it.value_base64)?;
            let dot = it.dot.as_deref().map(parse_dot).transpose().map_err(about(&it.key))?;
            let context =
                it.context.as_deref().map(parse_context).transpose().map_err(about(&it.key))?;
            let check = match (it.absent, it.present, value, dot, context) {
                (true, false, None, None, None) => Check::Absent,
                (false, true, None, None, None) => Check::Present,
                (false, false, Some(value), None, None) => Check::Value(value),
                (false, false, None, Some(dot), None) => Check::Dot(dot),
                (false, false, None, None, Some(context)) => Check::Context(context),
                _ => {
                    let key = it.key;
                    return Err(Failure::Usage(format!(
                        "the check of `{key}` needs exactly one condition"
                    )));
                }
            };
            plan.checks.push((encoding.parse(&it.key)?, check));
        }
        for it in self.writes {
            let key = encoding.parse(&it.key)?;
            let context = it.context.as_deref().map(parse_context);
            let context =
                context.map(|it| require_context(it?)).transpose().map_err(about(&it.key))?;
            plan.writes.push(PlannedWrite { key, action: it.action()?, context });
        }
        Ok(plan)
    }
}

fn value(
    key: &str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Option<Bytes>, Failure> {
    match (text, encoded) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(Bytes::from(text))),
        (None, Some(encoded)) => crate::output::unbase64(&encoded)
            .map(Some)
            .map_err(|error| Failure::Usage(format!("valueBase64 of `{key}`: {error}"))),
        (Some(_), Some(_)) => {
            Err(Failure::Usage(format!("`{key}` has both value and valueBase64")))
        }
    }
}

/// Says which key a mistake is about.
fn about(key: &str) -> impl Fn(Failure) -> Failure {
    move |failure| Failure::Usage(format!("key `{key}`: {failure}"))
}

fn literal(text: &str) -> Result<Bytes, Failure> {
    Ok(Bytes::copy_from_slice(text.as_bytes()))
}

fn push_literal_operation(operations: Operations, text: &str) -> Result<Operations, Failure> {
    mutate::push_operation(operations, text, literal)
}

/// Splits at the first `=`. A key that contains one has to be given as hex.
fn split<'a>(pair: &'a str, flag: &str) -> Result<(&'a str, &'a str), Failure> {
    pair.split_once('=')
        .ok_or_else(|| Failure::Usage(format!("invalid {flag} `{pair}`: expected KEY=...")))
}

fn parse_context(text: &str) -> Result<Bytes, Failure> {
    crate::output::unbase64(text)
        .map_err(|error| Failure::Usage(format!("invalid context `{text}`: {error}")))
}

fn parse_dot(text: &str) -> Result<Dot, Failure> {
    text.parse().map_err(|error| Failure::Usage(format!("`{text}`: {error}")))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CommitJson {
    committed: bool,
    failed_checks: Vec<FailedCheckJson>,
    results: Vec<ResultJson>,
    session_token: String,
}

#[derive(Serialize)]
struct FailedCheckJson {
    check: usize,
    #[serde(flatten)]
    key: KeyJson,
    versions: Vec<VersionJson>,
    context: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ResultJson {
    context: String,
    conflict: bool,
    dot: DotJson,
    hybrid_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sum: Option<String>,
}

pub(crate) async fn commit(args: &Commit, io: &mut Io) -> Result<Exit, Failure> {
    let encoding = args.connection.key_encoding;
    let plan = args.plan(io)?;
    let pending = args.write.begin(&args.connection, io).await?;
    let commit = pending.keys.commit().request_id(pending.id);
    let commit = plan.build(commit.ack_regions(args.write.ack_regions));
    let format = args.connection.format(io);
    let print_outcome = |outcome: &CommitOutcome, io: &mut Io| {
        print(outcome, &plan, format, encoding, io)?;
        match outcome.committed {
            true => Ok(Exit::Ok),
            false => Err(Failure::CheckFailed(outcome.failed.len())),
        }
    };
    pending.finish(commit, io, print_outcome).await
}

fn print(
    outcome: &CommitOutcome,
    plan: &Plan,
    format: Format,
    encoding: KeyEncoding,
    io: &mut Io,
) -> Result<(), Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            let failed = outcome.failed.iter().map(|it| FailedCheckJson {
                check: it.check,
                key: encoding.json(&it.key),
                versions: versions_json(&it.versions, false),
                context: base64(&it.context),
            });
            let results = outcome.results.iter().map(|it| ResultJson {
                context: base64(&it.context),
                conflict: it.conflict,
                dot: it.dot.into(),
                hybrid_time: it.time.0.to_string(),
                sum: it.sum.map(|sum| sum.to_string()),
            });
            let reply = CommitJson {
                committed: outcome.committed,
                failed_checks: failed.collect(),
                results: results.collect(),
                session_token: base64(&outcome.token),
            };
            json(&mut io.out, format, &reply)?;
        }
        Format::Table if outcome.committed => {
            let results = plan.writes.iter().zip(&outcome.results);
            let row = |(write, result): (&PlannedWrite, &WriteResult)| {
                let action = match write.action {
                    Action::Put(..) => "put",
                    Action::Delete => "delete",
                    Action::Mutate(..) => "mutate",
                };
                let sum = result.sum.map_or_else(String::new, |sum| sum.to_string());
                [encoding.show(&write.key), action.into(), result.dot.to_string(), sum]
            };
            table(&mut io.out, ["KEY", "WRITE", "DOT", "SUM"], results.map(row))?;
        }
        Format::Table => {
            let rows = outcome.failed.iter().map(|failed| {
                let [found, dot, expiry] = match failed.versions.first() {
                    Some(it) => [show_version(it), it.dot.to_string(), show_expiry(it)],
                    None => ["(absent)".into(), String::new(), String::new()],
                };
                [failed.check.to_string(), encoding.show(&failed.key), found, dot, expiry]
            });
            let header = ["FAILED CHECK", "KEY", "FOUND", "DOT", "EXPIRES"];
            table_with_optional(&mut io.out, header, rows, &["EXPIRES"])?;
        }
        Format::Raw => {
            for result in &outcome.results {
                writeln!(io.out, "{}", result.dot)?;
            }
        }
    }
    Ok(())
}
