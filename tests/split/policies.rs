//! Namespace policies while shards split, and afterwards.

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use tombolo_core::split::ShardTree;
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient, read_consistency::Level};
use tombolo_testing::{
    SplitStep, TIMEOUT, US_AND_EU, put_request, random_bytes, repeat_until, values, wait_for_keys,
    wait_until, with_links_paused,
    world::{SHARDS, World, held_by, held_by_all, marker, reason, with_home},
};
use tonic::{Request, Status};

const NAME: &str = "seats";
const ALL: [&str; 3] = ["us", "eu", "ap"];
const COUNT: u16 = 2 * SHARDS;

/// Only the home us accepts writes, so that a write shows which region is open.
fn leased(failover: pb::FailoverMode) -> pb::NamespacePolicy {
    let mut policy = with_home(held_by(&ALL), "us");
    policy.set_on_isolation(pb::OnIsolation::ReadOnly);
    policy.isolation_after = Duration::from_secs(5).try_into().ok();
    let writes = policy.writes.get_or_insert_default();
    writes.set_elsewhere(pb::Elsewhere::Refuse);
    writes.set_failover(failover);
    policy
}

/// A key of each child.
fn keys(world: &World, prefix: &str) -> Vec<String> {
    ShardTree::new(SHARDS)
        .ids_at(COUNT)
        .flat_map(|id| world.cluster.keys_in(id, prefix, 1))
        .collect()
}

/// A refusal comes after half of a request's time.
const BRIEF: Duration = Duration::from_secs(2);

fn within<T>(deadline: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    request
}

async fn put(world: &World, region: &str, key: &str) -> Result<(), Status> {
    put_within(BRIEF, world, region, key).await
}

async fn put_within(
    deadline: Duration,
    world: &World,
    region: &str,
    key: &str,
) -> Result<(), Status> {
    let put =
        pb::PutRequest { namespace: NAME.into(), ..put_request(key.to_owned(), region.to_owned()) };
    KvServiceClient::new(world.channel(region).await).put(within(deadline, put)).await.map(drop)
}

async fn read_globally(world: &World, region: &str, key: &str) -> Result<(), Status> {
    let consistency = Some(pb::ReadConsistency { level: Some(Level::Global(pb::Global {})) });
    let (namespace, key) = (NAME.into(), key.to_owned().into());
    let get = pb::GetRequest { namespace, key, consistency, ..Default::default() };
    KvServiceClient::new(world.channel(region).await).get(within(BRIEF, get)).await.map(drop)
}

/// Writes a key of each child, as soon as the region accepts it.
async fn write_all(world: &World, region: &str, prefix: &str) {
    write_all_within(BRIEF, world, region, prefix).await;
}

/// Tests that count writes need a long deadline, because a put that misses it may still be executed.
async fn write_all_within(deadline: Duration, world: &World, region: &str, prefix: &str) {
    for key in keys(world, prefix) {
        let is_written = async || put_within(deadline, world, region, &key).await.is_ok();
        wait_until(&format!("{region} accepts `{key}`"), is_written).await;
    }
}

/// Repeats a call, which must never succeed, until it fails for this reason. Returns the message.
async fn refusal(expected: &str, call: impl AsyncFn() -> Result<(), Status>) -> String {
    let mut message = String::new();
    wait_until(expected, async || {
        let status = call().await.expect_err(expected);
        status.message().clone_into(&mut message);
        reason(&status) == expected
    })
    .await;
    message
}

async fn assert_refuses_all(world: &World, region: &str, expected: &str) {
    let keys = keys(world, "refused");
    let refusals =
        keys.iter().map(|key| refusal(expected, async move || put(world, region, key).await));
    futures::future::join_all(refusals).await;
}

/// Splits one region, while the others only prepare.
async fn split_alone(world: &World, region: &str) {
    for node in world.cluster.nodes.iter().filter(|it| it.config.region != region) {
        world.cluster.suspend_splits_before(&node.config.region, Some(SplitStep::Seal));
    }
    world.cluster.begin_split(COUNT).await;
    world.cluster.wait_for_split(region, COUNT).await;
}

async fn finish_split(world: &World) {
    for node in &world.cluster.nodes {
        world.cluster.suspend_splits_before(&node.config.region, None);
    }
    world.cluster.split(COUNT).await;
}

/// Writes markers to each child, in a small value and in a blob.
async fn write_markers(world: &World, region: &str) -> Vec<String> {
    let (namespace, mut markers) = (world.client(region).namespace(NAME), Vec::new());
    for (prefix, padding) in [("small", 0), ("large", 6000)] {
        for key in keys(world, prefix) {
            let marker = marker();
            let value = [random_bytes(1, padding), marker.clone().into_bytes()].concat();
            namespace.put(key, value).await.unwrap();
            markers.push(marker);
        }
    }
    assert!(!files(world, region, &markers).is_empty());
    markers
}

fn files(world: &World, region: &str, markers: &[String]) -> Vec<PathBuf> {
    world.files_with_any(region, &markers.iter().map(String::as_str).collect::<Vec<_>>())
}

fn assert_gone(world: &World, region: &str, markers: &[String]) {
    assert_eq!(files(world, region, markers), Vec::<PathBuf>::new());
}

/// What a dry run says that eu must hand over if it leaves.
async fn writes_to_hand_over(world: &World) -> u64 {
    let (name, policy, mut writes) = (NAME.into(), Some(held_by(&["us"])), None);
    let namespace = Some(pb::Namespace { name, policy, ..Default::default() });
    let request =
        pb::UpdateNamespaceRequest { namespace, validate_only: true, ..Default::default() };
    wait_until("both regions have described the namespace", async || {
        let reply = world.namespaces("us").await.update_namespace(request.clone()).await;
        writes = reply.unwrap().into_inner().plan.unwrap().regions[0].handover_writes;
        writes.is_some()
    })
    .await;
    writes.unwrap()
}

async fn sealing_key(world: &World, region: &str) -> Bytes {
    let keys = world.client(region).admin().sealing_keys(NAME, Bytes::new()).await.unwrap();
    keys.into_iter().find(|it| it.region == region).unwrap().secret
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_that_has_split_alone_moves_only_when_its_successor_has_split_too() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    split_alone(&world, "us").await;
    write_all(&world, "us", "first").await;
    let assert_awaits_eu = async |region| {
        let write = refusal("SPLIT_PENDING", async || put(&world, region, "k").await);
        let read = refusal("SPLIT_PENDING", async || read_globally(&world, region, "k").await);
        for message in <[String; 2]>::from(tokio::join!(write, read)) {
            assert!(message.contains("`eu` must split"), "{message}");
        }
    };
    assert_awaits_eu("eu").await;

    world.update(NAME, with_home(held_by_all(), "eu")).await.unwrap();
    for region in ["us", "eu"] {
        world.wait_for_progress(("eu", region), NAME, |it| it.version == 2).await;
    }
    assert_awaits_eu("us").await;
    assert_refuses_all(&world, "eu", "HOME_MOVING").await;

    finish_split(&world).await;
    write_all(&world, "us", "forwarded").await;
    assert_eq!(values(&world.client("eu"), NAME).await.len(), 8);
    world.wait_finished(NAME).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_has_split_alone_erases_only_after_its_children_have_handed_over() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, held_by_all()).await;
    let (markers, key) = (write_markers(&world, "eu").await, sealing_key(&world, "eu").await);
    let (us, eu) = (world.client("us"), world.client("eu"));
    wait_for_keys(&us, NAME, 8).await;
    with_links_paused(&us, &eu, async || {
        write_all_within(TIMEOUT, &world, "eu", "unsent").await;
        split_alone(&world, "eu").await;
    })
    .await;
    assert_eq!(sealing_key(&world, "eu").await, key);
    write_all_within(TIMEOUT, &world, "eu", "unsent").await;
    assert_eq!(writes_to_hand_over(&world).await, 8);

    world.update(NAME, held_by(&["us"])).await.unwrap();
    world.wait_for_progress(("eu", "us"), NAME, |it| it.version == 2).await;
    let waits = |it: &pb::RegionProgress| it.waits_for == ["`us` to receive all of its data"];
    world.wait_for_progress(("us", "eu"), NAME, waits).await;

    finish_split(&world).await;
    world.wait_finished(NAME).await;
    assert_gone(&world, "eu", &markers);
    assert_eq!(values(&world.client("us"), NAME).await.len(), 12);

    world.apply(NAME, held_by_all()).await;
    wait_for_keys(&world.client("eu"), NAME, 12).await;
    assert_ne!(sealing_key(&world, "eu").await, key, "the secret was erased");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_of_a_parent_are_listed_once_by_its_children() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    split_alone(&world, "eu").await;
    write_all_within(TIMEOUT, &world, "us", "late").await;
    world.fail_over("eu", NAME).await;
    write_all(&world, "eu", "new").await;
    finish_split(&world).await;
    let mut expected = keys(&world, "late");
    expected.sort();
    for region in ["us", "eu"] {
        let mut conflicts =
            pb::conflict_service_client::ConflictServiceClient::new(world.channel(region).await);
        wait_until(&format!("{region} lists the late writes"), async || {
            let request =
                pb::ListLateWritesRequest { namespace: NAME.into(), ..Default::default() };
            let Ok(page) = conflicts.list_late_writes(request).await else { return false };
            let mut listed: Vec<_> =
                page.into_inner().writes.into_iter().map(|it| it.key).collect();
            listed.sort();
            listed == expected
        })
        .await;
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_during_the_preparation_also_removes_the_copies() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, held_by_all()).await;
    let markers = write_markers(&world, "eu").await;
    for region in ["us", "eu"] {
        world.cluster.suspend_splits_before(region, Some(SplitStep::Seal));
    }
    world.cluster.begin_split(COUNT).await;
    let eu = world.cluster.nodes[1].running().shards();
    wait_until("eu has its copies", async || eu.local_replicas().all(|it| it.is_prepared())).await;
    world.apply(NAME, held_by(&["us"])).await;
    assert_gone(&world, "eu", &markers);

    finish_split(&world).await;
    world.wait_finished(NAME).await;
    assert_gone(&world, "eu", &markers);
    assert_eq!(values(&world.client("us"), NAME).await.len(), 8);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proof_of_a_deletion_waits_for_a_sealed_parent() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, held_by_all()).await;
    let markers = write_markers(&world, "us").await;
    world.cluster.suspend_splits_before("us", Some(SplitStep::Replace));
    world.cluster.begin_split(COUNT).await;
    world.cluster.wait_until_suspended("us").await;
    world.client("us").admin().delete_namespace(NAME, None).await.unwrap();
    let has_purged = |it: &pb::RegionProgress| {
        it.nodes.iter().any(|it| it.erase_time.is_some_and(|it| it.seconds > 0))
    };
    let progress = world.wait_for_progress(("us", "us"), NAME, has_purged).await;
    assert!(!progress.finished && !files(&world, "us", &markers).is_empty(), "{progress:?}");

    finish_split(&world).await;
    world.wait_finished(NAME).await;
    assert_gone(&world, "us", &markers);
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_home_that_has_split_alone_gets_no_lease_and_is_replaced() {
        let world = World::start().await;
        world.create(NAME, pb::Rule::Lww, leased(pb::FailoverMode::Auto)).await;
        write_all(&world, "us", "first").await;
        split_alone(&world, "us").await;
        let find = async || {
            put(&world, "us", "refused").await.unwrap_err();
            let regions = world.status("us", NAME).await.unwrap().regions;
            regions.into_iter().find(|it| it.open && it.region != "us")
        };
        let home = repeat_until("another home has opened", find, Option::is_some).await;
        write_all(&world, &home.unwrap().region, "second").await;
        assert_refuses_all(&world, "us", "NOT_HOME").await;

        finish_split(&world).await;
        for region in ALL {
            wait_for_keys(&world.client(region), NAME, 8).await;
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_children_of_a_forced_home_need_leases_from_holders_that_have_not_split() {
        let world = World::start().await;
        world.create(NAME, pb::Rule::Lww, leased(pb::FailoverMode::Manual)).await;
        world.fail_over("eu", NAME).await;
        let is_known = async || world.status("eu", NAME).await.is_ok_and(|it| it.finished);
        wait_until("all have recorded the failover", is_known).await;
        write_all(&world, "eu", "first").await;
        split_alone(&world, "eu").await;
        world.cut_off("eu");
        assert_refuses_all(&world, "eu", "REGION_ISOLATED").await;

        world.heal();
        finish_split(&world).await;
        write_all(&world, "eu", "second").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn after_a_split_a_silent_home_is_replaced_and_an_operator_needs_a_majority() {
        let world = World::start().await;
        world.cluster.split(COUNT).await;
        world.create(NAME, pb::Rule::Lww, leased(pb::FailoverMode::Auto)).await;
        write_all(&world, "us", "first").await;
        world.cut_off("us");
        write_all(&world, "eu", "second").await;
        assert_refuses_all(&world, "us", "REGION_ISOLATED").await;

        world.cut_off("ap");
        let request = pb::FailOverRequest { name: NAME.into(), ..Default::default() };
        let order = async || {
            world.namespaces("ap").await.fail_over(within(BRIEF, request.clone())).await.map(drop)
        };
        assert!(refusal("POLICY_BUSY", order).await.contains("needs a majority"));
        world.heal();
        wait_until("a majority answers ap", async || order().await.is_ok()).await;
        write_all(&world, "ap", "third").await;
        wait_for_keys(&world.client("ap"), NAME, 12).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_namespace_that_is_created_after_a_split_is_measured_and_deleted_with_a_proof() {
        let world = World::start_with(&[("us", 1), ("eu", 3)], |_| {}).await;
        world.cluster.split(COUNT).await;
        world.create(NAME, pb::Rule::Lww, held_by(&["eu"])).await;
        assert_refuses_all(&world, "us", "NOT_HOLDER").await;
        let markers = write_markers(&world, "eu").await;
        wait_until("the children are measured", async || {
            let request = pb::ListNamespaceSizesRequest { names: vec![NAME.into()] };
            let reply = world.namespaces("eu").await.list_namespace_sizes(request).await.unwrap();
            let size = &reply.get_ref().sizes[0];
            size.shards.len() == usize::from(COUNT) && size.total.is_some_and(|it| it.keys == 8)
        })
        .await;

        world.client("us").admin().delete_namespace(NAME, None).await.unwrap();
        world.wait_finished(NAME).await;
        assert_gone(&world, "eu", &markers);
        world.stop().await;
    }
}
