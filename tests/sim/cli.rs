//! The command line of the simulation: runs many seeds, or replays one.

use std::{
    io::{self, Write},
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Parser;
use tombolo_sim::{Counts, History, Mutant, World, catalog, check_history, commits, policy};

/// Runs seeded histories of regions and checks every invariant after every step.
#[derive(Parser)]
#[command(name = "tombolo-sim")]
struct Arguments {
    /// The seed, or the first one
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Number of seeds
    #[arg(long)]
    seeds: Option<u64>,
    /// Run seeds for this many minutes
    #[arg(long, conflicts_with = "seeds")]
    minutes: Option<u64>,
    /// Number of regions; 2, 3 and 5 in turn by default
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=16))]
    regions: Option<u16>,
    /// Enable this bug
    #[arg(long, value_parser = parse_mutant)]
    mutant: Option<Mutant>,
    /// Use the rule json in every history
    #[arg(long, conflicts_with = "policies")]
    documents: bool,
    /// Split the shard up to three times in every history, and read with sessions
    #[arg(long, conflicts_with_all = ["policies", "catalog"])]
    splits: bool,
    /// Run histories of namespace policies, with 3 to 5 regions
    #[arg(long, conflicts_with_all = ["regions", "mutant"])]
    policies: bool,
    /// Enable this bug in the histories of policies
    #[arg(long, requires = "policies", value_parser = parse_policy_mutant)]
    policy_mutant: Option<policy::Mutant>,
    /// Run histories in which the catalog's home moves
    #[arg(long, conflicts_with_all = ["regions", "mutant", "policies", "verbose"])]
    catalog: bool,
    /// Enable this bug in the histories of the catalog
    #[arg(long, requires = "catalog")]
    catalog_mutant: Option<catalog::Mutant>,
    /// Run histories of commits over several shards
    #[arg(long, conflicts_with_all = ["regions", "mutant", "policies", "catalog", "documents", "splits"])]
    commits: bool,
    /// Enable this bug in the histories of commits
    #[arg(long, requires = "commits")]
    commit_mutant: Option<commits::Mutant>,
    /// Print the events of the first history
    #[arg(long)]
    verbose: bool,
}

fn parse_mutant(name: &str) -> Result<Mutant, String> {
    let names = || Mutant::all().map(Mutant::name).collect::<Vec<_>>().join(", ");
    Mutant::named(name).ok_or_else(|| format!("expected one of {}", names()))
}

fn parse_policy_mutant(name: &str) -> Result<policy::Mutant, String> {
    let names = || policy::Mutant::ALL.map(policy::Mutant::name).join(", ");
    let named = policy::Mutant::ALL.into_iter().find(|it| it.name() == name);
    named.ok_or_else(|| format!("expected one of {}", names()))
}

impl Arguments {
    fn history(&self, seed: u64, regions: u16) -> History {
        let history = History::generate(seed, regions);
        let history = if self.splits { history.with_splits(seed) } else { history };
        if self.documents { History { rule: tombolo_core::Rule::Json, ..history } } else { history }
    }

    /// The seeds to run, until their number or the time is reached.
    fn seeds(&self) -> impl Iterator<Item = u64> {
        let started_at = Instant::now();
        let limit = self.minutes.map(|minutes| Duration::from_secs(60 * minutes));
        (self.seed..).take_while(move |seed| match limit {
            Some(limit) => started_at.elapsed() < limit,
            None => seed - self.seed < self.seeds.unwrap_or(1),
        })
    }
}

fn run_policies(arguments: &Arguments, out: &mut impl Write) -> io::Result<ExitCode> {
    let mutant = arguments.policy_mutant;
    if arguments.verbose {
        for line in policy::trace(&policy::History::generate(arguments.seed, mutant), mutant) {
            writeln!(out, "{line}")?;
        }
    }
    let (started_at, mut counts, mut run) = (Instant::now(), policy::Counts::default(), 0);
    for seed in arguments.seeds() {
        match policy::check(seed, mutant) {
            Ok(history_counts) => counts.add(&history_counts),
            Err(failure) => {
                writeln!(out, "{failure}")?;
                return Ok(ExitCode::FAILURE);
            }
        }
        run += 1;
    }
    write!(out, "{run} histories in {:.1} s:\n{counts}", started_at.elapsed().as_secs_f64())?;
    Ok(ExitCode::SUCCESS)
}

fn run_catalog(arguments: &Arguments, out: &mut impl Write) -> io::Result<ExitCode> {
    let mut counts = catalog::Counts::new();
    for seed in arguments.seeds() {
        if let Err(failure) = catalog::check(seed, arguments.catalog_mutant, &mut counts) {
            writeln!(out, "{failure}")?;
            return Ok(ExitCode::FAILURE);
        }
    }
    counts.iter().try_for_each(|(name, count)| writeln!(out, "{count:>10} {name}"))?;
    Ok(ExitCode::SUCCESS)
}

fn run_commits(arguments: &Arguments, out: &mut impl Write) -> io::Result<ExitCode> {
    let mut counts = commits::Counts::new();
    for seed in arguments.seeds() {
        let (mut lines, is_traced) = (Vec::new(), arguments.verbose && seed == arguments.seed);
        let result = commits::check(
            seed,
            arguments.commit_mutant,
            &mut counts,
            is_traced.then_some(&mut lines),
        );
        lines.iter().try_for_each(|line| writeln!(out, "{line}"))?;
        if let Err(failure) = result {
            writeln!(out, "{failure}")?;
            return Ok(ExitCode::FAILURE);
        }
    }
    counts.iter().try_for_each(|(name, count)| writeln!(out, "{count:>10} {name}"))?;
    Ok(ExitCode::SUCCESS)
}

fn main() -> io::Result<ExitCode> {
    let arguments = Arguments::parse();
    let mut out = io::stdout().lock();
    if arguments.catalog {
        return run_catalog(&arguments, &mut out);
    }
    if arguments.commits {
        return run_commits(&arguments, &mut out);
    }
    if arguments.policies {
        return run_policies(&arguments, &mut out);
    }
    if arguments.verbose {
        let regions = arguments.regions.unwrap_or(3);
        let history = arguments.history(arguments.seed, regions);
        let mut world = World::new(&history, arguments.mutant);
        world.enable_trace();
        let result = world.run(&history);
        for line in world.take_trace() {
            writeln!(out, "{line}")?;
        }
        writeln!(out, "{result:#?}")?;
    }
    let started_at = Instant::now();
    let mut counts = Counts::default();
    let mut run = 0;
    for seed in arguments.seeds() {
        let regions =
            arguments.regions.unwrap_or([2, 3, 5][usize::try_from(seed % 3).unwrap_or(0)]);
        match check_history(seed, arguments.history(seed, regions), arguments.mutant) {
            Ok(history_counts) => counts.add(&history_counts),
            Err(failure) => {
                writeln!(out, "{failure}")?;
                return Ok(ExitCode::FAILURE);
            }
        }
        run += 1;
    }
    writeln!(out, "{run} histories in {:.1} s: {counts:#?}", started_at.elapsed().as_secs_f64())?;
    Ok(ExitCode::SUCCESS)
}
