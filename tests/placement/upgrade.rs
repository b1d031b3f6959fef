//! A rolling upgrade from the program of the previous release.

use std::{net::SocketAddr, path::Path};

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_client::{Client, proto::NodeState};
use tombolo_testing::{
    Invocation, Process, SMALL_FILES, Writing, connect, port_after, program, server_ports,
    wait_for_voters, wait_until,
};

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
        // Replicas must also move on a developer's crowded disk.
        let server =
            Invocation::of(program).words(&line).arg("--set=placement.max_disk_percent=100");
        server.args(SMALL_FILES).args(join).dir(&self.dir).spawn()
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
#[ignore = "needs the program of release 0.6 in TOMBOLO_0_6, which scripts/upgrade-test builds"]
async fn five_nodes_of_release_0_6_are_upgraded_under_load_and_can_go_back_until_the_finish() {
    let old = Path::new(&std::env::var_os("TOMBOLO_0_6").unwrap()).canonicalize().unwrap();
    let (new, mut region) =
        (program(), Region { servers: Vec::new(), dir: TempDir::new().unwrap() });
    for _ in 0..5 {
        region.add(&old).await;
    }
    let client = connect(region.servers.iter().map(|it| it.0.to_string()).collect()).await;
    client.admin().set_replicas(5).await.unwrap();
    wait_for_voters(&client, &[1, 2, 3, 4, 5]).await;
    let mut writing = Writing::start(&client);
    for program in [&new, &old, &new] {
        region.roll(program, &client, &mut writing).await;
    }
    assert_eq!(client.admin().cluster().await.unwrap().level, 5);

    finish(&client).await;
    region.restart(4, &old).await;
    assert!(!region.servers[4].1.end().await.is_success());
    let log = region.servers[4].1.output();
    assert!(log.contains("release level 6") && !log.contains("damage"), "{log}");

    region.restart(4, &new).await;
    wait_until("the store is intact", async || {
        client.admin().placement().await.is_ok_and(|placement| placement.stable)
    })
    .await;
    writing.finish().await;
}
