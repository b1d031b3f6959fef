//! Leases: the confirmations of other holders that a region needs under `read_only`.
//!
//! * `quorum`: what a majority of the holders has said.
//! * `failover`: listens for a home that a majority no longer hears.
//!
//! Invariants:
//! * A lease runs from the sending of the request, on the monotonic clock. So it ends at most
//!   `isolation_after` after the confirming region has recorded another epoch.
//! * A confirmation counts only in the epoch and the Raft term in which it was requested.
//!
//! Not here: the calls (`tombolo-service`), which holders count ([`tombolo_core::policy::Quorum`]), and
//! how long a new home waits for the leases of others ([`tombolo_core::policy::Next`]).

mod failover;
mod quorum;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tombolo_core::{
    Actor, MemberState, NamespaceId, RegionId,
    policy::{Epoch, FailoverMode, OnIsolation, Recorded, Refusal, Stage, Stamp},
};

use self::quorum::{Answer, Answers};
use crate::shard::Shard;

/// How long requests wait for a lease that is missing. Later ones are refused at once.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a verdict is reused. The holders that count can change at any time.
const VERDICT_TIME: Duration = Duration::from_millis(100);
/// A leader that has not heard from most of its nodes for this long cannot write.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(3);

/// A holder's statement that it is in the caller's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    pub namespace: NamespaceId,
    /// For how long it has not heard from a home; zero in a home.
    pub silence: Duration,
    /// Whether it has all data.
    pub is_holding: bool,
}

/// What a leader asks one other holder to confirm.
#[derive(Clone, Debug)]
pub struct Inquiry {
    pub region: RegionId,
    pub epochs: BTreeMap<NamespaceId, Epoch>,
    term: u64,
    /// Not later than the sending.
    sent_at: Instant,
}

/// The leases of one shard: those that it needs, and those that it confirms.
#[derive(Clone, Copy)]
pub struct Leases<'a> {
    shard: &'a Shard,
    state: &'a LeaseState,
}

/// The confirmations that one shard has received.
#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    namespaces: Mutex<BTreeMap<NamespaceId, Lease>>,
    /// A request waits for a lease.
    demand: Notify,
    /// An inquiry has ended.
    answered: watch::Sender<()>,
}

/// What a leader knows about one namespace, in one term and epoch.
#[derive(Debug)]
struct Lease {
    term: u64,
    epoch: Epoch,
    began_at: Instant,
    answers: Answers,
    /// The last inquiry of a home, or else when this leader began to listen.
    home_heard_at: Instant,
    /// Until when the region is known to be confirmed under a policy.
    verdict: Option<(Stamp, Instant)>,
    /// Since when requests have found no majority under a policy.
    lacking: Option<(Stamp, Instant)>,
    is_reported: bool,
}

impl Lease {
    fn new(term: u64, epoch: Epoch) -> Self {
        let (answers, home_heard_at) = (Answers::default(), Instant::now());
        let (began_at, verdict, lacking) = (home_heard_at, None, None);
        Self { term, epoch, began_at, answers, home_heard_at, verdict, lacking, is_reported: false }
    }
}

fn needs_lease(recorded: &Recorded) -> bool {
    recorded.version().settings.on_isolation == OnIsolation::ReadOnly
}

fn isolation_after(recorded: &Recorded) -> Duration {
    Duration::from_millis(recorded.version().settings.isolation_after_ms)
}

impl Shard {
    pub fn leases(&self) -> Leases<'_> {
        Leases { shard: self, state: &self.inner.state.leases }
    }
}

impl Leases<'_> {
    /// Checks that this region is not isolated, if the policy cares. Only on the leader. If the lease is
    /// missing, as after an election or in a new epoch, asks for it and waits briefly.
    ///
    /// Cancellation safe: it only waits.
    ///
    /// # Errors
    /// [`Refusal::Isolated`].
    pub async fn check_confirmed(
        self,
        recorded: &Recorded,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        if !needs_lease(recorded) || self.is_confirmed(recorded) {
            return Ok(());
        }
        // On the heap, so that the future of every write stays small.
        Box::pin(self.wait_confirmed(recorded, deadline)).await
    }

    async fn wait_confirmed(self, recorded: &Recorded, deadline: Instant) -> Result<(), Refusal> {
        let (stamp, now) = (recorded.stamp(), Instant::now());
        let lacking_since = self.with_lease(recorded, |lease| {
            lease.lacking.take_if(|it| it.0 != stamp);
            lease.lacking.get_or_insert((stamp, now)).1
        });
        let wait_ends = lacking_since.ok_or(Refusal::Isolated)? + WAIT_MAX;
        // The caller needs time to receive the refusal.
        let until = wait_ends.min(now + deadline.saturating_duration_since(now) / 2);
        let mut answered = self.state.answered.subscribe();
        while !self.is_confirmed(recorded) {
            if self.shard.is_sealed() {
                return Err(Refusal::Isolated);
            }
            if until <= Instant::now() {
                self.report_isolation(recorded);
                return Err(Refusal::Isolated);
            }
            self.state.demand.notify_one();
            // Cancellation safe: both branches only wait.
            tokio::select! {
                _ = tokio::time::timeout_at(until, answered.changed()) => {}
                _ = self.shard.sealed() => {}
            }
        }
        Ok(())
    }

    /// Whether this leader would refuse a write as isolated, although it has had the time to ask for a lease.
    pub fn is_isolated(self, recorded: &Recorded) -> bool {
        needs_lease(recorded)
            && recorded.stage == Stage::Holding
            && self.with_lease(recorded, |it| WAIT_MAX <= it.began_at.elapsed()) == Some(true)
            && self.shard.group().has_quorum(QUORUM_AGE_MAX)
            && !self.is_confirmed(recorded)
    }

    fn report_isolation(self, recorded: &Recorded) {
        let was_reported =
            self.with_lease(recorded, |it| std::mem::replace(&mut it.is_reported, true));
        if was_reported == Some(false) {
            tracing::warn!(
                shard = %self.shard.id(),
                namespace = %recorded.version().namespace,
                "refusing writes, because no majority of the holders confirms this region"
            );
        }
    }

    fn is_confirmed(self, recorded: &Recorded) -> bool {
        let stamp = recorded.stamp();
        let is_valid = |(of, until): (Stamp, Instant)| of == stamp && Instant::now() < until;
        if self.with_lease(recorded, |lease| lease.verdict).flatten().is_some_and(is_valid) {
            return true;
        }
        let (namespace, now) = (recorded.version().namespace, Instant::now());
        let answers = self.with_lease(recorded, |it| (it.term, it.answers.clone()));
        let Some((term, answers)) = answers else { return false };
        let quorum =
            self.shard.holders().with_standing(namespace, |it, _| it.quorum(|it| answers.has(it)));
        let confirmed_at = quorum.and_then(|quorum| answers.confirmed_at(&quorum, now));
        let Some(confirmed_at) = confirmed_at else { return false };
        let verdict = (stamp, (confirmed_at + isolation_after(recorded)).min(now + VERDICT_TIME));
        let keep = |lease: &mut Lease| {
            let is_confirmed = lease.term == term && is_valid(verdict);
            if is_confirmed {
                (lease.verdict, lease.lacking, lease.is_reported) = (Some(verdict), None, false);
            }
            is_confirmed
        };
        self.with_lease(recorded, keep) == Some(true)
    }

    /// The present term, if this node leads the shard. A sealed shard neither has nor confirms a lease.
    fn leading_term(self) -> Option<u64> {
        if self.shard.is_sealed() {
            return None;
        }
        let leadership = self.shard.group().leadership();
        let leadership = leadership.borrow();
        leadership.is_leader.then_some(leadership.term)
    }

    /// Calls `change` with the lease of the present term and of the epoch of `recorded`; `None` if this
    /// node does not lead, or has begun a later epoch.
    fn with_lease<T>(self, recorded: &Recorded, change: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        let (term, epoch) = (self.leading_term()?, recorded.epoch());
        let mut leases = self.state.namespaces.lock();
        let new = || Lease::new(term, epoch);
        let lease = leases.entry(recorded.version().namespace).or_insert_with(new);
        if (lease.term, lease.epoch) < (term, epoch) {
            *lease = new();
        }
        ((lease.term, lease.epoch) == (term, epoch)).then(|| change(lease))
    }

    /// The namespaces for which this shard needs confirmations.
    fn leased(self) -> BTreeMap<NamespaceId, Arc<Recorded>> {
        let mut policies = self.shard.store().policies_with_duties();
        policies.retain(|_, it| needs_lease(it) && it.stage == Stage::Holding);
        policies
    }

    /// The inquiries to send now, one for each region; `None` if this node needs no leases for the shard.
    pub fn inquiries(self) -> Option<Vec<Inquiry>> {
        let (leased, term) = (self.leased(), self.leading_term());
        self.state.namespaces.lock().retain(|id, _| leased.contains_key(id));
        let term = term.filter(|_| !leased.is_empty())?;
        if self.shard.own_member().state != MemberState::Active
            || !self.shard.group().has_quorum(QUORUM_AGE_MAX)
        {
            // It cannot write, so a home must fall silent.
            return Some(Vec::new());
        }
        let (members, sent_at) = (self.shard.store().members(), Instant::now());
        let inquiry = |region: RegionId| {
            let held = leased.iter().filter(|(_, it)| it.version().holds(region));
            let epochs: BTreeMap<_, _> = held.map(|(&id, it)| (id, it.epoch())).collect();
            let is_asked = !epochs.is_empty() && !members.get(region).state.is_excluded();
            is_asked.then_some(Inquiry { region, epochs, term, sent_at })
        };
        Some(self.shard.holders().known_regions(&members).into_iter().filter_map(inquiry).collect())
    }

    /// Waits until a request lacks a lease.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_for_demand(self) {
        self.state.demand.notified().await;
    }

    /// Records the reply to an inquiry, which is empty if the call has failed.
    pub fn record_confirmations(self, inquiry: &Inquiry, confirmations: &[Confirmation]) {
        for confirmation in confirmations {
            let Confirmation { namespace, silence, is_holding } = *confirmation;
            let is_asked = |it: &Arc<Recorded>| inquiry.epochs.get(&namespace) == Some(&it.epoch());
            let Some(recorded) = self.shard.store().policy(namespace).filter(is_asked) else {
                continue;
            };
            self.with_lease(&recorded, |lease| {
                if lease.term == inquiry.term {
                    let answer = Answer { sent_at: inquiry.sent_at, silence, is_holding };
                    lease.answers.add(inquiry.region, answer);
                }
            });
        }
        self.state.answered.send_replace(());
    }

    /// Confirms another holder, if it is in this shard's epoch. Only on the leader, after a read index.
    pub fn confirm(
        self,
        caller: Actor,
        namespace: NamespaceId,
        epoch: Epoch,
    ) -> Option<Confirmation> {
        let recorded = self.shard.store().policy(namespace)?;
        let (version, homes) = (recorded.version(), &recorded.policy.writers.homes);
        let is_holding = recorded.stage == Stage::Holding;
        // A region that has lost its data may also have forgotten an epoch for which a new home counts it.
        let is_newcomer =
            recorded.stage == Stage::Seeding && version.settings.failover == FailoverMode::Manual;
        // A region on an old disk image would confirm an epoch that it has left.
        let is_member = self.shard.trust().is_trusted()
            && self.shard.store().with_members(|it| it.admits(caller));
        if !(is_holding || is_newcomer) || !is_member || !version.holds(caller.region) {
            return None;
        }
        let silence = self.with_lease(&recorded, |lease| {
            if homes.include(caller.region) || homes.include(recorded.local.region) {
                lease.home_heard_at = Instant::now();
            }
            lease.home_heard_at.elapsed()
        })?;
        (epoch == recorded.epoch()).then_some(Confirmation { namespace, silence, is_holding })
    }
}
