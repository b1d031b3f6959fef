//! Seeded simulation of commits over several shards, in two regions without a home.
//!
//! The shards run the production state machine, and clients the production coordinator ([`tombolo_core::commit`]). Steps
//! are lost, delayed and repeated. Coordinators crash, clocks differ, leaders change, shards split, links pause or repair,
//! and a region may be lost. Every fourth history is *calm*: it has no faults and no timers, which could hide a deadlock.
//!
//! Reading order: `world`, `network`, `clients`, `leaders`, `checks`.
//!
//! Not here: typed values, expiry, policies and membership beside a prepared part (the tests of `tombolo_core::execute`).

mod checks;
mod clients;
mod clock;
mod leaders;
mod network;
mod world;

use std::{fmt, rc::Rc};

use self::world::Sim;
pub use crate::catalog::Counts;

use crate::invariant::Invariant;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Mutant {
    /// A `Prepare` locks only the keys that it writes.
    UnlockedChecks,
    /// A linearizable read does not wait for prepared parts.
    ReadIgnoresParts,
    /// `Resolve` answers "aborted" without recording it.
    ResolveRecordsNothing,
    /// `Forget` does not raise the floor.
    NoFloor,
    /// A refused `Decide` leaves no verdict.
    RefusalNotRecorded,
    /// The coordinator aborts when a `Decide` has no reply.
    AbortOnTimeout,
    /// A verdict is forgotten before its parts have finished.
    ForgetEarly,
    /// `Finish` also executes a second `Prepare` of the attempt.
    FinishIgnoresNumber,
    /// A new leader does not know the locks.
    LocksInMemory,
    /// A shard splits while it has a part.
    SealOverPart,
    ChildrenLackVerdicts,
    IngestIgnoresLocks,
    /// A repair advances while there is a part.
    RepairIgnoresParts,
    /// A repeat reports success when one part has a result.
    OneResultIsEnough,
    /// A repeat reports failed checks although a part has arrived.
    FalseAfterPart,
    /// A survivor executes missing parts without their checks.
    CompleteUnchecked,
    /// A change names one hash for each part, not for each written key.
    OneHashPerPart,
    /// A link holds a part back until the other parts are next on their links.
    LinkHoldsParts,
    /// Parallel `Prepare`s wait for locks.
    UnorderedWaits,
    /// A backup does not compare the numbers of steps after its snapshots.
    BackupNotValidated,
}

/// A history that violates an invariant.
#[derive(Clone, Debug)]
pub struct Failure {
    pub invariant: Invariant,
    observation: String,
    seed: u64,
    mutant: Option<Mutant>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, observation, seed, mutant } = self;
        write!(
            f,
            "{invariant}\n  {observation}\nreplay: cargo run -p tombolo-sim -- --commits --verbose --seed {seed}"
        )?;
        mutant.map_or(Ok(()), |it| write!(f, " --commit-mutant {it:?}"))
    }
}

/// Runs the history of a seed, and adds its events to `counts`. `trace` gets a line for each command.
///
/// # Errors
/// The first violation.
pub fn check(
    seed: u64,
    mutant: Option<Mutant>,
    counts: &mut Counts,
    trace: Option<&mut Vec<String>>,
) -> Result<(), Failure> {
    let sim = Rc::new(Sim::new(seed, mutant, trace.is_some()));
    sim.play();
    let mut world = sim.world.borrow_mut();
    world.check_end();
    world.counts.iter().for_each(|(name, count)| *counts.entry(name).or_default() += count);
    if let Some(trace) = trace {
        trace.extend(world.trace.take().unwrap_or_default());
    }
    world.violation.take().map_or(Ok(()), |(invariant, observation)| {
        Err(Failure { invariant, observation, seed, mutant })
    })
}
