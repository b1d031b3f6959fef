//! Regions of server processes, as `tombolo demo` runs them.

use tempfile::TempDir;
use tombolo_client::Client;
use tombolo_demo::{
    demo::{Demo, DemoConfig},
    latency::Latencies,
    layout::LayoutOptions,
};

use crate::{TIMEOUT, demo_ports, program};

/// Starts regions with `nodes` nodes each, and waits until all are ready.
pub async fn start(data: &TempDir, regions: &[&str], nodes: u16, shards: u16) -> Demo {
    let layout = LayoutOptions {
        regions: Some(regions.iter().map(|&name| name.to_owned()).collect()),
        nodes: Some(nodes),
        shards: Some(shards),
        ..LayoutOptions::default()
    };
    launch(data, layout).await
}

/// Starts a demo, and waits until all nodes are ready.
pub async fn launch(data: &TempDir, layout: LayoutOptions) -> Demo {
    let started = Demo::launch(DemoConfig {
        data_dir: data.path().canonicalize().expect("a path"),
        layout: LayoutOptions { base_port: Some(demo_ports()), ..layout },
        latencies: Latencies::default(),
        program: program(),
    });
    let demo = started.await.expect("the cluster starts");
    demo.wait_ready(TIMEOUT).await.expect("the cluster is ready");
    demo
}

pub fn endpoints(demo: &Demo, region: &str) -> Vec<String> {
    demo.layout().nodes_of(region).map(|node| node.client.to_string()).collect()
}

/// Kills the node that leads most shards of a region, and returns its name.
pub async fn kill_leader(demo: &Demo, region: &str, client: &Client) -> String {
    let cluster = client.cluster().await.expect("the region responds");
    let led = |id: u64| cluster.leaders.iter().filter(|it| it.leader_node_id == id).count();
    let nodes = demo.layout().nodes_of(region);
    let node = nodes.max_by_key(|node| led(node.node_id)).expect("a node");
    demo.fleet().kill(&node.name).await.expect("killed");
    node.name.clone()
}
