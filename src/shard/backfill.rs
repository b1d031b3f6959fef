//! Gives each shard the secondary indexes of its recorded policies, and builds them.
//!
//! The leader proposes how far a build goes, and each replica derives the entries itself. A new leader continues there.
//! While new keys arrive ahead of a build, its steps grow with them, so that it ends under any load.

use std::{slice, time::Duration};

use futures::future;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Command, NamespaceId,
    index::{Build, ChangeIndexes, Definition, IndexChange, StepLimits},
    policy::Stage,
};
use tombolo_tasks::blocking;

use crate::{DirtyNamespaces, Shard, ShardError, Shards};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Later writes of the shard wait for a step, so it is small while clients write.
const LIVE_STEP: StepLimits = StepLimits { keys: 64, bytes: 64 << 10 };
const IDLE_STEP: StepLimits = StepLimits { keys: 2048, bytes: 1 << 20 };
/// Clients count as writing for this long after a write. A pause then takes so many times as long as its step.
const LIVE_TIME: Duration = Duration::from_secs(1);
const LIVE_PAUSE_FACTOR: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a query waits for a build. That suffices for an index of a namespace that is still small.
const BUILD_WAIT: Duration = Duration::from_secs(1);

impl Shards {
    /// Builds and drops indexes in the shards that this node leads, until `shutdown` fires.
    pub async fn build_indexes(self, shutdown: CancellationToken) {
        // Cancellation safe: every proposal can be repeated.
        shutdown.run_until_cancelled(self.in_each_replica(|shard| self.build_in(shard))).await;
    }

    async fn build_in(&self, shard: Shard) {
        let worker = self.tasks().worker("indexes").waking_on(shard.store().watch_policies());
        let (mut worker, mut dirty) =
            (worker.waking_on(shard.group().leadership()), DirtyNamespaces::default());
        while let Some(mut pass) = worker.next_pass().await {
            let (started_at, mut is_busy) = (Instant::now(), false);
            let mut is_behind = false;
            for namespace in dirty.due(slice::from_ref(&shard)) {
                let step = self.take_index_step(&shard, namespace).await;
                match pass.check_in(shard.id(), "build an index", step) {
                    Some(true) => {
                        is_busy = true;
                        is_behind |= LIVE_STEP.keys < shard.store().index_debt(namespace);
                    }
                    Some(false) => dirty.settle(namespace),
                    None => {}
                }
            }
            pass.pause_for(match (is_busy, shard.wrote_within(LIVE_TIME) && !is_behind) {
                (false, _) => PAUSE_MAX,
                (true, true) => PAUSE_MAX.min(started_at.elapsed() * LIVE_PAUSE_FACTOR),
                (true, false) => Duration::ZERO,
            });
        }
    }

    /// Returns whether there was a step to take.
    async fn take_index_step(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
    ) -> Result<bool, ShardError> {
        if !shard.is_leader() || shard.is_sealed() {
            return Ok(false);
        }
        let (policy, present) = (shard.store().policy(namespace), shard.store().indexes(namespace));
        let held = policy.iter().filter(|recorded| recorded.stage != Stage::Absent);
        let mut wanted: Vec<&Definition> =
            held.flat_map(|recorded| recorded.version().settings.indexes.values()).collect();
        wanted.sort_by_cached_key(|definition| definition.id());
        wanted.dedup();
        let rule = self.catalog().current().with_id(namespace).map(|listed| listed.rule);
        // The data of a namespace that the catalog lacks is about to be erased, or the catalog is still arriving.
        let Some(rule) = rule.filter(|_| present.is_some() || !wanted.is_empty()) else {
            return Ok(false);
        };
        let level = shard.topology().written_level();
        let is_defined = present.is_some_and(|present| {
            present.rule == rule
                && !present.builds.values().any(|build| build.is_outdated(level))
                && present.builds.values().map(|build| &build.definition).eq(wanted.iter().copied())
        });
        let changes = if is_defined {
            let store = shard.store().clone();
            let limits = if shard.wrote_within(LIVE_TIME) { LIVE_STEP } else { IDLE_STEP };
            let steps = blocking(move || store.next_index_steps(namespace, limits)).await?;
            if steps.is_empty() {
                return Ok(false);
            }
            shard.check_headroom()?;
            steps.into_iter().map(IndexChange::Advance).collect()
        } else {
            vec![IndexChange::Define(rule, wanted.into_iter().cloned().collect())]
        };
        // Steps that are proposed together are usually applied in one run, which reads their keys once.
        let proposals = changes.into_iter().map(|change| async move {
            let command = Command::ChangeIndexes(Box::new(ChangeIndexes { namespace, change }));
            shard.propose(&command, Instant::now() + PROPOSAL_TIMEOUT).await
        });
        future::try_join_all(proposals).await.map(|_| true)
    }
}

impl Shard {
    /// Waits until this replica has built an index, and has stored the records of a repair. It leaves half of the time, in which
    /// the caller can say why it fails.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_for_index(&self, namespace: NamespaceId, id: u64, deadline: Instant) {
        let (store, now, mut applied) =
            (self.store(), Instant::now(), self.store().watch_applied());
        let until = now + deadline.saturating_duration_since(now) / 2;
        let is_built = |_: &u64| {
            store
                .indexes(namespace)
                .is_some_and(|all| all.builds.get(&id).is_some_and(Build::is_ready))
        };
        if timeout_at(until.min(now + BUILD_WAIT), applied.wait_for(is_built)).await.is_ok() {
            let _ = timeout_at(until, applied.wait_for(|_| store.is_exact(namespace))).await;
        }
    }
}
