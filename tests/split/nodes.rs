//! Splitting inside one region.

mod faults;
mod growth;
mod kills;

use std::time::Duration;

use tokio::time::Instant;
use tombolo_control::Control;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_shard::{Consistency, ShardError};
use tombolo_testing::{
    Cluster, SplitStep, TIMEOUT, TestNode, random_bytes,
    roots::{US, equal_roots, fill},
};

async fn wait_for_reason(cluster: &Cluster, index: usize, reason: &str) {
    let progress = || cluster.nodes[index].running().control().splits.progress().shards;
    cluster
        .wait_in(US, &format!("the split waits because {reason}"), async || {
            progress().values().any(|it| it.waits_for.as_deref() == Some(reason))
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn children_need_no_election_timeout_and_their_parent_serves_no_read() {
    let cluster = Cluster::start_in_zones(&[""; 3], 2, |config| {
        config.raft.lease_reads = true;
        config.raft.balance = false;
        config.raft.election_timeout_min = 2 * TIMEOUT;
        config.raft.election_timeout_max = 3 * TIMEOUT;
    })
    .await;
    fill(&cluster).await;
    let before = equal_roots(&cluster).await;
    cluster.suspend_splits_before(US, Some(SplitStep::DropParent));
    cluster.begin_split(4).await;
    cluster
        .wait_in(US, "the roster has all shards", async || !cluster.roster(US).is_splitting())
        .await;
    assert_eq!(equal_roots(&cluster).await, before);

    let levels =
        [Consistency::Linearizable, Consistency::MaxStaleness(TIMEOUT), Consistency::Local];
    for node in cluster.nodes.iter().map(TestNode::running) {
        assert_eq!(node.consensus().snapshot_chunks_sent(), 0);
        for parent in [0, 1].map(|id| node.shards().replica(ShardId(id)).unwrap()) {
            for level in &levels {
                let deadline = Instant::now() + TIMEOUT;
                let read = parent.prepare_read(NamespaceId::DEFAULT, level, deadline).await;
                assert!(matches!(read, Err(ShardError::Split { .. })), "{level:?}: {read:?}");
            }
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_makes_the_voters_flush_and_says_for_which_its_seal_waits() {
    let cluster = Cluster::start_in_zones(&[""; 3], 1, |it| it.raft.balance = false).await;
    let nodes = Vec::from_iter(cluster.nodes.iter().map(|it| it.running().control()));
    let leader = nodes.iter().position(|it| it.shards.catalog_shard().is_leader()).unwrap();
    let [leader, first, second] = [0, 1, 2].map(|it| nodes[(leader + it) % 3]);
    cluster.suspend_splits_before(US, Some(SplitStep::Flush));
    leader.splits.suspend_before(Some(SplitStep::Seal));
    cluster.begin_split(2).await;
    let are_prepared = async || nodes.iter().all(|it| it.splits.has_suspended());
    cluster.wait_in(US, "all voters are prepared", are_prepared).await;
    let keys = cluster.client(US).await.namespace("default");
    let report = |node: &Control| node.splits.own_reports().remove(&ShardId(0)).unwrap_or_default();
    let has_much =
        |node: &&Control| !node.shards.catalog_shard().store().store().has_little_to_flush();
    let write = async || {
        keys.put("large", random_bytes(0, 256 << 10)).await.unwrap();
        nodes.iter().all(has_much)
    };
    cluster.wait_in(US, "all have much to flush", write).await;

    leader.splits.suspend_before(None);

    let waits_for = |node: &Control| {
        let reason =
            format!("node {} flushes before the seal of shard 0", node.shards.topology().node);
        report(leader).waits_for == Some(reason)
    };
    cluster.wait_in(US, "the leader waits", async || waits_for(first) || waits_for(second)).await;
    first.splits.suspend_before(None);
    cluster.wait_in(US, "a follower has flushed", async || !has_much(&first)).await;
    cluster.wait_in(US, "the leader has flushed", async || !has_much(&leader)).await;
    second.splits.suspend_before(None);
    cluster.wait_for_split(US, 2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_says_that_it_waits_for_room_and_for_clients() {
    let mut cluster = Cluster::start_in_zones(&[""], 1, |config| {
        config.placement.split_delay = 2 * TIMEOUT;
    })
    .await;
    fill(&cluster).await;
    cluster.begin_split(2).await;
    wait_for_reason(&cluster, 0, "clients are learning the new number of shards").await;

    let node = &mut cluster.nodes[0];
    node.stop().await;
    node.config.placement.split_delay = Duration::ZERO;
    let reserve = std::mem::replace(&mut node.config.storage.reserve_bytes, 1 << 60);
    node.start().await;
    wait_for_reason(&cluster, 0, "node 1 has no room for a copy of shard 0").await;

    cluster.nodes[0].stop().await;
    cluster.nodes[0].config.storage.reserve_bytes = reserve;
    cluster.nodes[0].start().await;
    cluster.wait_for_split(US, 2).await;
    equal_roots(&cluster).await;
    cluster.stop().await;
}
