//! `scripts/bench`: measures whole clusters on this machine.
//!
//! Each measurement runs the load generator in its own process against servers that this program starts.
//! What is compared alternates in rounds where that is cheap, so that other load on the machine
//! affects both sides.
//!
//! Modules: `servers`, `variant` and `cgroup` start clusters, `run` makes one measurement, `counters`, `idle`
//! and `processors` observe the servers around it, `session` collects the runs. `open_loop` and `sender` put
//! values from this process. `comparison` measures against etcd, with `latency`, `store`, `disk` and `visibility`;
//! `commits` measures atomic writes; `growth` measures series; `versus` compares servers, and has `presets`.
//! `moves` moves a home between regions. `scale` and `join` add nodes, `split` adds shards, `tenants` namespaces, and
//! `overload` too many puts. `phases` observes a join or a split, on data of a given `size`. `limits` fills a node, or
//! runs for long. `report`, `goals` and `plot` show each `quantity`, and `results` and `docs` store them.
//!
//! Invariants:
//! * The exit code does not depend on timings. It is 1 only if a measurement failed.
//! * Tables and plots depend only on stored results, so they can be made again without measuring.
//!
//! Not here: the load generator (`src/tools/bench`), and benchmarks of single functions (`benches/*.rs`).

mod calls;
mod cgroup;
mod commits;
mod comparison;
mod counters;
mod disk;
mod docs;
mod goals;
mod growth;
mod idle;
mod join;
mod latency;
mod limits;
mod moves;
mod open_loop;
mod overload;
mod phases;
mod plot;
mod presets;
mod processors;
mod progress;
mod quantity;
mod report;
mod results;
mod run;
mod scale;
mod sender;
mod servers;
mod session;
mod size;
mod split;
mod statistics;
mod store;
mod tenants;
mod usage;
mod variant;
mod versus;
mod visibility;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum as _};
use tokio::signal::unix::{SignalKind, signal};
use tombolo_bench::BenchArgs;

use crate::comparison::Group;
use crate::goals::Figure;
use crate::growth::Series;
use crate::presets::Preset;
use crate::results::{Header, Results};
use crate::servers::Environment;
use crate::session::{Options, Session};
use crate::size::SizeArgs;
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
    groups: GroupArgs,
    #[command(flatten)]
    args: MeasureArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare with etcd (the default; takes over an hour)
    Etcd {
        #[command(flatten)]
        groups: GroupArgs,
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
    /// Compare commits in one shard, in two shards and in etcd, and count contended transfers (about five minutes)
    Commits(MeasureArgs),
    /// Measure with more and more keys, shards, regions, clients, or larger values (about 20 minutes)
    Growth {
        /// The series to measure; all by default
        #[arg(value_enum)]
        series: Vec<Series>,
        /// Largest number of keys
        #[arg(long, value_name = "N", default_value_t = growth::MANY_KEYS)]
        keys: u64,
        /// Store the results in docs/reference/performance, and update docs/reference/performance.md
        #[arg(long)]
        save: bool,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Measure the share of the busiest of 3, 6 and 12 nodes, with 48 shards (about five minutes)
    Scale(MeasureArgs),
    /// Let a fourth node join a region with 5 GB while clients write (about 15 minutes, and 25 GB of disk)
    Join(PhaseArgs),
    /// Double the shards of a region with 5 GB while clients write (about 45 minutes, and 35 GB of disk)
    Split(PhaseArgs),
    /// Offer three times the highest rate of puts, and then values of 1 MiB (about seven minutes)
    Overload {
        #[command(flatten)]
        limit: LimitArgs,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Measure the CPU time that namespaces with a quota cost (at most about 20 minutes)
    Tenants {
        /// Number of namespaces
        #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(i64::from(tenants::COUNT_MIN)..=10_000))]
        namespaces: u32,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Measure a put beside many watchers, connections, locks, tokens, elements, siblings or conflicts (about 15 minutes)
    Limits(MeasureArgs),
    /// Show memory and files during a long mixed load
    Soak {
        /// Duration of the load
        #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        minutes: u32,
        #[command(flatten)]
        args: MeasureArgs,
    },
    /// Compare puts without security, with TLS, and with a token and grants (about two minutes)
    Security(MeasureArgs),
    /// Compare the CPU time of puts and gets with and without encrypted files (about five minutes)
    Encryption(MeasureArgs),
    /// Compare the CPU time of gets and puts over HTTP and gRPC (about two minutes)
    Http(MeasureArgs),
    /// Measure for how long planned moves of a home pause writes, with 40 ms between regions
    Move {
        /// Number of moves
        #[arg(long, value_name = "N", env = "TOMBOLO_MOVES", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
        moves: u32,
    },
    /// Update tables and plots in docs/reference/performance.md from stored results
    Plots,
    /// Generates load, like `tombolo bench`
    #[command(hide = true)]
    Load(Box<BenchArgs>),
}

#[derive(Clone, Debug, Args)]
struct GroupArgs {
    /// Measure only these groups; separate by commas. --save keeps the stored results of the others
    #[arg(long, value_enum, value_name = "GROUP", value_delimiter = ',')]
    only: Vec<Group>,
    /// Largest number of keys, for the group `store`
    #[arg(long, value_name = "N", default_value_t = growth::MANY_KEYS, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    #[command(flatten)]
    limit: LimitArgs,
    /// Store the results in docs/reference/performance, and update docs/reference/performance.md
    #[arg(long, conflicts_with = "node_cpu")]
    save: bool,
}

#[derive(Clone, Copy, Debug, Args)]
struct LimitArgs {
    /// Limit each node to this share of one processor; needs root
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(20..=10_000))]
    node_cpu: Option<u32>,
}

#[derive(Clone, Copy, Debug, Args)]
struct PhaseArgs {
    /// Puts per second [default: as many as leave a third of the processors idle]
    #[arg(long, value_name = "CALLS", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: Option<u32>,
    #[command(flatten)]
    size: SizeArgs,
    #[command(flatten)]
    args: MeasureArgs,
}

impl PhaseArgs {
    /// A round is a window before the job.
    fn options(self) -> Options {
        if self.size.is_small() { self.args.options(6, 5) } else { self.args.options(12, 15) }
    }
}

#[derive(Clone, Copy, Debug, Args)]
struct MeasureArgs {
    /// Number of rounds [default: 3; for security, encryption and http, 5; for split and
    /// join, the windows before the job: 12, or 6 with up to a million keys]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Duration of each measurement, after a warm-up of a second [default: 30; for versus,
    /// security, encryption and http, 3; for commits, 10; for overload, 20; for growth, 1;
    /// for split and join, 15, or 5 with up to a million keys]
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
    let command = cli.command.unwrap_or(Command::Etcd { groups: cli.groups, args: cli.args });
    match command {
        Command::Plots => return docs::update(),
        Command::Load(args) => {
            return runtime.block_on(tombolo_bench::run(*args, &mut std::io::stdout()));
        }
        _ => {}
    }
    let data = tempfile::Builder::new().prefix("tombolo-bench-").tempdir()?;
    let environment = Environment {
        tombolo: program("TOMBOLO").context("TOMBOLO is not set")?,
        baseline: program("TOMBOLO_BASELINE"),
        etcd: program("ETCD").unwrap_or_else(|| "etcd".into()),
        data: data.path().to_owned(),
        node_cpu: None,
    };
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::select! {
            result = Box::pin(measure(command, environment)) => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
            _ = hangup.recv() => bail!("the terminal has closed"),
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
    let preset = async |preset: Preset, args: MeasureArgs| {
        Box::pin(preset.measure(&mut Session::new(environment.clone(), args.options(5, 3)))).await
    };
    let text = match command {
        Command::Etcd { groups, args } => return measure_groups(environment, &groups, args).await,
        Command::Growth { series, keys, save, args } => {
            return measure_growth(environment, series, keys, save, args).await;
        }
        Command::Versus { versus, args } => {
            versus.measure(&mut Session::new(environment, args.options(3, 3))).await?
        }
        Command::Commits(args) => {
            Box::pin(commits::measure(&mut Session::new(environment, args.options(3, 10)))).await?
        }
        Command::Scale(args) => {
            scale::shares(&Session::new(environment, args.options(1, 30))).await?
        }
        Command::Join(phase) => {
            let session = Session::new(environment, phase.options());
            with_figures(join::measure(&session, phase.size, phase.rate).await?)
        }
        Command::Split(phase) => {
            let session = Session::new(environment, phase.options());
            with_figures(split::measure(&session, phase.size, phase.rate).await?)
        }
        Command::Overload { limit: LimitArgs { node_cpu }, args } => {
            let environment = Environment { node_cpu, ..environment };
            let mut session = Session::new(environment, args.options(3, 20));
            with_figures(Box::pin(overload::measure(&mut session)).await?)
        }
        Command::Tenants { namespaces, args } => {
            ensure!(args.rounds.is_none(), "`tenants` has only one round");
            let session = Session::new(environment, args.options(1, 30));
            let count = if args.quick { tenants::COUNT_MIN } else { namespaces };
            with_figures((String::new(), Box::pin(tenants::measure(&session, count)).await?))
        }
        Command::Limits(args) => {
            let mut session = Session::new(environment, args.options(3, 3));
            with_figures((String::new(), Box::pin(limits::measure(&mut session)).await?))
        }
        Command::Soak { minutes, args } => {
            let session = Session::new(environment, args.options(12, 8));
            let time = Duration::from_secs(60) * minutes;
            with_figures((String::new(), Box::pin(limits::soak(&session, time)).await?))
        }
        Command::Security(args) => preset(Preset::Security, args).await?,
        Command::Encryption(args) => preset(Preset::Encryption, args).await?,
        Command::Http(args) => preset(Preset::Http, args).await?,
        Command::Move { moves } => moves::measure(&environment, moves).await?,
        Command::Plots | Command::Load(_) => return Ok(()),
    };
    Ok(show(&text)?)
}

fn show(text: &str) -> std::io::Result<()> {
    progress::show("");
    std::io::stdout().write_all(text.as_bytes())
}

/// The text of a measurement of Tombolo against itself, and then its figures.
fn with_figures((text, figures): (String, Vec<Figure>)) -> String {
    if figures.is_empty() {
        progress::note(
            "the machine was overloaded before the job, so this run shows nothing; use a lower --rate",
        );
    }
    report::join([text, goals::table(&figures)])
}

async fn measure_growth(
    environment: Environment,
    series: Vec<Series>,
    keys: u64,
    save: bool,
    args: MeasureArgs,
) -> anyhow::Result<()> {
    let series = if series.is_empty() { Series::value_variants().to_vec() } else { series };
    let (versions, keys) = (environment.versions()?, args.keys(keys));
    for series in series {
        let mut session = Session::new(environment.clone(), args.options(3, 1));
        series.measure(&mut session, keys).await?;
        let results = results_so_far(&session, &versions);
        show(&format!("{}\n{}\n", series.name(), report::details(&results.runs)))?;
        if save {
            results.save(&docs::results_of(series.name()))?;
            docs::update()?;
        }
    }
    Ok(())
}

/// Continues after a failure, and shows what was measured before it returns the error.
async fn measure_groups(
    environment: Environment,
    requested: &GroupArgs,
    args: MeasureArgs,
) -> anyhow::Result<()> {
    let versions = environment.versions()?;
    let node_cpu = requested.limit.node_cpu;
    let environment = Environment { node_cpu, ..environment };
    let mut session = Session::new(environment, args.options(3, 30));
    let mut table = String::new();
    for groups in Group::select(&requested.only).chunk_by(|a, b| a.is_shared() && b.is_shared()) {
        comparison::measure(&mut session, groups, args.keys(requested.keys)).await;
        if session.runs.is_empty() {
            continue;
        }
        let mut results = results_so_far(&session, &versions);
        if requested.save
            && let Err(error) = docs::save_comparison(&mut results)
        {
            session.fail("saving", &error);
        }
        table = docs::comparison(&results);
    }
    show(&table)?;
    ensure!(session.failures.is_empty(), "{}", session.failures.join("\n"));
    Ok(())
}

fn results_so_far(session: &Session, versions: &str) -> Results {
    let now = humantime::format_rfc3339(std::time::SystemTime::now()).to_string();
    let limit =
        session.environment.node_cpu.map(|it| format!(", {it} % of a processor for each node"));
    let header = Header {
        date: now[..10].to_owned(),
        machine: results::machine() + &limit.unwrap_or_default(),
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
    fn the_options_of_the_comparison_need_no_subcommand() {
        let cli = parse("bench --only gets,puts --secs 5");

        assert_eq!((cli.groups.only, cli.args.seconds), (vec![Group::Gets, Group::Puts], Some(5)));
        assert!(parse("bench etcd --seconds 5 --only store").command.is_some());
        assert!(parse("bench versus -a baseline -b shards=16 --target library").command.is_some());
    }
}
