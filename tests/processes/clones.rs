//! Copies of a node's disk or settings beside their original.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tombolo_client::proto::Membership;
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_testing::{
    Cluster, SMALL_FILES, Server, SplitStep, TestNode, US_AND_EU, connect, copy_dir, encrypted,
    files_with, free_address, has_membership, in_time, port_after, server_ports, tombolo,
    wait_for_membership, wait_for_nodes, wait_until, world::marker,
};

/// The only node of a region, at other addresses. Unlike a server, it does not look for its original before
/// it starts.
fn elsewhere(original: &TestNode, data_dir: PathBuf) -> TestNode {
    let mut config = original.config.clone();
    let (listen, node) = (&mut config.listen, &mut config.nodes[0]);
    for (bound, advertised) in [
        (&mut listen.client, &mut node.client),
        (&mut listen.raft, &mut node.raft),
        (&mut listen.link, &mut node.link),
        (&mut listen.http, &mut node.http),
    ] {
        *bound = free_address();
        advertised.clone_from(bound);
    }
    config.data_dir = data_dir;
    TestNode { config, node: None, starts_later: false }
}

async fn wait_for_output(node: &TestNode, line: &str, text: &str) {
    let output = async || tombolo(line).at(&node.config.listen.client).await.text();
    wait_until(&format!("`{line}` says `{text}`"), async || output().await.contains(text)).await;
}

#[tokio::test]
async fn a_copy_acknowledges_nothing_in_the_name_of_its_original() {
    let (mut cluster, ..) = Cluster::start_pair(1).await;
    cluster.command("eu", "put before v --ack-regions 1").await.succeeds();
    let image = cluster.node("eu").stop_and_back_up().await;
    cluster.start_region("eu").await;
    let mut copy = elsewhere(cluster.node("eu"), image);
    // With no new Raft address to report, only the other region can notice it.
    copy.config.nodes[0].raft.clone_from(&cluster.node("eu").config.nodes[0].raft);
    copy.start().await;
    wait_for_output(&copy, "ctl link list", "takes this node for a copy").await;

    cluster.node("eu").stop().await;
    assert!(!cluster.command("us", "put alone v --ack-regions 1 --timeout 5s").await.is_success());
    cluster.start_region("eu").await;
    cluster.command("eu", "put after v --ack-regions 1").await.succeeds();
    copy.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_old_image_at_a_new_address_replaces_its_region_only_in_a_recovery() {
    let (mut cluster, us, _) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    let image = cluster.node("eu").stop_and_back_up().await;
    cluster.start_region("eu").await;
    cluster.command("eu", "put later v --ack-regions 1").await.succeeds();
    cluster.node("eu").stop().await;
    let mut copy = elsewhere(cluster.node("eu"), image);
    copy.start().await;
    wait_for_output(&copy, "put a v", "COUNTERS_WENT_BACK").await;
    cluster.node("us").wait_for_passes("pullers", 8).await;
    assert!(has_membership(&us, "eu", Membership::Active).await);

    cluster.command("us", "ctl region recover eu --wait").await.succeeds();
    tombolo("put b v --ack-regions 1").at(&copy.config.listen.client).await.succeeds();
    copy.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_moved_region_survives_the_start_of_its_old_disk() {
    let (mut cluster, us, _) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    let image = cluster.node("eu").stop_and_back_up().await;
    let mut moved = elsewhere(cluster.node("eu"), image);
    // Both addresses are given.
    cluster.node("us").stop().await;
    cluster.node("us").config.regions[1].link.push(moved.config.listen.link.clone());
    cluster.start_region("us").await;
    moved.start().await;
    let address = moved.config.listen.client.clone();
    tombolo("put a v --ack-regions 1 --timeout 60s").at(&address).await.succeeds();

    cluster.node("eu").start().await;
    wait_for_output(cluster.node("eu"), "put b v", "COUNTERS_WENT_BACK").await;
    // The link reopens at the configured address.
    cluster.command("us", "ctl link pause eu").await.succeeds();
    cluster.node("us").wait_for_passes("pullers", 2).await;
    cluster.command("us", "ctl link resume eu").await.succeeds();
    tombolo("put c v --ack-regions 1 --timeout 60s").at(&address).await.succeeds();
    assert!(has_membership(&us, "eu", Membership::Active).await);
    moved.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_copy_that_has_missed_its_original_at_the_start_stops_later() {
    let mut cluster = Cluster::start(&[("eu", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let image = cluster.node("eu").stop_and_back_up().await;
    cluster.start_region("eu").await;
    let mut copy = elsewhere(cluster.node("eu"), image);
    copy.start().await;
    let failure = in_time("the copy fails", copy.running().failed()).await;
    assert!(failure.contains("a copy of node 1"), "{failure}");
    copy.stop().await;
    cluster.stop().await;
}

/// Starts a server with the file of `eu`, and addresses of its own.
fn detached(cluster: &mut Cluster, data_dir: PathBuf) -> Server {
    let mut config = "cluster_id = 'test'\nregion = 'eu'\nshards = 1\njoin = true\n".to_owned();
    config += "detach_as = 'staging'\n[placement]\nmax_disk_percent = 100\n";
    if let Some(file) = &cluster.node("eu").config.storage.key_file {
        config += &format!("[storage]\nkey_file = '{}'\n", file.display());
    }
    for region in &cluster.node("eu").config.regions {
        let (name, number, link) = (&region.name, region.number, &region.link);
        config += &format!("[[regions]]\nname = '{name}'\nnumber = {number}\nlink = {link:?}\n");
    }
    Server::start_configured(data_dir, server_ports(), &config)
}

#[tokio::test]
async fn a_detached_disk_or_backup_writes_every_namespace_alone() {
    let (mut cluster, us, _) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    for line in [
        "ctl namespace create orders",
        "ctl namespace update orders --home us --wait",
        "ctl namespace create stock --rule bounded",
        "put k real -n orders --ack-regions 1",
        "mutate k add=10 -n stock --ack-regions 1",
    ] {
        cluster.command("us", line).await.succeeds();
    }
    let image = cluster.node("eu").stop_and_back_up().await;
    let (backups, empty) = (image.with_file_name("backups"), image.with_file_name("empty"));
    cluster.start_region("eu").await;
    cluster.command("eu", "backup create").arg(&backups).await.succeeds();

    let cloned = detached(&mut cluster, image);
    wait_for_membership(&cloned.client().await, "us", Membership::Removed).await;
    let restored = detached(&mut cluster, empty);
    restored.client().await;
    restored.command("backup restore --rehome").arg(&backups).await.succeeds();
    for mut copy in [cloned, restored] {
        copy.restart().await;
        assert_eq!(copy.client().await.cluster().await.unwrap().cluster_id, "staging");
        copy.command("get k -n orders -o raw").await.shows("real");
        for line in
            ["put k fake -n orders", "mutate k add=-10 -n stock", "ctl namespace create new"]
        {
            copy.command(line).words("--timeout 60s").await.succeeds();
        }
    }
    cluster.command("eu", "put after v --ack-regions 1").await.succeeds();
    cluster.command("us", "get k -n orders -o raw").await.shows("real");
    assert!(has_membership(&us, "us", Membership::Active).await);
    cluster.stop().await;
}

/// Starts a server, and expects the code after which the systemd unit does not restart it.
async fn assert_refused(data_dir: &Path, arguments: &str, problem: &str) {
    let mut unit = include_str!("../../packaging/tombolo.service").lines();
    let code = unit.find_map(|line| line.strip_prefix("RestartPreventExitStatus=")).unwrap();
    let server = tombolo("server --data-dir").arg(data_dir).args(SMALL_FILES).words(arguments);
    server.await.fails(code.parse().unwrap(), problem);
}

#[tokio::test]
async fn a_copy_of_a_node_never_takes_the_place_of_its_running_original() {
    let data = TempDir::new().unwrap();
    let mut first = Server::start(data.path().join("first"), None);
    let client = first.client().await;
    let second = Server::start(data.path().join("second"), Some(&first));
    wait_for_nodes(&client, 2).await;
    second.client().await;

    // What a copy sends that cannot reach its original.
    let ports = server_ports();
    let [client, raft, link, http] = [0, 1, 2, 3].map(|offset| port_after(ports, offset));
    let moved = internal::JoinRequest {
        directory: std::fs::read_to_string(second.data_dir.join("joined")).unwrap(),
        addresses: Some(internal::NodeAddresses { client, raft, link, http }),
        level: tombolo_core::level::NEWEST,
        is_member: true,
        ..Default::default()
    };
    let leader = format!("http://{}", port_after(first.ports(), 1));
    let channel = tonic::transport::Endpoint::try_from(leader).unwrap().connect_lazy();
    let refusal = NodeServiceClient::new(channel).join(moved).await.unwrap_err();
    assert!(refusal.message().contains("a copy of node 2"), "{refusal}");

    first.kill().await;
    let (image, listen) = (data.path().join("image"), format!("--listen={ports}"));
    copy_dir(&first.data_dir, &image);
    let in_place = format!("--listen={} --set=detach_as=staging", first.ports());
    assert_refused(&first.data_dir, &in_place, "if this is that node, remove detach_as").await;
    first.start_again(&[]);
    let name = first.client().await.cluster().await.unwrap().cluster_id;
    assert_refused(&image, &listen, "this data directory is a copy").await;
    first.kill().await;
    assert_refused(&image, &listen, "this data directory is a copy").await;
    assert_refused(&image, &format!("{listen} --set=detach_as={name}"), "another name").await;

    let arguments = [listen.as_str(), "--set=detach_as=staging", SMALL_FILES[0], SMALL_FILES[1]];
    let mut copy = Server::start_with(image.clone(), ports, &arguments.map(str::to_owned));
    let nodes = connect(vec![copy.address()]).await.cluster().await.unwrap().nodes;
    let addresses = Vec::from_iter(nodes.into_iter().map(|node| node.client_address));
    assert_eq!(addresses, [copy.address(), String::new()]);
    copy.kill().await;
    assert_refused(&image, &listen, "belongs to cluster `staging`").await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_detached_disk_finishes_its_split_alone_and_stays_encrypted() {
        for step in [SplitStep::Seal, SplitStep::Replace] {
            let mut cluster = Cluster::start_configured(&US_AND_EU, 1, encrypted).await;
            cluster.wait_for_newest_level().await;
            let value = marker();
            cluster.command("us", &format!("put k {value} --ack-regions 1")).await.succeeds();
            cluster.suspend_splits_before("eu", Some(step));
            cluster.begin_split(2).await;
            cluster.wait_until_suspended("eu").await;
            let image = cluster.node("eu").stop_and_back_up().await;
            cluster.start_region("eu").await;

            let mut copy = detached(&mut cluster, image.clone());
            let client = copy.client().await;
            wait_for_membership(&client, "us", Membership::Removed).await;
            copy.command("ctl shards split 2 --wait --timeout 60s").await.succeeds();
            copy.command("get k -o raw").await.shows(&value);
            copy.command("put k fake").await.succeeds();
            copy.kill().await;
            assert_eq!(files_with(&image, None, &[&value]), [] as [PathBuf; 0]);

            cluster.wait_for_split("eu", 2).await;
            cluster.command("eu", "get k -o raw").await.shows(&value);
            cluster.stop().await;
        }
    }
}
