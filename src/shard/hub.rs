//! Wakes the watchers of a node when there may be new events.
//!
//! A watcher follows all shards of one namespace. If it subscribed to each shard, every write would
//! wake the watchers of all namespaces. Instead, one task for each replica determines which
//! namespaces have changed, and wakes only those who read them.
//!
//! Not here: the events that a watcher receives, and the changes of shards that this node lacks
//! (`tombolo-service`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;
use tombolo_consensus::NotReadyReason;
use tombolo_core::{NamespaceId, ShardId, recent::Cursor};

use crate::{shard::Shard, shards::Shards};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A leader without a response from a majority for this long counts as disconnected.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(3);

/// Wakes the watchers of a node.
#[derive(Debug, Default)]
pub struct WatchHub {
    /// For each watched namespace, a counter that increases when its watchers must wake.
    topics: Mutex<BTreeMap<NamespaceId, watch::Sender<u64>>>,
    /// Increases when all watchers must wake.
    general: watch::Sender<u64>,
    /// Local shards whose leader this node has not reached for `LEADERLESS_MAX`.
    leaderless: Mutex<BTreeSet<ShardId>>,
    /// Whether there are watchers. Without them, writes wake nothing.
    is_watched: watch::Sender<bool>,
}

impl WatchHub {
    /// After this long without contact to a shard's leader, watchers must use another node. Longer than
    /// an election.
    pub const LEADERLESS_MAX: Duration = Duration::from_secs(10);

    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// A counter that increases after each visible change of a namespace, of the members, of a
    /// policy, or of the catalog.
    pub fn subscribe(&self, namespace: NamespaceId) -> watch::Receiver<u64> {
        let mut topics = self.topics.lock();
        let topic = topics.entry(namespace).or_insert_with(|| watch::Sender::new(0)).subscribe();
        self.is_watched.send_if_modified(|is_watched| !std::mem::replace(is_watched, true));
        topic
    }

    /// A counter that increases after the same changes, except for those of a namespace's data.
    pub fn subscribe_without_data(&self) -> watch::Receiver<u64> {
        self.general.subscribe()
    }

    /// One of these shards whose changes do not reach this node, because it has had no contact with a leader
    /// for a long time.
    pub fn leaderless(&self, is_needed: impl Fn(ShardId) -> bool) -> Option<ShardId> {
        self.leaderless.lock().iter().copied().find(|&id| is_needed(id))
    }

    /// Wakes watchers until `shutdown` fires.
    pub async fn run(self: Arc<Self>, shards: Shards, shutdown: CancellationToken) {
        let (hub, all, stop) = (Arc::clone(&self), shards.clone(), shutdown.clone());
        shards.spawn_in_each_replica("watch monitor", &shutdown, move |shard| {
            ShardMonitor { hub: Arc::clone(&hub), shards: all.clone(), shard }.run(stop.clone())
        });
        // Watchers end when their namespace is deleted, or their permission is revoked.
        let (mut catalog, mut policy) =
            (shards.catalog().subscribe(), shards.catalog().watch_access_policy());
        let mut changed = async || {
            tokio::select! {
                changed = catalog.changed() => changed,
                changed = policy.changed() => changed,
            }
        };
        while let Some(Ok(())) = shutdown.run_until_cancelled(changed()).await {
            self.wake_all();
        }
    }

    /// Wakes the watchers of a namespace.
    pub fn wake(&self, namespace: NamespaceId) {
        if let Some(topic) = self.topics.lock().get(&namespace) {
            wake(topic);
        }
    }

    pub fn wake_all(&self) {
        wake(&self.general);
        self.topics.lock().values().for_each(wake);
    }

    /// Wakes the watchers of the namespaces whose data in this shard has changed.
    fn wake_changed(&self, shard: &Shard, seen: &mut Cursor) {
        let (changed, topics) = (shard.store().changed_data(seen), self.topics.lock());
        match changed {
            Some(namespaces) => namespaces.iter().filter_map(|id| topics.get(id)).for_each(wake),
            None => topics.values().for_each(wake),
        }
    }

    fn drop_unwatched(&self) {
        let mut topics = self.topics.lock();
        topics.retain(|_, topic| topic.receiver_count() > 0);
        if topics.is_empty() {
            self.is_watched.send_if_modified(std::mem::take);
        }
    }
}

fn wake(topic: &watch::Sender<u64>) {
    topic.send_modify(|count| *count = count.wrapping_add(1));
}

impl Shard {
    /// Whether this replica has no contact with a leader, or is a leader without a majority. A known
    /// leader is not enough, because it may be down.
    pub fn is_leaderless(&self) -> bool {
        let reason = self.group().not_ready_reason(QUORUM_AGE_MAX);
        matches!(reason, Some(NotReadyReason::NoLeader | NotReadyReason::NoMajority))
    }
}

/// Wakes watchers after changes of one replica.
struct ShardMonitor {
    hub: Arc<WatchHub>,
    shards: Shards,
    shard: Shard,
}

impl Drop for ShardMonitor {
    /// The watchers continue with another host.
    fn drop(&mut self) {
        self.hub.leaderless.lock().remove(&self.shard.id());
        self.hub.wake_all();
    }
}

impl ShardMonitor {
    async fn run(self, shutdown: CancellationToken) {
        let mut frontiers = self.shard.store().watch_frontiers();
        let mut members = self.shard.store().watch_members();
        let mut policies = self.shard.store().watch_policies();
        let mut is_watched = self.hub.is_watched.subscribe();
        let mut seen = Cursor::default();
        let mut leaderless_since: Option<Instant> = None;
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            frontiers.borrow_and_update();
            self.hub.wake_changed(&self.shard, &mut seen);
            let has_watchers = *is_watched.borrow_and_update();
            if has_watchers {
                self.shard.group().expect_entries();
            }
            // Cancellation safe: every branch only waits.
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                _ = checks.tick() => {
                    self.hub.drop_unwatched();
                    leaderless_since =
                        self.is_leaderless().then(|| leaderless_since.unwrap_or_else(Instant::now));
                    let elapsed = leaderless_since.map(|since| since.elapsed());
                    self.set_leaderless(elapsed >= Some(WatchHub::LEADERLESS_MAX));
                }
                changed = frontiers.changed(), if has_watchers => if changed.is_err() { return },
                _ = is_watched.changed() => {}
                Ok(()) = policies.changed() => self.hub.wake_all(),
                changed = members.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.hub.wake_all();
                }
            }
        }
    }

    /// Watchers do not depend on a replica that is arriving or leaving, or has split.
    fn is_leaderless(&self) -> bool {
        self.shard.is_leaderless()
            && !self.shard.is_retired()
            && self.shards.serving(self.shard.id()).is_some()
    }

    fn set_leaderless(&self, is_leaderless: bool) {
        let id = self.shard.id();
        let changed = {
            let mut leaderless = self.hub.leaderless.lock();
            if is_leaderless { leaderless.insert(id) } else { leaderless.remove(&id) }
        };
        if changed {
            self.hub.wake_all();
        }
    }
}
