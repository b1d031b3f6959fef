//! Damaged files, and old disk images of a single node.

use std::fs;

use tombolo::{config::Config, node::Node};
use tombolo_client::{Client, ClientConfig, Consistency, Error};
use tombolo_consensus::Group;
use tombolo_testing::{Cluster, TIMEOUT, TestNode, tables, wait_until};

const KEYS: u64 = 300;

/// Text that does not compress, so that it can be found in a file.
fn value(number: u64) -> String {
    let mut state = number;
    let mut next = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        format!("{state:016x}")
    };
    (0..64).map(|_| next()).collect()
}

fn group(node: &TestNode) -> Group {
    node.running().consensus().groups()[0].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_old_disk_image_fails_and_refuses_to_start_again() {
    let no_balancing = |config: &mut Config| config.raft.balance = false;
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, no_balancing).await;
    let values = cluster.client("us").await.namespace("default");
    // Only the leader that received the acknowledgements detects the loss. After a leader change
    // the test starts again.
    let mut attempts = 0..20;
    let (follower, failure) = loop {
        assert!(attempts.next().is_some(), "no leader stays");
        values.put("key", "before").await.expect("written");
        let all = cluster.nodes.iter().map(|node| group(node).metrics());
        let leading = all.enumerate().find(|(_, metrics)| metrics.is_leader);
        let Some((leader, term)) = leading.map(|(index, metrics)| (index, metrics.term)) else {
            continue;
        };
        let follower = (leader + 1) % 3;
        let image = cluster.nodes[follower].stop_and_back_up().await;
        cluster.nodes[follower].start().await;
        cluster.wait_ready().await;
        values.put("key", "after").await.expect("written");
        let node = cluster.nodes[follower].config.node_id;
        wait_until("the follower has acknowledged all entries", async || {
            let metrics = group(&cluster.nodes[leader]).metrics();
            let is_leader = metrics.is_leader && metrics.term == term;
            !is_leader || metrics.matched.get(&node) == Some(&metrics.last_log)
        })
        .await;
        // A new leader would detect the loss, too, but only after the next round has begun.
        if cluster.nodes.iter().any(|node| group(node).metrics().term != term) {
            continue;
        }

        cluster.nodes[follower].stop_and_restore(&image).await;
        values.put("key", "without it").await.expect("written");
        cluster.nodes[follower].start().await;
        let failures = cluster.nodes[follower].running().consensus().failures();
        wait_until("the follower fails", async || {
            let has_new_leader = group(&cluster.nodes[leader]).metrics().term != term;
            has_new_leader || failures.borrow().is_some()
        })
        .await;
        let failure = failures.borrow().clone();
        if let Some(failure) = failure {
            break (follower, failure);
        }
    };
    assert!(failure.contains("lost acknowledged data and must not vote again"), "{failure}");
    cluster.nodes[follower].stop().await;
    let again = Node::start(&cluster.nodes[follower].config, Box::new(|_| Ok(()))).await;
    let refused = format!("{:#}", again.err().expect("the node must not start"));
    assert!(refused.contains("new node id"), "{refused}");
    values.put("key", "without it for good").await.expect("written");
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_with_a_flipped_bit_recovers_its_data_from_another_node() {
        let small_log = |config: &mut Config| {
            config.raft_log.retain_bytes = 1 << 16;
            config.storage.flush_log_bytes = 1 << 16;
        };
        let mut cluster = Cluster::start_configured(&[("us", 3)], 4, small_log).await;
        let values = cluster.client("us").await.namespace("default");
        let write_all = async || {
            for number in 0..KEYS {
                values.put(format!("key {number}"), value(number)).await?;
            }
            Ok::<_, Error>(())
        };
        write_all().await.expect("written");
        let purged = |node: &TestNode| {
            let groups = node.running().consensus().groups();
            groups.iter().all(|group| group.metrics().purged.is_some())
        };
        wait_until("the logs of the node are purged", async || purged(&cluster.nodes[2])).await;
        cluster.nodes[2].stop().await;

        // The compression of its block may split any one part of the value.
        let (mut damaged, whole) = (None, value(7).into_bytes());
        let parts: Vec<_> = whole.chunks(64).collect();
        for table in tables(&cluster.nodes[2].config.data_dir) {
            let mut bytes = fs::read(&table).expect("read");
            if let Some(offset) = bytes.windows(64).position(|window| parts.contains(&window)) {
                bytes[offset] ^= 1;
                fs::write(&table, bytes).expect("write file");
                damaged = Some(table);
                break;
            }
        }
        let damaged = damaged.expect("the value is in a file");

        // The node fails as soon as it reads the block.
        cluster.nodes[2].start().await;
        let mut failures = cluster.nodes[2].running().consensus().failures();
        // If the node leads the shard, the write fails with an unknown outcome.
        let _ = write_all().await;
        let name = damaged.file_name().expect("a name").to_string_lossy().into_owned();
        let failed = tokio::time::timeout(TIMEOUT, failures.wait_for(Option::is_some)).await;
        let failure = failed.expect("a failure").expect("the node is running").clone();
        assert!(failure.as_ref().is_some_and(|text| text.contains(&name)), "{failure:?}");
        cluster.nodes[2].stop().await;

        // The next start repairs it.
        cluster.nodes[2].start().await;
        cluster.wait_ready().await;
        write_all().await.expect("written");
        let damaged = cluster.nodes[2].config.data_dir.join("data/damaged-1");
        wait_until("the damaged files are deleted", async || !damaged.exists()).await;
        let endpoints = vec![cluster.nodes[2].config.listen.client.clone()];
        let config = ClientConfig { endpoints, ..ClientConfig::default() };
        let repaired = Client::connect(config).await.expect("a response").namespace("default");
        for number in 0..KEYS {
            let found = repaired.get(format!("key {number}")).consistency(Consistency::Local).await;
            let found = found.expect("read");
            assert_eq!(found.value().expect("a value"), value(number).as_bytes());
        }
        cluster.stop().await;
    }
}
