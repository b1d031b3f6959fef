//! `jepsen`: runs real clusters under faults, and checks the histories of their clients.
//!
//! One process contains the simulated network, the clients, the nemesis and the checkers. It starts
//! one server process per node, each in its own network namespace, and forwards the packets between
//! them. Clients record their operations and the results, which checkers then verify.
//!
//! In virtual time, each run has a process of its own, and the scheduler provides network, disks and clocks.
//!
//! Invariants:
//! * Clients attempt each operation once, except those of locks and transactions, which use the client library.
//! * A run is `valid` only if every fault had a proven effect, and every checker has finished.
//! * No process, namespace, mount or device outlives this process, even after SIGKILL.
//! * All traffic stays within the namespaces, or on loopback.
//!
//! Modules: `plan` and `suite` define the runs; `cluster`, `net`, `disk` and `clock` provide the
//! nodes and their environment; `client`, `client_thread`, `recorder` and `workload` run the
//! operations; `past` gives a cluster a history; `nemesis` injects faults; `converge` waits until all
//! nodes have the same data; `generator` overlaps an operator's commands with faults; `runner` executes a run, and
//! `batch` a list of them; `report` and `summary` format the results;
//! `limit` gives links a rate and a backlog; `sinks` runs sinks and their receivers; `doctor` checks the machine.
//!
//! Not here: the checkers (`tombolo-jepsen-check`).

mod batch;
mod client;
mod client_thread;
mod clock;
mod cluster;
mod converge;
mod disk;
mod doctor;
mod generator;
mod limit;
mod nemesis;
mod net;
mod past;
mod plan;
mod recorder;
mod report;
mod residency;
mod runner;
mod sinks;
mod suite;
mod summary;
mod workload;

use crate::batch::Batch;
use crate::plan::{Nemesis, NetworkKind, Plan, Rule, Sabotage, Workload, cli_name};
use crate::report::verdict_name;
use anyhow::Context;
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};
use tombolo_jepsen_check::Verdict;

const INVALID: u8 = 1;
const UNKNOWN: u8 = 2;
/// The shell's convention for Ctrl-C.
const INTERRUPTED: u8 = 130;
const SEEDS: usize = 20;
/// A selection that skips so many seeds in a row counts as impossible.
const SKIPPED_MAX: usize = 100_000;

/// Runs clusters under faults, and checks the histories of their clients.
///
/// Exits with 0 if every run is valid, with 1 if any is invalid, and otherwise with 2.
#[derive(Debug, Parser)]
#[command(name = "jepsen")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show which faults this machine supports.
    Doctor {
        #[command(flatten)]
        common: Common,
    },
    /// Execute one run.
    Run {
        #[command(flatten)]
        common: Common,
        #[arg(long, value_enum)]
        workload: Workload,
        #[arg(long, value_enum, default_value = "none")]
        nemesis: Nemesis,
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=5))]
        regions: u8,
        /// Nodes in each region.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
        nodes: u16,
        /// Duration of the clients' operations.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(5..=86_400))]
        secs: u64,
        /// Conflict rule of the namespace.
        #[arg(long, value_enum, default_value = "lww")]
        rule: Rule,
        /// Inject this error. The checkers must detect it, so the run must be invalid.
        #[arg(long, value_enum)]
        sabotage: Option<Sabotage>,
        /// Write so fast that followers apply lazily, and check that they do.
        #[arg(long)]
        busy: bool,
    },
    /// Execute a list of runs.
    Suite {
        #[arg(value_enum)]
        suite: Suite,
        /// Execute only this many runs [default for `past`, `zones` and `split`: 20].
        #[arg(long, value_name = "NUMBER")]
        runs: Option<usize>,
        #[command(flatten)]
        common: Common,
    },
    /// Execute every workload under every supported nemesis, as far as the time budget allows.
    Nightly {
        #[command(flatten)]
        common: Common,
        /// Maximum duration, such as `2h`.
        #[arg(long, value_parser = humantime::parse_duration, default_value = "2h")]
        budget: Duration,
    },
    /// Execute generated histories in virtual time, with consecutive seeds, and shrink those that fail.
    Generate {
        #[command(flatten)]
        common: Common,
        /// The number of seeds [default: 1, or as many as fit into --minutes].
        #[arg(long, value_name = "NUMBER")]
        runs: Option<usize>,
        /// Begin no history after this time.
        #[arg(long, value_name = "NUMBER")]
        minutes: Option<u32>,
        /// The program of the last release. In half of the histories, some nodes run it.
        #[arg(long, value_name = "FILE")]
        old_server: Option<PathBuf>,
        #[command(flatten)]
        selection: Selection,
        /// Choose among these workloads [default: all but `bank` and `list-append`].
        #[arg(long, value_enum, value_name = "WORKLOADS", value_delimiter = ',')]
        workload: Vec<Workload>,
        /// Do not shrink.
        #[arg(long)]
        keep_whole: bool,
    },
    /// Execute an earlier run again, in `DIR.again`.
    Replay { dir: PathBuf },
    /// Check the history of an earlier run again.
    Check { dir: PathBuf },
    /// Execute a program in a network namespace.
    #[command(hide = true)]
    Enter {
        namespace: PathBuf,
        program: PathBuf,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Suite {
    /// At most 20 minutes.
    Quick,
    /// Grown, restored and upgraded clusters under all nemeses, with consecutive seeds.
    Past,
    /// Regions of six nodes with moves and lost zones, with consecutive seeds.
    Zones,
    /// Shards that split during faults, with consecutive seeds.
    Split,
}

/// Which generated histories run.
#[derive(Debug, Args)]
struct Selection {
    /// Skip the seeds that have none of these operations, faults or mistakes, as in `force,disk-full`.
    #[arg(long, value_name = "ACTIONS", value_delimiter = ',', value_parser = generator::action_names())]
    with: Vec<String>,
    /// Skip the seeds in which no region is lost or fenced while it commits over several shards.
    #[arg(long)]
    recoveries: bool,
    /// Add rates, round trips and resets between regions, and check progress. Skips the seeds with one region.
    #[arg(long)]
    limited_links: bool,
    /// Add a continuous backup, undos, a restore of a time, and erasures. Skips the seeds with older releases.
    #[arg(long)]
    undo: bool,
    /// Add clients that compare queries of secondary indexes with scans. Skips the seeds with older releases.
    #[arg(long)]
    queries: bool,
    /// Skip the seeds that have more nodes in all regions together.
    #[arg(long, value_name = "NUMBER")]
    max_nodes: Option<u16>,
    /// Save processor time: the workload is slower, and the cluster does not idle in the end.
    #[arg(long)]
    light: bool,
    /// Save more: run only the first round, and skip the seeds with short logs, whose values are large.
    #[arg(long, requires = "light")]
    brief: bool,
}

impl Selection {
    fn select(&self, mut plan: Plan) -> Option<Plan> {
        let nodes: u16 = (0..plan.regions).map(|region| plan.nodes_in(region)).sum();
        if self.brief {
            plan.script.as_mut().filter(|_| !plan.short_log)?.drop_later_rounds();
        }
        if self.limited_links {
            plan = generator::with_limited_links(plan)?;
        }
        if self.undo {
            plan = generator::with_undos(plan)?;
        }
        let script = plan.script.as_mut()?;
        script.has_queries = self.queries;
        if self.light {
            script.lighten();
        }
        let is_selected = (self.with.is_empty() || script.has_any(&self.with))
            && (!self.queries || script.allows_commits())
            && (!self.recoveries || script.endangers_commits())
            && self.max_nodes.is_none_or(|max| nodes <= max);
        is_selected.then_some(plan)
    }
}

#[derive(Clone, Debug, Args)]
struct Common {
    /// The server's executable [default: `tombolo` next to this one].
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
    /// Output directory; each run has its own subdirectory [default: a temporary directory].
    #[arg(long, value_name = "DIRECTORY", env = "TOMBOLO_JEPSEN_OUT")]
    out: Option<PathBuf>,
    /// Random seed [default: 1; for nightly runs, the current time].
    #[arg(long)]
    seed: Option<u64>,
    /// Round trip between regions, in milliseconds.
    #[arg(long, default_value_t = 60)]
    round_trip_ms: u64,
    /// Shards of the cluster.
    #[arg(long, default_value_t = 4)]
    shards: u16,
    /// Make nodes purge their logs within seconds.
    #[arg(long)]
    short_log: bool,
    /// First let the cluster grow, replace a node and restore a region, with TLS, tokens and encrypted files.
    #[arg(long)]
    past: bool,
    /// Network type [default: namespaces if possible].
    #[arg(long, value_enum)]
    network: Option<NetworkKind>,
    /// In virtual time, repeat each run, and require the same events.
    #[arg(long)]
    twice: bool,
}

impl Common {
    fn program(&self) -> anyhow::Result<PathBuf> {
        let program = match &self.server {
            Some(program) => program.clone(),
            None => std::env::current_exe().context("this executable")?.with_file_name("tombolo"),
        };
        program.canonicalize().with_context(|| format!("the server {}", program.display()))
    }

    /// Returns a plan with the common settings, and defaults for all others.
    fn plan(&self, out: &mut dyn Write) -> anyhow::Result<Plan> {
        let (network, unsupported_reason) =
            self.network.map_or_else(doctor::network, |it| (it, None));
        if network == NetworkKind::LoopbackProxy {
            let reason = unsupported_reason.unwrap_or_else(|| "requested".into());
            writeln!(out, "network: loopback proxy, no faults within regions ({reason})")?;
        }
        Ok(Plan {
            workload: Workload::Register,
            nemesis: Nemesis::None,
            rule: Rule::Lww,
            sabotage: None,
            network,
            regions: 2,
            nodes: 3,
            shards: self.shards,
            secs: 20,
            seed: self.seed.unwrap_or(1),
            round_trip_ms: self.round_trip_ms,
            short_log: self.short_log,
            past: self.past,
            busy: false,
            script: None,
            program: self.program()?,
        })
    }

    fn batch(&self) -> anyhow::Result<Batch> {
        let dir = match &self.out {
            Some(out) => std::path::absolute(out)?,
            // Kept, because it contains the files of failed runs.
            None => tempfile::Builder::new().prefix("jepsen-").tempdir()?.keep(),
        };
        Ok(Batch { dir, is_verbose: false, is_twice: self.twice, shrinks: false })
    }
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    let needs_mounts = match &command {
        Command::Doctor { common }
        | Command::Run { common, .. }
        | Command::Suite { common, .. }
        | Command::Nightly { common, .. } => common.network != Some(NetworkKind::Virtual),
        Command::Replay { dir } => {
            runner::read_plan(dir).is_ok_and(|it| it.network != NetworkKind::Virtual)
        }
        Command::Generate { .. } | Command::Check { .. } | Command::Enter { .. } => false,
    };
    let mounts = if needs_mounts { disk::enter_mount_namespace() } else { Ok(()) };
    match mounts.and_then(|()| execute(command)) {
        Ok(code) => code,
        Err(error) => {
            // If standard error is closed, the exit code still reports the failure.
            writeln!(std::io::stderr(), "jepsen: {error:#}").ok();
            ExitCode::from(UNKNOWN)
        }
    }
}

fn execute(command: Command) -> anyhow::Result<ExitCode> {
    let mut out = std::io::stdout().lock();
    match command {
        Command::Doctor { common } => {
            let program = common.program()?;
            let complete = doctor::examine(&program, &mut out)?;
            Ok(if complete { ExitCode::SUCCESS } else { ExitCode::from(UNKNOWN) })
        }
        Command::Run { common, workload, nemesis, regions, nodes, secs, rule, sabotage, busy } => {
            let base = common.plan(&mut out)?;
            let regions = usize::from(regions);
            let plan =
                Plan { workload, nemesis, regions, nodes, secs, rule, sabotage, busy, ..base };
            Batch { is_verbose: true, ..common.batch()? }.run([plan], &mut out)
        }
        Command::Suite { suite, runs, common } => {
            let base = common.plan(&mut out)?;
            let plans: Vec<Plan> = match suite {
                Suite::Quick => {
                    suite::quick(&base).into_iter().take(runs.unwrap_or(usize::MAX)).collect()
                }
                Suite::Zones => suite::zones(&base).take(runs.unwrap_or(SEEDS)).collect(),
                Suite::Split => suite::split(&base).take(runs.unwrap_or(SEEDS)).collect(),
                Suite::Past => suite::past(&base).take(runs.unwrap_or(SEEDS)).collect(),
            };
            common.batch()?.run(plans, &mut out)
        }
        Command::Nightly { common, budget } => {
            let deadline = Instant::now() + budget;
            let seed = common.seed.unwrap_or_else(nightly_seed);
            let base = Plan { seed, ..common.plan(&mut out)? };
            let is_in_time = |plan: &Plan| Instant::now() + plan.estimated_duration() <= deadline;
            let mut nemeses = Vec::new();
            for &nemesis in Nemesis::value_variants() {
                match doctor::unsupported_reason(base.network, nemesis) {
                    Some(reason) => writeln!(out, "without {}: {reason}", cli_name(nemesis))?,
                    None => nemeses.push(nemesis),
                }
            }
            let plans = suite::nightly(&base, &nemeses);
            let plans = plans.filter(|plan| plan.unsupported_reason().is_none());
            common.batch()?.run(plans.take_while(is_in_time), &mut out)
        }
        Command::Generate {
            mut common,
            runs,
            minutes,
            old_server,
            selection,
            workload,
            keep_whole,
        } => {
            common.network = Some(NetworkKind::Virtual);
            let (base, started) = (common.plan(&mut out)?, Instant::now());
            let old =
                old_server.map(|it| it.canonicalize().with_context(|| it.display().to_string()));
            let old = old.transpose()?;
            let runs = runs.unwrap_or(if minutes.is_some() { usize::MAX } else { 1 });
            let is_in_time =
                |_: &u64| minutes.is_none_or(|it| started.elapsed() < Duration::from_secs(60) * it);
            let seeds = (base.seed..=u64::MAX).take_while(is_in_time);
            let workloads = if workload.is_empty() { Workload::of_seeds() } else { &workload[..] };
            let mut plans =
                seeds.map(|seed| generator::plan(&base, seed, workloads, old.as_deref()));
            let next = || plans.by_ref().take(SKIPPED_MAX).find_map(|plan| selection.select(plan));
            let mut plans = std::iter::from_fn(next).take(runs).peekable();
            anyhow::ensure!(plans.peek().is_some(), "no seed has such a history");
            Batch { is_verbose: runs == 1, shrinks: !keep_whole, ..common.batch()? }
                .run(plans, &mut out)
        }
        Command::Replay { dir } => batch::replay(&dir, &mut out),
        Command::Check { dir } => {
            let (plan, report) = runner::check_again(&dir)?;
            writeln!(out, "{}  {}", verdict_name(report.verdict), plan.name())?;
            for finding in &report.findings {
                writeln!(out, "  {:?}: {}", finding.kind, finding.text)?;
            }
            Ok(exit_code(report.verdict))
        }
        Command::Enter { namespace, program, arguments } => {
            tombolo_jepsen_netsim::enter_path(&namespace).context("entering the namespace")?;
            // Returns only after an error.
            let error = std::process::Command::new(&program).args(arguments).exec();
            Err(error).with_context(|| program.display().to_string())
        }
    }
}

/// Returns the first seed of a nightly suite. It increases by one per minute, and a run takes about
/// that long, so that nights use different seeds.
fn nightly_seed() -> u64 {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since_1970.as_secs() / 60
}

fn exit_code(verdict: Verdict) -> ExitCode {
    match verdict {
        Verdict::Valid => ExitCode::SUCCESS,
        Verdict::Invalid => ExitCode::from(INVALID),
        Verdict::Unknown => ExitCode::from(UNKNOWN),
    }
}
