//! Every region accepts writes, and all regions end with the same data.

use std::time::Duration;

use tombolo_client::{Consistency, Keyspace, proto};
use tombolo_core::ShardId;
use tombolo_testing::{
    Cluster, US_AND_EU, all_summaries, assert_reason, free_address, frequent_cleanup,
    wait_for_keys, wait_for_namespace, wait_until, wait_until_no_tombstones, world::key_in,
};

/// Waits until three regions have the same `count` keys and versions.
async fn wait_until_equal(regions: [&Keyspace; 3], count: usize) {
    wait_until("three regions have the same data", async || {
        let mut scans = Vec::new();
        for keys in regions {
            let entries = keys.scan().collect().await.expect("scanned");
            scans.push(entries.into_iter().map(|it| (it.key, it.versions)).collect::<Vec<_>>());
        }
        scans[0].len() == count && scans[0] == scans[1] && scans[1] == scans[2]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_regions_accept_writes_and_converge() {
    let cluster = Cluster::start(&[("us", 1), ("eu", 1), ("ap", 1)], 3).await;
    let us = cluster.client("us").await.namespace("default");
    let eu = cluster.client("eu").await.namespace("default");
    let ap = cluster.client("ap").await.namespace("default");
    for number in 0..40 {
        us.put(format!("u{number}"), "us").await.unwrap();
        eu.put(format!("e{number}"), "eu").await.unwrap();
        ap.put(format!("shared{}", number % 5), "ap").await.unwrap();
        us.put(format!("shared{}", number % 5), "us").await.unwrap();
    }
    wait_until_equal([&us, &eu, &ap], 85).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_token_makes_writes_visible_in_another_region() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    let session = us.session();
    let [us, eu] = [us, eu].map(|client| client.namespace("default").with_session(&session));
    for number in 0..30 {
        us.put("k", number.to_string()).await.unwrap();
        let got = eu.get("k").consistency(Consistency::Causal).await.unwrap();
        assert_eq!(got.value().unwrap().as_ref(), number.to_string().as_bytes());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_siblings_are_kept_until_a_write_with_their_context() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    let [us, eu] = [us, eu].map(|client| client.namespace("carts"));

    // Each region writes while the other is down.
    cluster.nodes[1].stop().await;
    us.put("k", "from us").await.unwrap();
    cluster.nodes[0].stop().await;
    cluster.nodes[1].start().await;
    wait_until("eu accepts writes", async || {
        eu.put("k", "from eu").deadline(Duration::from_secs(2)).await.is_ok()
    })
    .await;
    cluster.nodes[0].start().await;

    wait_until("both regions have both siblings", async || {
        let has_both =
            async |keys: &Keyspace| keys.get("k").await.is_ok_and(|got| got.versions.len() == 2);
        has_both(&us).await && has_both(&eu).await
    })
    .await;
    let seen = eu.get("k").await.unwrap();
    eu.put("k", "both").context(seen.context).await.unwrap();
    wait_until("us has one value", async || us.get("k").await.unwrap().versions.len() == 1).await;
    assert_eq!(us.get("k").await.unwrap().value().unwrap().as_ref(), b"both");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_regions_waits_for_the_other_region_and_reports_the_dot_on_timeout() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    let [us, eu] = [us, eu].map(|client| client.namespace("default"));
    us.put("k", "1").ack_regions(1).await.unwrap();
    let got = eu.get("k").consistency(Consistency::Local).await.unwrap();
    assert_eq!(got.value().unwrap().as_ref(), b"1");

    cluster.nodes[1].stop().await;
    let put = us.put("k", "2").ack_regions(1).deadline(Duration::from_secs(2));
    let pending = put.await.unwrap_err();
    assert_reason(&pending, "ACK_REGIONS_PENDING");
    let metadata = &pending.detail().unwrap().metadata;
    assert!(metadata.contains_key("dot"));
    assert_eq!((metadata["missing"].as_str(), metadata["behind"].as_str()), ("eu", "eu=1"));
    assert_eq!(us.get("k").await.unwrap().value().unwrap().as_ref(), b"2");
    let too_many = us.put("k", "3").ack_regions(2).await.unwrap_err();
    assert_eq!(too_many.reason(), Some("ACK_REGIONS_TOO_MANY"));
    cluster.stop().await;
}

/// The bridge partition of Jepsen: `us` and `ap` can only reach `eu`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_relays_changes_between_regions_that_cannot_reach_each_other() {
    let regions = [("us", 1), ("eu", 1), ("ap", 1)];
    let unreachable = || vec![free_address()];
    let cluster = Cluster::start_configured(&regions, 2, |config| {
        frequent_cleanup(config);
        config.replication.relay_after = Duration::from_secs(1);
        match config.region.as_str() {
            "us" => config.regions[2].link = unreachable(),
            "ap" => config.regions[0].link = unreachable(),
            _ => {}
        }
    })
    .await;
    let mut clients = Vec::new();
    for (name, _) in regions {
        clients.push((name, cluster.client(name).await));
    }
    for number in 0..20 {
        for (name, client) in &clients {
            let keys = client.namespace("default");
            keys.put(format!("{name}{number}"), *name).await.unwrap();
            keys.put(format!("shared{number}"), *name).await.unwrap();
        }
    }
    let [us, eu, ap] = [0, 1, 2].map(|index: usize| clients[index].1.namespace("default"));
    wait_until_equal([&us, &eu, &ap], 80).await;
    wait_until("the summaries are equal", async || {
        let mut summaries = Vec::new();
        for (_, client) in &clients {
            let shards = client.admin().summarize_namespace("default").await.unwrap().shards;
            let rows = shards.into_iter().map(|row| (row.frontier, row.root));
            summaries.push(rows.collect::<Vec<_>>());
        }
        assert!(summaries[0].iter().all(|(_, root)| *root != 0));
        summaries[0].len() == 2 && summaries[0] == summaries[1] && summaries[1] == summaries[2]
    })
    .await;

    // Once the relay is established, each change crosses each link once: `us` and `ap` both receive
    // the 44 changes of the two other regions from `eu`.
    let received = async || {
        let mut counts = [0, 0];
        for (count, client) in counts.iter_mut().zip([&clients[0].1, &clients[2].1]) {
            let links = client.admin().list_links(Some("eu")).await.unwrap().links;
            let links = links.iter().filter(|link| link.namespace == "default");
            *count = links.map(|link| link.received_events).sum::<u64>();
        }
        counts
    };
    let before = received().await;
    for number in 0..20 {
        for (name, client) in &clients {
            client.namespace("default").put(format!("{name}{number}"), "again").await.unwrap();
        }
    }
    let wait_for_changes = async |count: u64| {
        let has_all =
            async || received().await.iter().zip(before).all(|(now, it)| it + count <= *now);
        wait_until("us and ap have all changes", has_all).await;
    };
    wait_for_changes(40).await;
    // Links keep the order within a shard, so a repeated change arrives before these.
    for (name, client) in &clients {
        for key in [0, 1].map(|shard| key_in(ShardId(shard), &format!("last of {name}"))) {
            client.namespace("default").put(key, "v").await.unwrap();
        }
    }
    wait_until_equal([&us, &eu, &ap], 86).await;
    wait_for_changes(44).await;
    assert_eq!(received().await, before.map(|count| count + 44), "a change was sent twice");

    // `eu` also relays the reports that deletions and `ack_regions` wait for.
    us.put("everywhere", "v").ack_regions(2).await.unwrap();
    us.delete("everywhere").await.unwrap();
    ap.delete("us1").await.unwrap();
    wait_until_no_tombstones(&[&clients[0].1, &clients[1].1, &clients[2].1]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tombstones_are_collected_once_every_region_has_them() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, frequent_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let keys = us.namespace("default");
    for number in 0..20 {
        keys.put(format!("k{number}"), "v").await.unwrap();
    }
    wait_for_keys(&eu, "default", 20).await;
    cluster.nodes[1].stop().await;
    for number in 0..20 {
        keys.delete(format!("k{number}")).await.unwrap();
    }
    cluster.nodes[0].wait_for_passes("cleanup", 8).await;
    let rows = us.admin().list_tombstones(Some("default")).await.unwrap().tombstones;
    assert_eq!(rows.iter().map(|row| row.count).sum::<u64>(), 20);
    assert!(rows.iter().flat_map(|row| &row.waits_for_regions).all(|it| it == "eu"), "{rows:?}");
    assert!(rows.iter().any(|row| !row.waits_for_regions.is_empty()), "{rows:?}");

    let eu = cluster.start_region("eu").await;
    wait_until_no_tombstones(&[&us, &eu]).await;
    for client in [&us, &eu] {
        assert!(client.namespace("default").scan().collect().await.unwrap().is_empty());
        let shards = all_summaries(client, "default").await;
        assert_eq!(shards.iter().map(|row| row.root).collect::<Vec<_>>(), [0, 0]);
    }
    // A collected key can be written again.
    eu.namespace("default").put("k1", "again").await.unwrap();
    wait_until("us has the write", async || {
        keys.get("k1").await.is_ok_and(|got| got.value().is_some_and(|value| value == "again"))
    })
    .await;
    cluster.stop().await;
}
