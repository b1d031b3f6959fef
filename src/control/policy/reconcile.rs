//! Copies the catalog's policies to the log of each shard, and takes the steps that follow from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::Arc,
    time::Duration,
};

use futures::future::join4;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    MemberState, NamespaceId,
    policy::{Next, Recorded, Stage, Stamp, Step},
};
use tombolo_shard::{DirtyNamespaces, Shard, ShardError, Shards, catalog::has_required_encryption};
use tombolo_tasks::{Pass, Worker};

use super::PolicyRollout;
use crate::catalog::propose_decisions;

/// The time between two passes over all namespaces that are due.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time between two passes over those that have changed within `BUSY_TIME`. Each step of a
/// move waits for one.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const BUSY_TIME: Duration = Duration::from_secs(3);
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

impl PolicyRollout {
    /// Reconciles the shards that this node leads with the catalog's policies, and publishes the region's
    /// progress, until `shutdown` fires.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let shards = &self.shards;
        let reconcile = shards.in_each_replica(|shard| reconcile_shard(shards, shard));
        let report = async {
            let (mut worker, mut schedule) = Schedule::start(shards, "policy reports");
            while let Some(mut pass) = worker.next_pass().await {
                let replicas = Vec::from_iter(shards.local_replicas());
                let due = schedule.due(&replicas, &mut pass);
                let unsettled = self.report_progress(&due).await;
                schedule.finish(&mut pass, due, &unsettled);
            }
        };
        let publish = async {
            let (mut worker, mut schedule) = Schedule::start(shards, "policy progress");
            while let Some(mut pass) = worker.next_pass_or(self.inbox.arrived.notified()).await {
                let due = schedule.due(slice::from_ref(shards.catalog_shard()), &mut pass);
                let published = self.publish_progress(&due).await;
                let unsettled = pass.check("publish the progress of policies", published);
                schedule.finish(&mut pass, due.clone(), &unsettled.unwrap_or(due));
            }
        };
        // Cancellation safe: every proposal can be repeated.
        shutdown
            .run_until_cancelled(join4(reconcile, report, publish, self.follow_key_erasures()))
            .await;
    }
}

async fn reconcile_shard(shards: &Shards, shard: Shard) {
    let mut reconciler = Reconciler { shards, shard: &shard, awaited_leases: BTreeMap::new() };
    let (worker, mut schedule) = Schedule::start(shards, "policies");
    let worker = worker.waking_on(shard.store().watch_policies());
    let mut worker = worker.waking_on(shard.group().leadership());
    while let Some(mut pass) = worker.next_pass().await {
        let due = schedule.due(slice::from_ref(&shard), &mut pass);
        let mut unsettled = due.clone();
        for &namespace in &due {
            let reconciled = reconciler.reconcile(namespace).await;
            if pass.check_in(shard.id(), "follow a policy", reconciled).is_none() {
                break;
            }
            if !shard.is_leader() || shard.policies().has_carried_out(namespace) {
                unsettled.remove(&namespace);
            }
        }
        schedule.finish(&mut pass, due, &unsettled);
    }
}

/// Determines when to look at which namespaces.
struct Schedule {
    dirty: DirtyNamespaces,
    /// The end of each namespace's busy time.
    busy: BTreeMap<NamespaceId, Instant>,
    full_at: Instant,
}

impl Schedule {
    fn start(shards: &Shards, task: &'static str) -> (Worker, Self) {
        let worker = shards.tasks().worker(task).waking_on(shards.topology().policies.subscribe());
        let (dirty, busy) = Default::default();
        (worker, Self { dirty, busy, full_at: Instant::now() })
    }

    /// The namespaces of a pass.
    fn due(&mut self, replicas: &[Shard], pass: &mut Pass<'_>) -> BTreeSet<NamespaceId> {
        let now = Instant::now();
        self.busy.retain(|_, until| now < *until);
        self.busy.extend(self.dirty.changed(replicas).into_iter().map(|id| (id, now + BUSY_TIME)));
        if self.full_at <= now {
            self.full_at = now + INTERVAL;
            return self.dirty.unsettled_and_rechecks();
        }
        pass.set_partial();
        self.busy.keys().copied().collect()
    }

    /// Settles the other namespaces of a pass, and sets the pause after it.
    fn finish(
        &mut self,
        pass: &mut Pass<'_>,
        due: BTreeSet<NamespaceId>,
        unsettled: &BTreeSet<NamespaceId>,
    ) {
        for namespace in due.into_iter().filter(|it| !unsettled.contains(it)) {
            self.dirty.settle(namespace);
            self.busy.remove(&namespace);
        }
        let rest = self.full_at.saturating_duration_since(Instant::now());
        pass.pause_for(if self.busy.is_empty() { rest } else { BUSY_INTERVAL });
    }
}

/// Reconciles one shard.
struct Reconciler<'a> {
    shards: &'a Shards,
    shard: &'a Shard,
    /// For each namespace that opens after the leases of others have ended: since when it waits.
    awaited_leases: BTreeMap<NamespaceId, (Stamp, Instant)>,
}

impl Reconciler<'_> {
    async fn reconcile(&mut self, namespace: NamespaceId) -> Result<(), ShardError> {
        let (shard, topology) = (self.shard, self.shard.topology());
        if !shard.is_leader() {
            return Ok(());
        }
        if shard.is_sealed() && shard.id() != topology.catalog_shard() {
            return Ok(());
        }
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let recorded = shard.store().policy(namespace);
        if let Some(recorded) = recorded.as_ref().filter(|it| it.stage == Stage::Suspended) {
            return self.resume(recorded, deadline).await;
        }
        // No step ends the stage in which the catalog's shard was sealed, but recording again does.
        let is_stuck = |it: &Recorded| {
            shard.is_sealed() && !matches!(it.stage, Stage::Holding | Stage::Absent)
        };
        if let Some(recorded) = recorded.as_ref().filter(|recorded| is_stuck(recorded))
            && topology.policies.of(namespace).is_none()
        {
            return shard.policies().record_policy(recorded.policy.clone(), false, deadline).await;
        }
        if let Some(listed) = topology.policies.of(namespace).filter(|it| it.is_authenticated)
            && recorded.is_none_or(|it| {
                !it.is_deleted && (is_stuck(&it) || !it.stamp().covers(listed.policy.stamp()))
            })
        {
            if !has_required_encryption(self.shards, shard, &listed.policy.version).await {
                return Ok(());
            }
            // The first stage depends on this region's membership, and the next steps on the others'.
            propose_decisions(shard).await?;
            shard.policies().record_policy(listed.policy.clone(), false, deadline).await?;
        }
        let next =
            shard.holders().with_standing(namespace, |it, _| (it.recorded.clone(), it.next()));
        let Some((recorded, next)) = next.filter(|_| shard.trust().is_trusted()) else {
            return Ok(());
        };
        let step = match next {
            Next::Take(step) => step,
            Next::OpenAfterLeases(_) if self.have_leases_ended(&recorded) => Step::Open,
            Next::OpenAfterLeases(_) | Next::Wait(_) | Next::Rest => return Ok(()),
        };
        self.awaited_leases.remove(&namespace);
        shard.policies().take_step(&recorded, step, deadline).await.map(drop)
    }

    fn have_leases_ended(&mut self, recorded: &Recorded) -> bool {
        let (version, new) = (recorded.version(), (recorded.stamp(), Instant::now()));
        let awaited = self.awaited_leases.entry(version.namespace).or_insert(new);
        if awaited.0.epoch != new.0.epoch {
            *awaited = new;
        }
        awaited.1.elapsed() >= Duration::from_millis(version.settings.isolation_after_ms) * 5 / 4
    }

    /// Replaces the policy of an earlier incarnation, once this one has the cluster's catalog.
    async fn resume(&self, recorded: &Recorded, deadline: Instant) -> Result<(), ShardError> {
        let (shards, shard, id) = (self.shards, self.shard, recorded.version().namespace);
        let catalog = shards.catalog_shard().own_member();
        if catalog.state != MemberState::Active || catalog.incarnation != recorded.local.incarnation
        {
            return Ok(());
        }
        shards.reload_catalog()?;
        let policies = &shard.topology().policies;
        match shards.catalog().current().with_id(id) {
            Some(_) if policies.of(id).is_some_and(|it| !it.is_authenticated) => Ok(()),
            Some(namespace) => {
                propose_decisions(shard).await?;
                let policy = policies.in_force(namespace);
                if !has_required_encryption(shards, shard, &policy.version).await {
                    return Ok(());
                }
                shard.policies().record_policy(policy, true, deadline).await
            }
            None if shard.is_sealed() => Ok(()),
            // Garbage collection erases it.
            None if shards.deleted_namespaces().await?.contains(&id) => Ok(()),
            None => shard.policies().take_step(recorded, Step::Disown, deadline).await.map(drop),
        }
    }
}
