//! Garbage collection: a shard's leader regularly searches for data that is no longer needed, and
//! proposes its removal. Replicas remove exactly that, in log order.
//!
//! Each kind of [`Garbage`] in each shard has a task of its own, so that none waits for another. A
//! pass counts what can be removed, and removes all of it (`sweep`), faster than clients write
//! (`pace`).
//!
//! Not here: getting back the disk space (`compact`).

mod commits;
mod delay;
mod deleted;
mod duplicates;
mod erasure;
mod kept;
mod late;
mod ledger;
mod pace;
mod repeats;
mod requests;
mod state;
mod sweep;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Command, Dot, HybridTime, MemberState, Members, NamespaceId, RegionId, Rule, VersionVector,
    catalog::Namespace,
    command::{Close, Collect, Expire, Settle, Trim},
    document::may_be_extended,
    readers::Readers,
};
use tombolo_shard::{DirtyNamespaces, LedgerConfig, Shard, ShardError, Shards, readers_of};
use tombolo_storage::StorageError;
use tombolo_tasks::{Pass, blocking};

pub use self::{commits::Confirmer, state::Cleanup};
use self::{delay::TrimDelay, kept::Blocked, late::LateLimit, state::Progress};

/// Limits on the data that is kept.
#[derive(Clone, Debug)]
pub struct CollectConfig {
    /// The time from the start of one pass to that of the next, unless a pass takes longer.
    pub interval: Duration,
    /// Limit on the change log of one namespace in one shard. A region that needs older changes
    /// must repair.
    pub change_log_bytes: u64,
    /// The part of the change log that is kept for watchers when every holder has applied it.
    pub history_bytes: u64,
    /// How long the changes before that part are kept.
    pub history_time: Duration,
    pub ledger: LedgerConfig,
}

/// The kinds of data that are removed. Removing one creates only later kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Garbage {
    /// Hidden from reads at once, and deleted here by the region that wrote them.
    ExpiredValues,
    /// Open conflicts whose review deadline has passed are settled, and duplicated additions reversed.
    OverdueConflicts,
    /// The data of deleted namespaces.
    DeletedNamespaces,
    /// Copied from the later kinds, which wait for that, and then kept like conflicts.
    LateWrites,
    /// The values of erased keys, and their copies in the later kinds.
    ErasedKeys,
    /// Dropped once every event that can still arrive has seen the deletion.
    Tombstones,
    /// Conflicts are kept for a retention time, and up to a total size.
    Ledger,
    /// Kept for some time, to recognize repeated requests.
    RequestResults,
    /// The same for commits over several shards, which also wait for their other parts.
    CommitResults,
    /// The change log is trimmed to what some region still needs, or to its budget. A part of it is
    /// kept longer, for watchers.
    Changes,
}

impl Garbage {
    pub(crate) const ALL: [Self; 10] = [
        Self::ExpiredValues,
        Self::OverdueConflicts,
        Self::DeletedNamespaces,
        Self::LateWrites,
        Self::ErasedKeys,
        Self::Tombstones,
        Self::Ledger,
        Self::RequestResults,
        Self::CommitResults,
        Self::Changes,
    ];

    /// The label in metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::ExpiredValues => "expired_values",
            Self::OverdueConflicts => "overdue_conflicts",
            Self::DeletedNamespaces => "deleted_namespaces",
            Self::LateWrites => "late_writes",
            Self::ErasedKeys => "erased_keys",
            Self::Tombstones => "tombstones",
            Self::Ledger => "ledger",
            Self::RequestResults => "request_results",
            Self::CommitResults => "commit_results",
            Self::Changes => "changes",
        }
    }

    /// The step in `ctl tasks`.
    const fn step(self) -> &'static str {
        match self {
            Self::ExpiredValues => "delete expired values",
            Self::OverdueConflicts => "settle overdue conflicts",
            Self::DeletedNamespaces => "remove deleted namespaces",
            Self::LateWrites => "keep late writes",
            Self::ErasedKeys => "erase keys",
            Self::Tombstones => "collect tombstones",
            Self::Ledger => "prune the ledger",
            Self::RequestResults => "prune the results of requests",
            Self::CommitResults => "prune the results of commits",
            Self::Changes => "trim the change log",
        }
    }
}

/// The time between passes over erasures, each of whose steps takes one.
const ERASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between passes over the results of requests, of which a pass reads all.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);
/// How long the result of a request is kept, unless it has an idempotency key.
const REQUEST_RETENTION: Duration = Duration::from_secs(600);
const REQUESTS_PER_COMMAND: usize = 4096;
/// With the longest keys, a quarter of the smallest limit on log entries.
const TOMBSTONES_PER_COMMAND: usize = 256;
/// The values deleted by one command become one change, which other regions apply as a whole.
const VALUES_PER_COMMAND: usize = 128;
/// Few, because each settled key is written again with its value.
const KEYS_PER_SETTLEMENT: usize = 16;
/// A search for tombstones looks at the reports of other regions again after this time.
const STABLE_AGE_MAX: Duration = Duration::from_millis(100);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time before which data may be removed, and when that time was computed.
#[derive(Debug, Default)]
struct Horizon(Option<(HybridTime, Instant)>);

impl Horizon {
    /// Advances to `retention` before `wall`, but at most twice as fast as the monotonic clock, so
    /// that a jump of the wall clock does not remove everything at once.
    fn advance(&mut self, wall: HybridTime, retention: Duration) -> HybridTime {
        let now = Instant::now();
        let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
        let target_ms = wall.physical_ms().saturating_sub(retention_ms);
        let ms = match self.0 {
            None => target_ms,
            Some((last, updated_at)) => {
                let elapsed = now.duration_since(updated_at).as_millis();
                let elapsed_ms = u64::try_from(elapsed).unwrap_or(u64::MAX);
                target_ms.min(last.physical_ms().saturating_add(elapsed_ms.saturating_mul(2)))
            }
        };
        let horizon = HybridTime::new(ms, 0).unwrap_or(HybridTime::ZERO);
        self.0 = Some((horizon, now));
        horizon
    }
}

/// Collects garbage in all shards that this node leads.
pub struct Collector {
    cleanup: Arc<Cleanup>,
    config: CollectConfig,
    confirmer: Arc<dyn Confirmer>,
}

impl Collector {
    pub fn new(
        cleanup: Arc<Cleanup>,
        config: CollectConfig,
        confirmer: Arc<dyn Confirmer>,
    ) -> Self {
        Self { cleanup, config, confirmer }
    }

    /// Collects until `shutdown` fires.
    pub async fn run(self, shutdown: CancellationToken) {
        let collector = Arc::new(self);
        for kind in Garbage::ALL {
            let shared = Arc::clone(&collector);
            let stop = shutdown.clone();
            collector.cleanup.shards.spawn_in_each_replica("cleanup", &shutdown, move |shard| {
                // Cancellation safe: whatever is not removed now is found again.
                stop.clone().run_until_cancelled_owned(shared.cleaner(shard, kind).run()).map(drop)
            });
        }
        shutdown.cancelled().await;
        collector.cleanup.stopped.cancel();
    }

    fn cleaner(&self, shard: Shard, kind: Garbage) -> Cleaner {
        Cleaner {
            shards: self.cleanup.shards.clone(),
            cleanup: Arc::clone(&self.cleanup),
            dirty: Mutex::new(DirtyNamespaces::with_data()),
            ages: repeats::Ages::default(),
            trim_delay: Mutex::default(),
            erasures: Mutex::default(),
            ledger_checked: Mutex::new(HybridTime::ZERO),
            progress: self.cleanup.progress_of(kind, shard.id()),
            shard,
            kind,
            config: self.config.clone(),
            confirmer: Arc::clone(&self.confirmer),
        }
    }
}

/// Collects one kind of garbage in one shard, while this node leads it.
struct Cleaner {
    shards: Shards,
    cleanup: Arc<Cleanup>,
    shard: Shard,
    dirty: Mutex<DirtyNamespaces>,
    ages: repeats::Ages,
    trim_delay: Mutex<TrimDelay>,
    erasures: Mutex<erasure::AllWaits>,
    /// The end of the retention time in the last pass over old conflicts.
    ledger_checked: Mutex<HybridTime>,
    kind: Garbage,
    config: CollectConfig,
    confirmer: Arc<dyn Confirmer>,
    progress: Arc<Progress>,
}

/// The replica has closed, perhaps during a pass.
impl Drop for Cleaner {
    fn drop(&mut self) {
        self.progress.abandon();
        self.cleanup.kept.forget(self.shard.id());
    }
}

impl Cleaner {
    async fn run(self) {
        let (name, interval, retention) = match self.kind {
            Garbage::RequestResults | Garbage::CommitResults => {
                ("request cleanup", REQUEST_INTERVAL, REQUEST_RETENTION)
            }
            Garbage::ErasedKeys => ("key erasure", ERASURE_INTERVAL, Duration::ZERO),
            _ => ("cleanup", self.config.interval, self.config.ledger.retention),
        };
        let (mut worker, mut horizon) = (self.shards.tasks().worker(name), Horizon::default());
        while let Some(mut pass) = worker.next_pass_or(self.progress.wake.notified()).await {
            let started_at = Instant::now();
            self.progress.count_start_or_end();
            let before = horizon.advance(self.shard.clock().now(), retention);
            if !self.may_collect() {
                self.progress.set_backlog(0);
                if self.kind == Garbage::Changes {
                    self.cleanup.kept.forget(self.shard.id());
                }
            } else {
                let collected = self.collect(before, &pass).await;
                pass.check_in(self.shard.id(), self.kind.step(), collected);
            }
            self.progress.count_start_or_end();
            let longer = match self.kind {
                Garbage::RequestResults | Garbage::CommitResults => {
                    requests::pause_after(self.shard.kept_results())
                }
                _ => Duration::ZERO,
            };
            pass.pause_for((interval + longer).saturating_sub(started_at.elapsed()));
        }
    }

    fn may_collect(&self) -> bool {
        // Unless the region is active, its data may be incomplete.
        let needs_all_data = !matches!(
            self.kind,
            Garbage::Ledger | Garbage::RequestResults | Garbage::CommitResults | Garbage::Changes
        );
        self.shard.is_leader()
            && (!self.shard.is_sealed() || self.continues_after_seal())
            // Without the catalog, the namespaces are unknown.
            && self.shards.catalog_shard().check_not_rebuilding().is_ok()
            && (!needs_all_data || self.shard.own_member().state == MemberState::Active)
    }

    /// The catalog's shard keeps the system's namespaces. It collects nothing while a replica may still copy
    /// from it to the children.
    fn continues_after_seal(&self) -> bool {
        !matches!(
            self.kind,
            Garbage::ExpiredValues
                | Garbage::OverdueConflicts
                | Garbage::LateWrites
                | Garbage::ErasedKeys
        ) && !self.shard.is_retired()
            && self.shards.roster().has_replaced(self.shard.id())
    }

    /// `before`: the end of the retention time, for kinds that have one.
    async fn collect(&self, before: HybridTime, pass: &Pass<'_>) -> Result<(), ShardError> {
        match self.kind {
            Garbage::ExpiredValues => self.expire_values().await,
            Garbage::OverdueConflicts => {
                self.settle_overdue().await?;
                duplicates::reverse(&self.shard, &self.shards.catalog().current()).await
            }
            Garbage::DeletedNamespaces => self.remove_deleted_namespaces().await,
            Garbage::LateWrites => self.keep_late_writes(before).await,
            Garbage::ErasedKeys => {
                self.erase_keys(pass).await;
                Ok(())
            }
            Garbage::Tombstones => self.collect_tombstones(pass).await,
            Garbage::Ledger => self.prune_conflicts(before).await,
            Garbage::RequestResults => self.prune_request_results(before).await,
            Garbage::CommitResults => self.prune_commit_results(before).await,
            Garbage::Changes => {
                let due = self.due();
                let trimmed = self.trim_change_logs(&due).await;
                // Here, because these passes are always short.
                if self.shard.own_member().state == MemberState::Active {
                    close_incarnations(&self.shard, &due).await?;
                    self.shard.peer_regions().record_confirmed(&due).await?;
                }
                let waiting = trimmed?;
                let is_due = |id| waiting.contains(&id) || awaits_closing(&self.shard, id);
                self.dirty.lock().settle_except(is_due);
                Ok(())
            }
        }
    }

    /// The namespaces that may have garbage of this kind.
    fn due(&self) -> BTreeSet<NamespaceId> {
        self.dirty.lock().due(std::slice::from_ref(&self.shard))
    }

    async fn expire_values(&self) -> Result<(), ShardError> {
        let (shard, now) = (&self.shard, self.shard.clock().now());
        let (store, due) = (shard.store().clone(), self.due());
        let expiring = blocking(move || {
            let mut expiring = BTreeSet::new();
            for id in due {
                if !store.frontier(id).is_empty() && store.has_expiring(id)? {
                    expiring.insert(id);
                }
            }
            Ok::<_, StorageError>(expiring)
        })
        .await?;
        self.dirty.lock().settle_except(|id| expiring.contains(&id));
        let (catalog, mut places) = (self.shards.catalog().current(), Vec::new());
        for namespace in expiring.into_iter().filter_map(|id| catalog.with_id(id)) {
            let mut regions = expiring_regions(shard, namespace.id);
            regions.extend(self.shards.regions_to_expire(shard, namespace));
            places.extend(regions.into_iter().map(|region| (Arc::clone(namespace), region)));
        }
        let search = |(namespace, region): &(Arc<Namespace>, RegionId)| {
            let (owned, id) = (shard.clone(), namespace.id);
            let expired = shard.store().search_expired(id, *region, now);
            if namespace.rule == Rule::Json && self.has_room(namespace) {
                let (stable, _) = shard.holders().collectable(id);
                return expired.filter(move |(key, _)| {
                    let root = owned.store().record(id, key)?.unwrap_or_default();
                    Ok(!may_be_extended(&root, &stable))
                });
            }
            expired.filter(move |(key, dot)| owned.may_expire(id, key, *dot))
        };
        let remove = |(it, _): &(Arc<Namespace>, RegionId), values: Vec<(Bytes, Dot)>, time| {
            let (namespace, rule, actor) = (it.id, it.rule, shard.actor());
            commands(&values, VALUES_PER_COMMAND, |values| {
                Command::Expire(Expire { namespace, rule, actor, time, values })
            })
        };
        self.sweep(places, search, remove).await
    }

    /// Whether the disk has space, and a tenth of each quota is free.
    fn has_room(&self, namespace: &Namespace) -> bool {
        let retention = self.shard.policy(namespace.id).map(|it| it.version().settings.retention);
        let quotas = self.shards.quota_usage(namespace, retention.unwrap_or_default());
        quotas.iter().all(|(it, _)| it.used < it.limit - it.limit / 10)
            && self.shard.check_headroom().is_ok()
    }

    /// Only one region settles each conflict. With a merge function, `tombolo-service` does it.
    async fn settle_overdue(&self) -> Result<(), ShardError> {
        let (shard, now) = (&self.shard, self.shard.clock().now());
        let mut held: Vec<_> = self.shards.catalog().current().with_hold().cloned().collect();
        held.retain(|namespace| shard.holders().settles(namespace.id));
        held.retain(|namespace| !shard.has_merge_function(namespace.id));
        let search = |namespace: &Arc<Namespace>| {
            let (id, namespace) = (namespace.id, Arc::clone(namespace));
            let is_overdue = move |since| namespace.settles_at(since).is_some_and(|at| at <= now);
            shard.store().search_overdue(id, is_overdue)
        };
        let remove = |it: &Arc<Namespace>, mut keys: Vec<(Bytes, HybridTime)>, time| {
            if let Some(recorded) = shard.policy(it.id) {
                keys.retain(|(key, _)| recorded.check_write([&key[..]]).is_ok());
            }
            let (namespace, rule, actor) = (it.id, it.rule, shard.actor());
            commands(&keys, KEYS_PER_SETTLEMENT, |keys| {
                Command::Settle(Settle { namespace, rule, actor, time, keys })
            })
        };
        self.sweep(held, search, remove).await
    }

    async fn collect_tombstones(&self, pass: &Pass<'_>) -> Result<(), ShardError> {
        let shard = &self.shard;
        let namespaces = BTreeSet::from_iter(shard.store().tombstone_counts().into_keys());
        let deleted = self.deleted_among(namespaces.clone()).await?;
        let (blocked, old_receipts) = (Blocked::default(), self.confirm_all_restocks(pass).await);
        let mut places = Vec::new();
        // A comparison that regains records needs every deletion since the other region's snapshot.
        let incomplete = shard.store().incomplete_namespaces();
        let may_collect = |it: &NamespaceId| !incomplete.contains(it) || deleted.contains(it);
        for namespace in namespaces.into_iter().filter(may_collect) {
            places.push((namespace, LateLimit::of(shard, namespace).await?));
        }
        let search = |place: &(NamespaceId, LateLimit)| {
            let (namespace, limit) = place.clone();
            let count_blocked = blocked.counter(shard, namespace);
            let (owned, is_deleted) = (shard.clone(), deleted.contains(&namespace));
            let read = move || {
                (limit.restrict(&collectable(&owned, namespace, is_deleted).0), Instant::now())
            };
            let (mut stable, mut read_at) = read();
            let old = old_receipts.get(&namespace).cloned();
            shard.store().search_tombstones(namespace, move |context| {
                // Otherwise, a long pass would skip all tombstones that were written during it.
                if !stable.covers_all(context) && STABLE_AGE_MAX < read_at.elapsed() {
                    (stable, read_at) = read();
                }
                let is_stable = stable.covers_all(context);
                if !is_stable {
                    count_blocked(context);
                }
                is_stable && old.as_ref().is_none_or(|old| old.covers_all(context))
            })
        };
        let remove = |&(namespace, _): &(NamespaceId, LateLimit), keys: Vec<Bytes>, _| {
            let (stable, members) = collectable(shard, namespace, deleted.contains(&namespace));
            commands(&keys, TOMBSTONES_PER_COMMAND, |keys| {
                let (stable, members) = (stable.clone(), members.clone());
                Command::Collect(Collect { namespace, stable, members, keys })
            })
        };
        self.sweep(places, search, remove).await?;
        self.cleanup.kept.set_tombstones(shard.id(), &blocked);
        Ok(())
    }

    /// Trims the changes that every holder has applied, except the newest and those that a reader needs, and
    /// those beyond the budget. One command trims any number of changes. Returns the namespaces of which more may be trimmed
    /// without a new write.
    async fn trim_change_logs(
        &self,
        due: &BTreeSet<NamespaceId>,
    ) -> Result<BTreeSet<NamespaceId>, ShardError> {
        let (shard, budget) = (&self.shard, self.config.change_log_bytes);
        let mut frontiers = BTreeMap::from_iter(due.iter().map(|&id| (id, shard.frontier(id))));
        frontiers.retain(|_, frontier| !frontier.is_empty());
        let deleted = self.deleted_among(frontiers.keys().copied().collect()).await?;
        let (mut trims, mut events, mut shares) = (Vec::new(), 0, BTreeMap::new());
        let mut waiting = BTreeSet::new();
        let readers =
            if frontiers.is_empty() { Readers::default() } else { readers_of(shard).await? };
        for (namespace, frontier) in frontiers {
            let history_bytes = self.history_bytes(namespace);
            // Regions do not pull the changes of a deleted namespace.
            let is_deleted = deleted.contains(&namespace);
            let stable = if is_deleted {
                frontier.clone()
            } else {
                shard.holders().acknowledged_by_all(namespace)
            };
            let (store, acknowledged) = (shard.store().clone(), stable.clone());
            let _turn = self.cleanup.searches.acquire().await;
            let (before_history, over_budget, share) = blocking(move || {
                let before_history = store.trim_position(namespace, history_bytes)?;
                let over_budget = store.trim_position(namespace, budget)?;
                let share = kept::log_share(&store, namespace, &acknowledged, budget)?;
                Ok::<_, StorageError>((before_history, over_budget, share))
            })
            .await?;
            shares.insert(namespace, share);
            let limit = LateLimit::of(shard, namespace).await?;
            let has_readers = self.keeps_history(namespace, is_deleted);
            let delay = if has_readers { self.config.history_time } else { Duration::ZERO };
            let mut due =
                self.trim_delay.lock().due(namespace, &before_history, delay, Instant::now());
            if has_readers {
                due = readers.passed(namespace, &due, &shard.store().trimmed(namespace));
            }
            let mut upto = limit.restrict(&stable.meet(&due));
            upto.join(&over_budget);
            let count = upto.events_beyond(&shard.store().trimmed(namespace));
            if count > 0 || due != before_history || !limit.restrict(&stable).covers_all(&frontier)
            {
                waiting.insert(namespace);
            }
            if count == 0 {
                continue;
            }
            if !stable.covers_all(&over_budget) {
                tombolo_log::warn!(
                    shard = %shard.id(),
                    %namespace,
                    budget_bytes = budget,
                    "the change log exceeds its budget; a region that lags behind must repair"
                );
                shard
                    .risk()
                    .note_trimmed_times(namespace, &upto, Instant::now() + PROPOSAL_TIMEOUT)
                    .await?;
            }
            events += count;
            trims.push(Command::Trim(Trim { namespace, upto }));
        }
        self.cleanup.kept.set_log_shares(shard.id(), shares);
        self.progress.set_backlog(events);
        self.propose(trims).await?;
        self.progress.count_removed(events);
        Ok(waiting)
    }

    /// Backups also follow the system's namespaces. Their logs are too small to free a full disk.
    fn keeps_history(&self, namespace: NamespaceId, is_deleted: bool) -> bool {
        let is_gone = is_deleted || !self.shard.policies().holds(namespace);
        !is_gone && (namespace.is_system() || self.shard.check_headroom().is_ok())
    }

    /// The part of a namespace's change log that is kept for watchers.
    fn history_bytes(&self, namespace: NamespaceId) -> u64 {
        // The catalog and deleted namespaces have no watchers.
        match self.shards.catalog().current().with_id(namespace) {
            Some(_) => self.config.history_bytes.min(self.config.change_log_bytes),
            None => 0,
        }
    }
}

/// Divides items among commands.
fn commands<T: Clone>(
    items: &[T],
    per_command: usize,
    command: impl Fn(Vec<T>) -> Command,
) -> Vec<Command> {
    items.chunks(per_command).map(|chunk| command(chunk.to_vec())).collect()
}

/// See [`tombolo_shard::Holders::collectable`]. Regions do not report on a deleted namespace.
fn collectable(
    shard: &Shard,
    namespace: NamespaceId,
    is_deleted: bool,
) -> (VersionVector, Members) {
    if is_deleted {
        shard.store().frontier_and_members(namespace)
    } else {
        shard.holders().collectable(namespace)
    }
}

/// The regions whose expired values this region deletes: its own and, in the first holder, those
/// that cannot do it themselves. These are not active, no longer hold the namespace, or are known only from the data, because it
/// was restored from the backup of a former cluster. It is harmless if several regions do this.
fn expiring_regions(shard: &Shard, namespace: NamespaceId) -> BTreeSet<RegionId> {
    if !shard.policies().holds(namespace) {
        return BTreeSet::new();
    }
    let (topology, is_first) = (shard.topology(), shard.holders().is_first(namespace));
    let (frontier, members) = shard.store().frontier_and_members(namespace);
    let is_absent = |region: RegionId| {
        topology.region(region).is_none()
            || members.get(region).state != MemberState::Active
            || !shard.holders().include(namespace, region)
    };
    let writers = frontier.iter().map(|(actor, _)| actor.region);
    writers.filter(|&it| it == topology.region || (is_first && is_absent(it))).collect()
}

/// Whether an incarnation has ended, and is not closed in a namespace yet.
fn awaits_closing(shard: &Shard, namespace: NamespaceId) -> bool {
    let (store, (frontier, members)) =
        (shard.store(), shard.store().frontier_and_members(namespace));
    let mut ended = members.iter().filter_map(|(region, _)| members.last_ended(region));
    ended.any(|it| !store.closed(namespace).contains(&it))
        // A new home waits for this even if the shard has no data.
        && (!frontier.is_empty() || store.policy(namespace).is_some())
        && shard.policies().holds(namespace)
        && shard.has_namespace(namespace)
}

/// Records which incarnations are closed, so that sessions that have seen lost writes of them stop
/// waiting.
async fn close_incarnations(shard: &Shard, due: &BTreeSet<NamespaceId>) -> Result<(), ShardError> {
    for &namespace in due {
        if !awaits_closing(shard, namespace) {
            continue;
        }
        let (incarnations, members) = shard.holders().closable(namespace);
        if !incarnations.is_empty() {
            let names: Vec<String> = incarnations.iter().map(ToString::to_string).collect();
            tombolo_log::info!(
                shard = %shard.id(),
                %namespace,
                incarnations = names.join(", "),
                "closing ended incarnations: no region has more of their writes"
            );
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let close = Close { namespace, members, ended: incarnations };
            shard.propose(&Command::Close(close), deadline).await?;
            shard.expect_duplicates();
        }
    }
    Ok(())
}
