//! Histories in which shards split.
//!
//! Only shards with equal ids talk, so what happens in a shard does not depend on its sibling. A history
//! therefore follows one key: each region simulates the shard that has this key. At first that is the only
//! shard, which also has the catalog. Along such a line of shards, a dot still identifies one write.

use rand::{Rng, SeedableRng, rngs::StdRng};
use tombolo_core::split::ShardTree;

use crate::step::{Event, History, RegionIndex, Step};

/// The number of clients that read with a session token.
pub const SESSIONS: u8 = 3;

pub fn tree() -> ShardTree {
    ShardTree::new(1)
}

impl History {
    /// Adds up to three doublings, which each region carries out at its own time, and reads of sessions.
    #[must_use]
    pub fn with_splits(self, seed: u64) -> Self {
        let mut random =
            StdRng::seed_from_u64(seed.rotate_left(8) ^ (u64::from(self.regions) << 56));
        let regions = RegionIndex::try_from(self.regions).unwrap_or(RegionIndex::MAX - 1);
        let decided_at: Vec<usize> = (0..random.random_range(1..=3))
            .map(|_| random.random_range(0..=self.steps.len()))
            .collect();
        // Some regions follow a decision at once, and others only after the next one.
        let delays: Vec<u32> =
            (0..=regions).map(|_| [3, 10, 10, 60][random.random_range(0..4)]).collect();
        let mut steps = Vec::with_capacity(self.steps.len() * 2);
        for (index, &step) in self.steps.iter().enumerate() {
            steps.push(step);
            let mut add = |event| steps.push(Step { wait_ms: 0, event });
            let count = 1 << decided_at.iter().filter(|&&it| it <= index).count();
            for (at, &delay) in (0..).zip(&delays) {
                if 1 < count && random.random_ratio(1, delay) {
                    add(Event::Split { at, count, commits: random.random() });
                }
            }
            if random.random_ratio(1, 10) {
                let at = random.random_range(0..=regions);
                add(Event::Read { at, session: random.random_range(0..SESSIONS) });
            }
        }
        Self { steps, followed_key: random.random_range(0..2), ..self }
    }
}
