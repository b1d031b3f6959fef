use std::collections::BTreeMap;

use super::*;
use crate::{
    id::{NodeId, ShardId},
    policy::Epoch,
    roster::Roster,
    vector::VersionVector,
};

const NS: NamespaceId = NamespaceId(17);
const US: Actor = Actor { region: RegionId(1), incarnation: 1 };

fn ms(wall: u64) -> HybridTime {
    HybridTime::new(wall, 0).unwrap()
}

#[test]
fn a_key_covers_itself_and_a_prefix_its_keys_in_one_namespace() {
    let (key, prefix) = (Selection::key(NS, b"ada"), Selection::prefix(NS, b"bob/"));
    let mut set = ErasureSet::new(NS);
    for (selection, time) in [(&key, 1), (&prefix, 3), (&prefix, 2), (&Selection::Expired, 9)] {
        set.add(selection.clone(), ms(time));
    }
    for (name, time) in
        [("ada", Some(1)), ("ada/", None), ("bob/", Some(3)), ("bob/x", Some(3)), ("bob", None)]
    {
        assert_eq!(set.erased_until(name.as_bytes()), time.map(ms), "{name}");
        assert_eq!([&key, &prefix].iter().any(|it| it.covers(NS, name.as_bytes())), time.is_some());
    }
    assert!(!key.covers(NamespaceId(18), b"ada") && !Selection::Expired.covers(NS, b"ada"));
}

/// Stored erasures and other programs depend on the hash.
#[test]
fn an_entry_has_the_documented_hash_and_not_its_key() {
    let selection = Selection::prefix(NS, b"user/ada/");
    let expected = blake3::hash(b"tombolo erasure\x11\0\0\0user/ada/").as_bytes()[..16].to_vec();
    assert_eq!(selection, Selection::Prefix(9, expected.clone().into()));
    let erasure = KeyErasure {
        namespace: NS,
        id: Dot { actor: US, seq: 7 },
        time: ms(1),
        selection,
        place: None,
    };
    let head = [1, 17, 1, 1, 7, 0, 0, 1, 0, 0, 0, 0, 0, 1, 9, 16];
    assert_eq!(erasure.to_bytes(), [&head[..], &expected].concat());
    let placed = KeyErasure { place: Some(5), ..erasure.clone() };
    assert_eq!(placed.to_bytes(), [&head[..], &expected, &[5]].concat());
    assert_eq!(KeyErasure::from_bytes(placed.to_bytes()), Ok(placed));
    let key = KeyErasure::catalog_key(NS, erasure.id);
    assert!(
        KeyErasure::catalog_keys(NS).contains(&key)
            && KeyErasure::all_catalog_keys().contains(&key)
    );
    assert_eq!(
        (KeyErasure::namespace_in(&key), KeyErasure::from_bytes(erasure.to_bytes())),
        (Some(NS), Ok(erasure))
    );
}

#[test]
fn copies_of_later_values_stay_and_those_of_expired_values_go() {
    let mut set = ErasureSet::new(NS);
    set.add(Selection::key(NS, b"ada"), ms(10));
    set.add(Selection::Expired, ms(20));
    let covers = |key: &'static str, time, content| {
        let write = Sibling {
            dot: Dot { actor: US, seq: 1 },
            time: ms(time),
            epoch: Epoch::ZERO,
            request: None,
            content,
        };
        set.covers_copy(Rule::Lww, &key.into(), &write)
    };
    let expiring = |at| Content::Value { data: "v".into(), expire: Some(ms(at)) };
    assert!(covers("ada", 10, Content::value("v")) && covers("ada", 11, Content::Tombstone));
    assert!(!covers("ada", 11, Content::value("v")) && !covers("bob", 1, Content::Tombstone));
    assert!(covers("bob", 1, expiring(20)) && !covers("bob", 1, expiring(21)));
}

/// Marks at which the first `count` erasures are finished.
fn finished(incarnation: u32, count: u64) -> ErasureMarks {
    let all = VersionVector::from_iter([(US, count)]);
    let (deleted, cleared) = (all.clone(), all.clone());
    ErasureMarks { incarnation, deleted, cleared, finished: all, ..ErasureMarks::default() }
}

/// For each shard, how many erasures it has finished, and of how many the node's files are purged.
fn report(shards: &[(u16, u64, u64)]) -> Option<NodeReport> {
    let replica = |&(shard, applied, purged): &(u16, u64, u64)| {
        (
            ShardId(shard),
            ReplicaReport { applied: finished(1, applied), purged: finished(1, purged) },
        )
    };
    Some(NodeReport { shards: shards.iter().map(replica).collect(), ..NodeReport::default() })
}

/// The numbers of deleted and of finished erasures after the reports of two nodes.
fn advance(
    progress: &mut ErasureProgress,
    incarnation: u32,
    reports: [Option<NodeReport>; 2],
) -> (u64, u64) {
    let reports: BTreeMap<_, _> = [NodeId(1), NodeId(2)].into_iter().zip(reports).collect();
    progress.advance((incarnation, ms(5)), &[ShardId(0), ShardId(1)], &reports, &Roster::default());
    assert_eq!(ErasureProgress::from_bytes(progress.to_bytes()).as_ref(), Ok(&*progress));
    (progress.marks.deleted.get(US), progress.marks.finished.get(US))
}

#[test]
fn a_region_finishes_when_every_node_has_purged_every_shard_that_it_may_have() {
    let (progress, whole) =
        (&mut ErasureProgress::new(NS, US.region), || report(&[(0, 2, 2), (1, 2, 2)]));
    assert_eq!(
        advance(progress, 1, [report(&[(0, 2, 2)]), report(&[])]),
        (0, 0),
        "nobody has shard 1"
    );
    assert_eq!(
        advance(progress, 1, [whole(), None]),
        (2, 0),
        "other regions need not wait for a node"
    );
    assert_eq!(progress.waits_for, ["node 2, which has not reported"]);
    let of_other_roster = whole().map(|it| NodeReport { roster_version: 9, ..it });
    let with_copy = whole().map(|it| NodeReport { blockers: vec!["a copy".into()], ..it });
    for other in [of_other_roster, with_copy, report(&[(0, 2, 2), (7, 0, 0)])] {
        assert_eq!(advance(progress, 1, [whole(), other]), (2, 0));
    }
    assert_eq!(advance(progress, 1, [whole(), report(&[(1, 2, 1)])]), (2, 1));
    assert_eq!(advance(progress, 1, [whole(), whole()]), (2, 2));
    assert!(progress.waits_for.is_empty() && progress.time == ms(5));
    assert_eq!(advance(progress, 1, [whole(), None]), (2, 2), "a proof stays");
    assert_eq!(advance(progress, 2, [whole(), whole()]), (0, 0), "a new incarnation begins again");
}

#[test]
fn rewritten_erasures_reach_the_catalog_from_any_shard_and_outlast_an_incarnation() {
    let id = |seq| Dot { actor: US, seq };
    let progress = &mut ErasureProgress::new(NS, US.region);
    let mut first = report(&[(0, 2000, 0), (1, 2000, 0)]).unwrap();
    first.shards.get_mut(&ShardId(1)).unwrap().applied.rewritten = (1..=1001).map(id).collect();
    advance(progress, 1, [Some(first), None]);
    advance(progress, 2, [report(&[(0, 0, 0), (1, 0, 0)]), None]);
    assert_eq!(progress.marks.rewritten, (2..=1001).map(id).collect());
}

#[test]
fn an_erasure_reaches_the_shard_of_its_key_and_the_logs_that_have_inherited_it() {
    let tree = ShardTree::new(3);
    let mut spared = 0;
    for number in 0..300 {
        let key = format!("user/{number}").into_bytes();
        let place = Some(KeyErasure::place_of(crate::key_hash::hash_of_key(&key)));
        let erasure = KeyErasure { place, ..KeyErasure::daily(NS, US.region, ms(1)) };
        for shard in tree.ids_at(3).chain(tree.ids_at(12)) {
            let needed = match tree.lineage(shard).position(|id| tree.contains(id, &key)) {
                Some(0) => Reach::Owned,
                Some(_) => Reach::Inherited,
                None => Reach::Nothing,
            };
            assert!(needed <= erasure.reach_in(tree, shard));
            spared += usize::from(erasure.reach_in(tree, shard) == Reach::Nothing);
        }
    }
    assert_eq!(spared, 300 * (2 + 8));
    let anywhere = KeyErasure::daily(NS, US.region, ms(1));
    assert_eq!(anywhere.reach_in(tree, ShardId(2)), Reach::Owned);
}

#[test]
fn a_write_must_exceed_the_erasures_of_its_keys_even_after_they_are_forgotten() {
    let mut recent = RecentErasures::new(NS);
    let ahead = |recent: &RecentErasures, now, key: &str| {
        recent.ahead_of(ms(now), [b"other", key.as_bytes()].into_iter())
    };
    recent.add(Selection::prefix(NS, b"ada/"), ms(100));
    recent.add(Selection::Expired, ms(900));
    assert_eq!(ahead(&recent, 100, "ada/street"), Some(ms(100)));
    assert_eq!((ahead(&recent, 101, "ada/street"), ahead(&recent, 1, "bob")), (None, None));
    for number in 0..10_000 {
        recent.add(Selection::key(NS, number.to_string().as_bytes()), ms(200 + number));
    }
    assert!(Some(ms(100)) <= ahead(&recent, 50, "ada/street"));
    assert_eq!(ahead(&recent, 9000, "9999"), Some(ms(10_199)));
    assert_eq!(ahead(&recent, 9000, "bob"), None);
    assert_eq!(recent.known_ahead_of(ms(50), [&b"bob"[..]].into_iter()), None);
}

#[test]
fn copies_of_copies_are_found_even_in_a_circle() {
    let copy = |id, original| (id, Some(label_of(original)), id);
    let all = vec![copy(1, 3), copy(2, 1), copy(3, 2), copy(4, 9), (5, None, 5)];
    assert_eq!(copies_of(1, all), [2, 3]);
}
