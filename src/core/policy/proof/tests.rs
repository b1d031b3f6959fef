//! One shard moves among nodes whose reports arrive late.

use super::*;
use crate::{
    HybridTime, NamespaceId, RegionId, VersionVector, level,
    policy::Stamp,
    roster::{Addresses, RosterNode},
};

const CATALOG: ShardId = ShardId(0);
const SHARD: ShardId = ShardId(1);

fn tree() -> ShardTree {
    ShardTree::new(2)
}

/// Two nodes, of which the first hosts the shard.
fn roster() -> Roster {
    let node = |id: u64| {
        let (directory, addresses) = (id.to_string(), Addresses::default());
        (NodeId(id), RosterNode { directory, addresses, is_drained: false })
    };
    let roster = Roster::new(level::THIRD, [1, 2].map(node));
    roster
        .place([CATALOG, SHARD], CATALOG, &[NodeId(1)].into())
        .with_hosts(SHARD, [NodeId(1)].into())
}

fn moving(roster: &Roster) -> Roster {
    roster.with_move(SHARD, [NodeId(2)].into())
}

/// The catalog's shard has erased the namespace once, and the other one this often.
fn erased(erasures: u32) -> Progress {
    let state = |erasures| ShardProgress {
        incarnation: 1,
        index: 1,
        stamp: Stamp::ZERO,
        stage: Stage::Absent,
        cut: VersionVector::new(),
        is_open: false,
        takeover: None,
        erasures,
        old_data: None,
        covered: BTreeMap::new(),
        waits_for: BTreeSet::new(),
    };
    let shards = [(CATALOG, state(1)), (SHARD, state(erasures))].into();
    Progress { shards, ..Progress::new(NamespaceId(16), RegionId(1)) }
}

/// `purged`: the erasures that the node has purged in the shard, if it lists it.
fn report(roster: &Roster, purged: Option<u32>) -> Option<ErasureReport> {
    let purged = purged.map(|it| (SHARD, it)).into_iter().chain([(CATALOG, 1)]).collect();
    let erasure = NodeErasure { purged, time: HybridTime::ZERO, freed_bytes: 0, blockers: vec![] };
    Some(ErasureReport { erasure, roster_version: roster.version, new_shards: BTreeSet::new() })
}

fn publish(
    erasures: u32,
    published: Option<&Progress>,
    reports: &[Option<ErasureReport>],
    roster: &Roster,
) -> Progress {
    let mut progress = erased(erasures);
    progress.set_erasures(
        tree(),
        published,
        (1..).map(NodeId).zip(reports.to_vec()).collect(),
        roster,
    );
    progress
}

fn awaited(progress: &Progress) -> Vec<u64> {
    let nodes = progress.nodes.iter();
    let nodes =
        nodes.filter(|(_, it)| !it.as_ref().is_some_and(|it| progress.is_purged(tree(), it)));
    nodes.map(|(id, _)| id.0).collect()
}

#[test]
fn a_report_from_before_a_move_to_its_node_does_not_count_even_after_a_cancellation() {
    let before = roster();
    let first = publish(1, None, &[report(&before, Some(0)), report(&before, None)], &before);
    assert_eq!(awaited(&first), [1]);
    for now in [moving(&before), moving(&before).with_hosts(SHARD, [NodeId(1)].into())] {
        let with =
            |second| awaited(&publish(1, Some(&first), &[report(&now, Some(1)), second], &now));
        assert_eq!(with(report(&before, None)), [2]);
        assert_eq!(with(None), [2], "a new leader has only the published report");
        assert_eq!(with(report(&now, Some(0))), [2]);
        assert!(with(report(&now, Some(1))).is_empty());
    }
}

#[test]
fn a_leader_that_does_not_know_a_move_yet_ignores_its_sender() {
    let before = roster();
    let reports = [report(&moving(&before), Some(1)), report(&before, None)];
    assert_eq!(awaited(&publish(1, None, &reports, &before)), [1]);
}

#[test]
fn without_a_move_a_new_leader_keeps_the_report_of_a_silent_node() {
    let now = roster();
    let first = publish(1, None, &[report(&now, Some(0)), report(&now, None)], &now);
    assert!(awaited(&publish(1, Some(&first), &[report(&now, Some(1)), None], &now)).is_empty());
}

#[test]
fn a_complete_proof_outlasts_moves_and_joins_but_not_an_old_disk_or_another_erasure() {
    let (before, now) = (roster(), moving(&roster()));
    let proof = publish(1, None, &[report(&before, Some(1)), report(&before, None)], &before);
    assert!(awaited(&proof).is_empty());
    let unpurged = || report(&now, Some(0));
    let receiving = unpurged().map(|it| ErasureReport { new_shards: [SHARD].into(), ..it });

    assert_eq!(publish(1, Some(&proof), &[None, None, None], &now), proof);
    assert_eq!(publish(1, Some(&proof), &[None, receiving.clone(), unpurged()], &now), proof);
    assert_eq!(awaited(&publish(1, Some(&proof), &[None, unpurged()], &now)), [2]);
    assert_eq!(awaited(&publish(2, Some(&proof), &[report(&now, Some(2)), receiving], &now)), [2]);
}

/// The shard has split, and its children have erased the namespace once.
fn with_children(mut progress: Progress) -> Progress {
    let children = tree().children(SHARD).unwrap();
    progress.shards.extend(children.map(|id| (id, erased(1).shards[&SHARD].clone())));
    progress
}

#[test]
fn a_node_is_awaited_while_it_has_a_sealed_parent_or_an_abandoned_copy() {
    let listing = |shard| NodeErasure {
        purged: [(shard, 0)].into(),
        ..report(&roster(), None).unwrap().erasure
    };
    assert!(!with_children(erased(0)).is_purged(tree(), &listing(SHARD)));
    assert!(!erased(1).is_purged(tree(), &listing(tree().children(SHARD).unwrap()[1])));
}

#[test]
fn a_complete_proof_outlasts_a_split() {
    let (now, children) = (roster(), tree().children(SHARD).unwrap());
    let proof = publish(1, None, &[report(&now, Some(1)), report(&now, None)], &now);
    let mut host = ErasureReport { new_shards: children.into(), ..report(&now, Some(1)).unwrap() };
    host.erasure.purged.extend(children.map(|id| (id, 0)));
    let mut later = with_children(proof.clone());
    later.set_erasures(
        tree(),
        Some(&proof),
        [(NodeId(1), Some(host)), (NodeId(2), None)].into(),
        &now,
    );
    assert!(later.nodes == proof.nodes && awaited(&later).is_empty());
}
