//! Balances leadership: spreads the leaders of all groups over the nodes.
//!
//! A leader does most of its group's work, and losing it interrupts the group. Elections ignore how
//! many groups a node leads: a single node creates all groups, and after a crash the fastest one
//! wins all elections.
//!
//! Each node decides on its own, based on the leaders that it sees. It moves one leader at a time, to
//! a voter that leads at least two groups fewer and is up to date. Every node may do so, because the
//! busiest one may share no group with the least busy. If a node loses several groups at once, there
//! is a problem in the region, and all nodes pause.
//!
//! A group keeps its leader while a node copies it, because the next one would start over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tombolo_core::{NodeId, ShardId};

use crate::group::Group;
use crate::purge::needs_snapshot;

/// Time without leader changes before a leader is moved.
const STABLE_MIN: Duration = Duration::from_secs(5);
/// Maximum number of entries that the next leader may lack: the group has no leader until it has
/// caught up.
const LAG_MAX: u64 = 16;
/// Time for which a node is avoided after its disk hung, or after a transfer to it failed.
const AVOID_DURATION: Duration = Duration::from_secs(300);
/// A disk hangs if it did so within this time, which is longer than the pause between two checks.
const HANG_DURATION: Duration = Duration::from_secs(2);
const MOVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that are fit to lead. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct FitNodes {
    others: Arc<RwLock<OtherNodes>>,
    /// The last time this node's disk hung.
    disk_hung: Arc<Mutex<Option<Instant>>>,
}

#[derive(Debug, Default)]
struct OtherNodes {
    fit: BTreeSet<NodeId>,
    /// Nodes that could lead, but whose disks hung recently.
    suspects: BTreeSet<NodeId>,
}

impl FitNodes {
    /// Replaces the other nodes that are fit to lead, and those that could, although their disks
    /// hung recently.
    pub fn replace(&self, fit: BTreeSet<NodeId>, suspects: BTreeSet<NodeId>) {
        *self.others.write() = OtherNodes { fit, suspects };
    }

    /// Returns the other nodes that are fit to lead.
    pub fn others(&self) -> BTreeSet<NodeId> {
        self.others.read().fit.clone()
    }

    /// Returns the nodes that can replace this one as a leader, in order of preference: first those
    /// that are fit. A node whose disk hung recently, but works now, is better than none.
    pub fn successors(&self) -> Vec<BTreeSet<NodeId>> {
        let others = self.others.read();
        vec![others.fit.clone(), others.suspects.clone()]
    }

    /// Whether this node's disk hangs.
    pub fn disk_hangs(&self) -> bool {
        self.disk_hung.lock().is_some_and(|since| since.elapsed() < HANG_DURATION)
    }

    /// Whether this node's disk hung recently, and may do so again.
    pub fn disk_is_suspect(&self) -> bool {
        self.disk_hung.lock().is_some_and(|since| since.elapsed() < AVOID_DURATION)
    }

    pub(crate) fn suspect_disk(&self) {
        *self.disk_hung.lock() = Some(Instant::now());
    }
}

/// Transfers all `groups` that this node leads, each to the node that then leads the fewest among
/// the first of `successors` that has any up-to-date node. Returns the number of groups that it
/// still leads after `limit`.
pub async fn transfer_leaders(
    groups: &[&Group],
    successors: &[BTreeSet<NodeId>],
    limit: Duration,
) -> usize {
    let counts = Mutex::new(counts(groups.iter().filter_map(|group| leader_of(group))));
    let choose = |ready: &[NodeId]| {
        let mut counts = counts.lock();
        let fewest = |nodes: &BTreeSet<NodeId>| {
            let fitting = ready.iter().copied().filter(|node| nodes.contains(node));
            fitting.min_by_key(|node| counts.get(node).copied().unwrap_or(0))
        };
        let target = successors.iter().find_map(fewest)?;
        *counts.entry(target).or_default() += 1;
        Some(target)
    };
    let transfers = groups.iter().map(|group| group.transfer_leadership(&choose, limit));
    join_all(transfers).await.into_iter().filter(|is_transferred| !is_transferred).count()
}

/// Transfers one group to one of `successors`: if possible a fit one, and then the one that leads the
/// fewest of this node's `groups`. Returns false if this has not succeeded after `limit`.
pub(crate) async fn hand_over(
    group: &Group,
    successors: &BTreeSet<u64>,
    groups: Vec<Group>,
    fit: &FitNodes,
    limit: Duration,
) -> bool {
    let (counts, fit) = (counts(groups.into_iter().filter_map(|it| leader_of(&it))), fit.others());
    let choose = |ready: &[NodeId]| {
        let ready = ready.iter().copied().filter(|node| successors.contains(&node.0));
        ready.min_by_key(|node| (!fit.contains(node), counts.get(node).copied()))
    };
    group.transfer_leadership(&choose, limit).await
}

/// Moves leaders one at a time until they are balanced.
#[derive(Debug)]
pub struct Balancer {
    leaders: BTreeMap<ShardId, NodeId>,
    stable_since: Instant,
    /// The last move: the shard, the target, and whether that was seen to lead.
    moved: Option<(ShardId, NodeId, bool)>,
    avoided: BTreeMap<NodeId, Instant>,
}

impl Balancer {
    pub fn new() -> Self {
        Self {
            leaders: BTreeMap::new(),
            stable_since: Instant::now(),
            moved: None,
            avoided: BTreeMap::new(),
        }
    }

    /// Checks the balance once, and transfers at most one of `groups`. Call it about every second.
    /// `leaders` has all shards of the region whose leader is known, and `own` is this node.
    pub async fn step(
        &mut self,
        groups: &[&Group],
        leaders: BTreeMap<ShardId, NodeId>,
        own: NodeId,
        fit: &FitNodes,
    ) {
        if is_unrest(&self.leaders, &leaders) {
            self.stable_since = Instant::now();
        }
        self.leaders = leaders;
        if groups.iter().any(|it| !self.leaders.contains_key(&it.shard()) && it.has_voter(own)) {
            return;
        }
        // A target that several nodes have chosen may have passed the shard on already.
        if let Some((shard, target, false)) = self.moved.take()
            && self.leaders.get(&shard) != Some(&target)
        {
            self.avoided.insert(target, Instant::now());
        }
        self.avoided.retain(|_, since| since.elapsed() < AVOID_DURATION);
        if self.stable_since.elapsed() < STABLE_MIN {
            return;
        }
        let mut nodes = fit.others();
        nodes.retain(|node| !self.avoided.contains_key(node));
        let group = |shard: ShardId| groups.iter().find(|group| group.shard() == shard);
        let ready = |shard: ShardId| {
            let group = group(shard).filter(|it| !it.is_moving() && !needs_snapshot(it));
            let ready = group.map(|group| group.ready_followers(LAG_MAX));
            ready.unwrap_or_default().into_iter().filter(|node| nodes.contains(node)).collect()
        };
        let Some((shard, target)) = next_move(&self.leaders, own, ready) else { return };
        if let Some(group) = group(shard) {
            let (mut leadership, deadline) = (group.leadership(), Instant::now() + MOVE_TIMEOUT);
            group.transfer_leadership_to(&BTreeSet::from([target]), MOVE_TIMEOUT).await;
            let leads = leadership.wait_for(|it| it.leader == Some(target));
            let has_led = tokio::time::timeout_at(deadline, leads).await.is_ok();
            self.moved = Some((shard, target, has_led));
        }
    }
}

/// Whether the leaders have changed by more than balancing does, in which each node gives up one shard
/// at a time.
fn is_unrest(before: &BTreeMap<ShardId, NodeId>, now: &BTreeMap<ShardId, NodeId>) -> bool {
    let lost = before.iter().filter(|(shard, leader)| now.get(shard) != Some(leader));
    let elected = now.keys().filter(|shard| !before.contains_key(shard));
    1 < elected.count() || counts(lost.map(|(_, leader)| *leader)).values().any(|lost| 1 < *lost)
}

impl Default for Balancer {
    fn default() -> Self {
        Self::new()
    }
}

fn leader_of(group: &Group) -> Option<NodeId> {
    group.leadership().borrow().leader
}

fn counts(leaders: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    leaders.for_each(|leader| *counts.entry(leader).or_default() += 1);
    counts
}

/// Returns the group that `own` should transfer, and the target. `ready` returns the nodes that
/// could lead a group immediately.
fn next_move(
    leaders: &BTreeMap<ShardId, NodeId>,
    own: NodeId,
    ready: impl Fn(ShardId) -> Vec<NodeId>,
) -> Option<(ShardId, NodeId)> {
    let counts = counts(leaders.values().copied());
    let count = |node: NodeId| counts.get(&node).copied().unwrap_or(0);
    let own_groups = leaders.iter().filter(|(_, leader)| **leader == own);
    own_groups
        .filter_map(|(&shard, _)| {
            let target = ready(shard).into_iter().min_by_key(|&node| (count(node), node))?;
            (count(target) + 2 <= count(own)).then_some((shard, target))
        })
        .min_by_key(|&(_, target)| count(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_shard(leaders: &[u64]) -> BTreeMap<ShardId, NodeId> {
        (0..).map(ShardId).zip(leaders.iter().copied().map(NodeId)).collect()
    }

    /// Lets all nodes move at the same time, until none does. Returns the number of groups that each
    /// of `nodes` then leads, and the number of moves.
    fn run_placed(
        leaders: &[u64],
        nodes: u64,
        voters: impl Fn(u64) -> Vec<u64>,
    ) -> (Vec<usize>, usize) {
        let (mut leaders, mut moves) = (by_shard(leaders), 0);
        let ready = |shard: ShardId| voters(shard.0.into()).into_iter().map(NodeId).collect();
        loop {
            let before = leaders.clone();
            let wanted = (1..=nodes).filter_map(|own| next_move(&before, NodeId(own), ready));
            leaders.extend(wanted.inspect(|_| moves += 1));
            assert!(moves < 200 && !is_unrest(&before, &leaders), "{leaders:?}");
            if leaders == before {
                let count = |node| leaders.values().filter(|leader| leader.0 == node).count();
                return ((1..=nodes).map(count).collect(), moves);
            }
        }
    }

    fn run_moves(leaders: Vec<u64>, voters: &[u64]) -> (Vec<usize>, usize) {
        run_placed(&leaders, 5, |_| voters.to_vec())
    }

    #[test]
    fn a_node_that_cannot_pass_on_a_shard_does_not_hold_up_the_others() {
        let voters = |shard| if shard < 3 { vec![1] } else { vec![2, 3] };
        assert_eq!(run_placed(&[1, 1, 1, 2, 2], 3, voters), (vec![3, 1, 1], 1));
    }

    #[test]
    fn twelve_nodes_that_move_leaders_at_the_same_time_come_to_rest() {
        let voters = |it: u64| vec![1 + it % 4, 5 + it / 4 % 4, 9 + (it + it / 4 + it / 16) % 4];
        let first_zone: Vec<u64> = (0..48).map(|shard| voters(shard)[0]).collect();
        let (led, _) = run_placed(&first_zone, 12, voters);
        assert!(led.iter().all(|led| (3..=5).contains(led)), "{led:?}");
    }

    #[test]
    fn a_node_that_loses_several_shards_at_once_pauses_the_balancing() {
        assert!(is_unrest(&by_shard(&[1, 1, 2]), &by_shard(&[2, 3, 2])));
        assert!(is_unrest(&by_shard(&[]), &by_shard(&[1, 1])));
    }

    #[test]
    fn moves_stop_when_leaders_are_balanced() {
        assert_eq!(run_moves(vec![1; 16], &[1, 2, 3]), (vec![6, 5, 5, 0, 0], 10));
        assert_eq!(run_moves(vec![2, 2, 2, 3], &[1, 2, 3]), (vec![1, 2, 1, 0, 0], 1));
        assert_eq!(run_moves(vec![1, 2, 3], &[1, 2, 3, 4, 5]), (vec![1, 1, 1, 0, 0], 0));
        assert_eq!(run_moves(vec![1; 16], &[]).1, 0, "no other node can lead");
        assert_eq!(run_moves(vec![1; 16], &[1, 3]), (vec![8, 0, 8, 0, 0], 8));
    }

    #[test]
    fn only_groups_with_a_ready_follower_are_moved() {
        let leaders = by_shard(&[1; 4]);
        let ready = |shard| if shard == ShardId(2) { vec![NodeId(3)] } else { vec![] };
        assert_eq!(next_move(&leaders, NodeId(1), ready), Some((ShardId(2), NodeId(3))));
    }
}
