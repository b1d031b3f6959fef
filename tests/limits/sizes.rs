//! The keys and bytes of namespaces.

use std::time::Duration;

use futures::future::join_all;
use tombolo::config::Config;
use tombolo_client::{
    Client, Operations,
    proto::{DataSize, Rule, Verb},
};
use tombolo_testing::{
    Certificates, Cluster, US_AND_EU, connect_with, create_user, frequent_cleanup, grant, metric,
    metrics, wait_until,
};

async fn wait_for_size(client: &Client, name: &str, keys: u64, bytes: u64) {
    let expected = Some(DataSize { keys, bytes, estimated: false });
    wait_until(&format!("{name} has {keys} keys and {bytes} bytes"), async || {
        let sizes = client.admin().namespace_sizes([name]).await.expect("sizes");
        sizes.first().and_then(|size| size.total) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sizes_follow_writes_expiry_other_regions_restarts_and_deleted_namespaces() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, frequent_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.admin().create_namespace("tags", Rule::Set).await.unwrap();
    let (keys, tags) = (us.namespace("default"), us.namespace("tags"));
    for (key, value) in [("a", "replaced"), ("a", "1"), ("bb", "22"), ("gone", "x")] {
        keys.put(key, value).await.unwrap();
    }
    keys.delete("gone").await.unwrap();
    keys.put("expires", "x").ttl(Duration::from_millis(1)).await.unwrap();
    for key in ["a", "b", "c"] {
        tags.mutate(key, Operations::new().insert_all(["x", "y"])).await.unwrap();
    }
    tags.mutate("c", Operations::new().remove_all(["x", "y"])).await.unwrap();

    let check = async |client: &Client| {
        wait_for_size(client, "default", 2, 6).await;
        // Four elements: a key, an entry, and three bytes between them.
        wait_for_size(client, "tags", 2, 4 * 5).await;
    };
    check(&us).await;
    check(&eu).await;
    cluster.node("us").stop().await;
    let us = cluster.start_region("us").await;
    check(&us).await;
    let node = cluster.node("us");
    assert_eq!(metric(node, "tombolo_namespace_keys{namespace=\"tags\"}").await, 2.0);
    assert_eq!(metric(node, "tombolo_namespace_bytes{namespace=\"default\"}").await, 6.0);

    us.admin().delete_namespace("tags", None).await.unwrap();
    assert_eq!(us.admin().namespace_sizes(["tags"]).await.unwrap(), []);
    assert!(!metrics(node).await.contains("\"tags\""));
    us.admin().create_namespace("tags", Rule::Lww).await.unwrap();
    wait_for_size(&us, "tags", 0, 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_installed_a_snapshot_counts_like_the_others() {
    let small_log = |config: &mut Config| {
        config.raft_log.retain_bytes = 1 << 16;
        config.storage.flush_log_bytes = 1 << 16;
        config.raft.balance = false;
    };
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, small_log).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    keys.put("0", "old").await.unwrap();
    let last_log = cluster.nodes[2].running().consensus().groups()[0].metrics().last_log;
    cluster.nodes[2].stop().await;
    wait_until("the others have purged what the node lacks", async || {
        for key in ["0", "1", "2"] {
            keys.put(key, vec![7; 9999]).await.unwrap();
        }
        // The leader keeps its log for ten seconds after the node's last response.
        tokio::time::sleep(Duration::from_millis(250)).await;
        cluster.nodes[..2].iter().all(|node| {
            let purged = node.running().consensus().groups()[0].metrics().purged;
            purged > last_log.map(|index| index + 10)
        })
    })
    .await;
    wait_for_size(&client, "default", 3, 30_000).await;

    cluster.nodes[2].start().await;
    cluster.wait_ready().await;
    wait_until("the node leads, and has the right size", async || {
        cluster.make_leader(2).await;
        // Only the leader reports sizes, and it may change between two reads.
        let counts = cluster.nodes.iter().map(|node| metric(node, "tombolo_namespace_keys"));
        metric(&cluster.nodes[2], "tombolo_namespace_bytes").await == 30_000.0
            && join_all(counts).await == [0.0, 0.0, 3.0]
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_callers_who_may_read_all_keys_of_a_namespace_get_its_size() {
    // Only with certificates can a node ask the others on behalf of a user.
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 3)], 3, |it| certificates.protect(it)).await;
    let client = certificates.client_of(&cluster, "us", "admin").await;
    let names = ["readable", "partly", "writable", "foreign"];
    for name in names {
        client.admin().create_namespace(name, Rule::Lww).await.unwrap();
        client.namespace(name).put("a", "1").await.unwrap();
    }
    let grants = vec![
        grant(Verb::Read, "readable", ""),
        grant(Verb::Read, "partly", "a"),
        grant(Verb::Write, "writable", ""),
    ];
    create_user(&client, "app", grants).await;
    // Each node checks callers against its own replica, which may be behind.
    let security = certificates.security_of("us", "app");
    for address in cluster.addresses("us") {
        wait_until("the node knows the user", async || {
            connect_with(vec![address.clone()], &security, None).await.is_ok()
        })
        .await;
    }
    let app = certificates.client_of(&cluster, "us", "app").await;

    wait_for_size(&app, "readable", 1, 2).await;
    // More than one call takes.
    let asked = (0..100).map(|number| format!("none{number}")).chain(names.map(String::from));
    let sizes = app.admin().namespace_sizes(asked).await.unwrap();
    assert_eq!(sizes.iter().map(|size| &size.name).collect::<Vec<_>>(), ["readable"]);
    cluster.stop().await;
}
