//! The receiving side of a link: one shard's leader pulls from one peer region.
//!
//! A single task opens the stream (`contact`, `connect`), and subscribes to the namespaces that both
//! regions hold (`subscriptions`). It ingests changes through Raft, one batch at a time
//! while the next ones arrive, and acknowledges applied changes (`stream`). Changes that depend on
//! another region's wait. If the peer has trimmed changes that this region lacks, it repairs
//! (`repairs`).
//!
//! Not here: the membership rules ([`tombolo_core::members`]), and the initial copy of all data
//! (`seed`).

mod compare;
mod connect;
mod contact;
mod descendants;
mod detours;
mod recovery;
mod repairs;
mod splitting;
mod stream;
mod subscriptions;
mod unshared;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_backoff::Backoff;
use tombolo_control::Control;
use tombolo_core::{
    Actor, NamespaceId, catalog::Namespace, command::LinkSetting, policy::Schedule,
};
use tombolo_shard::{DirtyNamespaces, RepairLocks, Shard, ShardError, catalog::Region};
use tombolo_tasks::{Failure, RateLimiter};
use tombolo_trace::Tracer;
use tonic::Status;

use crate::{
    channels::LinkChannels,
    config::{CONNECT_TIMEOUT, ReplicationConfig},
    gate::Gate,
    leader_search::LeaderSearch,
    relay::Paths,
    repair::{
        RepairSlots,
        receiver::{Repair, RepairError},
        resume::RESUME_TIME,
    },
    seed::{Copies, SeedSources},
    status::{LinkKey, LinkPhase, LinkStatuses},
    transfer::Limit,
};
pub(crate) use contact::Contact;
use repairs::Repairs;
use stream::Stream;

/// How often a paused link checks whether an operator has resumed it.
const PAUSED_INTERVAL: Duration = Duration::from_millis(500);

/// Pulls one shard from one region while this node leads the shard.
#[derive(Clone)]
pub(crate) struct Puller {
    pub(crate) shard: Shard,
    pub(crate) peer: Region,
    /// Has all shards of the node. The catalog's shard stores the settings of links.
    pub(crate) control: Control,
    /// Shared by all pullers of the shard.
    pub(crate) seed_sources: SeedSources,
    /// Shared by all pullers of the shard.
    pub(crate) copies: Copies,
    pub(crate) channels: LinkChannels,
    pub(crate) statuses: Arc<LinkStatuses>,
    pub(crate) paths: Arc<Paths>,
    /// Shared by all pullers of the node from the same peer.
    pub(crate) rate_limiter: Arc<RateLimiter>,
    /// Shared by all pullers of the node.
    pub(crate) repair_slots: RepairSlots,
    pub(crate) config: ReplicationConfig,
    pub(crate) tracer: Tracer,
}

/// The reason that a stream ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PullError {
    /// Another node of the peer region may be the leader: try the next address.
    #[error("{reason}")]
    Unavailable { reason: String, leader: Option<String> },
    /// Retry after a pause.
    #[error("{0}")]
    Broken(String),
    /// The same, and the copies in progress can resume.
    #[error("{0}")]
    Disconnected(String),
    /// Retry when one of the two regions has split.
    #[error("{0}")]
    Splitting(String),
    /// Reject writes: this region has lost writes that other regions have.
    #[error("{0}")]
    Regressed(String),
    #[error("paused by an operator until `tombolo ctl link resume`")]
    Paused,
    #[error("this node's replica of the shard has stopped")]
    Stopped,
}

impl PullError {
    /// The link address at which the peer expects the leader.
    fn leader_hint(&self) -> Option<&str> {
        if let Self::Unavailable { leader, .. } = self { leader.as_deref() } else { None }
    }
}

impl From<ShardError> for PullError {
    fn from(error: ShardError) -> Self {
        broken(error.to_string())
    }
}

impl From<Status> for PullError {
    fn from(status: Status) -> Self {
        broken(status.message())
    }
}

impl From<RepairError> for PullError {
    fn from(error: RepairError) -> Self {
        match error {
            RepairError::OwnChangeUnknown => Self::Regressed(error.to_string()),
            RepairError::NotLeader { reason, leader } => {
                Self::Unavailable { reason, leader: Some(leader) }
            }
            RepairError::Broken(_)
            | RepairError::Withheld(_)
            | RepairError::Outdated
            | RepairError::DotReused(_) => broken(error.to_string()),
        }
    }
}

impl Puller {
    pub(crate) fn repair_locks(&self) -> &RepairLocks {
        &self.shard.peers().repair_locks
    }

    /// Pulls until `shutdown` fires: the node stops, or no longer leads the shard.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let mut backoff = Backoff::new(self.config.retry_min, self.config.retry_max);
        let mut search = self.leader_search();
        let mut worker = self.control.shards.tasks().worker("pullers");
        let mut copying = None;
        while let Some(address) = search.next().filter(|_| !shutdown.is_cancelled()) {
            let (mut progress, started_at) = (Progress::None, Instant::now());
            let split_advances = self.split_advances();
            let result = shutdown
                .run_until_cancelled(Box::pin(self.pull(&address, &mut copying, &mut progress)))
                .await;
            self.paths.down(self.peer.id);
            let Some(Err(error)) = result.filter(|_| !self.shard.is_retired()) else { break };
            let was_open = progress != Progress::None;
            if was_open {
                search.begin_round();
            }
            search.follow(error.leader_hint());
            // A stream that opens and fails immediately must still back off.
            let has_worked =
                progress == Progress::Applied || started_at.elapsed() > self.config.retry_max;
            if has_worked {
                backoff.reset();
            }
            let pause = match &error {
                PullError::Stopped => break,
                PullError::Regressed(reason) => {
                    self.stop_writing(reason).await;
                    backoff.next_pause()
                }
                PullError::Paused => {
                    backoff.reset();
                    PAUSED_INTERVAL
                }
                PullError::Unavailable { .. }
                    if (has_worked || !was_open) && !search.is_exhausted() =>
                {
                    Duration::ZERO
                }
                PullError::Unavailable { .. }
                | PullError::Broken(_)
                | PullError::Disconnected(_)
                | PullError::Splitting(_) => backoff.next_pause(),
            };
            if !pause.is_zero() || search.is_exhausted() {
                search.begin_round();
            }
            if let (Some(copying), PullError::Disconnected(_)) = (&mut copying, &error) {
                copying.resumes_until = Instant::now() + RESUME_TIME;
                copying.repairs.end_young();
            } else if was_open || !matches!(error, PullError::Unavailable { .. }) {
                copying = None;
            }
            copying.take_if(|it| it.resumes_until < Instant::now() + pause);
            self.report(&error, was_open, pause);
            // A pass marks only the end of a stream, so that an open link does not look busy. The
            // error is expected, because the link's status reports it.
            let failure = Failure::new(format!("region `{}`: {error}", self.peer.name));
            worker.begin_pass().fail_in(self.shard.id(), "pull", &failure.expected_if(true));
            let paused = tokio::time::timeout(pause, split_advances);
            if let Some(Ok(())) = shutdown.run_until_cancelled(paused).await {
                backoff.reset();
            }
        }
    }

    fn leader_search(&self) -> LeaderSearch<'_> {
        LeaderSearch::new(&self.shard.topology().regions, &self.peer, None)
    }

    fn report(&self, error: &PullError, was_open: bool, pause: Duration) {
        let reason = error.to_string();
        if was_open && !matches!(error, PullError::Paused | PullError::Splitting(_)) {
            tracing::warn!(
                shard = %self.shard.id(),
                peer = %self.peer.name,
                error = %reason,
                "link failed, will retry"
            );
        }
        let namespaces = self.linked_namespaces();
        self.drop_links_except(&namespaces);
        for namespace in namespaces.into_keys() {
            self.statuses.update(self.key(namespace), |status| {
                status.phase = match error {
                    PullError::Paused => LinkPhase::Paused,
                    PullError::Splitting(_) => LinkPhase::Splitting,
                    _ if pause.is_zero() => LinkPhase::Connecting,
                    _ => LinkPhase::Blocked,
                };
                status.repair = None;
                status.last_error = Some(reason.clone());
                status.next_retry = match error {
                    PullError::Paused => None,
                    _ => SystemTime::now().checked_add(pause),
                };
            });
        }
    }

    /// Removes the status of the links of all other namespaces.
    fn drop_links_except(&self, namespaces: &BTreeMap<NamespaceId, Arc<Namespace>>) {
        self.statuses.retain(self.shard.id(), self.peer.id, |id| namespaces.contains_key(&id));
    }

    pub(crate) fn key(&self, namespace: NamespaceId) -> LinkKey {
        LinkKey { peer: self.peer.id, namespace, shard: self.shard.id() }
    }

    /// Sets the phase of a working link, and clears its error.
    pub(crate) fn set_phase(&self, namespace: NamespaceId, phase: LinkPhase) {
        self.statuses.update(self.key(namespace), |status| {
            status.phase = phase;
            status.last_error = None;
            status.next_retry = None;
        });
    }

    /// The operator's settings of the link.
    pub(crate) fn setting(&self) -> LinkSetting {
        self.control.shards.catalog_shard().store().link(self.peer.id)
    }

    fn limit(&self) -> Limit {
        let (store, peer) = (self.control.shards.catalog_shard().store().clone(), self.peer.id);
        let bytes_per_second = Arc::new(move || store.link(peer).bytes_per_second);
        Limit { limiter: Arc::clone(&self.rate_limiter), bytes_per_second }
    }

    /// The namespaces of the shard: all until its seal, and those of the system in the catalog's shard.
    pub(crate) fn namespaces(&self) -> BTreeMap<NamespaceId, Arc<Namespace>> {
        let catalog = self.control.shards.catalog().current();
        let ids = catalog.iter().map(|it| it.id).chain(DirtyNamespaces::UNLISTED);
        ids.filter_map(|id| Some((id, self.namespace(id)?))).collect()
    }

    /// One of the [`namespaces`](Self::namespaces).
    pub(crate) fn namespace(&self, id: NamespaceId) -> Option<Arc<Namespace>> {
        if id.is_system() {
            let is_here = self.shard.id() == self.shard.topology().catalog_shard();
            return Namespace::system().into_iter().find(|it| is_here && it.id == id).map(Arc::new);
        }
        let catalog = self.control.shards.catalog().current();
        let namespace = catalog.with_id(id).filter(|it| catalog.shared_number(it).is_none());
        namespace.filter(|_| self.shard.has_namespace(id)).cloned()
    }

    /// The namespaces that this shard pulls or seeds from the peer.
    fn linked_namespaces(&self) -> BTreeMap<NamespaceId, Arc<Namespace>> {
        self.linked_among(self.namespaces(), false)
    }

    /// The same among some namespaces. If policies leave none, and it pulls no others, it is the catalog's,
    /// which is empty in this shard: its heartbeats and its status show that the link works.
    fn linked_among(
        &self,
        mut namespaces: BTreeMap<NamespaceId, Arc<Namespace>>,
        pulls_others: bool,
    ) -> BTreeMap<NamespaceId, Arc<Namespace>> {
        let gate = self.gate();
        let is_shared =
            |id| self.shard.policies().holds(id) && self.shard.holders().include(id, self.peer.id);
        namespaces.retain(|&id, _| {
            self.awaits_data(id).is_some()
                || gate.pulls(id)
                || (self.awaits_split(id) && is_shared(id))
        });
        if !pulls_others && !namespaces.keys().any(|&id| gate.pulls(id) || self.awaits_split(id)) {
            namespaces.insert(NamespaceId::CATALOG, Arc::new(Namespace::catalog()));
        }
        namespaces
    }

    /// The schedule of a namespace; `None` if it has no policy.
    fn schedule(&self, namespace: NamespaceId) -> Option<Schedule> {
        self.shard.policy(namespace).map(|recorded| recorded.version().settings.schedule)
    }

    fn gate(&self) -> Gate {
        Gate { shard: self.shard.clone(), peer: self.peer.id, statuses: Arc::clone(&self.statuses) }
    }

    async fn pull<'a>(
        &'a self,
        address: &str,
        copying: &mut Option<Copying<'a>>,
        progress: &mut Progress,
    ) -> Result<(), PullError> {
        if self.setting().paused {
            return Err(PullError::Paused);
        }
        let mut opening = Box::pin(async {
            // A new leader may not have applied yet all changes that its region has acknowledged.
            let ready = self.shard.await_committed(Instant::now() + CONNECT_TIMEOUT);
            ready.await.map_err(|error| broken(format!("not ready to pull: {error}")))?;
            self.open(address).await
        });
        let resumes_until = copying.as_ref().map_or_else(Instant::now, |it| it.resumes_until);
        let ((requests, stream), contact) =
            match tokio::time::timeout_at(resumes_until, &mut opening).await {
                Ok(opened) => opened?,
                Err(_) => {
                    *copying = None;
                    opening.await?
                }
            };
        let source = contact.handshake.peer;
        *progress = Progress::Opened;
        self.shard.trust().record_contact(self.peer.id, contact.catalog_frontiers());
        if self.shard.own_member().state.is_joining() {
            drop((requests, stream, copying.take()));
            return self.seed(address, &contact).await;
        }
        self.paths.up(self.peer.id);
        tracing::info!(
            shard = %self.shard.id(),
            peer = %self.peer.name,
            address,
            "link opened"
        );
        drop(contact);
        let leader = (address.to_owned(), source);
        copying.take_if(|earlier| earlier.leader != leader);
        let Copying { repairs, seeding, .. } = copying.get_or_insert_with(|| Copying {
            leader: leader.clone(),
            resumes_until,
            repairs: Repairs::default(),
            seeding: Box::pin(async move { self.seed_namespaces(&leader.0, source).await }),
        });
        // Cancellation safe: the link reopens at the current frontier, and seeding resumes.
        tokio::select! {
            result = Stream::new(self, address, source, requests, repairs, progress).run(stream) => result,
            error = seeding => Err(error),
        }
    }

    /// A repair of a namespace from the peer.
    pub(crate) fn repair(&self, address: &str, source: Actor, namespace: Arc<Namespace>) -> Repair {
        Repair {
            accepts_leaver: true,
            is_optional: false,
            account: Repair::account_in(&self.shard, namespace.id),
            shard: self.shard.clone(),
            peer: self.peer.clone(),
            source,
            address: address.to_owned(),
            namespace,
            channels: self.channels.clone(),
            statuses: Arc::clone(&self.statuses),
            limit: Some(self.limit()),
            config: self.config.clone(),
        }
    }
}

/// The copies beside a stream. They wait while a broken connection is replaced.
struct Copying<'a> {
    /// The address of the peer's leader, and the peer's incarnation.
    leader: (String, Actor),
    /// The end of their wait.
    resumes_until: Instant,
    repairs: Repairs,
    seeding: BoxFuture<'a, PullError>,
}

/// How far a stream has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    None,
    Opened,
    Applied,
}

/// Varies `interval` by up to 25 %, so that shards and nodes do not act in lockstep.
fn jittered(interval: Duration) -> Duration {
    interval.mul_f64(rand::random_range(0.75..=1.25))
}

pub(crate) fn broken(reason: impl Into<String>) -> PullError {
    PullError::Broken(reason.into())
}
