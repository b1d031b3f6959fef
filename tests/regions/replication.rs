//! Replication between regions: addresses, namespaces, expiry and paused links.

use std::time::Duration;

use tombolo_client::{Client, proto};
use tombolo_demo::network::Partition;
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_testing::{
    Cluster, US_AND_EU, all_summaries, channel, frequent_cleanup, values, wait_until,
};
use tonic_types::StatusExt;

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
