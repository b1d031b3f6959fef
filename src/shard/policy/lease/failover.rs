//! Automatic failover: takes over from a home that a majority of the holders no longer hears.
//!
//! The leader of the catalog's shard decides for its region, from the confirmations of that shard. A wrong
//! or concurrent decision is safe, because a new home opens only after the leases of the others have
//! ended.

use tokio::time::Instant;
use tombolo_core::{
    MemberState, RegionId,
    catalog::PolicyEntry as _,
    command::WriteOutcome,
    policy::{Author, EpochKind, Failover, FailoverMode, Planner, Progress, Recorded},
};

use super::isolation_after;
use crate::{
    catalog::write::{put, unchanged},
    error::ShardError,
    shard::Shard,
    shards::Shards,
};

impl Shards {
    /// Begins an epoch for each namespace in which it is this region's turn to replace the home. Has no
    /// effect unless this node leads the catalog's shard.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn replace_silent_homes(&self, deadline: Instant) -> Result<(), ShardError> {
        let shard = self.catalog_shard();
        for recorded in shard.leased().values().filter(|it| shard.is_turn_to_take_over(it)) {
            self.take_over(recorded, deadline).await?;
        }
        Ok(())
    }

    async fn take_over(&self, recorded: &Recorded, deadline: Instant) -> Result<(), ShardError> {
        let (topology, namespace) = (self.topology(), recorded.version().namespace);
        // Once this region has published that automatic failover is off, the others rely on it. The entry
        // is read before the policy, and must not change until the commit.
        let progress_key = Progress::new(namespace, topology.region).catalog_key();
        let progress = self.read_entry(&progress_key, deadline).await?;
        self.reload_catalog()?;
        let Some(failover) = self.plan_takeover(recorded) else { return Ok(()) };
        let key = failover.catalog_key();
        let checks = vec![unchanged(&progress_key, progress.as_ref()), unchanged(&key, None)];
        let operations = vec![put(key, failover.to_entry(&topology.key))];
        if let WriteOutcome::Written(_) = self.commit(checks, operations, deadline).await? {
            tracing::warn!(
                %namespace,
                from = topology.region_name(failover.from),
                epoch = %failover.writers.epoch,
                "taking over as the home, because a majority of the holders no longer hears it"
            );
        }
        self.reload_catalog()
    }

    /// The failover, if the catalog still has the recorded policy and allows one.
    fn plan_takeover(&self, recorded: &Recorded) -> Option<Failover> {
        let (topology, version) = (self.topology(), recorded.version());
        let (namespaces, view) = (self.catalog().current(), topology.policies.current());
        let listed = view.namespaces.get(&version.namespace)?;
        let planner = Planner {
            namespace: namespaces.with_id(version.namespace)?,
            present: &listed.policy,
            regions: &topology.regions(),
            labels: &view.labels,
            progress: &listed.progress,
            shard_count: topology.shard_count,
        };
        // Until then, the home may write without a lease.
        let has_switched_on = |region: &RegionId| {
            listed.progress.get(region).is_some_and(|it| {
                it.shards.len() == usize::from(topology.shard_count)
                    && it.shards.values().all(|it| version.failover_switched <= it.stamp.version)
            })
        };
        let is_allowed = listed.is_authenticated
            && listed.policy.stamp() == recorded.stamp()
            && planner.holders(&version.settings).iter().all(has_switched_on)
            && planner.is_holding(topology.region);
        if !is_allowed {
            return None;
        }
        let author = Author {
            region: topology.region,
            time: self.clock().now(),
            comment: "a majority of the holders did not hear from the home".to_owned(),
            ..Author::NONE
        };
        planner.fail_over(None, EpochKind::Automatic, author).ok().flatten()
    }
}

impl Shard {
    fn is_turn_to_take_over(&self, recorded: &Recorded) -> bool {
        let (version, own) = (recorded.version(), recorded.local.region);
        if version.settings.failover != FailoverMode::Auto
            || recorded.policy.writers.homes.include(own)
            || self.own_member().state != MemberState::Active
        {
            return false;
        }
        let (others, limit) = (self.holders(version.namespace), isolation_after(recorded));
        let is_turn = self.with_lease(recorded, |lease| {
            let silence = lease.home_heard_at.elapsed();
            lease.answers.is_turn_of((own, silence), &others, limit, Instant::now())
        });
        is_turn == Some(true)
    }
}
