//! How far a region has split, and what it waits for.

use std::collections::BTreeMap;

use tombolo_core::{ShardId, allocator::Blocker, roster::Roster, split::ShardMap};

use super::Splits;

/// The phases of a shard that must split, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SplitPhase {
    /// It waits for shards with lower ids.
    #[default]
    Queued,
    Preparing,
    Prepared,
    /// Its children are starting.
    Sealed,
}

impl SplitPhase {
    /// The phase of a replica whose turn has come.
    pub const fn of_replica(is_prepared: bool, is_sealed: bool) -> Self {
        match (is_prepared, is_sealed) {
            (_, true) => Self::Sealed,
            (true, false) => Self::Prepared,
            (false, false) => Self::Preparing,
        }
    }
}

/// The split of one shard: on one node, or on the slowest of its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardSplit {
    pub phase: SplitPhase,
    pub copied_bytes: u64,
    pub total_bytes: u64,
    /// `None` while it advances, or only waits for its turn.
    pub waits_for: Option<String>,
    /// Whether it is prepared, and the seal need not wait for its flush.
    pub is_flushed: bool,
    /// Whether it leads the shard, and seals it as soon as the roster allows that and the voters have flushed.
    pub awaits_flushes: bool,
}

/// The split of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitProgress {
    /// The number of shards with users' keys in the roster.
    pub count: u16,
    pub wanted: u16,
    /// [`tombolo_core::split::SplitDecision::round`].
    pub round: u32,
    pub is_finished: bool,
    /// Those of the roster's shards that must split.
    pub shards: BTreeMap<ShardId, ShardSplit>,
}

impl Splits {
    /// How far this region has split, according to the last reports of its nodes.
    pub fn progress(&self) -> SplitProgress {
        let (roster, known) = (self.shards.roster(), self.shards.topology().splits.map());
        let replaced = roster.shard_map(known.tree());
        let wanted = roster.wanted_count(known.tree());
        let due = replaced.to_split(wanted);
        SplitProgress {
            count: replaced.count().try_into().unwrap_or(u16::MAX),
            wanted,
            round: roster.split_decision(known.tree()).round,
            is_finished: due.is_empty(),
            shards: due.into_iter().map(|id| (id, of_shard(self, &roster, &known, id))).collect(),
        }
    }
}

fn of_shard(splits: &Splits, roster: &Roster, known: &ShardMap, id: ShardId) -> ShardSplit {
    if !roster.is_placed() {
        return ShardSplit {
            waits_for: Some(Blocker::NotPlaced.to_string()),
            ..Default::default()
        };
    }
    let mut hosts = roster.hosts(id);
    hosts.retain(|&node| splits.placement.responds(node));
    let reports: Vec<_> =
        hosts.iter().map(|&node| splits.report(node, id).unwrap_or_default()).collect();
    let begun = reports.iter().filter(|it| it.phase != SplitPhase::Queued);
    let mut split = begun.min_by_key(|it| (it.phase, it.copied_bytes)).cloned().unwrap_or_default();
    let (mut needed, mut late) = (vec![id], None);
    if known.has_split(id) {
        split.phase = SplitPhase::Sealed;
        needed = [known.leaves_of(id), vec![known.tree().catalog()]].concat();
        let is_late =
            |it: &ShardSplit| matches!(it.phase, SplitPhase::Preparing | SplitPhase::Prepared);
        late = hosts.iter().zip(&reports).find(|(_, it)| is_late(it)).map(|(node, _)| *node);
    } else if reports.iter().any(|it| it.phase == SplitPhase::Queued) {
        split.phase = split.phase.min(SplitPhase::Preparing);
    }
    let building = hosts.iter().zip(&reports).find(|(_, it)| it.phase == SplitPhase::Sealed);
    let building =
        building.map(|(node, _)| format!("node {node} is building the children of shard {id}"));
    split.waits_for = reports.into_iter().find_map(|it| it.waits_for).or_else(|| {
        match needed.into_iter().find(|&it| splits.shards.status_of(it).is_none()) {
            Some(new) if splits.shards.topology().splits.is_starting(new) => {
                Some(format!("shard {new} is starting"))
            }
            _ if building.is_some() => building,
            Some(leaderless) => Some(format!("shard {leaderless} has no leader")),
            None => late.map(|node| format!("node {node} has not applied the seal of shard {id}")),
        }
    });
    split
}
