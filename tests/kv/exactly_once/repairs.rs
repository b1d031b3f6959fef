//! Requests that reach a region by a repair, or from a region that is then lost.

use tombolo_client::{Client, proto::Rule};
use tombolo_testing::{
    metric, small_log, wait_for_keys, wait_until, wait_until_trimmed,
    world::{World, held_by_all},
};

async fn start() -> (World, Client, Client) {
    let world = World::start_with(&[("us", 1), ("eu", 1)], small_log).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    (world, us, eu)
}

async fn wait_for_sum(client: &Client, name: &str, sum: i64) {
    wait_until(&format!("`{name}` has the sum {sum}"), async || {
        let got = client.namespace(name).get("k").await.expect("read");
        got.counter() == sum
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_that_meet_by_a_repair_count_once() {
    let (world, us, eu) = start().await;
    let namespaces = [("hits", Rule::Counter), ("stock", Rule::Bounded)];
    for (name, rule) in namespaces {
        world.create(name, rule, held_by_all()).await;
        eu.namespace(name).add("k", 101).await.unwrap();
        // It waits for the rights of the restock.
        eu.namespace(name).add("k", -1).await.unwrap();
        us.namespace(name).add("k", 100).await.unwrap();
    }
    world.cut("us", "eu");
    for (name, _) in namespaces.repeat(50) {
        let id = us.next_request_id();
        for client in [&us, &eu] {
            client.namespace(name).add("k", -1).request_id(id).await.unwrap();
        }
    }
    wait_until_trimmed(&us).await;
    world.heal();
    for (name, _) in namespaces {
        // Without these, the sum would also be right before the repair.
        for client in [&us, &eu] {
            client.namespace(name).add("k", 1000).await.unwrap();
        }
        wait_for_sum(&us, name, 2150).await;
        wait_for_sum(&eu, name, 2150).await;
    }
    assert!(metric(&world.cluster.nodes[1], "tombolo_repair_records_total").await >= 2.0);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_of_a_region_that_is_fenced_before_its_reversal_counts_once() {
    let (mut world, us, eu) = start().await;
    world.create("hits", Rule::Counter, held_by_all()).await;
    world.cluster.command("eu", "ctl link pause us").await.succeeds();
    world.cut("us", "eu");
    let id = us.next_request_id();
    for client in [&us, &eu] {
        client.namespace("hits").add("k", 5).request_id(id).await.unwrap();
    }
    world.heal();
    wait_for_sum(&us, "hits", 10).await;
    world.cluster.node("eu").stop().await;
    us.admin().fence_region("eu").await.unwrap();
    wait_for_sum(&us, "hits", 5).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeat_after_a_repair_does_not_undo_a_later_write() {
    let (world, us, eu) = start().await;
    world.cut("us", "eu");
    let (id, later) = (us.next_request_id(), "x".repeat(4096));
    let first = us.namespace("default").put("k", "first").request_id(id).await.unwrap();
    us.namespace("default").put("k", later.clone()).await.unwrap();
    wait_until_trimmed(&us).await;
    world.heal();
    wait_for_keys(&eu, "default", 1).await;
    let keys = eu.namespace("default");
    assert_eq!(keys.put("k", "first").request_id(id).await.unwrap().dot, first.dot);
    assert_eq!(keys.get("k").await.unwrap().value().unwrap(), later.as_bytes());
    world.stop().await;
}
