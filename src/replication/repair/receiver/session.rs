//! Stages the differences that a repair receives, in pages and with pauses, and advances the frontier.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    codec::Added,
    command::{Advance, AdvanceOutcome, Merge, MergeOutcome, ResultsChange},
    ledger::LedgerEntry,
    repair::{self, MissingCause, RecordDiff},
};

use super::{
    Purpose, Repair, RepairError, broken,
    comparison::{Comparison, decode_diff},
};
use crate::{
    config::{
        LIVE_MERGE_BYTES_MAX, LIVE_MERGE_RECORDS_MAX, LIVE_PAUSE_FACTOR, LIVE_REPAIR_TIME_MAX,
        LIVE_WRITE_AGE_MAX, MERGE_BYTES_MAX, MERGE_PAUSE_MAX, MERGE_TIMEOUT,
    },
    repair::{late::LateReceiver, results},
    status::RepairProgress,
    wire,
};

/// Pages are sized to take this long, because a client's write may have to wait for one.
const PAGE_TIME: Duration = Duration::from_millis(50);
/// The same while clients write.
const LIVE_PAGE_TIME: Duration = Duration::from_millis(10);
const SCALE_MAX: usize = 256;
/// A slow link fills no page for long, and a broken connection would lose all of it.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum Item {
    OutdatedKey(Bytes),
    Diff(RecordDiff),
    LedgerEntry(LedgerEntry),
}

/// The content of one log entry.
#[derive(Default)]
pub(super) struct Page {
    pub(super) outdated_keys: Vec<Bytes>,
    pub(super) diffs: Vec<RecordDiff>,
    pub(super) ledger: Vec<LedgerEntry>,
    pub(super) bytes: usize,
}

/// The received items that are not merged yet, and the progress.
pub(super) struct Session<'a> {
    pub(super) repair: &'a Repair,
    pub(super) purpose: Purpose,
    pub(super) cause: MissingCause,
    /// In the order of arrival, with their sizes.
    pub(super) items: VecDeque<(usize, Item)>,
    pub(super) bytes: usize,
    pub(super) flushed_at: Instant,
    /// The size of a page, as a multiple of the smallest one.
    pub(super) scale: usize,
    pub(super) progress: RepairProgress,
    pub(super) late: LateReceiver<'a>,
}

impl Session<'_> {
    /// The limits of a page, in bytes and records.
    fn page_max(&self) -> (usize, usize) {
        // With small log segments, a log entry is smaller than a usual page.
        let entry_part = self.repair.shard.group().command_bytes_max() / 2;
        let bytes = (LIVE_MERGE_BYTES_MAX * self.scale).min(MERGE_BYTES_MAX).min(entry_part);
        (bytes, LIVE_MERGE_RECORDS_MAX * self.scale)
    }

    fn fills_page(&self) -> bool {
        let (bytes_max, records_max) = self.page_max();
        self.bytes >= bytes_max || self.items.len() >= records_max
    }

    pub(super) fn is_full(&self) -> bool {
        self.fills_page() || (!self.items.is_empty() && self.flushed_at.elapsed() >= FLUSH_INTERVAL)
    }

    pub(super) fn push(&mut self, bytes: usize, item: Item) {
        self.bytes += bytes;
        self.items.push_back((bytes, item));
    }

    /// Returns the key of the diff.
    pub(super) fn push_diff(&mut self, encoded: Bytes) -> Result<Bytes, RepairError> {
        let bytes = encoded.len();
        let diff = decode_diff(encoded)?;
        let key = diff.key.clone();
        self.push(bytes, Item::Diff(diff));
        Ok(key)
    }

    pub(super) fn push_ledger_entry(&mut self, encoded: Bytes) -> Result<(), RepairError> {
        let bytes = encoded.len();
        let entry = LedgerEntry::from_bytes(encoded)
            .map_err(|error| broken(format!("received a damaged ledger entry: {error}")))?;
        self.push(bytes, Item::LedgerEntry(entry));
        Ok(())
    }

    /// Keeps a page of late writes. Then pauses.
    pub(super) async fn keep_late(&mut self, entries: Vec<Bytes>) -> Result<(), RepairError> {
        let (started_at, bytes) = (Instant::now(), entries.iter().map(Bytes::len).sum());
        self.late.take_entries(entries).await?;
        self.repair.pause(started_at.elapsed(), bytes, &self.progress).await;
        Ok(())
    }

    /// Stores a page of results of requests. Then pauses.
    pub(super) async fn keep_results(&self, page: Vec<Bytes>) -> Result<(), RepairError> {
        let (started_at, bytes) = (Instant::now(), page.iter().map(Bytes::len).sum());
        let results = page.into_iter().map(results::decode).collect::<Result<_, _>>();
        let results =
            results.map_err(|error| broken(format!("received a damaged result: {error}")))?;
        self.repair
            .shard
            .change_results(&self.repair.namespace, ResultsChange::Keep(results))
            .await?;
        self.repair.pause(started_at.elapsed(), bytes, &self.progress).await;
        Ok(())
    }

    fn next_page(&mut self) -> Page {
        let (bytes_max, records_max) = self.page_max();
        let mut page = Page::default();
        // Outdated keys do not count as records: they cost almost nothing.
        while page.diffs.len() + page.ledger.len() < records_max {
            // A larger item gets a page of its own.
            let fits = |(bytes, _): &mut (usize, Item)| {
                page.bytes == 0 || page.bytes + *bytes <= bytes_max
            };
            let Some((bytes, item)) = self.items.pop_front_if(fits) else { break };
            page.bytes += bytes;
            match item {
                Item::OutdatedKey(key) => page.outdated_keys.push(key),
                Item::Diff(diff) => page.diffs.push(diff),
                Item::LedgerEntry(entry) => page.ledger.push(entry),
            }
        }
        self.bytes -= page.bytes;
        page
    }

    /// Stages the next page, or merges it immediately if it repairs damage. Then pauses.
    pub(super) async fn flush(&mut self, comparison: &Comparison<'_>) -> Result<(), RepairError> {
        let Repair { shard, namespace, source, statuses, peer, .. } = self.repair;
        self.repair.admit(comparison.stamp)?;
        let started_at = Instant::now();
        let (is_whole, page) = (self.fills_page(), self.next_page());
        let bytes = page.bytes;
        let outcome = match self.cause {
            MissingCause::Superseded | MissingCause::Recalled(_) => {
                self.late.take_diffs(&page.diffs).await?;
                self.repair.admit(comparison.stamp)?;
                self.repair.stage(comparison.local, page).await?
            }
            MissingCause::Damaged => {
                let merge = Merge {
                    namespace: namespace.id,
                    rule: namespace.rule,
                    local: comparison.local,
                    source: *source,
                    time: shard.clock().now(),
                    source_frontier: comparison.source_frontier.clone(),
                    diffs: page.diffs,
                };
                if self.purpose == Purpose::Seed {
                    shard.merge(merge, started_at + MERGE_TIMEOUT).await?
                } else {
                    shard.regain(merge, started_at + MERGE_TIMEOUT).await?
                }
            }
        };
        let MergeOutcome { changed, reused } = outcome.ok_or(RepairError::Outdated)?;
        if let Some(dot) = reused {
            return Err(RepairError::DotReused(dot));
        }
        self.progress.records += changed;
        statuses.count_repair(peer.id, |counts| counts.records += changed);
        self.update_status();
        let elapsed = started_at.elapsed();
        let target =
            if shard.wrote_within(LIVE_WRITE_AGE_MAX) { LIVE_PAGE_TIME } else { PAGE_TIME };
        self.scale = next_scale(self.scale, is_whole, elapsed, target);
        self.repair.pause(elapsed, bytes, &self.progress).await;
        self.flushed_at = Instant::now();
        Ok(())
    }

    /// Advances the frontier to the source's. Returns whether both sides were verified to be equal.
    pub(super) async fn finish(&self, comparison: &Comparison<'_>) -> Result<bool, RepairError> {
        if self.cause == MissingCause::Damaged {
            return Ok(false);
        }
        let Repair { shard, namespace, source, .. } = self.repair;
        self.repair.admit(comparison.stamp)?;
        let advance = Advance {
            namespace: namespace.id,
            rule: namespace.rule,
            local: comparison.local,
            source: *source,
            time: shard.clock().now(),
            since: comparison.applied.clone(),
            source_frontier: comparison.source_frontier.clone(),
            branches: comparison.source_branches.clone(),
            forgotten: Added(Some(comparison.source_forgotten.clone())),
        };
        match shard.execute_from_source(advance, Instant::now() + MERGE_TIMEOUT).await? {
            AdvanceOutcome::Done(_) => shard.expect_duplicates(),
            AdvanceOutcome::Moved => return Err(RepairError::Outdated),
            AdvanceOutcome::OwnChangeUnknown => return Err(RepairError::OwnChangeUnknown),
            AdvanceOutcome::TooManyActors => return Err(broken(wire::too_many_actors())),
        }
        // If this side has data that the source's snapshot lacks, the trees differ anyway.
        let is_verifiable = comparison.source_frontier.covers_all(&comparison.applied);
        if self.purpose != Purpose::Seed || !is_verifiable {
            return Ok(false);
        }
        shard.wait_folded(namespace.id).await;
        match self.verify(comparison) {
            // This side has kept values that the source has lost.
            Err(_)
                if !comparison.applied.is_empty()
                    && (comparison.source_loss.is_some() || comparison.recall().by_source) =>
            {
                Ok(false)
            }
            verified => verified.map(|()| true),
        }
    }

    /// Checks that this side's tree is equal to that of the source's snapshot.
    fn verify(&self, comparison: &Comparison<'_>) -> Result<(), RepairError> {
        let Repair { shard, namespace, statuses, peer, .. } = self.repair;
        let nodes = shard.store().namespace_snapshot(namespace.id).tree().nodes();
        let differing = repair::differing_nodes(&nodes, &comparison.source_nodes).len();
        if differing == 0 {
            return Ok(());
        }
        statuses.count_repair(peer.id, |counts| counts.damage += 1);
        Err(broken(format!(
            "{differing} Merkle tree nodes still differ after copying all data; will retry"
        )))
    }

    pub(super) fn update_status(&self) {
        let mut progress = self.progress.clone();
        self.repair.statuses.update(self.repair.key(), |status| {
            // `count_exchanged` maintains this field.
            progress.exchanged_bytes = status.repair.as_ref().map_or(0, |it| it.exchanged_bytes);
            status.repair = Some(progress);
        });
    }
}

impl Repair {
    /// Pauses after a merge of `bytes` that took `elapsed`: for a multiple of that if a client's write may have waited
    /// for it, and as long as `replication.repair_bytes_per_second` requires.
    async fn pause(&self, elapsed: Duration, bytes: usize, progress: &RepairProgress) {
        #[expect(clippy::cast_precision_loss, reason = "a pause needs no exact figure")]
        let budget = bytes as f64 / self.config.repair_bytes_per_second.max(1) as f64;
        let budget = Duration::from_secs_f64(budget).saturating_sub(elapsed);
        let has_delayed = self.shard.wrote_within(elapsed.max(LIVE_PAGE_TIME));
        let factor = if has_delayed { live_pause_factor(progress.time_left()) } else { 0.0 };
        tokio::time::sleep(budget.max(elapsed.mul_f64(factor).min(MERGE_PAUSE_MAX))).await;
    }
}

/// The size of the next page, after one has taken `elapsed`. Only a whole page shows that a larger one would do.
fn next_scale(scale: usize, is_whole: bool, elapsed: Duration, target: Duration) -> usize {
    if elapsed > target {
        scale.div_ceil(2)
    } else if is_whole && elapsed < target / 2 {
        (scale * 2).min(SCALE_MAX)
    } else {
        scale
    }
}

/// The pause after a merge while clients write, as a multiple of the merge's duration. It is
/// shorter if the repair would otherwise take too long.
fn live_pause_factor(time_left: Option<Duration>) -> f64 {
    let seconds_left = time_left.map_or(0.0, |left| left.as_secs_f64());
    let share = LIVE_REPAIR_TIME_MAX.as_secs_f64() / seconds_left.max(1.0);
    (LIVE_PAUSE_FACTOR * share.min(1.0)).max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_while_they_are_quick_and_shrink_when_they_are_slow() {
        let next = |scale, is_whole, tenths| {
            next_scale(scale, is_whole, PAGE_TIME * tenths / 10, PAGE_TIME)
        };
        assert_eq!(
            [next(8, true, 4), next(8, false, 4), next(8, true, 9), next(8, false, 11)],
            [16, 8, 8, 4]
        );
        assert_eq!([next(1, true, 11), next(SCALE_MAX, true, 0)], [1, SCALE_MAX]);
    }

    #[test]
    fn a_repair_pauses_less_if_it_would_take_too_long() {
        let pauses = |time_left, factor: f64| (live_pause_factor(time_left) - factor).abs() < 1e-9;
        assert!(pauses(None, LIVE_PAUSE_FACTOR));
        assert!(pauses(Some(LIVE_REPAIR_TIME_MAX), LIVE_PAUSE_FACTOR));
        assert!(pauses(Some(LIVE_REPAIR_TIME_MAX * 4), LIVE_PAUSE_FACTOR / 4.0));
        assert!(pauses(Some(Duration::from_secs(1 << 30)), 1.0));
    }
}
