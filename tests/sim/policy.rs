//! Seeded simulation of one namespace's policy, in three to five regions. Each begins with one shard, the
//! catalog's, which may split into two or four.
//!
//! The regions run the production code of `tombolo-core`: the state machine, the planner, the rules of
//! [`tombolo_core::policy::Standing`], reports, the order of changes, and repairs. The simulation
//! replaces the tasks of `tombolo-control` and `tombolo-replication`, and a history determines when each
//! of them runs. The catalog is a set of entries that regions copy from each other in causal order.
//!
//! The checks compare the regions with a complete record of all writes, versions and epochs. They use
//! none of the rules, and every [`Mutant`] is caught (`tests/policies.rs`).
//!
//! Reading order: [`step`], `region`, `world`, `oracle`.
//!
//! Not here: files.

mod catalog;
mod incident;
mod mutant;
mod oracle;
mod region;
pub mod step;
mod world;

use std::{collections::BTreeMap, fmt};

use self::world::World;
pub use self::{incident::Incident, mutant::Mutant, step::History};
use crate::{Violation, minimize::shorten};

/// How often each event happened, by its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    pub fn add(&mut self, other: &Self) {
        for (name, count) in &other.0 {
            *self.0.entry(name).or_default() += count;
        }
    }

    fn count(&mut self, name: &'static str) {
        *self.0.entry(name).or_default() += 1;
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, count)| writeln!(f, "{count:>10} {name}"))
    }
}

/// A history that violates an invariant, after minimization.
#[derive(Clone, Debug)]
pub struct Failure {
    pub seed: u64,
    pub mutant: Option<Mutant>,
    pub violation: Violation,
    pub history: History,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, mutant, violation, history } = self;
        writeln!(f, "{}\n  {}", violation.invariant, violation.observation)?;
        writeln!(f, "the shortest history found, {} steps:", history.steps.len())?;
        trace(history, *mutant).iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        write!(f, "replay: cargo run -p tombolo-sim -- --policies --seed {seed} --verbose")?;
        mutant.map_or(Ok(()), |it| write!(f, " --policy-mutant {}", it.name()))
    }
}

/// Runs a history, and then heals all faults.
///
/// # Errors
/// The first violation.
pub fn run(history: &History, mutant: Option<Mutant>) -> Result<Counts, Violation> {
    World::new(history, mutant).run(&history.steps)
}

/// What happens in a history, up to its first violation.
pub fn trace(history: &History, mutant: Option<Mutant>) -> Vec<String> {
    let mut world = World::new(history, mutant);
    world.trace = Some(vec![format!("{:?}", history.start)]);
    let _ = world.run(&history.steps);
    world.trace.unwrap_or_default()
}

/// Runs the history of a seed, and minimizes it if it fails.
///
/// # Errors
/// The minimized history and its violation.
pub fn check(seed: u64, mutant: Option<Mutant>) -> Result<Counts, Box<Failure>> {
    let history = History::generate(seed, mutant);
    run(&history, mutant).map_err(|violation| {
        let with = |steps| History { start: history.start, steps };
        let (steps, violation) =
            shorten(history.steps.clone(), violation, |steps| run(&with(steps), mutant).err());
        Box::new(Failure { seed, mutant, violation, history: with(steps) })
    })
}
