//! Changes the members of the groups until they agree with the region's roster.
//!
//! The leader of each group compares both about every second, and does one step. It remembers
//! nothing that the next leader would need, so crashes and half-finished changes are no special
//! cases.
//!
//! A node first learns: it gets the data, but has no vote. As soon as it is up to date, it replaces
//! a node that is gone in *one* change. If it were added first, four nodes would vote of which one
//! is dead, and all three others would have to respond.
//!
//! Not here: which nodes there should be, and how many of them vote ([`tombolo_core::roster`]).

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::Precondition;
use openraft::{ChangeMembers, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tombolo_core::NodeId;
use tombolo_core::roster::Roster;

use crate::group::{Group, SILENCE_MAX};
use crate::reads::has_majority;
use crate::types::{Member, StoredMembership};

const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a step. What it has proposed may still be committed, which the next one sees.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node votes only after it has lagged by less than this many entries for [`CAUGHT_UP_MIN`].
/// Otherwise, the group might have to wait for it.
const LAG_MAX: u64 = 1000;
const CAUGHT_UP_MIN: Duration = Duration::from_secs(3);

/// The next change of a group's members.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Complete a change that was interrupted.
    Complete,
    /// Let a node learn.
    Add(u64),
    /// Transfer leadership to one of these, because this node must leave.
    HandOver(BTreeSet<u64>),
    /// Replace voters.
    Replace { joining: BTreeSet<u64>, leaving: BTreeSet<u64> },
    /// Remove nodes that do not vote.
    Remove(BTreeSet<u64>),
}

/// The reason a step has to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Behind {
        node: u64,
        entries: u64,
    },
    /// The node is up to date, but has not been for [`CAUGHT_UP_MIN`].
    CaughtUp(u64),
    Silent(u64),
    NoMajority,
    NoSuccessor,
    Failed(String),
}

impl Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Behind { node, entries } => write!(f, "node {node} is {entries} entries behind"),
            Self::CaughtUp(node) => {
                write!(f, "node {node} has just caught up and will vote in a few seconds")
            }
            Self::Silent(node) => write!(f, "node {node} does not respond"),
            Self::NoMajority => f.write_str("too few voters respond for a majority"),
            Self::NoSuccessor => f.write_str("no other voter is ready to lead"),
            Self::Failed(problem) => f.write_str(problem),
        }
    }
}

/// Maintains the members of one group while this node leads it.
pub(crate) async fn run(group: Group, region: String, roster: watch::Receiver<Arc<Roster>>) {
    let mut caught_up_since = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let roster = roster.borrow().clone();
        let is_leader = group.leadership().borrow().is_leader;
        let waits_for = if is_leader && roster.version > 0 {
            let step = Steward { group: &group, region: &region, roster: &roster };
            let step = timeout(STEP_TIMEOUT, step.step(&mut caught_up_since)).await;
            step.unwrap_or(Err(Wait::NoMajority)).err()
        } else {
            caught_up_since = None;
            None
        };
        group.set_waits_for(waits_for.map(|wait| wait.to_string()));
    }
}

struct Steward<'a> {
    group: &'a Group,
    region: &'a str,
    roster: &'a Roster,
}

impl Steward<'_> {
    /// Does the next step, if there is one. `caught_up_since` is when the nodes that will vote had
    /// caught up.
    async fn step(&self, caught_up_since: &mut Option<Instant>) -> Result<(), Wait> {
        let metrics = self.group.raft_metrics();
        if metrics.state != ServerState::Leader {
            return Ok(());
        }
        let (shard, raft) = (self.group.shard(), self.group.raft());
        let members = metrics.membership_config.clone();
        let Some(step) = next_step(metrics.id, &members, self.roster) else {
            *caught_up_since = None;
            return Ok(());
        };
        let change = match step {
            Step::Add(node) => {
                tracing::info!(%shard, node, "a node begins to copy the shard");
                let member = Member { region: self.region.to_owned() };
                let added = raft.add_learner(node, member, false).await;
                return added.map(|_| ()).map_err(|error| Wait::Failed(error.to_string()));
            }
            Step::HandOver(successors) => {
                let successors = successors.into_iter().map(NodeId).collect();
                let transfer = self.group.transfer_leadership_to(&successors, STEP_TIMEOUT / 2);
                return if transfer.await { Ok(()) } else { Err(Wait::NoSuccessor) };
            }
            Step::Complete => ChangeMembers::AddVoterIds(BTreeSet::new()),
            Step::Remove(nodes) => ChangeMembers::RemoveNodes(nodes),
            Step::Replace { joining, leaving } => {
                self.check_ready(&members, &joining, &leaving, caught_up_since)?;
                tracing::info!(%shard, ?joining, ?leaving, "changing the voters of the shard");
                let changes =
                    [ChangeMembers::AddVoterIds(joining), ChangeMembers::RemoveVoters(leaving)];
                ChangeMembers::Batch(changes.into())
            }
        };
        let last_membership_log_id = *members.log_id();
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
        let changed = raft.change_membership_if(change, false, [unchanged]).await;
        changed.map(|_| ()).map_err(|error| Wait::Failed(error.to_string()))
    }

    /// Checks that a majority would respond during and after the change, and that the new voters
    /// are up to date.
    fn check_ready(
        &self,
        members: &StoredMembership,
        joining: &BTreeSet<u64>,
        leaving: &BTreeSet<u64>,
        caught_up_since: &mut Option<Instant>,
    ) -> Result<(), Wait> {
        let metrics = self.group.metrics();
        let silence_max = SILENCE_MAX.as_millis();
        let acked = |node: &u64| metrics.acked_millis.get(node).copied().flatten();
        let responds = |node: &u64| {
            acked(node).is_some_and(|age| u128::from(age) < silence_max)
                || self.group.node().0 == *node
        };
        let lagging = joining.iter().find_map(|&node| {
            if !responds(&node) {
                return Some(Wait::Silent(node));
            }
            let matched = metrics.matched.get(&node).copied().flatten().unwrap_or(0);
            let entries = metrics.last_log.unwrap_or(0).saturating_sub(matched);
            (LAG_MAX <= entries).then_some(Wait::Behind { node, entries })
        });
        if let Some(lagging) = lagging {
            *caught_up_since = None;
            return Err(lagging);
        }
        let future: BTreeSet<u64> = members
            .voter_ids()
            .filter(|voter| !leaving.contains(voter))
            .chain(joining.clone())
            .collect();
        let responding = future.iter().filter(|voter| responds(voter)).count();
        if responding <= future.len() / 2 || !has_majority(members, responds) {
            return Err(Wait::NoMajority);
        }
        let since = caught_up_since.get_or_insert_with(Instant::now);
        match joining.first() {
            Some(&node) if since.elapsed() < CAUGHT_UP_MIN => Err(Wait::CaughtUp(node)),
            Some(_) | None => Ok(()),
        }
    }
}

/// The next step of a leader, if its group does not agree with the roster.
fn next_step(own: u64, members: &StoredMembership, roster: &Roster) -> Option<Step> {
    let [present] = &members.get_joint_config()[..] else { return Some(Step::Complete) };
    let nodes: BTreeSet<u64> = roster.nodes.keys().map(|node| node.0).collect();
    let replicas: BTreeSet<u64> = members.nodes().map(|(node, _)| *node).collect();
    if let Some(&new) = nodes.difference(&replicas).next() {
        return Some(Step::Add(new));
    }
    let wanted = roster.voters(&present.iter().copied().map(NodeId).collect());
    let wanted: BTreeSet<u64> = wanted.into_iter().map(|node| node.0).collect();
    let joining: BTreeSet<u64> = &wanted - present;
    let leaving: BTreeSet<u64> = present - &wanted;
    if !joining.is_empty() || !leaving.is_empty() {
        let staying = &wanted & present;
        if leaving.contains(&own) && !staying.is_empty() {
            return Some(Step::HandOver(staying));
        }
        return Some(Step::Replace { joining, leaving });
    }
    let unwanted = &replicas - &nodes;
    (!unwanted.is_empty()).then_some(Step::Remove(unwanted))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tombolo_core::roster::{Addresses, RosterNode};

    use super::*;
    use crate::types::Membership;

    fn ids(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    /// The step of node 1, if the group has these voters and replicas.
    fn step(voters: &[&[u64]], replicas: &[u64], nodes: &[u64]) -> Option<Step> {
        let member = |&node: &u64| (node, Member::default());
        let members: BTreeMap<_, _> = replicas.iter().map(member).collect();
        let configs = voters.iter().map(|voters| ids(voters)).collect::<Vec<_>>();
        let members = StoredMembership::new(None, Membership::new(configs, members).unwrap());
        let entry = |&id: &u64| {
            let (directory, addresses) = (id.to_string(), Addresses::default());
            (NodeId(id), RosterNode { directory, addresses, is_drained: false })
        };
        next_step(1, &members, &Roster::new(1, nodes.iter().map(entry)))
    }

    #[test]
    fn a_region_grows_from_one_voter_to_three_in_one_change() {
        assert_eq!(step(&[&[1]], &[1], &[1, 2]), Some(Step::Add(2)));
        assert_eq!(step(&[&[1]], &[1, 2], &[1, 2]), None, "two voters would be less available");
        assert_eq!(step(&[&[1]], &[1, 2], &[1, 2, 3]), Some(Step::Add(3)));
        let (joining, leaving) = (ids(&[2, 3]), ids(&[]));
        let grown = Some(Step::Replace { joining, leaving });
        assert_eq!(step(&[&[1]], &[1, 2, 3], &[1, 2, 3]), grown);
        assert_eq!(step(&[&[1], &[1, 2, 3]], &[1, 2, 3], &[1, 2, 3]), Some(Step::Complete));
        assert_eq!(step(&[&[1, 2, 3]], &[1, 2, 3], &[1, 2, 3]), None);
    }

    #[test]
    fn a_lost_node_is_replaced_in_one_change() {
        assert_eq!(step(&[&[1, 2, 3]], &[1, 2, 3], &[1, 2, 4]), Some(Step::Add(4)));
        let (joining, leaving) = (ids(&[4]), ids(&[3]));
        let replaced = Some(Step::Replace { joining, leaving });
        assert_eq!(step(&[&[1, 2, 3]], &[1, 2, 3, 4], &[1, 2, 4]), replaced);
        let removed = Some(Step::Remove(ids(&[3])));
        assert_eq!(step(&[&[1, 2, 4]], &[1, 2, 3, 4], &[1, 2, 4]), removed);
    }

    #[test]
    fn a_leader_that_leaves_first_transfers_its_leadership() {
        let hand_over = Some(Step::HandOver(ids(&[2, 3])));
        assert_eq!(step(&[&[1, 2, 3]], &[1, 2, 3, 4], &[2, 3, 4]), hand_over);
        let (joining, leaving) = (ids(&[2]), ids(&[1]));
        let alone = Some(Step::Replace { joining, leaving });
        assert_eq!(step(&[&[1]], &[1, 2], &[2]), alone, "nobody else could lead yet");
    }
}
