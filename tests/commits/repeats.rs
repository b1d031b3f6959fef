//! Requests that reach two regions.

use std::time::Duration;

use tombolo_client::{Error, Keyspace, Operations, proto as pb};
use tombolo_demo::network::Partition;
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, new_request_id, repeat_until, wait_until, wait_until_equal,
    world::{World, held_by_all},
};

use super::{count_parts, separate, text, two_keys};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_two_regions_execute_during_a_partition_counts_once() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("counts", pb::Rule::Counter, held_by_all()).await;
    world.cluster.wait_for_newest_level().await;
    let (names, id) = (two_keys(&world.cluster, "k"), new_request_id());
    let transfer = async |region| {
        let commit = world.client(region).namespace("counts").commit().request_id(id);
        let [from, to] = [-5, 5].map(|it| Operations::new().add(it));
        assert!(commit.mutate(&names[0], from).mutate(&names[1], to).await.unwrap().committed);
    };
    world.cut("us", "eu");
    transfer("us").await;
    transfer("eu").await;
    world.heal();
    for region in ["us", "eu", "us"] {
        let counts = world.client(region).namespace("counts");
        let commit = counts.commit().mutate(&names[0], Operations::new().add(1));
        commit.mutate(&names[1], Operations::new().add(1)).ack_regions(1).await.unwrap();
    }
    for region in ["us", "eu"] {
        transfer(region).await;
        let counts = world.client(region).namespace("counts");
        let sums = async || {
            counts.batch_get(&names).await.unwrap().iter().map(|it| it.counter()).collect()
        };
        repeat_until("the duplicate is reversed", sums, |it: &Vec<i64>| *it == [-2, 8]).await;
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeat_completes_half_a_commit_if_its_checks_hold_and_else_waits_for_the_other_half() {
    let (mut cluster, network) = Cluster::start_with_network(&[("us", 3), ("eu", 1)], 3, |nodes| {
        nodes.iter_mut().for_each(|it| it.config.placement.replicas = Some(1));
    })
    .await;
    cluster.wait_for_newest_level().await;
    let places = separate(&cluster, [1..2, 2..3]).await;
    let clients = [cluster.client("us").await, cluster.client("eu").await];
    let [us, eu] = clients.each_ref().map(|it| it.namespace("default"));
    let claim = |keys: &Keyspace, ([a, b], id): &([String; 2], pb::RequestId)| {
        keys.commit().check_absent(a).check_absent(b).put(a, "v").put(b, "v").request_id(*id)
    };
    // The second part is the decider.
    for (missing, arrived) in [(0, 1), (1, 0)] {
        let [free, taken] = ["free", "taken"].map(|name| {
            let key_in = |shard| cluster.keys_in(shard, &format!("{name}{missing}-"), 1).remove(0);
            (places.each_ref().map(|it| key_in(it.0)), new_request_id())
        });
        network.isolate("eu", Partition { one_way: false, reset: true }).unwrap();
        for request in [&free, &taken] {
            assert!(claim(&us, request).await.unwrap().committed);
        }
        let host = &mut cluster.nodes[places[missing].1[0]];
        host.stop().await;
        network.heal();
        wait_until("eu has half of each", async || text(&eu, &taken.0[arrived]).await == "v").await;

        assert_eq!(text(&eu, &free.0[missing]).await, "");
        assert!(claim(&eu, &free).await.unwrap().committed);
        assert_eq!(text(&eu, &free.0[missing]).await, "v");

        eu.put(&taken.0[missing], "other").await.unwrap();
        let error = claim(&eu, &taken).deadline(Duration::from_secs(2)).await.unwrap_err();
        assert!(
            matches!(
                error,
                Error::Unavailable { outcome_unknown: true, .. }
                    | Error::Deadline { outcome_unknown: true, .. }
            ),
            "{error:?}"
        );
        host.start().await;
        assert!(claim(&eu, &taken).deadline(TIMEOUT).await.unwrap().committed);
        wait_until_equal(&clients[0], &clients[1], "default").await;
        assert_eq!(text(&us, &taken.0[missing]).await, "other");
    }
    wait_until("no part is left", async || count_parts(&cluster) == 0).await;
    cluster.stop().await;
}
