//! Incidents: rare steps that are woven into the histories of every theme.

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::step::{ALL, KEYS, Step};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// An operator copies a region's disks, and makes a backup of it.
    Save(usize),
    /// A region starts again with all that it had.
    Restart(usize),
    /// A region starts from its last disk image.
    Rewind(usize),
    /// A region loses its disks, restores the last backup of a region, and is recovered.
    Restore {
        at: usize,
        of: usize,
    },
    /// A new cluster restores the last backup of a region.
    RestoreAlone(usize),
    DeleteNamespace,
    /// A region's next repair stops after its first record.
    Interrupt(usize),
    /// A schedule begins or ceases to limit a region to one change in a message.
    Pace(usize),
    /// A region forwards a client's write to the home that it knows.
    Forward {
        at: usize,
        key: usize,
    },
    /// A region seals a shard, and starts its children.
    Split {
        at: usize,
        shard: u16,
    },
    /// These shards of a region run no tasks, until the next such step.
    Neglect {
        at: usize,
        shards: u8,
    },
}

/// Inserts incidents, each of which is a few steps in their order.
pub(super) fn weave(steps: &mut Vec<Step>, regions: usize, seed: u64) {
    let mut random = StdRng::seed_from_u64(!seed);
    for _ in 0..8 {
        let [at, of] = [(); 2].map(|()| random.random_range(0..regions));
        let (key, just) = (random.random_range(0..KEYS.len()), Step::Incident);
        let save = |at| just(Incident::Save(at));
        let story = match random.random_range(0..32) {
            0..8 => vec![save(at), just(Incident::Rewind(at)), Step::Round(ALL), Step::Recover(at)],
            8..10 => vec![save(at), just(Incident::Restore { at, of: at })],
            10..12 => vec![save(of), just(Incident::Restore { at, of })],
            12..15 => vec![save(at), just(Incident::RestoreAlone(at))],
            15..19 => vec![just(Incident::Restart(at))],
            19..23 => vec![just(Incident::Interrupt(at))],
            23..26 => vec![just(Incident::Pace(at))],
            26 => vec![just(Incident::DeleteNamespace)],
            _ => vec![just(Incident::Forward { at, key }); 3],
        };
        let mut position = random.random_range(0..steps.len());
        for step in story {
            steps.insert(position, step);
            position = (position + random.random_range(1..40)).min(steps.len());
        }
    }
}

/// Inserts one or two doublings. The regions split almost together, or far apart.
pub(super) fn weave_splits(steps: &mut Vec<Step>, regions: usize, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed.rotate_left(32) ^ 1);
    let parents = [1, 1, 3][random.random_range(0..3)];
    let spread = [4, 25, 80][random.random_range(0..3)];
    let start = random.random_range(0..steps.len() * 3 / 4);
    for at in 0..regions {
        let splits = (0..parents).map(|shard| Incident::Split { at, shard });
        let lag = [random.random::<u8>() & !1, 0].map(|shards| Incident::Neglect { at, shards });
        let mut position = start;
        // Twice, because an old image or a backup may undo the first ones.
        for incident in splits.clone().chain(lag).chain(splits) {
            position = (position + random.random_range(1..spread)).min(steps.len());
            steps.insert(position, Step::Incident(incident));
        }
    }
}
