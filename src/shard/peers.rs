//! The progress of other regions in applying the events of this shard.
//!
//! A peer *acknowledges* changes when it pulls from this region, and *reports* its frontier when
//! this region pulls from it. Both determine what can be trimmed from the change log, and whether a
//! write is replicated. Reports also determine which tombstones can be dropped. The rules are in
//! [`tombolo_core::stability`] and [`tombolo_core::reports`].
//!
//! Only the shard's leader has this state, in memory. After an election, the new leader receives it
//! as soon as the peers' streams reconnect. Until then a peer counts as having nothing, so nothing
//! is dropped too early. The children of a shard that has split begin in the same way. For figures and
//! for the checks of links, the log also records the acknowledgements every few seconds
//! ([`PeerRegions::confirmed`](crate::PeerRegions::confirmed)).

mod cuts;
mod splits;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future::try_join_all;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::{sync::watch, time::Instant};
use tombolo_core::{
    Actor, Members, NamespaceId, RegionId, VersionVector,
    integrity::IntegrityChange,
    reports::{Report, Reports},
    stability,
};

pub use self::splits::{PeerSplit, PeerSplits};
use crate::{error::ShardError, repairs::RepairLocks, shard::Shard};

/// By region and incarnation: a new incarnation has acknowledged nothing.
type Frontiers = BTreeMap<NamespaceId, BTreeMap<Actor, VersionVector>>;

/// Which other regions have applied certain events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// The regions that have applied all of them.
    pub applied: BTreeSet<RegionId>,
    /// The number of events that each other region lacks; `None` if it is excluded, or has not
    /// contacted this leader.
    pub lagging: BTreeMap<RegionId, Option<u64>>,
}

impl Coverage {
    /// Each region comes with its current actor, or `None` if it is excluded.
    fn new(
        frontiers: Option<&BTreeMap<Actor, VersionVector>>,
        needed: &VersionVector,
        regions: impl IntoIterator<Item = (RegionId, Option<Actor>)>,
    ) -> Self {
        let mut coverage = Self::default();
        for (region, actor) in regions {
            let frontier = actor.and_then(|actor| frontiers?.get(&actor));
            let missing = frontier.map(|frontier| needed.events_beyond(frontier));
            if missing == Some(0) {
                coverage.applied.insert(region);
            } else {
                coverage.lagging.insert(region, missing);
            }
        }
        coverage
    }

    /// Combines the coverage of two disjoint sets of events.
    pub fn and(&self, other: &Self) -> Self {
        let applied = &self.applied & &other.applied;
        let mut lagging = self.lagging.clone();
        for (&region, &missing) in &other.lagging {
            let sum = lagging.entry(region).or_insert(Some(0));
            *sum = sum.zip(missing).map(|(own, other)| own + other);
        }
        Self { applied, lagging }
    }
}

/// The acknowledgements and reports of other regions.
#[derive(Debug, Default)]
pub struct PeerFrontiers {
    frontiers: watch::Sender<Frontiers>,
    reports: Mutex<BTreeMap<NamespaceId, Reports>>,
    /// The writes for which requests have waited, by namespace.
    awaited: watch::Sender<BTreeMap<NamespaceId, VersionVector>>,
    /// For each region, a reference that its open streams share.
    links: Mutex<BTreeMap<RegionId, Arc<()>>>,
    pub splits: PeerSplits,
    pub cuts: cuts::PeerCuts,
    pub repair_locks: RepairLocks,
}

/// What the other regions have confirmed to one shard.
#[derive(Clone, Copy)]
pub struct PeerRegions<'a> {
    shard: &'a Shard,
}

impl Shard {
    pub const fn peer_regions(&self) -> PeerRegions<'_> {
        PeerRegions { shard: self }
    }
}

impl PeerRegions<'_> {
    /// The regions that must still prepare this shard before it is sealed. Only meaningful on the leader.
    pub fn unprepared(self) -> Vec<RegionId> {
        self.shard.peers().splits.unprepared(self.present())
    }

    /// Whether a region that is not excluded has sealed this shard. Only meaningful on the leader.
    pub fn has_any_sealed(self) -> bool {
        self.shard.peers().splits.has_seal(&self.present())
    }

    /// What a region is known to have applied, also from before this node led the shard.
    pub fn confirmed(self, namespace: NamespaceId, region: Actor) -> Option<VersionVector> {
        let recorded = self.shard.store().confirmed(namespace, region);
        let Some(mut confirmed) = self.shard.peers().acknowledged(namespace, region) else {
            return recorded;
        };
        confirmed.join(&recorded.unwrap_or_default());
        Some(confirmed)
    }

    /// Records new acknowledgements in the log. Only on the leader.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn record_confirmed(
        self,
        namespaces: &BTreeSet<NamespaceId>,
    ) -> Result<(), ShardError> {
        let regions = Vec::from_iter(self.present().into_iter().map(|it| self.shard.actor_of(it)));
        let record = |id| {
            let confirmed = regions.iter().filter_map(|&it| Some((it, self.confirmed(id, it)?)));
            let confirmed: BTreeMap<_, _> = confirmed.filter(|it| !it.1.is_empty()).collect();
            let is_new = confirmed
                .iter()
                .any(|(&region, it)| self.shard.store().confirmed(id, region).as_ref() != Some(it));
            (is_new && self.shard.has_namespace(id))
                .then(|| self.shard.change_integrity(id, IntegrityChange::Confirm(confirmed)))
        };
        let with_data =
            namespaces.iter().copied().filter(|&id| !self.shard.frontier(id).is_empty());
        try_join_all(with_data.filter_map(record)).await.map(drop)
    }

    fn present(self) -> Vec<RegionId> {
        let members = self.shard.store().members();
        let others = self.shard.topology().others().into_iter().map(|region| region.id);
        others.filter(|&it| !members.get(it).state.is_excluded()).collect()
    }
}

impl PeerFrontiers {
    /// Records that this shard pulls from a region, until the result is dropped.
    #[must_use]
    pub fn open_link_from(&self, region: RegionId) -> Arc<()> {
        Arc::clone(self.links.lock().entry(region).or_default())
    }

    pub fn has_link_from(&self, region: RegionId) -> bool {
        self.links.lock().get(&region).is_some_and(|it| 1 < Arc::strong_count(it))
    }

    /// Records that a region has applied `frontier`. An older frontier changes nothing.
    pub fn acknowledge(&self, namespace: NamespaceId, region: Actor, frontier: &VersionVector) {
        self.frontiers.send_if_modified(|frontiers| {
            let acknowledged = frontiers.entry(namespace).or_default().entry(region).or_default();
            let is_new = !acknowledged.covers_all(frontier);
            acknowledged.join(frontier);
            is_new
        });
    }

    /// Records a report, received directly or through another region. This region has recorded
    /// `members` and applied `local`.
    pub fn record_report(
        &self,
        namespace: NamespaceId,
        report: Report,
        members: &Members,
        local: &VersionVector,
    ) {
        self.acknowledge(namespace, report.region, &report.frontier);
        self.reports.lock().entry(namespace).or_default().record(report, members, local);
    }

    /// The reports on a namespace.
    pub fn reports(&self, namespace: NamespaceId) -> MappedMutexGuard<'_, Reports> {
        MutexGuard::map(self.reports.lock(), |reports| reports.entry(namespace).or_default())
    }

    /// Clears everything. Must be called when leadership is lost.
    pub fn clear(&self) {
        self.reports.lock().clear();
        self.splits.clear();
        self.awaited.send_replace(BTreeMap::new());
        self.frontiers.send_if_modified(|frontiers| {
            let had_any = !frontiers.is_empty();
            frontiers.clear();
            had_any
        });
    }

    /// The events that a region has acknowledged; `None` if it has not contacted this leader yet.
    pub fn acknowledged(&self, namespace: NamespaceId, region: Actor) -> Option<VersionVector> {
        self.frontiers.borrow().get(&namespace)?.get(&region).cloned()
    }

    /// Changes with each new acknowledgement.
    pub fn watch_acknowledged(&self) -> watch::Receiver<impl Sized + use<>> {
        self.frontiers.subscribe()
    }

    /// The writes for which requests have waited in [`wait_covered`](Self::wait_covered), by namespace.
    pub fn watch_awaited(&self) -> watch::Receiver<BTreeMap<NamespaceId, VersionVector>> {
        self.awaited.subscribe()
    }

    /// Whether a request has waited for more than `applied`.
    pub fn is_awaited(&self, namespace: NamespaceId, applied: &VersionVector) -> bool {
        self.awaited.borrow().get(&namespace).is_some_and(|awaited| !applied.covers_all(awaited))
    }

    /// The stable frontier: the events that `local` and all of `regions` cover. Empty until all of
    /// them have contacted this leader.
    pub fn stable(
        &self,
        namespace: NamespaceId,
        local: &VersionVector,
        regions: impl IntoIterator<Item = Actor>,
    ) -> VersionVector {
        let frontiers = self.frontiers.borrow();
        let frontiers = frontiers.get(&namespace);
        let acknowledged = |region| frontiers.and_then(|frontiers| frontiers.get(&region));
        stability::stable(local, regions.into_iter().map(acknowledged))
    }

    /// Waits until `count` of `regions` have applied `needed`, or until the deadline, and returns
    /// the coverage. `regions` is called for every check, because members can change. It returns
    /// each region with its current actor, or `None` if the region is excluded.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_covered<R>(
        &self,
        namespace: NamespaceId,
        needed: &VersionVector,
        count: usize,
        regions: impl Fn() -> R,
        deadline: Instant,
    ) -> Coverage
    where
        R: IntoIterator<Item = (RegionId, Option<Actor>)>,
    {
        let mut frontiers = self.frontiers.subscribe();
        loop {
            let coverage = {
                let frontiers = frontiers.borrow_and_update();
                Coverage::new(frontiers.get(&namespace), needed, regions())
            };
            if count <= coverage.applied.len() {
                return coverage;
            }
            self.awaited.send_if_modified(|awaited| {
                let awaited = awaited.entry(namespace).or_default();
                let is_new = !awaited.covers_all(needed);
                awaited.join(needed);
                is_new
            });
            let changed = tokio::time::timeout_at(deadline, frontiers.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return coverage;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NS: NamespaceId = NamespaceId(1);
    const US: Actor = Actor { region: RegionId(1), incarnation: 1 };

    fn region(number: u16) -> Actor {
        Actor { region: RegionId(number), incarnation: 1 }
    }

    fn upto(seq: u64) -> VersionVector {
        [(US, seq)].into_iter().collect()
    }

    #[test]
    fn nothing_is_stable_until_every_region_has_acknowledged() {
        let peers = PeerFrontiers::default();
        let others = [region(2), region(3)];
        peers.acknowledge(NS, region(2), &upto(5));
        assert!(peers.stable(NS, &upto(9), others).is_empty());
        peers.acknowledge(NS, region(3), &upto(7));
        assert_eq!(peers.stable(NS, &upto(9), others), upto(5));
        assert_eq!(peers.stable(NS, &upto(4), others), upto(4));
    }

    #[test]
    fn acknowledgements_never_regress() {
        let peers = PeerFrontiers::default();
        peers.acknowledge(NS, region(2), &upto(5));
        peers.acknowledge(NS, region(2), &upto(3));
        assert_eq!(peers.acknowledged(NS, region(2)), Some(upto(5)));
    }

    #[test]
    fn a_report_counts_as_an_acknowledgement() {
        let (peers, members) = (PeerFrontiers::default(), Members::new());
        let report = Report { region: region(2), frontier: upto(5), members: members.clone() };
        peers.record_report(NS, report, &members, &upto(9));
        assert_eq!(peers.acknowledged(NS, region(2)), Some(upto(5)));
        assert_eq!(peers.reports(NS).effective(region(2), &upto(9)), upto(5));
        peers.clear();
        assert!(peers.reports(NS).effective(region(2), &upto(9)).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_when_enough_regions_have_the_events_or_at_the_deadline() {
        let peers = PeerFrontiers::default();
        let soon = Instant::now() + Duration::from_secs(1);
        let all = || [2, 3, 4].map(|number| (RegionId(number), Some(region(number))));
        let needed = upto(5);
        let wait = |count| peers.wait_covered(NS, &needed, count, all, soon);
        let none = wait(0).await;
        assert_eq!((none.applied.len(), none.lagging.len()), (0, 3));

        let (covered, ()) = tokio::join!(wait(1), async {
            peers.acknowledge(NS, region(3), &upto(3));
            tokio::task::yield_now().await;
            peers.acknowledge(NS, region(2), &upto(5));
        });
        assert!(Instant::now() < soon, "woken, not timed out");
        assert_eq!(covered.applied, [RegionId(2)].into());
        assert_eq!(covered.lagging, [(RegionId(3), Some(2)), (RegionId(4), None)].into());

        assert_eq!(wait(2).await, covered);
        assert!(Instant::now() >= soon, "it waited for a second region");
    }

    #[test]
    fn combined_coverage_adds_up_missing_events() {
        let coverage = |applied: &[u16], lagging: &[(u16, Option<u64>)]| Coverage {
            applied: applied.iter().copied().map(RegionId).collect(),
            lagging: lagging.iter().map(|&(region, events)| (RegionId(region), events)).collect(),
        };
        let one = coverage(&[2, 3], &[(4, Some(5)), (5, None)]);
        let other = coverage(&[2, 5], &[(3, Some(1)), (4, Some(2))]);
        let both = coverage(&[2], &[(3, Some(1)), (4, Some(7)), (5, None)]);
        assert_eq!((one.and(&other), other.and(&one)), (both.clone(), both));
    }

    #[tokio::test]
    async fn an_excluded_region_or_a_new_incarnation_has_no_events() {
        let peers = PeerFrontiers::default();
        peers.acknowledge(NS, region(2), &upto(5));
        let next = Actor { incarnation: 2, ..region(2) };
        for actor in [None, Some(next)] {
            let regions = || [(RegionId(2), actor)];
            let coverage = peers.wait_covered(NS, &upto(5), 0, regions, Instant::now()).await;
            assert_eq!(coverage.lagging, [(RegionId(2), None)].into());
        }
    }
}
