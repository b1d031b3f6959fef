//! Wakes the watchers of this node after changes in the shards that it lacks, and after splits.
//!
//! One stream from each host announces the heads of the watched namespaces, so idle watchers cause no
//! calls. A stream begins with all its heads, and can therefore be replaced at any time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt as _, TryFutureExt as _,
    stream::{self, BoxStream},
};
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::Notify,
    time::{Instant, MissedTickBehavior},
};
use tokio_stream::StreamMap;
use tombolo_core::{NamespaceId, NodeId, ShardId};
use tombolo_edge::{forward::RESPONSE_BYTES_MAX, hosts::Route};
use tombolo_proto::internal::v1::{self as pb, head_service_client::HeadServiceClient};
use tombolo_shard::{FeedHead, WatchHub};
use tonic::Status;

use super::Shared;
use crate::wire::unpack;

/// How often hosts are chosen for the shards that have none.
const PLAN_INTERVAL: Duration = Duration::from_millis(500);
/// After this long without a heartbeat, another host is tried.
const SILENCE_MAX: Duration = Duration::from_millis(2500);

/// The announced heads of one namespace. They are followed while a watcher has a clone.
pub(super) type Heads = Arc<RwLock<BTreeMap<ShardId, FeedHead>>>;

/// What watchers know of the shards that this node lacks.
#[derive(Default)]
pub(super) struct RemoteHeads {
    /// Only the [`Follower`] removes entries.
    namespaces: Mutex<BTreeMap<NamespaceId, Heads>>,
    added: Notify,
    silent: Mutex<Vec<ShardId>>,
}

impl RemoteHeads {
    pub(super) fn subscribe(&self, namespace: NamespaceId) -> Heads {
        let add = || {
            self.added.notify_one();
            Heads::default()
        };
        Arc::clone(self.namespaces.lock().entry(namespace).or_insert_with(add))
    }

    /// The `needed` shards of which no host has reached both its leader and this node for a long time, if any.
    pub(super) fn silent(&self, needed: impl Fn(ShardId) -> bool) -> Option<Vec<ShardId>> {
        Some(Vec::from_iter(self.silent.lock().iter().copied().filter(|&id| needed(id))))
            .filter(|it| !it.is_empty())
    }

    fn watched(&self) -> Vec<u32> {
        let mut namespaces = self.namespaces.lock();
        namespaces.retain(|_, heads| 1 < Arc::strong_count(heads));
        namespaces.keys().map(|id| id.0).collect()
    }
}

/// Where the heads of one shard come from.
struct Source {
    host: Option<NodeId>,
    chosen_at: Instant,
    heard_at: Instant,
    /// The hosts that were chosen since `heard_at`, and the one that was heard.
    tried: BTreeSet<NodeId>,
}

impl Source {
    const fn new(now: Instant) -> Self {
        Self { host: None, chosen_at: now, heard_at: now, tried: BTreeSet::new() }
    }

    fn needs_host(&self, now: Instant) -> bool {
        self.host.is_none() || self.chosen_at.max(self.heard_at) + SILENCE_MAX <= now
    }

    /// Takes the best host that has not had its turn.
    fn choose(&mut self, hosts: &[NodeId], now: Instant) -> Option<NodeId> {
        if hosts.iter().all(|host| self.tried.contains(host)) {
            self.tried.clear();
        }
        self.host = hosts.iter().copied().find(|&host| self.tried.insert(host));
        self.chosen_at = now;
        self.host
    }
}

type Announcement = Result<pb::FollowHeadsResponse, Status>;

/// Keeps [`RemoteHeads`] current.
pub(super) struct Follower {
    shared: Arc<Shared>,
    namespaces: Vec<u32>,
    sources: BTreeMap<ShardId, Source>,
    streams: StreamMap<NodeId, BoxStream<'static, Announcement>>,
}

impl Follower {
    /// Never returns.
    pub(super) async fn run(shared: Arc<Shared>) {
        let (namespaces, sources, streams) = Default::default();
        let mut follower = Self { shared: Arc::clone(&shared), namespaces, sources, streams };
        let mut plans = tokio::time::interval(PLAN_INTERVAL);
        plans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut splits = shared.gateway.topology().splits.watch();
        loop {
            // Safe to drop: all branches only wait.
            tokio::select! {
                () = shared.heads.added.notified() => follower.plan(),
                Ok(()) = splits.changed() => {
                    follower.plan();
                    shared.hub.wake_all();
                }
                _ = plans.tick(), if !follower.namespaces.is_empty() => follower.plan(),
                Some((host, message)) = follower.streams.next() => {
                    if let Err(status) = message.and_then(|it| follower.receive(host, &it)) {
                        tombolo_log::debug!(%host, %status, "a host no longer announces changes");
                        follower.give_up(host);
                    }
                }
            }
        }
    }

    /// Gives each remote shard a host, and opens the streams that lack a shard or namespace.
    fn plan(&mut self) {
        let (shared, now) = (Arc::clone(&self.shared), Instant::now());
        let (gateway, watched) = (&shared.gateway, shared.heads.watched());
        if watched != self.namespaces {
            self.namespaces = watched;
            self.streams.clear();
        }
        let mut has_arrived = false;
        let map = gateway.topology().splits.map();
        self.sources.retain(|&id, _| !map.has_split(id));
        for id in map.leaves() {
            if self.namespaces.is_empty() || gateway.routing.local(id).is_some() {
                has_arrived |= self.sources.remove(&id).is_some();
                continue;
            }
            let source = self.sources.entry(id).or_insert(Source::new(now));
            if source.needs_host(now)
                && let Some(host) = source.choose(&gateway.routing.hosts(id, Route::AnyHost), now)
            {
                self.streams.remove(&host);
            }
        }
        let mut open = std::mem::take(&mut self.streams);
        for host in self.sources.values().filter_map(|it| it.host).collect::<BTreeSet<_>>() {
            let stream = open.remove(&host).unwrap_or_else(|| self.open(host));
            self.streams.insert(host, stream);
        }
        let is_silent = |source: &Source| source.heard_at + WatchHub::LEADERLESS_MAX <= now;
        *shared.heads.silent.lock() =
            self.sources.iter().filter(|(_, it)| is_silent(it)).map(|(&id, _)| id).collect();
        // A new replica may have woken the watchers before they used it.
        if has_arrived || shared.heads.silent(|_| true).is_some() {
            shared.hub.wake_all();
        }
    }

    /// The announcements of a host. They end with an error.
    fn open(&self, host: NodeId) -> BoxStream<'static, Announcement> {
        let gateway = Arc::clone(&self.shared.gateway);
        let shards = self.sources.iter().filter(|(_, source)| source.host == Some(host));
        let request = pb::FollowHeadsRequest {
            identity: Some(gateway.routing.identity_to(host)),
            shards: shards.map(|(id, _)| id.0.into()).collect(),
            namespaces: self.namespaces.clone(),
        };
        let gone = || Status::unavailable("the node has stopped or left");
        let opened = async move {
            let node = gateway.topology().node(host).ok_or_else(gone)?;
            let client = HeadServiceClient::new(gateway.routing.channels().get(&node.raft)?);
            let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
            Ok::<_, Status>(client.follow_heads(request).await?.into_inner())
        };
        opened.try_flatten_stream().chain(stream::iter([Err(gone())])).boxed()
    }

    fn receive(&mut self, host: NodeId, message: &pb::FollowHeadsResponse) -> Result<(), Status> {
        let (now, mut changed) = (Instant::now(), BTreeSet::new());
        for announced in &message.heads {
            let id = ShardId(u16::try_from(announced.shard).unwrap_or(u16::MAX));
            let namespace = NamespaceId(announced.namespace);
            // A former source could replace a newer head.
            if self.sources.get(&id).is_some_and(|source| source.host == Some(host))
                && let Some(heads) = self.shared.heads.namespaces.lock().get(&namespace)
            {
                heads.write().insert(id, unpack(&announced.head)?);
                changed.insert(namespace);
            }
        }
        changed.into_iter().for_each(|namespace| self.shared.hub.wake(namespace));
        for (id, source) in self.sources.iter_mut().filter(|(_, it)| it.host == Some(host)) {
            if message.lost_shards.contains(&id.0.into()) {
                source.host = None;
            } else {
                source.heard_at = now;
                source.tried.retain(|&tried| tried == host);
            }
        }
        Ok(())
    }

    fn give_up(&mut self, host: NodeId) {
        self.streams.remove(&host);
        for source in self.sources.values_mut() {
            source.host.take_if(|it| *it == host);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_hosts_are_tried_in_turn() {
        let (hosts, mut now) = ([3, 1, 2].map(NodeId), Instant::now());
        let mut source = Source::new(now);
        for expected in [3, 1, 2, 3] {
            assert!(source.needs_host(now));
            assert_eq!(source.choose(&hosts, now), Some(NodeId(expected)));
            assert!(!source.needs_host(now + SILENCE_MAX / 2));
            now += SILENCE_MAX;
        }
    }
}
