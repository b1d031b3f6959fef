//! Requests for shards that the called node lacks, while their hosts change or fail.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use futures::future::{join, join_all};
use tombolo_control::Control;
use tombolo_core::ShardId;
use tombolo_proto::v1::{
    self as pb, conflict_service_client::ConflictServiceClient, kv_service_client::KvServiceClient,
};
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, channel, metric, new_request_id, put_request, random_bytes,
    wait_until, wait_until_paused, wait_within, world::reason,
};
use tonic::{Request, transport::Channel};
use tonic_types::StatusExt as _;

type Kv = KvServiceClient<Channel>;

/// A region whose first `hosts` nodes have all 3 shards, and one more only the catalog. Returns a connection
/// to each node.
async fn start(hosts: usize) -> (Cluster, Vec<Kv>) {
    let mut cluster = Cluster::start_configured(&[("us", hosts)], 3, |config| {
        config.raft.balance = false;
        config.limits.reply_memory_bytes = 1 << 20;
    })
    .await;
    cluster.join_without_replicas("us").await;
    let channels = join_all(cluster.nodes.iter().map(channel)).await;
    (cluster, channels.into_iter().map(Kv::new).collect())
}

fn key_in(cluster: &Cluster, shard: ShardId) -> String {
    cluster.keys_in(shard, "k", 1).remove(0)
}

fn get(key: &str) -> pb::GetRequest {
    pb::GetRequest { namespace: "default".into(), key: key.to_owned().into(), ..Default::default() }
}

fn batch(keys: &[String]) -> pb::BatchGetRequest {
    let keys = keys.iter().map(|key| key.clone().into()).collect();
    pb::BatchGetRequest { namespace: "default".into(), keys, ..Default::default() }
}

fn data(versions: &[pb::Version]) -> &[u8] {
    match versions {
        [
            pb::Version {
                value: Some(pb::Value { kind: Some(pb::value::Kind::Data(it)), .. }),
                ..
            },
        ] => it,
        _ => panic!("not one value: {versions:?}"),
    }
}

fn no_forward<T>(message: T, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("x-tombolo-no-forward", value.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_must_not_be_forwarded_gets_the_address_of_the_leader() {
    let (cluster, mut nodes) = start(1).await;
    let (kv, keys) = (&mut nodes[1], [key_in(&cluster, cluster.data_shards()[0])]);
    for refusal in [
        kv.put(no_forward(put_request(keys[0].clone(), "v"), "1")).await.unwrap_err(),
        kv.get(no_forward(get(&keys[0]), "1")).await.unwrap_err(),
        // As a node with an outdated roster would send it.
        kv.batch_get(no_forward(batch(&keys), "node")).await.unwrap_err(),
    ] {
        assert_eq!(reason(&refusal), "NOT_LEADER");
        let leader = &refusal.get_details_error_info().unwrap().metadata["leader"];
        assert_eq!(*leader, cluster.nodes[0].config.listen.client);
    }
    // A client may find no node with all shards of a batch.
    let reply = kv.batch_get(no_forward(batch(&keys), "1")).await.unwrap().into_inner();
    assert_eq!(reply.results[0].versions, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_that_never_retry_see_no_error_and_no_old_value_while_a_shard_moves() {
    let (cluster, nodes) = start(3).await;
    let (shard, is_done) = (cluster.data_shards()[0], Cell::new(false));
    cluster.make_leader_of(shard, 0).await;
    let keys = cluster.keys_in(shard, "k", nodes.len());
    let work = async |node: usize| {
        let (mut kv, key, mut number) = (nodes[node].clone(), &keys[node], 0);
        while !is_done.get() {
            number += 1;
            let value = number.to_string();
            let request_id = Some(pb::RequestId { client: node as u64 + 1, number });
            let put = pb::PutRequest { request_id, ..put_request(key.clone(), value.clone()) };
            let session_token = kv.put(put).await.unwrap().into_inner().session_token;
            let level = Some(pb::read_consistency::Level::Causal(pb::Causal {}));
            let consistency = Some(pb::ReadConsistency { level });
            for read in [pb::GetRequest { consistency, session_token, ..get(key) }, get(key)] {
                assert_eq!(data(&kv.get(read).await.unwrap().get_ref().versions), value.as_bytes());
            }
            let all = kv.batch_get(batch(&keys)).await.unwrap().into_inner();
            assert_eq!(data(&all.results[node].versions), value.as_bytes());
        }
    };
    let moves = async {
        cluster.move_replica(shard, 0, 3).await;
        if tombolo_testing::is_full_size() {
            cluster.move_replica(shard, 3, 0).await;
        }
        is_done.set(true);
    };
    join(join(work(0), work(3)), moves).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_wait_for_no_timeout_when_the_replica_of_their_leader_moves() {
    let (cluster, _) = start(3).await;
    let (shard, limit) = (cluster.data_shards()[0], Duration::from_millis(100));
    cluster.make_leader_of(shard, 0).await;
    let moves = Box::pin(cluster.move_replica(shard, 0, 3));
    cluster.assert_puts_wait_at_most(limit, &key_in(&cluster, shard), moves).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_hosts_answer_for_a_stopped_one_and_shards_without_any_are_named() {
    let (mut cluster, mut nodes) = start(3).await;
    let (kv, shards) = (&mut nodes[3], cluster.data_shards());
    let keys: Vec<_> = shards.iter().map(|&shard| key_in(&cluster, shard)).collect();
    cluster.make_leader_of(shards[0], 0).await;
    cluster.nodes[0].stop().await;
    for key in &keys {
        kv.put(put_request(key.clone(), "v")).await.unwrap();
    }
    let results = kv.batch_get(batch(&keys)).await.unwrap().into_inner().results;
    assert_eq!(results.iter().map(|it| data(&it.versions)).collect::<Vec<_>>(), [b"v"; 2]);

    for node in &mut cluster.nodes[1..3] {
        node.stop().await;
    }
    let names: Vec<_> = shards.iter().map(|shard| format!("shard {shard}")).collect();
    let mut conflicts = ConflictServiceClient::new(channel(&cluster.nodes[3]).await);
    let list = pb::ListConflictsRequest { namespace: "default".into(), ..Default::default() };
    let unreachable = conflicts.list_conflicts(list).await.unwrap().into_inner().unreachable;
    assert!(names.iter().all(|name| unreachable.contains(name)), "{unreachable:?}");
    let find = pb::GetConflictRequest { namespace: "default".into(), id: "0".repeat(32) };
    let (read, found) = join(kv.batch_get(batch(&keys)), conflicts.get_conflict(find)).await;
    for error in [read.unwrap_err(), found.unwrap_err()] {
        assert_eq!(reason(&error), "NO_LEADER");
        assert!(error.message().ends_with(&names.join(", ")), "{error}");
    }
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_nodes_that_forward_large_reads_to_each_other_share_their_small_pools() {
        let (cluster, nodes) = start(1).await;
        cluster.move_replica(cluster.data_shards()[0], 0, 1).await;
        let keys: Vec<_> = (0..3).map(|id| key_in(&cluster, ShardId(id))).collect();
        let value = |index: usize| vec![u8::try_from(index).unwrap(); 500 << 10];
        for (index, key) in keys.iter().enumerate() {
            nodes[0].clone().put(put_request(key.clone(), value(index))).await.unwrap();
        }
        join_all((0..24).map(async |number: usize| {
            let (mut kv, index) = (nodes[number % 2].clone(), number % 3);
            let all = kv.batch_get(batch(&keys)).await.unwrap().into_inner();
            assert!(all.results.iter().map(|it| data(&it.versions).to_vec()).eq((0..3).map(value)));
            assert!(
                data(&kv.get(get(&keys[index])).await.unwrap().get_ref().versions) == value(index)
            );
        }))
        .await;
        for node in &cluster.nodes {
            let is_free = async || metric(node, "tombolo_memory_used_bytes").await < 1.0;
            wait_until("all memory is released", is_free).await;
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_follower_whose_replica_is_moving_away_leaves_reads_to_other_hosts() {
        let mut cluster = Cluster::start_configured(&[("us", 2)], 2, |config| {
            config.raft.balance = false;
            config.placement.bytes_per_second = 1 << 10;
        })
        .await;
        let (target, shard) = (cluster.join_without_replicas("us").await, cluster.data_shards()[0]);
        cluster.make_leader_of(shard, 0).await;
        let (mut kv, keys) =
            (Kv::new(channel(&cluster.nodes[1]).await), cluster.keys_in(shard, "k", 8));
        // The move takes hours.
        for (seed, key) in (0..).zip(&keys) {
            kv.put(put_request(key.clone(), random_bytes(seed, 1 << 20))).await.unwrap();
        }
        let forwarded = || metric(&cluster.nodes[0], "tombolo_rpc_requests_total{method=\"Get\"");
        kv.get(get(&keys[0])).await.unwrap();
        assert!(forwarded().await < 1.0);

        cluster.begin_move(shard, 1, target).await;
        let Control { shards, placement, .. } = cluster.nodes[1].running().control();
        let knows = async || {
            shards.roster().next(shard).is_some() && placement.responds(cluster.nodes[0].id())
        };
        cluster.wait_in("us", "the follower knows of the move", knows).await;
        kv.get(get(&keys[0])).await.unwrap();
        assert!(1.0 <= forwarded().await);
        assert!(shards.serving(shard).is_some());
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_keeps_waiting_for_another_region_after_its_shard_has_moved() {
        let mut cluster =
            Cluster::start_configured(&US_AND_EU, 2, |it| it.limits.default_deadline = TIMEOUT)
                .await;
        let (target, shard) = (cluster.join_without_replicas("us").await, cluster.data_shards()[0]);
        let (us, eu, key) =
            (cluster.client("us").await, cluster.client("eu").await, key_in(&cluster, shard));
        eu.admin().pause_link("us").await.unwrap();
        wait_until_paused(&eu).await;
        let mut kv = Kv::new(channel(&cluster.nodes[0]).await);
        let put = kv.put(pb::PutRequest { ack_regions: 1, ..put_request(key.clone(), "v") });
        let meanwhile = async {
            let keys = us.namespace("default");
            let is_written = async || keys.get(key.clone()).await.unwrap().value().is_some();
            wait_until("the write is committed", is_written).await;
            cluster.move_replica(shard, 0, target).await;
            eu.admin().resume_link("us").await.unwrap();
        };
        join(put, meanwhile).await.0.unwrap();
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_host_that_is_too_busy_for_probes_gets_more_time_for_further_attempts() {
        let mut cluster =
            Cluster::start_configured(&US_AND_EU, 2, |it| it.limits.default_deadline = 5 * TIMEOUT)
                .await;
        let (caller, shard) = (cluster.join_without_replicas("us").await, cluster.data_shards()[0]);
        let (host, caller, eu) =
            (&cluster.nodes[0], &cluster.nodes[caller], cluster.client("eu").await);
        // The put waits in the host until the link resumes.
        eu.admin().pause_link("us").await.unwrap();
        wait_until_paused(&eu).await;
        let request_id = Some(new_request_id());
        let put = pb::PutRequest {
            ack_regions: 1,
            request_id,
            ..put_request(key_in(&cluster, shard), "v")
        };
        let (mut kv, begun) = (Kv::new(channel(caller).await), Instant::now());
        let meanwhile = async {
            wait_within(4 * TIMEOUT, "six attempts were given up", async || {
                caller.running().control().placement.record_silence(host.id());
                6.0 <= metric(host, "tombolo_rpc_requests_total{method=\"Put\",code=\"CANCELLED\"")
                    .await
            })
            .await;
            // At a fixed interval, they would take about 3 s.
            assert!(Duration::from_secs(5) <= begun.elapsed(), "{:?}", begun.elapsed());
            eu.admin().resume_link("us").await.unwrap();
        };
        join(kv.put(put), meanwhile).await.0.unwrap();
        cluster.stop().await;
    }
}
