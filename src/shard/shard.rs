//! A shard: its Raft group, its data on this node, and the state that its callers wait for.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    Clock,
    catalog::Topology,
    commit::Queue,
    damage::Readings,
    error::ShardError,
    headroom::Headroom,
    in_place::Marks,
    lifetime::Lifetime,
    locks::LockTerms,
    metrics::Timings,
    peers::PeerFrontiers,
    policy::{Urgent, lease::LeaseState, waits::Waits},
    restore::ImportLock,
    results::KeptResults,
    risk::LagChecks,
    trust::TrustState,
    write::{LargeWriteLimiter, WritePause, WriteTraces},
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tombolo_consensus::Group;
use tombolo_core::{
    Actor, Member, MemberState, NamespaceId, NodeId, RegionId, ShardId, VersionVector,
    commit::LostWrites,
};
use tombolo_storage::ShardStore;
use tombolo_trace::Stage;

/// A position in a shard's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revision {
    pub shard: ShardId,
    pub term: u64,
    pub index: u64,
}

/// One shard on this node. Cheap to clone.
#[derive(Clone)]
pub struct Shard {
    pub(crate) inner: Arc<Inner>,
}

tombolo_tasks::thread_safe!(Shard { inner });

pub(crate) struct Inner {
    pub(crate) id: ShardId,
    pub(crate) group: Group,
    pub(crate) store: ShardStore,
    pub(crate) clock: Arc<Clock>,
    pub(crate) headroom: Arc<Headroom>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) timings: Arc<Timings>,
    pub(crate) started_at: Instant,
    traces: WriteTraces,
    pub(crate) state: ReplicaState,
}

/// What a replica keeps only in memory. It is empty when the replica opens.
#[derive(Default)]
pub(crate) struct ReplicaState {
    pub(crate) peers: PeerFrontiers,
    pub(crate) trust: TrustState,
    pub(crate) lifetime: Lifetime,
    /// See [`Shard::has_caught_up`].
    pub(crate) has_caught_up: AtomicBool,
    /// See [`Shard::is_prepared`].
    pub(crate) is_prepared: AtomicBool,
    /// See [`Shard::record_fresh`].
    pub(crate) fresh_as_of: Mutex<Option<Instant>>,
    /// The time of a client's last write, in milliseconds since `started_at`, plus one; 0 if there
    /// was none.
    last_write_ms: AtomicU64,
    /// See [`Shard::expect_duplicates`].
    pub(crate) expects_duplicates: AtomicBool,
    kept_results: KeptResults,
    pub(crate) imports: ImportLock,
    pub(crate) readings: Readings,
    pub(crate) in_place: Mutex<Marks>,
    pub(crate) deletions_ahead: crate::erasure::DeletionsAhead,
    pub(crate) lag_checks: Mutex<LagChecks>,
    pub(crate) leases: LeaseState,
    pub(crate) lock_terms: LockTerms,
    pub(crate) queue: Queue,
    /// See [`Shard::pause_writes`].
    pub(crate) write_pause: WritePause,
    pub(crate) lost_writes: Mutex<LostWrites>,
    /// See [`ShardPolicies::send_at_once`](crate::ShardPolicies::send_at_once).
    pub(crate) urgent: watch::Sender<Urgent>,
    pub(crate) waits: Waits,
    pub(crate) large_writes: LargeWriteLimiter,
}

impl Shard {
    /// The shard that `group` replicates.
    pub fn new(
        group: Group,
        clock: Arc<Clock>,
        headroom: Arc<Headroom>,
        topology: Arc<Topology>,
        timings: Arc<Timings>,
    ) -> Self {
        let (id, store) = (group.shard(), group.store().clone());
        let traces = WriteTraces::new(topology.region);
        let inner = Inner {
            id,
            group,
            store,
            clock,
            headroom,
            topology,
            timings,
            started_at: Instant::now(),
            traces,
            state: ReplicaState::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Another replica on the same node.
    pub(crate) fn beside(&self, group: Group) -> Self {
        let Inner { clock, headroom, topology, timings, .. } = &*self.inner;
        Self::new(group, clock.clone(), headroom.clone(), topology.clone(), timings.clone())
    }

    /// Takes over what only the memory of this node knows about the writes of a sealed parent.
    pub(crate) fn inherit(&self, parent: &Self) {
        self.inner.state.lock_terms.inherit(&parent.inner.state.lock_terms);
        *self.inner.state.in_place.lock() = parent.inner.state.in_place.lock().clone();
        *self.inner.state.deletions_ahead.write() =
            parent.inner.state.deletions_ahead.read().clone();
        self.expect_duplicates();
    }

    pub fn id(&self) -> ShardId {
        self.inner.id
    }

    pub fn group(&self) -> &Group {
        &self.inner.group
    }

    pub fn store(&self) -> &ShardStore {
        &self.inner.store
    }

    /// Whether this node is the leader, according to its own state.
    pub fn is_leader(&self) -> bool {
        self.inner.group.leadership().borrow().is_leader
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.group.leadership().borrow().leader
    }

    /// The events that other regions have applied. Only meaningful on the leader.
    pub fn peers(&self) -> &PeerFrontiers {
        &self.inner.state.peers
    }

    /// The traces of recent writes. Only the leader has them.
    pub fn traces(&self) -> &WriteTraces {
        &self.inner.traces
    }

    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    pub fn topology(&self) -> &Topology {
        &self.inner.topology
    }

    /// The events of a namespace that this replica has applied.
    pub fn frontier(&self, namespace: NamespaceId) -> VersionVector {
        self.inner.store.frontier(namespace)
    }

    /// The current incarnation of a region.
    pub fn actor_of(&self, region: RegionId) -> Actor {
        self.inner.store.with_members(|members| members.actor(region))
    }

    /// The actor of this region's writes.
    pub fn actor(&self) -> Actor {
        self.actor_of(self.inner.topology.region)
    }

    /// This region's membership in this shard's log. See [`own_member`](Self::own_member).
    pub(crate) fn recorded_member(&self) -> Member {
        let Topology { region, joins, .. } = *self.inner.topology;
        match self.inner.store.with_members(|members| members.recorded(region)) {
            Some(member) => member,
            None if joins => Member { state: MemberState::Joining, ..Member::default() },
            None => Member::default(),
        }
    }

    /// Fails unless this region is active. Otherwise it may not receive the other regions' changes,
    /// and its watchers would not notice.
    ///
    /// # Errors
    /// [`ShardError::NotActive`].
    pub fn check_active(&self) -> Result<(), ShardError> {
        let member = self.own_member();
        if member.state == MemberState::Active {
            return Ok(());
        }
        Err(ShardError::NotActive { shard: self.id(), member })
    }

    /// Fails while this region is being seeded or recovered: its data is incomplete.
    ///
    /// # Errors
    /// [`ShardError::NotActive`].
    pub fn check_seeded(&self) -> Result<(), ShardError> {
        let member = self.own_member();
        if member.state.is_joining() {
            return Err(ShardError::NotActive { shard: self.inner.id, member });
        }
        Ok(())
    }

    /// Fails while this replica's data is being restored or healed, or gets no entries because the disk is nearly full.
    ///
    /// # Errors
    /// [`ShardError::Rebuilding`] or [`ShardError::Withheld`].
    pub fn check_not_rebuilding(&self) -> Result<(), ShardError> {
        match self.inner.group.rebuilding() {
            Some(_) => Err(ShardError::Rebuilding { shard: self.inner.id }),
            None if self.inner.group.is_withheld() => {
                Err(ShardError::Withheld { shard: self.inner.id })
            }
            None => Ok(()),
        }
    }

    /// Fails while this node's disk is nearly full, or the voters with room are no majority.
    ///
    /// # Errors
    /// [`ShardError::DiskFull`].
    pub fn check_headroom(&self) -> Result<(), ShardError> {
        self.inner.headroom.check(self.id(), |is_low| self.group().voter_without_room(is_low))
    }

    /// Records that a client has written.
    pub(crate) fn record_write(&self) {
        self.inner.state.last_write_ms.store(self.age_ms() + 1, Ordering::Relaxed);
    }

    /// Whether a client has written within the last `span`. Background work should then wait.
    pub fn wrote_within(&self, span: Duration) -> bool {
        let last = self.inner.state.last_write_ms.load(Ordering::Relaxed);
        last > 0 && u128::from(self.age_ms() + 1 - last) <= span.as_millis()
    }

    /// The time since this replica was opened.
    pub fn age(&self) -> Duration {
        self.inner.started_at.elapsed()
    }

    fn age_ms(&self) -> u64 {
        u64::try_from(self.age().as_millis()).unwrap_or(u64::MAX - 1)
    }

    pub fn kept_results(&self) -> &KeptResults {
        &self.inner.state.kept_results
    }

    /// Fails if a part of `needed` was lost, so that it will never be applied.
    ///
    /// # Errors
    /// [`ShardError::SeenWritesLost`].
    pub fn check_not_lost(
        &self,
        namespace: NamespaceId,
        needed: &VersionVector,
    ) -> Result<(), ShardError> {
        let surviving = self.restore().surviving_part(namespace, needed);
        let Some(surviving) = surviving else { return Ok(()) };
        let (needed, frontier) = (needed.clone(), self.frontier(namespace));
        Err(ShardError::SeenWritesLost {
            shard: self.inner.id,
            needed: needed.into(),
            surviving: surviving.into(),
            frontier: frontier.into(),
        })
    }

    /// Waits until this replica has applied all of `needed`.
    ///
    /// Cancellation safe: it only waits.
    ///
    /// # Errors
    /// [`ShardError::NotCaughtUp`] when the deadline passes first; [`ShardError::SeenWritesLost`]
    /// at once if a part of `needed` was lost; [`ShardError::NotLeader`] if the replica closes;
    /// [`ShardError::Split`].
    pub async fn wait_applied(
        &self,
        namespace: NamespaceId,
        needed: &VersionVector,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        self.check_open()?;
        self.check_not_rebuilding()?;
        if self.frontier(namespace).covers_all(needed) {
            return self.check_unsealed(namespace);
        }
        let wait = self.inner.timings.session_wait();
        let _stage = tombolo_trace::enter(Stage::AwaitSession);
        let mut applied = self.inner.store.watch_applied();
        loop {
            let frontier = self.frontier(namespace);
            self.check_unsealed(namespace)?;
            if frontier.covers_all(needed) {
                wait.caught_up();
                return Ok(());
            }
            self.check_not_lost(namespace, needed)?;
            self.inner.group.expect_entries();
            // Cancellation safe: every branch only waits.
            let changed = tokio::select! {
                changed = tokio::time::timeout_at(deadline, applied.changed()) => changed,
                () = self.sealed(), if !namespace.is_system() => return Err(self.split_error()),
                error = self.out_of_entries() => return Err(error),
            };
            if !matches!(changed, Ok(Ok(()))) {
                let needed = needed.clone();
                return Err(ShardError::NotCaughtUp {
                    shard: self.inner.id,
                    needed: needed.into(),
                    frontier: frontier.into(),
                });
            }
        }
    }

    /// Waits until `leader` was replaced long enough ago to have sent its last responses.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_replaced(&self, leader: NodeId) {
        let mut leadership = self.inner.group.leadership();
        let replaced = leadership.wait_for(|it| it.leader.is_some_and(|new| new != leader));
        if replaced.await.is_err() {
            // The replica has stopped.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LAST_RESPONSES).await;
    }

    /// Waits for some time, and then for as long as this replica hears from `leader`.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_silent(&self, leader: NodeId) {
        loop {
            tokio::time::sleep(SILENCE_MAX).await;
            if self.leader() != Some(leader) || !self.group().had_leader_within(SILENCE_MAX) {
                return;
            }
        }
    }

    /// Waits until the leader is known.
    ///
    /// # Errors
    /// [`ShardError::NotLeader`] when the deadline passes first.
    pub async fn wait_for_leader(&self, deadline: Instant) -> Result<(), ShardError> {
        let _stage = tombolo_trace::enter(Stage::Retry);
        let mut leadership = self.inner.group.leadership();
        let known = leadership.wait_for(|it| it.leader.is_some());
        match tokio::time::timeout_at(deadline, known).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => {
                Err(self.or_split(ShardError::NotLeader { shard: self.inner.id, leader: None }))
            }
        }
    }
}

/// How long a leader that was replaced may take to respond to its last requests.
const LAST_RESPONSES: Duration = Duration::from_secs(1);
/// A leader that has sent nothing for this long may have failed.
const SILENCE_MAX: Duration = Duration::from_secs(1);
