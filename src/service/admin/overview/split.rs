//! How far the regions have split their shards.

use std::{fmt::Write as _, time::SystemTime};

use tombolo_control::{Control, ShardSplit, SplitPhase};
use tombolo_core::ShardId;
use tombolo_edge::convert::to_millis;
use tombolo_proto::v1 as pb;

use super::Overview;
use crate::cluster::split::{nodes_without_room, room_for};

impl Overview {
    /// The progress of this region.
    pub(super) fn split_progress(&self) -> pb::SplitProgress {
        let control @ Control { shards, splits, .. } = self.gateway.control();
        let (progress, map) = (splits.progress(), shards.topology().splits.map());
        let mut progress = pb::SplitProgress {
            shard_count: progress.count.into(),
            wanted_count: progress.wanted.into(),
            round: progress.round,
            finished: progress.is_finished,
            shards: progress.shards.into_iter().map(encode_shard).collect(),
            idle_seconds: 0.0,
            room_bytes: map.leaves().iter().map(|&id| room_for(shards, id)).max().unwrap_or(0),
            nodes_without_room: nodes_without_room(control),
        };
        if let Some(onset) = state_of(&progress).and_then(|it| self.past.lock().onsets.get(&it)) {
            progress.idle_seconds = to_millis(SystemTime::now()).saturating_sub(onset) as f64 / 1e3;
        }
        progress
    }
}

/// A text that changes whenever a split advances; `None` if it is finished. Its onset is kept like that
/// of a fault, so the restart of a node does not hide a stall.
pub(super) fn state_of(progress: &pb::SplitProgress) -> Option<String> {
    let mut state = format!("split {}", progress.shard_count);
    if 0 < progress.round {
        write!(state, " in round {}", progress.round).ok()?;
    }
    for it in progress.shards.iter().filter(|it| it.phase() != pb::SplitPhase::Queued) {
        // A copy that waits still grows with the clients' writes.
        let is_copying = it.phase() == pb::SplitPhase::Preparing && it.waits_for.is_empty();
        let copied = if is_copying { it.copied_bytes } else { 0 };
        write!(state, " {}:{}:{copied}", it.shard, it.phase).ok()?;
    }
    (!progress.finished).then_some(state)
}

fn encode_shard((id, split): (ShardId, ShardSplit)) -> pb::ShardSplit {
    let phase = match split.phase {
        SplitPhase::Queued => pb::SplitPhase::Queued,
        SplitPhase::Preparing => pb::SplitPhase::Preparing,
        SplitPhase::Prepared => pb::SplitPhase::Prepared,
        SplitPhase::Sealed => pb::SplitPhase::Sealed,
    };
    pb::ShardSplit {
        shard: id.0.into(),
        phase: phase.into(),
        copied_bytes: split.copied_bytes.min(split.total_bytes),
        total_bytes: split.total_bytes,
        waits_for: split.waits_for.unwrap_or_default(),
    }
}

/// The response to `GetSplit`.
pub(super) fn of_all_regions(regions: Vec<pb::RegionOverview>) -> pb::GetSplitResponse {
    let regions = Vec::from_iter(regions.into_iter().filter_map(of_region));
    let progress = || regions.iter().map(|it| it.progress.as_ref());
    let decision = |it: &pb::SplitProgress| (it.round, it.wanted_count);
    let latest @ (round, wanted_count) =
        progress().flatten().map(decision).max().unwrap_or_default();
    let is_done = |it: &pb::SplitProgress| it.finished && decision(it) == latest;
    let finished = progress().all(|it| it.is_some_and(is_done));
    pb::GetSplitResponse { wanted_count, finished, regions, round }
}

/// `None` if another region is fenced or removed.
fn of_region(overview: pb::RegionOverview) -> Option<pb::RegionSplit> {
    let pb::RegionOverview { region, report, report_outdated, report_error, .. } = overview;
    let region = region.filter(|it| {
        it.local || !matches!(it.membership(), pb::Membership::Fenced | pb::Membership::Removed)
    })?;
    let (progress, error) = match report.filter(|_| !report_outdated).map(|it| it.split) {
        Some(Some(progress)) => (Some(progress), String::new()),
        Some(None) => (None, "its release cannot split shards".to_owned()),
        None => (None, report_error),
    };
    Some(pb::RegionSplit { region: region.name, progress, error })
}
