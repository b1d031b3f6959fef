//! Seeded simulation: several regions under faults, with one history for each seed.
//!
//! The regions run the production code of `tombolo-core`: the state machine, the order in which
//! changes are sent ([`tombolo_core::outgoing`]) and applied ([`tombolo_core::pending`]), the
//! selection of relays, the stable frontier, and the comparison and merging of repairs. The
//! simulation replaces the rest of the server, without tasks and sockets: a queue for each region's
//! Raft log, streams whose messages arrive when the history determines, and leader state that is
//! lost in a crash.
//!
//! A history is a list of [`Step`]s that contain every choice, so any part of it is a history, too.
//! This allows [`minimize`] to shorten failing ones. After every step, and again after all faults
//! are healed, the simulation compares the regions with a complete record of all writes
//! ([`oracle`]), and checks each [`Invariant`].
//!
//! Invariants:
//! * One seed gives one history and one outcome: no clock, no hash-map order, no threads.
//! * The checks do not use the code that they check.
//! * The checks are effective: every [`Mutant`] is caught (`tests/regions.rs`).
//!
//! Reading order: [`step`], [`region`], [`link`], [`repair`], [`world`], [`oracle`], [`split`]. Namespace
//! policies have a simulation of their own, [`policy`], and so have the [`catalog`] and [`commits`] over several shards.
//!
//! Not here: Raft, disks, and the tasks around the core, which `tests/cluster.rs` tests with real nodes.
//! See `docs/internals/testing.md`.

pub mod catalog;
pub mod commits;
pub mod damage;
pub mod documents;
pub mod indexes;
pub mod invariant;
pub mod link;
pub mod minimize;
pub mod mutant;
pub mod oracle;
pub mod policy;
pub mod region;
pub mod repair;
pub mod split;
pub mod step;
pub mod world;

use crate::invariant::Invariant;

pub use mutant::Mutant;
pub use step::{History, Step};
pub use world::{Counts, World};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub observation: String,
    /// The index of the step; the number of steps if it happened after healing.
    pub step: usize,
}

/// A history that violates an invariant, after minimization.
#[derive(Clone, Debug)]
pub struct Failure {
    pub seed: u64,
    pub regions: u16,
    pub mutant: Option<Mutant>,
    pub violation: Violation,
    pub history: History,
    /// What happened in the history, one line for each step.
    pub trace: Vec<String>,
}

/// Runs the history of a seed.
///
/// # Errors
/// The first violation.
pub fn run(seed: u64, regions: u16, mutant: Option<Mutant>) -> Result<Counts, Violation> {
    run_history(&History::generate(seed, regions), mutant)
}

/// Runs a history.
///
/// # Errors
/// The first violation.
pub fn run_history(history: &History, mutant: Option<Mutant>) -> Result<Counts, Violation> {
    World::new(history, mutant).run(history)
}

/// Runs the history of a seed, and minimizes it if it fails.
///
/// # Errors
/// The minimized history and its violation.
pub fn check(seed: u64, regions: u16, mutant: Option<Mutant>) -> Result<Counts, Box<Failure>> {
    check_history(seed, History::generate(seed, regions), mutant)
}

/// Like [`check`], for a variant of the seed's history.
///
/// # Errors
/// The minimized history and its violation.
pub fn check_history(
    seed: u64,
    history: History,
    mutant: Option<Mutant>,
) -> Result<Counts, Box<Failure>> {
    run_history(&history, mutant)
        .map_err(|violation| Box::new(minimize::minimize(seed, history, mutant, violation)))
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { seed, regions, violation, history, trace, .. } = self;
        writeln!(f, "{}", violation.invariant)?;
        writeln!(f, "  {}", violation.observation)?;
        writeln!(f, "seed {seed}, {regions} regions, rule {}", history.rule.name())?;
        writeln!(f, "the shortest history found, {} steps:", history.steps.len())?;
        for line in trace {
            writeln!(f, "  {line}")?;
        }
        write!(
            f,
            "replay: cargo run -p tombolo-sim -- --seed {seed} --regions {regions} --verbose"
        )?;
        if history.rule == tombolo_core::Rule::Json {
            write!(f, " --documents")?;
        }
        if history
            .steps
            .iter()
            .any(|it| matches!(it.event, step::Event::Split { .. } | step::Event::Read { .. }))
        {
            write!(f, " --splits")?;
        }
        match self.mutant {
            Some(mutant) => writeln!(f, " --mutant {}", mutant.name()),
            None => writeln!(f),
        }
    }
}
