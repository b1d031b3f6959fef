//! Locks of the client library.

use std::{future::poll_fn, task::Poll, time::Duration};

use tokio::time::timeout;
use tombolo_client::{
    Client, Keyspace,
    proto::{Membership, Verb},
};
use tombolo_testing::{
    Cluster, TIMEOUT, create_user, frequent_cleanup, grant, wait_for_membership, wait_until,
};

use crate::security::access::{DENIED, connect, protect, refusal};

/// So long that no test loses a lock by accident.
const LONG: Duration = Duration::from_secs(3600);
const DAY_MS: i64 = 86_400_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_renewed_until_it_is_dropped_removed_or_out_of_reach() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let grants = vec![grant(Verb::Read, "default", "job"), grant(Verb::Write, "default", "job")];
    let (_, secret) = create_user(&cluster.client("us").await, "app", grants).await;
    protect(&mut cluster).await;
    let keys = connect(&cluster, "us", &secret).await.namespace("default");
    let take = || keys.lock("job").ttl(Duration::from_secs(12)).holder("ada");
    assert_eq!(refusal(keys.lock("other").await), DENIED);
    assert!(keys.lock("").await.is_err() && take().ttl(Duration::MAX).await.is_err());

    let renewed = async {
        let take = || keys.lock("job2").ttl(Duration::from_secs(12)).holder("ada");
        let lock = take().await.unwrap();
        let held = take().wait(Duration::from_secs(13)).await.unwrap_err();
        assert_eq!(held.reason(), Some("LOCK_HELD"), "{held}");
        assert!(held.to_string().contains("by ada"), "{held}");
        assert!(lock.is_held());
    };
    let dropped = async {
        let first = take().await.unwrap();
        // Beyond the first renewal.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let number = first.fencing_number();
        drop(first);
        let second = take().wait(TIMEOUT).await.unwrap();
        assert!(number < second.fencing_number());
        second
    };
    let ((), second) = tokio::join!(renewed, dropped);
    keys.delete("job@us").await.unwrap();
    let third = take().wait(Duration::ZERO).await.unwrap();
    assert_eq!(timeout(TIMEOUT, second.lost()).await.unwrap().reason(), Some("LOCK_LOST"));
    assert_eq!(refusal(second.release().await), "LOCK_LOST");
    assert_eq!(refusal(take().wait(Duration::ZERO).await), "LOCK_HELD");

    cluster.node("us").stop().await;
    let lost = timeout(TIMEOUT, third.lost()).await.unwrap();
    assert!(!third.is_held() && lost.to_string().contains("not renewed in time"), "{lost}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_region_has_its_own_lock_whose_numbers_grow_across_a_recovery() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    let take = async |client: &Client| {
        let request = client.namespace("default").lock("job").regional();
        request.ttl(LONG).wait(Duration::ZERO).await.unwrap()
    };
    cluster.wait_for_newest_level().await;
    let unscoped = us.namespace("default").lock("job").await.unwrap_err().to_string();
    assert!(unscoped.contains("must be global or regional"), "{unscoped}");
    let endpoints = [cluster.addresses("us"), cluster.addresses("eu")].concat();
    let either = tombolo_testing::connect(endpoints).await;
    let refused = either.namespace("default").lock("job").await.unwrap_err().to_string();
    assert!(refused.contains("must belong to one region"), "{refused}");

    let in_us = take(&us).await;
    let is_replicated = async || eu.namespace("default").scan().count().await.unwrap() == 1;
    wait_until("eu has the key of the lock", is_replicated).await;
    take(&eu).await.release().await.unwrap();
    let image = cluster.node("eu").stop_and_back_up().await;
    let eu = cluster.start_region("eu").await;
    let lock = take(&eu).await;
    let before = lock.fencing_number();
    lock.release().await.unwrap();
    eu.namespace("default").put("key", "value").ack_regions(1).await.unwrap();

    cluster.node("eu").stop_and_restore(&image).await;
    let eu = cluster.start_region("eu").await;
    let other = || eu.namespace("default").lock("other").regional().ttl(LONG);
    let waiter = tokio::spawn(other().into_future());
    assert_eq!(refusal(other().wait(Duration::from_secs(1)).await), "COUNTERS_WENT_BACK");
    assert!(!waiter.is_finished());
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    let eu = cluster.client("eu").await;
    wait_for_membership(&eu, "eu", Membership::Active).await;

    let after = take(&eu).await.fencing_number();
    assert!(before + (1 << 48) < after && after < 1 << 53, "{before}, {after}");
    assert!(timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap().is_held());
    in_us.release().await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_of_the_clock_does_not_free_a_lock_even_after_a_restart() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, frequent_cleanup).await;
    let keys = cluster.client("us").await.namespace("default");
    let lock = keys.lock("job").ttl(LONG).await.unwrap();

    for _ in 0..2 {
        let node = cluster.node("us");
        node.running().clock().set_offset_ms(DAY_MS);
        node.wait_for_passes("cleanup", 2).await;
        assert_eq!(refusal(keys.lock("job").wait(Duration::ZERO).await), "LOCK_HELD");
        node.stop().await;
        cluster.start_region("us").await;
    }
    cluster.node("us").running().clock().set_offset_ms(DAY_MS);
    lock.release().await.unwrap();
    keys.lock("job").wait(Duration::ZERO).await.unwrap().release().await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_numbers_grow_when_the_namespace_is_created_again_after_the_clock_was_set_back() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let (keys, mut numbers) = (cluster.client("us").await.namespace("jobs"), Vec::new());
    for offset_ms in [DAY_MS, 0] {
        cluster.node("us").running().clock().set_offset_ms(offset_ms);
        cluster.command("us", "ctl namespace create jobs").await.reports();
        let lock = keys.lock("job").ttl(LONG).await.unwrap();
        numbers.push(lock.fencing_number());
        lock.release().await.unwrap();
        cluster.client("us").await.admin().delete_namespace("jobs", None).await.unwrap();
        cluster.node("us").stop().await;
        cluster.start_region("us").await;
    }
    assert!(numbers[0] < numbers[1] && numbers[1] < 1 << 53, "{numbers:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_outlasts_an_outage_unless_it_has_a_limit() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let hasty = client.reconnect(|it| it.deadline = Duration::from_secs(2)).await.unwrap();
    let take = || hasty.namespace("default").lock("job").ttl(LONG);
    let first = client.namespace("default").lock("job").ttl(LONG).await.unwrap();
    let waiter = tokio::spawn(take().into_future());

    cluster.node("us").stop().await;
    for _ in 0..2 {
        assert!(take().wait(Duration::ZERO).await.unwrap_err().is_retryable());
    }
    cluster.start_region("us").await;
    first.release().await.unwrap();

    assert!(timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap().is_held());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_numbers_grow_whenever_the_cluster_is_restored() {
    let (dir, mut numbers) = (tempfile::tempdir().unwrap(), Vec::new());
    // Each restore draws a random incarnation.
    for line in ["backup create"].into_iter().chain(["backup restore"; 4]) {
        let cluster = Cluster::start(&[("us", 1)], 1).await;
        cluster.command("us", line).arg(dir.path().join("backups")).await.succeeds();
        let keys = cluster.client("us").await.namespace("default");
        numbers.push(keys.lock("job").ttl(LONG).await.unwrap().fencing_number());
        cluster.stop().await;
    }
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_numbers_grow_when_the_only_region_starts_from_a_disk_image() {
    let (mut cluster, mut numbers) = (Cluster::start(&[("us", 1)], 1).await, Vec::new());
    let image = cluster.node("us").stop_and_back_up().await;
    for is_last in [false, true] {
        let keys = cluster.start_region("us").await.namespace("default");
        numbers.push(keys.lock("job").ttl(LONG).await.unwrap().fencing_number());
        if !is_last {
            cluster.node("us").stop_and_restore(&image).await;
        }
    }
    assert!(numbers[0] < numbers[1], "{numbers:?}");
    cluster.stop().await;
}

/// Programs for release 0.3 may go on working for the time to live.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_lock_stays_taken() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    drop(keys.lock("job").ttl(LONG).await.unwrap());
    assert_eq!(refusal(keys.lock("job").wait(Duration::from_secs(1)).await), "LOCK_HELD");
    cluster.stop().await;
}

/// Takes a lock as the clients do, and never renews it. Returns its fencing number.
async fn take_and_crash(keys: &Keyspace, holder: &str, ttl: Duration) -> Option<u64> {
    let value = format!("{holder} ({:032x})", 7);
    let outcome = keys.commit().check_absent("job@us").put_for("job@us", value, ttl).await.unwrap();
    outcome.results.first().map(|it| u64::from(it.dot.incarnation - 1) << 48 | it.dot.seq)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_release_0_3_take_turns_with_new_ones_and_crashed_holders_expire() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, frequent_cleanup).await;
    cluster.command("us", "ctl namespace create jobs").await.reports();
    let (keys, short) = (cluster.client("us").await.namespace("jobs"), Duration::from_secs(2));
    let take = || keys.lock("job").ttl(LONG).wait(TIMEOUT);

    let mut numbers = vec![take_and_crash(&keys, "0.3", short).await.unwrap()];
    let lock = take().await.unwrap();
    numbers.push(lock.fencing_number());
    cluster.node("us").running().clock().set_offset_ms(DAY_MS);
    assert_eq!(take_and_crash(&keys, "0.3", LONG).await, None);
    lock.release().await.unwrap();

    numbers.push(take_and_crash(&keys, "0.3", LONG).await.unwrap());
    cluster.node("us").running().clock().set_offset_ms(2 * DAY_MS);
    assert_eq!(refusal(take().wait(Duration::ZERO).await), "LOCK_HELD");
    keys.delete("job@us").await.unwrap();

    // By the wall clock, this one then lasts for two days.
    numbers.push(take_and_crash(&keys, "new [ttl=2000ms]", short).await.unwrap());
    cluster.node("us").running().clock().set_offset_ms(0);
    numbers.push(take().await.unwrap().fencing_number());

    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquisition_that_is_dropped_at_any_point_leaves_the_lock_free() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    let take = || keys.lock("job").ttl(LONG).wait(TIMEOUT).release_on_drop();
    drop(take().await.unwrap());
    for polls in 1..12 {
        let (mut acquisition, mut left) = (take().into_future(), polls);
        poll_fn(|context| {
            left -= 1;
            let is_done = acquisition.as_mut().poll(context).is_ready();
            if is_done || left == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        drop(acquisition);
        take().await.unwrap().release().await.unwrap();
    }
    cluster.stop().await;
}
