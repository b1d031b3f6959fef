//! Keeps what recognizes an addition that two regions have executed, and confirms pending restocks.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
};

use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{
    Command, Dot, NamespaceId, Rule, VersionVector,
    bounded::restock::Mark,
    command::{Answer, Collect, RequestResult},
    policy::Stage,
};
use tombolo_shard::ShardError;
use tombolo_tasks::Pass;

use super::{
    Cleaner, PROPOSAL_TIMEOUT, REQUEST_RETENTION, TOMBSTONES_PER_COMMAND, pace, sweep::Skipped,
};

/// For holders that lag behind, a shard keeps one result for this many bytes of a change log's budget. That is
/// several times as many as the log has.
const LOG_BYTES_PER_RESULT: u64 = 32;
const ADDITIONS_MIN: u64 = 1 << 20;

/// The frontiers of each namespace of bounded counters at recent passes. Receipts have no time, so these
/// tell their age.
#[derive(Debug, Default)]
pub(super) struct Ages(Mutex<BTreeMap<NamespaceId, VecDeque<(Instant, VersionVector)>>>);

impl Ages {
    /// Takes the present frontiers, and returns those whose requests are no longer repeated.
    fn advance(
        &self,
        mut frontiers: BTreeMap<NamespaceId, VersionVector>,
    ) -> BTreeMap<NamespaceId, VersionVector> {
        let mut all = self.0.lock();
        all.retain(|namespace, _| frontiers.contains_key(namespace));
        for (&namespace, frontier) in &mut frontiers {
            let earlier = all.entry(namespace).or_default();
            if earlier.back().is_none_or(|(_, last)| last != frontier) {
                earlier.push_back((Instant::now(), frontier.clone()));
            }
            let old = earlier.partition_point(|(at, _)| REQUEST_RETENTION <= at.elapsed());
            earlier.drain(..old.saturating_sub(1));
            *frontier =
                earlier.front().filter(|_| 0 < old).map(|it| it.1.clone()).unwrap_or_default();
        }
        frontiers
    }
}

impl Cleaner {
    /// Confirms pending restocks. Returns, for each namespace of bounded counters, the frontier whose
    /// tombstones are old enough to be collected.
    pub(super) async fn confirm_all_restocks(
        &self,
        pass: &Pass<'_>,
    ) -> BTreeMap<NamespaceId, VersionVector> {
        let mut frontiers = BTreeMap::new();
        let bounded = Vec::from_iter(self.shards.catalog().current().bounded().map(|it| it.id));
        for namespace in bounded.into_iter().filter(|&id| self.is_held(id)) {
            let followed = self.follow_reminders(namespace).await;
            pass.check_in(self.shard.id(), "confirm restocks", followed);
            frontiers.insert(namespace, self.shard.frontier(namespace));
        }
        self.ages.advance(frontiers)
    }

    /// Confirms the restocks of each counter with a reminder, and collects the reminders that are done.
    async fn follow_reminders(&self, namespace: NamespaceId) -> Result<(), ShardError> {
        let shard = &self.shard;
        let mut search = shard.store().search_tombstones(namespace, |_| true);
        while !search.is_done() {
            let keys;
            (search, keys) = self.step(search, pace::BASE, &mut Skipped::default()).await?;
            let marks = keys.iter().filter_map(|key| Mark::from_key(key));
            let reminders: Vec<Mark> = marks.filter(|mark| mark.tag.is_none()).collect();
            for reminders in reminders.chunks(TOMBSTONES_PER_COMMAND) {
                let follow = reminders.iter().map(|it| self.follow_reminder(namespace, it));
                let done = try_join_all(follow.collect::<Vec<_>>()).await?;
                let keys: Vec<_> = done.into_iter().flatten().collect();
                if !keys.is_empty() {
                    let (stable, members) = shard.holders().collectable(namespace);
                    let collect = Collect { namespace, stable, members, keys };
                    self.propose(vec![Command::Collect(collect)]).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the key of the reminder if it can be collected.
    async fn follow_reminder(
        &self,
        namespace: NamespaceId,
        reminder: &Mark,
    ) -> Result<Option<bytes::Bytes>, ShardError> {
        let (shard, key) = (&self.shard, reminder.to_key());
        if shard.counter(namespace, &reminder.key).await?.needs(reminder) {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            return shard.confirm_restocks(namespace, &reminder.key, deadline).await.map(|_| None);
        }
        let record = shard.record(namespace, &key).await?;
        Ok(record
            .filter(|it| shard.holders().collectable(namespace).0.covers_all(it.context()))
            .map(|_| key))
    }

    /// Tells the results of additions that a holder may lack, whose duplicates can still arrive, or that are
    /// yet to be reversed. Also those of parts of commits that a holder may lack: a repair must bring them along.
    /// Calls `on_excess` with the namespace of each result for which the budget has no room.
    pub(super) fn awaits_holder<F: Fn(NamespaceId) + Send>(
        &self,
        on_excess: F,
    ) -> impl Fn(&RequestResult) -> bool + Send + use<F> {
        let (shard, without_trail) = (self.shard.clone(), self.may_meet_by_link());
        let budget = self.config.change_log_bytes / LOG_BYTES_PER_RESULT;
        let (progress, unstable) = (RefCell::new(BTreeMap::new()), Cell::new(0));
        let catalog = self.shards.catalog().current();
        let members = shard.store().members();
        let ended = members.iter().filter_map(|(region, _)| members.last_ended(region)).collect();
        move |result| {
            let Some(trail) = &result.trail else { return without_trail(result) };
            if !trail.is_addition && result.spread().is_none() {
                return false;
            }
            let (id, mut progress) = (trail.namespace, progress.borrow_mut());
            let found = progress.entry(id).or_insert_with(|| {
                catalog.with_id(id)?;
                // Also those that are being copied.
                (shard.policies().stage_of(id) != Stage::Absent && shard.has_namespace(id)).then(
                    || {
                        (
                            shard.holders().collectable(id).0,
                            shard.store().closed(id),
                            shard.frontier(id),
                        )
                    },
                )
            });
            let Some((stable, closed, frontier)) = &*found else { return false };
            if result.winner(frontier).is_some() || !result.orphans(frontier, &ended).is_empty() {
                shard.expect_duplicates();
                return true;
            }
            let is_lost = |dot: Dot| {
                !frontier.covers(dot) && closed.iter().any(|it| it.is_or_follows(dot.actor))
            };
            if result.executions().all(|dot| stable.covers(dot) || is_lost(dot)) {
                return false;
            }
            // The result of a part has a hash for each key of its commit.
            let hash_bytes = result.spread().map_or(0, |it| size_of_val(&it.hashes[..]) as u64);
            let earlier = unstable.replace(unstable.get() + 1 + hash_bytes / LOG_BYTES_PER_RESULT);
            let budget = if trail.is_addition { budget.max(ADDITIONS_MIN) } else { budget };
            if budget <= earlier {
                on_excess(trail.namespace);
            }
            if trail.is_addition && (earlier..unstable.get()).contains(&budget) {
                tombolo_log::warn!(
                    shard = %shard.id(),
                    budget,
                    "too many results wait for a holder; additions that it has executed, too, may count twice"
                );
            }
            earlier < budget
        }
    }

    /// The same for this region's additions that were stored without a trail, which only a change can reverse. The
    /// budget of the change log limits their number.
    fn may_meet_by_link(&self) -> impl Fn(&RequestResult) -> bool + Send + use<> {
        let (shard, own) = (&self.shard, self.shard.actor());
        let unstable = |namespace| {
            let (stable, trimmed) =
                (shard.holders().collectable(namespace).0, shard.store().trimmed(namespace));
            let acknowledged = shard.holders().acknowledged_by_all(namespace);
            // Changes that all regions have are trimmed before their duplicates must have arrived.
            let over_budget = Some(trimmed.get(own)).filter(|&seq| acknowledged.get(own) < seq);
            stable.get(own).max(over_budget.unwrap_or(0)) + 1..=shard.frontier(namespace).get(own)
        };
        // Such a result does not name its namespace.
        let catalog = self.shards.catalog().current();
        let has_additions = |rule| matches!(rule, Rule::Counter | Rule::Map | Rule::Bounded);
        let ids =
            catalog.iter().filter(|listed| has_additions(listed.rule)).map(|listed| listed.id);
        let ranges: Vec<_> = ids.filter(|&id| self.is_held(id)).map(unstable).collect();
        move |result| {
            let Answer::Written { first: Some(first), results } = &result.answer else {
                return false;
            };
            first.actor == own
                && results.iter().any(|it| it.sum.is_some())
                && ranges.iter().any(|range| range.contains(&first.seq))
        }
    }

    fn is_held(&self, id: NamespaceId) -> bool {
        self.shard.policies().holds(id) && self.shard.has_namespace(id)
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{Actor, RegionId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn receipts_are_kept_as_long_as_results() {
        let (ages, namespace) = (Ages::default(), NamespaceId(9));
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        for (present, old) in [(1, 0), (2, 0), (3, 1), (3, 2), (3, 3), (4, 3)] {
            let frontier = [(actor, present)].into_iter().collect();
            assert_eq!(ages.advance([(namespace, frontier)].into())[&namespace].get(actor), old);
            tokio::time::advance(REQUEST_RETENTION / 2).await;
        }
    }
}
