//! Regions that get placement through an upgrade.

use std::{net::SocketAddr, path::Path};

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_client::{Client, proto::NodeState};
use tombolo_testing::{
    Cluster, Invocation, Process, SMALL_FILES, Writing, at_level, connect, metric_at, port_after,
    program, server_ports, wait_for_voters, wait_until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_placed_until_the_upgrade_is_finished_and_five_voters_become_five_replicas() {
    let mut cluster = Cluster::start_configured(&[("us", 5)], 2, |config| {
        at_level(config, 2);
        config.zone = Some(format!("zone-{}", config.node_id % 3));
    })
    .await;
    cluster.join("us", "zone-0").await;
    let client = cluster.client("us").await;
    let writing = Writing::start(&client);
    let has_copies = async || cluster.nodes[5].placement().await.stable;
    cluster.wait_in("us", "the new node has every shard", has_copies).await;
    let refused = client.admin().set_replicas(3).await.unwrap_err();
    assert_eq!(refused.reason(), Some("UPGRADE_NEEDED"));
    assert_eq!(cluster.roster("us").placement, Default::default());
    assert!(cluster.nodes.iter().all(|node| node.replicas().len() == 2));

    finish(&client).await;
    cluster.wait_for_placement("us").await;
    let roster = cluster.roster("us");
    assert!(roster.has_zones() && roster.placement.replicas == 5, "{roster:?}");
    assert_eq!(cluster.nodes.iter().filter(|node| node.replicas().len() == 2).count(), 5);
    writing.finish().await;
    cluster.stop().await;
}

/// A running node also counts as silent if it responds late.
async fn finish(client: &Client) {
    let finish = async || client.admin().finish_upgrade().await.is_ok();
    wait_until("the upgrade is finished", finish).await;
}

/// Server processes that can each run either of two programs.
struct Region {
    servers: Vec<(SocketAddr, Process)>,
    dir: TempDir,
}

impl Region {
    fn spawn(&self, program: &Path, ports: SocketAddr) -> Process {
        let first = self.servers.first().map(|it| it.0).filter(|first| *first != ports);
        let join = first.map(|first| format!("--join={}", port_after(first, 1)));
        let line = format!("server --listen={ports} --data-dir={ports}");
        Invocation::of(program).words(&line).args(SMALL_FILES).args(join).dir(&self.dir).spawn()
    }

    async fn add(&mut self, program: &Path) {
        let ports = server_ports();
        let server = self.spawn(program, ports);
        server.wait_for_output("node started").await;
        self.servers.push((ports, server));
    }

    async fn restart(&mut self, index: usize, program: &Path) {
        let _ = self.servers[index].1.end_with(Signal::TERM).await;
        self.servers[index].1 = self.spawn(program, self.servers[index].0);
    }

    /// Restarts one node after the other with a program.
    async fn roll(&mut self, program: &Path, client: &Client, writing: &mut Writing) {
        for index in 0..self.servers.len() {
            self.restart(index, program).await;
            wait_until("all nodes are up", async || {
                let nodes = client.admin().list_nodes().await;
                nodes.is_ok_and(|nodes| nodes.iter().all(|it| it.state() == NodeState::Up))
            })
            .await;
            writing.wait_for_more().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs the program of release 0.3 in TOMBOLO_0_3, which scripts/upgrade-test builds"]
async fn five_nodes_of_release_0_3_are_upgraded_under_load_and_can_go_back_until_the_finish() {
    let old = Path::new(&std::env::var_os("TOMBOLO_0_3").unwrap()).canonicalize().unwrap();
    let (new, mut region) =
        (program(), Region { servers: Vec::new(), dir: TempDir::new().unwrap() });
    for _ in 0..5 {
        region.add(&old).await;
    }
    let client = connect(region.servers.iter().map(|it| it.0.to_string()).collect()).await;
    wait_for_voters(&client, &[1, 2, 3, 4, 5]).await;
    let mut writing = Writing::start(&client);
    for program in [&new, &old, &new] {
        region.roll(program, &client, &mut writing).await;
    }
    assert!(!client.admin().placement().await.unwrap().placed);

    finish(&client).await;
    let is_stable_with = async |replicas: u32| {
        let placement = client.admin().placement().await;
        placement.is_ok_and(|it| it.stable && it.replicas == replicas)
    };
    wait_until("each shard has five hosts", async || is_stable_with(5).await).await;
    let http = port_after(region.servers[4].0, 3);
    assert_eq!(metric_at(&http, "tombolo_store_format").await, 11.0);
    region.restart(4, &old).await;
    assert!(!region.servers[4].1.end().await.is_success());
    let log = region.servers[4].1.output();
    assert!(log.contains("data format 11 is newer than 9") && !log.contains("damage"), "{log}");

    region.restart(4, &new).await;
    wait_until("the store is intact", async || is_stable_with(5).await).await;
    client.admin().set_replicas(3).await.unwrap();
    wait_until("each shard has three hosts", async || is_stable_with(3).await).await;
    writing.finish().await;
}
