//! Seeded simulation of the catalog: its home moves, and operators decide in any region at any time.
//!
//! The regions run the production rules of `tombolo-core`: the succession of homes, the numbering of
//! namespaces, the planner of policy versions, membership decisions and handshakes. A catalog is a log of
//! entries that regions copy from each other in causal order. Three regions found the cluster, and three
//! more can join, two of which have the same number.
//!
//! Not here: the data of namespaces ([`crate::world`], [`crate::policy`]).

mod region;
mod world;

use std::{collections::BTreeMap, fmt};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use self::{
    region::{FOUNDERS, NUMBERS},
    world::World,
};
use crate::{Violation, minimize::shorten};

/// How often each event happened, by its name.
pub type Counts = BTreeMap<&'static str, u64>;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Mutant {
    /// A region changes the catalog as soon as its configuration names it.
    TrustSetting,
    /// A claim opens without the reports of other regions.
    OpenAtOnce,
    /// A claim opens at once if the former home is fenced.
    FenceIsEnough,
    /// A change is committed although a claim has arrived since it was planned.
    UncheckedCommit,
    /// A new home continues the numbers of a fenced one.
    ContinueRange,
    /// A home on an old disk image continues its numbers.
    TrustImage,
}

/// One event. The first field is the region in which it happens.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Every region pulls from all that it reaches, and does its duty.
    Round,
    Pull(usize, usize),
    Work(usize),
    /// Separates the regions in a set of bits from the others.
    Partition(u8),
    /// Plans a change, and commits it unless it is delayed until the next one.
    Change(usize, Change, bool),
    /// Sets `catalog.home`.
    Configure(usize, usize),
    /// `ctl region move-catalog`, with or without `--force`.
    Move(usize, bool),
    Fence(usize, usize),
    Readmit(usize, usize),
    Recover(usize, usize),
    TakeImage(usize),
    StartFromImage(usize),
}

/// What only the catalog's home may do.
#[derive(Clone, Copy, Debug)]
enum Change {
    Create(u8),
    Version,
    Add(usize),
}

fn generate(seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let (length, fences) = (rng.random_range(40..200), rng.random_range(0.0..1.0));
    let regions = if rng.random() { FOUNDERS } else { NUMBERS.len() };
    let step = |_| {
        let (at, other) = (rng.random_range(0..regions), rng.random_range(0..regions));
        match rng.random_range(0..100) {
            0..14 => Step::Pull(at, other),
            14..22 => Step::Work(at),
            22..25 => Step::Partition(rng.random()),
            25..28 => Step::Partition(0),
            28..44 => Step::Change(at, Change::Create(rng.random_range(0..20)), rng.random()),
            44..52 => Step::Change(at, Change::Version, rng.random()),
            52..58 => Step::Change(at % FOUNDERS, Change::Add(other), false),
            58..60 => Step::Configure(at, at),
            60..62 => Step::Configure(at, 0),
            62..67 => Step::Move(at, rng.random_bool(fences / 2.0)),
            67..70 if rng.random_bool(fences) => Step::Fence(at, other),
            70..76 => Step::Readmit(at, other),
            76..78 if rng.random_bool(fences) => Step::Recover(at, other),
            78..81 => Step::TakeImage(at),
            81..84 => Step::StartFromImage(at),
            _ => Step::Round,
        }
    };
    (0..length).map(step).collect()
}

/// A history that violates an invariant, after minimization.
#[derive(Clone, Debug)]
pub struct Failure {
    pub violation: Violation,
    seed: u64,
    mutant: Option<Mutant>,
    steps: Vec<Step>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { violation, seed, mutant, steps } = self;
        writeln!(f, "{}\n  {}", violation.invariant, violation.observation)?;
        writeln!(f, "the shortest history found, {} steps:", steps.len())?;
        steps.iter().try_for_each(|step| writeln!(f, "  {step:?}"))?;
        write!(f, "replay: cargo run -p tombolo-sim -- --catalog --seed {seed}")?;
        mutant.map_or(Ok(()), |it| write!(f, " --catalog-mutant {it:?}"))
    }
}

/// Runs the history of a seed, and adds its events to `counts`.
///
/// # Errors
/// The minimized history and its violation.
pub fn check(seed: u64, mutant: Option<Mutant>, counts: &mut Counts) -> Result<(), Box<Failure>> {
    let (steps, run) = (generate(seed), |steps: &[Step]| World::new(seed, mutant).run(steps));
    let events = run(&steps).map_err(|violation| {
        let (steps, violation) = shorten(steps, violation, |steps| run(&steps).err());
        Box::new(Failure { violation, seed, mutant, steps })
    })?;
    events.into_iter().for_each(|(name, count)| *counts.entry(name).or_default() += count);
    Ok(())
}
