//! Replication between regions: convergence, relaying, deletions, expiry and paused links.

use std::time::Duration;

use tombolo_client::{Client, Consistency, Keyspace, proto};
use tombolo_core::ShardId;
use tombolo_demo::network::Partition;
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_testing::{
    Cluster, US_AND_EU, all_summaries, assert_reason, channel, free_address, frequent_cleanup,
    values, wait_for_keys, wait_for_namespace, wait_until, wait_until_no_tombstones, world::key_in,
};
use tonic_types::StatusExt;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_of_regions_contains_the_client_addresses_of_their_nodes() {
    let cluster = Cluster::start(&[("us", 1), ("eu", 2)], 1).await;
    let us = cluster.client("us").await;
    wait_until("us lists the addresses of all nodes", async || {
        let listed = us.admin().list_regions().await.unwrap().regions;
        listed.iter().all(|it| it.client_addresses == cluster.addresses(&it.name))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_region_can_create_and_delete_namespaces_for_all() {
    let (cluster, us, eu) = Cluster::start_pair(4).await;
    let created = eu.admin().create_namespace("orders", proto::Rule::Lww).await.unwrap();
    eu.namespace("orders").put("k", "1").await.unwrap();
    let again = us.admin().create_namespace("orders", proto::Rule::Lww).await.unwrap_err();
    assert_eq!(again.reason(), Some("NAMESPACE_EXISTS"));
    // A repeated request has the first result in every region.
    let client = us.next_request_id().client;
    let create = async |index: usize, number, rule: proto::Rule| {
        let rule = i32::from(rule);
        let namespace = proto::Namespace { name: "once".into(), rule, ..Default::default() };
        let request = proto::CreateNamespaceRequest {
            namespace: Some(namespace),
            request_id: Some(proto::RequestId { client, number }),
            ack_regions: 1,
            ..Default::default()
        };
        let mut stub = NamespaceServiceClient::new(channel(&cluster.nodes[index]).await);
        stub.create_namespace(request).await.map(|reply| reply.into_inner().namespace)
    };
    let first = create(0, 1, proto::Rule::Lww).await.unwrap();
    eu.namespace("once").put("k", "1").await.unwrap();
    assert_eq!(create(1, 1, proto::Rule::Lww).await.unwrap(), first);
    assert!(create(1, 2, proto::Rule::Lww).await.unwrap_err().message().contains("exists"));
    let other = create(1, 1, proto::Rule::Siblings).await.unwrap_err();
    assert!(other.message().contains("other settings"), "{other}");
    us.admin().delete_namespace("once", None).await.unwrap();

    let listed = us.admin().list_namespaces().await.unwrap();
    let names: Vec<_> = listed.iter().map(|namespace| namespace.name.as_str()).collect();
    assert_eq!(names, ["default", "orders"]);
    let keys = us.namespace("orders");
    wait_until("us has the write", async || {
        keys.get("k").await.is_ok_and(|got| got.value().is_some())
    })
    .await;

    us.admin().delete_namespace("orders", None).await.unwrap();
    let deleted = us.namespace("orders").get("k").await.unwrap_err();
    assert_eq!(deleted.reason(), Some("NAMESPACE_NOT_FOUND"));
    let second = us.admin().create_namespace("orders", proto::Rule::Lww).await.unwrap();
    assert!(created.id < second.id, "ids are never reused");
    assert!(us.namespace("orders").get("k").await.unwrap().value().is_none());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_a_namespace_without_a_response_has_an_unknown_outcome() {
    let regions = [("us", 1), ("eu", 1)];
    let (cluster, network) = Cluster::start_with_network(&regions, 1, |_| {}).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let mut stub = NamespaceServiceClient::new(channel(&cluster.nodes[1]).await);
    let mut attempt = 0;
    // The request or the error can be too late for the short deadline.
    wait_until("a namespace is created although its outcome is unknown", async || {
        attempt += 1;
        // This also opens the connection from eu to us.
        eu.admin().create_namespace(format!("first{attempt}"), proto::Rule::Lww).await.unwrap();
        // The request of eu arrives, but the response is lost.
        network.partition("us", "eu", Partition { reset: false, one_way: true }).unwrap();
        let name = format!("second{attempt}");
        let namespace = Some(proto::Namespace { name: name.clone(), ..Default::default() });
        let request = proto::CreateNamespaceRequest { namespace, ..Default::default() };
        let mut request = tonic::Request::new(request);
        request.set_timeout(Duration::from_secs(2));
        let status = stub.create_namespace(request).await.unwrap_err();
        network.heal();
        let Some(info) = status.get_details_error_info() else { return false };
        assert_eq!(
            (info.reason.as_str(), info.metadata["write"].as_str()),
            ("OUTCOME_UNKNOWN", "may stand")
        );
        us.admin().list_namespaces().await.unwrap().iter().any(|it| it.name == name)
    })
    .await;
    cluster.stop().await;
    network.close().await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_values_are_hidden_and_removed_in_every_region() {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start_configured(&US_AND_EU, 2, frequent_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let keys = us.namespace("default");
    for number in 0..20 {
        keys.put(format!("k{number}"), "v").ttl(HOUR).await.unwrap();
    }
    keys.put("stays", "v").await.unwrap();
    keys.put("renewed", "v").ttl(HOUR).await.unwrap();
    keys.put("renewed", "w").await.unwrap();
    let count = async |client: &Client| values(client, "default").await.len();
    wait_until("eu has all keys", async || count(&eu).await == 22).await;
    let roots = async |client: &Client| {
        let shards = all_summaries(client, "default").await;
        shards.into_iter().map(|row| (row.frontier, row.root)).collect::<Vec<_>>()
    };
    let before = roots(&us).await;
    for node in &cluster.nodes {
        node.running().clock().set_offset_ms(2 * 3_600_000);
    }
    wait_until("the values expire", async || count(&us).await == 2 && count(&eu).await == 2).await;
    wait_until("neither tombstones nor expired values are left", async || {
        let mut left = 0;
        for client in [&us, &eu] {
            left += client.admin().list_tombstones(None).await.unwrap().tombstones.len();
        }
        let (in_us, in_eu) = (roots(&us).await, roots(&eu).await);
        left == 0 && in_us != before && in_us == in_eu && in_us.len() == 2
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_stays_paused_across_restarts_until_it_is_resumed() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    let phase = async |client: &Client| {
        let links = client.admin().list_links(None).await.unwrap().links;
        let mut phases: Vec<_> = links.iter().map(proto::Link::phase).collect();
        phases.dedup();
        phases
    };
    wait_until("links stream", async || phase(&us).await == [proto::LinkPhase::Streaming]).await;
    us.admin().pause_link("eu").await.unwrap();
    wait_until("us is paused", async || phase(&us).await == [proto::LinkPhase::Paused]).await;
    eu.namespace("default").put("k", "from eu").await.unwrap();
    us.namespace("default").put("l", "from us").await.unwrap();
    wait_until("the link of eu continues", async || {
        eu.namespace("default").get("l").await.unwrap().value().is_some()
    })
    .await;
    cluster.node("us").stop().await;
    let us = cluster.start_region("us").await;
    wait_until("us is paused again", async || phase(&us).await == [proto::LinkPhase::Paused]).await;
    assert!(us.namespace("default").get("k").await.unwrap().value().is_none());
    us.admin().limit_link("eu", 1 << 20).await.unwrap();
    us.admin().resume_link("eu").await.unwrap();
    wait_until("us has the write", async || {
        us.namespace("default").get("k").await.unwrap().value().is_some()
    })
    .await;
    let unknown = us.admin().pause_link("mars").await.unwrap_err();
    assert_eq!(unknown.reason(), Some("REGION_NOT_FOUND"));
    cluster.stop().await;
}
