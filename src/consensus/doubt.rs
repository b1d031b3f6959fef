//! Lets a replica whose log may have lost acknowledged entries take part in elections again.
//!
//! One disk cannot tell a torn write from a damaged one, so such a replica *claims* the last entry that it may have
//! acknowledged ([`tombolo_raftlog::Group::claim`]). Until its log reaches the claim, it is *in doubt*: it does not
//! campaign, and refuses candidates whose log ends before the claim. It stores entries as usual, and the leader sends
//! the lost ones again.
//!
//! The claim may be too high, so the replica asks the others where their logs end:
//! * A leader with at least its own vote has every entry that may be committed.
//! * If all voters answer, the longest log has them. After a power loss of all nodes, that one can campaign.
//!
//! Otherwise the replica waits. Only a silent voter knows whether the entry was committed, and a timeout could lose it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tombolo_tasks::Failure;

use crate::group::Group;
use crate::network::client::Transport;
use crate::types::{LogId, log_id_from_wire, log_id_to_log, vote_from_wire};

const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns when the replica is not in doubt. Fails if it never will be, because no other node has a copy.
pub(crate) async fn resolve(group: &Group, transport: &Transport) -> Result<(), String> {
    let (log, shard) = (group.log(), group.shard());
    if log.claim().is_none() {
        return Ok(());
    }
    tracing::info!(%shard, "the end of the log may be lost; asking the other replicas");
    let (mut worker, mut voters) =
        (group.tasks().worker("log doubt").every(ASK_INTERVAL), BTreeSet::new());
    while let Some(pass) = worker.next_pass().await
        && log.claim().is_some()
    {
        let answered = last_committable(group, transport, &mut voters).await;
        if let Ok(last) = answered {
            log.lower_claim(last.as_ref().map(log_id_to_log));
        }
        let problem = match (answered, log.claim()) {
            (_, None) => break,
            (Err(silent), _) => format!("no leader responds, and neither do the nodes {silent:?}"),
            (Ok(last), Some(lost)) if last.as_ref().map(log_id_to_log) < Some(lost) => {
                if voters.len() == 1 && voters.contains(&group.node().0) {
                    return Err(format!(
                        "the Raft log of shard {shard} has lost acknowledged entries up to {lost}, and no \
                         other node has them; restore the region from a backup or from another region"
                    ));
                }
                format!("no replica has the entry {lost}, which was durable here")
            }
            (Ok(_), Some(_)) => continue,
        };
        pass.fail_in(shard, "rule out that entries are lost", &Failure::new(problem));
    }
    tracing::info!(%shard, "the log lacks no acknowledged entry");
    Ok(())
}

/// Returns an upper bound of the entries that this replica has helped to commit, or the voters that have not answered.
///
/// The lost entries may have changed the members, so `voters` becomes all that any answer names.
async fn last_committable(
    group: &Group,
    transport: &Transport,
    voters: &mut BTreeSet<u64>,
) -> Result<Option<LogId>, BTreeSet<u64>> {
    let (own, vote) = (group.node().0, group.replica().newest_vote());
    let mut asked = std::mem::replace(voters, group.latest_members().voter_ids().collect());
    // A replica without its data knows no members.
    asked.extend(if voters.is_empty() {
        transport.nodes()
    } else {
        Vec::from_iter(voters.clone())
    });
    asked.insert(vote.leader_id.node_id);
    asked.remove(&own);
    let ask = |node| async move { (node, transport.read_log(node, group.shard(), None).await) };
    let mut answers: FuturesUnordered<_> = asked.into_iter().map(ask).collect();
    let (mut answered, mut longest) = (BTreeSet::from([own]), group.last_log_id());
    while let Some((node, answer)) = answers.next().await {
        // A replica that has not started cannot name the voters.
        let Some(answer) = answer.ok().filter(|it| it.is_open || it.is_dropped) else { continue };
        let last = answer.last.map(log_id_from_wire);
        if answer.leader.is_some_and(|it| vote.leader_id <= vote_from_wire(it).leader_id) {
            return Ok(last);
        }
        answered.insert(node);
        voters.extend(answer.voters);
        longest = longest.max(last);
    }
    if !voters.is_empty() && voters.is_subset(&answered) {
        Ok(longest)
    } else {
        Err(&*voters - &answered)
    }
}
