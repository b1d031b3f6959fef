//! Changes of a region's nodes.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tombolo_client::{
    Client,
    proto::{GetClusterRequest, Rule, cluster_service_client::ClusterServiceClient},
};
use tombolo_demo::{latency::Latencies, network::Network};
use tombolo_testing::{Cluster, TestNode, channel, free_address, http_get, wait_until};

/// Waits until the region has a list of its nodes, which it needs to change them.
async fn wait_for_roster(client: &Client) {
    let undrain = async || client.admin().drain_node(1, false).await.is_ok();
    wait_until("the region can change its nodes", undrain).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_endangers_a_majority_is_refused_with_its_shards() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let client = cluster.client("us").await;
    wait_for_roster(&client).await;
    cluster.nodes[1].stop().await;
    // A running node also counts as silent if it responds late.
    wait_until("the refusal names the shards and only node 2", async || {
        let refused = client.admin().remove_node(3, None).await.expect_err("refused");
        assert_eq!(refused.reason(), Some("NODE_NEEDED"));
        refused.to_string().contains("shards 0 and 1 without a majority: node 2 did not respond")
    })
    .await;
    assert_eq!(client.admin().list_nodes().await.unwrap().len(), 3);

    cluster.nodes[1].start().await;
    cluster.wait_ready().await;
    wait_until("all nodes respond", async || {
        let Err(refused) = client.admin().remove_node(3, None).await else { return true };
        assert_eq!(refused.reason(), Some("NODE_NEEDED"), "{refused}");
        false
    })
    .await;
    client.admin().remove_node(3, None).await.expect("an interrupted command can be repeated");
    let unknown = client.admin().remove_node(3, Some(9)).await.expect_err("not a repetition");
    assert_eq!(unknown.reason(), Some("NODE_NOT_FOUND"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_leads_nothing_and_is_not_ready_until_it_is_undrained() {
    let cluster = Cluster::start(&[("us", 3)], 3).await;
    let client = cluster.client("us").await;
    wait_for_roster(&client).await;
    let leads = async || {
        let shards = client.admin().list_shards().await.unwrap();
        shards.iter().any(|shard| shard.leader_node_id == 1)
    };
    wait_until("node 1 leads", leads).await;

    client.admin().drain_node(1, true).await.unwrap();
    wait_until("node 1 reports that it is drained", async || {
        let (status, body) =
            http_get(&cluster.nodes[0].config.listen.http, "/readyz?verbose").await;
        status == 503 && body.contains("an operator has drained")
    })
    .await;
    wait_until("node 1 leads nothing", async || !leads().await).await;
    client.namespace("default").put("k", "v").await.unwrap();

    client.admin().drain_node(1, false).await.unwrap();
    cluster.wait_ready().await;
    wait_until("node 1 leads again", leads).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_shows_a_change_of_the_nodes_once_it_is_acknowledged() {
    // Followers learn of a commit later than the client, because their Raft ports are far away.
    let sides = ["near", "far"].map(str::to_owned);
    let network = Network::new(&sides, &Latencies::uniform(Duration::from_millis(40)));
    let cluster = Cluster::start_prepared(&[("us", 3)], 1, async |nodes: &mut [TestNode]| {
        let mut listed = nodes[0].config.nodes.clone();
        for node in &mut listed {
            let proxy = network.open("near", "far", node.raft.parse().unwrap()).await;
            node.raft = proxy.unwrap().to_string();
        }
        nodes.iter_mut().for_each(|node| node.config.nodes.clone_from(&listed));
    })
    .await;
    let client = cluster.client("us").await;
    wait_for_roster(&client).await;
    let nodes = join_all(cluster.nodes.iter().map(channel)).await;
    for drained in [true, false].repeat(3) {
        // The leader waits for a slow node only for a limited time, which is longer than this.
        wait_until("the change is acknowledged promptly", async || {
            let started_at = Instant::now();
            client.admin().drain_node(3, drained).await.unwrap();
            started_at.elapsed() < Duration::from_millis(700)
        })
        .await;
        let shown = nodes.iter().map(async |node| {
            let described =
                ClusterServiceClient::new(node.clone()).get_cluster(GetClusterRequest {}).await;
            described.unwrap().into_inner().nodes[2].drained
        });
        assert_eq!(join_all(shown).await, [drained; 3]);
    }
    cluster.stop().await;
    network.close().await;
}

/// The configuration files of all nodes have the new addresses, as if a tool had written them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_have_all_moved_find_each_other_through_their_configuration() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let client = cluster.client("us").await;
    wait_for_roster(&client).await;
    client.namespace("default").put("k", "v").await.unwrap();
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    let moved = cluster.nodes[0].config.nodes.clone().into_iter().map(|mut node| {
        for address in [&mut node.client, &mut node.raft, &mut node.link, &mut node.http] {
            *address = free_address();
        }
        node
    });
    let moved: Vec<_> = moved.collect();
    for (node, own) in cluster.nodes.iter_mut().zip(&moved) {
        node.config.nodes.clone_from(&moved);
        let listen = &mut node.config.listen;
        (listen.client, listen.raft) = (own.client.clone(), own.raft.clone());
        (listen.link, listen.http) = (own.link.clone(), own.http.clone());
        node.start().await;
    }
    cluster.wait_ready().await;
    let client = cluster.client("us").await;
    assert_eq!(client.namespace("default").get("k").await.unwrap().versions.len(), 1);
    client.namespace("default").put("k2", "v").await.unwrap();
    cluster.stop().await;
}

/// Waits until a region refuses to create namespaces, and returns the reason.
async fn wait_for_refusal(client: &Client) -> String {
    let (mut attempt, mut text) = (0, String::new());
    wait_until("namespaces are refused", async || {
        attempt += 1;
        let created = client.admin().create_namespace(format!("n{attempt}"), Rule::Siblings).await;
        let Err(error) = created else { return false };
        text = error.to_string();
        error.reason() == Some("NOT_CATALOG_HOME")
    })
    .await;
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_namespace_is_created_while_regions_or_nodes_disagree_on_the_home() {
    let mut cluster = Cluster::start_configured(&[("us", 3), ("eu", 1)], 1, |config| {
        config.catalog.home.clone_from(&config.region);
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let text = wait_for_refusal(&us).await;
    assert!(text.contains("`us` on this node, but `eu` for region `eu`"), "{text}");
    wait_for_refusal(&eu).await;
    us.namespace("default").put("k", "v").await.unwrap();

    let set_home = async |node: &mut TestNode, home: &str| {
        node.stop().await;
        node.config.catalog.home = home.to_owned();
        node.start().await;
    };
    set_home(cluster.node("eu"), "us").await;
    let create = async || us.admin().create_namespace("agreed", Rule::Siblings).await.is_ok();
    wait_until("namespaces are created again", create).await;

    set_home(&mut cluster.nodes[2], "eu").await;
    wait_for_refusal(&us).await;
    cluster.stop().await;
}

/// It would otherwise drop tombstones that the region still needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_knows_the_regions_that_only_other_nodes_have_in_their_configuration() {
    let cluster = Cluster::start_configured(&[("us", 3), ("eu", 1)], 1, |config| {
        if config.region == "us" && config.node_id != 3 {
            config.regions.truncate(1);
        }
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    wait_for_roster(&us).await;
    us.admin().drain_node(3, true).await.unwrap();
    wait_until("node 3 does not lead", async || {
        !cluster.nodes[2].running().consensus().groups()[0].metrics().is_leader
    })
    .await;
    for (from, to, key) in [(&us, &eu, "from us"), (&eu, &us, "from eu")] {
        from.namespace("default").put(key, "v").await.unwrap();
        wait_until("the write arrives", async || {
            to.namespace("default").get(key).await.is_ok_and(|read| !read.versions.is_empty())
        })
        .await;
    }
    cluster.stop().await;
}
