//! Gives each shard the secondary indexes of its recorded policies, and builds them.
//!
//! The leader proposes how far a build goes, and each replica derives the entries itself. A new leader continues there.
//! While new keys arrive ahead of a build, its steps grow with them, so that it ends under any load.

use std::{slice, time::Duration};

use futures::future;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Command, NamespaceId,
    index::{ChangeIndexes, Definition, IndexChange, StepLimits},
    policy::Stage,
};
use tombolo_shard::{DirtyNamespaces, Shard, ShardError, Shards};
use tombolo_tasks::blocking;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Later writes of the shard wait for a step, so it is small while clients write.
const LIVE_STEP: StepLimits = StepLimits { keys: 64, bytes: 64 << 10 };
const IDLE_STEP: StepLimits = StepLimits { keys: 2048, bytes: 1 << 20 };
/// Clients count as writing for this long after a write. A pause then takes so many times as long as its step.
const LIVE_TIME: Duration = Duration::from_secs(1);
const LIVE_PAUSE_FACTOR: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Builds and drops indexes in the shards that this node leads.
pub struct Backfill {
    shards: Shards,
}

impl Backfill {
    pub const fn new(shards: Shards) -> Self {
        Self { shards }
    }

    /// Works until `shutdown` fires.
    pub async fn run(self, shutdown: CancellationToken) {
        let builds = self.shards.in_each_replica(|shard| self.build_in(shard));
        // Cancellation safe: every proposal can be repeated.
        shutdown.run_until_cancelled(builds).await;
    }

    async fn build_in(&self, shard: Shard) {
        let worker =
            self.shards.tasks().worker("indexes").waking_on(shard.store().watch_policies());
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
        let rule = self.shards.catalog().current().with_id(namespace).map(|listed| listed.rule);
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
