//! Forced failovers, and the late writes of the former home.

use pb::LateWriteEffect::{Applied, Dropped, Sibling};
use tombolo_testing::{
    no_cleanup,
    world::{held_by_all, with_home},
};

use super::*;

/// The key, the value and the effect of each late write, sorted. Reads pages of `page_size`.
async fn late_writes(node: &Node, page_size: i32) -> Vec<(Bytes, String, pb::LateWriteEffect)> {
    let (mut listed, mut page_token) = (Vec::new(), String::new());
    for _ in 0..100 {
        let message = pb::ListLateWritesRequest { namespace: NAME.into(), page_size, page_token };
        let page = node.conflicts().list_late_writes(message).await.unwrap().into_inner();
        assert!(page.writes.len() <= usize::try_from(page_size).unwrap());
        for late in page.writes {
            assert_eq!(late.conflict_id.is_empty(), late.effect() != Dropped);
            listed.push((late.key.clone(), text(late.version.as_ref().unwrap()), late.effect()));
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            listed.sort();
            return listed;
        }
    }
    panic!("the list has no end");
}

async fn wait_for_late_writes(node: &Node, expected: &[(&str, &str, pb::LateWriteEffect)]) {
    let owned = |&(key, value, effect): &(&str, &str, _)| (bytes(key), value.to_owned(), effect);
    let expected: Vec<_> = expected.iter().map(owned).collect();
    let description = format!("the late writes are {expected:?}");
    wait_until(&description, async || late_writes(node, 100).await == expected).await;
    assert_eq!(late_writes(node, 1).await, expected);
}

/// The new home's sale wins against a later timestamp of the old home, which is in every
/// ledger.
///
/// A late write of an untouched key takes effect, and is listed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_lose_against_the_new_home_and_are_listed() {
    // The late deletion must stay until it is listed.
    let mut world = World::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], no_cleanup).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let [us, eu, ap] = Node::all(&world).await;
    let early = pb::PutRequest { ack_regions: 2, request_id: new_id(), ..put("gone", "1") };
    us.send_put(early.clone()).await.unwrap();
    us.send_put(pb::PutRequest { ack_regions: 2, ..put("kept", "1") }).await.unwrap();

    world.cut_off("us");
    world.fail_over("eu", NAME).await;
    eu.put_eventually("new", "1").await;
    ap.put_eventually("new", "2").await;
    let winner = ap.commit(compare_and_set("12A", None, "eve")).await.unwrap();
    world.cluster.node("us").running().clock().set_offset_ms(300);
    let loser = us.commit(compare_and_set("12A", None, "ada")).await.unwrap();
    assert!(winner.committed && loser.committed);
    assert!(winner.results[0].hybrid_time < loser.results[0].hybrid_time);
    us.put("12B", "bob").await.unwrap();
    us.put("12C", "cy").await.unwrap();
    us.delete("gone").await.unwrap();

    // Acknowledgements after the failover do not show that the new home has opened with the write.
    let sale = pb::PutRequest { ack_regions: 1, request_id: new_id(), ..put("12D", "di") };
    let acknowledged = us.send_put(sale.clone());
    let (acknowledged, ()) = tokio::join!(acknowledged, async {
        us.wait_for("12D", &["di"]).await;
        world.heal();
    });
    assert_eq!(metadata(&refused(acknowledged, "ACK_REGIONS_PENDING"), "write"), "stands");

    world.wait_finished(NAME).await;
    let late = [
        ("12A", "ada", Dropped),
        ("12B", "bob", Applied),
        ("12C", "cy", Applied),
        ("12D", "di", Applied),
        ("gone", "no value", Applied),
    ];
    for node in [&us, &eu, &ap] {
        node.wait_for("12A", &["eve"]).await;
        node.wait_for("12B", &["bob"]).await;
        wait_for_late_writes(node, &late).await;
        refused(node.send_put(sale.clone()).await, "ACK_REGIONS_PENDING");
        node.send_put(early.clone()).await.expect("the new home has opened with this one");
        let ledger = node.ledger().await;
        assert!(ledger.len() == 1 && ledger[0].cause() == pb::ConflictCause::Epoch, "{ledger:?}");
    }

    // The former home forwards now, also the restoration of its own value.
    let (id, context) =
        (us.ledger().await.remove(0).id, us.read("12A", GLOBAL).await.unwrap().context);
    let restore =
        pb::RestoreConflictRequest { namespace: NAME.into(), id, context, request_id: None };
    us.conflicts().restore_conflict(us.request(restore)).await.unwrap();
    let restored = us.read("12A", LINEARIZABLE).await.unwrap().versions.remove(0);
    assert_eq!((&*text(&restored), &*restored.origin_region), ("ada", "eu"));
    world.stop().await;
}

/// Of two failovers one remains, and the writes of both are kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_failovers_end_with_one_home_and_all_writes() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Siblings, with_home(held_by_all(), "us")).await;
    let [us, eu, ap] = Node::all(&world).await;
    world.cut_off("us");
    world.cut("eu", "ap");
    // The one that will lose writes last.
    for (node, region) in [(&ap, "ap"), (&eu, "eu")] {
        world.fail_over(region, NAME).await;
        node.put_eventually(region, "1").await;
        node.put_eventually("12A", region).await;
    }

    world.heal();
    world.wait_finished(NAME).await;
    for (node, region) in [&us, &eu, &ap].into_iter().zip(REGIONS) {
        // The higher epoch comes first.
        node.wait_for("12A", &["ap", "eu"]).await;
        node.wait_for("eu", &["1"]).await;
        node.wait_for("ap", &["1"]).await;
        wait_for_late_writes(node, &[("12A", "eu", Sibling), ("eu", "1", Applied)]).await;
        let open = pb::ListOpenConflictsRequest { namespace: NAME.into(), ..Default::default() };
        let open = node.conflicts().list_open_conflicts(open).await.unwrap().into_inner();
        assert_eq!(open.conflicts[0].versions[0].origin_region, "ap");

        let key = format!("after/{region}");
        node.put_eventually(&key, "1").await;
        assert_eq!(node.read(&key, LINEARIZABLE).await.unwrap().versions[0].origin_region, "ap");
    }
    world.stop().await;
}
