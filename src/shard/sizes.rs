//! The sizes of namespaces in this node's replicas, and the scans that keep them known.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;
use tombolo_core::{ShardId, catalog::Namespace, roster::Roster};
use tombolo_storage::{NamespaceSize, StorageError};
use tombolo_tasks::{Failure, blocking};

use crate::{dirty_namespaces::DirtyNamespaces, role::Role, shard::Shard, shards::Shards};

/// The time between two searches for namespaces to scan.
const INTERVAL: Duration = Duration::from_millis(250);
/// The time between two measurements of the replicas' disk space.
const DISK_INTERVAL: Duration = Duration::from_secs(1);
/// A scan alternates between reading and pausing for this long.
const SLICE: Duration = Duration::from_millis(2);
/// A namespace whose size is known rests this many times as long as its last scan took.
const REST_FACTOR: u32 = 100;
/// The time until a failed scan is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(600);

impl Shards {
    /// The size of a namespace in a replica of this node, from memory. `None` until it is counted,
    /// while the replica lacks data, and after it has split.
    pub fn size_in(&self, shard: &Shard, namespace: &Namespace) -> Option<NamespaceSize> {
        let is_complete = self.has_caught_up()
            && !shard.is_sealed()
            && shard.check_seeded().is_ok()
            && self.is_up_to_date(shard, &self.roster());
        let size = shard.store().size(namespace.id, namespace.rule).filter(|_| is_complete)?;
        Some(NamespaceSize { is_estimate: size.is_estimate || !shard.is_leader(), ..size })
    }

    /// Whether a replica has its data and follows its leader, unlike one that arrives or awaits its drop.
    pub(crate) fn is_up_to_date(&self, shard: &Shard, roster: &Roster) -> bool {
        (Role::of(self.topology(), roster, shard.id()).is_host() || shard.is_leader())
            && shard.has_data()
    }

    /// Keeps the sizes of namespaces and replicas known, until `shutdown` fires.
    pub async fn measure_sizes(self, shutdown: CancellationToken) {
        tokio::join!(self.measure_namespaces(&shutdown), self.measure_replicas(&shutdown));
    }

    async fn measure_replicas(&self, shutdown: &CancellationToken) {
        let mut worker = self
            .tasks()
            .worker("disk sizes")
            .every(DISK_INTERVAL)
            .after(DISK_INTERVAL)
            .until(shutdown.clone());
        while let Some(_pass) = worker.next_pass().await {
            let replicas = self.local_replicas();
            blocking(move || replicas.for_each(|it| it.store().measure_disk_bytes())).await;
        }
    }

    /// Scans the namespaces whose size is unknown or outdated, one at a time.
    async fn measure_namespaces(&self, shutdown: &CancellationToken) {
        // The end of the rest of each shard and namespace, and why its scan has failed.
        let mut resting = BTreeMap::<(ShardId, _), (_, Option<Failure>)>::new();
        let worker = self.tasks().worker("sizes").every(INTERVAL).after(INTERVAL);
        let mut worker = worker.until(shutdown.clone());
        let mut dirty = DirtyNamespaces::with_data();
        while let Some(pass) = worker.next_pass().await {
            resting.retain(|_, (until, _)| Instant::now() < *until);
            for ((shard, _), (_, failure)) in &resting {
                failure.iter().for_each(|it| pass.fail_in(shard, "count the keys", it));
            }
            let replicas = Vec::from_iter(self.local_replicas().filter(|it| !it.is_sealed()));
            dirty.due(&replicas);
            let (catalog, mut namespaces) = (self.catalog().current(), Vec::new());
            dirty.settle_except(|id| {
                let needs_scan = |it: &&Arc<Namespace>| {
                    replicas.iter().any(|shard| shard.store().needs_measuring(id, it.rule))
                };
                catalog.with_id(id).filter(needs_scan).map(|it| namespaces.push(it)).is_some()
            });
            // Writes may wait for those with a quota.
            namespaces.sort_by_cached_key(|it| {
                let listed = self.topology().policies.of(it.id);
                !listed.is_some_and(|it| it.policy.version.settings.retention.has_quota())
            });
            for namespace in namespaces {
                for shard in &replicas {
                    let (id, rule, store) = (namespace.id, namespace.rule, shard.store());
                    let rests = resting.get(&(shard.id(), id)).is_some_and(|(_, failure)| {
                        failure.is_some() || store.size(id, rule).is_some()
                    });
                    if rests || shutdown.is_cancelled() || !store.needs_measuring(id, rule) {
                        continue;
                    }
                    let (store, pace) = (store.clone(), pace(shutdown.clone()));
                    let scan = blocking(move || {
                        let start = Instant::now();
                        store.measure(id, rule, pace).map(|()| start.elapsed())
                    });
                    let (rest, failure) = match scan.await {
                        Ok(duration) => (duration * REST_FACTOR, None),
                        Err(StorageError::Dropped { .. } | StorageError::Sealed { .. }) => continue,
                        Err(error) => {
                            let text = format!("namespace `{}`: {error}", namespace.name);
                            (RETRY_PAUSE, Some(Failure::new(text)))
                        }
                    };
                    resting.insert((shard.id(), id), (Instant::now() + rest, failure));
                }
            }
        }
    }
}

/// Limits a scan to half of one thread's time, and cancels it when `shutdown` fires.
fn pace(shutdown: CancellationToken) -> impl FnMut() -> ControlFlow<()> + Send {
    let mut slice_start = Instant::now();
    move || {
        if slice_start.elapsed() >= SLICE {
            if shutdown.is_cancelled() {
                return ControlFlow::Break(());
            }
            std::thread::sleep(SLICE);
            slice_start = Instant::now();
        }
        ControlFlow::Continue(())
    }
}
