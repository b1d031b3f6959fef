//! Nodes that join, are lost, replaced, drained and removed, started as an operator would.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::StreamExt as _;
use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_client::{Client, ClientConfig, Security, TlsFiles, WatchEvent, proto::NodeState};
use tombolo_testing::{
    SMALL_FILES, Server, TIMEOUT, Writing, connect, connect_with, port_after, server_ports,
    tombolo, wait_for_nodes, wait_for_voters, wait_until, wait_until_ready,
};

async fn put(client: &Client, key: &str) {
    client.namespace("default").put(key.to_owned(), "value").await.expect("written");
}

async fn has(client: &Client, key: &str) -> bool {
    let read = client.namespace("default").get(key.to_owned()).await;
    read.is_ok_and(|read| !read.versions.is_empty())
}

/// Kills a server as soon as its directory has another file, and starts it again, until it has them all.
async fn kill_at_each_new_file(server: &mut Server) {
    fn list(dir: &Path, files: &mut BTreeSet<PathBuf>) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            // RocksDB numbers its files anew at each start.
            if !entry.file_name().to_string_lossy().contains(|it: char| it.is_ascii_digit()) {
                files.insert(entry.path());
            }
            if entry.file_type().is_ok_and(|it| it.is_dir()) {
                list(&entry.path(), files);
            }
        }
    }
    let (mut seen, deadline) = (BTreeSet::new(), std::time::Instant::now() + TIMEOUT);
    while !seen.contains(&server.data_dir.join("peers/roster")) {
        assert!(!server.process.has_ended());
        assert!(std::time::Instant::now() < deadline, "it does not start: {}", server.log());
        let before = seen.len();
        list(&server.data_dir, &mut seen);
        if before < seen.len() {
            server.restart().await;
        }
        std::thread::sleep(Duration::from_micros(200));
    }
}

#[tokio::test]
async fn nodes_that_are_killed_during_their_first_start_start_again() {
    let data = TempDir::new().expect("a directory");
    // With default settings, so that it creates every file.
    let start = |name: &str, join: Option<&Server>| {
        let ports = server_ports();
        Server::start_with(data.path().join(name), ports, &Server::arguments(ports, join))
    };
    let mut first = start("a", None);
    kill_at_each_new_file(&mut first).await;
    let client = first.client().await;
    put(&client, "key").await;
    let mut second = start("b", Some(&first));
    kill_at_each_new_file(&mut second).await;
    wait_until_ready(&client, 2).await;
    wait_for_nodes(&client, 2).await;
}

#[tokio::test]
async fn with_tls_a_node_has_the_number_and_region_of_its_certificate() {
    let data = TempDir::new().expect("a directory");
    let root = data.path();
    let file = |name: &str| root.join("certs").join(name);
    tombolo("cert create --cluster shop --region us:3 --out").arg(file("")).await.succeeds();
    let start = |name: &str, ports, join, node: u64| {
        let (cert, key) = (format!("node-{node}.us.crt"), format!("node-{node}.us.key"));
        let files = [("ca", file("ca.crt")), ("cert", file(&cert)), ("key", file(&key))];
        let settings = files.map(|(key, file)| format!("--set=tls.{key}={}", file.display()));
        let only_on_signal = vec!["--set=tls.reload_interval=1day".to_owned()];
        let mut arguments =
            [Server::arguments(ports, join), settings.to_vec(), only_on_signal].concat();
        arguments.extend(SMALL_FILES.map(str::to_owned));
        Server::start_with(root.join(name), ports, &arguments)
    };
    let mut first = start("a", server_ports(), None, 1);
    let mut second = start("b", server_ports(), Some(&first), 2);

    let files = TlsFiles { ca: file("ca.crt"), identity: None };
    let security = Security::of_client(files).expect("a valid file");
    let security = security.to_server(Some("us.shop.tombolo.internal"));
    let client = connect_with(vec![first.address()], &security, None).await.unwrap();
    let wait_for_nodes = async |expected: [u64; 2]| {
        wait_until(&format!("the nodes are {expected:?}"), async || {
            let Ok(nodes) = client.admin().list_nodes().await else { return false };
            let is_up = nodes.iter().all(|node| node.state() == NodeState::Up);
            is_up && nodes.iter().map(|node| node.node_id).eq(expected)
        })
        .await;
    };
    wait_for_nodes([1, 2]).await;
    put(&client, "key").await;

    second.kill().await;
    let ports = second.ports();
    second = start("b", ports, Some(&first), 2);
    wait_for_nodes([1, 2]).await;

    // A lost disk: the number cannot be used again.
    second.kill().await;
    let log = start("c", ports, Some(&first), 2).failure().await;
    assert!(log.contains("needs a certificate for node 3"), "{log}");
    let _third = start("d", ports, Some(&first), 3);
    wait_for_nodes([1, 3]).await;

    // SIGHUP makes the node read its files again.
    std::fs::write(file("node-1.us.key"), "").expect("written");
    first.process.signal(Signal::HUP);
    wait_until("node 1 reports its damaged key", async || {
        let nodes = client.admin().list_nodes().await.unwrap_or_default();
        nodes.first().is_some_and(|node| !node.certificate_problem.is_empty())
    })
    .await;
}

#[tokio::test]
async fn a_node_is_drained_and_removed_while_clients_write() {
    let data = TempDir::new().expect("a directory");
    let root = data.path();
    let first = Server::start(root.join("a"), None);
    let others = ["b", "c", "d"].map(|name| Server::start(root.join(name), Some(&first)));
    let endpoints = others.iter().chain([&first]).map(Server::address).collect();
    let client = connect(endpoints).await;
    wait_for_nodes(&client, 4).await;
    wait_for_three_voters(&client).await;

    let writing = Writing::start(&client);
    let admin = client.admin();
    admin.drain_node(1, true).await.expect("drained");
    wait_until("node 1 leads nothing", async || {
        let shards = admin.list_shards().await.expect("shards");
        shards.iter().all(|shard| shard.leader_node_id != 1)
    })
    .await;
    admin.remove_node(1, None).await.expect("removed");
    wait_for_voters(&client, &[2, 3, 4]).await;
    writing.finish().await;

    let refused = admin.remove_node(9, None).await.expect_err("there is no node 9");
    assert!(refused.to_string().contains("no node 9"), "{refused}");
}

async fn wait_for_three_voters(client: &Client) {
    wait_until("every shard has three voters", async || {
        let Ok(shards) = client.admin().list_shards().await else { return false };
        shards.iter().all(|shard| shard.voters.len() == 3)
    })
    .await;
}

#[tokio::test]
async fn a_lost_disk_without_join_takes_no_write_and_says_what_to_do() {
    let data = TempDir::new().expect("a directory");
    let first = Server::start(data.path().join("a"), None);
    let client = first.client().await;
    let others = ["b", "c"].map(|name| Server::start(data.path().join(name), Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;

    let [_second, mut third] = others;
    third.kill().await;
    std::fs::remove_dir_all(&third.data_dir).expect("removed");
    // A service manager would also start it again.
    for _ in 0..2 {
        let ports = third.ports();
        let mut empty = Server::start_at(third.data_dir.clone(), ports, None);
        let deadline = Duration::from_millis(500);
        let config =
            ClientConfig { endpoints: vec![empty.address()], deadline, ..Default::default() };
        let writes = async {
            loop {
                if let Ok(client) = Client::connect(config.clone()).await {
                    let written = client.namespace("default").put("lost", "value").await;
                    assert!(written.is_err(), "the empty region accepts writes");
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let log = tokio::select! {
            log = empty.failure() => log,
            () = writes => String::new(),
        };
        // The number depends on which one joined first.
        assert!(log.contains("this is the address of node "), "{log}");
        assert!(log.contains("--join"), "{log}");
    }
}

/// Its file still describes a region of one node.
#[tokio::test]
async fn a_configured_first_node_that_lost_its_disk_does_not_create_its_region_again() {
    let data = TempDir::new().expect("a directory");
    let ports = server_ports();
    let config = format!(
        "cluster_id = \"test\"\nregion = \"us\"\n\
         [[regions]]\nname = \"us\"\nnumber = 1\nlink = [\"{}\"]\n",
        port_after(ports, 2)
    );
    let mut first = Server::start_configured(data.path().join("a"), ports, &config);
    let client = first.client().await;
    let _others = ["b", "c"].map(|name| Server::start(data.path().join(name), Some(&first)));
    wait_for_voters(&client, &[1, 2, 3]).await;

    first.kill().await;
    std::fs::remove_dir_all(&first.data_dir).expect("removed");
    // A service manager would also start it again.
    for _ in 0..2 {
        first.start_again(&[]);
        let log = first.failure().await;
        assert!(log.contains("--join") && !log.contains("node started"), "{log}");
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_region_whose_nodes_all_have_new_addresses_recovers() {
        let data = TempDir::new().expect("a directory");
        let first = Server::start(data.path().join("a"), None);
        let client = first.client().await;
        let [second, third] =
            ["b", "c"].map(|name| Server::start(data.path().join(name), Some(&first)));
        wait_for_voters(&client, &[1, 2, 3]).await;
        let ap = first.add_region(data.path().join("ap"), vec![first.link()], &client).await;
        let other = ap.client().await;
        put(&client, "before").await;

        let mut old = [first, second, third];
        for server in &mut old {
            server.kill().await;
        }
        let confirmation = format!("--set=moved_from={}", port_after(old[0].ports(), 1));
        let start = |dir, join: Option<&Server>| {
            let ports = server_ports();
            let mut arguments = Server::arguments(ports, join);
            arguments.extend(SMALL_FILES.map(str::to_owned));
            arguments.push(confirmation.clone());
            Server::start_with(dir, ports, &arguments)
        };
        let [first, second, third] = old.map(|server| server.data_dir.clone());
        let first = start(first, None);
        let _others = [second, third].map(|dir| start(dir, Some(&first)));

        let client = first.client().await;
        put(&client, "after").await;
        assert!(has(&client, "before").await);
        wait_until("all nodes are up", async || {
            let nodes = client.admin().list_nodes().await.unwrap_or_default();
            nodes.len() == 3 && nodes.iter().all(|node| node.state() == NodeState::Up)
        })
        .await;
        // The configuration of the other region has an old address.
        wait_until("the other region follows", async || has(&other, "after").await).await;
    }

    #[tokio::test]
    async fn clients_and_links_continue_when_all_original_nodes_are_replaced() {
        let data = TempDir::new().expect("a directory");
        let mut first = Server::start(data.path().join("a"), None);
        let client = first.client().await;
        let ap = first.add_region(data.path().join("ap"), vec![first.link()], &client).await;
        let other = ap.client().await;
        let writing = Writing::start(&client);
        // No redirect tells this client about the new nodes.
        let watch = first.client().await.namespace("default").watch().prefix("after");
        let mut events = watch.checkpoint_interval(Duration::from_millis(500)).stream();
        events.next().await.expect("an item").expect("the watch has begun");
        let watching = tokio::spawn(async move {
            while !matches!(
                events.next().await.expect("an item").expect("it continues").event,
                WatchEvent::Change(_)
            ) {}
        });
        let _others =
            ["b", "c", "d"].map(|name| Server::start(data.path().join(name), Some(&first)));
        wait_for_nodes(&client, 4).await;
        wait_for_three_voters(&client).await;
        client.admin().remove_node(1, None).await.expect("removed");
        wait_for_voters(&client, &[2, 3, 4]).await;
        assert!(first.process.end().await.is_success(), "{}", first.log());
        let log = first.log();
        assert!(log.contains("node 1 was removed from its region"), "{log}");

        put(&client, "after").await;
        writing.finish().await;
        wait_until("the other region follows", async || has(&other, "after").await).await;
        let watched = tokio::time::timeout(TIMEOUT, watching).await;
        watched.expect("the watch gets the write").expect("the watch does not fail");
        put(&other, "back").await;
        wait_until("its writes arrive", async || has(&client, "back").await).await;
    }
}
