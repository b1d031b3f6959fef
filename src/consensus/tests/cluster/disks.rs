//! Faults of disks in regions that have a past.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use tombolo_consensus::ConsensusConfig;
use tombolo_core::split::{Seal, ShardTree};
use tombolo_core::{Command, NamespaceId, NodeId, Rule};
use tombolo_raftlog::{Entry, EntryKind, LogId, RaftLog};
use tombolo_testing::{copy_dir, wait_until};

use crate::membership::wait_for_voters;
use crate::short_log;
use crate::support::{Cluster, Node, SHARD};

/// Starts a region that has grown from node 1, whose configuration still lists no other.
async fn grown_region() -> Cluster {
    let mut cluster = Cluster::start_with(1, |config: &mut ConsensusConfig| {
        short_log(config);
        if config.node_id == NodeId(1) {
            config.peers.truncate(1);
        }
    })
    .await;
    cluster.join().await;
    cluster.join().await;
    cluster.change_nodes(1..=3);
    wait_for_voters(&cluster, &[1, 2, 3]).await;
    cluster
}

/// Writes until all running nodes have purged their log beyond its present end.
pub(crate) async fn purge_logs(cluster: &Cluster, prefix: &str) {
    let end = cluster.put(prefix, b"1").await.log_id.index;
    for number in 0..60 {
        cluster.put(&format!("{prefix}{number}"), &[7; 8 << 10]).await;
    }
    for node in cluster.running() {
        let purged = |node: &Node| node.group().metrics().purged.filter(|at| end < *at);
        node.until("the log is not purged", purged).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_data_has_no_members_until_it_is_restored() {
    let mut cluster = grown_region().await;
    purge_logs(&cluster, "old").await;
    cluster.kill(1).await;
    fs::remove_dir_all(cluster.node(1).directory.join("data")).unwrap();
    let missed = Some(cluster.put("without it", b"1").await.log_id.index);
    cluster.running().for_each(|node| node.consensus().suspend_snapshots(true));

    cluster.restart(1).await;
    let stored = |node: &Node| Some(node.group().metrics()).filter(|it| missed <= it.last_log);
    let metrics = cluster.node(1).until("it does not store entries", stored).await;
    assert!(metrics.voters.is_empty(), "it has guessed the voters {:?}", metrics.voters);
    cluster.running().for_each(|node| node.consensus().suspend_snapshots(false));
    let is_restored = |node: &Node| node.group().rebuilding().is_none().then_some(());
    cluster.node(1).until("its data is not restored", is_restored).await;

    wait_for_voters(&cluster, &[1, 2, 3]).await;
    cluster.make_leader(1).await;
    let last = cluster.put("after", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;
    for node in cluster.running() {
        assert_eq!(node.value("without it").unwrap(), "1");
        assert_eq!(*node.consensus().failures().borrow(), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_a_joined_and_a_replacing_node_stop_leading_when_their_disk_hangs() {
    let mut cluster = grown_region().await;
    purge_logs(&cluster, "old").await;
    cluster.kill(3).await;
    let replacing = cluster.join().await;
    let nodes = [1, 2, replacing];
    cluster.change_nodes(nodes);
    wait_for_voters(&cluster, &nodes).await;

    for id in nodes {
        cluster.make_leader(id).await;
        let others = nodes.into_iter().filter(|other| *other != id).map(NodeId).collect();
        cluster.node(id).consensus().fit().replace(others, BTreeSet::new());
        cluster.node(id).log().block_writes(true);
        cluster.put("key", b"1").await;
        wait_until(&format!("node {id} does not lead"), async || cluster.leader().await != id)
            .await;
        cluster.node(id).log().block_writes(false);
        cluster.wait_until_applied(cluster.put("key", b"2").await.log_id.index).await;
    }
}

/// Kills the leader, and gives its log a long tail that no other node has. The others continue until
/// only a snapshot can help it. Returns the node, and the last entry that it has acknowledged.
async fn leave_conflicting_tail(cluster: &mut Cluster) -> (u64, LogId) {
    purge_logs(cluster, "old").await;
    let old = cluster.permanent_leader().await;
    let acknowledged = cluster.put("acknowledged", b"1").await.log_id;
    cluster.kill(old).await;
    cluster.allow_elections();
    let config =
        tombolo_raftlog::Config { segment_bytes: 4 << 20, cache_bytes: 1 << 20, spare_segments: 0 };
    let (log, _) = RaftLog::open(&cluster.node(old).directory.join("log"), config).unwrap();
    let last = log.group(0).state().last.unwrap();
    let entry = |offset| {
        let id = LogId { index: last.index + offset, ..last };
        Entry { id, kind: EntryKind::Blank, payload: Bytes::new() }
    };
    log.group(0).append((1..=1000).map(entry).collect(), Box::new(drop)).unwrap();
    log.close();
    purge_logs(cluster, "new").await;
    (old, acknowledged)
}

async fn check_catches_up(cluster: &mut Cluster, id: u64) {
    cluster.restart(id).await;
    cluster.wait_until_applied(cluster.put("after", b"2").await.log_id.index).await;
    assert_eq!(cluster.node(id).value("acknowledged").unwrap(), "1");
    assert_eq!(*cluster.node(id).consensus().failures().borrow(), None);
}

/// Without its acknowledged entries, the node could help to elect a leader that lacks them, and a
/// leader that knows of them would end the node for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_before_a_snapshot_replaces_a_conflicting_tail_loses_no_acknowledged_entry() {
    let mut cluster = Cluster::start(short_log).await;
    let (old, acknowledged) = leave_conflicting_tail(&mut cluster).await;
    let directory = cluster.node(old).directory.clone();
    // Now it does not know which entries are committed.
    fs::remove_dir_all(directory.join("data")).unwrap();
    cluster.running().for_each(|node| node.consensus().suspend_snapshots(true));
    cluster.restart(old).await;

    let (data, log) = (cluster.node(old).group().store().clone(), cluster.node(old).log().group(0));
    let (tail, image) = (log.state().last, tempfile::tempdir().unwrap());
    let suspended = data.suspend_applying();
    cluster.running().for_each(|node| node.consensus().suspend_snapshots(false));
    let is_truncated = |_: &Node| (log.durable() < tail).then_some(());
    cluster.node(old).until("the tail is not truncated", is_truncated).await;
    let kept = log.log_id(acknowledged.index);
    // Before the copy: no leader, not even the catalog's, may learn of an entry that the image lacks.
    cluster.node(old).consensus().partition_from(&cluster.others::<Vec<_>>(old));
    // `durable` falls before the truncation is written.
    cluster.node(old).sync_log();
    copy_dir(&directory.join("log"), image.path());
    drop(suspended);
    assert_eq!(kept, Some(acknowledged));

    drop((data, log));
    cluster.kill(old).await;
    for name in ["log", "data"] {
        fs::remove_dir_all(directory.join(name)).unwrap();
    }
    copy_dir(image.path(), &directory.join("log"));
    check_catches_up(&mut cluster, old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_with_new_data_and_a_log_that_conflicts_with_it() {
    let mut cluster = Cluster::start(short_log).await;
    let (old, _) = leave_conflicting_tail(&mut cluster).await;
    // As after a kill between the change of the data and that of the log.
    let other = old % 3 + 1;
    cluster.kill(other).await;
    let data = |id| cluster.node(id).directory.join("data");
    fs::remove_dir_all(data(old)).unwrap();
    copy_dir(&data(other), &data(old));
    cluster.restart(other).await;

    check_catches_up(&mut cluster, old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_whose_flush_has_failed_is_durable_before_it_has_a_vote() {
    let cluster = Cluster::start_with(1, crate::unchanged).await;
    cluster.put("key", b"1").await;
    let (node, tree) = (cluster.node(1), ShardTree::new(2));
    let seal = Seal { tree, shard: SHARD, rules: [(NamespaceId::DEFAULT, Rule::Lww)].into() };
    node.group().propose(Command::from(seal).to_bytes()).await.unwrap();
    let [child, _] = tree.children(SHARD).unwrap();
    node.group().store().build_unflushed_children(&[child]).unwrap();
    let sealed_at = node.store().shard(child).unwrap().applied().expect("a child");
    assert_eq!(node.store().durable_position(child).unwrap(), None);

    node.open_group(child).await;
    assert!(node.consensus().has_state(child));
    assert!(
        node.store().durable_position(child).unwrap().is_some_and(|it| sealed_at.index <= it.index)
    );
}
