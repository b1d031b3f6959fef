//! Minimizes a failing history: removes all steps that are not necessary for the failure.
//!
//! Source: Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input" (2002),
//! ddmin.

use crate::{Failure, History, Mutant, Violation, World, run_history};

/// Maximum number of histories to try.
const TRIES_MAX: usize = 4_000;

/// Returns the shortest history found that violates the same invariant.
pub fn minimize(
    seed: u64,
    history: History,
    mutant: Option<Mutant>,
    violation: Violation,
) -> Failure {
    let run = |steps| run_history(&History { steps, ..history.clone() }, mutant).err();
    let (steps, violation) = shorten(history.steps.clone(), violation, run);
    let history = History { steps, ..history };
    let mut world = World::new(&history, mutant);
    world.enable_trace();
    let _ = world.run(&history);
    Failure {
        seed,
        regions: history.regions,
        mutant,
        violation,
        history,
        trace: world.take_trace(),
    }
}

/// Returns the fewest steps found with which `run` violates the same invariant.
pub(crate) fn shorten<S: Clone>(
    mut steps: Vec<S>,
    mut violation: Violation,
    run: impl Fn(Vec<S>) -> Option<Violation>,
) -> (Vec<S>, Violation) {
    steps.truncate(violation.step + 1);
    let mut tries = 0;
    let mut chunk = steps.len().div_ceil(2).max(1);
    loop {
        let (mut start, mut is_shorter) = (0, false);
        while start < steps.len() && tries < TRIES_MAX {
            let mut candidate = steps.clone();
            candidate.drain(start..(start + chunk).min(candidate.len()));
            tries += 1;
            match run(candidate.clone()).filter(|it| it.invariant == violation.invariant) {
                Some(earlier) => {
                    candidate.truncate(earlier.step + 1);
                    (steps, violation, is_shorter) = (candidate, earlier, true);
                }
                None => start += chunk,
            }
        }
        if tries >= TRIES_MAX || (chunk == 1 && !is_shorter) {
            return (steps, violation);
        }
        chunk = if is_shorter { chunk } else { chunk.div_ceil(2).max(1) };
        chunk = chunk.min(steps.len().max(1));
    }
}
