//! Chooses the region that relays another's changes while the direct path to that region is down or slow.
//!
//! The pullers of one shard share [`Paths`], and record the state of their streams in it. The
//! namespaces without a policy have the same relays. Each of the others has its own, because a path
//! to a region is only up for it while that region serves it.
//!
//! Not here: the rules ([`tombolo_core::relay`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tombolo_core::{
    NamespaceId, RegionId, VersionVector,
    relay::{RelayRequest, Relays},
};

/// How long a heartbeat makes this region count as awaited.
const AWAITED_FOR: Duration = Duration::from_secs(3);

/// The paths of one shard to all other regions.
#[derive(Debug)]
pub(crate) struct Paths {
    /// Times in `state` are relative to this.
    started_at: Instant,
    state: Mutex<Relays>,
    /// For the namespaces with a policy.
    separate: Mutex<BTreeMap<NamespaceId, Relays>>,
    /// For each peer, those of them that it does not serve. Locked after `separate`.
    unserved: Mutex<BTreeMap<RegionId, BTreeSet<NamespaceId>>>,
    /// For each peer, the namespaces in which its changes have arrived from others, and its stream's alarm.
    peers: BTreeMap<RegionId, (Mutex<BTreeSet<NamespaceId>>, Notify)>,
    /// The peers that are reached through others.
    distant: BTreeSet<RegionId>,
    relay_after: Duration,
    /// When a peer last said that someone waits for this region.
    awaited_at: Mutex<BTreeMap<NamespaceId, Instant>>,
    /// The causes of urgent changes, which may have to come over any path.
    awaited: watch::Sender<BTreeMap<NamespaceId, VersionVector>>,
}

impl Paths {
    /// Creates paths to `peers`, which are down. An origin is relayed once its path has been down
    /// for `relay_after`.
    pub(crate) fn new(
        peers: impl IntoIterator<Item = RegionId>,
        distant: BTreeSet<RegionId>,
        relay_after: Duration,
    ) -> Self {
        let peers = BTreeMap::from_iter(peers.into_iter().map(|peer| (peer, Default::default())));
        Self {
            started_at: Instant::now(),
            state: Mutex::new(
                Relays::new(peers.keys().copied(), relay_after, Duration::ZERO)
                    .with_distant(&distant),
            ),
            separate: Mutex::default(),
            unserved: Mutex::default(),
            peers,
            distant,
            relay_after,
            awaited_at: Mutex::default(),
            awaited: watch::Sender::default(),
        }
    }

    /// Records that the stream from `peer` is open.
    pub(crate) fn up(&self, peer: RegionId) {
        self.state.lock().up(peer);
    }

    /// Records that the stream from `peer` has ended.
    pub(crate) fn down(&self, peer: RegionId) {
        let now = self.started_at.elapsed();
        self.state.lock().down(peer, now);
        let mut separate = self.separate.lock();
        separate.values_mut().for_each(|relays| relays.down(peer, now));
        self.unserved.lock().insert(peer, separate.keys().copied().collect());
    }

    /// Records the frontier of `peer`.
    pub(crate) fn record_frontier(
        &self,
        peer: RegionId,
        namespace: NamespaceId,
        frontier: VersionVector,
    ) {
        self.state.lock().record_frontier(peer, namespace, frontier);
    }

    /// The changes and reports of other regions that `peer` should relay.
    pub(crate) fn relayed_by(&self, peer: RegionId) -> RelayRequest {
        self.state.lock().relayed_by(peer, self.started_at.elapsed())
    }

    /// Records that `peer` serves a namespace with a policy, and has this frontier.
    pub(crate) fn up_in(&self, namespace: NamespaceId, peer: RegionId, frontier: VersionVector) {
        // It must not influence the relays of other namespaces.
        self.record_frontier(peer, namespace, VersionVector::new());
        self.with_separate(namespace, |relays, _| {
            relays.up(peer);
            self.unserved.lock().entry(peer).or_default().remove(&namespace);
            relays.record_frontier(peer, namespace, frontier);
        });
    }

    /// Records that `peer` does not serve a namespace.
    pub(crate) fn down_in(&self, namespace: NamespaceId, peer: RegionId) {
        if let Some(relays) = self.separate.lock().get_mut(&namespace) {
            relays.down(peer, self.started_at.elapsed());
            self.unserved.lock().entry(peer).or_default().insert(namespace);
        }
    }

    /// The namespaces with a policy that `peer` may have to relay, because another one does not serve them.
    pub(crate) fn unserved_beside(&self, peer: RegionId) -> Vec<NamespaceId> {
        let unserved = self.unserved.lock();
        unserved
            .iter()
            .filter(|(other, _)| **other != peer)
            .flat_map(|(_, it)| it)
            .copied()
            .collect()
    }

    /// What `peer` should relay of a namespace with a policy.
    pub(crate) fn relayed_in(&self, namespace: NamespaceId, peer: RegionId) -> RelayRequest {
        self.with_separate(namespace, |relays, now| relays.relayed_by(peer, now))
    }

    /// Changes the relays of a namespace with a policy, or without `namespace` those of all others.
    pub(crate) fn update(
        &self,
        namespace: Option<NamespaceId>,
        change: impl FnOnce(&mut Relays, Duration),
    ) {
        match namespace {
            Some(namespace) => self.with_separate(namespace, change),
            None => change(&mut self.state.lock(), self.started_at.elapsed()),
        }
    }

    /// Tells the stream from `origin` that another stream has applied changes of that region.
    pub(crate) fn note_relayed(&self, origin: RegionId, namespace: NamespaceId) {
        if let Some((namespaces, alarm)) = self.peers.get(&origin) {
            namespaces.lock().insert(namespace);
            alarm.notify_one();
        }
    }

    /// Waits for [`note_relayed`](Self::note_relayed), and returns its namespaces.
    ///
    /// Cancellation safe: it takes them only when it returns.
    pub(crate) async fn next_relayed(&self, origin: RegionId) -> Option<BTreeSet<NamespaceId>> {
        let (namespaces, alarm) = self.peers.get(&origin)?;
        alarm.notified().await;
        Some(std::mem::take(&mut namespaces.lock()))
    }

    fn with_separate<T>(
        &self,
        namespace: NamespaceId,
        apply: impl FnOnce(&mut Relays, Duration) -> T,
    ) -> T {
        let mut separate = self.separate.lock();
        let now = self.started_at.elapsed();
        let new = || {
            for &peer in self.peers.keys() {
                self.unserved.lock().entry(peer).or_default().insert(namespace);
            }
            Relays::new(self.peers.keys().copied(), self.relay_after, now)
                .with_distant(&self.distant)
        };
        apply(separate.entry(namespace).or_insert_with(new), now)
    }

    /// Asks all peers to send these changes without regard to the namespace's schedule.
    pub(crate) fn await_changes(&self, namespace: NamespaceId, changes: &VersionVector) {
        self.awaited.send_if_modified(|awaited| {
            let awaited = awaited.entry(namespace).or_default();
            let is_new = !awaited.covers_all(changes);
            awaited.join(changes);
            is_new
        });
    }

    /// Records that someone waits for this region to catch up, and has all streams say so.
    pub(crate) fn note_awaited(&self, namespace: NamespaceId) {
        self.awaited_at.lock().insert(namespace, Instant::now());
        self.awaited.send_modify(|_| {});
    }

    /// The namespaces in which something is awaited, or once was.
    pub(crate) fn ever_awaited(&self) -> BTreeSet<NamespaceId> {
        let mut all: BTreeSet<_> = self.awaited_at.lock().keys().copied().collect();
        all.extend(self.awaited.borrow().keys());
        all
    }

    pub(crate) fn is_awaited(&self, namespace: NamespaceId) -> bool {
        self.awaited_at.lock().get(&namespace).is_some_and(|at| at.elapsed() < AWAITED_FOR)
    }

    /// The awaited changes beyond `frontier`.
    pub(crate) fn awaited(
        &self,
        namespace: NamespaceId,
        frontier: &VersionVector,
    ) -> VersionVector {
        let awaited = self.awaited.borrow();
        let entries = awaited.get(&namespace).into_iter().flat_map(VersionVector::iter);
        entries.filter(|&(actor, seq)| frontier.get(actor) < seq).collect()
    }

    pub(crate) fn watch_awaited(&self) -> watch::Receiver<BTreeMap<NamespaceId, VersionVector>> {
        self.awaited.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::Actor;

    use super::*;

    const A: RegionId = RegionId(1);
    const B: RegionId = RegionId(2);
    const D: RegionId = RegionId(4);
    const RELAY_AFTER: Duration = Duration::from_secs(3);

    fn report(paths: &Paths, peer: RegionId, events_of_a: u64) {
        let actor = Actor { region: A, incarnation: 1 };
        paths.record_frontier(peer, NamespaceId(1), [(actor, events_of_a)].into_iter().collect());
    }

    fn paths() -> Paths {
        let paths = Paths::new([A, B, D], BTreeSet::new(), RELAY_AFTER);
        [A, B, D].into_iter().for_each(|peer| paths.up(peer));
        paths
    }

    /// The peers that relay the changes of region A.
    fn relays_of_a(paths: &Paths) -> Vec<RegionId> {
        [B, D].into_iter().filter(|&peer| paths.relayed_by(peer).changes.contains(&A)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_origin_is_relayed_once_its_path_has_been_down_for_a_while() {
        let paths = paths();
        tokio::time::advance(RELAY_AFTER * 9).await;
        assert!(relays_of_a(&paths).is_empty());
        paths.down(A);
        tokio::time::advance(RELAY_AFTER / 2).await;
        assert!(relays_of_a(&paths).is_empty());
        tokio::time::advance(RELAY_AFTER).await;
        assert_eq!(relays_of_a(&paths), [B]);
        assert_eq!(paths.relayed_by(D).reports, [A].into(), "every peer forwards A's reports");
        paths.up(A);
        assert!(relays_of_a(&paths).is_empty());
        assert_eq!(paths.relayed_by(D), RelayRequest::default());
    }

    /// Lets B race against the path to A, which carry these bytes meanwhile. Returns whether that path then pauses.
    async fn race(paths: &Paths, direct: u64, relayed: u64) -> bool {
        paths.update(None, |relays, now| relays.overtaken(A, B, now));
        assert!(relays_of_a(paths) == [B] && !paths.relayed_by(A).omits_own, "both send");
        tokio::time::advance(RELAY_AFTER).await;
        paths.update(None, |relays, now| {
            relays.record_received(A, A, direct, now);
            relays.record_received(A, B, relayed, now);
        });
        paths.relayed_by(A).omits_own
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_path_pauses_only_while_a_peer_is_clearly_faster() {
        let paths = paths();
        assert!(!race(&paths, 1_000_000, 1_200_000).await);
        paths.update(None, |relays, now| relays.overtaken(A, B, now));
        assert!(relays_of_a(&paths).is_empty(), "the outcome holds for a while");
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(race(&paths, 100_000, 1_000_000).await && relays_of_a(&paths) == [B]);
        tokio::time::advance(RELAY_AFTER).await;
        assert!(!paths.relayed_by(A).omits_own, "B has ceased to deliver");
        assert!(race(&paths, 0, 1).await);
        paths.down(B);
        assert_eq!(paths.relayed_by(A), RelayRequest::default());
    }

    #[tokio::test(start_paused = true)]
    async fn a_neighbor_relays_the_changes_of_distant_regions_while_it_is_up() {
        let paths = Paths::new([A, B, D], [A, D].into(), RELAY_AFTER);
        [A, B, D].into_iter().for_each(|peer| paths.up(peer));
        report(&paths, D, 9);
        assert_eq!(
            paths.relayed_by(B),
            RelayRequest { changes: [A, D].into(), ..RelayRequest::default() }
        );
        assert_eq!(
            paths.relayed_by(A),
            RelayRequest { omits_own: true, ..RelayRequest::default() }
        );
        paths.down(B);
        assert_eq!(paths.relayed_by(A), RelayRequest::default());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_region_that_serves_a_namespace_with_a_policy_relays_it() {
        let (paths, namespace) = (paths(), NamespaceId(16));
        paths.up_in(namespace, D, VersionVector::new());
        tokio::time::advance(RELAY_AFTER).await;
        assert_eq!(
            paths.relayed_in(namespace, D).changes,
            [A, B].into(),
            "although their links work"
        );
        assert!(paths.relayed_in(namespace, B).changes.is_empty());
        assert_eq!(paths.relayed_by(D), RelayRequest::default());
        paths.up_in(namespace, A, VersionVector::new());
        paths.down(D);
        assert_eq!(paths.relayed_in(namespace, A).changes, [B].into());
    }

    #[tokio::test(start_paused = true)]
    async fn the_most_advanced_peer_relays_until_another_has_been_ahead_for_a_while() {
        let paths = paths();
        paths.down(A);
        tokio::time::advance(RELAY_AFTER).await;
        report(&paths, B, 5);
        report(&paths, D, 7);
        assert_eq!(relays_of_a(&paths), [D]);
        report(&paths, B, 7);
        assert_eq!(relays_of_a(&paths), [D], "an equally advanced peer does not replace it");
        report(&paths, B, 8);
        assert_eq!(relays_of_a(&paths), [D], "nor does one that is ahead for a moment");
        tokio::time::advance(RELAY_AFTER / 2).await;
        report(&paths, D, 8);
        assert_eq!(relays_of_a(&paths), [D]);
        report(&paths, B, 9);
        assert_eq!(relays_of_a(&paths), [D]);
        tokio::time::advance(RELAY_AFTER).await;
        assert_eq!(relays_of_a(&paths), [B], "D has been behind for too long");
        paths.down(B);
        assert_eq!(relays_of_a(&paths), [D]);
        paths.down(D);
        assert!(relays_of_a(&paths).is_empty());
    }
}
