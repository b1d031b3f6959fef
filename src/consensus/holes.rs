//! Closes the holes that damage has left in the Raft log, before any group starts.
//!
//! The first way that works is taken:
//! 1. The flushed data covers the hole, so the log is purged.
//! 2. Another node has the same entries. It answers without a Raft core, because it may wait for this node.
//! 3. Another node has purged them, and has the data. The log is purged as far, and the data is restored
//!    ([`crate::rebuild`]).
//! 4. Another replica's log ends no earlier. This one is cut before the hole, and is in doubt ([`crate::doubt`]).
//!    Cutting sooner could destroy what fills the hole of another node.
//! 5. No other node has an entry from the hole on, so none of those was committed. The log is cut, too.
//!
//! Afterwards, the entries move to new files.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};
use tombolo_core::ShardId;
use tombolo_proto::internal::v1 as pb;
use tombolo_raftlog::{Hole, LogErasure, LogId, RaftLog, Vote};
use tombolo_storage::Store;
use tombolo_tasks::{Failure, Worker};

use crate::dropped::is_in_use;
use crate::group::Group;
use crate::log_store::{READ_BYTES_MAX, continue_from, submit, until_synced};
use crate::network::client::Transport;
use crate::types::{
    entry_from_log, entry_from_wire, entry_to_log, entry_to_wire, log_id_from_log,
    log_id_from_position, log_id_from_wire, log_id_to_log, log_id_to_wire, run_blocking,
    vote_to_wire,
};

const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// The start fails if no node helps for this long.
const WAIT_MAX: Duration = Duration::from_secs(60);
const REWRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the log of a shard has no holes.
pub(crate) async fn close(
    log: &RaftLog,
    shard: ShardId,
    store: Store,
    transport: &Transport,
) -> io::Result<()> {
    let log = &log.group(u64::from(shard.0));
    let flushed = run_blocking(move || store.durable_position(shard)).await?;
    let flushed = flushed.map(|it| log_id_to_log(&log_id_from_position(it)));
    while let Some(hole) = log.hole_from(0) {
        tracing::warn!(%shard, indexes = ?hole.indexes, "the Raft log lacks entries; mending it");
        match flushed.filter(|it| hole.indexes.start <= it.index) {
            Some(flushed) => purge_through(log, flushed)?,
            None => take_from_peers(log, shard, &hole, transport).await?,
        }
        until_synced(log).await?;
    }
    Ok(())
}

/// Removes the entries up to a committed one, and those that conflict with it.
fn purge_through(log: &tombolo_raftlog::Group, committed: LogId) -> io::Result<()> {
    let known =
        log.log_id(committed.index).or_else(|| Some(log.hole_from(committed.index)?.witness));
    if known.is_some_and(|it| it < committed || (it.index == committed.index && it != committed)) {
        log.cut(true).map_err(io::Error::other)?;
    }
    // A log never has a position of a leader that is later than its vote.
    let leaders = Vote { term: committed.term, node: committed.node, committed: false };
    if log.state().vote < Some(leaders) {
        log.save_vote(leaders, Box::new(drop)).map_err(io::Error::other)?;
    }
    continue_from(log, committed)
}

/// Closes at least a part of a hole.
async fn take_from_peers(
    log: &tombolo_raftlog::Group,
    shard: ShardId,
    hole: &Hole,
    transport: &Transport,
) -> io::Result<()> {
    let (deadline, own_last) = (Instant::now() + WAIT_MAX, log.state().last.map(log_id_from_log));
    let Hole { indexes, witness } = hole;
    let witness = Some(log_id_to_wire(&log_id_from_log(*witness)));
    let wanted = Some(pb::Hole { start: indexes.start, end: indexes.end, witness });
    loop {
        let nodes = transport.nodes();
        let mut pending: FuturesUnordered<_> =
            nodes.iter().map(|&node| transport.read_log(node, shard, wanted)).collect();
        let mut answers = Vec::new();
        while let Some(answer) = pending.next().await {
            let Ok(answer) = answer else { continue };
            if !answer.entries.is_empty() {
                let entries =
                    answer.entries.into_iter().map(|it| entry_from_wire(it).map(entry_to_log));
                let entries = entries.collect::<io::Result<_>>()?;
                return submit(|done| log.fill(entries, done))?.await;
            }
            answers.push(answer);
        }
        let purged = answers.iter().filter_map(|it| it.purged.map(log_id_from_wire)).max();
        let has_all = answers.len() == nodes.len();
        let is_left_alone = answers.iter().all(|it| it.is_dropped);
        // After a split, all others may have dropped the shard.
        let mut sound = answers.iter().filter(|it| it.is_open || (has_all && is_left_alone));
        let mut ends = answers.iter().filter_map(|it| it.last.map(|last| last.index));
        let is_committed = log.state().committed.is_some_and(|it| indexes.start <= it.index);
        if let Some(purged) = purged.filter(|it| indexes.start <= it.index) {
            return purge_through(log, log_id_to_log(&purged));
        } else if sound.any(|it| own_last <= it.last.map(log_id_from_wire)) {
            return log.cut(true).map_err(io::Error::other);
        } else if has_all && !is_left_alone && !is_committed && ends.all(|it| it < indexes.start) {
            return log.cut(false).map_err(io::Error::other);
        } else if nodes.is_empty() || deadline <= Instant::now() {
            return Err(io::Error::other(format!(
                "entries {} to {} of the Raft log are damaged, and no other node has supplied them; start \
                 the region's other nodes, or restore the region from a backup or from another region",
                indexes.start,
                indexes.end - 1
            )));
        }
        sleep(ASK_INTERVAL).await;
    }
}

/// Answers a node that has a hole or is in doubt. `group` is the replica, if it is open.
pub(crate) async fn respond(
    log: tombolo_raftlog::Group,
    group: Option<Group>,
    hole: Option<pb::Hole>,
) -> io::Result<pb::ReadLogResponse> {
    // Before the end of the log is read, which must be that of the leader.
    let server = group.as_ref().map(|it| it.raft().server_metrics().borrow_watched().clone());
    let (state, to_wire) = (log.state(), |id| log_id_to_wire(&log_id_from_log(id)));
    let leading = server.as_ref().filter(|it| it.state == ServerState::Leader);
    let has_data = group.as_ref().is_some_and(|it| it.rebuilding().is_none());
    let mut response = pb::ReadLogResponse {
        is_open: group.is_some(),
        is_dropped: group.is_none() && !is_in_use(&log),
        last: state.last.map(to_wire),
        purged: state.purged.filter(|_| has_data).map(to_wire),
        leader: leading.map(|it| vote_to_wire(&it.vote)),
        voters: server.iter().flat_map(|it| it.membership_config.voter_ids()).collect(),
        entries: Vec::new(),
    };
    if let Some(pb::Hole { start, end, witness: Some(witness) }) = hole {
        let hole = Hole { indexes: start..end, witness: log_id_to_log(&log_id_from_wire(witness)) };
        for entry in run_blocking(move || log.read_for(&hole, READ_BYTES_MAX)).await? {
            response.entries.push(entry_to_wire(entry_from_log(entry)?));
        }
    }
    Ok(response)
}

/// Replaces the files of a log that was damaged, so that the next start finds a sound one.
pub(crate) async fn rewrite(log: RaftLog, store: Store, segment_bytes: u64, worker: Worker) {
    let (mut worker, mut erasure) = (worker.every(REWRITE_INTERVAL), None::<LogErasure>);
    while let Some(pass) = worker.next_pass().await {
        let (log, store, running) = (log.clone(), store.clone(), erasure.clone());
        let step = run_blocking(move || match running {
            Some(it) => {
                it.finish().map(|is_done| (!is_done).then_some(it)).map_err(io::Error::other)
            }
            None => {
                // A copy of one segment may span two, and a spare follows.
                store.check_free_space(3 * segment_bytes).map_err(io::Error::other)?;
                log.group(0).erase_purged().map(Some).map_err(io::Error::other)
            }
        });
        match pass.check("replace the damaged files", step.await.map_err(Failure::new)) {
            Some(None) => return tracing::info!("replaced the damaged files of the Raft log"),
            Some(running) => erasure = running,
            None => {}
        }
    }
}
