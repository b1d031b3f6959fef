//! Starts the groups of a sealed shard's children.
//!
//! A child begins like a replica that has installed a snapshot: its data ends at the seal's entry, and its
//! log continues from there. All nodes derive the same members from the parent's log, so nobody creates
//! the group, and no change of the parent's members can race with the seal.
//!
//! Not here: which children a node builds, and when (`tombolo-control`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep};
use tombolo_core::NodeId;
use tombolo_raftlog::Vote;
use tombolo_storage::{Position, ShardStore};

use crate::group::Group;
use crate::network::client::Transport;
use crate::reads::has_majority;
use crate::types::{
    Membership, bad_data, decode_membership, encode_membership, log_id_from_position,
    log_id_to_log, run_blocking,
};

/// The pause before a voter is asked again that cannot be reached.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(2);
const ASK_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The time until an election is repeated, because its requests may be lost. It doubles each time, so
/// that a slow one can end.
const ELECTION_PAUSE: Duration = Duration::from_millis(400);
/// After these, the first leader is left to the election timeouts.
const ELECTIONS_MAX: u32 = 7;

/// The members with which both children begin: the parent's voters at the seal.
#[derive(Clone, Debug)]
pub struct FirstMembers {
    pub voters: BTreeSet<NodeId>,
    /// As the data store keeps them.
    pub stored: (Position, Bytes),
}

impl FirstMembers {
    /// # Errors
    /// If the parent is not sealed, or its members cannot be decoded.
    pub fn of(parent: &ShardStore) -> io::Result<Self> {
        let members = parent.sealed_at().and_then(|(_, members)| members);
        let (at, encoded) = members.ok_or_else(|| bad_data("the seal has no members"))?;
        let members = decode_membership(&encoded)?;
        let voters: BTreeSet<NodeId> = members.voter_ids().map(NodeId).collect();
        let nodes = members.nodes().filter(|(node, _)| voters.contains(&NodeId(**node)));
        let nodes: BTreeMap<_, _> = nodes.map(|(node, member)| (*node, member.clone())).collect();
        // A joint change stays one, and the child's leader completes it.
        let first = Membership::new(members.get_joint_config().clone(), nodes).map_err(bad_data)?;
        Ok(Self { voters, stored: (at, encode_membership(&first)) })
    }
}

fn is_new(log: &tombolo_raftlog::Group, data: &ShardStore) -> bool {
    data.position().is_some() && log.state().vote.is_none()
}

/// Repeats the flush of a new child if that has failed. Once it has a vote, a crash would not let it be built again.
pub(crate) async fn make_durable(
    log: &tombolo_raftlog::Group,
    data: &ShardStore,
) -> io::Result<()> {
    if !is_new(log, data) {
        return Ok(());
    }
    let (store, id) = (data.store(), data.id());
    run_blocking(move || store.durable_position(id)?.map_or_else(|| store.flush(), |_| Ok(())))
        .await
}

/// Gives a child that starts for the first time the seal's term, so that its leaders have later ones.
/// Returns whether it is such a child.
pub(crate) fn inherit_term(log: &tombolo_raftlog::Group, data: &ShardStore) -> io::Result<bool> {
    let Some(seal) = data.applied().filter(|_| is_new(log, data)) else { return Ok(false) };
    // Not committed, because the parent's leader does not lead this group.
    let vote = Vote { term: seal.term, node: seal.node, committed: false };
    log.save_vote(vote, Box::new(drop)).map_err(io::Error::other)?;
    // Tells this log from that of a dropped replica.
    log.save_committed(Some(log_id_to_log(&log_id_from_position(seal))));
    Ok(true)
}

/// Campaigns until the group has a leader, so that clients need not wait for an election timeout.
pub(crate) async fn campaign(group: Group, transport: Arc<Transport>) {
    let attempts = async {
        for attempt in 0..ELECTIONS_MAX {
            until_majority_is_open(&group, &transport).await;
            if group.replica().claim().is_none() {
                // The group's supervision reports a stopped core.
                let _ = group.raft().trigger().elect(true).await;
            }
            sleep(ELECTION_PAUSE * 2_u32.pow(attempt)).await;
        }
    };
    let mut leadership = group.leadership();
    let elected = async { leadership.wait_for(|it| it.leader.is_some()).await.is_ok() };
    // Cancellation safe: an election that has begun continues.
    tokio::select! {
        biased;
        _ = elected => {}
        () = attempts => {}
    }
}

async fn until_majority_is_open(group: &Group, transport: &Transport) {
    // A core that has just started has not reported its members yet.
    let mut reports = group.raft().server_metrics();
    while group.latest_members().voter_ids().next().is_none() {
        if reports.changed().await.is_err() {
            return;
        }
    }
    let (members, own) = (group.latest_members(), group.node().0);
    let (begun, number) = (Instant::now(), group.replica().group());
    let until_open = |voter| async move {
        while voter != own && transport.await_group(voter, number).await.is_err() {
            sleep((begun.elapsed() / 10).clamp(ASK_PAUSE_MIN, ASK_PAUSE_MAX)).await;
        }
        voter
    };
    let mut opening: FuturesUnordered<_> = members.voter_ids().map(until_open).collect();
    let mut open = BTreeSet::new();
    while !has_majority(&members, |voter| open.contains(voter)) {
        let Some(voter) = opening.next().await else { return };
        open.insert(voter);
    }
}
