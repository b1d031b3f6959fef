use super::*;

/// A node for each letter of `zones` (`-` for no zone), and 12 shards that get the `hosts` in turn.
fn region(zones: &str, hosts: &[&[u64]]) -> v1::GetPlacementResponse {
    let node = |(node_id, zone): (u64, char)| {
        let zone = zone.to_string().replace('-', "");
        v1::NodePlacement { node_id, zone, responds: true, ..Default::default() }
    };
    let shard = |(shard, hosts): (u32, &&[u64])| v1::ShardPlacement {
        shard,
        hosts: hosts.to_vec(),
        ..Default::default()
    };
    v1::GetPlacementResponse {
        placed: true,
        replicas: 3,
        nodes: (1..).zip(zones.chars()).map(node).collect(),
        shards: (0..12).zip(hosts.iter().cycle()).map(shard).collect(),
        ..Default::default()
    }
}

const HALVES: &[&[u64]] = &[&[1, 2, 3], &[4, 5, 6]];

fn texts(placement: &v1::GetPlacementResponse) -> Vec<String> {
    PlacementFacts(placement).problems("us").into_iter().map(|it| it.text).collect()
}

#[test]
fn only_a_poor_layout_is_a_problem() {
    let four_zones: &[&[u64]] = &[&[1, 2, 3], &[5, 3, 4], &[1, 2, 4]];
    for (placement, expected) in [
        (region("-", &[&[1]]), ""),
        (region("ab", &[&[1, 2]]), ""),
        (region("------", HALVES), ""),
        (region("aaaaaa", HALVES), ""),
        (region("abcabc", HALVES), ""),
        (region("abcda", four_zones), ""),
        (region("abcab-", HALVES), "ZONE_MISSING"),
        (region("ababab", HALVES), "ZONE_MAJORITY"),
        (region("abca", &[&[1, 2, 3], &[4, 2, 3]]), "ZONES_UNEQUAL"),
        (region("-------", HALVES), "FEW_SHARDS"),
        (v1::GetPlacementResponse { placed: false, ..region("ababab-", HALVES) }, ""),
        (v1::GetPlacementResponse { paused: true, ..region("abcabc", HALVES) }, "MOVES_PAUSED"),
        (
            v1::GetPlacementResponse { replicas: 4, ..region("abca", &[&[1, 2, 3, 4]]) },
            "ZONE_MAJORITY",
        ),
    ] {
        let codes = PlacementFacts(&placement).problems("us").into_iter().map(|it| it.code);
        assert_eq!(String::from_iter(codes), expected, "{:?}", placement.nodes);
    }
}

#[test]
fn a_silent_or_removed_host_is_a_missing_replica() {
    let mut placement = region("------", HALVES);
    let expected = ["fewer than 3 replicas respond for shards 1, 3, 5, 7, 9 and 11"];
    placement.nodes[5].responds = false;
    assert_eq!(texts(&placement), expected);
    placement.nodes.pop();
    assert_eq!(texts(&placement), expected);
}

#[test]
fn many_blocked_moves_are_one_short_problem() {
    let blocked = (0..90).map(|shard| v1::BlockedMove { shard, reason: "no room".to_owned() });
    let placement =
        v1::GetPlacementResponse { blocked: blocked.collect(), ..region("abcabc", HALVES) };
    let expected = "a move is blocked for shards 0, 1, 2, 3, 4, 5, 6, 7, 8 and 81 more: no room";
    assert_eq!(texts(&placement), [expected]);
}

#[test]
fn too_few_shards_are_advised_to_split_unless_they_do() {
    let mut placement = region("-------------", HALVES);
    placement.shards.push(v1::ShardPlacement { catalog: true, sealed: true, ..Default::default() });
    let expected = "there are fewer than two shards for each node (12 for 13), so the load may be \
                    uneven; see `tombolo ctl shards split 48 --dry-run`";
    assert_eq!(texts(&placement), [expected]);
    placement.splitting = true;
    assert!(texts(&placement).is_empty());
}
