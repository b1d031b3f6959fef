//! Changes the members of the groups until they agree with the region's roster.
//!
//! The leader of each group compares both, and does one step at a time. It remembers
//! nothing that the next leader would need, so crashes and half-finished changes are no special
//! cases.
//!
//! A node first learns: it gets the data, but has no vote. As soon as it is up to date, it replaces
//! a node that is gone in *one* change. If it were added first, four nodes would vote of which one
//! is dead, and all three others would have to respond.
//!
//! Invariants, once the roster has hosts:
//! * A learner votes only after it has reported its data. Its log proves nothing: that of a
//!   returning replica matches at once.
//! * It has also passed a comparison with the old voters. Otherwise, the snapshots of one damaged leader could
//!   make a majority ([`crate::checks`]).
//! * A leader whose roster is outdated, as after a crash, changes nothing. Nor does a damaged one.
//!
//! Not here: which nodes should host a shard, and which of them vote ([`tombolo_core::roster`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ServerState};
use tokio::time::{Instant, timeout};
use tombolo_core::roster::Roster;
use tombolo_core::{NodeId, ShardId};
use tombolo_sabotage::Bug;
use tombolo_tasks::Failure;

use crate::ask_leader::Leaders;
use crate::balance::{FitNodes, hand_over};
use crate::group::{Group, SILENCE_MAX};
use crate::metrics::{CopyProgress, GroupMetrics};
use crate::reads::has_majority;
use crate::types::{Member, StoredMembership, TypeConfig, run_blocking};

/// The pauses when there is no step, when one has to wait, and after one. A new roster ends them.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const WAIT_PAUSE: Duration = Duration::from_millis(250);
const STEP_PAUSE: Duration = Duration::from_millis(50);
/// Time limit of a step. What it has proposed may still be committed, which the next one sees.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node votes only after it has lagged by less than this many entries for [`CAUGHT_UP_MIN`].
/// Otherwise, the group might have to wait for it.
const LAG_MAX: u64 = 1000;
const CAUGHT_UP_MIN: Duration = Duration::from_secs(3);
/// The same for a node that reports what it has applied.
const APPLIED_MIN: Duration = Duration::from_secs(1);
/// A new replica does not get its data from a larger log.
const COPIED_LOG_BYTES_MAX: u64 = 1 << 20;

/// What a leader is doing about its members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    /// Whether it has a step to do, and does not wait for a silent node.
    pub(crate) is_moving: bool,
    pub(crate) waits_for: Option<String>,
    pub(crate) copies: BTreeMap<u64, CopyProgress>,
}

/// The next change of a group's members.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Complete a change that was interrupted.
    Complete,
    /// Let a node learn.
    Add(u64),
    /// Transfer leadership to one of `successors`, because this node must leave. It first sends the
    /// data to `joining`.
    HandOver { successors: BTreeSet<u64>, joining: BTreeSet<u64> },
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
    NoData(u64),
    Unchecked(u64),
    Silent(u64),
    OldRoster,
    NoCatalog,
    NoMajority,
    NoSuccessor,
    Snapshot,
    Failed(String),
}

impl Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Behind { node, entries } => write!(f, "node {node} is {entries} entries behind"),
            Self::CaughtUp(node) => {
                write!(f, "node {node} has just caught up and will vote in a few seconds")
            }
            Self::NoData(node) => write!(f, "node {node} does not have the data yet"),
            Self::Unchecked(node) => write!(f, "the data of node {node} has not been compared yet"),
            Self::OldRoster => f.write_str("the leader's copy of the catalog is behind"),
            Self::NoCatalog => f.write_str("the leader of the catalog's shard does not respond"),
            Self::Silent(node) => write!(f, "node {node} does not respond"),
            Self::NoMajority => f.write_str("too few voters respond for a majority"),
            Self::NoSuccessor => f.write_str("no other voter is ready to lead"),
            Self::Snapshot => f.write_str("the leader prepares a snapshot"),
            Self::Failed(problem) => f.write_str(problem),
        }
    }
}

/// Maintains the members of one group while this node leads it.
pub(crate) struct Steward {
    pub(crate) group: Group,
    pub(crate) region: String,
    pub(crate) catalog_shard: ShardId,
    pub(crate) leaders: Leaders,
    pub(crate) fit: FitNodes,
}

/// What a steward has seen of the nodes that will vote.
#[derive(Default)]
struct Joining {
    caught_up_since: Option<Instant>,
    copies: BTreeMap<u64, CopyProgress>,
}

impl Steward {
    /// Runs until the group stops.
    pub(crate) async fn run(self) {
        let (mut leadership, mut seen) = (self.group.leadership(), Joining::default());
        let worker = self.group.tasks().worker("Raft members");
        let mut worker = worker.waking_on(self.leaders.roster.clone());
        while let Some(mut pass) = worker.next_pass().await {
            if !leadership.borrow().is_leader {
                seen = Joining::default();
                self.group.set_change(Change::default());
                pass.pause_for(Duration::ZERO);
                drop(pass);
                match leadership.wait_for(|it| it.is_leader).await {
                    Ok(_) => continue,
                    Err(_) => return,
                }
            }
            let roster = self.leaders.roster.borrow().clone();
            let done = timeout(STEP_TIMEOUT, self.step(&roster, &mut seen)).await;
            let done = done.unwrap_or(Err(Wait::NoMajority));
            if !matches!(done, Err(Wait::CaughtUp(_) | Wait::OldRoster)) {
                seen.caught_up_since = None;
            }
            self.group.set_change(Change {
                is_moving: !matches!(done, Ok(false) | Err(Wait::Silent(_))),
                waits_for: done.as_ref().err().map(Wait::to_string),
                copies: std::mem::take(&mut seen.copies),
            });
            if let Err(Wait::Failed(error)) = &done {
                let failure = Failure::new(error).expected_if(!self.group.has_quorum(SILENCE_MAX));
                pass.fail_in(self.group.shard(), "change the members", &failure);
            }
            pass.pause_for(match done {
                Ok(false) => IDLE_PAUSE,
                Ok(true) => STEP_PAUSE,
                Err(_) => WAIT_PAUSE,
            });
        }
    }

    /// Does the next step, and returns whether there was one.
    async fn step(&self, roster: &Roster, seen: &mut Joining) -> Result<bool, Wait> {
        let metrics = self.group.raft_metrics();
        // The voters of a sealed parent must stay until they have built its children.
        let is_ending = self.group.store().sealed().is_some_and(|it| !it.is_catalog());
        let is_idle = roster.version == 0 || is_ending || self.group.rebuilding().is_some();
        if metrics.state != ServerState::Leader || is_idle {
            return Ok(false);
        }
        let members = &metrics.membership_config;
        let responds = |node| self.responds(&self.group.metrics(), node);
        let Some(step) = next_step(metrics.id, self.group.shard(), members, roster, responds)
        else {
            return Ok(false);
        };
        match &step {
            Step::HandOver { joining, .. } if roster.is_placed() => {
                self.check_data(members, joining, seen).await?;
            }
            Step::Replace { joining, leaving } => {
                if roster.is_placed() {
                    self.check_data(members, joining, seen).await?;
                }
                self.check_logs(members, joining, leaving)?;
                let since = seen.caught_up_since.get_or_insert_with(Instant::now);
                let span = if roster.is_placed() { APPLIED_MIN } else { CAUGHT_UP_MIN };
                if let Some(&node) = joining.first().filter(|_| since.elapsed() < span) {
                    return Err(Wait::CaughtUp(node));
                }
            }
            Step::Add(_) if roster.is_placed() => self.prefer_snapshot().await?,
            Step::Complete | Step::Add(_) | Step::HandOver { .. } | Step::Remove(_) => {}
        }
        if step != Step::Complete {
            self.check_roster(roster).await?;
        }
        self.take(step, members).await.map(|()| true)
    }

    /// Takes a step that was chosen for these members.
    async fn take(&self, step: Step, members: &StoredMembership) -> Result<(), Wait> {
        let (shard, raft) = (self.group.shard(), self.group.raft());
        let change = match step {
            Step::Add(node) => {
                tracing::info!(%shard, node, "a node begins to copy the shard");
                let member = Member { region: self.region.clone() };
                let added = raft.add_learner(node, member, false).await;
                return added.map(|_| ()).map_err(refused);
            }
            Step::HandOver { successors, .. } => {
                let (groups, limit) = (self.leaders.groups.all(), STEP_TIMEOUT / 2);
                let transfer = hand_over(&self.group, &successors, groups, &self.fit, limit);
                return if transfer.await { Ok(()) } else { Err(Wait::NoSuccessor) };
            }
            Step::Complete => ChangeMembers::AddVoterIds(BTreeSet::new()),
            Step::Remove(nodes) => ChangeMembers::RemoveNodes(nodes),
            Step::Replace { joining, leaving } => {
                tracing::info!(%shard, ?joining, ?leaving, "changing the voters of the shard");
                let changes =
                    [ChangeMembers::AddVoterIds(joining), ChangeMembers::RemoveVoters(leaving)];
                ChangeMembers::Batch(changes.into())
            }
        };
        let last_membership_log_id = *members.log_id();
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
        // A node keeps the catalog when it loses its vote.
        let keeps_learning = shard == self.catalog_shard;
        let changed = raft.change_membership_if(change, keeps_learning, [unchanged]).await;
        changed.map_err(refused)?;
        // It would keep the whole store from freeing the space of dropped replicas.
        self.group.release_unused_snapshot();
        Ok(())
    }

    /// Purges the start of a long, complete log. A new replica then gets a snapshot, which has a rate
    /// limit and reports its progress.
    async fn prefer_snapshot(&self) -> Result<(), Wait> {
        let group = &self.group;
        if group.log().state().purged.is_some() || group.log_bytes() <= COPIED_LOG_BYTES_MAX {
            return Ok(());
        }
        let store = group.store().store();
        let shard = group.shard();
        let flush = run_blocking(move || match store.durable_position(shard)? {
            Some(durable) if 1 <= durable.index => Ok(()),
            Some(_) | None => store.flush_slowly(),
        });
        let flushed = timeout(STEP_TIMEOUT / 2, flush).await.map_err(|_| Wait::Snapshot)?;
        flushed.map_err(|error| Wait::Failed(error.to_string()))?;
        if group.purge_through(1).await { Ok(()) } else { Err(Wait::Snapshot) }
    }

    /// Checks that the region has no later roster with hosts.
    async fn check_roster(&self, roster: &Roster) -> Result<(), Wait> {
        match self.leaders.ask(self.catalog_shard).await {
            Ok(answer) if roster.version < answer.placed_version => Err(Wait::OldRoster),
            Ok(_) => Ok(()),
            Err(_) => Err(Wait::NoCatalog),
        }
    }

    /// Asks the new voters whether their data is up to date, and has the entry that lists them as
    /// members. After that answer, no leader allows them to drop it before `members` have changed.
    async fn check_data(
        &self,
        members: &StoredMembership,
        joining: &BTreeSet<u64>,
        seen: &mut Joining,
    ) -> Result<(), Wait> {
        if Bug::VoterWithoutData.is_on() {
            return Ok(());
        }
        let (metrics, listed_at) = (self.group.metrics(), members.log_id().map(|at| at.index));
        let mut result = Ok(());
        for &node in joining {
            let report = self.leaders.transport.describe_replica(node, self.group.shard());
            let report = if self.responds(&metrics, node) { report.await.ok() } else { None };
            if let Some(it) = report.filter(|it| it.total_bytes > 0) {
                let progress = CopyProgress { bytes: it.copied_bytes, total_bytes: it.total_bytes };
                seen.copies.insert(node, progress);
            }
            result = result.and(match report.map(|it| it.applied) {
                None => Err(Wait::Silent(node)),
                Some(None) => Err(Wait::NoData(node)),
                Some(Some(applied)) => {
                    let entries = metrics.last_log.unwrap_or(0).saturating_sub(applied);
                    let is_behind = LAG_MAX <= entries || Some(applied) < listed_at;
                    match report.is_some_and(|it| it.is_checked) || !self.group.compares() {
                        _ if is_behind => Err(Wait::Behind { node, entries }),
                        true => Ok(()),
                        false => Err(Wait::Unchecked(node)),
                    }
                }
            });
        }
        result
    }

    fn responds(&self, metrics: &GroupMetrics, node: u64) -> bool {
        metrics.has_acked_within(node, SILENCE_MAX) || self.group.node().0 == node
    }

    /// Checks that a majority would respond during and after the change, and that the logs of the
    /// new voters are up to date.
    fn check_logs(
        &self,
        members: &StoredMembership,
        joining: &BTreeSet<u64>,
        leaving: &BTreeSet<u64>,
    ) -> Result<(), Wait> {
        let metrics = self.group.metrics();
        let responds = |node: &u64| self.responds(&metrics, *node);
        for &node in joining {
            if !responds(&node) {
                return Err(Wait::Silent(node));
            }
            let matched = metrics.matched.get(&node).copied().flatten().unwrap_or(0);
            let entries = metrics.last_log.unwrap_or(0).saturating_sub(matched);
            if LAG_MAX <= entries {
                return Err(Wait::Behind { node, entries });
            }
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
        Ok(())
    }
}

/// A new leader may change the members only after a majority has its first entry.
fn refused(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Wait {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::UncommittedLeaderLog(_),
        )) => Wait::NoMajority,
        error => Wait::Failed(error.to_string()),
    }
}

/// The next step of a leader, if its group does not agree with the roster.
fn next_step(
    own: u64,
    shard: ShardId,
    members: &StoredMembership,
    roster: &Roster,
    responds: impl Fn(u64) -> bool,
) -> Option<Step> {
    let [present] = &members.get_joint_config()[..] else { return Some(Step::Complete) };
    if !present.contains(&own) {
        return Some(Step::HandOver { successors: present.clone(), joining: BTreeSet::new() });
    }
    let wanted = roster.wanted(shard, &present.iter().copied().map(NodeId).collect());
    let [voters, nodes]: [BTreeSet<u64>; 2] =
        [wanted.voters, wanted.members].map(|nodes| nodes.iter().map(|node| node.0).collect());
    let replicas: BTreeSet<u64> = members.nodes().map(|(node, _)| *node).collect();
    // First, so that the copy for a cancelled move does not slow down the next one.
    let unwanted = &(&replicas - &nodes) - present;
    if !unwanted.is_empty() {
        return Some(Step::Remove(unwanted));
    }
    if let Some(&new) = nodes.difference(&replicas).next() {
        return Some(Step::Add(new));
    }
    let (joining, leaving) = (&voters - present, present - &voters);
    let mut successors = &voters & present;
    if !joining.is_empty() {
        // A drained node would give the leadership back before it has changed the voters.
        successors.retain(|node| roster.nodes.get(&NodeId(*node)).is_some_and(|it| !it.is_drained));
        successors.retain(|node| responds(*node));
    }
    if leaving.contains(&own) && !successors.is_empty() {
        return Some(Step::HandOver { successors, joining });
    }
    (voters != *present).then_some(Step::Replace { joining, leaving })
}

#[cfg(test)]
mod tests {
    use tombolo_core::roster::{Addresses, RosterNode};

    use super::*;
    use crate::types::Membership;

    const SHARD: ShardId = ShardId(0);
    const CATALOG: ShardId = ShardId(1);
    /// The node that does not respond.
    const SILENT: u64 = 5;

    fn ids(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    /// The step of node 1, if the group has these voters and replicas.
    fn step(voters: &[&[u64]], replicas: &[u64], nodes: &[u64]) -> Option<Step> {
        step_in(SHARD, voters, replicas, &roster(nodes))
    }

    fn step_in(
        shard: ShardId,
        voters: &[&[u64]],
        replicas: &[u64],
        roster: &Roster,
    ) -> Option<Step> {
        let member = |&node: &u64| (node, Member::default());
        let members: BTreeMap<_, _> = replicas.iter().map(member).collect();
        let configs = voters.iter().map(|voters| ids(voters)).collect::<Vec<_>>();
        let members = StoredMembership::new(None, Membership::new(configs, members).unwrap());
        next_step(1, shard, &members, roster, |node| node != SILENT)
    }

    fn roster(nodes: &[u64]) -> Roster {
        let entry = |&id: &u64| {
            let (directory, addresses) = (id.to_string(), Addresses::default());
            (NodeId(id), RosterNode { directory, addresses, is_drained: false })
        };
        Roster::new(1, nodes.iter().map(entry))
    }

    /// A region of five nodes, in which a shard moves from nodes 1, 2 and 3 to `next`.
    fn moving(shard: ShardId, next: [u64; 3]) -> Roster {
        let hosts = BTreeSet::from([1, 2, 3].map(NodeId));
        let placed = roster(&[1, 2, 3, 4, 5]).place([SHARD, CATALOG], CATALOG, &hosts);
        placed.with_hosts(shard, hosts).with_move(shard, next.map(NodeId).into())
    }

    #[test]
    fn a_move_removes_the_learner_of_a_cancelled_one_and_replaces_a_voter_in_one_change() {
        let roster = moving(SHARD, [1, 2, 4]);
        let step = |voters: &[u64], replicas: &[u64]| step_in(SHARD, &[voters], replicas, &roster);
        assert_eq!(step(&[1, 2, 3], &[1, 2, 3, 5]), Some(Step::Remove(ids(&[5]))));
        assert_eq!(step(&[1, 2, 3], &[1, 2, 3]), Some(Step::Add(4)));
        let (joining, leaving) = (ids(&[4]), ids(&[3]));
        assert_eq!(step(&[1, 2, 3], &[1, 2, 3, 4]), Some(Step::Replace { joining, leaving }));
        assert_eq!(step(&[1, 2, 4], &[1, 2, 4]), None);
    }

    #[test]
    fn all_nodes_learn_the_catalog_and_only_its_voters_lead() {
        let (roster, all) = (moving(CATALOG, [1, 2, 4]), [1, 2, 3, 4, 5]);
        assert_eq!(step_in(CATALOG, &[&[1, 2, 4]], &all[..4], &roster), Some(Step::Add(5)));
        assert_eq!(step_in(CATALOG, &[&[1, 2, 4]], &all, &roster), None);
        let hand_over = Step::HandOver { successors: ids(&[2]), joining: ids(&[]) };
        assert_eq!(step_in(CATALOG, &[&[2]], &all, &roster), Some(hand_over));
    }

    #[test]
    fn a_leader_replaces_itself_if_the_other_voters_are_drained_or_silent() {
        for third in [3, SILENT] {
            let mut roster = moving(SHARD, [2, third, 4]);
            for node in [2, 3] {
                roster.nodes.get_mut(&NodeId(node)).unwrap().is_drained = true;
            }
            let step = step_in(SHARD, &[&[1, 2, third]], &[1, 2, third, 4], &roster);
            assert_eq!(step, Some(Step::Replace { joining: ids(&[4]), leaving: ids(&[1]) }));
        }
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
        let hand_over = Some(Step::HandOver { successors: ids(&[2, 3]), joining: ids(&[4]) });
        assert_eq!(step(&[&[1, 2, 3]], &[1, 2, 3, 4], &[2, 3, 4]), hand_over);
        let (joining, leaving) = (ids(&[2]), ids(&[1]));
        let alone = Some(Step::Replace { joining, leaving });
        assert_eq!(step(&[&[1]], &[1, 2], &[2]), alone, "nobody else could lead yet");
    }
}
