//! Tests that need separate processes: for SIGKILL, the memory use of a server, and the tour.

mod backups;
mod disks;
mod everyday;
mod nodes;
mod object_storage;
mod pipes;
mod releases;
mod retries;
mod secrets;
mod seeding;
mod stopped;
mod tour;
mod watchers;

use std::{net::TcpListener, path::PathBuf, time::Duration};

use tokio::time::Instant;
use tombolo_client::{Client, ClientConfig};
use tombolo_demo::{
    demo::{Demo, DemoConfig},
    http,
    latency::Latencies,
    layout::LayoutOptions,
};

/// The limit for everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(120);
/// [`TIMEOUT`] for a command.
const LONG_TIMEOUT: [&str; 2] = ["--timeout", "120s"];
/// Spares a server with default limits most of the zeros that it writes at its first start.
const SMALL_FILES: [&str; 2] =
    ["--set=raft_log.segment_bytes=18874368", "--set=storage.ballast_bytes=0"];

/// Returns the first of 99 ports for a demo. No other test takes them while this process runs, even
/// if a node is down: the port before them stays open as their lock.
fn reserve_ports() -> u16 {
    let lock = |port| Some((port, TcpListener::bind(("127.0.0.1", port)).ok()?));
    // Above the fixed ports of other tests, and below those of outgoing connections.
    let (port, listener) = (23_000..32_000).step_by(100).find_map(lock).expect("free ports");
    std::mem::forget(listener);
    port + 1
}

/// Starts regions with `nodes` nodes each, and waits until all are ready.
async fn start(data: &tempfile::TempDir, regions: &[&str], nodes: u16, shards: u16) -> Demo {
    let layout = LayoutOptions {
        regions: Some(regions.iter().map(|&name| name.to_owned()).collect()),
        nodes: Some(nodes),
        shards: Some(shards),
        ..LayoutOptions::default()
    };
    launch(data, layout).await
}

/// Starts a demo, and waits until all nodes are ready.
async fn launch(data: &tempfile::TempDir, layout: LayoutOptions) -> Demo {
    let started = Demo::launch(DemoConfig {
        data_dir: data.path().canonicalize().expect("a path"),
        layout: LayoutOptions { base_port: Some(reserve_ports()), ..layout },
        latencies: Latencies::default(),
        program: PathBuf::from(env!("CARGO_BIN_EXE_tombolo")),
    });
    let demo = started.await.expect("the cluster starts");
    demo.wait_ready(TIMEOUT).await.expect("the cluster is ready");
    demo
}

fn endpoints(demo: &Demo, region: &str) -> Vec<String> {
    demo.layout().nodes_of(region).map(|node| node.client.to_string()).collect()
}

async fn connect(endpoints: Vec<String>) -> Client {
    let config = ClientConfig { endpoints, deadline: TIMEOUT, ..ClientConfig::default() };
    Client::connect(config).await.expect("the region responds")
}

async fn wait_within(
    timeout: Duration,
    description: &str,
    mut condition: impl AsyncFnMut() -> bool,
) {
    let start = Instant::now();
    while !condition().await {
        let waited = start.elapsed();
        assert!(waited < timeout, "timed out waiting until {description}");
        // Many conditions start a process, or ask every node.
        let pause = (waited / 4).clamp(Duration::from_millis(50), Duration::from_millis(400));
        tokio::time::sleep(pause).await;
    }
}

/// Kills the node that leads most shards of a region, and returns its name.
async fn kill_leader(demo: &Demo, region: &str, client: &Client) -> String {
    let cluster = client.cluster().await.expect("the region responds");
    let led = |id: u64| cluster.leaders.iter().filter(|it| it.leader_node_id == id).count();
    let nodes = demo.layout().nodes_of(region);
    let node = nodes.max_by_key(|node| led(node.node_id)).expect("a node");
    demo.fleet().kill(&node.name).await.expect("killed");
    node.name.clone()
}

/// Reads a metric of the node that serves HTTP at this address.
pub(crate) async fn metric(address: &str, name: &str) -> f64 {
    let response = http::get(address, &Default::default(), "/metrics").await;
    let response = response.expect("a response").into_body();
    let line = response.lines().find(|line| line.starts_with(name)).expect("the metric");
    line.rsplit(' ').next().expect("a value").parse().expect("a number")
}
