//! Clusters of three nodes with real logs, stores and sockets, under faults.

#![allow(clippy::disallowed_methods, reason = "tests start their own tasks")]
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod damage;
mod disks;
mod membership;
mod moves;
mod support;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use support::{Cluster, Node};
use tokio::time::{Instant, timeout};
use tombolo_consensus::{ConsensusConfig, NotReadyReason, ProposeError};
use tombolo_core::NodeId;
use tombolo_testing::{TIMEOUT, copy_dir, wait_until};

fn unchanged(_: &mut ConsensusConfig) {}

/// Retains almost no log, so that a follower that misses a few writes needs a snapshot.
fn short_log(config: &mut ConsensusConfig) {
    config.raft_log.retain_bytes = 64 << 10;
    config.storage.flush_log_bytes = 64 << 10;
    config.storage.flush_interval = Duration::from_secs(1);
}

/// For tests that stop no leader: in real time, a busy machine must not replace it either.
fn steady(config: &mut ConsensusConfig) {
    if !tombolo_guest::is_virtual() {
        late_elections(config);
    }
}

fn late_elections(config: &mut ConsensusConfig) {
    config.raft.election_timeout_min = Duration::from_secs(5);
    config.raft.election_timeout_max = Duration::from_secs(6);
}

fn steady_with_short_log(config: &mut ConsensusConfig) {
    steady(config);
    short_log(config);
}

#[tokio::test]
async fn a_write_reaches_all_replicas() {
    let cluster = Cluster::start(steady).await;
    let leader = cluster.permanent_leader().await;

    let mut last = 0;
    for number in 0..20 {
        last = cluster.put(&format!("key{number}"), b"value").await.log_id.index;
    }
    cluster.wait_until_applied(last).await;

    for node in &cluster.nodes {
        for number in 0..20 {
            assert_eq!(node.value(&format!("key{number}")).unwrap(), "value");
        }
    }
    let metrics = cluster.node(leader).group().metrics();
    assert!(metrics.is_leader);
    assert_eq!(metrics.voters, [1, 2, 3]);
    assert!(20 <= metrics.proposed_commands);
}

#[tokio::test]
async fn a_follower_refuses_a_write_without_waiting_for_a_round() {
    let cluster = Cluster::start(steady).await;
    let leader = cluster.permanent_leader().await;
    let follower = cluster.node(cluster.others::<Vec<_>>(leader)[0].0).group();
    let leader = NodeId(leader);
    let mut leadership = follower.leadership();
    timeout(TIMEOUT, leadership.wait_for(|it| it.leader == Some(leader))).await.unwrap().unwrap();
    let before = follower.metrics().proposed_entries;

    let refused = follower.propose(cluster.write("key", b"1")).await;

    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(leader) }));
    assert_eq!(follower.metrics().proposed_entries, before);
}

#[tokio::test]
async fn killing_the_leader_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(unchanged).await;
    for number in 0..50 {
        cluster.put(&format!("before{number}"), b"1").await;
    }
    let old = cluster.leader().await;

    cluster.kill(old).await;
    let last = cluster.put("after", b"2").await.log_id.index;
    let new = cluster.leader().await;

    assert_ne!(new, old);
    for number in 0..50 {
        assert_eq!(cluster.node(new).value(&format!("before{number}")).unwrap(), "1");
    }
    cluster.restart(old).await;
    cluster.wait_until_applied(last).await;
    assert_eq!(cluster.node(old).value("after").unwrap(), "2");
}

#[tokio::test]
async fn a_cluster_restarts_after_its_log_was_purged() {
    let mut cluster = Cluster::start(short_log).await;
    for number in 0..60 {
        cluster.put(&format!("key{number}"), &[7; 8 << 10]).await;
    }
    for node in &cluster.nodes {
        node.until("the log is not purged", |node| node.group().metrics().purged).await;
    }

    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }

    let last = cluster.put("last", b"x").await.log_id.index;
    cluster.wait_until_applied(last).await;
    for node in &cluster.nodes {
        for number in 0..60 {
            assert_eq!(node.value(&format!("key{number}")).unwrap().len(), 8 << 10);
        }
    }
}

#[tokio::test]
async fn the_log_is_purged_while_writes_continue() {
    let cluster = Cluster::start_with(1, short_log).await;
    let deadline = Instant::now() + TIMEOUT;
    // Each write is larger than the log that is retained.
    while cluster.node(1).group().metrics().purged.is_none() {
        assert!(Instant::now() < deadline, "the log is not purged");
        cluster.put("key", &[7; 80 << 10]).await;
    }
}

/// Stops node 3, and writes until the others have purged the log that it misses.
async fn leave_node_three_behind(cluster: &mut Cluster, value: &[u8], count: usize) -> u64 {
    let last = write_without_node_three(cluster, value, count).await;
    wait_until_purged(cluster).await;
    last
}

/// Stops node 3, and writes. Returns the last index.
async fn write_without_node_three(cluster: &mut Cluster, value: &[u8], count: usize) -> u64 {
    cluster.put("first", b"1").await;
    cluster.kill(3).await;
    let mut last = 0;
    for number in 0..count {
        last = cluster.put(&format!("key{number}"), value).await.log_id.index;
    }
    last
}

/// Waits until the log is purged under a new, permanent leader, and returns it. The old one would
/// retain the log for node 3 until ten seconds after its last response.
async fn purge_under_new_leader(cluster: &Cluster) -> u64 {
    let leader = if cluster.leader().await == 1 { 2 } else { 1 };
    cluster.make_permanent_leader(leader).await;
    wait_until_purged(cluster).await;
    leader
}

/// Waits until nodes 1 and 2 have purged entries that node 3 misses.
async fn wait_until_purged(cluster: &Cluster) {
    for id in [1, 2] {
        let purged = |node: &Node| node.group().metrics().purged.filter(|at| 20 < *at);
        cluster.node(id).until("the log is not purged", purged).await;
    }
}

#[tokio::test]
async fn a_follower_behind_the_purged_log_gets_a_snapshot() {
    let mut cluster = Cluster::start(steady_with_short_log).await;
    leave_node_three_behind(&mut cluster, &[7; 8 << 10], 60).await;

    cluster.restart(3).await;
    let last = cluster.put("after", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;

    for number in 0..60 {
        assert_eq!(cluster.node(3).value(&format!("key{number}")).unwrap().len(), 8 << 10);
    }
    assert_eq!(cluster.node(3).value("after").unwrap(), "2");
    let sent: u64 =
        [1, 2].iter().map(|id| cluster.node(*id).consensus().snapshot_chunks_sent()).sum();
    assert!(0 < sent);
}

#[tokio::test]
async fn an_interrupted_snapshot_transfer_resumes() {
    let mut cluster = Cluster::start(steady_with_short_log).await;
    let value: Vec<u8> = (0..256usize << 10).map(|at| u8::try_from(at % 251).unwrap()).collect();
    let last = write_without_node_three(&mut cluster, &value, 48).await;
    let leader = purge_under_new_leader(&cluster).await;
    // More chunks than can be in flight, since those are lost with the connection.
    let broken_after = 16;
    for id in [1, 2] {
        cluster.node(id).consensus().break_snapshot_after(broken_after);
    }

    // Without writes: after a write, the leader would send a new snapshot from the start.
    cluster.restart(3).await;
    cluster.wait_until_applied(last).await;

    for number in 0..48 {
        assert_eq!(cluster.node(3).value(&format!("key{number}")).unwrap(), value);
    }
    // The snapshot has about 24 chunks, for the values and the change log. A transfer from the
    // start would send the first part twice.
    let sent = cluster.node(leader).consensus().snapshot_chunks_sent();
    let export = cluster.node(leader).group().store().export().unwrap();
    let whole = tokio::task::spawn_blocking({
        let mut export = export;
        move || export.totals().unwrap().chunks
    });
    let whole = whole.await.unwrap();
    assert!(broken_after + 2 < whole, "the snapshot is too small to break: {whole}");
    assert!(sent < whole + broken_after, "{sent} chunks were sent of {whole}");
}

/// Otherwise the follower would need one snapshot after another.
#[tokio::test]
async fn the_log_after_a_snapshot_is_retained_during_its_transfer() {
    retains_the_log_during_a_transfer(None).await;
}

/// A node that has just returned, or whose link is full, has not answered a heartbeat for a while.
#[tokio::test]
async fn the_log_after_a_snapshot_is_retained_for_a_receiver_that_answers_no_heartbeats() {
    retains_the_log_during_a_transfer(Some(|_| {})).await;
}

/// An erasure asks for the release.
#[tokio::test]
async fn the_log_is_retained_for_the_transfer_of_a_released_snapshot() {
    retains_the_log_during_a_transfer(Some(|leader| leader.group().release_unused_snapshot()))
        .await;
}

/// The next attempt can resume only with the same snapshot.
#[tokio::test]
async fn the_log_is_retained_after_a_transfer_has_broken() {
    // The next chunk meets the partition.
    let breaks = |leader: &Node| leader.consensus().suspend_snapshots(false);
    retains_the_log_during_a_transfer(Some(breaks)).await;
}

/// With `in_silence`, the receiver stops answering, and the function is then called with the leader.
async fn retains_the_log_during_a_transfer(in_silence: Option<fn(&Node)>) {
    let mut cluster = Cluster::start(steady_with_short_log).await;
    let value = [7; 8 << 10];
    write_without_node_three(&mut cluster, &value, 60).await;
    let leader = purge_under_new_leader(&cluster).await;
    for id in [1, 2] {
        cluster.node(id).consensus().suspend_snapshots(true);
    }
    cluster.restart(3).await;
    let sent = |node: &Node| node.group().metrics().sending_snapshot;
    let pinned = cluster.node(leader).until("no snapshot is sent", sent).await;
    cluster.node(leader).wait_for_response(3).await;
    if let Some(disturb) = in_silence {
        cluster.node(3).consensus().partition_from(&[NodeId(1), NodeId(2)]);
        let silent =
            |node: &Node| node.group().metrics().acked_millis[&3].filter(|it| 10_000 < *it);
        cluster.node(leader).until("node 3 still responds", silent).await;
        disturb(cluster.node(leader));
    }
    // Far more than the log usually retains for followers.
    let mut last = 0;
    for number in 0..200 {
        last = cluster.put(&format!("meanwhile{number}"), &value).await.log_id.index;
    }
    let purged = |node: &Node| node.group().metrics().purged.filter(|at| pinned + 100 < *at);
    let other = if leader == 1 { 2 } else { 1 };
    cluster.node(other).until("the log is not purged on the other follower", purged).await;
    // Each flush begins another pass of the task that purges, and a purge takes two passes.
    for _ in 0..3 {
        last = cluster.put("sentinel", b"1").await.log_id.index;
        let flushed = |node: &Node| node.group().metrics().flushed.filter(|at| last <= *at);
        cluster.node(leader).until("the write is not flushed", flushed).await;
    }
    assert_eq!(cluster.leader().await, leader);
    let kept_from = cluster.node(leader).group().metrics().purged.unwrap();
    assert!(kept_from <= pinned, "purged up to {kept_from}, but the snapshot ends at {pinned}");

    cluster.node(3).consensus().partition_from(&[]);
    for id in [1, 2] {
        cluster.node(id).consensus().suspend_snapshots(false);
    }
    cluster.wait_until_applied(last).await;
}

/// Its clients would have to wait until it has caught up.
#[tokio::test]
async fn a_node_that_is_far_behind_is_not_ready() {
    let mut cluster = Cluster::start(steady_with_short_log).await;
    write_without_node_three(&mut cluster, &[7; 100], 1100).await;
    purge_under_new_leader(&cluster).await;
    for id in [1, 2] {
        cluster.node(id).consensus().suspend_snapshots(true);
    }

    cluster.restart(3).await;
    let reason = |node: &Node| node.group().not_ready_reason(TIMEOUT);
    let is_lagging = |node: &Node| (reason(node) == Some(NotReadyReason::Lagging)).then_some(());
    cluster.node(3).until("it is ready", is_lagging).await;

    for id in [1, 2] {
        cluster.node(id).consensus().suspend_snapshots(false);
    }
    let is_fit = |node: &Node| reason(node).is_none().then_some(());
    cluster.node(3).until("it is not ready after it has caught up", is_fit).await;
}

/// The log of such a node is still intact.
#[tokio::test]
async fn a_node_that_lost_its_data_votes_and_stores_entries_until_it_is_restored() {
    let mut cluster = Cluster::start(short_log).await;
    let mut last = 0;
    for number in 0..60 {
        last = cluster.put(&format!("key{number}"), &[7; 8 << 10]).await.log_id.index;
    }
    // Node 1 needs the vote of node 3 later, so its log must not be shorter.
    cluster.wait_until_applied(last).await;
    cluster.node(3).until("the log is not purged", |node| node.group().metrics().purged).await;
    cluster.kill(3).await;
    std::fs::remove_dir_all(cluster.node(3).directory.join("data")).unwrap();
    for id in [1, 2] {
        cluster.node(id).consensus().suspend_snapshots(true);
    }

    cluster.restart(3).await;
    // From here on, every write needs node 3.
    cluster.kill(2).await;
    // More entries than openraft can queue for applying.
    for number in 0..400 {
        cluster.put(&format!("without data {number}"), b"1").await;
    }
    let empty = cluster.node(3).group();
    assert!(empty.rebuilding().is_some());
    assert_eq!(empty.not_ready_reason(TIMEOUT), Some(NotReadyReason::Rebuilding));
    assert_eq!(empty.metrics().applied, None);
    assert_eq!(cluster.leader().await, 1);

    // The transfer is interrupted once, and resumes.
    cluster.node(1).consensus().break_snapshot_after(1);
    cluster.node(1).consensus().suspend_snapshots(false);
    let last = cluster.put("after", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;
    assert!(cluster.node(3).group().rebuilding().is_none());
    for number in 0..60 {
        assert_eq!(cluster.node(3).value(&format!("key{number}")).unwrap().len(), 8 << 10);
    }
    assert_eq!(cluster.node(3).value("without data 399").unwrap(), "1");

    cluster.kill(3).await;
    cluster.restart(3).await;
    let last = cluster.put("again", b"3").await.log_id.index;
    cluster.wait_until_applied(last).await;
    cluster.kill(1).await;
    cluster.restart(2).await;
    cluster.put("node 3 can lead", b"4").await;
}

/// No other node has the entries that follow its log, so only a leader's snapshot can help.
#[tokio::test]
async fn a_node_that_lost_its_data_and_is_far_behind_recovers_and_can_lead() {
    let mut cluster = Cluster::start(short_log).await;
    for number in 0..60 {
        cluster.put(&format!("old{number}"), &[7; 8 << 10]).await;
    }
    cluster.node(3).until("the log is not purged", |node| node.group().metrics().purged).await;
    let end = cluster.node(3).group().metrics().last_log;
    leave_node_three_behind(&mut cluster, &[7; 8 << 10], 60).await;
    for id in [1, 2] {
        let purged = |node: &Node| (end < node.group().metrics().purged).then_some(());
        cluster
            .node(id)
            .until("the log still has the entries that follow that of node 3", purged)
            .await;
    }
    std::fs::remove_dir_all(cluster.node(3).directory.join("data")).unwrap();
    // Node 2 starts no election, so only node 3 can succeed node 1.
    cluster.make_permanent_leader(1).await;

    cluster.restart(3).await;
    let last = cluster.put("after", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;
    assert_eq!(cluster.node(3).value("old7").unwrap().len(), 8 << 10);

    cluster.kill(1).await;
    assert_eq!(cluster.leader().await, 3);
}

#[tokio::test]
async fn a_leader_without_a_quorum_confirms_no_read() {
    let cluster = Cluster::start(unchanged).await;
    cluster.put("key", b"1").await;
    let old = cluster.leader().await;
    let others: Vec<NodeId> = cluster.others(old);

    cluster.node(old).consensus().partition_from(&others);

    let confirms_no_read = async || {
        let barrier = cluster.node(old).group().read_barrier();
        let answer = timeout(Duration::from_millis(500), barrier).await;
        assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");
    };
    wait_until("the others have elected a leader and written", async || {
        confirms_no_read().await;
        let write = |id: &NodeId| cluster.node(id.0).group().propose(cluster.write("key", b"new"));
        futures::future::join_all(others.iter().map(write)).await.iter().any(Result::is_ok)
    })
    .await;
    confirms_no_read().await;
    cluster.node(old).consensus().partition_from(&[]);
    let last = cluster.put("key", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;
    assert_eq!(cluster.node(old).value("key").unwrap(), "2");
}

#[tokio::test]
async fn a_follower_confirms_its_own_reads_only_if_it_makes_a_majority_with_the_leader() {
    for voters in [3, 5] {
        let cluster = Cluster::start_with(voters, steady).await;
        cluster.make_permanent_leader(1).await;
        let written = cluster.put("key", b"1").await.log_id.index;
        cluster.wait_until_applied(written).await;
        let read = || timeout(Duration::from_millis(500), cluster.node(2).group().read_index());
        assert!(written <= read().await.unwrap().unwrap().index);

        // The leader can get no answer in time, but the follower's question still arrives.
        for node in cluster.running().filter(|node| node.id != 1) {
            node.consensus().delay_confirmations(TIMEOUT);
        }

        let answer = read().await;
        assert_eq!(matches!(answer, Ok(Ok(_))), voters == 3, "{voters} voters: {answer:?}");
    }
}

#[tokio::test]
async fn an_idle_leader_accepts_writes_although_every_heartbeat_is_answered_after_the_next() {
    let cluster = Cluster::start(steady).await;
    cluster.make_permanent_leader(1).await;
    cluster.wait_until_applied(cluster.put("key", b"0").await.log_id.index).await;
    let raft = cluster.config(1).raft;
    cluster
        .running()
        .for_each(|it| it.consensus().delay_confirmations(2 * raft.heartbeat_interval));
    // Until the earlier answers no longer count.
    tokio::time::sleep(raft.election_timeout_max + Duration::from_secs(1)).await;

    let write = async || cluster.node(1).group().propose(cluster.write("key", b"1")).await.is_ok();

    wait_until("the leader accepts a write", write).await;
}

/// The answers to a write reach the old leader after the others have elected a new one. The first
/// answer commits the write, which the old leader reports to its followers. The second answer must
/// not count as one to that report, or else it would confirm a read that began between the two.
#[tokio::test]
async fn a_late_answer_to_an_old_append_confirms_no_read() {
    let mut cluster = Cluster::start(unchanged).await;
    cluster.wait_until_applied(cluster.put("key", b"0").await.log_id.index).await;
    // It waits twice this time for an answer, which must outlast the election.
    let old = 1;
    cluster.kill(old).await;
    cluster.configure(|config| config.raft.election_timeout_max = TIMEOUT);
    cluster.restart(old).await;
    cluster.make_permanent_leader(old).await;
    cluster.wait_until_applied(cluster.put("key", b"1").await.log_id.index).await;
    let others = || cluster.nodes.iter().filter(|node| node.id != old);

    others().for_each(|node| node.consensus().delay_answers(NodeId(old)));
    let (group, write) = (cluster.node(old).group().clone(), cluster.write("key", b"2"));
    let written = tokio::spawn(async move { group.propose(write).await });
    let last = cluster.node(old).group().metrics().last_log;
    for node in others() {
        let is_received = |node: &Node| (last < node.group().metrics().last_log).then_some(());
        node.until("the write was not received", is_received).await;
        node.consensus().partition_from(&[NodeId(old)]);
    }
    cluster.allow_elections();
    let newest = cluster.write("key", b"3");
    let deadline = Instant::now() + TIMEOUT;
    'acknowledged: loop {
        for node in others() {
            node.group().campaign().await;
            let write = node.group().propose(newest.clone());
            if let Ok(Ok(_)) = timeout(Duration::from_millis(200), write).await {
                break 'acknowledged;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(Instant::now() < deadline, "no new leader");
    }

    let group = cluster.node(old).group().clone();
    let read =
        tokio::spawn(async move { timeout(Duration::from_secs(1), group.read_barrier()).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let mut answers = others().map(|node| node.consensus().release_answer(NodeId(old)));
    answers.next();
    timeout(TIMEOUT, written).await.unwrap().unwrap().unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    answers.next();
    let read = read.await.unwrap();
    assert!(!matches!(read, Ok(Ok(_))), "a stale read: {:?}", cluster.node(old).value("key"));
}

/// Any node serves linearizable reads. So what a follower has applied must be visible to later
/// reads of the leader, even if the leader itself applies it later.
#[tokio::test]
async fn reads_of_a_leader_include_what_its_followers_have_applied() {
    let cluster = Cluster::start(steady).await;
    let leader = cluster.permanent_leader().await;
    cluster.wait_until_applied(cluster.put("key", b"1").await.log_id.index).await;
    let group = cluster.node(leader).group().clone();

    let suspended = group.store().suspend_applying();
    let (writer, write) = (group.clone(), cluster.write("key", b"2"));
    tokio::spawn(async move { writer.propose(write).await });
    let follower = cluster.nodes.iter().find(|node| node.id != leader).unwrap();
    let is_new = |node: &Node| (node.value("key").unwrap() == "2").then_some(());
    follower.until("the write was not applied", is_new).await;
    let read = timeout(Duration::from_millis(300), group.read_barrier()).await;
    assert!(read.is_err(), "{read:?} does not cover a value that the follower has served");
    let read = timeout(Duration::from_millis(300), follower.group().read_index()).await;
    assert!(read.is_err(), "{read:?} does not cover a value that the follower has served");

    drop(suspended);
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.node(leader).value("key").unwrap(), "2");
}

/// The others have a new leader by then, which can accept the rejected writes.
#[tokio::test]
async fn a_leader_without_a_quorum_rejects_writes() {
    let cluster = Cluster::start(unchanged).await;
    cluster.put("key", b"1").await;
    let old = cluster.permanent_leader().await;
    let others: Vec<NodeId> = cluster.others(old);
    cluster.node(old).consensus().partition_from(&others);
    cluster.allow_elections();

    let deadline = Instant::now() + TIMEOUT;
    loop {
        let write = cluster.node(old).group().propose(cluster.write("key", b"lost"));
        match timeout(Duration::from_millis(100), write).await {
            Ok(Err(ProposeError::NotLeader { .. })) => break,
            // The outcome of the first writes is unknown, because they are in its log.
            Err(_) => {}
            Ok(other) => panic!("{other:?}"),
        }
        assert!(Instant::now() < deadline, "it still accepts writes");
    }
    assert!(cluster.node(old).group().metrics().is_leader, "it still considers itself the leader");

    cluster.node(old).consensus().partition_from(&[]);
    cluster.put("key", b"2").await;
    let accepts = async || cluster.node(old).group().propose(cluster.write("key", b"3")).await;
    while let Err(ProposeError::NotLeader { leader: None }) = accepts().await {
        assert!(Instant::now() < deadline, "it does not detect the new leader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Its Raft core still reports the leader that it cannot reach.
#[tokio::test]
async fn a_follower_without_contact_to_a_leader_is_not_ready() {
    let cluster = Cluster::start(unchanged).await;
    cluster.put("key", b"1").await;
    let leader = cluster.permanent_leader().await;
    let alone = cluster.others::<Vec<NodeId>>(leader)[0].0;
    let others: Vec<NodeId> = cluster.others(alone);
    let reason = |node: &Node| node.group().not_ready_reason(Duration::from_secs(2));

    cluster.node(alone).consensus().partition_from(&others);
    cluster.allow_elections();
    let has_no_leader =
        |node: &Node| (reason(node) == Some(NotReadyReason::NoLeader)).then_some(());
    cluster.node(alone).until("it is ready", has_no_leader).await;

    cluster.node(alone).consensus().partition_from(&[]);
    let is_fit = |node: &Node| reason(node).is_none().then_some(());
    cluster.node(alone).until("it is not ready after the partition", is_fit).await;
}

/// Followers cannot detect this, because heartbeats do not use the disk.
#[tokio::test]
async fn a_leader_whose_disk_hangs_transfers_its_leadership_and_finally_fails() {
    let cluster = Cluster::start(|config| {
        config.raft.heartbeat_interval = Duration::from_millis(100);
        config.raft.election_timeout_min = Duration::from_millis(400);
        config.raft.election_timeout_max = Duration::from_millis(600);
    })
    .await;
    cluster.put("key", b"1").await;
    let old = cluster.leader().await;
    // The other disks hung before, but work now.
    cluster.node(old).consensus().fit().replace(BTreeSet::new(), cluster.others(old));
    cluster.node(old).log().block_writes(true);

    cluster.put("key", b"2").await;
    wait_until("another node leads", async || cluster.leader().await != old).await;
    cluster.put("key", b"3").await;
    let mut failures = cluster.node(old).consensus().failures();
    let failed =
        timeout(TIMEOUT, failures.wait_for(Option::is_some)).await.unwrap().unwrap().clone();
    assert!(failed.unwrap().contains("a write to the disk"));
    cluster.node(old).log().block_writes(false);
}

/// After a crash, the node could otherwise vote twice in the same term.
#[tokio::test]
async fn a_vote_is_granted_only_after_it_is_durable() {
    let mut cluster = Cluster::start(unchanged).await;
    let old = cluster.permanent_leader().await;
    cluster.put("key", b"1").await;
    let others: Vec<NodeId> = cluster.others(old);
    cluster.node(others[0].0).log().block_writes(true);
    cluster.kill(old).await;
    cluster.allow_elections();

    let leads = |node: &Node| node.group().leadership().borrow().is_leader;
    // Long enough for several elections.
    let until = Instant::now() + Duration::from_secs(4);
    while Instant::now() < until {
        assert!(!cluster.running().any(leads), "elected by a vote that is not on the disk");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.node(others[0].0).log().block_writes(false);
    cluster.put("key", b"2").await;
}

/// A follower that has acknowledged the leader restarts during the lease. Without the quarantine,
/// it would immediately vote for the other follower, which could then write while the old leader
/// still serves reads from its lease.
#[tokio::test]
async fn lease_reads_are_never_stale_after_a_follower_restarts() {
    restart_during_lease(|_| {}).await;
}

#[tokio::test]
async fn a_follower_keeps_its_promise_if_it_restarts_without_lease_reads() {
    restart_during_lease(|cluster| cluster.configure(unchanged)).await;
}

/// While the election timeout is changed node by node.
#[tokio::test]
async fn a_lease_ends_with_the_promises_of_the_followers() {
    let mut cluster = Cluster::start(|config| config.raft.lease_reads = true).await;
    cluster.put("key", b"old").await;
    cluster.kill(1).await;
    cluster.configure(|config| {
        config.raft.lease_reads = true;
        config.raft.election_timeout_max = TIMEOUT;
    });
    cluster.restart(1).await;
    cluster.make_leader(1).await;
    cluster.put("key", b"old").await;
    cluster.node(1).consensus().partition_from(&[NodeId(2), NodeId(3)]);

    cluster.put("key", b"new").await;
    let read = timeout(Duration::from_millis(500), cluster.node(1).group().read_barrier()).await;
    assert!(!matches!(read, Ok(Ok(_))), "a stale read: {:?}", cluster.node(1).value("key"));
}

/// Repeats an attempt that proves nothing, because the lease had ended before the restart did.
async fn restart_during_lease(before_restart: impl Fn(&mut Cluster)) {
    for _ in 0..3 {
        if 0 < lease_reads_after_restart(&before_restart).await {
            return;
        }
    }
    panic!("the old leader's lease was never used");
}

/// Returns the number of reads that the old leader has served. None of them may be stale.
async fn lease_reads_after_restart(before_restart: impl FnOnce(&mut Cluster)) -> usize {
    // Long enough that a restart fits into a lease.
    let lease = Duration::from_secs(4);
    let mut cluster = Cluster::start(move |config| {
        config.raft.lease_reads = true;
        config.raft.election_timeout_max = lease;
    })
    .await;
    cluster.put("key", b"old").await;
    let old = cluster.leader().await;
    let [partitioned, restarted] =
        <[u64; 2]>::try_from((1..=3).filter(|id| *id != old).collect::<Vec<_>>()).unwrap();
    cluster.wait_until_applied(cluster.put("key", b"old").await.log_id.index).await;

    // The partitioned follower has no contact with the leader until its lease has expired.
    cluster.node(old).consensus().partition_from(&[NodeId(partitioned)]);
    tokio::time::sleep(lease + Duration::from_millis(500)).await;
    cluster.kill(restarted).await;
    cluster.node(old).consensus().partition_from(&[NodeId(partitioned), NodeId(restarted)]);
    before_restart(&mut cluster);
    cluster.restart(restarted).await;
    let candidate = tokio::spawn({
        let group = cluster.node(partitioned).group().clone();
        async move {
            while !group.leadership().borrow().is_leader {
                group.campaign().await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    });

    let acknowledged = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let groups = [partitioned, restarted].map(|id| cluster.node(id).group().clone());
        let (command, acknowledged) = (cluster.write("key", b"new"), acknowledged.clone());
        async move {
            for group in groups.iter().cycle() {
                if group.propose(command.clone()).await.is_ok() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            acknowledged.store(true, Ordering::SeqCst);
        }
    });
    let (mut served, mut reads_after_ack) = (0, 0);
    let deadline = Instant::now() + TIMEOUT;
    while reads_after_ack < 40 {
        assert!(Instant::now() < deadline, "the write was not acknowledged in time");
        let was_acknowledged = acknowledged.load(Ordering::SeqCst);
        let barrier = cluster.node(old).group().read_barrier();
        if let Ok(Ok(_)) = timeout(Duration::from_millis(50), barrier).await {
            served += 1;
            let value = cluster.node(old).value("key").unwrap();
            assert!(!was_acknowledged || value == "new", "a stale lease read");
        }
        reads_after_ack += usize::from(was_acknowledged);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    writer.await.unwrap();
    candidate.abort();
    served
}

/// While `raft_log.segment_bytes` is changed node by node.
#[tokio::test]
async fn a_follower_stores_entries_that_are_larger_than_its_segments() {
    let cluster = Cluster::start(|config| {
        steady(config);
        if config.node_id != NodeId(1) {
            config.raft_log.segment_bytes = 256 << 10;
        }
    })
    .await;
    cluster.make_permanent_leader(1).await;
    cluster.wait_until_applied(cluster.put("key", &vec![7; 512 << 10]).await.log_id.index).await;
    assert_eq!(cluster.node(2).value("key").unwrap().len(), 512 << 10);
}

#[tokio::test]
async fn a_node_of_another_cluster_is_rejected() {
    let cluster = Cluster::start(|config| {
        steady(config);
        if config.node_id == NodeId(3) {
            config.cluster_id = "other".to_owned();
        }
    })
    .await;

    cluster.put("key", b"1").await;

    let stranger = cluster.node(3).group();
    assert_eq!(stranger.metrics().last_log, None);
    assert_eq!(stranger.leadership().borrow().leader, None);
    let leader = cluster.permanent_leader().await;
    assert_ne!(leader, 3);
    assert_eq!(cluster.node(leader).group().metrics().matched[&3], None);
}

/// Each list could otherwise create its own group.
#[tokio::test]
async fn nodes_with_different_node_lists_create_no_group() {
    let list_of = |config: &mut ConsensusConfig| {
        steady(config);
        if config.node_id == NodeId(1) {
            config.peers.retain(|peer| peer.node_id != NodeId(3));
        }
    };
    let mut cluster = Cluster::start(list_of).await;
    // Nodes 1 and 2 are all that node 1 lists.
    let passes = || cluster.nodes[0].group().tasks().passes("bootstrap");
    let enough = Some(passes().unwrap_or(0) + 10);
    wait_until("node 1 has asked its peer", async || enough <= passes()).await;
    for node in &cluster.nodes {
        assert!(node.group().metrics().voters.is_empty(), "node {} is in a group", node.id);
    }
    cluster.configure(steady);
    cluster.kill(1).await;
    cluster.restart(1).await;
    cluster.put("key", b"1").await;
    membership::wait_for_voters(&cluster, &[1, 2, 3]).await;
}

/// No leader remembers what the old one has acknowledged to itself.
#[tokio::test]
async fn a_leader_that_restarts_with_an_older_disk_is_detected_by_its_peers() {
    let mut cluster = Cluster::start(unchanged).await;
    let last = cluster.put("key", b"1").await.log_id.index;
    cluster.wait_until_applied(last).await;
    cluster.kill(3).await;
    let (disk, old_disk) = (cluster.node(3).directory.clone(), tempfile::tempdir().unwrap());
    copy_dir(&disk, old_disk.path());
    cluster.restart(3).await;
    cluster.make_permanent_leader(3).await;
    cluster.put("key", b"2").await;

    restart_with_disk(&mut cluster, 3, old_disk.path()).await;
}

/// Its vote is still the newest one, but synced entries are missing.
#[tokio::test]
async fn a_leader_that_restarts_with_a_disk_of_the_same_term_is_detected_by_its_peers() {
    let mut cluster = Cluster::start(unchanged).await;
    let leader = cluster.permanent_leader().await;
    cluster.put("key", b"1").await;
    let old_disk = tempfile::tempdir().unwrap();
    cluster.node(leader).sync_log();
    copy_dir(&cluster.node(leader).directory, old_disk.path());
    let second = Some(cluster.put("key", b"2").await.log_id);
    // The followers alone can commit it.
    let is_synced = |node: &Node| (second <= node.log().group(0).durable()).then_some(());
    cluster.node(leader).until("the write is not synced", is_synced).await;
    // This append tells the followers that the leader has synced the previous one.
    cluster.put("key", b"3").await;

    restart_with_disk(&mut cluster, leader, old_disk.path()).await;
}

async fn restart_with_disk(cluster: &mut Cluster, id: u64, old_disk: &Path) {
    check_disk_is_rejected(cluster, id, old_disk).await;
    cluster.put("key", b"4").await;
}

/// Replaces a node's disk with an older copy, and checks that it must not vote again.
async fn check_disk_is_rejected(cluster: &mut Cluster, id: u64, old_disk: &Path) {
    cluster.kill(id).await;
    cluster.allow_elections();
    let disk = cluster.node(id).directory.clone();
    std::fs::remove_dir_all(&disk).unwrap();
    copy_dir(old_disk, &disk);
    cluster.restart(id).await;

    let mut failures = cluster.node(id).consensus().failures();
    let failed =
        timeout(TIMEOUT, failures.wait_for(Option::is_some)).await.unwrap().unwrap().clone();
    assert!(failed.as_ref().is_some_and(|it| it.contains("must not vote again")), "{failed:?}");
}

#[tokio::test]
async fn a_node_that_lost_its_directory_needs_a_new_id() {
    let mut cluster = Cluster::start(steady).await;
    let last = cluster.put("key", b"1").await.log_id.index;
    cluster.wait_until_applied(last).await;

    cluster.kill(3).await;
    cluster.node_mut(3).directory.set_extension("new");
    cluster.restart(3).await;

    let mut failures = cluster.node(3).consensus().failures();
    let failed =
        timeout(TIMEOUT, failures.wait_for(Option::is_some)).await.unwrap().unwrap().clone();
    assert!(failed.unwrap().contains("different data directory"));
    cluster.put("key", b"2").await;
    assert_eq!(cluster.node(3).group().metrics().last_log, None);
}

#[tokio::test]
async fn a_stopped_raft_core_is_reported_and_fails_its_callers() {
    let cluster = Cluster::start(steady).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);

    node.group().crash_core().await;

    let mut failures = node.consensus().failures();
    let failure =
        timeout(TIMEOUT, failures.wait_for(Option::is_some)).await.unwrap().unwrap().clone();
    assert!(failure.unwrap().contains("shard 0"));
    assert!(node.group().metrics().failure.is_some());
    let proposal = node.group().propose(cluster.write("key", b"1"));
    assert!(timeout(TIMEOUT, proposal).await.unwrap().is_err());
    assert!(timeout(TIMEOUT, node.group().read_barrier()).await.unwrap().is_err());
}

#[tokio::test]
async fn leadership_transfers_do_not_wait_for_an_election_timeout() {
    let cluster = Cluster::start(late_elections).await;
    let last = cluster.put("key", b"1").await.log_id.index;
    cluster.wait_until_applied(last).await;
    let old = cluster.leader().await;
    // It must not win an election after the transfer, such as the first one of shard 1.
    for group in cluster.node(old).consensus().groups() {
        let leader = |_: &Node| group.leadership().borrow().leader;
        cluster.node(old).until("a shard has no leader", leader).await;
        group.suppress_elections(true);
    }

    let kept = cluster.node(old).consensus().transfer_leadership(TIMEOUT).await;

    assert_eq!(kept, 0);
    assert!(cluster.node(old).consensus().groups().iter().all(|group| !group.metrics().is_leader));
    cluster.put("key", b"2").await;
}

#[tokio::test]
async fn leadership_is_transferred_only_to_the_given_nodes() {
    let cluster = Cluster::start(steady).await;
    let old = cluster.permanent_leader().await;
    let last = cluster.put("key", b"1").await.log_id.index;
    cluster.wait_until_applied(last).await;
    let group = cluster.node(old).group();

    let no_nodes = BTreeSet::new();
    assert!(!group.transfer_leadership_to(&no_nodes, Duration::from_millis(600)).await);
    assert_eq!(cluster.leader().await, old);
    let named = if old == 3 { 1 } else { 3 };
    // If the votes come too late, no other node may win the next election.
    cluster.running().for_each(|node| node.group().suppress_elections(node.id != named));
    let is_transferred =
        group.transfer_leadership_to(&BTreeSet::from([NodeId(named)]), TIMEOUT).await;

    assert!(is_transferred);
    assert_eq!(cluster.leader().await, named);
}

#[tokio::test]
async fn a_replica_with_suppressed_elections_never_starts_one() {
    let mut cluster = Cluster::start(unchanged).await;
    let first = cluster.permanent_leader().await;
    let last = cluster.put("key", b"1").await.log_id.index;
    cluster.wait_until_applied(last).await;
    let [suppressed, other] = match first {
        1 => [2, 3],
        2 => [1, 3],
        _ => [1, 2],
    };
    cluster.node(suppressed).group().suppress_elections(true);
    cluster.node(other).group().suppress_elections(false);
    cluster.kill(first).await;
    assert_eq!(cluster.leader().await, other);

    // Only replicas that start no elections are left, so there is no leader.
    cluster.restart(first).await;
    cluster.node(first).group().suppress_elections(true);
    let last = cluster.put("key", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;
    cluster.kill(other).await;
    let silence = Duration::from_secs(3);
    let is_silent = |node: &Node| (!node.group().had_leader_within(silence)).then_some(());
    for id in [first, suppressed] {
        cluster.node(id).until("it still has contact with a leader", is_silent).await;
        assert!(!cluster.node(id).group().metrics().is_leader);
    }

    cluster.node(suppressed).group().suppress_elections(false);
    assert_eq!(cluster.leader().await, suppressed);
    assert!(cluster.node(suppressed).group().had_leader_within(Duration::ZERO));
}

#[tokio::test]
async fn a_stopped_node_rejects_proposals_and_can_restart() {
    let mut cluster = Cluster::start(unchanged).await;
    cluster.put("key", b"1").await;
    let leader = cluster.leader().await;

    let consensus = cluster.node(leader).consensus().clone();
    timeout(TIMEOUT, consensus.shutdown()).await.unwrap();
    let rejected = consensus.groups()[0].propose(cluster.write("key", b"2")).await;
    assert!(rejected.is_err());
    assert_eq!(*consensus.failures().borrow(), None);
    drop(consensus);

    cluster.kill(leader).await;
    cluster.restart(leader).await;
    let last = cluster.put("key", b"3").await.log_id.index;
    cluster.wait_until_applied(last).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_of_the_region_decides_how_entries_are_written() {
    use tombolo_core::level::{NEWEST, OLDEST};

    let supported = |node: u64| if node == 1 { OLDEST } else { NEWEST };
    let cluster = Cluster::start(move |config| {
        steady(config);
        config.level = supported(config.node_id.0);
    })
    .await;
    let follow = |level| {
        let roster = cluster.roster(level, 1..=3);
        cluster.nodes.iter().for_each(|node| node.follow(&roster));
    };
    cluster.leader().await;
    follow(OLDEST);
    cluster.nodes.iter().for_each(|node| node.consensus().write_at(OLDEST));
    // A node of the new version writes what the old one must execute.
    while cluster.leader().await == 1 {
        cluster.node(1).consensus().transfer_leadership(TIMEOUT).await;
    }
    let written = cluster.put("key", b"value").await;
    cluster.wait_until_applied(written.log_id.index).await;

    follow(NEWEST);
    let mut failures = cluster.node(1).consensus().failures();
    let failed = timeout(TIMEOUT, failures.wait_for(Option::is_some)).await;
    let reason = failed.expect("the old version stops").unwrap().clone().unwrap();
    assert!(reason.contains("release level 6"), "{reason}");
}
