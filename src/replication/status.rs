//! The state of all links, for `ctl link list`, metrics and logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::{Mutex, RwLock};
use tokio::{sync::watch, time::Instant};
use tombolo_core::{
    Member, NamespaceId, RegionId, ShardId,
    recent::{Cursor, Recent},
    split::SplitDecision,
};
use tombolo_shard::{DirtyNamespaces, catalog::Region};

use crate::{
    awaited::AwaitedPeers,
    gate::{Payload, Side},
    receive_budget::ReceiveBudget,
    repair::resume::Sessions,
    stall::Backlog,
    transfer::{LinkSpeed, Transfers},
};

/// Identifies a link: the stream of one namespace from one region to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkKey {
    /// The region from which the shard pulls.
    pub peer: RegionId,
    pub namespace: NamespaceId,
    pub shard: ShardId,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkPhase {
    /// Searching for the peer's leader.
    #[default]
    Connecting,
    /// Receiving changes as they commit.
    Streaming,
    /// Copying all data, because this region joins, returns, is recovered, or has become a holder.
    Seeding,
    /// Copying the differences, or waiting to do so: the peer has trimmed changes that this region
    /// lacks, or an operator has requested it.
    Repairing,
    /// Paused by an operator.
    Paused,
    /// Failed, and waiting for the next attempt.
    Blocked,
    /// Waiting until one of the two regions has split a shard.
    Splitting,
}

impl LinkPhase {
    /// All phases, with their labels in metrics.
    pub(crate) const NAMED: [(Self, &str); 7] = [
        (Self::Connecting, "connecting"),
        (Self::Streaming, "streaming"),
        (Self::Seeding, "seeding"),
        (Self::Repairing, "repairing"),
        (Self::Paused, "paused"),
        (Self::Blocked, "blocked"),
        (Self::Splitting, "splitting"),
    ];
}

/// The counts start when this node becomes the shard's leader.
#[derive(Clone, Debug, Default)]
pub struct LinkStatus {
    pub phase: LinkPhase,
    /// Events that the peer has applied and this region has not.
    pub lag_events: u64,
    pub last_error: Option<String>,
    pub next_retry: Option<SystemTime>,
    pub received_events: u64,
    /// Before compression.
    pub received_bytes: u64,
    /// Changes and repairs that were sent to the peer, before compression.
    pub sent_bytes: u64,
    /// The repair in progress.
    pub repair: Option<RepairProgress>,
    /// Successful repairs.
    pub repairs_done: u64,
    /// Those of them that were seedings.
    pub seedings_done: u64,
    /// The peer's events that this region lacks.
    pub(crate) unapplied: Backlog,
    /// This region's events that the peer lacks.
    pub(crate) unacknowledged: Backlog,
}

impl LinkStatus {
    pub(crate) fn has_backlog(&self) -> bool {
        !self.unapplied.is_empty() || !self.unacknowledged.is_empty()
    }
}

#[derive(Clone, Debug)]
pub struct RepairProgress {
    /// Leaves of the Merkle trees that differ.
    pub leaves_total: usize,
    /// Leaves that were exchanged.
    pub leaves_done: usize,
    /// Records that were changed.
    pub records: u64,
    /// Sent and received, before compression.
    pub exchanged_bytes: u64,
    pub started_at: Instant,
}

impl RepairProgress {
    pub(crate) fn new(leaves_total: usize) -> Self {
        let started_at = Instant::now();
        Self { leaves_total, leaves_done: 0, records: 0, exchanged_bytes: 0, started_at }
    }

    /// The share of the leaves that was exchanged, from 0 to 1.
    #[expect(clippy::cast_precision_loss, reason = "a share needs no exact figure")]
    pub fn share(&self) -> f64 {
        if self.leaves_total == 0 {
            return 1.0;
        }
        self.leaves_done as f64 / self.leaves_total as f64
    }

    /// The estimated remaining time; `None` before the first leaf was exchanged.
    pub fn time_left(&self) -> Option<Duration> {
        let share = self.share();
        (share > 0.0).then(|| self.started_at.elapsed().mul_f64((1.0 - share) / share))
    }
}

/// The repairs from one region since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// Repairs that copied missing data.
    pub caught_up: u64,
    /// Comparisons that found both regions equal.
    pub equal: u64,
    /// Comparisons that found different data although both regions had applied the same changes.
    pub damage: u64,
    pub failed: u64,
    /// Records that were changed.
    pub records: u64,
    /// Sent and received, including comparisons, before compression.
    pub exchanged_bytes: u64,
    /// When a comparison last had a result, be it as a part of a repair.
    pub compared_at: Option<SystemTime>,
}

impl RepairCounts {
    const fn results(&self) -> u64 {
        self.caught_up + self.equal + self.damage
    }
}

/// The changes exchanged with one region since the process started, before compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// What one namespace has sent to one region since the process started, before compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentBytes {
    pub changes: u64,
    pub reports: u64,
    pub repair: u64,
}

/// The bytes that have left for each region, before compression.
type Egress = BTreeMap<(RegionId, NamespaceId, Payload), u64>;

/// The links of all shards that this node leads.
#[derive(Debug, Default)]
pub struct LinkStatuses {
    links: RwLock<BTreeMap<LinkKey, LinkStatus>>,
    /// Noted after `links` has changed.
    changed: Mutex<Recent<LinkKey>>,
    traffic: Mutex<BTreeMap<RegionId, Traffic>>,
    egress: Mutex<Egress>,
    refusals: Mutex<BTreeMap<(Side, Payload), u64>>,
    repairs: Mutex<BTreeMap<RegionId, RepairCounts>>,
    /// The joining shards that lack only copies from other joining regions, with their memberships.
    awaiting_joining: Mutex<BTreeMap<ShardId, Member>>,
    /// Links for which an operator has requested a repair.
    repair_requests: Mutex<BTreeSet<LinkKey>>,
    pub(crate) receive_budget: Arc<ReceiveBudget>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) repair_sessions: Sessions,
    pub(crate) awaited: AwaitedPeers,
    /// The join of the other regions' decisions to split.
    pub(crate) offered_split: watch::Sender<Option<SplitDecision>>,
    client_addresses: Mutex<BTreeMap<RegionId, Vec<String>>>,
    limits: Mutex<BTreeMap<RegionId, BTreeMap<String, u64>>>,
    /// The shards whose peers have another cluster key.
    other_keys: Mutex<BTreeSet<(RegionId, ShardId)>>,
}

impl LinkStatuses {
    /// The client addresses of other regions' nodes, as reported when the last link was opened.
    pub fn client_addresses(&self) -> BTreeMap<RegionId, Vec<String>> {
        self.client_addresses.lock().clone()
    }

    /// Whether a shard that is `own` lacks only copies from regions that are joining, too.
    pub(crate) fn awaits_only_joining(&self, shard: ShardId, own: Member) -> bool {
        self.awaiting_joining.lock().get(&shard) == Some(&own)
    }

    pub(crate) fn set_awaits_only_joining(&self, shard: ShardId, own: Member) {
        self.awaiting_joining.lock().insert(shard, own);
    }

    pub(crate) fn set_client_addresses(&self, peer: RegionId, addresses: Vec<String>) {
        self.client_addresses.lock().insert(peer, addresses);
    }

    /// What this node has measured while it sent to a region.
    pub fn speed_to(&self, peer: RegionId) -> LinkSpeed {
        self.transfers.speed_to(peer)
    }

    /// The [limits](crate::LinkServer::new) of a region, as reported when the last link was opened.
    pub fn limits_of(&self, peer: RegionId) -> BTreeMap<String, u64> {
        self.limits.lock().get(&peer).cloned().unwrap_or_default()
    }

    pub(crate) fn set_limits(
        &self,
        peer: RegionId,
        limits: impl IntoIterator<Item = (String, u64)>,
    ) {
        self.limits.lock().insert(peer, limits.into_iter().collect());
    }

    /// The regions with another cluster key.
    pub fn other_keys(&self) -> BTreeSet<RegionId> {
        self.other_keys.lock().iter().map(|&(peer, _)| peer).collect()
    }

    /// Records whether the node of a peer to which a shard has connected has a fitting cluster key.
    /// Logs the first difference of each region.
    pub(crate) fn record_key(&self, peer: &Region, shard: ShardId, fits: bool) {
        let mut others = self.other_keys.lock();
        let differed = others.iter().any(|&(id, _)| id == peer.id);
        if fits {
            others.remove(&(peer.id, shard));
        } else if others.insert((peer.id, shard)) && !differed {
            tracing::error!(
                region = peer.name,
                "the region has another cluster key: it and this one reject each other's session \
                 tokens and membership decisions; configure the same key on all nodes"
            );
        }
    }

    /// All links, ordered by key.
    pub fn all(&self) -> Vec<(LinkKey, LinkStatus)> {
        self.links.read().iter().map(|(&key, status)| (key, status.clone())).collect()
    }

    /// The first links of each shard and peer, and the others that are not streaming or have a backlog.
    pub fn notable(&self) -> Vec<(LinkKey, LinkStatus)> {
        let (mut counts, mut notable) = (BTreeMap::<_, usize>::new(), Vec::new());
        for (&key, status) in self.links.read().iter() {
            let count = counts.entry((key.peer, key.shard)).or_default();
            *count += 1;
            let is_idle = status.phase == LinkPhase::Streaming
                && status.last_error.is_none()
                && !status.has_backlog();
            if *count <= DirtyNamespaces::RECHECKS || !is_idle {
                notable.push((key, status.clone()));
            }
        }
        notable
    }

    pub fn get(&self, key: LinkKey) -> Option<LinkStatus> {
        self.links.read().get(&key).cloned()
    }

    /// The links that were added or removed, or whose phase or counts have changed; `None` if any may have.
    pub fn changed(&self, cursor: &mut Cursor) -> Option<Vec<LinkKey>> {
        self.changed.lock().since(cursor)
    }

    /// Whether all of these shards stream changes from a region; `None` if there are no shards.
    pub(crate) fn is_up(
        &self,
        peer: RegionId,
        shards: impl IntoIterator<Item = ShardId>,
    ) -> Option<bool> {
        let mut streaming = BTreeMap::new();
        for (key, status) in self.links.read().iter().filter(|(key, _)| key.peer == peer) {
            *streaming.entry(key.shard).or_insert(true) &= status.phase == LinkPhase::Streaming;
        }
        let is_streaming = |shard| streaming.get(&shard).copied().unwrap_or(false);
        shards.into_iter().map(is_streaming).reduce(|all, next| all && next)
    }

    /// The number of links from a region that are in a phase.
    pub(crate) fn count_in(&self, peer: RegionId, phase: LinkPhase) -> u64 {
        let links = self.links.read();
        links.iter().filter(|(key, status)| key.peer == peer && status.phase == phase).count()
            as u64
    }

    /// Includes shards that this node no longer leads.
    pub fn traffic(&self, peer: RegionId) -> Traffic {
        self.traffic.lock().get(&peer).copied().unwrap_or_default()
    }

    /// Includes shards that this node no longer leads.
    pub fn repairs(&self, peer: RegionId) -> RepairCounts {
        self.repairs.lock().get(&peer).copied().unwrap_or_default()
    }

    /// Requests a repair, which starts soon if this node leads the shard.
    pub fn request_repair(&self, key: LinkKey) {
        self.repair_requests.lock().insert(key);
    }

    /// The namespaces that a shard is requested to repair from a peer.
    pub(crate) fn repair_requests(&self, shard: ShardId, peer: RegionId) -> Vec<NamespaceId> {
        let requests = self.repair_requests.lock();
        requests
            .iter()
            .filter(|it| (it.shard, it.peer) == (shard, peer))
            .map(|it| it.namespace)
            .collect()
    }

    /// Removes the request for a repair. Returns whether there was one.
    pub(crate) fn take_repair_request(&self, key: LinkKey) -> bool {
        self.repair_requests.lock().remove(&key)
    }

    /// Counts bytes that a repair exchanged.
    pub(crate) fn count_exchanged(&self, key: LinkKey, bytes: usize) {
        self.count_repair(key.peer, |counts| counts.exchanged_bytes += bytes as u64);
        if let Some(progress) =
            self.links.write().get_mut(&key).and_then(|status| status.repair.as_mut())
        {
            progress.exchanged_bytes += bytes as u64;
        }
    }

    pub(crate) fn count_repair(&self, peer: RegionId, count: impl FnOnce(&mut RepairCounts)) {
        let mut repairs = self.repairs.lock();
        let counts = repairs.entry(peer).or_default();
        let results = counts.results();
        count(counts);
        if results < counts.results() {
            counts.compared_at = Some(SystemTime::now());
        }
    }

    pub(crate) fn count_sent(&self, peer: RegionId, bytes: u64) {
        self.traffic.lock().entry(peer).or_default().sent_bytes += bytes;
    }

    pub(crate) fn count_egress(
        &self,
        peer: RegionId,
        namespace: NamespaceId,
        payload: Payload,
        bytes: usize,
    ) {
        *self.egress.lock().entry((peer, namespace, payload)).or_default() += bytes as u64;
    }

    /// The egress since the process started. Forgets the namespaces that no longer exist.
    pub(crate) fn egress(&self, exists: impl Fn(NamespaceId) -> bool) -> Egress {
        let mut egress = self.egress.lock();
        egress.retain(|&(_, namespace, _), _| exists(namespace));
        egress.clone()
    }

    /// The egress by receiving region and namespace. May include namespaces that no longer exist.
    pub fn sent(&self) -> BTreeMap<(RegionId, NamespaceId), SentBytes> {
        let mut sent = BTreeMap::<_, SentBytes>::new();
        for (&(peer, namespace, payload), &bytes) in self.egress.lock().iter() {
            let sent = sent.entry((peer, namespace)).or_default();
            match payload {
                Payload::Changes => sent.changes = bytes,
                Payload::Reports => sent.reports = bytes,
                Payload::Repair => sent.repair = bytes,
            }
        }
        sent
    }

    /// Returns the new count.
    pub(crate) fn count_refusal(&self, side: Side, payload: Payload) -> u64 {
        *self.refusals.lock().entry((side, payload)).and_modify(|count| *count += 1).or_insert(1)
    }

    pub(crate) fn refusals(&self, side: Side, payload: Payload) -> u64 {
        self.refusals.lock().get(&(side, payload)).copied().unwrap_or(0)
    }

    pub(crate) fn count_received(&self, peer: RegionId, bytes: u64) {
        self.traffic.lock().entry(peer).or_default().received_bytes += bytes;
    }

    pub(crate) fn update(&self, key: LinkKey, change: impl FnOnce(&mut LinkStatus)) {
        change(self.links.write().entry(key).or_default());
        self.changed.lock().note(key);
    }

    pub(crate) fn remove(&self, key: LinkKey) {
        if self.links.write().remove(&key).is_some() {
            self.changed.lock().note(key);
        }
    }

    /// As [`update`](Self::update), but does not add a link that has been removed.
    pub(crate) fn update_existing<T>(
        &self,
        key: LinkKey,
        change: impl FnOnce(&mut LinkStatus) -> T,
    ) -> Option<T> {
        self.links.write().get_mut(&key).map(change)
    }

    /// Removes the progress of a repair that has ended.
    pub(crate) fn take_repair(&self, key: LinkKey) -> Option<RepairProgress> {
        self.links.write().get_mut(&key)?.repair.take()
    }

    /// Removes the links of a shard that this node no longer leads.
    pub(crate) fn remove_shard(&self, shard: ShardId) {
        self.awaiting_joining.lock().remove(&shard);
        self.links.write().retain(|key, _| key.shard != shard);
        *self.changed.lock() = Recent::default();
        self.repair_requests.lock().retain(|key| key.shard != shard);
        self.other_keys.lock().retain(|&(_, other)| other != shard);
    }

    /// Removes the links of a shard from a peer whose namespaces it no longer pulls.
    pub(crate) fn retain(
        &self,
        shard: ShardId,
        peer: RegionId,
        exists: impl Fn(NamespaceId) -> bool,
    ) {
        let is_other = |key: &LinkKey| key.shard != shard || key.peer != peer;
        let mut links = self.links.write();
        let removed = links.extract_if(.., |key, _| !is_other(key) && !exists(key.namespace));
        self.changed.lock().extend(removed.map(|(key, _)| key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_up_only_if_every_shard_streams_from_it() {
        let (links, peer) = (LinkStatuses::default(), RegionId(2));
        let set = |shard, phase| {
            let key = LinkKey { peer, namespace: NamespaceId(1), shard: ShardId(shard) };
            links.update(key, |status| status.phase = phase);
        };
        assert_eq!(links.is_up(peer, []), None, "a node that leads no shard has no links");
        set(0, LinkPhase::Streaming);
        assert_eq!(links.is_up(peer, [ShardId(0)]), Some(true));
        assert_eq!(links.is_up(peer, [ShardId(0), ShardId(1)]), Some(false), "not connected yet");
        set(1, LinkPhase::Paused);
        assert_eq!(links.is_up(peer, [ShardId(0), ShardId(1)]), Some(false));
    }
}
