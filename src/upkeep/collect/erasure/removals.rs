//! Searches a shard for what some erasures cover, and proposes its removal.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Command, Dot, VersionVector,
    annex::{AnnexChange, ChangeAnnex},
    catalog::Namespace,
    command::{Collect, EraseLogged, RemoveConflicts, RemoveReviewed, Trim},
    element::user_key,
    erasure::{Erased, ErasureSet, KeyErasure},
    level,
};
use tombolo_shard::ShardError;
use tombolo_storage::{ErasedChange, ErasureSearches, Search};

use super::{Moment, Steps};
use crate::collect::{
    PROPOSAL_TIMEOUT, TOMBSTONES_PER_COMMAND, commands, ledger::CONFLICTS_PER_COMMAND, pace,
    sweep::Skipped,
};

/// A step of the search limits their size.
const CHANGES_PER_COMMAND: usize = 512;

/// The result of a search for erased values.
#[derive(Default)]
pub(super) struct Swept {
    pub(super) has_deleted: bool,
    /// The users' keys with later values of this region, each with the first of them.
    pub(super) kept: Vec<(Bytes, Dot)>,
}

impl Steps<'_> {
    /// For the erasures that `upto` covers, and `after` does not.
    pub(super) async fn searches(
        &self,
        after: &VersionVector,
        upto: &VersionVector,
    ) -> Result<ErasureSearches, ShardError> {
        Ok(self.read_erasures(after, upto).await?.1)
    }

    /// For the erasures of a moment that `after` does not cover.
    pub(super) async fn searches_at(
        &self,
        after: &VersionVector,
        moment: &Moment,
    ) -> Result<ErasureSearches, ShardError> {
        let searches = self.searches(after, &moment.erasures).await?;
        Ok(ErasureSearches { unheard: moment.unheard.clone(), ..searches })
    }

    /// As [`searches`](Self::searches), with those erasures.
    pub(super) async fn read_erasures(
        &self,
        after: &VersionVector,
        upto: &VersionVector,
    ) -> Result<(Vec<KeyErasure>, ErasureSearches), ShardError> {
        let Namespace { id, rule, .. } = *self.namespace;
        let (list, reach) =
            self.cleaner.shards.read_erasures(self.shard.id(), id, after, upto).await?;
        let mut erasures = ErasureSet::new(id);
        list.iter().for_each(|erasure| erasures.add(erasure.selection.clone(), erasure.time));
        let searches = ErasureSearches {
            store: self.shard.store().clone(),
            rule,
            erasures: Arc::new(erasures),
            reach,
            level: self.shard.topology().written_level(),
            unheard: VersionVector::new(),
            spares_additions: false,
        };
        Ok((list, searches))
    }

    pub(super) async fn delete_records(
        &self,
        searches: &ErasureSearches,
    ) -> Result<Swept, ShardError> {
        let Namespace { id, rule, .. } = *self.namespace;
        let region = self.shard.actor().region;
        let mut search = Some(searches.records());
        let mut swept = Swept::default();
        while searches.erasures.has_keys()
            && let Some(records) = self.next(&mut search).await?
        {
            let mut erased = Vec::new();
            for record in records {
                let own = record.later.into_iter().filter(|dot| dot.actor.region == region).min();
                swept.kept.extend(own.map(|dot| (user_key(rule, &record.key), dot)));
                erased.extend(record.has_erased_value.then_some((record.key, record.until)));
            }
            self.shard
                .erase_records((id, rule), &erased, Instant::now() + PROPOSAL_TIMEOUT)
                .await?;
            swept.has_deleted |= !erased.is_empty();
        }
        Ok(swept)
    }

    /// The erasures that had not reached this shard when it wrote a `kept` value of theirs. It had the frontier `unheard`
    /// then.
    pub(super) fn rewritten(
        &self,
        erasures: &[KeyErasure],
        mut kept: Vec<(Bytes, Dot)>,
        unheard: &VersionVector,
    ) -> BTreeSet<Dot> {
        let region = self.shard.actor().region;
        let is_noted = level::ERASED_LOGS <= self.shard.topology().written_level();
        kept.retain(|(_, dot)| is_noted && unheard.covers(*dot));
        kept.dedup_by(|next, last| next.0 == last.0);
        // In any incarnation, because a new one repeats all erasures.
        let heard = self.listed.progress.get(&region).map(|progress| &progress.marks.deleted);
        let is_rewritten = |erasure: &&KeyErasure| {
            erasure.id.actor.region != region
                && heard.is_none_or(|heard| !heard.covers(erasure.id))
                && kept.iter().any(|(key, _)| erasure.selection.covers(erasure.namespace, key))
        };
        erasures.iter().filter(is_rewritten).map(|erasure| erasure.id).collect()
    }

    /// Each actor's last change up to `frontier` that has an erased key.
    pub(super) async fn last_changes(
        &self,
        searches: &ErasureSearches,
        frontier: &VersionVector,
    ) -> Result<VersionVector, ShardError> {
        let mut search = Some(searches.changes(Erased::Keys, frontier.clone()));
        let mut last = VersionVector::new();
        while let Some(changes) = self.next(&mut search).await? {
            changes.iter().for_each(|change| last.add(change.last));
        }
        Ok(last)
    }

    /// Turns the logged values up to `upto` into deletions, if the release level permits that.
    ///
    /// A counter's additions stay for the next step, because its deletion has their total anyway. A follower needs them to
    /// tell the amount of a concurrent addition that continues the total.
    pub(super) async fn erase_logged_values(
        &self,
        searches: ErasureSearches,
        upto: &VersionVector,
    ) -> Result<(), ShardError> {
        if level::ERASED_LOGS <= searches.level && searches.erasures.has_keys() {
            let searches = ErasureSearches { spares_additions: true, ..searches };
            self.erase_logged(&searches, Erased::Values, upto).await?;
        }
        Ok(())
    }

    async fn erase_logged(
        &self,
        searches: &ErasureSearches,
        erased: Erased,
        upto: &VersionVector,
    ) -> Result<(), ShardError> {
        let namespace = self.namespace.id;
        if searches.level < level::ERASED_LOGS {
            let upto = self.last_changes(searches, upto).await?;
            if erased == Erased::Values {
                self.shard
                    .risk()
                    .note_trimmed_times(namespace, &upto, Instant::now() + PROPOSAL_TIMEOUT)
                    .await?;
            }
            self.cleaner.propose(vec![Command::Trim(Trim { namespace, upto })]).await?;
            return Ok(());
        }
        let command = |found: Vec<ErasedChange>| {
            let changes = found.into_iter().map(|change| (change.first, change.seqs)).collect();
            Command::EraseLogged(EraseLogged { namespace, erased, changes })
        };
        self.remove(searches.changes(erased, upto.clone()), CHANGES_PER_COMMAND, command).await
    }

    pub(super) async fn remove_tombstones(
        &self,
        searches: &ErasureSearches,
    ) -> Result<(), ShardError> {
        let namespace = self.namespace.id;
        self.remove(searches.tombstones(), TOMBSTONES_PER_COMMAND, |keys| {
            let (stable, members) = self.shard.holders().collectable(namespace);
            Command::Collect(Collect { namespace, stable, members, keys })
        })
        .await
    }

    /// The log comes first, because late writes are copied from it.
    pub(super) async fn remove_copies(
        &self,
        searches: &ErasureSearches,
        erased: Erased,
        upto: &VersionVector,
    ) -> Result<(), ShardError> {
        let (namespace, local) = (self.namespace.id, self.shard.actor());
        self.erase_logged(searches, erased, upto).await?;
        self.remove(searches.conflicts(), CONFLICTS_PER_COMMAND, |entries| {
            Command::RemoveConflicts(RemoveConflicts { namespace, entries })
        })
        .await?;
        self.remove(searches.late_writes(), CONFLICTS_PER_COMMAND, |dots| {
            let change = AnnexChange::DropLate(dots);
            Command::ChangeAnnex(Box::new(ChangeAnnex { namespace, local, change }))
        })
        .await?;
        self.remove(searches.reviews(), TOMBSTONES_PER_COMMAND, |writes| {
            Command::RemoveReviewed(RemoveReviewed { namespace, writes })
        })
        .await
    }

    pub(super) async fn finds_any<T: Send + 'static>(
        &self,
        search: Search<T>,
    ) -> Result<bool, ShardError> {
        let mut search = Some(search);
        while let Some(items) = self.next(&mut search).await? {
            if !items.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn remove<T: Clone + Send + 'static>(
        &self,
        search: Search<T>,
        per_command: usize,
        command: impl Fn(Vec<T>) -> Command + Send + Sync,
    ) -> Result<(), ShardError> {
        let mut search = Some(search);
        while let Some(items) = self.next(&mut search).await? {
            self.shard.policies().check_held(self.namespace.id)?;
            self.cleaner.propose(commands(&items, per_command, &command)).await?;
            self.cleaner.progress.count_removed(items.len() as u64);
        }
        Ok(())
    }

    /// The items of a search's next step, at the pace of other cleanups; `None` after the last.
    async fn next<T: Send + 'static>(
        &self,
        search: &mut Option<Search<T>>,
    ) -> Result<Option<Vec<T>>, ShardError> {
        let Some(running) = search.take().filter(|it| !it.is_done()) else { return Ok(None) };
        let mut skipped = Skipped::default();
        let (running, items) = self.cleaner.step(running, pace::BASE, &mut skipped).await?;
        self.cleaner.pause_after(&mut skipped).await;
        *search = Some(running);
        Ok(Some(items))
    }
}
