//! The stages of a request, and the time that it has spent in each.

use std::time::{Duration, Instant};

macro_rules! stages {
    ($($(#[doc = $help:literal])* $stage:ident $name:literal,)*) => {
        /// Something that a request waits for. While it is in several stages, the time counts for the
        /// first of them in this list.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Stage {
            $($(#[doc = $help])* $stage,)*
        }

        impl Stage {
            const ALL: &[Self] = &[$(Self::$stage,)*];

            /// The name of its spans.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$stage => $name,)*
                }
            }
        }
    };
}

stages! {
    /// For this replica to apply what its leader, or the home region, has committed.
    CatchUp "catch_up",
    /// For other regions to apply a write, as the caller has asked.
    AwaitRegions "await_regions",
    /// For the writes that the caller's session or context has seen.
    AwaitSession "await_session",
    /// What another node has waited on the caller's behalf.
    AwaitRemote "await_remote",
    /// For a permit to run.
    Admission "admission",
    /// For the reply of the shard's leader.
    Forward "forward",
    /// For the reply of another region.
    OtherRegion "other_region",
    /// For an election, or the next attempt.
    Retry "retry",
    /// For the namespace's policy to allow a write.
    Policy "policy",
    /// After the start of the node: for other regions, and the comparison of clocks.
    Startup "startup",
    /// For the confirmation of the leader before a linearizable read.
    ReadIndex "read_index",
    /// For data that is not in memory.
    DiskRead "disk_read",
    /// For a command's outcome. Once there is one, the following stages divide this time.
    Raft "raft",
    /// For the round that takes the command.
    RaftBatch "raft_batch",
    /// For the leader's log to be synced.
    RaftSync "raft_sync",
    /// For a majority, and for the earlier entries to be applied.
    RaftCommit "raft_commit",
    /// For the entry to be applied.
    RaftApply "raft_apply",
}

const COUNT: usize = Stage::ALL.len();

/// Divides the time of a request among its stages.
pub(crate) struct Times {
    micros: [u32; COUNT],
    /// How often each stage is entered at present.
    open: [u16; COUNT],
    /// Up to when the time is divided.
    until: Instant,
}

impl Times {
    pub(crate) fn new(start: Instant) -> Self {
        Self { micros: [0; COUNT], open: [0; COUNT], until: start }
    }

    pub(crate) fn enter(&mut self, stage: Stage, now: Instant) {
        self.advance(now);
        self.open[stage as usize] = self.open[stage as usize].saturating_add(1);
    }

    pub(crate) fn leave(&mut self, stage: Stage, now: Instant) {
        self.advance(now);
        self.open[stage as usize] = self.open[stage as usize].saturating_sub(1);
    }

    /// Counts the time up to `now`.
    pub(crate) fn advance(&mut self, now: Instant) {
        if let Some(stage) = self.open.iter().position(|&count| count > 0) {
            let elapsed = micros(now.saturating_duration_since(self.until));
            self.micros[stage] = self.micros[stage].saturating_add(elapsed);
        }
        self.until = now;
    }

    /// Counts up to `time` of one stage for another.
    pub(crate) fn transfer(&mut self, from: Stage, to: Stage, time: Duration) {
        let moved = micros(time).min(self.micros[from as usize]);
        self.micros[from as usize] -= moved;
        self.micros[to as usize] = self.micros[to as usize].saturating_add(moved);
    }

    pub(crate) fn of(&self, stage: Stage) -> Duration {
        Duration::from_micros(self.micros[stage as usize].into())
    }

    /// The stages that have taken any time.
    pub(crate) fn spent(&self) -> impl Iterator<Item = (Stage, Duration)> {
        Stage::ALL.iter().map(|&stage| (stage, self.of(stage))).filter(|(_, it)| !it.is_zero())
    }

    /// The time in all stages.
    pub(crate) fn sum(&self) -> Duration {
        Stage::ALL.iter().map(|&stage| self.of(stage)).sum()
    }

    /// The time of the waits that the caller has asked for.
    pub(crate) fn requested(&self) -> Duration {
        self.of(Stage::AwaitRegions) + self.of(Stage::AwaitSession) + self.of(Stage::AwaitRemote)
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn time_in_overlapping_stages_counts_once() {
        let start = Instant::now();
        let mut times = Times::new(start);
        times.enter(Stage::Forward, start + MS);
        times.enter(Stage::Forward, start + 2 * MS);
        times.leave(Stage::Forward, start + 3 * MS);
        times.enter(Stage::AwaitRegions, start + 5 * MS);
        times.leave(Stage::Forward, start + 8 * MS);
        times.leave(Stage::AwaitRegions, start + 15 * MS);
        times.advance(start + 20 * MS);
        assert_eq!((times.of(Stage::Forward), times.requested()), (4 * MS, 10 * MS));
        assert_eq!(times.sum(), 14 * MS);
    }

    #[test]
    fn a_transfer_moves_no_more_than_the_stage_has() {
        let start = Instant::now();
        let mut times = Times::new(start);
        times.enter(Stage::Forward, start);
        times.leave(Stage::Forward, start + 3 * MS);
        times.transfer(Stage::Forward, Stage::AwaitRemote, Duration::MAX);
        assert_eq!((times.of(Stage::Forward), times.requested()), (Duration::ZERO, 3 * MS));
    }
}
