//! openraft's state machine, on one shard of the data store.
//!
//! Committed entries arrive as a stream. All entries that are ready form a run. The store applies
//! each run atomically. Only then do the proposers get their outcomes.
//!
//! **Threads.** A run usually goes to the store's write-back buffer, which takes microseconds per
//! key. Short runs are applied directly on the worker task, because a switch to a blocking thread
//! would cost more. A run that needs the disk is applied on a blocking thread. So is one above
//! [`INLINE_BYTES_MAX`], so that a bulk load does not occupy the few threads that serve requests.
//!
//! Invariants:
//! * A proposer gets its outcome only after its entry is visible to reads.
//! * If the store fails to apply an entry, the group stops: continuing would make replicas diverge. If
//!   the cause is a finding, the entries are withheld instead ([`crate::healing`]).
//! * The metadata of a snapshot is never ahead of its content.
//!
//! Not here: execution (`tombolo-core`), keys and batches (`tombolo-storage`), transfer of chunks
//! ([`crate::network`]).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures::{FutureExt, Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::watch;
use tombolo_core::{Outcome, command::level_of_batch, level::outdated};
use tombolo_storage::{ApplyEntry, ApplyPayload, ShardStore};

use crate::checks::Checks;
use crate::config::ConsensusConfig;
use crate::healing::Healing;
use crate::log_store::until_synced;
use crate::propose::{EntryTimes, Syncs};
use crate::rebuild::{Rebuild, missing_upto};
use crate::snapshot::{SnapshotCache, SnapshotData};
use crate::types::{
    Entry, LogId, Outcomes, SnapshotMeta, StoredMembership, TypeConfig, bad_data,
    encode_membership, entry_from_log, log_id_from_position, log_id_to_log, position, run_blocking,
    run_in_background, stored_membership,
};

/// Size at which a run takes no more entries; bounds its memory.
const RUN_BYTES_MAX: usize = 1 << 20;
/// Maximum number of entries per run; bounds the latency of the first one.
const RUN_ENTRIES_MAX: usize = 512;
/// Size above which a run is applied on a blocking thread.
const INLINE_BYTES_MAX: usize = 64 << 10;

pub(crate) type ShardSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The state machine of one group. Only one clone is in use at a time.
#[derive(Clone)]
pub(crate) struct StateMachine {
    log: tombolo_raftlog::Group,
    data: ShardStore,
    pub(crate) snapshots: Arc<SnapshotCache>,
    pub(crate) rebuild: Arc<Rebuild>,
    /// Set when the group has loaded its state. Before that, openraft requests a snapshot to
    /// restore from, which a persistent state machine does not need.
    loaded: Arc<AtomicBool>,
    /// The newest release level that this node supports.
    level: u32,
    pub(crate) syncs: Arc<Syncs>,
    pub(crate) healing: Arc<Healing>,
    pub(crate) checks: Arc<Checks>,
    /// See [`Self::for_core`].
    _in_use: Option<watch::Receiver<()>>,
}

impl StateMachine {
    pub(crate) fn new(
        config: &ConsensusConfig,
        log: tombolo_raftlog::Group,
        data: ShardStore,
    ) -> Self {
        Self {
            snapshots: Arc::new(SnapshotCache::new(config.node_id.0)),
            rebuild: Arc::new(Rebuild::new(config, &log, &data)),
            log,
            data,
            loaded: Arc::default(),
            level: config.level,
            syncs: Arc::default(),
            healing: Arc::default(),
            checks: Arc::default(),
            _in_use: None,
        }
    }

    /// Returns a clone that keeps the channel `in_use` open until it is dropped.
    pub(crate) fn for_core(&self, in_use: &watch::Sender<()>) -> Self {
        Self { _in_use: Some(in_use.subscribe()), ..self.clone() }
    }

    pub(crate) fn set_loaded(&self, loaded: bool) {
        self.loaded.store(loaded, Ordering::Release);
    }

    /// Checks that this version executes the entry like all others.
    fn check_level(&self, entry: &ApplyEntry) -> Result<(), io::Error> {
        let ApplyPayload::Commands(commands) = &entry.payload else { return Ok(()) };
        let level = level_of_batch(commands).map_err(bad_data)?;
        if self.level < level { Err(bad_data(outdated(level, self.level))) } else { Ok(()) }
    }

    /// Reads the commands that [`crate::log_store`] has left out of an entry.
    fn with_commands(
        &self,
        (mut entry, responder): EntryResponder<TypeConfig>,
    ) -> Result<EntryResponder<TypeConfig>, io::Error> {
        if let EntryPayload::Normal(commands) = &mut entry.payload
            && commands.0.is_empty()
        {
            let id = log_id_to_log(&entry.log_id);
            let read = self.log.read(id.index..id.index + 1, 0).map_err(io::Error::other)?;
            let stored = read.into_iter().find(|stored| stored.id == id);
            let lacking = || bad_data(format_args!("the log lacks entry {id}"));
            commands.0 = stored.ok_or_else(lacking)?.payload;
        }
        Ok((entry, responder))
    }

    async fn apply_run(&self, run: Run) -> Result<(), io::Error> {
        let Run { entries, responders, bytes } = run;
        let apply_start = Instant::now();
        let mut handed = self.healing.handed.lock().await;
        *handed = entries.last().map_or(*handed, |it| it.position.index);
        let outcomes = match self.healing.is_running(&self.data) {
            true => None,
            false => self.execute(entries, bytes).await?,
        };
        let outcomes = outcomes.unwrap_or_else(|| {
            self.healing.is_behind.store(true, Ordering::SeqCst);
            vec![Vec::new(); responders.len()]
        });
        drop(handed);
        if outcomes.len() != responders.len() {
            return Err(bad_data("the store returned a wrong number of outcomes"));
        }
        let apply_end = Instant::now();
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some((index, responder)) = responder {
                if outcomes.iter().any(|it| matches!(it, Outcome::Write(Ok(_)))) {
                    self.checks.note_write(index);
                }
                let times = EntryTimes { synced: self.syncs.of(index), apply_start, apply_end };
                responder.send(Outcomes(outcomes, Some(times)));
            }
        }
        Ok(())
    }

    /// Returns `None` if the entries have met damage, and are not all applied.
    async fn execute(
        &self,
        entries: Vec<ApplyEntry>,
        bytes: usize,
    ) -> Result<Option<Vec<Vec<Outcome>>>, io::Error> {
        entries.iter().try_for_each(|entry| self.check_level(entry))?;
        let inline = (bytes <= INLINE_BYTES_MAX).then(|| self.data.try_apply(&entries).transpose());
        let outcomes = match inline.flatten() {
            Some(outcomes) => outcomes.map_err(io::Error::other),
            None => {
                let data = self.data.clone();
                run_blocking(move || data.apply(&entries)).await
            }
        };
        if outcomes.is_err() && self.data.has_finding() { Ok(None) } else { outcomes.map(Some) }
    }

    /// Applies the entries that were withheld, unless there is a finding again.
    pub(crate) async fn apply_withheld(&self) -> Result<(), io::Error> {
        while !self.data.has_finding() {
            let handed = self.healing.handed.lock().await;
            let next = self.data.applied().map_or(0, |it| it.index + 1);
            if *handed < next {
                self.healing.is_behind.store(false, Ordering::SeqCst);
                break;
            }
            let (log, range, mut run) = (self.log.clone(), next..*handed + 1, Run::default());
            for entry in run_blocking(move || log.read(range, RUN_BYTES_MAX)).await? {
                run.push((entry_from_log(entry)?, None));
            }
            if run.entries.is_empty() {
                return Err(bad_data(format_args!("the log lacks entry {next}")));
            }
            self.execute(run.entries, run.bytes).await?;
        }
        Ok(())
    }
}

/// Entries to apply at once.
#[derive(Default)]
struct Run {
    entries: Vec<ApplyEntry>,
    /// Each with the index of its entry.
    responders: Vec<Option<(u64, ApplyResponder<TypeConfig>)>>,
    bytes: usize,
}

impl Run {
    fn push(&mut self, (entry, responder): (Entry, Option<ApplyResponder<TypeConfig>>)) {
        let payload = match entry.payload {
            EntryPayload::Blank => ApplyPayload::Blank,
            EntryPayload::Normal(command) => {
                self.bytes += command.0.len();
                ApplyPayload::Commands(command.0)
            }
            EntryPayload::Membership(membership) => {
                ApplyPayload::Membership(encode_membership(&membership))
            }
        };
        self.entries.push(ApplyEntry { position: position(&entry.log_id), payload });
        self.responders.push(responder.map(|responder| (entry.log_id.index, responder)));
    }

    fn is_full(&self) -> bool {
        RUN_BYTES_MAX <= self.bytes || RUN_ENTRIES_MAX <= self.entries.len()
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = CompactionPoint;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.data.applied().map(log_id_from_position);
        let missing = missing_upto(&self.log, &self.data);
        if let Some(configured) = self.rebuild.configured_members() {
            return Ok((missing.or(applied), configured));
        }
        match missing {
            // The members were lost with the data.
            Some(last_purged) => Ok((Some(last_purged), StoredMembership::default())),
            None => Ok((applied, stored_membership(self.data.membership())?)),
        }
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let mut run = Run::default();
            run.push(self.with_commands(first?)?);
            while !run.is_full() {
                let Some(Some(next)) = entries.next().now_or_never() else { break };
                run.push(self.with_commands(next?)?);
            }
            self.apply_run(run).await?;
            if !self.loaded.load(Ordering::Acquire) {
                // A long replay must not keep the thread from serving other groups.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> CompactionPoint {
        CompactionPoint { data: self.data.clone(), log: self.log.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let SnapshotData::Incoming(received) = snapshot else {
            return Err(bad_data("cannot install a snapshot that was not received"));
        };
        // openraft may have truncated the log for this snapshot. If the data became durable first,
        // a crash could leave a log that contradicts it.
        until_synced(&self.log).await?;
        let (_handed, data) = (self.healing.handed.lock().await, self.data.clone());
        run_blocking(move || data.install(*received)).await?;
        self.checks.reset();
        self.snapshots.clear();
        self.rebuild.complete();

        let applied = self.data.applied().map(log_id_from_position);
        if applied != meta.last_log_id {
            return Err(bad_data(format_args!(
                "the installed snapshot ends at {applied:?}, expected {:?}",
                meta.last_log_id
            )));
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<ShardSnapshot>, io::Error> {
        if !self.loaded.load(Ordering::Acquire) || self.data.applied().is_none() {
            return Ok(None);
        }
        // A follower can only use a snapshot that the log continues.
        let purged = self.log.state().purged.map_or(0, |purged| purged.index);
        let (snapshots, data) = (self.snapshots.clone(), self.data.clone());
        let outgoing = run_in_background(move || snapshots.reaching(purged, &data)).await?;
        Ok(Some(Snapshot {
            meta: outgoing.meta.clone(),
            snapshot: SnapshotData::Outgoing(outgoing),
        }))
    }
}

/// Builds a "snapshot" in openraft's sense: the position up to which the log may be purged.
///
/// The store itself is the snapshot, so nothing is copied. The position is the last *flushed* one:
/// entries that are only applied are in memory, and must be replayed from the log after a crash.
pub(crate) struct CompactionPoint {
    data: ShardStore,
    log: tombolo_raftlog::Group,
}

impl RaftSnapshotBuilder<TypeConfig> for CompactionPoint {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<ShardSnapshot, io::Error> {
        if let Some(last_purged) = missing_upto(&self.log, &self.data) {
            let last_membership = StoredMembership::default();
            return Ok(Snapshot {
                meta: SnapshotMeta { last_log_id: Some(last_purged), last_membership },
                snapshot: SnapshotData::CompactionPoint,
            });
        }
        let (store, shard) = (self.data.store(), self.data.id());
        let durable = run_blocking(move || store.durable_position(shard)).await?;
        let membership = self
            .data
            .membership()
            .filter(|(at, _)| durable.as_ref().is_some_and(|durable| at.index <= durable.index));
        Ok(Snapshot {
            meta: SnapshotMeta {
                last_log_id: durable.map(log_id_from_position),
                last_membership: stored_membership(membership)?,
            },
            snapshot: SnapshotData::CompactionPoint,
        })
    }
}
