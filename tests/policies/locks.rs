//! Locks in namespaces whose homes change.

use std::time::Duration;

use tombolo_client::AcquireLock;
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    TIMEOUT, wait_until,
    world::{World, held_by, held_by_all, with_home},
};

const NAME: &str = "jobs";
/// So long that no test loses a lock by accident.
const LONG: Duration = Duration::from_secs(3600);
const DAY_MS: i64 = 86_400_000;

fn lock(world: &World, region: &str) -> AcquireLock {
    world.client(region).namespace(NAME).lock("job").regional().ttl(LONG).wait(TIMEOUT)
}

/// Takes and releases a lock, and returns its fencing number.
async fn number(request: AcquireLock) -> u64 {
    let lock = request.await.unwrap();
    let number = lock.fencing_number();
    lock.release().await.unwrap();
    number
}

async fn assert_held(request: AcquireLock) {
    let error = request.wait(Duration::ZERO).await.unwrap_err();
    assert_eq!(error.reason(), Some("LOCK_HELD"), "{error}");
}

async fn wait_for_home(world: &World, viewer: &str, home: &str) {
    wait_until("the home is known", async || {
        let namespace = world.client(viewer).admin().get_namespace(NAME).await.unwrap();
        namespace.policy.unwrap().writes.unwrap().homes[0].region == home
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_numbers_grow_when_a_home_is_added_moved_removed_or_replaced() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, held_by_all()).await;
    let mut numbers = vec![number(lock(&world, "us")).await];
    for home in [Some("eu"), Some("us"), None, Some("eu")] {
        let policy = home.map_or_else(held_by_all, |home| with_home(held_by_all(), home));
        world.apply(NAME, policy).await;
        numbers.push(number(lock(&world, "us")).await);
    }
    world.cut_off("eu");
    world.fail_over("us", NAME).await;
    numbers.push(number(lock(&world, "us")).await);

    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_numbers_grow_when_a_namespace_whose_home_has_moved_is_created_again() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let both =
        async || (number(lock(&world, "us")).await, number(lock(&world, "us").global()).await);
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    world.apply(NAME, with_home(held_by_all(), "eu")).await;
    let before = both().await;

    world.client("us").admin().delete_namespace(NAME, None).await.unwrap();
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;

    let after = both().await;
    assert!(before.0 < after.0 && before.1 < after.1, "{before:?}, {after:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_numbers_grow_when_the_new_home_has_missed_a_failover_and_its_clock_is_behind() {
    let mut world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    // Of two failovers with the same count, that of ap wins.
    world.cut_off("ap");
    world.fail_over("eu", NAME).await;
    wait_for_home(&world, "us", "eu").await;
    let both = async |world: &World| {
        (number(lock(world, "us")).await, number(lock(world, "us").global()).await)
    };
    let before = both(&world).await;

    world.cluster.node("ap").running().clock().set_offset_ms(-DAY_MS);
    world.fail_over("ap", NAME).await;
    world.heal();
    world.cut_off("eu");
    wait_for_home(&world, "us", "ap").await;

    let after = both(&world).await;
    assert!(before.0 < after.0 && before.1 < after.1, "{before:?}, {after:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_number_grows_when_the_last_region_has_missed_changes_of_homes() {
    let world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    world.cut_off("ap");
    for (home, other) in [("eu", "us"), ("us", "eu")] {
        world.fail_over(home, NAME).await;
        wait_for_home(&world, other, home).await;
    }
    let before = number(lock(&world, "us").global()).await;

    world.fail_over("ap", NAME).await;
    for lost in ["us", "eu"] {
        world.client("ap").admin().fence_region(lost).await.unwrap();
    }

    let after = number(lock(&world, "ap").global()).await;
    assert!(before < after, "{before}, {after}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_regional_lock_stays_held_although_the_new_home_lacks_it() {
    let world = World::start().await;
    // Changes travel only when someone waits for them.
    let interval = Some(LONG.try_into().unwrap());
    let replication = Some(pb::ReplicationSchedule { interval, ..Default::default() });
    let policy = pb::NamespacePolicy { replication, ..with_home(held_by_all(), "us") };
    world.create(NAME, pb::Rule::Lww, policy).await;
    world.cut_off("eu");
    let held = lock(&world, "ap").await.unwrap();
    world.fail_over("eu", NAME).await;
    world.heal();
    world.cut_off("us");
    wait_for_home(&world, "ap", "eu").await;

    assert_held(lock(&world, "ap")).await;
    assert!(held.is_held());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_lock_has_one_holder_across_a_move_and_a_forced_failover() {
    let world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "eu")).await;
    let global = |region| lock(&world, region).global();
    let command = async |namespace: &str| {
        let line = format!("lock job --global --wait 0s -n {namespace}");
        world.cluster.command("us", &line).args(["--", "true"]).await
    };
    command("default").await.fails(2, "needs a namespace with a home");

    let first = global("ap").await.unwrap();
    command(NAME).await.fails(124, "LOCK_HELD");
    world.apply(NAME, with_home(held_by_all(), "us")).await;
    assert_held(global("eu")).await;
    let mut numbers = vec![first.fencing_number()];
    first.release().await.unwrap();

    // Only us and ap know the next holder.
    world.cut_off("eu");
    let second = global("ap").await.unwrap();
    numbers.push(second.fencing_number());
    world.cut_off("us");
    world.fail_over("eu", NAME).await;
    let alone = async |region: &str, name: &str| {
        let client = world.client(region);
        let hasty = client.reconnect(|it| it.deadline = Duration::from_secs(2)).await.unwrap();
        let error =
            hasty.namespace(NAME).lock(name).global().wait(Duration::ZERO).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
    };
    tokio::join!(alone("eu", "job"), alone("us", "free"));
    world.heal();
    world.cut_off("us");
    assert_held(global("eu")).await;
    second.release().await.unwrap();
    numbers.push(number(global("eu")).await);

    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_automatic_failover_the_next_holder_follows_the_one_that_is_cut_off() {
    let world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    let mut policy = with_home(held_by(&["us", "eu", "ap"]), "us");
    policy.set_on_isolation(pb::OnIsolation::ReadOnly);
    policy.isolation_after = Some(Duration::from_secs(5).try_into().unwrap());
    policy.writes.get_or_insert_default().set_failover(pb::FailoverMode::Auto);
    world.create(NAME, pb::Rule::Lww, policy).await;
    let in_us = world.client("us").namespace(NAME);
    let _long = in_us.lock("long").global().ttl(LONG).wait(TIMEOUT).await.unwrap();
    let first = lock(&world, "us").global().ttl(Duration::from_secs(3)).await.unwrap();

    world.cut_off("us");
    let second = lock(&world, "ap").global().await.unwrap();

    assert!(!first.is_held() && first.fencing_number() < second.fencing_number());
    assert_held(world.client("ap").namespace(NAME).lock("long").global()).await;
    world.stop().await;
}
