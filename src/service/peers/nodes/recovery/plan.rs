//! Decides from the survivors' reports which shards have lost their majority, and which replica each one keeps.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{NodeId, ShardId, roster::Roster, split::ShardTree};
use tombolo_proto::internal::v1::{Force, RecoverResponse, Survivor, Voters};

/// What each surviving node has reported.
pub(super) type Reports = BTreeMap<NodeId, RecoverResponse>;

/// The replica that becomes a shard's only voter.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) node: NodeId,
    /// `None` if the shard starts empty.
    pub(super) replica: Option<Survivor>,
    pub(super) force: Force,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) choices: BTreeMap<ShardId, Choice>,
    /// The only voter of each shard that has one, or gets one.
    pub(super) only_voters: BTreeMap<ShardId, NodeId>,
    /// The shards that no survivor has, and that none can start empty.
    pub(super) homeless: BTreeSet<ShardId>,
}

/// `keep` is the node whose replicas an operator prefers.
pub(super) fn plan(
    (roster, tree): (&Roster, ShardTree),
    reports: &Reports,
    keep: Option<NodeId>,
) -> Result<Plan, String> {
    let mut shards =
        BTreeMap::from_iter(roster.shard_map(tree).groups().into_iter().map(|it| (it, Vec::new())));
    for (&node, report) in reports {
        for replica in &report.replicas {
            let Ok(id) = replica.shard.try_into().map(ShardId) else { continue };
            // The roster lacks the children of a running split.
            if !roster.has_retired(id) && (replica.has_data || shards.contains_key(&id)) {
                shards.entry(id).or_default().push((node, replica));
            }
        }
    }
    let mut plan = Plan::default();
    for (shard, replicas) in shards {
        let newest = replicas
            .iter()
            .filter(|(_, it)| !it.voters.is_empty())
            .max_by_key(|(_, it)| end_of(it));
        let set_of = |it: &Voters| BTreeSet::from_iter(it.nodes.iter().copied().map(NodeId));
        let voters = newest.map_or_else(
            || vec![roster.hosts(shard)],
            |(_, it)| it.voters.iter().map(set_of).collect(),
        );
        let is_able = |node: &NodeId, voters: &BTreeSet<NodeId>| {
            let own = replicas.iter().find(|it| it.0 == *node).map(|it| it.1);
            // One in doubt waits for all voters.
            let waits = own.is_some_and(|it| it.is_in_doubt)
                && !voters.iter().all(|it| reports.contains_key(it));
            reports.contains_key(node) && !waits && (newest.is_some() || own.is_some_and(has_log))
        };
        let has_majority_without = |excluded: Option<NodeId>| {
            let count = |all| {
                BTreeSet::iter(all).filter(|it| Some(**it) != excluded && is_able(it, all)).count()
            };
            voters.iter().all(|all| all.len() < 2 * count(all))
        };
        // Other survivors that are a majority could elect a leader of their own.
        let is_decided_by_operator =
            replicas.iter().any(|(_, it)| it.is_disputed) && !has_majority_without(keep);
        if has_majority_without(None) && !is_decided_by_operator {
            if let [only] = Vec::from_iter(voters.iter().flatten())[..] {
                plan.only_voters.insert(shard, *only);
            }
        } else if let Some(choice) = choose(shard, &replicas, reports, keep)? {
            plan.only_voters.insert(shard, choice.node);
            plan.choices.insert(shard, choice);
        } else {
            plan.homeless.insert(shard);
        }
    }
    Ok(plan)
}

fn choose(
    shard: ShardId,
    replicas: &[(NodeId, &Survivor)],
    reports: &Reports,
    keep: Option<NodeId>,
) -> Result<Option<Choice>, String> {
    let highest =
        |field: fn(&Survivor) -> u64| replicas.iter().map(|it| field(it.1)).max().unwrap_or(0);
    let force = Force {
        shard: shard.0.into(),
        term: highest(|it| it.term) + 1,
        committed: highest(|it| it.committed),
        survivors: reports.keys().map(|it| it.0).collect(),
        ..Default::default()
    };
    let with_data = || replicas.iter().filter(|(_, it)| it.has_data);
    let rank = |(node, it): &&(NodeId, &Survivor)| {
        (keep == Some(*node), end_of(it), !it.is_damaged, *node)
    };
    if let Some(&(node, kept)) = with_data().max_by_key(rank) {
        if kept.is_restoring {
            return Err(format!(
                "shard {shard} has only a part of a backup on node {node}; start the region with empty \
                 data directories, and restore the backup again"
            ));
        }
        // A replica never gives up an entry that it has applied.
        let ((term, leader, index), committed) = (end_of(kept), kept.committed);
        let is_ahead = |it: &Survivor| {
            committed < it.committed
                && (term, leader, index) < (end_of(it).0, end_of(it).1, it.committed)
        };
        if let Some((other, _)) = with_data().find(|(_, it)| is_ahead(it)) {
            return Err(format!(
                "node {other} has applied writes of shard {shard} that node {node} lacks; omit --keep"
            ));
        }
        return Ok(Some(Choice { node, replica: Some(kept.clone()), force }));
    }
    // A replica whose log has begun waits for the data of its beginning.
    let is = |node: &NodeId, condition: fn(&Survivor) -> bool| {
        replicas.iter().any(|it| it.0 == *node && condition(it.1))
    };
    let unused = reports.keys().copied().filter(|it| !is(it, has_log));
    let node = unused
        .max_by_key(|node| (is(node, |it| it.last.is_some()), is(node, |it| it.is_open), *node));
    Ok(node.map(|node| Choice { node, replica: None, force }))
}

/// Whether a log has begun, other than by an interrupted recovery, or with only a first host's entry.
fn has_log(replica: &Survivor) -> bool {
    replica.last.is_some_and(|it| it.node != 0)
}

/// Orders logs as Raft does.
pub(super) fn end_of(replica: &Survivor) -> (u64, u64, u64) {
    replica.last.map_or((0, 0, 0), |it| (it.term, it.node, it.index))
}

#[cfg(test)]
mod tests {
    use tombolo_core::roster::{Addresses, RosterNode};
    use tombolo_proto::internal::v1::LogId;

    use super::*;

    fn replica(term: u64, index: u64, committed: u64, voters: &[&[u64]]) -> Survivor {
        let voters = voters.iter().map(|it| Voters { nodes: it.to_vec() }).collect();
        let last = Some(LogId { term, node: 1, index });
        Survivor {
            term,
            last,
            committed,
            voters,
            has_data: true,
            is_open: true,
            ..Default::default()
        }
    }

    /// The node that keeps the only shard, if it has lost its majority.
    fn kept(survivors: &[(u64, Survivor)], keep: Option<u64>) -> Result<Option<u64>, String> {
        let node = RosterNode {
            directory: String::new(),
            addresses: Addresses::default(),
            is_drained: false,
        };
        let roster = Roster::new(1, (1..=5).map(|id| (NodeId(id), node.clone())));
        let report = |(node, it): &(u64, Survivor)| {
            (NodeId(*node), RecoverResponse { replicas: vec![it.clone()], ..Default::default() })
        };
        let plan = plan(
            (&roster, ShardTree::new(1)),
            &survivors.iter().map(report).collect(),
            keep.map(NodeId),
        )?;
        Ok(plan.choices.get(&ShardId(0)).map(|it| it.node.0))
    }

    #[test]
    fn a_shard_without_a_majority_keeps_the_latest_log_that_has_data() {
        let (three, five): (&[&[u64]], &[&[u64]]) = (&[&[1, 2, 3]], &[&[1, 2, 3, 4, 5]]);
        let [old, new] = [replica(1, 9, 5, five), replica(2, 7, 5, five)];
        assert_eq!(
            kept(&[(1, replica(1, 9, 5, three)), (2, replica(2, 7, 5, three))], None),
            Ok(None)
        );
        assert_eq!(kept(&[(1, new.clone()), (2, old.clone())], None), Ok(Some(1)));
        assert_eq!(kept(&[(1, new.clone()), (2, old.clone())], Some(2)), Ok(Some(2)));
        assert_eq!(
            kept(&[(1, Survivor { has_data: false, ..new }), (2, old.clone())], None),
            Ok(Some(2))
        );
        assert!(kept(&[(1, replica(2, 20, 12, five)), (2, old)], Some(2)).is_err());
        assert!(
            kept(&[(1, replica(2, 12, 12, five)), (2, replica(1, 20, 5, five))], Some(2)).is_err()
        );
        let learner = replica(1, 9, 5, three);
        assert_eq!(kept(&[(1, replica(1, 8, 5, three)), (4, learner)], None), Ok(Some(4)));
        let joint = replica(1, 9, 5, &[&[1, 2, 3], &[1, 4, 5]]);
        assert_eq!(kept(&[(1, joint), (2, replica(1, 8, 5, three))], None), Ok(Some(1)));
        let in_doubt = Survivor { is_in_doubt: true, ..replica(1, 8, 5, three) };
        assert_eq!(kept(&[(1, replica(1, 9, 5, three)), (2, in_doubt)], None), Ok(Some(1)));
    }
}
