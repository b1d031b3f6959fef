//! Creates groups that do not exist yet, and never creates one twice.
//!
//! Only the configured node with the lowest id creates groups. For each group of which it has
//! neither vote nor log, it queries all peers repeatedly until one of these holds:
//!
//! * **A peer has state of the group.** Then the group exists, and its leader will contact this
//!   node.
//! * **A majority, including this node, has no state of it and lists the same nodes.** Then no
//!   leader was ever elected, because that takes the recorded votes of a majority, and any two
//!   majorities overlap. So nothing was ever committed, and creating the group loses nothing.
//!
//! Waiting for a majority costs nothing, since no leader can be elected without one. A node that
//! has lost its data directory cannot create a group again: its peers have stored its previous
//! directory id and reject it ([`crate::network::identity`]), and the node reports a failure.
//!
//! Once the roster has hosts, no group is created in this way: most nodes may then lack one that exists.
//!
//! In a large region, only the catalog's group begins like that, and the first roster gives the other shards their
//! hosts. Each host writes the same first entry to its own log ([`begin_log`]), so these groups need no creating node.
//! Nor do the children of a split ([`crate::children`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::watch;
use tombolo_core::NodeId;
use tombolo_core::roster::Roster;
use tombolo_proto::internal::v1::HelloResponse;
use tombolo_raftlog::{Entry, EntryKind, LogId, Vote};
use tonic::Code;

use crate::config::ConsensusConfig;
use crate::group::Failures;
use crate::log_store::has_state;
use crate::network::client::Transport;
use crate::network::identity::needs_new_id;
use crate::open_groups::OpenGroups;
use crate::types::{Member, Membership, NO_NODE, bad_data, encode_membership};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// The entry that first hosts write. Its term is above that of the entry with which [`run`] creates a group, so no
/// first host votes for such a creator.
pub(crate) const FIRST_ENTRY: LogId = LogId { term: 1, node: NO_NODE, index: 0 };
/// The vote of a first host until its first election.
pub(crate) const FIRST_VOTE: Vote =
    Vote { term: FIRST_ENTRY.term, node: NO_NODE, committed: false };

/// Gives an empty log the entry that makes the first hosts its voters. Returns whether it was empty.
///
/// This is safe at any time: if the group has moved on, the replica only lags.
pub(crate) fn begin_log(
    log: &tombolo_raftlog::Group,
    hosts: &BTreeSet<NodeId>,
    region: &str,
) -> io::Result<bool> {
    let state = log.state();
    if state.last.is_some() {
        return Ok(false);
    }
    let members = hosts.iter().map(|host| (host.0, Member { region: region.to_owned() }));
    let members = BTreeMap::from_iter(members);
    let first = Membership::new(vec![members.keys().copied().collect()], members);
    let payload = encode_membership(&first.map_err(bad_data)?);
    if state.vote.is_none() {
        log.save_vote(FIRST_VOTE, Box::new(drop)).map_err(io::Error::other)?;
    }
    let entry = Entry { id: FIRST_ENTRY, kind: EntryKind::Membership, payload };
    // The log has one queue, so this is durable before any later vote or entry.
    log.append(vec![entry], Box::new(drop)).map_err(io::Error::other)?;
    Ok(true)
}

/// Creates missing groups. Returns when this node has state of every open group, or of the
/// catalog's if the roster has hosts. The creator also waits for the groups that open with the first roster.
pub(crate) async fn run(
    config: ConsensusConfig,
    groups: OpenGroups,
    roster: watch::Receiver<Arc<Roster>>,
    transport: Arc<Transport>,
    failures: Failures,
) {
    let members = config.members();
    let peers: Vec<u64> =
        members.iter().copied().filter(|peer| *peer != config.node_id.0).collect();
    let is_creator = !config.has_joined && members.first() == Some(&config.node_id.0);
    let is_placed = || config.is_placed || roster.borrow().is_placed();
    let voters = config.voters();
    let majority = members.len() / 2 + 1;
    let mut reported = BTreeMap::new();
    let mut worker = config.tasks.worker("bootstrap").every(QUERY_INTERVAL);
    while let Some(_pass) = worker.next_pass().await {
        let mut missing = groups.all();
        let opens_more =
            is_creator && !is_placed() && missing.len() < usize::from(config.shard_count);
        missing.retain(|it| {
            let may_found = it.shard().0 < config.shard_count && !is_placed();
            !has_state(it.log()) && (it.shard() == config.catalog_shard || may_found)
        });
        match (missing.is_empty(), opens_more) {
            (true, true) => continue,
            (true, false) => return,
            (false, _) => {}
        }
        // Every node sends the queries, to detect early that it needs a new id.
        let queries = peers.iter().map(|peer| transport.query_groups(*peer, QUERY_TIMEOUT));
        let mut peer_groups = vec![];
        let mut existing = BTreeSet::new();
        for (peer, answer) in peers.iter().zip(join_all(queries).await) {
            match answer {
                Ok(HelloResponse { groups, nodes, .. }) => {
                    existing.extend(groups.iter().copied());
                    if nodes == members {
                        peer_groups.push(groups.into_iter().collect::<BTreeSet<u64>>());
                    } else if !config.has_joined {
                        // Different lists could create two groups for one shard.
                        let problem = format!(
                            "its configuration lists the nodes {nodes:?}, but this node's lists \
                             {members:?}; correct one of them"
                        );
                        warn_once(&mut reported, *peer, problem);
                    }
                }
                Err(status) if needs_new_id(&status) => {
                    transport.identities.is_rejected.store(true, Ordering::Release);
                    failures.report(format!(
                        "node {peer} rejects this node ({}): {}",
                        config.node_id,
                        status.message()
                    ));
                    return;
                }
                // Only an operator can resolve it.
                Err(status) if status.code() == Code::FailedPrecondition => {
                    warn_once(&mut reported, *peer, status.message().to_owned());
                }
                Err(status) => tracing::debug!(peer, %status, "a peer does not respond yet"),
            }
        }
        if is_creator && !is_placed() {
            for group in missing {
                let number = u64::from(group.shard().0);
                let lacks_group = |known: &&BTreeSet<u64>| !known.contains(&number);
                let lacking_peers = peer_groups.iter().filter(lacks_group).count();
                if existing.contains(&number) || lacking_peers + 1 < majority {
                    continue;
                }
                tracing::info!(shard = %group.shard(), voters = ?members, "creating the group");
                if let Err(error) = group.initialize(voters.clone()).await {
                    let shard = group.shard();
                    failures.report(format!("creating the group of shard {shard}: {error}"));
                    return;
                }
            }
        }
    }
}

/// Logs each problem of a peer once.
fn warn_once(reported: &mut BTreeMap<u64, String>, peer: u64, problem: String) {
    if reported.get(&peer) != Some(&problem) {
        tracing::warn!(peer, problem, "a peer cannot take part in the creation of groups");
        reported.insert(peer, problem);
    }
}
