//! Repairs of regions that were down for longer than the change log covers.

use std::{collections::BTreeMap, time::Duration};

use tombolo_client::{Client, proto};
use tombolo_testing::{
    Cluster, US_AND_EU, metric, sized, small_log, values, wait_for_keys, wait_until,
    wait_until_equal, wait_until_no_tombstones, wait_until_trimmed,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_repair_themselves_after_both_trimmed_their_change_logs() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, small_log).await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    for number in 0..100 {
        for namespace in ["default", "carts"] {
            us.namespace(namespace).put(format!("k{number}"), "before").await.unwrap();
        }
    }
    let eu = cluster.client("eu").await;
    wait_for_keys(&eu, "default", 100).await;
    wait_for_keys(&eu, "carts", 100).await;

    // Each region overwrites, deletes and adds keys while the other one is down.
    for (name, other) in [("us", "eu"), ("eu", "us")] {
        cluster.node(other).stop().await;
        let client = cluster.client(name).await;
        for namespace in ["default", "carts"] {
            let keys = client.namespace(namespace);
            for number in 0..100 {
                let key = format!("k{number}");
                match number % 5 {
                    0 => keys.put(key, format!("{name} overwrote this value")).await.unwrap(),
                    1 if name == "us" => keys.delete(key).await.unwrap(),
                    2 if name == "eu" => keys.delete(key).await.unwrap(),
                    _ => keys.put(format!("{name}{number}"), "added").await.unwrap(),
                };
            }
        }
        wait_until_trimmed(&client).await;
        if name == "us" {
            cluster.node(name).stop().await;
        }
        cluster.node(other).start().await;
    }
    cluster.wait_ready().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    for namespace in ["default", "carts"] {
        wait_for_keys(&us, namespace, 180).await;
        wait_until_equal(&us, &eu, namespace).await;
        wait_until("the summaries are equal", async || {
            let summaries = async |client: &Client| {
                let shards = client.admin().summarize_namespace(namespace).await.unwrap().shards;
                let summary = |row: proto::ShardSummary| (row.frontier, row.root, row.repairing);
                shards.into_iter().map(summary).collect::<Vec<_>>()
            };
            let in_us = summaries(&us).await;
            let is_complete = in_us.iter().all(|(_, root, repairing)| *root != 0 && !repairing);
            is_complete && in_us == summaries(&eu).await
        })
        .await;
        let values: BTreeMap<_, _> = values(&us, namespace).await.into_iter().collect();
        assert_eq!(values.len(), 180);
        assert_eq!(values.get(&b"k1"[..]), None, "us deleted the key");
        assert_eq!(values.get(&b"k2"[..]), None, "eu deleted the key");
        assert_eq!(values[&b"k5"[..]].len(), if namespace == "carts" { 2 } else { 1 });
    }
    let repaired = metric(&cluster.nodes[0], "tombolo_repair_records_total").await
        + metric(&cluster.nodes[1], "tombolo_repair_records_total").await;
    assert!(repaired > 100.0, "{repaired} records were repaired");

    us.namespace("default").put("after", "repair").await.unwrap();
    eu.namespace("default").put("after2", "repair").await.unwrap();
    wait_until("changes stream again", async || {
        let is_streaming = async |client: &Client| {
            let links = client.admin().list_links(None).await.unwrap().links;
            !links.is_empty()
                && links.iter().all(|link| link.phase() == proto::LinkPhase::Streaming)
        };
        eu.namespace("default").get("after").await.unwrap().value().is_some()
            && us.namespace("default").get("after2").await.unwrap().value().is_some()
            && is_streaming(&us).await
            && is_streaming(&eu).await
    })
    .await;
    wait_until_no_tombstones(&[&us, &eu]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_listed_as_at_risk_until_another_region_has_them() {
    let mut cluster = Cluster::start(&US_AND_EU, 2).await;
    let us = cluster.client("us").await;
    us.namespace("default").put("safe", "1").ack_regions(1).await.unwrap();
    cluster.nodes[1].stop().await;
    for number in 0..10 {
        us.namespace("default").put(format!("alone{number}"), "1").await.unwrap();
    }
    us.namespace("default").delete("safe").await.unwrap();
    let at_risk = us.admin().list_at_risk(Some("default"), 100).await.unwrap().shards;
    assert_eq!(at_risk.iter().map(|row| row.count).sum::<u64>(), 11, "{at_risk:?}");
    let writes: Vec<_> = at_risk.iter().flat_map(|row| &row.writes).collect();
    assert_eq!(writes.iter().filter(|write| write.is_delete).count(), 1);
    assert!(writes.iter().any(|write| write.key == "alone7"));

    cluster.nodes[1].start().await;
    wait_until("nothing is at risk", async || {
        us.admin().list_at_risk(Some("default"), 1).await.unwrap().shards.is_empty()
    })
    .await;
    let repair = us.admin().start_repair("eu", Some("default")).await.unwrap();
    assert_eq!(repair.links, 2);
    wait_until("the repair finds no differences", async || {
        metric(&cluster.nodes[0], "tombolo_repairs_total{peer_region=\"eu\",result=\"equal\"}")
            .await
            >= 2.0
    })
    .await;
    let differences = us.admin().list_differences("eu", "default", 0).await.unwrap();
    assert_eq!(differences.shards.len(), 2, "{differences:?}");
    assert!(differences.shards.iter().all(|shard| shard.same_point && shard.keys.is_empty()));
    cluster.stop().await;
}

/// The writes of a region can reach the peer before the peer's part of a comparison. They must not
/// look like lost writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_can_write_while_it_is_repaired() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, small_log).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let repairs = async || {
        let links = eu.admin().list_links(None).await.unwrap().links;
        links.iter().map(|link| link.repairs_done).sum::<u64>()
    };
    let before = repairs().await;
    let writing = async {
        for number in 0_u64.. {
            eu.namespace("default").put(format!("k{}", number % 100), "new").await.unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    // Repairs have a low priority, so each has its own timeout.
    let repairing = async {
        for count in 1..=sized(5, 20) {
            wait_until("eu has been repaired again", async || {
                eu.admin().start_repair("us", Some("default")).await.unwrap();
                // A link looks for requests once per second.
                tokio::time::sleep(Duration::from_millis(200)).await;
                repairs().await >= before + count
            })
            .await;
        }
    };
    tokio::select! {
        () = writing => {}
        () = repairing => {}
    }
    eu.namespace("default").put("last", "1").await.unwrap();
    wait_until("us has the last write", async || {
        us.namespace("default").get("last").await.unwrap().value().is_some()
    })
    .await;
    cluster.stop().await;
}
