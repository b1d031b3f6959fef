//! Nodes that restart, are killed or lose their disks lose no acknowledged write.

use tempfile::TempDir;
use tombolo_client::Client;
use tombolo_proto::v1::{ListShardsRequest, cluster_service_client::ClusterServiceClient};
use tombolo_testing::{
    Cluster, Server, Writing, connect, wait_for_nodes, wait_for_voters, wait_until,
    wait_until_ready,
};

async fn put(client: &Client, key: &str) {
    client.namespace("default").put(key.to_owned(), "value").await.expect("written");
}

async fn has(client: &Client, key: &str) -> bool {
    let read = client.namespace("default").get(key.to_owned()).await;
    read.is_ok_and(|read| !read.versions.is_empty())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_while_each_node_restarts_and_no_data_is_lost() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    for number in 0..50 {
        keys.put(format!("k{number}"), number.to_string()).await.unwrap();
    }
    for index in 0..3 {
        cluster.nodes[index].stop().await;
        keys.put(format!("without-{index}"), "1").await.unwrap();
        cluster.nodes[index].start().await;
        cluster.wait_ready().await;
    }
    let all = keys.scan().collect().await.unwrap();
    assert_eq!(all.len(), 53);
    cluster.stop().await;
}

#[tokio::test]
async fn a_region_grows_from_one_node_and_replaces_a_lost_disk() {
    let data = TempDir::new().expect("a directory");
    let root = data.path();
    let mut first = Server::start(root.join("a"), None);
    let client = first.client().await;
    put(&client, "alone").await;

    let writing = Writing::start(&client);
    let second = Server::start(root.join("b"), Some(&first));
    wait_for_nodes(&client, 2).await;
    // It will not vote before there is a third one.
    wait_until_ready(&client, 2).await;
    let mut third = Server::start(root.join("c"), Some(&second));
    wait_for_nodes(&client, 3).await;
    wait_until_ready(&client, 3).await;
    // A client could ask another node, which may not know it yet.
    let node = ClusterServiceClient::connect(format!("http://{}", third.address())).await;
    let shards = node.expect("connected").list_shards(ListShardsRequest::default()).await;
    let shards = shards.expect("shards").into_inner().shards;
    assert!(shards.iter().all(|shard| shard.voters.contains(&3)), "it is ready, but does not vote");
    wait_for_voters(&client, &[1, 2, 3]).await;
    put(&client, "grown").await;
    writing.finish().await;

    // A lost disk: the same machine starts again, empty.
    third.kill().await;
    let old_disk = root.join("old");
    std::fs::rename(&third.data_dir, &old_disk).expect("moved");
    let ports = third.ports();
    let mut fourth = Server::start_at(root.join("d"), ports, Some(&first));
    wait_for_voters(&client, &[1, 2, 4]).await;
    put(&client, "after").await;

    // The region tolerates the loss of its first node, and the new one has all data.
    first.kill().await;
    let client = connect(vec![second.address(), fourth.address()]).await;
    for key in ["alone", "grown", "after"] {
        wait_until("the others have taken over", async || has(&client, key).await).await;
    }

    // The replaced node must not return with its old disk.
    fourth.kill().await;
    let mut first = Server::start_at(first.data_dir.clone(), first.ports(), None);
    wait_until("a majority is back", async || has(&client, "after").await).await;
    let mut returned = Server::start(old_disk, None);
    let log = returned.failure().await;
    assert!(log.contains("node 3 was removed from its region"), "{log}");
    first.kill().await;
}

#[tokio::test]
async fn the_second_node_can_fail_without_stopping_the_region() {
    let data = TempDir::new().expect("a directory");
    let mut first = Server::start(data.path().join("a"), None);
    let client = first.client().await;
    let mut second = Server::start(data.path().join("b"), Some(&first));
    wait_until("node 2 learns every shard", async || {
        let shards = client.admin().list_shards().await.unwrap_or_default();
        !shards.is_empty() && shards.iter().all(|it| it.voters == [1] && it.learners == [2])
    })
    .await;
    wait_until_ready(&client, 2).await;
    second.kill().await;
    let is_reported = async || first.log().contains("a node does not respond");
    wait_until("the log reports the loss", is_reported).await;
    for number in 0..20 {
        put(&client, &format!("key-{number}")).await;
    }
    // Now it has no sample of the other clock, as five minutes after the loss.
    first.restart().await;
    put(&client, "after-restart").await;
}
