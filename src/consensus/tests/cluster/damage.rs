//! Flipped bits and torn writes in Raft logs.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tombolo_consensus::ConsensusConfig;
use tombolo_core::NodeId;
use tombolo_raftlog::{Entry, EntryKind, LogId};
use tombolo_testing::wait_until;

use crate::support::{Cluster, Node};
use crate::{short_log, unchanged};

const FRAME_HEADER: usize = 44;

/// A place in the batch that has a value.
#[derive(Clone, Copy, Debug)]
enum Place {
    Value,
    BatchHeader,
    Summary,
}

fn log_file(cluster: &Cluster, id: u64, name: &str) -> PathBuf {
    cluster.node(id).directory.join("log").join(name)
}

/// The offsets of the batches of a segment, and the end of the last one.
fn batches(segment: &[u8]) -> Vec<usize> {
    let next = |&at: &usize| {
        let len = usize::from_le_bytes(segment[at + 20..at + 28].try_into().unwrap());
        (len > 0).then_some(at + len)
    };
    std::iter::successors(Some(4096), next).collect()
}

/// Flips a bit in the log of a stopped node. If `is_last`, the node has crashed right after that batch.
fn flip(cluster: &Cluster, id: u64, value: &str, place: Place, is_last: bool) {
    let path = log_file(cluster, id, "00000001.log");
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(value.len()).position(|it| it == value.as_bytes()).expect("the value");
    let batches = batches(&bytes);
    let next = batches.partition_point(|&it| it <= at);
    if is_last {
        bytes[batches[next]..].fill(0);
    }
    bytes[match place {
        Place::Value => at,
        Place::BatchHeader => batches[next - 1] + 20,
        Place::Summary => batches[next - 1] + 2 * FRAME_HEADER + 24,
    }] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Writes a value that is newer than the watermarks, and kills these nodes.
async fn crash_after(cluster: &mut Cluster, value: &str, ids: &[u64]) {
    // No election may come between the copies and the write.
    cluster.permanent_leader().await;
    for group in cluster.node(ids[0]).consensus().groups() {
        cluster.node(ids[0]).until("no leader", |_| group.leadership().borrow().leader).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let paths = Vec::from_iter(ids.iter().map(|&id| log_file(cluster, id, "watermark")));
    let marks = Vec::from_iter(paths.iter().map(|path| fs::read(path).unwrap()));
    cluster.wait_until_applied(cluster.put("last", value.as_bytes()).await.log_id.index).await;
    for ((&id, path), mark) in ids.iter().zip(paths).zip(marks) {
        cluster.kill(id).await;
        fs::write(path, mark).unwrap();
        // Closing the store has flushed it, which a crash would not have done.
        fs::remove_dir_all(cluster.node(id).directory.join("data")).unwrap();
    }
}

fn is_in_doubt(node: &Node) -> bool {
    node.log().group(0).claim().is_some()
}

/// All nodes have these values, and can lead.
async fn check_healed(cluster: &Cluster, values: &[(&str, &str)]) {
    cluster.allow_elections();
    cluster.wait_until_applied(cluster.put("after", b"1").await.log_id.index).await;
    for node in cluster.running() {
        for (key, value) in values {
            assert_eq!(node.value(key).as_deref(), Some(value.as_bytes()), "node {}", node.id);
        }
        cluster.make_leader(node.id).await;
        assert_eq!(*node.consensus().failures().borrow(), None);
    }
}

async fn check_no_leader(cluster: &Cluster) {
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(cluster.running().all(|node| !node.group().metrics().is_leader));
}

#[tokio::test]
async fn a_write_survives_a_flipped_bit_in_one_of_its_two_copies_and_a_second_crash() {
    for place in [Place::Value, Place::BatchHeader, Place::Summary] {
        let mut cluster = Cluster::start(unchanged).await;
        cluster.make_leader(1).await;
        cluster.wait_until_applied(cluster.put("first", b"1").await.log_id.index).await;
        cluster.kill(3).await;
        crash_after(&mut cluster, "acknowledged", &[2, 1]).await;
        flip(&cluster, 2, "acknowledged", place, true);

        cluster.restart_together(&[2, 3]).await;
        check_no_leader(&cluster).await;
        cluster.kill(2).await;
        cluster.restart(2).await;
        check_no_leader(&cluster).await;
        assert!(is_in_doubt(cluster.node(2)), "{place:?}");

        cluster.restart(1).await;
        check_healed(&cluster, &[("last", "acknowledged")]).await;
    }
}

#[tokio::test]
async fn a_region_starts_unaided_if_all_its_logs_are_torn() {
    for (ids, place) in
        [(&[1, 2, 3][..], Place::Value), (&[1, 2, 3], Place::Summary), (&[1], Place::Summary)]
    {
        let mut cluster = Cluster::start_with(ids.len() as u64, unchanged).await;
        cluster.put("first", b"1").await;
        crash_after(&mut cluster, "never synced", ids).await;
        ids.iter().for_each(|&id| flip(&cluster, id, "never synced", place, true));

        cluster.restart_together(ids).await;
        let kept = [("first", "1"), ("last", "never synced")];
        check_healed(&cluster, &kept[..if matches!(place, Place::Value) { 1 } else { 2 }]).await;
    }
}

/// The leader has recorded that the follower has the entry, and writes nothing more.
#[tokio::test]
async fn a_leader_sends_an_entry_again_that_a_follower_has_lost() {
    for place in [Place::Value, Place::Summary] {
        let mut cluster = Cluster::start(unchanged).await;
        cluster.make_permanent_leader(1).await;
        let term = cluster.node(1).group().metrics().term;
        crash_after(&mut cluster, "acknowledged", &[2]).await;
        flip(&cluster, 2, "acknowledged", place, true);

        cluster.restart(2).await;
        cluster.node(2).until("it lacks the entry", |node| node.value("last")).await;
        cluster.node(2).until("it stays in doubt", |it| (!is_in_doubt(it)).then_some(())).await;
        assert_eq!(cluster.node(1).group().metrics().term, term);
        check_healed(&cluster, &[("last", "acknowledged")]).await;
    }
}

#[tokio::test]
async fn a_single_node_says_that_it_has_lost_a_durable_entry() {
    let mut cluster = Cluster::start_with(1, unchanged).await;
    cluster.put("last", b"acknowledged").await;
    cluster.kill(1).await;
    fs::remove_dir_all(cluster.node(1).directory.join("data")).unwrap();
    flip(&cluster, 1, "acknowledged", Place::Value, true);
    for _ in 0..2 {
        cluster.restart(1).await;
        let failure = |node: &Node| node.consensus().failures().borrow().clone();
        let failure = cluster.node(1).until("it does not fail", failure).await;
        assert!(failure.contains("has lost acknowledged entries"), "{failure}");
        cluster.kill(1).await;
    }
}

#[tokio::test]
async fn a_former_leader_commits_nothing_with_a_node_whose_later_vote_is_flipped() {
    let mut cluster = Cluster::start(unchanged).await;
    cluster.make_leader(1).await;
    cluster.wait_until_applied(cluster.put("first", b"1").await.log_id.index).await;
    let old = cluster.node(1).group().metrics().term;
    cluster.node(1).consensus().partition_from(&[NodeId(2), NodeId(3)]);
    let has_voted = |node: &Node| node.log().group(0).state().vote.filter(|it| old < it.term);
    let vote = cluster.node(2).until("no election", has_voted).await;
    cluster.kill(2).await;
    cluster.kill(3).await;

    // Every record of the later term is damaged.
    let path = log_file(&cluster, 2, "00000001.log");
    let mut bytes = fs::read(&path).unwrap();
    for at in 4096..*batches(&bytes).last().unwrap() {
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let is_record = matches!(bytes[at + 8..at + 10], [2 | 3, 1]) && number(at + 12) == 0;
        if is_record && (vote.term..vote.term + 9).contains(&number(at + 28)) {
            bytes[at + 4] ^= 1;
        }
    }
    fs::write(path, bytes).unwrap();
    fs::remove_dir_all(cluster.node(2).directory.join("data")).unwrap();
    cluster.restart(2).await;
    assert!(Some(vote) <= cluster.node(2).log().group(0).state().vote);

    cluster.node(1).consensus().partition_from(&[]);
    let stale = cluster.node(1).group().propose(cluster.write("first", b"stale"));
    assert!(!matches!(tokio::time::timeout(Duration::from_secs(5), stale).await, Ok(Ok(_))));
}

#[tokio::test]
async fn two_logs_fill_each_others_holes_while_the_third_lags() {
    let mut cluster = Cluster::start(unchanged).await;
    cluster.wait_until_applied(cluster.put("first", b"1").await.log_id.index).await;
    cluster.kill(3).await;
    let values = [("a", "damaged on 1"), ("b", "damaged on 2"), ("last", "intact")];
    for (key, value) in &values[..2] {
        cluster.put(key, value.as_bytes()).await;
    }
    crash_after(&mut cluster, "intact", &[1, 2]).await;
    flip(&cluster, 1, "damaged on 1", Place::Value, false);
    flip(&cluster, 2, "damaged on 2", Place::Value, false);

    cluster.restart_together(&[1, 2, 3]).await;
    check_healed(&cluster, &values).await;
    let damaged = log_file(&cluster, 1, "00000001.log");
    wait_until("the damaged file is deleted", async || !damaged.exists()).await;
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert_eq!(cluster.node(1).log().metrics().damaged_places, 0);
    check_healed(&cluster, &values).await;
}

#[tokio::test]
async fn a_hole_that_the_others_have_purged_is_closed_with_their_data() {
    let mut cluster = Cluster::start(|config: &mut ConsensusConfig| {
        if config.node_id != NodeId(3) {
            short_log(config);
        }
    })
    .await;
    cluster.make_leader(1).await;
    cluster.wait_until_applied(cluster.put("first", b"1").await.log_id.index).await;
    // The data of node 3 stays as it is now.
    cluster.kill(3).await;
    let (data, old_data) = (cluster.node(3).directory.join("data"), tempfile::tempdir().unwrap());
    tombolo_testing::copy_dir(&data, old_data.path());
    cluster.restart(3).await;
    cluster.put("a", b"damaged").await;
    crash_after(&mut cluster, "intact", &[3]).await;
    tombolo_testing::copy_dir(old_data.path(), &data);
    flip(&cluster, 3, "damaged", Place::Value, false);
    crate::disks::purge_logs(&cluster, "later").await;

    cluster.restart(3).await;
    check_healed(&cluster, &[("first", "1"), ("a", "damaged"), ("last", "intact")]).await;
}

#[tokio::test]
async fn a_hole_in_entries_that_were_never_committed_is_cut_off() {
    for is_other_in_doubt in [false, true] {
        let mut cluster = Cluster::start(unchanged).await;
        cluster.make_permanent_leader(1).await;
        cluster.put("first", b"1").await;
        if is_other_in_doubt {
            // The others then elect no leader without node 1.
            crash_after(&mut cluster, "torn", &[2, 3]).await;
            flip(&cluster, 2, "torn", Place::Summary, true);
        }
        cluster.node(1).consensus().partition_from(&[NodeId(2), NodeId(3)]);
        let log = cluster.node(1).log().group(0);
        for _ in 0..2 {
            let id = log.state().last.map(|it| LogId { index: it.index + 1, ..it }).unwrap();
            let entry = Entry { id, kind: EntryKind::Normal, payload: "only here".into() };
            log.append(vec![entry], Box::new(drop)).unwrap();
            cluster.node(1).sync_log();
        }
        drop(log);
        cluster.kill(1).await;
        flip(&cluster, 1, "only here", Place::Value, false);
        cluster.allow_elections();

        cluster.restart_together(if is_other_in_doubt { &[1, 2, 3] } else { &[1] }).await;
        check_healed(&cluster, &[("first", "1")]).await;
    }
}
