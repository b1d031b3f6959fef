//! How a node fails and stops. All tasks of a test run on its thread.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::{fmt::Debug, pin::pin, time::Duration};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tombolo::{config::Config, node::Node};
use tombolo_testing::{TIMEOUT, server_ports, wait_until};
use tracing::{Event, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context, prelude::*};

/// The preface of HTTP/2, and an empty frame of settings.
const HTTP2_START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The configurations of regions with one node each.
fn regions<const N: usize>(dir: &TempDir, names: [&str; N]) -> [Config; N] {
    let regions = names.map(|name| (name, server_ports().port()));
    regions.map(|(name, first)| {
        let ports = ["client", "raft", "link", "http"].iter().zip(first..);
        let addresses = ports.map(|(key, port)| format!("{key} = '127.0.0.1:{port}'\n"));
        let addresses: String = addresses.collect();
        let mut text = format!(
            "cluster_id = 'test'\nregion = '{name}'\nnode_id = 1\nshards = 2\ndata_dir = '{}'\n\
             [listen]\n{addresses}[[nodes]]\nid = 1\n{addresses}\
             [raft_log]\nsegment_bytes = 18874368\n\
             [storage]\nballast_bytes = 0\ncleanup_interval = '250ms'\n[drain]\ntimeout = '1s'\n",
            dir.path().join(name).display(),
        );
        for (number, (name, first)) in (1..).zip(regions) {
            let link = format!("127.0.0.1:{}", first + 2);
            text +=
                &format!("[[regions]]\nname = '{name}'\nnumber = {number}\nlink = ['{link}']\n");
        }
        let file = dir.path().join(format!("{name}.toml"));
        std::fs::write(&file, text).unwrap();
        Config::load(Some(&file), std::iter::empty(), &[], &[]).unwrap().config
    })
}

async fn start(config: &Config) -> Node {
    let node = Node::start(config, Box::new(|_| Ok(()))).await.unwrap();
    wait_until("the node is ready", async || node.is_ready()).await;
    node
}

/// Panics, as a bug would, in a task that logs about its link to `eu`.
struct BugInLinkToEu;

impl<S: Subscriber> Layer<S> for BugInLinkToEu {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() == "tombolo_replication::puller" {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                assert!(field.name() != "peer" || format!("{value:?}") != "eu", "a bug");
            });
        }
    }
}

#[tokio::test]
async fn a_panic_in_a_link_fails_its_node_and_no_other() {
    let _bug = tracing_subscriber::registry().with(BugInLinkToEu).set_default();
    let dir = TempDir::new().unwrap();
    let [us_config, eu_config] = regions(&dir, ["us", "eu"]);
    let us = start(&us_config).await;
    let eu = start(&eu_config).await;

    wait_until("the node with the panic is not ready", async || !us.is_ready()).await;
    let failure = timeout(TIMEOUT, us.failed()).await.unwrap();
    assert_eq!(failure, "the task `link` panicked: a bug");
    wait_until("the other node is ready", async || eu.is_ready()).await;
    us.stop(&us_config).await;
    eu.stop(&eu_config).await;
}

#[tokio::test]
async fn a_stop_closes_connections_that_do_not_respond_so_that_the_node_can_start_at_once() {
    let dir = TempDir::new().unwrap();
    let [config] = regions(&dir, ["us"]);
    let (node, listen) = (start(&config).await, &config.listen);
    let mut connections = Vec::new();
    for address in [&listen.client, &listen.raft, &listen.link, &listen.http] {
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection.write_all(HTTP2_START).await.unwrap();
        // The node has accepted it. It will wait in vain for the answer to its last ping.
        connection.read_u8().await.unwrap();
        connections.push(connection);
    }

    node.stop(&config).await;
    for connection in connections {
        // Blocks the only thread, so that no task of the node could close it any more.
        let mut connection = connection.into_std().unwrap();
        connection.set_nonblocking(false).unwrap();
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        std::io::copy(&mut connection, &mut std::io::sink()).expect("the connection has ended");
    }
    start(&config).await.stop(&config).await;
}

#[tokio::test]
async fn a_stop_waits_for_the_last_user_of_the_store() {
    let dir = TempDir::new().unwrap();
    let [config] = regions(&dir, ["us"]);
    let node = start(&config).await;
    let reader = node.consensus().groups()[0].store().clone();

    let mut stop = pin!(node.stop(&config));
    tokio::time::pause();
    assert!(timeout(Duration::from_secs(600), &mut stop).await.is_err(), "the store is open");
    tokio::time::resume();
    drop(reader);
    timeout(TIMEOUT, stop).await.unwrap();
    start(&config).await.stop(&config).await;
}

#[tokio::test]
async fn periodic_tasks_count_their_passes() {
    let dir = TempDir::new().unwrap();
    let [config] = regions(&dir, ["us"]);
    let node = start(&config).await;
    for task in ["cleanup", "membership", "policies", "disk", "allocator", "peer monitor"] {
        wait_until(task, async || node.passes(task) >= 2).await;
    }
    node.stop(&config).await;
}
