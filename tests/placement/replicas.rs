//! Nodes that receive, keep and drop replicas.

use std::{fs, time::Duration};

use tombolo::{config::Config, node::DropStep};
use tombolo_core::{NamespaceId, ShardId};
use tombolo_proto::v1::{
    self as pb, cluster_service_client::ClusterServiceClient, kv_service_client::KvServiceClient,
};
use tombolo_testing::{
    Cluster, SMALL_FILES, Server, TestNode, Writing, channel, copy_dir, in_time, server_ports,
};

const US: &str = "us";
const KEYS: usize = 8;

/// A few calls of [`fill`] make the nodes purge their logs.
fn small_log(config: &mut Config) {
    config.raft_log.retain_bytes = 1 << 16;
    config.storage.flush_log_bytes = 1 << 16;
}

fn no_balancing(config: &mut Config) {
    config.raft.balance = false;
}

fn keys(cluster: &Cluster, shard: ShardId) -> Vec<String> {
    cluster.keys_in(shard, "filled-", KEYS)
}

async fn fill(cluster: &Cluster, shard: ShardId) {
    let values = cluster.client(US).await.namespace("default");
    for key in keys(cluster, shard) {
        values.put(key, vec![7; 16 << 10]).await.unwrap();
    }
}

/// Writes until a node's log no longer has the entries that it has now.
async fn fill_until_purged(cluster: &Cluster, index: usize, shard: ShardId) {
    let log = || cluster.nodes[index].running().log().group(shard.0.into()).state();
    let end = log().last;
    let is_purged = async || {
        fill(cluster, shard).await;
        end < log().purged
    };
    cluster.wait_in(US, "the log is purged", is_purged).await;
}

/// Waits until a node's own replica has all keys of [`fill`].
async fn wait_for_copy(cluster: &Cluster, index: usize, shard: ShardId) {
    let has_all = async || {
        let Some(replica) = cluster.nodes[index].running().shards().serving(shard) else {
            return false;
        };
        let has = |key: &String| replica.store().record(NamespaceId::DEFAULT, key.as_bytes());
        keys(cluster, shard).iter().all(|key| has(key).unwrap().is_some())
    };
    cluster.wait_in(US, &format!("the replica of shard {shard} has all keys"), has_all).await;
}

fn local_get(key: &str) -> pb::GetRequest {
    let level = Some(pb::read_consistency::Level::Local(pb::Local::default()));
    pb::GetRequest {
        namespace: "default".into(),
        key: key.to_owned().into(),
        consistency: Some(pb::ReadConsistency { level }),
        ..Default::default()
    }
}

/// Checks that the weakest reads through a node find all keys of [`fill`].
async fn assert_served(cluster: &Cluster, index: usize, shard: ShardId) {
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[index]).await);
    for key in keys(cluster, shard) {
        assert_eq!(kv.get(local_get(&key)).await.unwrap().get_ref().versions.len(), 1, "{key}");
    }
}

/// Three nodes with data in all shards, and a fourth without replicas. Placement is paused.
async fn start_with_spare(shards: u16, configure: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::start_in_zones(&[""; 3], shards, configure).await;
    for shard in cluster.data_shards() {
        fill(&cluster, shard).await;
    }
    cluster.join_without_replicas(US).await;
    cluster
}

/// Moves a replica from `nodes[2]` to `nodes[3]`, and lets its drop get as far as `step`.
async fn move_until(cluster: &Cluster, shard: ShardId, step: DropStep) {
    let supervisor = cluster.nodes[2].running().supervisor();
    supervisor.suspend_drops_before(Some(step));
    cluster.begin_move(shard, 2, 3).await;
    let has_arrived = async || supervisor.suspended_drops() == 1;
    cluster.wait_in(US, &format!("the drop has reached {step:?}"), has_arrived).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_takes_its_share_and_the_others_drop_it() {
    let mut cluster = Cluster::start_in_zones(&[""; 3], 5, |_| {}).await;
    for shard in cluster.data_shards() {
        fill(&cluster, shard).await;
    }
    let writing = Writing::start(&cluster.client(US).await);
    let new = cluster.join(US, "").await;
    cluster.wait_for_placement(US).await;
    cluster.wait_ready().await;
    writing.finish().await;

    for (index, node) in cluster.nodes.iter().enumerate() {
        // Three of the twelve replicas, and the catalog.
        assert_eq!(node.replicas().len(), 4, "{}", cluster.describe_placement(US));
        assert_eq!(node.running().store().stored_shards(), node.replicas());
        for shard in cluster.data_shards() {
            assert_served(&cluster, index, shard).await;
        }
    }
    for index in [0, new] {
        let node = &mut cluster.nodes[index];
        let replicas = node.replicas();
        node.stop().await;
        node.start().await;
        assert_eq!(node.replicas(), replicas);
        cluster.wait_ready().await;
    }
    cluster.stop().await;
}

/// Each step is durable before the next one begins, so a stop leaves as much of a drop as a crash.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_at_any_step_of_a_drop_finishes_it_and_never_serves_a_part() {
    let steps = [DropStep::Close, DropStep::AskAgain, DropStep::DeleteData, DropStep::DropLog];
    let mut cluster = start_with_spare(5, |_| {}).await;
    for (step, shard) in steps.into_iter().zip(cluster.data_shards()) {
        let log = |node: &TestNode| node.running().log().group(shard.0.into()).state();
        move_until(&cluster, shard, step).await;
        assert_served(&cluster, 2, shard).await;
        let node = &mut cluster.nodes[2];
        let has_data = node.running().store().stored_shards().contains(&shard);
        assert_eq!(has_data, step != DropStep::DropLog);
        let before = log(node);
        assert!(before.purged < before.last, "{step:?}: {before:?}");

        node.stop().await;
        node.start().await;
        assert!(has_data || !node.replicas().contains(&shard), "it would restore the data");
        assert_served(&cluster, 2, shard).await;
        let node = &cluster.nodes[2];
        cluster.wait_in(US, "the drop is finished", async || node.has_dropped(shard)).await;
        let after = log(node);
        assert!(before.vote <= after.vote && before.last <= after.last, "{before:?}, {after:?}");
        assert_eq!(after.purged, after.last);
        cluster.wait_ready().await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_votes_again_after_the_leaders_first_answer_is_kept() {
    let cluster = start_with_spare(2, |_| {}).await;
    let (shard, node) = (cluster.data_shards()[0], cluster.nodes[2].running());
    move_until(&cluster, shard, DropStep::Close).await;
    cluster.move_replica(shard, 3, 2).await;

    let old = node.shards().replica(shard).unwrap();
    node.supervisor().suspend_drops_before(Some(DropStep::DeleteData));
    in_time("the replica closes", old.closed()).await;
    drop(old);
    wait_for_copy(&cluster, 2, shard).await;
    cluster.make_leader_of(shard, 2).await;
    fill(&cluster, shard).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_replica_returns_and_reads_that_began_in_the_old_one_fail() {
    let cluster = start_with_spare(2, |_| {}).await;
    let (shard, node) = (cluster.data_shards()[0], cluster.nodes[2].running());
    let (old, key) =
        (node.shards().replica(shard).unwrap(), keys(&cluster, shard).remove(0).into());
    cluster.move_replica(shard, 2, 3).await;
    assert!(old.record(NamespaceId::DEFAULT, &key).await.is_err());

    let suspend = |is_on| {
        cluster.nodes.iter().for_each(|it| it.running().consensus().suspend_snapshots(is_on));
    };
    suspend(true);
    cluster.begin_move(shard, 3, 2).await;
    cluster.wait_in(US, "the replica is open", async || node.shards().replica(shard).is_ok()).await;
    assert_served(&cluster, 2, shard).await;
    assert!(node.shards().serving(shard).is_none() && node.is_ready());
    suspend(false);
    cluster.wait_for_placement(US).await;
    wait_for_copy(&cluster, 2, shard).await;
    assert!(old.record(NamespaceId::DEFAULT, &key).await.is_err());
    drop(old);
    cluster.make_leader_of(shard, 2).await;
    fill(&cluster, shard).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_whose_roster_and_data_were_not_flushed_keeps_its_replica() {
    let mut cluster = start_with_spare(2, no_balancing).await;
    let shard = cluster.data_shards()[0];
    let image = cluster.nodes[3].stop_and_back_up().await;
    cluster.nodes[3].start().await;
    cluster.wait_ready().await;
    let catalog = u64::from(cluster.catalog_shard().0);
    let committed = cluster.nodes[3].running().log().group(catalog).state().committed;
    cluster.move_replica(shard, 2, 3).await;
    cluster.make_leader(0).await;
    for node in cluster.nodes.iter_mut().rev() {
        node.config.drain.timeout = Duration::ZERO;
        node.stop().await;
    }
    // A crash is sure to leave only the votes and entries of the log.
    let dir = &cluster.nodes[3].config.data_dir;
    for part in ["data", "peers"] {
        fs::remove_dir_all(dir.join(part)).unwrap();
        copy_dir(&image.join(part), &dir.join(part));
    }
    let segment_bytes = cluster.nodes[3].config.raft_log.segment_bytes;
    let settings =
        tombolo_raftlog::Config { segment_bytes, cache_bytes: 1 << 20, spare_segments: 1 };
    let (log, _) = tombolo_raftlog::RaftLog::open(&dir.join("raft"), settings).unwrap();
    log.group(catalog).save_committed(committed);
    log.close();
    drop(log);

    // These two are a majority of the shard, but not of the catalog, so the roster stays old.
    cluster.nodes[3].start().await;
    let replica = cluster.nodes[3].running().shards().replica(shard).unwrap();
    cluster.nodes[3].wait_for_passes("drops", 1).await;
    cluster.nodes[1].start().await;
    cluster.make_leader_of(shard, 1).await;
    cluster.nodes[3].wait_for_passes("drops", 1).await;
    assert!(!cluster.nodes[3].running().shards().role(shard).is_host());

    for index in [0, 2] {
        cluster.nodes[index].start().await;
    }
    cluster.wait_for_placement(US).await;
    wait_for_copy(&cluster, 3, shard).await;
    replica.check_open().unwrap();
    drop(replica);
    cluster.stop().await;
}

mod slow {
    use super::*;

    /// The signal arrives somewhere within a step, or soon after it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_server_that_is_killed_during_drops_gets_the_whole_shard_back() {
        let cluster = Cluster::start_in_zones(&[""; 3], 2, |_| {}).await;
        cluster.pause_placement(US).await;
        let (shard, dir, ports) =
            (cluster.data_shards()[0], tempfile::tempdir().unwrap(), server_ports());
        let mut arguments = Server::arguments(ports, None);
        arguments.push(format!("--join={}", cluster.nodes[0].config.listen.raft));
        arguments.push("--set=placement.ignore_local_replicas=false".to_owned());
        arguments.extend(SMALL_FILES.map(str::to_owned));
        let mut server = Server::start_with(dir.path().join("new"), ports, &arguments);
        let placement = async |line: &str| {
            let outcome = cluster.command(US, &format!("ctl placement {line}")).await;
            assert!(outcome.is_success(), "{outcome:?}\n{}", cluster.describe_placement(US));
        };
        let receive = async |server: &Server| {
            server.client().await;
            let has_nothing = async || {
                for node in &cluster.nodes {
                    let nodes = node.placement().await.nodes;
                    if !nodes
                        .iter()
                        .any(|it| it.node_id == 4 && it.responds && it.stale_replicas == 0)
                    {
                        return false;
                    }
                }
                true
            };
            cluster.wait_in(US, "node 4 responds, and has nothing to drop", has_nothing).await;
            placement(&format!("move {shard} --from 3 --to 4 --wait")).await;
        };
        let writing = Writing::start(&cluster.client(US).await);
        for step in ["deleting its data", "deleting its log entries"] {
            receive(&server).await;
            // The restarted server has also logged the steps of the drop before.
            let start = server.log().len();
            placement(&format!("move {shard} --from 4 --to 3")).await;
            in_time("the step begins", async {
                while !server.log()[start..].contains(step) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            })
            .await;
            server.restart().await;
        }
        let count = writing.stop().await;
        receive(&server).await;

        let mut kv = KvServiceClient::connect(format!("http://{ports}")).await.unwrap();
        let has_all = async || {
            for number in 0..count {
                let mut get = tonic::Request::new(local_get(&format!("key-{number}")));
                get.metadata_mut().insert("x-tombolo-no-forward", 1_u32.into());
                if !kv.get(get).await.is_ok_and(|it| it.get_ref().versions.len() == 1) {
                    return false;
                }
            }
            true
        };
        cluster.wait_in(US, "node 4 has all writes", has_all).await;
        server.kill().await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_damaged_node_of_seven_restores_only_its_own_shards() {
        // A founder keeps the end of the log of each shard that it drops, which looks like lost data.
        let mut cluster = Cluster::start_in_zones(&[""; 7], 4, small_log).await;
        let own = cluster.nodes[6].replicas();
        assert!((2..4).contains(&own.len()), "{}", cluster.describe_placement(US));
        for shard in cluster.data_shards() {
            fill(&cluster, shard).await;
        }
        for &shard in &own {
            fill_until_purged(&cluster, 6, shard).await;
        }
        cluster.nodes[6].stop().await;
        let store = cluster.nodes[6].config.data_dir.join("data");
        for file in fs::read_dir(store.join("db")).unwrap().map(|it| it.unwrap().path()) {
            if file.extension().is_some_and(|it| it == "sst") {
                let flipped = Vec::from_iter(fs::read(&file).unwrap().iter().map(|byte| !byte));
                fs::write(file, flipped).unwrap();
            }
        }

        let suspend = |cluster: &Cluster, is_on| {
            cluster.nodes[..6]
                .iter()
                .for_each(|it| it.running().consensus().suspend_snapshots(is_on));
        };
        suspend(&cluster, true);
        cluster.nodes[6].start().await;
        let (node, damaged) = (&cluster.nodes[6], store.join("damaged-1"));
        let changes = node.running().shards().watch_replicas();
        assert_eq!(node.replicas(), own);
        assert!(damaged.exists() && !node.running().is_ready());
        suspend(&cluster, false);
        cluster
            .wait_in(US, "all is restored", async || node.running().is_ready() && !damaged.exists())
            .await;
        for &shard in &own {
            wait_for_copy(&cluster, 6, shard).await;
        }
        for shard in cluster.data_shards() {
            assert_served(&cluster, 6, shard).await;
        }
        assert_eq!(node.running().store().stored_shards(), own);
        assert!(!changes.has_changed().unwrap(), "it has opened or closed a replica");
        drop(changes);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_nearly_full_disk_blocks_no_shard_and_receives_no_replica() {
        let mut cluster = start_with_spare(5, no_balancing).await;
        let (hosted, other) = (cluster.data_shards()[0], cluster.data_shards()[1]);
        cluster.move_replica(hosted, 2, 3).await;
        cluster.make_leader(0).await;
        cluster.nodes[3].stop().await;
        cluster.nodes[3].config.storage.reserve_bytes = u64::MAX;
        cluster.nodes[3].start().await;
        let is_withheld =
            async || cluster.nodes[3].running().shards().catalog_shard().group().is_withheld();
        cluster.wait_in(US, "the full node gets no entries", is_withheld).await;
        fill(&cluster, hosted).await;
        fill(&cluster, other).await;

        let request =
            pb::MoveReplicaRequest { shard: other.0.into(), from_node_id: 2, to_node_id: 4 };
        let mut service = ClusterServiceClient::new(channel(&cluster.nodes[0]).await);
        let refused = service.move_replica(request).await.unwrap_err();
        assert!(refused.message().contains("room"), "{refused}");
        cluster.move_replica(hosted, 3, 2).await;
        fill(&cluster, hosted).await;

        let last_move = || cluster.roster(US).last_move_to(cluster.nodes[3].id());
        let before = last_move();
        cluster.resume_placement(US).await;
        cluster.nodes[0].wait_for_passes("allocator", 1).await;
        assert_eq!(last_move(), before);
        assert_eq!(cluster.nodes[3].replicas(), [cluster.catalog_shard()].into());
        cluster.stop().await;
    }
}
