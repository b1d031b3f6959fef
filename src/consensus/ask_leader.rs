//! Asks the leader of a shard for what no other replica can know to be current: whether a node is a
//! member, what is committed, and the version of the roster.
//!
//! The asking node needs no replica. The leader answers after a majority has confirmed it; it does
//! not rely on a lease, because data is deleted on its word.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use tokio::sync::watch;
use tombolo_core::roster::Roster;
use tombolo_core::{NodeId, ShardId};
use tombolo_proto::internal::v1 as pb;
use tombolo_raftlog::LogId;
use tonic::Status;

use crate::group::Group;
use crate::network::client::Transport;
use crate::open_groups::OpenGroups;
use crate::types::{log_id_from_position, log_id_to_wire};

/// What a leader has said, at some moment after it was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderAnswer {
    pub leader: NodeId,
    /// Whether the asking node votes or learns, before or after a change that is in progress.
    pub is_member: bool,
    pub(crate) shard: ShardId,
    /// A committed entry of this leader.
    pub(crate) committed: LogId,
    /// The version of the shard's roster, if it has one with hosts; else 0.
    pub(crate) placed_version: u64,
}

/// The reason no leader has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAnswer {
    #[error("no leader of the shard responds")]
    NoLeader,
}

/// Finds and asks leaders.
#[derive(Clone)]
pub(crate) struct Leaders {
    pub(crate) own: NodeId,
    pub(crate) groups: OpenGroups,
    pub(crate) transport: Arc<Transport>,
    pub(crate) roster: watch::Receiver<Arc<Roster>>,
}

impl Leaders {
    /// Asks this node, the shard's hosts, and the leaders that they name, each once.
    pub(crate) async fn ask(&self, shard: ShardId) -> Result<LeaderAnswer, NoAnswer> {
        let roster = self.roster.borrow().clone();
        let mut asked: BTreeSet<NodeId> = roster.hosts(shard);
        asked.extend(roster.next(shard).into_iter().flatten());
        asked.insert(self.own);
        let mut responses = FuturesUnordered::new();
        for node in &asked {
            responses.push(self.ask_node(*node, shard));
        }
        while let Some(response) = responses.next().await {
            match response {
                Ok(pb::AskLeaderResponse {
                    committed: Some(at),
                    is_member,
                    placed_version,
                    ..
                }) => {
                    let committed = LogId { term: at.term, node: at.node, index: at.index };
                    let leader = NodeId(at.node);
                    return Ok(LeaderAnswer {
                        leader,
                        is_member,
                        shard,
                        committed,
                        placed_version,
                    });
                }
                Ok(pb::AskLeaderResponse { leader, .. }) => {
                    if let Some(leader) = leader.map(NodeId).filter(|it| asked.insert(*it)) {
                        responses.push(self.ask_node(leader, shard));
                    }
                }
                Err(status) => tracing::debug!(%shard, %status, "a host does not respond"),
            }
        }
        Err(NoAnswer::NoLeader)
    }

    async fn ask_node(
        &self,
        node: NodeId,
        shard: ShardId,
    ) -> Result<pb::AskLeaderResponse, Status> {
        if node != self.own {
            return self.transport.ask_leader(node.0, shard).await;
        }
        let Some(group) = self.groups.get(shard) else { return Ok(Default::default()) };
        let response =
            tokio::time::timeout(self.transport.timeouts.append, respond(&group, node.0));
        Ok(response.await.unwrap_or_default())
    }
}

/// Answers the node `from`, or else names the leader.
pub(crate) async fn respond(group: &Group, from: u64) -> pb::AskLeaderResponse {
    respond_as_leader(group, from).await.unwrap_or_else(|| {
        let leader = group.leadership().borrow().leader.map(|leader| leader.0);
        pb::AskLeaderResponse { leader, ..Default::default() }
    })
}

async fn respond_as_leader(group: &Group, from: u64) -> Option<pb::AskLeaderResponse> {
    let barrier = group.confirmed_barrier().await.ok()?;
    let (applied, raft) = (group.store().applied()?, group.raft_metrics());
    // Both must be those of the leadership that was confirmed.
    let is_current = (raft.state, raft.current_term) == (ServerState::Leader, barrier.term)
        && (applied.term, applied.node) == (barrier.term, raft.id);
    let members = [&raft.membership_config, &raft.committed_membership_config];
    let roster = group.store().watch_roster().borrow().clone();
    is_current.then(|| pb::AskLeaderResponse {
        leader: Some(raft.id),
        committed: Some(log_id_to_wire(&log_id_from_position(applied))),
        is_member: members.iter().any(|it| it.nodes().any(|(node, _)| *node == from)),
        placed_version: if roster.is_placed() { roster.version } else { 0 },
    })
}
