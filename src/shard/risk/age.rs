//! The age of writes that other regions lack: for the lag, the writes at risk, and `max_lag`.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    Dot, HybridTime, MemberState, NamespaceId, VersionVector,
    annex::{AnnexChange, AnnexEntry, AnnexKey},
    policy::Stage,
};
use tombolo_tasks::blocking;

use crate::{WritesAtRisk, catalog::Region, error::ShardError};

/// For this long, a new leader waits for the confirmations that its predecessor had not stored.
const NEW_LEADER_WAIT: Duration = Duration::from_secs(3);

/// What a leader remembers for `max_lag`.
#[derive(Debug, Default)]
pub(crate) struct LagChecks {
    /// For each namespace, a time before which no write at risk was made.
    confirmed_until: BTreeMap<NamespaceId, Instant>,
    /// The last term in which a namespace exceeded its limit, and the end of that term's [`NEW_LEADER_WAIT`].
    waits_until: Option<(u64, Instant)>,
}

impl WritesAtRisk<'_> {
    /// The age of a write of this region, also if the change log no longer has it. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn age_of(self, namespace: NamespaceId, dot: Dot) -> Result<Duration, ShardError> {
        let time = self.time_of(namespace, dot)?;
        Ok(time.map_or(Duration::ZERO, |time| self.shard.clock().age_of(time)))
    }

    /// The last write of this region that every holder may have, as far as the change log tells. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn trimmed_for_all(self, namespace: NamespaceId) -> Result<u64, ShardError> {
        let (store, actor) = (self.shard.store(), self.shard.actor());
        let lacking = match store.annex(namespace, AnnexKey::TrimmedTimes)? {
            Some(AnnexEntry::TrimmedTimes(times)) => {
                times.into_keys().find(|dot| dot.actor == actor)
            }
            _ => None,
        };
        Ok(lacking
            .map_or_else(|| store.trimmed(namespace).get(actor), |dot| dot.seq.saturating_sub(1)))
    }

    fn time_of(self, namespace: NamespaceId, dot: Dot) -> Result<Option<HybridTime>, ShardError> {
        let store = self.shard.store();
        if dot.seq <= store.trimmed(namespace).get(dot.actor)
            && let Some(AnnexEntry::TrimmedTimes(times)) = store.annex(namespace, AnnexKey::TrimmedTimes)?
            // Changes that were on their way may have arrived since the time was noted.
            && let Some((_, &time)) = times.range(Dot { seq: 0, ..dot }..=dot).next_back()
        {
            return Ok(Some(time));
        }
        let time = store.oldest_change_time(namespace, dot.actor, dot.seq)?;
        Ok(time.map(|time| {
            if dot.actor == self.shard.actor() {
                self.shard.made_at(namespace, dot.seq, time)
            } else {
                time
            }
        }))
    }

    /// Before the change log is trimmed `upto` a position, stores the time of each holder's next write below that.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn note_trimmed_times(
        self,
        namespace: NamespaceId,
        upto: &VersionVector,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        // After its split, the catalog's shard takes no change of an annex.
        if self.shard.is_sealed() {
            return Ok(());
        }
        let shard = self.shard.clone();
        let actor = shard.actor();
        let next_write = |peer: &Region| {
            let confirmed = shard.peer_regions().confirmed(namespace, shard.actor_of(peer.id));
            Dot { actor, seq: confirmed.unwrap_or_default().get(actor) + 1 }
        };
        let mut holders = shard.topology().peers();
        holders.retain(|peer| shard.holders().include(namespace, peer.id));
        let dots = Vec::from_iter(holders.iter().map(next_write).filter(|&dot| upto.covers(dot)));
        let (times, noted) = blocking(move || {
            let mut times = BTreeMap::new();
            for dot in dots {
                times.extend(shard.risk().time_of(namespace, dot)?.map(|time| (dot, time)));
            }
            Ok::<_, ShardError>((times, shard.store().annex(namespace, AnnexKey::TrimmedTimes)?))
        })
        .await?;
        if times.is_empty() || noted == Some(AnnexEntry::TrimmedTimes(times.clone())) {
            return Ok(());
        }
        self.shard.change_annex(namespace, AnnexChange::NoteTrimmedTimes(times), deadline).await
    }

    /// The age of the oldest write at risk, if it exceeds `max_lag`. Only meaningful on the leader.
    ///
    /// Without another holder that could confirm writes, nothing exceeds it. So a fence ends the refusals, and a region's
    /// first copy causes none.
    ///
    /// Cancellation safe: it only reads and waits.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn lag_beyond(
        self,
        namespace: NamespaceId,
        max_lag: Duration,
        deadline: Instant,
    ) -> Result<Option<Duration>, ShardError> {
        let checks = self.lag_checks;
        let confirmed_until = checks.lock().confirmed_until.get(&namespace).copied();
        if confirmed_until.is_some_and(|until| until.elapsed() <= max_lag)
            || !self.shard.topology().peers().iter().any(|peer| self.can_confirm(namespace, peer))
        {
            return Ok(None);
        }
        let mut acknowledged = self.shard.peers().watch_acknowledged();
        let answer_by = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        loop {
            let (shard, now) = (self.shard.clone(), Instant::now());
            let age = blocking(move || shard.risk().size(namespace)).await?.age;
            if let Some(until) = now.checked_sub(age) {
                checks.lock().confirmed_until.insert(namespace, until);
            }
            if age <= max_lag {
                return Ok(None);
            }
            let term = self.shard.group().metrics().term;
            checks.lock().waits_until.take_if(|(other, _)| *other != term);
            let (_, wait_end) =
                *checks.lock().waits_until.get_or_insert((term, now + NEW_LEADER_WAIT));
            let until = wait_end.min(answer_by);
            if until <= now
                || self.replicated_seq(namespace).1.is_empty()
                || !matches!(timeout_at(until, acknowledged.changed()).await, Ok(Ok(())))
            {
                return Ok(Some(age));
            }
        }
    }

    /// Whether a region holds a namespace, and has finished its first copy.
    fn can_confirm(self, namespace: NamespaceId, peer: &Region) -> bool {
        let (topology, policies) =
            (self.shard.topology(), self.shard.topology().policies.current());
        let progress = policies
            .progress(namespace, peer.id)
            .and_then(|it| it.shard(topology.tree(), self.shard.id()));
        self.shard.holders().include(namespace, peer.id)
            && peer.member().state == MemberState::Active
            && progress.is_none_or(|it| !matches!(it.stage, Stage::Absent | Stage::Seeding))
    }
}
