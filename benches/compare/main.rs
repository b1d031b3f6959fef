//! `scripts/bench`: measures whole clusters on this machine.
//!
//! Each measurement runs the load generator in its own process against servers that this program starts.
//! What is compared alternates in rounds where that is cheap, so that other load on the machine
//! affects both sides.
//!
//! Modules: `servers` starts clusters, `run` makes one measurement, `counters` and `idle` observe the
//! servers around it, `session` collects the runs; `comparison` measures for the goals, with `bulk`,
//! `store`, `disk`, `echo` and `visibility`; `growth` measures series, `security` the cost of TLS and
//! grants, `http`, `traces` and `schema` theirs, and `versus` two servers;
//! `quantity` and `goals` evaluate results, `report` and `plot` show
//! them, `results` stores them.
//!
//! Invariants:
//! * The exit code does not depend on timings. It is 1 only if a measurement failed.
//! * Tables and plots depend only on stored results, so they can be made again without measuring.
//!
//! Not here: the load generator (`src/tools/bench`), and benchmarks of single functions (`benches/*.rs`).

mod bulk;
mod comparison;
mod counters;
mod disk;
mod docs;
mod echo;
mod goals;
mod growth;
mod http;
mod idle;
mod plot;
mod progress;
mod quantity;
mod report;
mod results;
mod run;
mod schema;
mod security;
mod servers;
mod session;
mod statistics;
mod store;
mod traces;
mod versus;
mod visibility;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum as _};
use tokio::signal::unix::{SignalKind, signal};
use tombolo_bench::BenchArgs;

use crate::comparison::Group;
use crate::growth::Series;
use crate::results::{Header, Results};
use crate::run::Run;
use crate::servers::Environment;
use crate::session::{Options, Session};
use crate::versus::VersusArgs;

const REMOVE_ATTEMPTS: u32 = 50;
const REMOVE_INTERVAL: Duration = Duration::from_millis(100);

/// Compares Tombolo with etcd on this machine, and measures how it scales
#[derive(Debug, Parser)]
#[command(bin_name = "scripts/bench", args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    goals: GoalsArgs,
    #[command(flatten)]
    args: MeasureArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare with etcd, and show which goals are met (the default; takes about 45 minutes)
    Goals {
        #[command(flatten)]
        goals: GoalsArgs,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Compare two servers, or two settings, under one load (about a minute)
    Versus {
        #[command(flatten)]
        versus: VersusArgs,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Measure with more and more keys, shards, regions, clients, or larger values (about 20 minutes)
    Growth {
        /// The series to measure; all by default
        #[arg(value_enum)]
        series: Vec<Series>,
        /// Largest number of keys
        #[arg(long, value_name = "N", default_value_t = growth::MANY_KEYS)]
        keys: u64,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Compare puts without security, with TLS, and with a token and grants (about two minutes)
    Security(MeasureArgs),
    /// Compare the CPU time of gets over HTTP and gRPC (about a minute)
    Http(MeasureArgs),
    /// Compare the CPU time of puts with and without tracing (about two minutes)
    Traces(MeasureArgs),
    /// Compare the CPU time of puts of documents with and without a schema (about two minutes)
    Schema(MeasureArgs),
    /// Update tables and plots in docs/reference/performance.md from stored results
    Plots,
    /// Runs the server of `echo`
    #[command(hide = true)]
    Echo { address: SocketAddr },
    /// Generates load, like `tombolo bench`
    #[command(hide = true)]
    Load(Box<BenchArgs>),
}

#[derive(Clone, Debug, Args)]
struct GoalsArgs {
    /// Measure only these groups; separate by commas. --save keeps the stored results of the others
    #[arg(long, value_enum, value_name = "GROUP", value_delimiter = ',')]
    only: Vec<Group>,
    /// Largest number of keys, for the groups `keys` and `store`
    #[arg(long, value_name = "N", default_value_t = growth::MANY_KEYS, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
}

#[derive(Clone, Copy, Debug, Args)]
struct MeasureArgs {
    /// Number of rounds [default: 3; for security, http, traces and schema, 5]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Duration of each measurement, after a warm-up of a second [default: 30; for versus,
    /// security, http, traces and schema, 3; for growth, 1]
    #[arg(long, visible_alias = "secs", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: Option<u32>,
    /// Number of shards [default: the server's]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Worker threads of the load generator [default: one for each processor]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    generator_threads: Option<u16>,
    /// Measure little, to try whether everything works (a few minutes)
    #[arg(long)]
    quick: bool,
    /// Store the results in docs/reference/performance, and update docs/reference/performance.md
    #[arg(long)]
    save: bool,
}

impl MeasureArgs {
    fn options(self, rounds: u32, seconds: u32) -> Options {
        let (rounds, seconds) = if self.quick { (1, 1) } else { (rounds, seconds) };
        Options {
            rounds: self.rounds.unwrap_or(rounds),
            seconds: self.seconds.unwrap_or(seconds),
            shards: self.shards,
            is_quick: self.quick,
            generator_threads: self.generator_threads,
        }
    }

    /// Limits the largest number of keys for a quick try.
    fn keys(self, requested: u64) -> u64 {
        if self.quick { requested.min(10 * growth::FEW_KEYS) } else { requested }
    }
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            progress::note(&format!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let command = cli.command.unwrap_or(Command::Goals { goals: cli.goals, args: cli.args });
    match command {
        Command::Plots => return docs::update(),
        Command::Echo { address } => return runtime.block_on(echo::serve(address)),
        Command::Load(args) => {
            return runtime.block_on(tombolo_bench::run(*args, &mut std::io::stdout()));
        }
        Command::Goals { .. }
        | Command::Versus { .. }
        | Command::Growth { .. }
        | Command::Security(_)
        | Command::Http(_)
        | Command::Schema(_)
        | Command::Traces(_) => {}
    }
    let data = tempfile::Builder::new().prefix("tombolo-bench-").tempdir()?;
    let environment = Environment {
        tombolo: program("TOMBOLO").context("TOMBOLO is not set")?,
        baseline: program("TOMBOLO_BASELINE"),
        etcd: program("ETCD").unwrap_or_else(|| "etcd".into()),
        data: data.path().to_owned(),
        settings: String::new(),
    };
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            result = Box::pin(measure(command, environment)) => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    });
    // Kills the servers, which may take a moment to end, and until then write more data.
    drop(runtime);
    for _attempt in 0..REMOVE_ATTEMPTS {
        if std::fs::remove_dir_all(data.path()).is_ok() {
            break;
        }
        std::thread::sleep(REMOVE_INTERVAL);
    }
    result
}

fn program(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from)
}

async fn measure(command: Command, environment: Environment) -> anyhow::Result<()> {
    let mut out = std::io::stdout();
    match command {
        Command::Goals { goals, args } => measure_goals(environment, &goals, args).await?,
        Command::Versus { versus, args } => {
            ensure!(!args.save, "the results of `versus` are not stored");
            let mut session = Session::new(environment, args.options(3, 3));
            versus.measure(&mut session).await?;
            progress::show("");
            write!(out, "{}", versus.summary(&session.runs))?;
        }
        Command::Growth { series, keys, args } => {
            let series = if series.is_empty() { Series::value_variants().to_vec() } else { series };
            let (versions, keys) = (environment.versions()?, args.keys(keys));
            for series in series {
                let mut session = Session::new(environment.clone(), args.options(3, 1));
                series.measure(&mut session, keys).await?;
                progress::show("");
                let results = results_so_far(&session, &versions);
                writeln!(out, "{}\n{}", series.name(), report::details(&results.runs))?;
                if args.save {
                    results.save(&docs::results_of(series.name()))?;
                    docs::update()?;
                }
            }
        }
        Command::Security(args) => {
            let mut session = Session::new(environment, args.options(5, 3));
            security::measure(&mut session).await?;
            show(&session.runs, security::summary)?;
        }
        Command::Http(args) => {
            let mut session = Session::new(environment, args.options(5, 3));
            http::measure(&mut session).await?;
            show(&session.runs, http::summary)?;
        }
        Command::Schema(args) => {
            let mut session = Session::new(environment, args.options(5, 3));
            schema::measure(&mut session).await?;
            show(&session.runs, schema::summary)?;
        }
        Command::Traces(args) => {
            let mut session = Session::new(environment, args.options(5, 3));
            traces::measure(&mut session).await?;
            show(&session.runs, traces::summary)?;
        }
        Command::Plots | Command::Echo { .. } | Command::Load(_) => {}
    }
    Ok(())
}

/// Prints all runs, and their summary.
fn show(runs: &[Run], summary: fn(&[Run]) -> String) -> std::io::Result<()> {
    progress::show("");
    write!(std::io::stdout(), "{}\n{}", report::details(runs), summary(runs))
}

/// Continues after a failure, and shows what was measured before it returns the error.
async fn measure_goals(
    environment: Environment,
    goals: &GoalsArgs,
    args: MeasureArgs,
) -> anyhow::Result<()> {
    let versions = environment.versions()?;
    let mut session = Session::new(environment, args.options(3, 30));
    let mut table = String::new();
    for groups in Group::select(&goals.only).chunk_by(|a, b| a.is_shared() && b.is_shared()) {
        comparison::measure(&mut session, groups, args.keys(goals.keys)).await;
        if session.runs.is_empty() {
            continue;
        }
        let mut results = results_so_far(&session, &versions);
        if args.save
            && let Err(error) = docs::save_goals(&mut results)
        {
            session.fail("saving", &error);
        }
        table = docs::goals(&results);
    }
    progress::show("");
    write!(std::io::stdout(), "{table}")?;
    ensure!(session.failures.is_empty(), "{}", session.failures.join("\n"));
    Ok(())
}

fn results_so_far(session: &Session, versions: &str) -> Results {
    let now = humantime::format_rfc3339(std::time::SystemTime::now()).to_string();
    let header = Header {
        date: now[..10].to_owned(),
        machine: results::machine(),
        versions: versions.to_owned(),
        rounds: session.options.rounds,
        seconds: session.options.seconds,
    };
    Results::new(header, session.runs.clone())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Cli {
        Cli::try_parse_from(line.split_whitespace()).unwrap()
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_options_of_goals_need_no_subcommand() {
        let cli = parse("bench --only gets,puts --secs 5");

        assert_eq!((cli.goals.only, cli.args.seconds), (vec![Group::Gets, Group::Puts], Some(5)));
        assert!(parse("bench goals --seconds 5 --only store").command.is_some());
        assert!(parse("bench versus -a baseline -b shards=16 --target library").command.is_some());
    }
}
