//! Changes of a region's nodes under faults.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use tombolo_testing::{TIMEOUT, random_bytes};

use crate::support::{Cluster, Node};
use crate::{steady, steady_with_short_log};

/// Waits until exactly these nodes vote in shard 0, and no other node has a replica. While a change
/// is incomplete, the voters include the leaving ones.
pub(crate) async fn wait_for_voters(cluster: &Cluster, voters: &[u64]) {
    for node in cluster.running() {
        let agrees = |node: &Node| {
            let metrics = node.group().metrics();
            (metrics.voters == voters && metrics.learners.is_empty()).then_some(())
        };
        node.until(&format!("nodes {voters:?} do not vote"), agrees).await;
    }
}

/// What the leader has written of a change when it is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Written {
    /// The new node learns.
    Learner,
    /// The old and the new voters decide together.
    Joint,
    /// The new voters decide alone, but the old leader still has a replica.
    Replaced,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_nodes_is_completed_if_the_leader_is_killed_at_any_step() {
    for written in [Written::Learner, Written::Joint, Written::Replaced] {
        let mut cluster = Cluster::start(|_| {}).await;
        let leader = cluster.permanent_leader().await;
        let joining = cluster.join().await;
        // With four nodes, the new one only learns.
        cluster.change_nodes(1..=joining);
        let learns = |node: &Node| (node.group().metrics().learners == [joining]).then_some(());
        cluster.node(leader).until("the new node does not learn", learns).await;
        // Also commits the entry that added it.
        cluster.put("before", b"1").await;

        let remaining: Vec<u64> = (1..=joining).filter(|node| *node != leader).collect();
        let (old, new) = (BTreeSet::from([1, 2, 3]), remaining.iter().copied().collect());
        // The leader itself must not continue.
        cluster.node(leader).follow(&Default::default());
        let group = cluster.node(leader).group();
        if Written::Joint <= written {
            group.write_members(vec![old, BTreeSet::clone(&new)]).await.unwrap();
        }
        if Written::Replaced <= written {
            group.write_members(vec![new]).await.unwrap();
        }
        cluster.kill(leader).await;
        cluster.allow_elections();
        cluster.change_nodes(remaining.iter().copied());

        wait_for_voters(&cluster, &remaining).await;
        let last = cluster.put("after", b"2").await.log_id.index;
        cluster.wait_until_applied(last).await;
        assert_eq!(cluster.node(joining).value("before").unwrap(), "1", "{written:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_node_stops_without_waiting_for_a_successor() {
    let cluster = Cluster::start(steady).await;
    let leader = cluster.permanent_leader().await;
    // The others lose their votes while it looks for a successor.
    let group = cluster.node(leader).group();
    let no_nodes = BTreeSet::new();
    let transfer = group.transfer_leadership_to(&no_nodes, TIMEOUT);
    let (is_done, ()) = tokio::join!(transfer, async { cluster.change_nodes([leader]) });
    assert!(is_done, "it waited for a successor");
    assert_eq!(group.metrics().voters, [leader]);
    let consensus = cluster.node(leader).consensus();
    assert_eq!(consensus.transfer_leadership(TIMEOUT).await, 0);
    assert!(cluster.node(leader).group().metrics().is_leader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_several_nodes_stops_without_waiting_for_the_others() {
    let mut cluster = Cluster::start(|_| {}).await;
    let leader = cluster.permanent_leader().await;
    for other in (1..=3).filter(|node| *node != leader) {
        cluster.kill(other).await;
    }
    let an_hour = Duration::from_secs(3600);
    let transfer = cluster.node(leader).consensus().transfer_leadership(an_hour);
    let kept = timeout(TIMEOUT, transfer).await.expect("it waits for dead nodes");
    assert!(kept > 0);
}

/// Whether a part of a snapshot is durable in the node's directory.
fn has_partial_snapshot(dir: &Path) -> bool {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.into_iter().any(|entry| {
        entry.file_name() == "progress"
            || entry.file_type().is_ok_and(|kind| kind.is_dir())
                && has_partial_snapshot(&entry.path())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_node_that_is_killed_during_its_snapshot_resumes() {
    let mut cluster = Cluster::start(steady_with_short_log).await;
    // The received part is durable in steps of 32 MiB. The change log has each value, too.
    for number in 0..112 {
        let value = random_bytes(number, 256 << 10);
        cluster.put(&format!("key{number}"), &value).await;
    }
    for id in 1..=3 {
        let node = cluster.node(id);
        node.until("the log is not purged", |node| node.group().metrics().purged).await;
        node.consensus().suspend_snapshots_after(45);
    }

    let leader = cluster.permanent_leader().await;
    let joining = cluster.join().await;
    cluster.change_nodes(1..=joining);
    let partial = |node: &Node| has_partial_snapshot(&node.directory).then_some(());
    cluster.node(joining).until("it has not received a part of the snapshot", partial).await;
    cluster.kill(joining).await;
    let sent_before = cluster.node(leader).consensus().snapshot_chunks_sent();
    cluster.restart(joining).await;
    for id in 1..=3 {
        cluster.node(id).consensus().suspend_snapshots_after(0);
        cluster.node(id).consensus().suspend_snapshots(false);
    }

    let replicated = |node: &Node| (node.value("key111").is_some()).then_some(());
    cluster.node(joining).until("it has not copied the shard", replicated).await;
    let sent = cluster.node(leader).consensus().snapshot_chunks_sent() - sent_before;
    let export = cluster.node(leader).group().store().export().unwrap();
    let whole = tokio::task::spawn_blocking(move || {
        let mut export = export;
        export.totals().unwrap().chunks
    });
    let whole = whole.await.unwrap();
    assert!(sent + 20 < whole, "{sent} of {whole} chunks were sent again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_under_heavy_writes_needs_one_snapshot() {
    let mut cluster = Cluster::start(steady_with_short_log).await;
    let value = [7; 8 << 10];
    let write = async |cluster: &Cluster, prefix: &str, count: usize| {
        let mut last = 0;
        for number in 0..count {
            last = cluster.put(&format!("{prefix}{number}"), &value).await.log_id.index;
        }
        last
    };
    write(&cluster, "before", 60).await;
    for id in 1..=3 {
        let node = cluster.node(id);
        node.until("the log is not purged", |node| node.group().metrics().purged).await;
        node.consensus().suspend_snapshots(true);
    }
    let leader = cluster.permanent_leader().await;
    let joining = cluster.join().await;
    cluster.change_nodes(1..=joining);
    let sending = |node: &Node| node.group().metrics().sending_snapshot;
    let snapshot = cluster.node(leader).until("no snapshot is sent", sending).await;
    cluster.node(leader).wait_for_response(joining).await;

    // Far more than the log retains for others.
    write(&cluster, "during", 200).await;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let purged = |node: &Node| node.group().metrics().purged.filter(|at| snapshot + 100 < *at);
    cluster.node(follower).until("the log is not purged", purged).await;
    for id in 1..=3 {
        cluster.node(id).consensus().suspend_snapshots(false);
    }
    let last = write(&cluster, "after", 200).await;

    cluster.wait_until_applied(last).await;
    assert_eq!(cluster.node(joining).value("before7").unwrap(), &value[..]);
    let sent = cluster.node(leader).group().metrics().sending_snapshot;
    assert_eq!(sent, Some(snapshot), "it needed a later snapshot, too");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_ends_and_starts_no_election() {
    let mut cluster = Cluster::start(|_| {}).await;
    // As in a real region, the groups exist before a roster has another node.
    cluster.leader().await;
    let joining = cluster.join().await;
    cluster.change_nodes(1..=joining);
    cluster.put("key", b"1").await;
    cluster.kill(3).await;
    cluster.change_nodes([1, 2, joining]);
    wait_for_voters(&cluster, &[1, 2, joining]).await;
    let leader = cluster.permanent_leader().await;
    let term = cluster.node(leader).group().metrics().term;

    // It knows only the old roster, and would campaign.
    cluster.restart(3).await;
    let mut failures = cluster.node(3).consensus().failures();
    let failed = timeout(TIMEOUT, failures.wait_for(Option::is_some)).await;
    let reason = failed.expect("it ends").unwrap().clone().unwrap();
    assert!(reason.contains("node 3 was removed from its region"), "{reason}");

    cluster.put("key", b"2").await;
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.node(leader).group().metrics().term, term);
}
