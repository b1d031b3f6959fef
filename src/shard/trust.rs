//! Whether a node may act on its region's policies, grants and proofs.
//!
//! A region may have started from an old disk image, or have missed a failover while it was down. So a
//! node begins with a *start check*: the leader of each shard compares its writes with the other regions,
//! the catalog catches up with theirs, and the shards record its policies.
//!
//! Each replica ends the check for itself, because its shard may find a leader much later than the others.
//! Of the shards that a node lacks, it learns the membership in the check, and then from their statuses.
//!
//! Invariants:
//! * Once any shard has regressed, all shards of the region have, and their logs record that.
//! * The start check is bounded: a region that is down or cut off must not block this one.
//!
//! Not here: the comparison ([`tombolo_core::members`]), and how followers ask their leaders
//! (`tombolo-service`).

use std::{
    collections::BTreeMap,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join4;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tombolo_core::{Member, MemberState, NamespaceId, RegionId, VersionVector, policy::Stage};
use tombolo_tasks::Tasks;

use crate::{error::ShardError, shard::Shard, shards::Shards};

/// How long a leader waits for the other regions, and a read for the region's first leader.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How far a replica is with its start check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartCheck {
    /// It has not reached a leader.
    #[default]
    Waiting,
    Running,
    /// It only has to record the catalog's policies.
    Compared,
    Done,
    /// It closes, or the node stops.
    Abandoned,
}

/// What one replica knows about its whole region.
#[derive(Debug, Default)]
pub(crate) struct TrustState {
    /// The start check is done, and no shard casts doubt on this one. Most requests read nothing else.
    is_clear: AtomicBool,
    check: watch::Sender<StartCheck>,
    /// The [foremost](Member::foremost) own membership among the region's shards.
    newest: watch::Sender<Member>,
    /// In the catalog's replica: the foremost one that other nodes have reported.
    reported: Mutex<Option<Member>>,
    /// See [`Trust::record_contact`](crate::Trust::record_contact).
    contacts: Mutex<BTreeMap<RegionId, Vec<(NamespaceId, VersionVector)>>>,
    /// Since when this node has waited for the other regions as the leader.
    listens_since: OnceLock<Instant>,
}

/// Whether one replica may act on its region's policies, grants and proofs.
#[derive(Clone, Copy)]
pub struct Trust<'a> {
    shard: &'a Shard,
    state: &'a TrustState,
}

impl Shard {
    pub fn trust(&self) -> Trust<'_> {
        Trust { shard: self, state: &self.inner.state.trust }
    }

    /// This region's membership. It is regressed if that of any shard is.
    pub fn own_member(&self) -> Member {
        let recorded = self.recorded_member();
        if self.trust().is_trusted() {
            recorded
        } else {
            recorded.beside(self.trust().newest_member())
        }
    }
}

impl Trust<'_> {
    /// Whether the start check is done, and no shard is known to be out of date.
    pub fn is_trusted(self) -> bool {
        self.state.is_clear.load(Ordering::Acquire)
    }

    /// The [foremost](Member::foremost) membership of this region in any shard, as far as this node knows.
    pub fn newest_member(self) -> Member {
        *self.state.newest.borrow()
    }

    /// Only under [`Shards::sharing`].
    fn heed(self, newest: Member) {
        let trust = self.state;
        let is_clear = *trust.check.borrow() == StartCheck::Done
            && newest.state != MemberState::Regressed
            && newest <= self.shard.recorded_member();
        trust.newest.send_modify(|known| {
            *known = newest;
            trust.is_clear.store(is_clear, Ordering::Release);
        });
    }

    /// Fails if this shard's policies are known to be from the past.
    ///
    /// # Errors
    /// [`ShardError::NotActive`].
    pub fn check_not_regressed(self) -> Result<(), ShardError> {
        let member = self.shard.own_member();
        if member.state == MemberState::Regressed {
            return Err(ShardError::NotActive { shard: self.shard.id(), member });
        }
        Ok(())
    }

    /// Records that a region has reported which of this region's writes it has applied, and that this
    /// shard has processed the report. The start check waits until the shard has applied `awaited`.
    pub fn record_contact(self, region: RegionId, awaited: Vec<(NamespaceId, VersionVector)>) {
        self.state.contacts.lock().entry(region).or_insert(awaited);
    }

    /// Whether [`record_contact`](Self::record_contact) was called for a region.
    pub fn has_contact(self, region: RegionId) -> bool {
        self.state.contacts.lock().contains_key(&region)
    }

    /// Whether this shard's part of the start check is done. Only on the leader, after a read index.
    pub fn has_heard_peers(self) -> bool {
        let trust = self.state;
        let is_done = *trust.check.borrow() == StartCheck::Done;
        if is_done || self.shard.recorded_member().state != MemberState::Active {
            return true;
        }
        let is_late = CONTACT_TIMEOUT <= trust.listens_since.get_or_init(Instant::now).elapsed();
        let (members, contacts) = (self.shard.store().members(), trust.contacts.lock().clone());
        let is_heard = |peer: RegionId| match contacts.get(&peer) {
            _ if members.get(peer).state == MemberState::Removed => true,
            Some(awaited) => awaited.iter().all(|(id, it)| self.shard.frontier(*id).covers_all(it)),
            None => is_late,
        };
        self.shard.topology().others().iter().all(|peer| is_heard(peer.id))
    }

    /// Whether reads that depend on a policy or a grant must wait for the start check. A node without a
    /// leader soon serves them from what it has.
    pub fn is_checking_start(self) -> bool {
        if self.is_trusted() {
            return false;
        }
        let check = *self.state.check.borrow();
        let is_pending = match check {
            StartCheck::Waiting => self.shard.inner.started_at.elapsed() < CONTACT_TIMEOUT,
            StartCheck::Running | StartCheck::Compared => true,
            StartCheck::Done | StartCheck::Abandoned => false,
        };
        is_pending && !self.shard.topology().others().is_empty()
    }

    /// Waits while [`is_checking_start`](Self::is_checking_start), which is bounded.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_for_start_check(self) {
        let mut check = self.state.check.subscribe();
        while self.is_checking_start() {
            let _ = tokio::time::timeout(RETRY_INTERVAL, check.changed()).await;
        }
    }

    /// Waits for the start check, and fails if another shard knows that this one must not write.
    ///
    /// Cancellation safe: it only waits.
    ///
    /// # Errors
    /// See [`ShardError`].
    pub async fn require_trusted(self, deadline: Instant) -> Result<(), ShardError> {
        self.require_checked(StartCheck::Done, deadline).await
    }

    /// [`require_trusted`](Self::require_trusted), if an earlier state of the check is `enough`.
    pub(crate) async fn require_checked(
        self,
        enough: StartCheck,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        if self.is_trusted() {
            return Ok(());
        }
        if !self.shard.topology().others().is_empty() {
            // On the heap, so that the future of every write stays small.
            Box::pin(self.wait_checked(enough, deadline)).await?;
        }
        match self.shard.recorded_member().outdated_by(self.newest_member()) {
            Some(member) => Err(ShardError::NotActive { shard: self.shard.id(), member }),
            None => self.check_not_regressed(),
        }
    }

    async fn wait_checked(self, enough: StartCheck, deadline: Instant) -> Result<(), ShardError> {
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::Startup);
        let (shard, mut changes) = (self.shard.id(), self.state.check.subscribe());
        loop {
            let check = *changes.borrow_and_update();
            if check == StartCheck::Done || check == enough {
                return Ok(());
            }
            if check == StartCheck::Abandoned || !self.shard.is_leader() {
                return Err(ShardError::NotLeader { shard, leader: self.shard.leader() });
            }
            let changed = timeout_at(deadline, changes.changed()).await;
            changed.map(drop).map_err(|_| ShardError::DeadlineExceeded { shard })?;
        }
    }

    /// Whether this replica has yet to record a policy that the node's catalog has.
    pub fn lacks_policies(self) -> bool {
        let view = self.shard.topology().policies.current();
        let mut listed = view.namespaces.iter().filter(|(_, it)| it.is_authenticated);
        self.shard.own_member().state == MemberState::Active
            && listed.any(|(&id, listed)| {
                !self.shard.topology().lacks_encryption_for(id)
                    && self.shard.store().policy(id).is_some_and(|it| {
                        it.stage == Stage::Holding && !it.stamp().covers(listed.policy.stamp())
                    })
            })
    }
}

impl Shards {
    /// Records how far the start check of a replica is. One that is done stays so.
    pub fn set_start_check(&self, shard: &Shard, check: StartCheck) {
        if matches!(check, StartCheck::Compared | StartCheck::Done) {
            // Those who wait must find what the check has found.
            self.share_membership();
        }
        let (_serialized, state) = (self.sharing.lock(), &shard.inner.state.trust.check);
        if *state.borrow() != StartCheck::Done {
            state.send_replace(check);
            shard.trust().heed(shard.trust().newest_member());
        }
    }

    /// Takes this region's membership in a shard from another node. An old report does no harm, because
    /// memberships only advance.
    pub fn learn_member(&self, member: Member) {
        let mut reported = self.catalog_shard().inner.state.trust.reported.lock();
        let newest = Member::foremost(reported.iter().copied().chain([member]));
        let is_news = std::mem::replace(&mut *reported, newest) != newest;
        drop(reported);
        if is_news {
            self.share_membership();
        }
    }

    /// Fails if this node's users, roles and tokens may be from an old disk image, or get no changes because its disk is
    /// nearly full, and so lack revocations.
    ///
    /// # Errors
    /// [`ShardError::NotActive`] or [`ShardError::Withheld`].
    pub fn check_grants_trusted(&self) -> Result<(), ShardError> {
        let shard = self.catalog_shard();
        if shard.group().is_withheld() {
            return Err(ShardError::Withheld { shard: shard.id() });
        }
        let member = shard.own_member();
        let is_old = matches!(member.state, MemberState::Regressed | MemberState::Recovering);
        if is_old { Err(ShardError::NotActive { shard: shard.id(), member }) } else { Ok(()) }
    }

    /// Notifies when the membership of this region may have changed in any replica.
    pub fn watch_own_member(&self) -> watch::Receiver<Member> {
        self.catalog_shard().inner.state.trust.newest.subscribe()
    }

    /// Tells each replica the newest membership among all shards.
    pub(crate) fn share_membership(&self) {
        let _serialized = self.sharing.lock();
        let reported = *self.catalog_shard().inner.state.trust.reported.lock();
        let recorded = self.local_replicas().map(|it| it.recorded_member());
        let newest = Member::foremost(recorded.chain(reported)).unwrap_or_default();
        self.local_replicas().for_each(|shard| shard.trust().heed(newest));
    }

    /// Passes a regression on to all shards of this node, and records it in the logs of those that it
    /// leads, until `shutdown` fires.
    pub async fn spread_regression(self, shutdown: CancellationToken) {
        let sharing = self.in_each_replica(|shard| self.share_changes(shard));
        let recording = self.in_each_replica(|shard| record_regression(self.tasks(), shard));
        let (misled, learning) =
            (self.in_each_replica(Shard::follow_misleading), self.learn_from_statuses());
        // Cancellation safe: the proposals can be repeated.
        shutdown.run_until_cancelled(join4(sharing, recording, misled, learning)).await;
    }

    async fn share_changes(&self, shard: Shard) {
        let mut members = shard.store().watch_members();
        self.share_membership();
        while members.changed().await.is_ok() {
            self.share_membership();
        }
    }

    async fn learn_from_statuses(&self) {
        let mut worker = self.tasks().worker("shard states").every(STATUS_INTERVAL);
        while let Some(_pass) = worker.next_pass().await {
            let remote = self.ids().filter(|&id| self.serving(id).is_none());
            remote.filter_map(|id| self.member_in(id)).for_each(|it| self.learn_member(it));
        }
    }
}

async fn record_regression(tasks: &Tasks, shard: Shard) {
    let mut worker =
        tasks.worker("regression").waking_on(shard.inner.state.trust.newest.subscribe());
    while let Some(mut pass) = worker.next_pass().await {
        let recorded = shard.recorded_member();
        let member = recorded.beside(shard.trust().newest_member());
        if member <= recorded {
            continue;
        }
        if shard.is_leader() && !shard.is_retired() {
            let (region, deadline) = (shard.topology().region, Instant::now() + PROPOSAL_TIMEOUT);
            let result = shard.set_member(region, member, deadline).await;
            pass.check_in(shard.id(), "record a regression", result);
        }
        pass.pause_for(RETRY_INTERVAL);
    }
}
