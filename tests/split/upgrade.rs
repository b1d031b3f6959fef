//! A cluster of release 0.6 grows beyond the shards that it was created with.

use std::{cell::Cell, fmt::Write as _, net::SocketAddr, path::Path, time::Duration};

use futures::future::{join, join_all};
use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_client::Client;
use tombolo_testing::{
    Invocation, Process, SMALL_FILES, Writing, connect, port_after, program, server_ports, tombolo,
    wait_until, wait_until_equal, wait_within,
};

use super::registers::Registers;

const REGIONS: [&str; 2] = ["us", "eu"];
/// For all splits, and for all moves.
const TIMEOUT: Duration = Duration::from_secs(300);
const KEY: &str = "the key of a cluster that grows";

/// Two regions of server processes.
struct Servers {
    founders: [[SocketAddr; 3]; 2],
    /// The founders come first, in order.
    processes: Vec<Process>,
    dir: TempDir,
}

impl Servers {
    fn start(program: &Path) -> Self {
        let founders = REGIONS.map(|_| [(); 3].map(|()| server_ports()));
        let mut servers = Self { founders, processes: Vec::new(), dir: TempDir::new().unwrap() };
        servers.processes = (0..6).map(|index| servers.spawn_founder(program, index)).collect();
        servers
    }

    fn config(&self, region: usize, node: usize) -> String {
        let addresses = |ports| {
            let line = |(name, offset)| format!("{name} = \"{}\"\n", port_after(ports, offset));
            ["client", "raft", "link", "http"].iter().zip(0..).map(line).collect::<String>()
        };
        let (name, id, own) = (REGIONS[region], node + 1, addresses(self.founders[region][node]));
        let mut text = format!(
            "cluster_id = \"grows\"\nshards = 3\nregion = \"{name}\"\nnode_id = {id}\n[listen]\n{own}"
        );
        for (id, ports) in (1..).zip(self.founders[region]) {
            write!(text, "[[nodes]]\nid = {id}\n{}", addresses(ports)).unwrap();
        }
        for ((number, name), nodes) in (1..).zip(REGIONS).zip(self.founders) {
            let links = nodes.map(|it| port_after(it, 2));
            writeln!(text, "[[regions]]\nname = \"{name}\"\nnumber = {number}\nlink = {links:?}")
                .unwrap();
        }
        text
    }

    fn spawn(&self, binary: &Path, line: &str) -> Process {
        // Replicas must also move on a developer's crowded disk.
        let limit = "--set=placement.max_disk_percent=100";
        let server = Invocation::of(binary).arg("server").words(line).args(SMALL_FILES).arg(limit);
        server.arg(format!("--set=cluster_key={KEY}")).dir(&self.dir).spawn()
    }

    fn spawn_founder(&self, program: &Path, index: usize) -> Process {
        let file = self.dir.path().join(format!("{index}.toml"));
        std::fs::write(file, self.config(index / 3, index % 3)).unwrap();
        self.spawn(program, &format!("--config={index}.toml --data-dir={index}"))
    }

    fn ctl(&self, region: usize, line: &str) -> Invocation {
        tombolo("ctl").words(line).at(&self.founders[region][0].to_string())
    }

    async fn ctl_until_success(&self, region: usize, line: &str) {
        wait_until(line, async || self.ctl(region, line).await.is_success()).await;
    }

    async fn upgrade(&mut self) {
        for index in 0..6 {
            self.ctl_until_success(index / 3, "status --fail").await;
            let _ = self.processes[index].end_with(Signal::TERM).await;
            self.processes[index] = self.spawn_founder(&program(), index);
            self.processes[index].wait_for_output("node started").await;
        }
        for region in 0..2 {
            self.ctl_until_success(region, "upgrade finish").await;
        }
    }

    async fn grow(&mut self, region: usize, client: &Client) {
        for _ in 0..3 {
            let (ports, raft) = (server_ports(), port_after(self.founders[region][0], 1));
            let line = format!("--listen={ports} --data-dir={ports} --join={raft}");
            let process = self.spawn(&program(), &line);
            process.wait_for_output("node started").await;
            self.processes.push(process);
        }
        wait_within(TIMEOUT, "six nodes share the shards", async || {
            let placement = client.admin().placement().await.unwrap();
            let sharing = placement.nodes.iter().filter(|it| (12..=14).contains(&it.replicas));
            placement.stable && sharing.count() == 6
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs the program of release 0.6 in TOMBOLO_0_6, which scripts/upgrade-test builds"]
async fn two_regions_of_release_0_6_are_upgraded_split_and_grown_under_load() {
    let old = Path::new(&std::env::var_os("TOMBOLO_0_6").unwrap()).canonicalize().unwrap();
    let mut servers = Servers::start(&old);
    let endpoints = servers.founders.map(|nodes| nodes.map(|it| it.to_string()).to_vec());
    let clients = join_all(endpoints.map(connect)).await;
    let (mut writing, is_done) = (Writing::start(&clients[0]), Cell::new(false));
    writing.wait_for_more().await;
    // Only one region writes each.
    let registers = REGIONS.map(Registers::new);
    let callers = registers.iter().zip(&clients).cycle().take(6);
    let load = callers.map(|(it, client)| it.exercise(client.namespace("default"), &is_done));
    let operator = async {
        servers.upgrade().await;
        servers.ctl_until_success(0, "shards split 24 --yes").await;
        let has_split = async || {
            clients[0]
                .admin()
                .split_status()
                .await
                .is_ok_and(|it| it.finished && it.wanted_count == 24)
        };
        wait_within(TIMEOUT, "both regions have 24 shards", has_split).await;
        for (region, client) in clients.iter().enumerate() {
            servers.grow(region, client).await;
        }
        is_done.set(true);
    };
    Box::pin(join(join_all(load), operator)).await;

    registers.into_iter().for_each(Registers::check);
    writing.finish().await;
    wait_until_equal(&clients[0], &clients[1], "default").await;
    let [us, eu] = servers.founders.map(|nodes| nodes[0]);
    tombolo(&format!("ctl verify {us} {eu}")).await.succeeds();
    for region in 0..2 {
        servers.ctl_until_success(region, "status --fail").await;
    }
}
