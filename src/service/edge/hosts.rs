//! Finds the node that answers for a shard: this one, or one of the shard's hosts.
//!
//! * `one`: forwards a whole request that needs one shard.
//! * `attempts`: decides whether such a request is sent again, and whether it may have been applied.
//! * `many`: reaches several shards, with one call for each node.
//!
//! Invariants:
//! * A request that another node has forwarded is refused instead of being forwarded again. Only the first
//!   node searches, so nodes whose rosters differ cannot form a loop.
//! * A follower whose replica is moving away is the last choice. Once its group has removed it, it gets no
//!   entries, and reads there would wait until the roster ends the move.
//! * Until the roster is placed, this node answers for every shard.
//!
//! Not here: typed questions to shards (`ask`).

mod attempts;
mod many;
mod one;

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tombolo_core::{NodeId, ShardId};
use tombolo_shard::{Role, Shard};
use tonic::Status;
use tonic_types::StatusExt as _;

pub(crate) use self::attempts::final_status;
pub use self::{attempts::is_connect_error, many::Answers};
use crate::{backoff::patience_after, gateway::CallOptions, reason::Reason, routing::Routing};

/// A call has this long before it can be given up for another host, and is then checked as often.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Which hosts of a shard can answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Any; the nearest one is preferred.
    AnyHost,
    /// Any, but the others would have to ask the leader.
    LeaderFirst,
    Leader,
}

impl Routing {
    /// The replica with which this node serves clients, if it has one.
    pub fn local(&self, id: ShardId) -> Option<Shard> {
        let stays = |shard: &Shard| shard.is_leader() || self.shards().role(id) != Role::Departing;
        self.shards().serving(id).filter(|it| !self.ignores_replica(id) && stays(it))
    }

    /// [`Self::local`] for a request that another node may have forwarded.
    pub fn local_for(&self, id: ShardId, call: &CallOptions) -> Option<Shard> {
        if call.is_from_node || call.is_from_region {
            return self.shards().serving(id);
        }
        self.local(id)
    }

    /// The nodes to call for a shard, best first. This node is one of them if it serves the shard.
    pub fn hosts(&self, id: ShardId, route: Route) -> Vec<NodeId> {
        let (shards, this) = (self.shards(), self.topology().node);
        let roster = shards.roster();
        if !roster.is_placed() {
            return vec![this];
        }
        let (placement, own) = (&self.control.placement, shards.serving(id).map(|_| this));
        let leader = shards.leader_of(id);
        let responding = leader.filter(|&it| placement.responds(it));
        let first = match route {
            Route::AnyHost => [own, None],
            Route::LeaderFirst => [own, responding],
            Route::Leader => [responding, own],
        };
        let mut hosts = Vec::new();
        // This node's roster may not name the leader yet.
        for node in first.into_iter().flatten().chain(placement.hosts_of(id)).chain(leader) {
            if !hosts.contains(&node) && (node != this || own.is_some()) {
                hosts.push(node);
            }
        }
        if let Some(next) = roster.next(id).filter(|_| id != shards.catalog_shard().id()) {
            let departs = |node| !next.contains(&node) && Some(node) != leader;
            hosts.sort_by_cached_key(|&node| (!placement.responds(node), departs(node)));
        }
        hosts
    }

    /// The status if no host of these shards has answered.
    pub fn no_host(&self, shards: &[ShardId]) -> Status {
        unanswered(shards)
    }

    /// Resolves when another node has stopped answering probes, so that a call to it may never end.
    /// The longer the request has `waited` ([`Search::waited`]), the later it resolves.
    async fn wait_silent(&self, node: NodeId, waited: Duration) -> Status {
        let patient_until = Instant::now() + patience_after(waited);
        loop {
            sleep(CHECK_INTERVAL).await;
            if patient_until <= Instant::now() && !self.placement().responds(node) {
                return Status::unavailable(format!("node {node} does not respond"));
            }
        }
    }
}

/// Whether an error concerns only the node that was called. One without a reason comes from the connection.
pub fn is_for_another_host(status: &Status) -> bool {
    use Reason::{Draining, NoLeader, NotLeader, ReplicaFailed, ShardRebuilding};
    matches!(
        Reason::of(status),
        None | Some(NotLeader | NoLeader | Draining | ReplicaFailed | ShardRebuilding)
    )
}

fn unanswered(shards: &[ShardId]) -> Status {
    let names: Vec<_> = shards.iter().map(|id| format!("shard {id}")).collect();
    let text = format!("no leader or host answers for {}", names.join(", "));
    let first = shards.first().map(|id| ("shard", id.to_string()));
    Reason::NoLeader.status(text, first.as_slice())
}

/// The attempts to reach one shard. Each round tries a node at most once.
#[derive(Default)]
struct Search {
    tried: Vec<NodeId>,
    hint: Option<NodeId>,
    first_round_end: Option<Instant>,
}

impl Search {
    /// The next node to try; `None` at the end of a round.
    fn next(&mut self, hosts: Vec<NodeId>) -> Option<NodeId> {
        let next = self.hint.take().into_iter().chain(hosts).find(|it| !self.tried.contains(it));
        if let Some(node) = next {
            self.tried.push(node);
        } else {
            self.tried.clear();
            self.first_round_end.get_or_insert_with(Instant::now);
        }
        next
    }

    /// The time since every host has been tried once. Until then it is zero, so that each gets its turn soon.
    fn waited(&self) -> Duration {
        self.first_round_end.map_or(Duration::ZERO, |it| it.elapsed())
    }

    /// Continues with the leader that a refusal names, if any.
    fn follow(&mut self, refusal: &Status) {
        let info = refusal.get_details_error_info();
        self.hint = info.and_then(|it| it.metadata.get("leader_node_id")?.parse().ok()).map(NodeId);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_come_first_and_cannot_keep_a_round_from_ending() {
        let mut search = Search::default();
        let mut after_hint = |node: u64| {
            search.follow(&Reason::NotLeader.status("", &[("leader_node_id", node.to_string())]));
            search.next([1, 2, 3].map(NodeId).into()).map(|it| it.0)
        };
        let tried = [2, 7, 2, 7, 2, 7].map(&mut after_hint);
        assert_eq!(tried, [Some(2), Some(7), Some(1), Some(3), None, Some(7)]);
    }
}
