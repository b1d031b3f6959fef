//! Restores the data of replicas whose log is intact.
//!
//! A data store that was damaged starts empty, but the log no longer has its first entries. Such a
//! replica still votes and stores entries, because that only takes the log. It applies nothing,
//! serves no reads and does not lead until its data is restored, from the readable part of the
//! damaged store ([`Store::salvage`]) or from another node. A replica that returns to a node which
//! has dropped it is in the same state ([`crate::dropped`]).
//!
//! The members of the group were lost with the data, so the replica has none until then, except
//! those of later entries in its log. It needs none to grant a vote, and it never campaigns. The
//! restored data gets a new Raft core, which reads the members from it ([`crate::raft_core`]).
//!
//! Invariants:
//! * Members come from the log or from the data, never from the configuration.
//! * Data is installed only after the log has its last entry, so that the two never contradict each
//!   other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Semaphore, watch};
use tombolo_core::ShardId;
use tombolo_proto::internal::v1::ReplicaState;
use tombolo_raftlog::RaftLog;
use tombolo_sabotage::Bug;
use tombolo_storage::{ReceivedSnapshot, ShardStore, Store};
use tombolo_tasks::{Failure, Pass};
use tonic::Status;

use crate::config::ConsensusConfig;
use crate::dropped::{has_log, is_in_use};
use crate::group::{Group, SILENCE_MAX};
use crate::network::snapshot::{Partial, TRANSFERS_MAX, blocking};
use crate::open_groups::OpenGroups;
use crate::types::{
    LogId, Membership, StoredMembership, log_id_from_log, log_id_from_position, log_id_to_log,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long an installation waits for a log that makes no progress.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the last purged entry, if the data does not reach it and must therefore be restored.
/// openraft treats it as applied.
pub(crate) fn missing_upto(log: &tombolo_raftlog::Group, data: &ShardStore) -> Option<LogId> {
    // The log first, because it is purged only after the data has advanced.
    let purged = log.state().purged?;
    (data.applied().map(|at| at.index) < Some(purged.index)).then(|| log_id_from_log(purged))
}

/// The state of one replica's restoration.
pub(crate) struct Rebuild {
    /// See [`missing_upto`].
    last_purged: Option<LogId>,
    /// Only with [`Bug::ConfiguredMembers`].
    configured_members: Option<StoredMembership>,
    phase: watch::Sender<Phase>,
    received_bytes: AtomicU64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Restoring,
    Complete,
    Stopped,
}

impl Rebuild {
    pub(crate) fn new(
        config: &ConsensusConfig,
        log: &tombolo_raftlog::Group,
        data: &ShardStore,
    ) -> Self {
        let last_purged = missing_upto(log, data);
        let mut configured_members = None;
        if last_purged.is_some() && Bug::ConfiguredMembers.is_on() {
            let voters = config.voters();
            let members = Membership::new(vec![voters.keys().copied().collect()], voters);
            configured_members = members.ok().map(|it| StoredMembership::new(last_purged, it));
        }
        let phase = if last_purged.is_some() { Phase::Restoring } else { Phase::Complete };
        let phase = watch::Sender::new(phase);
        Self { last_purged, configured_members, phase, received_bytes: AtomicU64::new(0) }
    }

    /// Stays true if the replica stops without its data.
    pub(crate) fn is_running(&self) -> bool {
        *self.phase.borrow() != Phase::Complete
    }

    /// Returns the entry that restored data must contain, during the restoration.
    pub(crate) fn last_purged(&self) -> Option<LogId> {
        self.last_purged.filter(|_| self.is_running())
    }

    pub(crate) fn configured_members(&self) -> Option<StoredMembership> {
        self.configured_members.clone()
    }

    /// Waits for the end of the restoration. Returns false if the replica has stopped first.
    pub(crate) async fn wait_until_complete(&self) -> bool {
        let mut phase = self.phase.subscribe();
        let ended = phase.wait_for(|phase| *phase != Phase::Restoring).await;
        ended.is_ok_and(|phase| *phase == Phase::Complete)
    }

    /// Marks the restoration as complete. The running core must know the members of the data.
    pub(crate) fn complete(&self) {
        self.finish(Phase::Complete);
    }

    /// Fails all waiting tasks.
    pub(crate) fn stop(&self) {
        self.finish(Phase::Stopped);
    }

    fn finish(&self, next: Phase) {
        self.phase.send_if_modified(|phase| {
            let is_running = *phase == Phase::Restoring;
            if is_running {
                *phase = next;
            }
            is_running
        });
    }

    pub(crate) fn record_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of bytes received from other nodes, during the restoration.
    pub(crate) fn received_bytes(&self) -> Option<u64> {
        self.is_running().then(|| self.received_bytes.load(Ordering::Relaxed))
    }
}

/// Deletes the damaged stores when each of `shards` is restored or dropped.
pub(crate) async fn discard_damaged(
    store: Store,
    log: RaftLog,
    groups: OpenGroups,
    mut shards: Vec<ShardId>,
) {
    loop {
        shards.retain(|&shard| match groups.get(shard) {
            Some(group) => group.rebuild().is_running(),
            None => has_log(&log, shard),
        });
        if shards.is_empty() {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    if let Err(status) = blocking(move || store.discard_damaged()).await {
        tracing::warn!(%status, "cannot delete damaged files");
    }
}

/// The last problem of each source of one replica: a node, or its own files.
struct Problems {
    last: BTreeMap<Option<u64>, String>,
    /// Whether the replica returns after a drop. It often has to wait, and no group depends on it.
    are_expected: bool,
}

impl Problems {
    /// Records a problem as the task's last error, and logs it unless it is the last one again.
    fn report(&mut self, pass: &Pass<'_>, shard: ShardId, node: Option<u64>, problem: &str) {
        let source = node.map_or("this node's own files".to_owned(), |it| format!("node {it}"));
        // The status already reports a replica without its data.
        let failure = Failure::new(format_args!("{source}: {problem}")).expected_if(true);
        pass.fail_in(shard, "restore the data", &failure);
        if self.last.insert(node, problem.to_owned()).as_deref() != Some(problem) {
            if self.are_expected {
                tracing::info!(%shard, source, problem, "waiting for the shard's data");
            } else {
                tracing::warn!(%shard, source, problem, "cannot restore the shard's data yet");
            }
        }
    }
}

/// Restores the data of a node's replicas, a few at a time.
pub(crate) struct Rebuilder {
    salvaging: Mutex<()>,
    from_leaders: Semaphore,
    /// Groups without a leader do not wait for the others, because they may need this replica.
    without_leader: Mutex<()>,
}

impl Rebuilder {
    pub(crate) fn new() -> Self {
        let (salvaging, without_leader) = Default::default();
        let from_leaders = Semaphore::new(TRANSFERS_MAX);
        Self { salvaging, from_leaders, without_leader }
    }

    /// Returns when the data of the replica is complete.
    pub(crate) async fn run(self: Arc<Self>, group: Group) {
        if !group.rebuild().is_running() {
            return;
        }
        let mut problems =
            Problems { last: BTreeMap::new(), are_expected: !is_in_use(group.log()) };
        let (mut worker, mut may_salvage) = (group.tasks().worker("rebuild"), true);
        while let Some(mut pass) = worker.next_pass().await
            && group.rebuild().is_running()
        {
            // The node's own files come first, because other nodes may be waiting for them.
            if may_salvage {
                match self.salvage(&group).await {
                    Ok(true) => return,
                    Ok(false) => {
                        may_salvage = false;
                        group.replica().healing.set_final_state(ReplicaState::Lacking);
                    }
                    Err(status) => problems.report(&pass, group.shard(), None, status.message()),
                }
            }
            if !may_salvage && group.transport().nodes().is_empty() {
                let problem = "they lack the data, and no other node is known; if the region has \
                               others and this does not end, restart this one with --join and the \
                               Raft address of another";
                problems.report(&pass, group.shard(), None, problem);
            }
            let pause = self.restore_from_other_nodes(&group, &pass, &mut problems).await;
            pass.pause_for(pause);
        }
    }

    /// Makes one attempt, and returns the pause before the next.
    ///
    /// If there is a leader, it is the only source. It alone knows whether it will send a snapshot
    /// for the log anyway, and a transfer resumes only with the same node.
    async fn restore_from_other_nodes(
        &self,
        group: &Group,
        pass: &Pass<'_>,
        problems: &mut Problems,
    ) -> Duration {
        let (shard, replica) = (group.shard(), group.replica());
        if replica.contact.within(SILENCE_MAX) {
            let _permit = self.from_leaders.acquire().await;
            let leader = replica.newest_vote().leader_id.node_id;
            if let Err(status) = self.fetch(group, leader).await {
                problems.report(pass, shard, Some(leader), status.message());
            }
            return RETRY_INTERVAL;
        }
        // A replica that returns is not a member until a leader sends it entries.
        if group.had_leader_within(SILENCE_MAX) || !is_in_use(group.log()) {
            return LOG_POLL_INTERVAL;
        }
        let _turn = self.without_leader.lock().await;
        for node in group.transport().nodes() {
            match self.fetch(group, node).await {
                Ok(()) => break,
                Err(status) => problems.report(pass, shard, Some(node), status.message()),
            }
        }
        RETRY_INTERVAL
    }

    /// Restores a shard from the damaged store. Returns false if it cannot be read there.
    async fn salvage(&self, group: &Group) -> Result<bool, Status> {
        let _turn = self.salvaging.lock().await;
        let Some(last_purged) = group.rebuild().last_purged() else { return Ok(true) };
        let (store, shard) = (group.store().store(), group.shard());
        let Some(copy) = blocking(move || store.salvage(shard, last_purged.index)).await? else {
            return Ok(false);
        };
        install(group, copy).await?;
        tracing::info!(%shard, "restored the shard's data from this node's own files");
        Ok(true)
    }

    /// Restores a shard from another node. Resumes a transfer that breaks, as long as it makes
    /// progress. Does nothing while the leader sends a snapshot by itself.
    async fn fetch(&self, group: &Group, node: u64) -> Result<(), Status> {
        let shard = group.shard();
        if !group.replica().incoming.release().await {
            return Ok(());
        }
        let mut partial = Partial::resume(group.store()).await?;
        while let Some(last_purged) = group.rebuild().last_purged() {
            let before = partial.as_ref().map_or(0, Partial::next_chunk);
            match group.transport().fetch_snapshot(node, group, &last_purged, &mut partial).await {
                Ok(copy) => {
                    install(group, copy).await?;
                    tracing::info!(%shard, node, "restored the shard's data from another node");
                    return Ok(());
                }
                Err(status) if before < partial.as_ref().map_or(0, Partial::next_chunk) => {
                    tracing::debug!(%shard, node, %status, "the transfer was interrupted");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }
}

/// Installs a copy as soon as the log has its last entry.
async fn install(group: &Group, copy: ReceivedSnapshot) -> Result<(), Status> {
    let data_end = copy.position().map(log_id_from_position);
    let data_end = data_end.ok_or_else(|| Status::unavailable("the copy is empty"))?;
    let (mut last, mut progressed_at) = (group.last_log_id(), Instant::now());
    // The end of the log proves nothing: it may be a conflicting entry of a later term.
    while group.rebuild().is_running()
        && group.log().log_id(data_end.index) != Some(log_id_to_log(&data_end))
    {
        if LOG_TIMEOUT <= progressed_at.elapsed() {
            // The leader cannot send a snapshot for the log while this copy exists, so it must be
            // dropped.
            return Err(Status::unavailable("the log has not reached the last entry of the data"));
        }
        tokio::time::sleep(LOG_POLL_INTERVAL).await;
        let now = group.last_log_id();
        if last != now {
            (last, progressed_at) = (now, Instant::now());
        }
    }
    group.restore(copy).await.map_err(|error| Status::internal(error.to_string()))
}
