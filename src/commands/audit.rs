//! `audit`: reads the audit log of a node on its machine, and checks whether it was changed.

use std::collections::{BTreeSet, VecDeque};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::Serialize;
use tombolo_audit::{Head, Line, Problem, Report};
use tombolo_health::show::counted;

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json, json_list, table};
use crate::since::parse_since;

/// The data directory of an installed package.
pub(crate) const DEFAULT_DIR: &str = "/var/lib/tombolo";

/// Reads and checks the audit log of a node, on its machine
#[derive(Clone, Debug, clap::Subcommand)]
pub enum AuditCommand {
    /// Finds lines that were edited, moved or removed
    ///
    /// Exits with code 4 if there are any. The last lines are only safe if the log's head was
    /// recorded elsewhere. Nodes with access control store it in the database every minute, which
    /// `--stored` uses. All nodes log it every hour, as `audit log head`.
    #[command(after_long_help = "\
Examples:
  tombolo audit verify
  tombolo audit verify --stored --context eu
  tombolo audit verify /mnt/evidence/audit --head \
11:62b98c5ddf70cd115c120470e94f6fef463e6889396dff0560234ec932f1ca80")]
    Verify(Verify),
    /// Shows the newest lines
    ///
    /// A table has one line per command. JSON has all lines, as they are in the log.
    #[command(after_long_help = "\
Examples:
  tombolo audit show --since 2h
  tombolo audit show --caller user:ada --method DeleteNamespace -o json")]
    Show(Show),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Verify {
    /// The node's data directory, or a copy of its directory `audit`
    #[arg(default_value = DEFAULT_DIR)]
    pub directory: PathBuf,
    /// A head that was recorded earlier; repeatable
    #[arg(long, value_name = "SEQ:HASH")]
    pub head: Vec<Head>,
    /// Also use the heads that the database has, from a node of any region
    #[arg(long)]
    pub stored: bool,
    #[command(flatten)]
    pub connection: Connection,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Show {
    /// The node's data directory, or a copy of its directory `audit`
    #[arg(default_value = DEFAULT_DIR)]
    pub directory: PathBuf,
    /// Output format [default: table on a terminal, else jsonl]
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    pub output: Option<Format>,
    /// Only lines since a time (RFC 3339), or within a duration, as in 2h
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<SystemTime>,
    /// Only this caller, as in user:ada or node:us-2
    #[arg(long, value_name = "NAME")]
    pub caller: Option<String>,
    /// Only this method, as in DeleteNamespace
    #[arg(long, value_name = "NAME")]
    pub method: Option<String>,
    /// Only this namespace
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Only commands with this target, as in user:app, token:ID, region:eu or node:3
    #[arg(long, value_name = "KIND:NAME")]
    pub target: Option<String>,
    /// Only this outcome, as in PERMISSION_DENIED
    #[arg(long, value_name = "CODE")]
    pub outcome: Option<String>,
    /// Maximum number of lines
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    pub limit: usize,
}

impl AuditCommand {
    pub(crate) fn output(&self) -> Option<Format> {
        match self {
            Self::Verify(args) => args.connection.output,
            Self::Show(args) => args.output,
        }
    }
}

pub(crate) async fn audit(command: &AuditCommand, io: &mut Io) -> Result<Exit, Failure> {
    match command {
        AuditCommand::Verify(args) => verify(args, io).await,
        AuditCommand::Show(args) => show(args, io),
    }
}

/// The directory with the files of the log.
fn log_in(directory: &Path) -> PathBuf {
    let below = directory.join("audit");
    if below.is_dir() { below } else { directory.to_owned() }
}

fn failed(dir: &Path, error: &std::io::Error) -> Failure {
    Failure::Other(format!("cannot read the audit log in {}: {error}", dir.display()))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReportJson {
    lines: String,
    first_seq: String,
    head: String,
    problems: Vec<ProblemJson>,
}

#[derive(Serialize)]
struct ProblemJson {
    seq: String,
    problem: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<String>,
}

impl From<&Problem> for ProblemJson {
    fn from(it: &Problem) -> Self {
        let file = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
        Self {
            seq: it.seq.to_string(),
            problem: it.to_string(),
            file: it.place.as_ref().map(|place| file(&place.path)),
            line: it.place.as_ref().map(|place| place.line.to_string()),
        }
    }
}

fn no_log(dir: &Path) -> Failure {
    Failure::Other(format!("there is no audit log in {}", dir.display()))
}

/// The heads that the database has of the node that wrote the log.
async fn stored_heads(dir: &Path, connection: &Connection, io: &Io) -> Result<Vec<Head>, Failure> {
    let mut node = None;
    let read = tombolo_audit::read(dir, |line| node = Some(line.node));
    read.map_err(|error| failed(dir, &error))?;
    let node = node.ok_or_else(|| no_log(dir))?;
    let heads = connection.admin(io).await?.list_audit_heads(&*node).await?;
    if heads.is_empty() {
        let text = format!("the database has no head of the audit log of node {node}");
        return Err(Failure::Other(text));
    }
    heads.iter().map(|head| head.parse().map_err(Failure::Other)).collect()
}

async fn verify(args: &Verify, io: &mut Io) -> Result<Exit, Failure> {
    let dir = log_in(&args.directory);
    let mut heads = args.head.clone();
    if args.stored {
        heads.extend(stored_heads(&dir, &args.connection, io).await?);
    }
    let report = tombolo_audit::verify(&dir, &heads).map_err(|error| failed(&dir, &error))?;
    if report.lines == 0 && heads.is_empty() {
        return Err(no_log(&dir));
    }
    let Report { lines, first_seq, head, problems, .. } = &report;
    let rows = problems.iter().map(ProblemJson::from);
    match args.connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => {
            let report = ReportJson {
                lines: lines.to_string(),
                first_seq: first_seq.to_string(),
                head: head.to_string(),
                problems: rows.collect(),
            };
            json(&mut io.out, format, &report)?;
        }
        Format::Table | Format::Raw => {
            writeln!(io.out, "{}, from {first_seq} to {}", counted(lines, "line"), head.seq)?;
            writeln!(io.out, "head {head}")?;
            if !problems.is_empty() {
                let row = |it: ProblemJson| {
                    let place = it.file.zip(it.line).map(|(file, line)| format!("{file}:{line}"));
                    [it.seq, it.problem, place.unwrap_or_default()]
                };
                table(&mut io.out, ["LINE", "PROBLEM", "PLACE"], rows.map(row))?;
            }
        }
    }
    for known in args.head.iter().filter(|known| known.seq < *first_seq) {
        writeln!(
            io.err,
            "line {} was deleted for its age, so its hash is not compared",
            known.seq
        )?;
    }
    if problems.is_empty() {
        return Ok(Exit::Ok);
    }
    writeln!(io.err, "the audit log was changed or damaged")?;
    Ok(Exit::CheckFailed)
}

impl Show {
    fn selects(&self, line: &Line) -> bool {
        let is = |filter: &Option<String>, text: &str| {
            filter.as_ref().is_none_or(|filter| filter == text)
        };
        let is_name = |filter: &Option<String>, name: &str| {
            filter.as_ref().is_none_or(|filter| filter.eq_ignore_ascii_case(name))
        };
        let is_target = |target: &String| line.event.target.split(' ').any(|it| it == target);
        self.since.is_none_or(|since| since <= line.time)
            && is(&self.caller, &line.event.caller)
            && is_name(&self.method, &line.event.method)
            && is(&self.namespace, &line.event.namespace)
            && self.target.as_ref().is_none_or(is_target)
            && is_name(&self.outcome, &line.event.outcome)
    }
}

fn show(args: &Show, io: &mut Io) -> Result<Exit, Failure> {
    let dir = log_in(&args.directory);
    let mut lines = VecDeque::new();
    let unreadable = tombolo_audit::read(&dir, |line| {
        if args.selects(&line) {
            lines.push_back(line);
        }
        if args.limit < lines.len() {
            lines.pop_front();
        }
    });
    let unreadable = unreadable.map_err(|error| failed(&dir, &error))?;
    let default = if io.out_is_tty { Format::Table } else { Format::Jsonl };
    match args.output.unwrap_or(default) {
        format @ (Format::Json | Format::Jsonl) => {
            json_list(&mut io.out, format, "lines", lines.make_contiguous())?;
        }
        Format::Table | Format::Raw => {
            let header =
                ["SEQ", "TIME", "CALLER", "ADDRESS", "METHOD", "NAMESPACE", "OUTCOME", "TARGET"];
            let ended: BTreeSet<u64> = lines.iter().filter_map(|it| it.event.started).collect();
            let rows = lines.iter().filter(|line| !ended.contains(&line.seq)).map(row);
            table(&mut io.out, header, rows)?;
        }
    }
    if unreadable > 0 {
        let subject = if unreadable == 1 { "line is" } else { "lines are" };
        writeln!(io.err, "{unreadable} {subject} unreadable; run `tombolo audit verify`")?;
        return Ok(Exit::CheckFailed);
    }
    Ok(Exit::Ok)
}

fn row(line: &Line) -> [String; 8] {
    let event = &line.event;
    let mut outcome = event.outcome.to_string();
    if !event.reason.is_empty() && event.reason != outcome {
        outcome += &format!(" ({})", event.reason);
    }
    if let Some(count) = event.count {
        outcome += &format!(" x{count}");
    }
    [
        line.seq.to_string(),
        humantime::format_rfc3339_millis(line.time).to_string(),
        event.caller.clone(),
        event.address.clone(),
        event.method.to_string(),
        event.namespace.clone(),
        outcome,
        event.target.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_shown_unless_it_repeats_the_outcome() {
        let outcome = |reason: &str| {
            let line = serde_json::json!({
                "seq": 1, "time": "2026-03-01T00:00:00.000Z", "node": "us-1", "caller": "user:ada",
                "credential": "", "address": "", "method": "Put", "namespace": "carts",
                "outcome": "PERMISSION_DENIED", "reason": reason, "prev": "",
            });
            let cells = row(&serde_json::from_str(&line.to_string()).unwrap());
            cells.into_iter().find(|it| it.starts_with("PERMISSION_DENIED")).unwrap()
        };
        assert_eq!(outcome("PERMISSION_DENIED"), "PERMISSION_DENIED");
        assert_eq!(outcome("HOST_REFUSED"), "PERMISSION_DENIED (HOST_REFUSED)");
    }
}
