mod region;

use std::time::Duration;

use self::region::{CATALOG, MINUTE, Random, Region, SHARD_BYTES};
use super::*;
use crate::{level::PACKED, testing::sized};

const ONE: ShardId = ShardId(1);

fn reasons(region: &Region) -> Vec<String> {
    let blocked = plan(&region.roster, &region.survey).blocked;
    let mut reasons: Vec<_> = blocked.values().map(Blocker::to_string).collect();
    reasons.dedup();
    reasons
}

/// Joins, deaths, returns, removals and changes of settings, most of them while replicas move.
fn random_history(seed: u64, nodes: u64, shards: u16) {
    println!("seed {seed}");
    let mut random = Random(seed);
    let zones = random.below(6);
    let zone = |random: &mut Random| match zones {
        0 => '-',
        _ => char::from(b'a' + u8::try_from(random.below(zones)).unwrap()),
    };
    let founders: String = (0..=random.below(7)).map(|_| zone(&mut random)).collect();
    let mut region = Region::found(&founders, shards);
    while region.roster.next_id <= nodes {
        region.join(zone(&mut random));
        region.follow(|| random.below(2) == 0);
        if random.below(nodes) < 12 {
            region.step();
        }
    }
    for _ in 0..24 {
        let node = 1 + random.below(region.roster.next_id - 1);
        match random.below(6) {
            0 => region.join(zone(&mut random)),
            1 | 2 if region.can_lose(node) => region.silence(node, 10 * MINUTE),
            3 => region.revive(node),
            4 => drop(region.remove(node)),
            5 => region.set(Some(3 + u32::try_from(random.below(3)).unwrap()), None),
            _ => {}
        }
        region.step();
        region.follow(|| random.below(2) == 0);
    }
    region.settle();
    if reasons(&region).is_empty() {
        region.assert_even();
    }
    (1..region.roster.next_id).for_each(|node| region.revive(node));
    region.settle();
    region.assert_even();
}

#[test]
fn small_regions_end_even_and_still_after_random_changes() {
    for seed in 0..200 {
        random_history(seed, 1 + seed % 14, [1, 3, 8, 24][usize::try_from(seed / 14 % 4).unwrap()]);
    }
}

#[test]
fn a_large_region_ends_even_and_still_after_random_changes() {
    let (nodes, shards) = sized((30, 96), (300, 768));
    for seed in 0..2 {
        random_history(seed, nodes, shards);
    }
}

#[test]
fn a_region_that_doubles_copies_only_the_share_of_its_new_nodes() {
    let mut region = Region::found("abc", 49);
    "abc".chars().for_each(|zone| region.join(zone));
    assert_eq!(region.settle(), 72);
    assert_eq!(region.counts(), [24; 6]);
    assert_eq!(region.roster.hosts(CATALOG).len(), 5);
    region.assert_even();
}

#[test]
fn a_large_new_region_only_drops_replicas() {
    let region = Region::found("abcabcabcabc", 49);
    assert_eq!(region.counts(), [12; 12]);
    assert!(region.roster.placement.last_moves.is_empty());
}

#[test]
fn first_hosts_are_spread_over_the_nodes_that_respond_and_need_no_move() {
    let mut region = Region::unplaced("abcabcabcabc", 49);
    region.roster.version = 1;
    assert_eq!(with_first_hosts(&region.roster, &region.survey), None, "the groups exist");
    (1..=12).for_each(|node| region.status(node).replicas = [CATALOG].into());

    let mut survey = region.survey.clone();
    survey.nodes.remove(&NodeId(2));
    let first = with_first_hosts(&region.roster, &survey).unwrap();
    assert_eq!((first.version, first.nodes.len(), first.first_hosts(CATALOG)), (1, 12, None));
    for hosts in (1..49).map(|shard| first.first_hosts(ShardId(shard)).unwrap()) {
        let zones = hosts.iter().map(|node| first.zone(*node).unwrap());
        assert_eq!(std::collections::BTreeSet::from_iter(zones).len(), 3, "{hosts:?}");
    }
    let (lost, forced) = ([NodeId(1)].into(), [(ONE, NodeId(3))].into());
    assert_eq!(first.without_lost(&lost, &forced, CATALOG).unwrap().first_hosts(ONE), None);
    assert_eq!(first.with_move(ONE, lost).first_hosts(ONE), None);

    region.roster = with_first_hosts(&region.roster, &region.survey).unwrap();
    region.follow(|| true);
    region.settle();
    assert_eq!(region.counts(), [12; 12]);
    assert!((1..49).all(|shard| region.roster.first_hosts(ShardId(shard)).is_some()));
}

#[test]
fn five_voters_stay_five_after_an_upgrade_and_in_a_new_region_without_zones() {
    for (zones, upgraded, new) in [("----", 3, 3), ("-----", 5, 5), ("abcabc", 5, 3)] {
        let mut region = Region::unplaced(zones, 4);
        assert_eq!(plan(&Roster::default(), &region.survey), Plan::default());
        assert_eq!(Roster::default().update_placement(Some(3), None), Err(RosterError::NotFounded));
        // A roster of this level is stored without zones and a number of replicas.
        let old = Roster { level: PACKED, ..region.roster.clone() };
        region.roster = Roster::from_bytes(old.to_bytes()).unwrap();
        assert_eq!(region.settle(), 0);
        assert_eq!(region.roster.hosts(ONE).len(), upgraded, "{zones}");
        assert_eq!(Region::found(zones, 4).roster.hosts(ONE).len(), new, "{zones}");
    }
}

#[test]
fn no_shard_gets_hosts_before_all_have_a_leader() {
    let mut region = Region::unplaced("abc", 3);
    region.survey.shards.insert(ONE, None);
    assert!(!region.step());
}

#[test]
fn a_silent_node_keeps_its_replicas_for_a_while_and_a_drained_one_for_longer() {
    for (is_drained, limit) in [(false, 10 * MINUTE), (true, 60 * MINUTE)] {
        let mut region = Region::found("----", 9);
        region.roster.nodes.get_mut(&NodeId(2)).unwrap().is_drained = is_drained;
        region.silence(2, limit - Duration::from_secs(1));
        assert!(!region.step());
        region.silence(2, limit);
        region.settle();
        assert_eq!(region.counts(), [8, 0, 8, 8]);
    }
}

#[test]
fn shards_with_the_fewest_live_hosts_are_repaired_first() {
    let mut region = Region::found("------", 5);
    region.set(None, Some(true));
    for shard in 1..5 {
        let hosts = if shard == 4 { [1, 2, 3, 4, 5] } else { [1, 3, 4, 5, 6] };
        region.roster = region.roster.with_hosts(ShardId(shard), hosts.map(NodeId).into());
    }
    region.join('-');
    region.settle();
    region.status(6).is_disk_low = true;
    [1, 2].into_iter().for_each(|node| region.silence(node, 10 * MINUTE));
    region.set(None, Some(false));
    region.step();
    let moving = (1..5).filter(|&shard| region.roster.next(ShardId(shard)).is_some());
    assert_eq!(moving.collect::<Vec<_>>(), [1, 4]);
}

#[test]
fn a_lost_zone_is_replaced_by_the_others_until_it_returns() {
    let mut region = Region::found("aaaaaabbbccc", 25);
    for node in 1..=6 {
        assert!(region.can_lose(node));
        region.silence(node, 10 * MINUTE);
    }
    region.settle();
    assert_eq!(region.counts(), [[0; 6], [12; 6]].concat());
    (1..=6).for_each(|node| region.revive(node));
    region.settle();
    assert_eq!(region.counts(), [[4; 6], [8; 6]].concat());
}

#[test]
fn no_zone_gets_a_majority_of_the_catalog_if_three_voters_avoid_that() {
    assert_eq!(Region::found("aaabc", 1).roster.hosts(CATALOG).len(), 3);
    assert_eq!(Region::found("aabbc", 1).roster.hosts(CATALOG).len(), 5);
}

#[test]
fn a_blocked_move_has_a_reason() {
    let mut region = Region::found("abc", 5);
    region.silence(3, 10 * MINUTE);
    assert_eq!(reasons(&region), [Blocker::NoNode.to_string()]);
    region.revive(3);

    region.join('c');
    region.silence(4, MINUTE);
    assert_eq!(reasons(&region), ["node 4 does not respond"]);
    region.revive(4);
    region.status(4).disk_free_bytes = region.status(4).disk_bytes / 5 + SHARD_BYTES;
    assert_eq!(reasons(&region), ["node 4 has no room"]);

    region.join('a');
    region.remove(3).unwrap();
    region.settle();
    assert_eq!(reasons(&region), ["no node in zone c has room"]);
    assert!(region.roster.is_leaving(NodeId(3)));

    region.status(4).disk_free_bytes += 1;
    region.set(None, Some(true));
    assert_eq!(reasons(&region), ["placement is paused"]);
    region.set(None, Some(false));
    region.step();
    assert_eq!(region.arriving(4), 1, "a running copy takes room");
    region.settle();
    assert!(region.roster.has_removed(NodeId(3)));
}

#[test]
fn a_crowded_disk_does_not_keep_a_region_from_its_third_replica() {
    let mut region = Region::found("--", 3);
    region.join('-');
    region.status(3).disk_free_bytes = 3 * SHARD_BYTES;
    region.settle();
    assert_eq!(region.counts(), [2; 3]);
}

/// A paused region in which shard 1 has begun to move from node 1 to node 4.
fn moving() -> Region {
    let mut region = Region::found("abc", 3);
    region.set(None, Some(true));
    region.join('a');
    region.settle();
    region.move_replica(ONE, 1, 4).unwrap();
    region
}

#[test]
fn a_move_is_cancelled_if_its_target_is_silent_full_or_removed() {
    let faults: [fn(&mut Region); 3] = [
        |region| region.silence(4, MINUTE),
        |region| region.status(4).is_disk_low = true,
        |region| region.remove(4).unwrap(),
    ];
    for fault in faults {
        let mut region = moving();
        assert_eq!(region.roster.last_move_to(NodeId(4)), region.roster.version);
        region.silence(4, MINUTE / 2);
        assert!(!region.step());
        region.revive(4);
        fault(&mut region);
        region.step();
        assert_eq!(region.roster.next(ONE), None);
        assert_eq!(region.roster.hosts(ONE), [1, 2, 3].map(NodeId).into());
    }
}

#[test]
fn a_copy_that_would_use_the_reserve_is_cancelled_and_blocked_unless_it_has_begun() {
    let mut region = moving();
    region.status(4).reserve_bytes = region.status(4).disk_free_bytes - SHARD_BYTES / 2;
    assert!(!region.step());
    region.group(ONE).copied_bytes.insert(NodeId(4), SHARD_BYTES - 1);
    assert!(!region.step());
    region.group(ONE).copied_bytes.insert(NodeId(4), 0);
    region.set(None, Some(false));
    region.step();
    assert_eq!(region.arriving(4), 0);
    assert_eq!(reasons(&region), ["node 4 has no room"]);
}

#[test]
fn neither_a_joint_membership_nor_an_old_report_ends_a_move() {
    let mut region = moving();
    let old = region.survey.clone();
    region.follow(|| true);
    region.group(ONE).is_changing = true;
    assert!(!region.step());
    region.group(ONE).is_changing = false;
    assert!(region.step());
    region.move_replica(ONE, 4, 1).unwrap();
    assert_eq!(plan(&region.roster, &old).roster, None);
}

#[test]
fn an_impossible_or_unsafe_move_is_refused() {
    let mut region = moving();
    region.move_replica(ONE, 1, 4).expect("it can be repeated");
    for (shard, from, to, expected) in [
        (1, 2, 4, "it is moving already"),
        (2, 4, 1, "node 4 does not host it"),
        (2, 1, 2, "node 2 hosts it already"),
        (2, 2, 4, "zone a would have too many"),
        (2, 1, 9, "no node 9"),
        (2, 9, 4, "no node 9"),
    ] {
        let refused = region.move_replica(ShardId(shard), from, to).unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
    }
}

#[test]
fn a_node_that_votes_can_replace_another_unless_replicas_would_be_lost() {
    let replace = |region: &Region, id, by| {
        let responds = |node| region.survey.responds(node);
        region.roster.replace(NodeId(id), NodeId(by), &region.voters(), responds)
    };
    let mut region = Region::found("---", 9);
    assert_eq!(replace(&region, 3, 2), Err(RosterError::FewerReplicas(NodeId(3))));
    region.join('-');
    region.settle();
    assert!(replace(&region, 3, 4).unwrap().is_leaving(NodeId(3)));
    region.silence(3, MINUTE);
    assert!(matches!(replace(&region, 2, 4), Err(RosterError::OtherIsSilent { .. })));
    assert!(replace(&region, 3, 4).unwrap().has_removed(NodeId(3)));
}

#[test]
fn a_full_or_crowded_node_gives_its_replicas_away_one_at_a_time() {
    for is_full in [true, false] {
        let mut region = Region::found("---", 5);
        region.settle();
        let status = region.status(3);
        (status.is_disk_low, status.disk_free_bytes) = (is_full, status.disk_bytes / 100);
        assert_eq!(reasons(&region), Vec::from_iter(is_full.then_some("no node has room")));
        region.join('-');
        region.step();
        let leaves =
            |id: &u16| region.roster.next(ShardId(*id)).is_some_and(|it| !it.contains(&NodeId(3)));
        assert_eq!((1..5).filter(leaves).count(), 1);
        region.settle();
        assert_eq!(region.counts(), [4, 4, 0, 4]);
        assert_eq!(region.roster.hosts(CATALOG).contains(&NodeId(3)), !is_full);
    }
}

#[test]
fn a_split_that_waits_does_not_keep_a_new_node_empty() {
    let mut region = Region::found("---", 9);
    region.settle();
    let decision = crate::split::SplitDecision::fixed_at(crate::split::ShardTree::new(9), 18);
    region.roster = region.roster.decide_split(decision).unwrap();
    region.join('-');
    region.settle();
    assert!(3 <= region.counts()[3], "{:?}", region.counts());
}
