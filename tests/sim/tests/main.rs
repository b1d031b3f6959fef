//! The seeds of every test run. The command line runs any number of them.

mod catalog;
mod commits;
mod invariant;
mod policies;
mod regions;
mod splits;

const SEEDS_MIN: u64 = 100;
const SEEDS_MAX: u64 = 1_000;
/// How often each kind of event must happen. Histories without faults would prove nothing.
const EVENTS_MIN: u64 = 3;

/// Runs seeds until each kind of event has happened often enough. `run` returns the totals so far.
fn run_until_covered(mut run: impl FnMut(u64) -> Vec<(&'static str, u64)>) {
    let mut rare = Vec::new();
    for seed in 0..SEEDS_MAX {
        rare = run(seed);
        rare.retain(|&(_, count)| count < EVENTS_MIN);
        if rare.is_empty() && SEEDS_MIN <= seed + 1 {
            return;
        }
    }
    panic!("too few in {SEEDS_MAX} histories: {rare:?}");
}
