//! Replicas that move between nodes, are dropped, and return.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use tombolo_consensus::{ConsensusConfig, GroupMetrics, NoAnswer, ProposeError, ReadError};
use tombolo_core::command::ChangeRoster;
use tombolo_core::roster::Roster;
use tombolo_core::{Command, NodeId, level};
use tombolo_proto::internal::v1::{self as pb, raft_service_client::RaftServiceClient};
use tombolo_testing::{copy_dir, random_bytes, wait_until};

use crate::support::{CATALOG, Cluster, Node, SHARD};
use crate::{check_disk_is_rejected, steady, steady_with_short_log};

fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

/// Starts four nodes, of which the first three host shard 0, and node 1 leads it.
async fn region(change: impl Fn(&mut ConsensusConfig) + 'static) -> Cluster {
    let mut cluster = Cluster::start(change).await;
    cluster.make_leader(1).await;
    let has_leader = |node: &Node| node.consensus().group(CATALOG)?.metrics().leader;
    cluster.node(1).until("the catalog's shard has no leader", has_leader).await;
    cluster.join().await;
    begin_move(&cluster, &[1, 2, 3]);
    cluster
}

/// The roster of such a region in which shard 0 moves to `next`.
fn roster(cluster: &Cluster, next: &[u64]) -> Roster {
    let hosts = ids(&[1, 2, 3]);
    let placed = cluster.roster(level::NEWEST, 1..=4).place([SHARD, CATALOG], CATALOG, &hosts);
    placed.with_hosts(SHARD, hosts).with_move(SHARD, ids(next))
}

fn begin_move(cluster: &Cluster, next: &[u64]) {
    let roster = Arc::new(roster(cluster, next));
    cluster.nodes.iter().for_each(|node| node.follow(&roster));
}

/// Waits until one of `hosts` leads, and they are the only members.
async fn wait_for_hosts(cluster: &Cluster, hosts: &[u64]) {
    let mut last = String::new();
    wait_until(&format!("nodes {hosts:?} host the shard"), async || {
        let mut all = hosts.iter().map(|host| cluster.node(*host).group().metrics());
        let Some(it) = all.find(|it| it.is_leader) else { return false };
        let state = format!("{:?} {:?} {:?}", it.voters, it.learners, it.waits_for);
        if std::mem::replace(&mut last, state.clone()) != state {
            eprintln!("{state}");
        }
        it.has_settled_members && it.voters == hosts && it.learners.is_empty()
    })
    .await;
}

async fn move_to(cluster: &Cluster, hosts: &[u64]) {
    begin_move(cluster, hosts);
    wait_for_hosts(cluster, hosts).await;
}

/// Drops shard 0 as a server does.
async fn drop_replica(node: &Node) {
    let consensus = node.consensus();
    consensus.close(SHARD).await;
    wait_until("the replica is dropped", async || {
        let Ok(answer) = consensus.ask_leader(SHARD).await else { return false };
        assert!(!answer.is_member);
        node.store().drop_shard(SHARD).unwrap();
        consensus.drop_log(SHARD, &answer).await.unwrap()
    })
    .await;
}

/// Waits until the leader cannot change the members for this reason.
async fn wait_for_reason(leader: &Node, reason: &str) -> GroupMetrics {
    let has_reason = |it: &GroupMetrics| it.waits_for.as_deref() == Some(reason);
    leader.until(reason, |node| Some(node.group().metrics()).filter(has_reason)).await
}

fn log_files_contain(node: &Node, text: &str) -> bool {
    let files = std::fs::read_dir(node.directory.join("log")).unwrap();
    // A spare may be renamed meanwhile.
    let mut contents = files.filter_map(|file| std::fs::read(file.unwrap().path()).ok());
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

/// Writes `mib` MiB, which a snapshot has twice: as values, and in the change log.
async fn fill(cluster: &Cluster, mib: u64) {
    for number in 0..4 * mib {
        cluster.put(&format!("key{number}"), &random_bytes(number, 256 << 10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_replica_keeps_its_vote_and_position_but_no_entry() {
    let mut cluster = region(steady).await;
    cluster.put("key", b"a marker").await;
    move_to(&cluster, &[2, 3, 4]).await;
    let node = cluster.node(1);
    let before = node.log().group(0).state();
    assert!(log_files_contain(node, "a marker") && node.consensus().has_log(SHARD));

    drop_replica(node).await;
    let erasure = node.consensus().group(CATALOG).unwrap().erase_purged().unwrap();
    wait_until("the old segments are deleted", async || erasure.finish().unwrap()).await;
    assert!(!log_files_contain(node, "a marker"));

    cluster.kill(1).await;
    cluster.configure(|config| config.open_shards.clear());
    cluster.restart(1).await;
    let (consensus, after) = (cluster.node(1).consensus(), cluster.node(1).log().group(0).state());
    assert!(before.vote <= after.vote && before.last <= after.last, "{before:?} {after:?}");
    assert!(after.last == after.purged && !consensus.has_log(SHARD));
    assert_eq!(*consensus.failures().borrow(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_member_is_told_so_and_continues_when_it_is_opened() {
    let mut cluster = region(steady).await;
    let old = cluster.node(2).group().clone();
    cluster.node(2).consensus().close(SHARD).await;
    let last = cluster.put("key", b"1").await.log_id.index;

    let answer = cluster.node(2).consensus().ask_leader(SHARD).await.unwrap();
    assert_eq!((answer.leader, answer.is_member), (NodeId(1), true));
    cluster.node_mut(2).open().await;
    assert!(cluster.node(2).consensus().drop_log(SHARD, &answer).await.is_err(), "it is open");
    assert_eq!(old.propose(cluster.write("key", b"2")).await, Err(ProposeError::Stopped));
    assert_eq!(old.read_barrier().await, Err(ReadError::Stopped));
    cluster.make_leader(2).await;
    assert_eq!(cluster.node(2).value("key").unwrap(), "1");
    assert!(last < cluster.put("key", b"3").await.log_id.index);
    assert_eq!(*cluster.node(2).consensus().failures().borrow(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_allows_no_drop_even_under_its_lease() {
    let cluster = region(|config| config.raft.lease_reads = true).await;
    let (leader, outsider) = (cluster.permanent_leader().await, cluster.node(4).consensus());
    let is_refused = async || outsider.ask_leader(SHARD).await.is_ok_and(|it| !it.is_member);
    wait_until("node 4 is told that it is not a member", is_refused).await;

    cluster.node(leader).consensus().partition_from(&[1, 2, 3].map(NodeId));
    assert_eq!(outsider.ask_leader(SHARD).await, Err(NoAnswer::NoLeader));
}

/// Sends the request of a candidate whose term is far ahead, and which no lease holds up.
async fn request_vote(cluster: &Cluster, candidate: u64, voter: u64) -> pb::VoteResponse {
    let config = cluster.config(candidate);
    let address = &config.peers.iter().find(|peer| peer.node_id.0 == voter).unwrap().raft;
    let mut client = RaftServiceClient::connect(format!("http://{address}")).await.unwrap();
    let identity = pb::Identity {
        cluster_id: config.cluster_id,
        region: config.region,
        from_node: candidate,
        to_node: voter,
        from_directory: config.directory_id,
        shard_count: config.shard_count.into(),
        ..Default::default()
    };
    let last = cluster.node(candidate).log().group(0).state().last.unwrap();
    let request = pb::VoteRequest {
        identity: Some(identity),
        group: 0,
        vote: Some(pb::Vote { term: 1000, node: candidate, committed: false }),
        last: Some(pb::LogId { term: last.term, node: last.node, index: last.index }),
        leadership_transfer: true,
    };
    client.vote(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_replica_elects_no_stale_node_and_votes_only_with_its_data() {
    let mut cluster = region(steady).await;
    cluster.put("key", b"old").await;
    cluster.node(3).until("it lacks the write", |node| node.value("key")).await;
    // For node 3, the vote of node 2 stays enough for a majority.
    cluster.node(3).consensus().partition_from(&[NodeId(1), NodeId(4)]);
    move_to(&cluster, &[1, 3, 4]).await;
    drop_replica(cluster.node(2)).await;
    cluster.put("key", b"new").await;
    assert_eq!(cluster.node(3).group().metrics().voters, [1, 2, 3]);

    cluster.running().for_each(|node| node.consensus().suspend_snapshots(true));
    cluster.node_mut(2).open().await;
    assert!(!request_vote(&cluster, 3, 2).await.granted);
    begin_move(&cluster, &[1, 2, 4]);
    let has_log = |node: &Node| {
        let metrics = node.group().metrics();
        (metrics.matched.get(&2) == Some(&metrics.last_log)).then_some(())
    };
    cluster.node(1).until("the log of node 2 does not match", has_log).await;
    let waiting = wait_for_reason(cluster.node(1), "node 2 does not have the data yet").await;
    assert_eq!((waiting.voters, waiting.learners), (vec![1, 3, 4], vec![2]));
    assert!(cluster.node(2).consensus().ask_leader(SHARD).await.unwrap().is_member);
    assert!(!request_vote(&cluster, 3, 2).await.granted);

    cluster.running().for_each(|node| node.consensus().suspend_snapshots(false));
    wait_for_hosts(&cluster, &[1, 2, 4]).await;
    cluster.make_leader(2).await;
    assert_eq!(cluster.node(2).value("key").unwrap(), "new");
    assert!(request_vote(&cluster, 2, 3).await.granted, "such a request can succeed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_an_outdated_roster_changes_no_members() {
    let cluster = region(steady).await;
    let version = |version, next: &[u64]| Roster { version, ..roster(&cluster, next) };
    let catalog = cluster.node(1).consensus().group(CATALOG).unwrap();
    for stored in [version(1, &[1, 2, 4]), version(2, &[1, 3, 4])] {
        catalog.propose(Command::ChangeRoster(ChangeRoster(stored)).to_bytes()).await.unwrap();
    }
    let without_hosts = cluster.roster(level::NEWEST, 1..=4);
    for outdated in [without_hosts, Arc::new(version(1, &[1, 2, 4]))] {
        let leader = cluster.node(1);
        leader.follow(&outdated);
        let waiting = wait_for_reason(leader, "the leader's copy of the catalog is behind").await;
        assert_eq!((waiting.voters, waiting.learners), (vec![1, 2, 3], vec![]));
        leader.follow(&Arc::default());
        let rests = |node: &Node| node.group().metrics().waits_for.is_none().then_some(());
        leader.until("it still waits", rests).await;
    }
    cluster.node(1).follow(&Arc::new(version(2, &[1, 3, 4])));
    wait_for_hosts(&cluster, &[1, 3, 4]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_moves_away_and_back() {
    let mut cluster = region(steady).await;
    cluster.put("key", b"1").await;
    move_to(&cluster, &[1]).await;
    move_to(&cluster, &[4]).await;
    drop_replica(cluster.node(1)).await;
    cluster.node_mut(1).open().await;
    move_to(&cluster, &[1]).await;
    assert_eq!(cluster.node(1).value("key").unwrap(), "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_ends_if_the_leader_and_the_receiver_are_killed_while_both_sets_vote() {
    let mut cluster = region(|_| {}).await;
    cluster.make_permanent_leader(1).await;
    // Without hosts, a fourth node only learns.
    cluster.change_nodes(1..=4);
    cluster.put("key", b"1").await;
    cluster.node(4).until("it lacks the write", |node| node.value("key")).await;
    cluster.node(1).follow(&Arc::default());
    cluster.put("key", b"2").await;
    cluster.node(1).group().write_members(vec![[1, 2, 3].into(), [1, 2, 4].into()]).await.unwrap();

    cluster.kill(1).await;
    cluster.kill(4).await;
    begin_move(&cluster, &[1, 2, 4]);
    cluster.restart(1).await;
    cluster.restart(4).await;
    cluster.allow_elections();
    wait_for_hosts(&cluster, &[1, 2, 4]).await;
    cluster.make_leader(4).await;
    assert_eq!(cluster.node(4).value("key").unwrap(), "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_and_a_returning_replica_share_the_rate_limit() {
    const RATE: u64 = 2 << 20;
    let mut cluster = region(|config| {
        steady_with_short_log(config);
        config.snapshot_bytes_per_second = RATE;
    })
    .await;
    fill(&cluster, 2).await;
    cluster.node(1).until("the log is not purged", |node| node.group().metrics().purged).await;
    move_to(&cluster, &[1]).await;
    drop_replica(cluster.node(2)).await;
    cluster.node_mut(2).open().await;
    let bytes = cluster.node(1).group().store().export().unwrap().totals().unwrap().bytes;

    let begun = Instant::now();
    begin_move(&cluster, &[1, 2, 4]);
    for id in [2, 4] {
        cluster.node(id).until("it lacks the data", |node| node.value("key7")).await;
    }
    let allowed = (begun.elapsed().as_millis() + 50) * u128::from(RATE) / 1000;
    assert!(u128::from(2 * bytes) <= allowed, "twice {bytes} bytes in {:?}", begun.elapsed());
    wait_for_hosts(&cluster, &[1, 2, 4]).await;
    let is_released = |node: &Node| node.group().metrics().sending_snapshot.is_none().then_some(());
    cluster.node(1).until("the snapshot stays pinned", is_released).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_gets_a_snapshot_instead_of_a_long_log() {
    let cluster = region(steady).await;
    fill(&cluster, 2).await;
    assert_eq!(cluster.node(1).group().metrics().purged, None);

    move_to(&cluster, &[1, 2, 4]).await;

    assert!(cluster.node(4).value("key7").is_some());
    assert!(cluster.node(4).group().log_bytes() < 1 << 20, "only snapshots have a rate limit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_replica_reports_its_progress_and_resumes_after_a_restart() {
    let mut cluster = region(steady).await;
    move_to(&cluster, &[1]).await;
    fill(&cluster, 4).await;
    drop_replica(cluster.node(2)).await;
    cluster.node_mut(2).open().await;
    cluster.node(1).store().flush().unwrap();
    let mut export = cluster.node(1).group().store().export().unwrap();
    let (whole, estimate) = (export.totals().unwrap(), export.disk_bytes());
    drop(export);

    cluster.node(1).consensus().suspend_snapshots_after(whole.chunks - 1);
    begin_move(&cluster, &[1, 2, 3]);
    let progress = |node: &Node| {
        node.group().metrics().copies.get(&2).copied().filter(|it| whole.bytes / 2 < it.bytes)
    };
    let progress = cluster.node(1).until("no progress is reported", progress).await;
    assert!(progress.bytes < whole.bytes, "{progress:?} of {whole:?}");
    assert!(estimate.max(progress.bytes) <= progress.total_bytes, "{progress:?} of {estimate}");
    let is_suspended =
        |node: &Node| (node.consensus().snapshot_chunks_sent() == whole.chunks - 1).then_some(());
    cluster.node(1).until("the transfer is not suspended", is_suspended).await;
    cluster.kill(2).await;
    cluster.node(1).consensus().suspend_snapshots(false);
    cluster.restart(2).await;

    wait_for_hosts(&cluster, &[1, 2, 3]).await;
    assert_eq!(cluster.node(2).value("key15"), cluster.node(1).value("key15"));
    let again = cluster.node(1).consensus().snapshot_chunks_sent() - (whole.chunks - 1);
    assert!(again < whole.chunks, "{again} of {} chunks were sent again", whole.chunks);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_disk_is_detected_even_if_the_group_is_closed_on_all_nodes() {
    let mut cluster = Cluster::start(steady).await;
    cluster.put("key", b"1").await;
    cluster.kill(2).await;
    let old_disk = cluster.node(2).directory.with_extension("old");
    copy_dir(&cluster.node(2).directory, &old_disk);
    cluster.restart(2).await;
    cluster.make_leader(2).await;
    cluster.put("key", b"2").await;
    for node in cluster.running() {
        node.consensus().close(SHARD).await;
    }
    // Otherwise, the catalog's shard might reveal it.
    assert!(!cluster.node(2).consensus().group(CATALOG).unwrap().metrics().is_leader);
    cluster.configure(|config| config.open_shards.clear());
    check_disk_is_rejected(&mut cluster, 2, &old_disk).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_group_is_created_once_the_roster_has_hosts() {
    let tasks = tombolo_tasks::Tasks::default();
    let own = tasks.clone();
    let placed = move |it: &mut ConsensusConfig| (it.is_placed, it.tasks) = (true, own.clone());
    let cluster = Cluster::start_with(1, placed).await;
    wait_until("the node has looked twice", async || Some(2) <= tasks.passes("bootstrap")).await;
    assert_eq!(cluster.node(1).group().metrics().last_log, None);
}
