//! Requests that begin before a split, and end or are repeated after it.

mod load;
mod pages;

use std::{cell::Cell, time::Duration};

use futures::future::{join, join_all, join3};
use tokio::time::Instant;
use tombolo::config::Config;
use tombolo_client::{Operations, Session};
use tombolo_core::ShardId;
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient};
use tombolo_shard::{Settlement, ShardError};
use tombolo_testing::{
    Cluster, SplitStep, TIMEOUT, US_AND_EU, channel, new_request_id, put_request, values,
    wait_until, with_links_paused,
    world::{World, held_by_all, reason, with_home},
};
use tonic::transport::Channel;

use crate::placement::any_node::{Layout, run_all_cases};

/// Unlike the library, it never retries.
type Kv = KvServiceClient<Channel>;

fn fixed_leaders(config: &mut Config) {
    config.raft.balance = false;
}

fn key_in(cluster: &Cluster, shard: u16) -> String {
    cluster.keys_in(ShardId(shard), "k", 1).remove(0)
}

fn addition(namespace: &str, key: &str, amount: i64) -> pb::MutateRequest {
    let action = Some(pb::operation::Action::CounterAdd(amount));
    pb::MutateRequest {
        namespace: namespace.to_owned(),
        key: key.to_owned().into(),
        operations: vec![pb::Operation { action, ..Default::default() }],
        ..Default::default()
    }
}

fn sum(value: Option<&pb::Value>) -> i64 {
    match value.and_then(|it| it.kind.as_ref()) {
        Some(pb::value::Kind::Counter(sum)) => *sum,
        other => panic!("no counter: {other:?}"),
    }
}

/// Lets both regions prepare all shards for a doubling, and keeps them from sealing.
async fn prepare_both(world: &World) {
    for region in ["us", "eu"] {
        world.cluster.suspend_splits_before(region, Some(SplitStep::Seal));
    }
    world.cluster.begin_split(4).await;
    let replicas = || world.cluster.nodes.iter().flat_map(|it| it.running().shards().led());
    let is_ready =
        async || replicas().all(|it| it.is_prepared() && it.peer_regions().unprepared().is_empty());
    wait_until("both regions are prepared", is_ready).await;
}

/// Lets us split, and then eu.
async fn seal_both(world: &World) {
    for region in ["us", "eu"] {
        world.cluster.suspend_splits_before(region, None);
        world.cluster.wait_for_split(region, 4).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_that_never_retry_see_no_error_and_each_addition_counts_once() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, fixed_leaders).await;
    cluster.client("us").await.admin().create_namespace("counts", pb::Rule::Counter).await.unwrap();
    let without_replicas = cluster.join_without_replicas("us").await;
    cluster.make_leader(0).await;
    let is_done = Cell::new(false);
    let work = async |(node, shard): (usize, u16)| {
        let mut kv = Kv::new(channel(&cluster.nodes[node]).await);
        let key = cluster.keys_in(ShardId(shard), &format!("{node}-"), 1).remove(0);
        for expected in (1..).take_while(|_| !is_done.get()) {
            let request = addition("counts", &key, 1);
            let pb::MutateRequest { namespace, key, .. } = request.clone();
            let added = kv.mutate(request).await.unwrap().into_inner();
            assert_eq!(sum(added.value.as_ref()), expected);
            let level = Some(pb::read_consistency::Level::Causal(pb::Causal {}));
            let get = pb::GetRequest {
                namespace: namespace.clone(),
                key: key.clone(),
                consistency: Some(pb::ReadConsistency { level }).filter(|_| expected % 2 == 0),
                session_token: added.session_token,
                ..Default::default()
            };
            let versions = kv.get(get).await.unwrap().into_inner().versions;
            assert_eq!(sum(versions[0].value.as_ref()), expected);
            let keys = vec![key, "a".into(), "b".into(), "c".into()];
            let batch = pb::BatchGetRequest { namespace, keys, ..Default::default() };
            let results = kv.batch_get(batch).await.unwrap().into_inner().results;
            assert_eq!(sum(results[0].versions[0].value.as_ref()), expected);
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
    };
    let callers = [0, 1, without_replicas].into_iter().flat_map(|node| [(node, 0), (node, 1)]);
    let split = async {
        cluster.split(4).await;
        is_done.set(true);
    };
    join(join_all(callers.map(work)), split).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_addition_and_a_repeated_commit_over_both_children_return_their_first_results() {
    // `tests/commits` has the same with other counters, for which the new commit is accepted.
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("counts", pb::Rule::Bounded).await.unwrap();
    let (counts, keys) = (client.namespace("counts"), [3, 6].map(|it| key_in(&cluster, it)));
    let [left, right] = [keys[0].as_str(), keys[1].as_str()];
    let commit = |id| {
        let ten = || Operations::new().add(10);
        counts.commit().mutate(left, ten()).mutate(right, ten()).request_id(id)
    };
    let ids = [new_request_id(), new_request_id()];
    let added = counts.add(right, 1).request_id(ids[0]).await.unwrap();
    let committed = commit(ids[1]).await.unwrap();
    for count in [2, 4] {
        cluster.split(count).await;
        let again = counts.add(right, 1).request_id(ids[0]).await.unwrap();
        assert_eq!((again.dot, again.sum), (added.dot, Some(1)));
        let again = commit(ids[1]).await.unwrap();
        assert_eq!((&again.results, &again.token), (&committed.results, &committed.token));
        let refusal = commit(new_request_id()).await.unwrap_err();
        assert_eq!(refusal.reason(), Some("CROSS_SHARD_BATCH"));
        let found = counts.batch_get([left, right]).await.unwrap();
        assert_eq!([found[0].counter(), found[1].counter()], [10, 11]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_and_sessions_keep_waiting_for_another_region_across_the_seal() {
    let world = World::start_with(&US_AND_EU, fixed_leaders).await;
    world.create("counts", pb::Rule::Counter, with_home(held_by_all(), "us")).await;
    prepare_both(&world).await;
    // From now on, nothing arrives in eu until us has split, too.
    world.cluster.suspend_splits_before("eu", None);
    world.cluster.wait_for_split("eu", 4).await;

    let (kv, keys) =
        (Kv::new(world.channel("us").await), [0, 1].map(|it| key_in(&world.cluster, it)));
    let (counts, session) = (world.client("us").namespace("counts"), Session::new());
    counts.with_session(&session).add("other", 1).await.unwrap();
    let add = async |key: &String| {
        let request = pb::MutateRequest { ack_regions: 1, ..addition("counts", key, 1) };
        assert_eq!(sum(kv.clone().mutate(request).await.unwrap().get_ref().value.as_ref()), 1);
        assert_eq!(
            world.client("eu").namespace("counts").get(key.clone()).await.unwrap().counter(),
            1
        );
    };
    let wait = async {
        let (namespace, session_token) = ("counts".to_owned(), session.token());
        let request = pb::AwaitReplicationRequest { namespace, session_token, regions: 1 };
        assert_eq!(kv.clone().await_replication(request).await.unwrap().get_ref().regions, ["eu"]);
    };
    let split = async {
        let is_written = async || values(&world.client("us"), "counts").await.len() == 3;
        wait_until("the additions are committed", is_written).await;
        seal_both(&world).await;
    };
    join3(join_all(keys.iter().map(add)), wait, split).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stock_is_sold_exactly_a_conflict_is_merged_and_fencing_numbers_rise() {
    let world = World::start_with(&US_AND_EU, fixed_leaders).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let content = include_str!("../../examples/merge/longest.wat").into();
    let merge = Some(pb::Attachment { content, hash: String::new() });
    world.create("stock", pb::Rule::Bounded, held_by_all()).await;
    let namespace = Some(pb::Namespace {
        name: "notes".to_owned(),
        rule: pb::Rule::Siblings.into(),
        hold: Some(Duration::from_secs(3600).try_into().unwrap()),
        policy: Some(pb::NamespacePolicy { merge, ..held_by_all() }),
        ..Default::default()
    });
    let request = pb::CreateNamespaceRequest { namespace, ..Default::default() };
    world.namespaces("us").await.create_namespace(request).await.unwrap();
    world.wait_finished("notes").await;
    // This parent stays open, so that it can refuse a late merge.
    let parent = world.cluster.nodes[0].running().shards().catalog_shard();
    let (key, notes) = (key_in(&world.cluster, parent.id().0), us.namespace("notes"));
    us.namespace("stock").add(key.clone(), 30).ack_regions(1).await.unwrap();
    let context = notes.put(key.clone(), "0").await.unwrap().context;
    for value in ["the longest", "short"] {
        notes.put(key.clone(), value).context(&context).await.unwrap();
    }
    let catalog = world.cluster.nodes[0].running().shards().catalog().current();
    let id = catalog.named("notes").unwrap().id;
    let record = parent.store().record(id, key.as_bytes()).unwrap().unwrap();
    let inputs = record.siblings().iter().map(|it| it.dot).collect();
    let late =
        Settlement::Merged { version: parent.policies().stamp(id).version, inputs, value: None };
    prepare_both(&world).await;

    let (is_split, sold, fencing) = (Cell::new(false), Cell::new(0), Cell::new(0));
    // Returns the reason of the first refusal.
    let sell = async |region: &str| {
        let mut kv = Kv::new(world.channel(region).await);
        loop {
            match kv.mutate(addition("stock", &key, -1)).await {
                Ok(_) => sold.set(sold.get() + 1),
                Err(status) => return reason(&status),
            }
            assert!(sold.get() <= 30);
        }
    };
    let contend = async || {
        let mut turns_after = 2;
        while turns_after > 0 {
            turns_after -= i32::from(is_split.get());
            let request = us.namespace("default").lock("job").regional();
            let lock = request.ttl(TIMEOUT).wait(TIMEOUT).await.unwrap();
            assert!(fencing.replace(lock.fencing_number()) < lock.fencing_number());
            tokio::time::sleep(Duration::from_millis(50)).await;
            assert_eq!(fencing.get(), lock.fencing_number(), "another client has the lock");
            lock.release().await.unwrap();
        }
    };
    let split = async {
        seal_both(&world).await;
        is_split.set(true);
    };
    Box::pin(with_links_paused(&us, &eu, async || {
        // us gives rights, which cannot arrive.
        assert_eq!(sell("eu").await, "RIGHTS_UNAVAILABLE");
        join3(contend(), contend(), split).await;
        assert_eq!(sell("us").await, "RIGHTS_UNAVAILABLE");
        assert!((1..30).contains(&sold.get()), "{sold:?}");
    }))
    .await;
    for region in ["eu", "us"] {
        wait_until("the stock is sold", async || sell(region).await == "COUNTER_INSUFFICIENT")
            .await;
    }
    assert_eq!(sold.get(), 30);

    let refusal = parent.settle(id, key.clone().into(), late, Instant::now() + TIMEOUT).await;
    assert!(matches!(refusal, Err(ShardError::Split { .. })), "{refusal:?}");
    assert_eq!(notes.get(key.clone()).await.unwrap().versions.len(), 2);
    world.cluster.command("us", "ctl namespace update notes --hold 1s").await.reports();
    for client in [&us, &eu] {
        let merged = [(key.clone().into_bytes(), vec![b"the longest".to_vec()])];
        wait_until("the conflict is settled", async || values(client, "notes").await == merged)
            .await;
    }
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_rpc_and_route_works_after_a_split() {
        run_all_cases(Layout::Split).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_rpc_and_route_works_in_the_middle_of_a_split() {
        run_all_cases(Layout::Splitting).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_quota_counts_each_key_once_while_a_parent_and_its_children_exist() {
        let world = World::start_with(&[("us", 1)], fixed_leaders).await;
        let quota = Some(pb::Quota { bytes: 0, keys: 12 });
        world.create("small", pb::Rule::Lww, pb::NamespacePolicy { quota, ..held_by_all() }).await;
        let keys = world.client("us").namespace("small");
        for number in 0..10 {
            keys.put(format!("k{number}"), "v").await.unwrap();
        }
        world.cluster.suspend_splits_before("us", Some(SplitStep::Replace));
        world.cluster.begin_split(4).await;
        world.cluster.wait_until_suspended("us").await;
        keys.put("during", "v").await.unwrap();
        world.cluster.suspend_splits_before("us", None);
        world.cluster.wait_for_split("us", 4).await;
        keys.put("after", "v").await.unwrap();
        let excess = pb::PutRequest { namespace: "small".to_owned(), ..put_request("excess", "v") };
        let refusal = Kv::new(world.channel("us").await).put(excess).await.unwrap_err();
        assert_eq!(reason(&refusal), "QUOTA_EXCEEDED");
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_that_know_fewer_shards_load_and_delete_many_keys() {
        let cluster = Cluster::start(&[("us", 1)], 1).await;
        // Idle clients do not refresh their topology.
        let (loader, deleter) = (cluster.client("us").await, cluster.client("us").await);
        cluster.split(4).await;
        let mut writer = loader.namespace("default").bulk_writer();
        for number in 0..100 {
            writer.put(format!("k{number}"), "v").await.unwrap();
        }
        writer.flush().await.unwrap();
        let outcome = deleter.namespace("default").delete_prefix("k").await.unwrap();
        assert_eq!((outcome.deleted, values(&loader, "default").await.len()), (100, 0));
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn puts_wait_for_no_timer_when_their_shard_is_sealed() {
        let cluster = Cluster::start_configured(&[("us", 3)], 2, fixed_leaders).await;
        cluster.wait_for_placement("us").await;
        cluster.speed_up_disk_and_network();
        let (key, limit) = (key_in(&cluster, cluster.data_shards()[0].0), Duration::from_millis(3));
        cluster.assert_puts_wait_at_most(limit, &key, Box::pin(cluster.split(4))).await;
        cluster.stop().await;
    }
}
