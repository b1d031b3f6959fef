//! Single server processes, started as an operator would.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use rustix::process::Signal;
use tombolo_client::{Client, proto::Membership};

use crate::{Invocation, Process, connect, port_after, server_ports, tombolo, wait_for_membership};

/// Spares a server with default limits most of the zeros that it writes at its first start.
pub const SMALL_FILES: [&str; 2] =
    ["--set=raft_log.segment_bytes=18874368", "--set=storage.ballast_bytes=0"];

/// Dropping it kills it.
pub struct Server {
    pub data_dir: PathBuf,
    pub process: Process,
    ports: SocketAddr,
    arguments: Vec<String>,
}

impl Server {
    /// Starts a server without a configuration file, in a new region or in that of `join`.
    pub fn start(data_dir: PathBuf, join: Option<&Self>) -> Self {
        Self::start_at(data_dir, server_ports(), join)
    }

    pub fn start_at(data_dir: PathBuf, ports: SocketAddr, join: Option<&Self>) -> Self {
        let mut arguments = Self::arguments(ports, join);
        arguments.extend(SMALL_FILES.map(str::to_owned));
        Self::start_with(data_dir, ports, &arguments)
    }

    /// What a server needs without a configuration file.
    pub fn arguments(ports: SocketAddr, join: Option<&Self>) -> Vec<String> {
        let join = join.map(|other| format!("--join={}", port_after(other.ports, 1)));
        [format!("--listen={ports}")].into_iter().chain(join).collect()
    }

    /// Starts node 1 of a region with a file that has `config` and the node's addresses.
    pub fn start_configured(data_dir: PathBuf, ports: SocketAddr, config: &str) -> Self {
        let line = |(name, offset)| format!("{name} = \"{}\"\n", port_after(ports, offset));
        let own: String = ["client", "raft", "link", "http"].iter().zip(0..).map(line).collect();
        let text = format!("node_id = 1\n{config}[listen]\n{own}[[nodes]]\nid = 1\n{own}");
        let file = data_dir.with_extension("toml");
        std::fs::write(&file, text).expect("written");
        let mut arguments = vec![format!("--config={}", file.display())];
        arguments.extend(SMALL_FILES.map(str::to_owned));
        Self::start_with(data_dir, ports, &arguments)
    }

    /// `arguments` must make the server listen on `ports`.
    pub fn start_with(data_dir: PathBuf, ports: SocketAddr, arguments: &[String]) -> Self {
        let process = server(&data_dir, arguments).spawn();
        Self { data_dir, process, ports, arguments: arguments.to_vec() }
    }

    /// Starts region `ap` with one node, and adds it to the cluster of this region, which it finds at
    /// the addresses `links`.
    pub async fn add_region(&self, data_dir: PathBuf, links: Vec<String>, client: &Client) -> Self {
        let text = std::fs::read_to_string(self.data_dir.join("cluster.toml")).expect("a file");
        let (cluster, ports) = (text.parse::<toml::Table>().expect("valid"), server_ports());
        let config = format!(
            "cluster_id = {}\ncluster_key = {}\nshards = {}\nregion = \"ap\"\njoin = true\n\
             [[regions]]\nname = \"main\"\nnumber = 1\nlink = {links:?}\n\
             [[regions]]\nname = \"ap\"\nnumber = 2\nlink = [\"{}\"]\n\
             [replication]\nretry_max = \"500ms\"\n",
            cluster["cluster_id"],
            cluster["cluster_key"],
            cluster["shards"],
            port_after(ports, 2)
        );
        let region = Self::start_configured(data_dir, ports, &config);
        client.admin().add_region("ap", 2, vec![region.link()]).await.expect("added");
        wait_for_membership(client, "ap", Membership::Active).await;
        region
    }

    /// The key that it has created, or received when it joined.
    pub async fn cluster_key(&self) -> String {
        let command = tombolo("config cluster-key --data-dir").arg(&self.data_dir);
        command.args(&self.arguments).await.succeeds().trim().to_owned()
    }

    /// The first of its four ports.
    pub fn ports(&self) -> SocketAddr {
        self.ports
    }

    /// The address for clients.
    pub fn address(&self) -> String {
        self.ports.to_string()
    }

    /// The address for other regions.
    pub fn link(&self) -> String {
        port_after(self.ports, 2)
    }

    pub fn http(&self) -> String {
        port_after(self.ports, 3)
    }

    /// Waits until the server responds.
    pub async fn client(&self) -> Client {
        connect(vec![self.address()]).await
    }

    /// Prepares a command for this server.
    pub fn command(&self, line: &str) -> Invocation {
        tombolo(line).at(&self.address())
    }

    /// The log since the last start.
    pub fn log(&self) -> String {
        self.process.output()
    }

    /// Waits until the process ends with an error, and returns its log.
    pub async fn failure(&mut self) -> String {
        // A failed node kills itself if its exit takes too long.
        assert!(!self.process.end().await.is_success());
        self.log()
    }

    /// Does nothing if the process has ended.
    pub async fn kill(&mut self) {
        let _ = self.process.end_with(Signal::KILL).await;
    }

    /// Starts a server that has ended as before, and this once with more arguments.
    pub fn start_again(&mut self, more: &[&str]) {
        self.process = server(&self.data_dir, &self.arguments).args(more).spawn();
    }

    /// Kills the server, and starts it again.
    pub async fn restart(&mut self) {
        self.kill().await;
        self.start_again(&[]);
    }

    /// Kills the server, and starts it again with an empty data directory.
    pub async fn lose_data(&mut self) {
        self.kill().await;
        std::fs::remove_dir_all(&self.data_dir).expect("removed");
        self.start_again(&[]);
    }
}

fn server(data_dir: &Path, arguments: &[String]) -> Invocation {
    let server = tombolo("server --data-dir").arg(data_dir).args(arguments);
    // Replicas must also move on a developer's crowded disk.
    server.env("TOMBOLO__PLACEMENT__MAX_DISK_PERCENT", "100")
}
