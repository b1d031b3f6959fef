//! The background tasks of a node's shards and disk.

use tombolo_service::{Backend, clean_up_commits, copy_marks, settle_with_functions};
use tombolo_upkeep::{Backfill, CollectConfig, Collector, Scrubber};

use super::Node;
use crate::{config::Config, detach, directory, encryption::Renewal, roster_file};

impl Node {
    /// Starts the tasks that remove, check and measure data.
    pub(super) fn start_maintenance(&self, config: &Config, backend: &Backend) {
        let (tasks, shards, stop) = (&self.tasks, self.shards(), || self.stop_streams.clone());
        let interval = config.storage.cleanup_interval;
        tasks.spawn("merge functions", settle_with_functions(backend.values(), interval, stop()));
        tasks.spawn("commits", clean_up_commits(backend.values(), stop()));
        tasks.spawn("marks", copy_marks(backend.regions(), interval, stop()));
        let collect_config = CollectConfig {
            interval,
            change_log_bytes: config.replication.change_log_bytes,
            history_bytes: config.watch.history_bytes,
            history_time: config.watch.history_time,
            ledger: config.ledger.clone(),
        };
        let upkeep = self.control.upkeep.clone();
        let collector = Collector::new(upkeep.cleanup, collect_config, backend.regions());
        tasks.spawn("cleanup", collector.run(stop()));
        tasks.spawn("compaction", upkeep.compactor.run(stop()));
        let scrubber = Scrubber::new(shards.clone(), config.storage.scrub_interval, upkeep.scrubs);
        tasks.spawn("scrub", scrubber.run(stop()));
        tasks.spawn("indexes", Backfill::new(shards.clone()).run(stop()));
        tasks.spawn("sizes", shards.clone().measure_sizes(stop()));
        tasks.spawn("erasure", upkeep.purges.run(stop()));
        let worker = tasks.worker("disk").until(stop());
        tasks.spawn("disk", directory::watch_disk(self.store.clone(), shards.clone(), worker));
    }

    /// Starts the tasks that change the keys of an encrypted directory.
    pub(super) fn start_key_changes(&self) {
        let Some(keys) = self.directory_keys.keys.clone() else { return };
        let (tasks, stop) = (&self.tasks, || self.stop_streams.clone());
        let follow = keys.clone().follow_source(tasks.worker("master key"));
        tasks.spawn("master key", stop().run_until_cancelled_owned(follow));
        let files = self.directory_keys.files.clone();
        let renewal = Renewal { keys, files, log: self.log.clone(), store: self.store.clone() };
        tasks.spawn("renewal", renewal.run(tasks.worker("renewal").until(stop())));
    }

    /// Starts the tasks that act on the catalog and the roster.
    pub(super) fn start_reconcilers(&self, config: &Config) {
        let shards = self.shards();
        let (tasks, stop) = (&self.tasks, || self.stop_streams.clone());
        let membership = self.control.catalog.clone().reconcile_membership(stop());
        self.spawn_with_catalog("membership", membership);
        self.spawn_with_catalog("policies", self.control.policies.clone().run(stop()));
        if detach::is_unfinished(config) {
            let finish = detach::finish(config.clone(), self.control.clone(), stop());
            self.spawn_with_catalog("detach", finish);
        }
        let applied = shards.catalog_shard().store().watch_roster();
        let (dir, version) = (roster_file::peers_dir(config), shards.roster().version);
        let worker = tasks.worker("roster file").until(stop());
        tasks.spawn("roster file", roster_file::maintain(dir, applied, version, worker));
        let (control, roster_stop) = (self.control.clone(), stop());
        tasks.spawn("roster", async move {
            control.shards.follow_roster(|it| control.placement.retain_nodes(it), roster_stop).await
        });
        let (followed, levels_stop, consensus) =
            (self.control.placement.clone(), stop(), self.consensus.clone());
        self.spawn_with_catalog("levels", async move {
            followed.follow_levels(|level| consensus.write_at(level), levels_stop).await;
        });
        tasks.spawn("replicas", self.supervisor.clone().run(stop()));
        tasks.spawn("regression", shards.clone().spread_regression(stop()));
        tasks.spawn("catch-up", shards.clone().catch_up(stop()));
        tasks.spawn("catalog", shards.clone().follow_catalog(stop()));
    }

    /// Starts a task that must know all regions. While the catalog is being restored, this node knows
    /// only the configured ones, and may take its own for the only one.
    fn spawn_with_catalog(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let (shards, stop) = (self.shards().clone(), self.stop_streams.clone());
        self.tasks.spawn(name, async move {
            let restored = shards.catalog_shard().group().wait_until_restored();
            if stop.run_until_cancelled(restored).await == Some(true) {
                // `follow_catalog` reports errors.
                let _ = (shards.reload_catalog(), shards.reload_access_policy());
                task.await;
            }
        });
    }
}
