//! Compares two servers, or two settings of one, under one load in alternating rounds. For tuning.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use tombolo_bench::TargetKind;

use crate::quantity::{self, Quantity};
use crate::report;
use crate::run::{Load, Operation, Run, Target};
use crate::servers::{Environment, Servers};
use crate::session::Session;

/// The parts of the results.
const SIDES: [&str; 2] = ["A", "B"];

const QUANTITIES: [Quantity; 14] = [
    quantity::THROUGHPUT,
    quantity::P50,
    quantity::P99,
    quantity::CPU,
    quantity::BUSIEST_CPU,
    quantity::GENERATOR_CPU,
    quantity::MEMORY,
    quantity::PUTS_IN_ENTRY,
    quantity::SYNCS,
    quantity::APPENDS,
    quantity::EMPTY_APPENDS,
    quantity::CONTEXT_SWITCHES,
    quantity::READS_AND_WRITES,
    quantity::WRITTEN_KEYS,
];

/// The two sides, and the load.
#[derive(Clone, Debug, Args)]
pub(crate) struct VersusArgs {
    /// How side A differs from the default server: the path of a program, `baseline`, a
    /// configuration key as in raft.balance=false, or a variable as in TOKIO_WORKER_THREADS=1;
    /// can be repeated
    #[arg(short, value_name = "CHANGE")]
    a: Vec<String>,
    /// The same for side B
    #[arg(short, value_name = "CHANGE")]
    b: Vec<String>,
    /// `tombolo` for gRPC calls, or `library`
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = TargetKind::Tombolo)]
    target: TargetKind,
    /// Operation to measure
    #[arg(long, value_enum, default_value_t = Operation::Put)]
    op: Operation,
    /// Number of clients [default: 64; with --rate, 1024]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    clients: Option<u32>,
    /// Calls per second, in an open loop
    #[arg(long, value_name = "CALLS", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// Number of keys, which are stored first
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
}

/// A server with its settings.
#[derive(Debug, PartialEq, Eq)]
struct Side {
    program: PathBuf,
    /// Environment variables, as `NAME=VALUE`.
    variables: Vec<String>,
    shards: Option<u16>,
}

impl Side {
    fn parse(changes: &[String], environment: &Environment) -> anyhow::Result<Self> {
        let mut side =
            Self { program: environment.tombolo.clone(), variables: Vec::new(), shards: None };
        for change in changes {
            let is_name = |name: &str| {
                !name.is_empty()
                    && name.chars().all(|c| c.is_ascii_alphanumeric() || "._".contains(c))
            };
            match change.split_once('=').filter(|(name, _)| is_name(name)) {
                Some(("shards", count)) => side.shards = Some(count.parse().context("shards")?),
                Some((name, _)) if name.starts_with(char::is_uppercase) => {
                    side.variables.push(change.clone());
                }
                Some((key, value)) => {
                    let name = key.replace('.', "__").to_uppercase();
                    side.variables.push(format!("TOMBOLO__{name}={value}"));
                }
                None if change == "baseline" => {
                    let baseline = environment.baseline.clone();
                    side.program = baseline.context("no baseline was given; use --baseline")?;
                }
                None => side.program = change.into(),
            }
        }
        Ok(side)
    }

    /// A shell script that replaces itself by the program, with the variables.
    fn script(&self) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let mut script = "#!/bin/sh\n".to_owned();
        for variable in &self.variables {
            writeln!(script, "export {}", quoted(variable)).ok();
        }
        script + &format!("exec {} \"$@\"\n", quoted(&self.program.to_string_lossy()))
    }

    fn write_script(&self, path: &Path) -> std::io::Result<()> {
        std::fs::write(path, self.script())?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))
    }
}

impl VersusArgs {
    /// Runs all rounds, and records the results in `session`.
    ///
    /// # Errors
    /// If a side is invalid, its servers do not start, or no operation of a measurement succeeds.
    pub(crate) async fn measure(&self, session: &mut Session) -> anyhow::Result<()> {
        let load = self.load(session)?;
        let environment = session.environment.clone();
        let sides = [Side::parse(&self.a, &environment)?, Side::parse(&self.b, &environment)?];
        let mut clusters = Vec::new();
        for (name, side) in SIDES.into_iter().zip(sides) {
            let tombolo = environment.data.join(name);
            side.write_script(&tombolo)?;
            let environment = Environment { tombolo, ..environment.clone() };
            let started = environment.start_tombolo(side.shards.or(session.options.shards), 1);
            let servers = started.await.with_context(|| format!("side {name}"))?;
            session.store_keys(&servers, load).await?;
            clusters.push((name, servers));
        }
        for (round, (name, servers)) in session.options.turns(&clusters) {
            session.measure_alone(servers, name, round, load).await?;
        }
        Servers::stop_all(clusters.into_iter().map(|(_, servers)| servers)).await
    }

    fn load(&self, session: &Session) -> anyhow::Result<Load> {
        ensure!(self.target != TargetKind::Etcd, "--target is `tombolo` or `library`");
        let is_library = self.target == TargetKind::Library;
        let target = if is_library { Target::Library } else { Target::Tombolo };
        let load = session.puts(target, crate::comparison::CLIENTS);
        let load = self.rate.map_or(load, |rate| load.at_rate(rate.into()));
        let Self { op, value_bytes, keys, .. } = *self;
        Ok(Load { op, value_bytes, keys, clients: self.clients.unwrap_or(load.clients), ..load })
    }

    /// The medians of both sides, and the ratios of the rounds.
    pub(crate) fn summary(&self, runs: &[Run]) -> String {
        let [a, b] =
            SIDES.map(|side| runs.iter().filter(|run| run.part == side).collect::<Vec<_>>());
        let rows = QUANTITIES.into_iter().map(|quantity| {
            let Quantity { name, unit, .. } = quantity;
            let name = if unit.is_empty() { name.to_owned() } else { format!("{name}, {unit}") };
            let ratio = quantity.ratio(&b, &a);
            let median = ratio.map(|it| format!("{:.2} ×", it.median)).unwrap_or_default();
            let range = ratio.map(report::range).unwrap_or_default();
            [name, quantity.show(&a), quantity.show(&b), median, range]
        });
        let table = report::table(["", "A", "B", "B / A", "range"], rows);
        let [a, b] = [&self.a, &self.b].map(|changes| {
            if changes.is_empty() { "default".to_owned() } else { changes.join(" ") }
        });
        format!("A: {a}\nB: {b}\n\n{table}\n{}", report::failures(runs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(changes: &[&str], baseline: Option<&str>) -> anyhow::Result<Side> {
        let environment = Environment {
            settings: String::new(),
            tombolo: "new".into(),
            baseline: baseline.map(PathBuf::from),
            etcd: PathBuf::new(),
            data: PathBuf::new(),
        };
        Side::parse(&changes.iter().map(|&it| it.to_owned()).collect::<Vec<_>>(), &environment)
    }

    #[test]
    fn a_change_is_a_program_a_key_or_a_variable() {
        let side = parse(&["raft.lease_reads=true", "A_B=c=d", "shards=16", "bin/x=y"], None);

        let variables = vec!["TOMBOLO__RAFT__LEASE_READS=true".to_owned(), "A_B=c=d".to_owned()];
        assert_eq!(side.unwrap(), Side { program: "bin/x=y".into(), variables, shards: Some(16) });
        assert_eq!(parse(&[], Some("old")).unwrap().program, Path::new("new"));
        assert_eq!(parse(&["baseline"], Some("old")).unwrap().program, Path::new("old"));
        assert!(parse(&["baseline"], None).is_err());
        assert!(parse(&["shards=many"], None).is_err());
    }

    #[test]
    fn the_script_passes_values_and_arguments_unchanged() {
        let script = parse(&["printenv", "VALUE=it's $HOME"], None).unwrap().script();

        let output = std::process::Command::new("sh").args(["-c", &script, "sh", "VALUE"]).output();

        assert_eq!(output.unwrap().stdout, b"it's $HOME\n");
    }
}
