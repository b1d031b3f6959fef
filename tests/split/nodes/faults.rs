//! Nodes that stop during a split, miss it, or lose their data.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    Content, NamespaceId, ShardId,
    catalog::Namespace,
    command::{Operation, Write},
};
use tombolo_testing::{Cluster, SplitStep, TIMEOUT, TestNode, in_time, wait_until};

use super::{US, equal_roots, fill};

const STEPS: [SplitStep; 6] = [
    SplitStep::Prepare,
    SplitStep::Seal,
    SplitStep::BuildChildren,
    SplitStep::StartChildren,
    SplitStep::Replace,
    SplitStep::DropParent,
];

/// Also returns the root of the data.
async fn filled(nodes: usize, shards: u16) -> (Cluster, u64) {
    let cluster = Cluster::start_in_zones(&vec![""; nodes], shards, |config| {
        config.drain.timeout = Duration::ZERO;
    })
    .await;
    fill(&cluster).await;
    let root = equal_roots(&cluster).await;
    (cluster, root)
}

/// On one thread, no background task runs between the start and the suspension.
async fn start_suspended(node: &mut TestNode, step: Option<SplitStep>) {
    node.start().await;
    node.running().control().splits.suspend_before(step);
}

/// Stops all nodes at each step. `absent` stays down from the seal until the parents are gone.
async fn stop_at_each_step(nodes: usize, absent: Option<usize>) {
    let (mut cluster, before) = filled(nodes, 2).await;
    cluster.suspend_splits_before(US, Some(STEPS[0]));
    cluster.begin_split(4).await;
    for (number, step) in STEPS.into_iter().enumerate() {
        cluster.wait_until_suspended(US).await;
        for node in &mut cluster.nodes {
            node.stop().await;
        }
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            if step == SplitStep::Prepare || Some(index) != absent {
                start_suspended(node, STEPS.get(number + 1).copied()).await;
            }
        }
    }
    cluster.wait_for_split(US, 4).await;
    if let Some(index) = absent {
        cluster.nodes[index].start().await;
        cluster.wait_for_split(US, 4).await;
    }
    cluster.wait_ready().await;
    assert_eq!(equal_roots(&cluster).await, before);
    cluster.stop().await;
}

#[tokio::test]
async fn a_single_node_continues_after_a_stop_at_each_step() {
    stop_at_each_step(1, None).await;
}

#[tokio::test]
async fn three_nodes_end_equal_if_all_stop_at_each_step_and_one_stays_down() {
    stop_at_each_step(3, Some(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_that_has_run_is_not_built_again() {
    let (mut cluster, before) = filled(3, 1).await;
    cluster.suspend_splits_before(US, Some(SplitStep::Replace));
    cluster.begin_split(2).await;
    cluster.wait_until_suspended(US).await;
    fill(&cluster).await;
    let after = equal_roots(&cluster).await;
    assert_ne!(after, before);

    cluster.nodes[2].restart_damaged().await;
    cluster.wait_ready().await;
    assert_eq!(equal_roots(&cluster).await, after);
    cluster.suspend_splits_before(US, None);
    cluster.wait_for_split(US, 2).await;
    cluster.stop().await;
}

/// Other regions would seal, and their links would wait for this one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_not_prepared_while_its_catalog_lacks_a_namespace_of_the_shard() {
    let (cluster, _) = filled(1, 1).await;
    cluster.suspend_splits_before(US, Some(SplitStep::Seal));
    cluster.begin_split(2).await;
    let shards = cluster.nodes[0].running().shards();
    let shard = shards.catalog_shard();
    wait_until("it is prepared", async || shard.is_prepared()).await;

    let (id, name) = (NamespaceId(5000), "unlisted".to_owned());
    let unlisted = Namespace { id, name, ..Namespace::default_namespace() };
    let content = Content::value(bytes::Bytes::from("v"));
    let operations = vec![Operation { key: "key".into(), content, context: None }];
    let write = Write { operations, ..Write::new(&unlisted) };
    shard.write(&write, Instant::now() + TIMEOUT).await.unwrap();
    wait_until("it is not prepared, although its copy is complete", async || {
        !shard.is_prepared() && shard.store().preparation().is_some_and(|it| it.is_complete)
    })
    .await;

    let (key, content) = (Namespace::catalog_key("unlisted"), Content::value(unlisted.to_bytes()));
    let operations = vec![Operation { key, content, context: None }];
    let entry = Write { operations, ..Write::new(&Namespace::catalog()) };
    shard.write(&entry, Instant::now() + TIMEOUT).await.unwrap();
    wait_until("it is prepared again", async || shard.is_prepared()).await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_missed_two_doublings_catches_up_and_can_be_rebuilt() {
        let (mut cluster, before) = filled(3, 1).await;
        cluster.nodes[0].stop().await;
        cluster.split(4).await;
        cluster.nodes[0].start().await;
        cluster.wait_for_split(US, 4).await;
        assert_eq!(equal_roots(&cluster).await, before);

        for index in [0, 1] {
            cluster.nodes[index].restart_damaged().await;
            cluster.wait_for_split(US, 4).await;
            cluster.wait_ready().await;
            assert_eq!(equal_roots(&cluster).await, before);
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_of_a_child_fails_with_a_disk_from_before_the_split() {
        let (mut cluster, _) = filled(3, 1).await;
        let image = cluster.nodes[2].stop_and_back_up().await;
        cluster.nodes[2].start().await;
        cluster.split(2).await;
        cluster.make_leader_of(ShardId(1), 2).await;
        fill(&cluster).await;
        // Without a leader, only the check at the start can find it.
        cluster.nodes[1].stop().await;
        cluster.nodes[2].stop_and_restore(&image).await;
        let config = &cluster.nodes[2].config;
        let node = tombolo::node::Node::start(config, Box::new(|_| Ok(()))).await.unwrap();
        let failure = in_time("the node fails", node.failed()).await;
        assert!(failure.contains("Raft log"), "{failure}");
        node.stop(config).await;
        cluster.stop().await;
    }
}
