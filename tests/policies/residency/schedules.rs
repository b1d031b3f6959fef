//! Intervals and rates hold a namespace's changes back, and nothing else.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    TIMEOUT, metric, random_bytes, wait_until,
    world::{World, held_by},
};

use super::{
    NAME, ONE_NODE_EACH, Tap, count_marked, finish, links, put_marker, wait_for_marker,
    wait_until_verified,
};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn scheduled(regions: &[&str], interval: Duration, bytes_per_second: u64) -> pb::NamespacePolicy {
    let replication = pb::ReplicationSchedule {
        priority: pb::Priority::Low.into(),
        bytes_per_second,
        interval: (!interval.is_zero()).then(|| interval.try_into().unwrap()),
        max_lag: None,
    };
    pb::NamespacePolicy { replication: Some(replication), ..held_by(regions) }
}

/// The number of the present interval of one day.
fn today() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / DAY.as_secs()
}

/// The backlog of a namespace with an interval delays no other, and breaks no link.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_waits_for_its_interval_while_other_namespaces_flow() {
    const WATCHDOG: Duration = Duration::from_secs(12);
    let tap = Tap::default();
    let mut world = World::start_with(&[("us", 1), ("eu", 1)], |config| {
        config.replication.watchdog = WATCHDOG;
        tap.insert(config);
    })
    .await;
    world.create(NAME, pb::Rule::Lww, scheduled(&["us", "eu"], DAY, 0)).await;
    let (us, eu, day) = (world.client("us"), world.client("eu"), today());
    for number in 0..20 {
        us.namespace(NAME).put(format!("log{number}"), random_bytes(number, 10_000)).await.unwrap();
    }
    put_marker(&us, "default", "first").await;
    wait_for_marker(&eu, "default", "first").await;
    let pulls = tap.pulls();
    tokio::time::sleep(WATCHDOG + Duration::from_secs(2)).await;
    put_marker(&us, "default", "second").await;
    wait_for_marker(&eu, "default", "second").await;
    assert!(count_marked(&eu, NAME, "log").await == 0 || today() != day);
    for link in [links(&us).await, links(&eu).await].concat() {
        assert_eq!(link.phase(), pb::LinkPhase::Streaming);
        assert!(link.send_stall_seconds + link.receive_stall_seconds <= 0.0, "{link:?}");
    }

    world.apply(NAME, scheduled(&["us", "eu"], Duration::from_secs(2), 0)).await;
    put_marker(&us, NAME, "next").await;
    wait_for_marker(&eu, NAME, "next").await;
    wait_until_verified(&eu, "us").await;
    let received: u64 = links(&eu).await.iter().map(|link| link.received_bytes).sum();
    let series =
        "tombolo_egress_bytes_total{peer_region=\"eu\",namespace=\"orders\",kind=\"changes\"";
    assert_eq!(metric(world.cluster.node("us"), series).await.to_string(), received.to_string());
    assert!(received > 200_000);
    assert_eq!(tap.pulls(), pulls, "a link was opened again");
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_limits_how_fast_a_backlog_arrives() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, scheduled(&["us", "eu"], Duration::ZERO, 20_000)).await;
    let (us, eu, started_at) = (world.client("us"), world.client("eu"), Instant::now());
    for number in 0..24 {
        us.namespace(NAME).put(format!("log{number}"), random_bytes(number, 5000)).await.unwrap();
    }
    wait_until("all has arrived", async || count_marked(&eu, NAME, "log").await == 24).await;
    // Only the last batch of each shard may exceed the rate.
    assert!(started_at.elapsed() > Duration::from_secs(4));
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_for_regions_and_a_handover_ignore_the_interval() {
    let mut world = World::start_with(&ONE_NODE_EACH, |config| {
        config.replication.relay_after = Duration::from_secs(3600);
    })
    .await;
    world.create(NAME, pb::Rule::Lww, scheduled(&["us", "eu", "ap"], DAY, 0)).await;
    let (us, ap) = (world.client("us"), world.client("ap"));
    world.cut("eu", "ap");
    world.client("eu").namespace(NAME).put("key", "of eu").ack_regions(1).await.unwrap();
    // eu forgets that someone has waited for this write, on which the next one depends.
    world.cluster.node("eu").stop().await;
    world.heal();
    world.cluster.start_region("eu").await;
    us.namespace(NAME).put("key", "of us").ack_regions(2).await.unwrap();

    put_marker(&ap, NAME, "of ap").await;
    world.apply(NAME, scheduled(&["us", "eu"], DAY, 0)).await;
    wait_for_marker(&us, NAME, "of ap").await;
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_obeys_the_rate() {
    let regions = [("us", 1), ("eu", 1)];
    let world = World::start_with(&regions, |it| it.replication.change_log_bytes = 1024).await;
    world.create(NAME, pb::Rule::Lww, scheduled(&["us", "eu"], Duration::ZERO, 40_000)).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.cut_off("eu");
    for number in 0..12 {
        let value = random_bytes(number, 10_000);
        us.namespace(NAME).put(format!("log{{a}}{number}"), value).await.unwrap();
    }
    world.cluster.command("us", "ctl compact").await.succeeds();
    let started_at = Instant::now();
    world.heal();
    wait_until("all has arrived", async || count_marked(&eu, NAME, "log").await == 12).await;
    // One shard has half of the rate.
    assert!(started_at.elapsed() > Duration::from_secs(5));
    finish(world).await;
}

mod slow {
    use super::*;

    /// At this rate, a value takes minutes. Another namespace is copied meanwhile, and a new rate applies at once.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn seeding_obeys_the_rate_and_delays_no_other_namespace() {
        let mut world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
        let (us, eu) = (world.client("us"), world.client("eu"));
        for (name, rate) in [(NAME, 1024), ("other", 0)] {
            world.create(name, pb::Rule::Lww, scheduled(&["us"], Duration::ZERO, rate)).await;
            for number in 0..6 {
                let value = random_bytes(number, 50_000);
                us.namespace(name).put(format!("log{number}"), value).await.unwrap();
            }
            world.update(name, scheduled(&["us", "eu"], Duration::ZERO, rate)).await.unwrap();
        }
        world.wait_finished("other").await;
        let series =
            "tombolo_egress_bytes_total{peer_region=\"eu\",namespace=\"orders\",kind=\"repair\"";
        assert!(metric(world.cluster.node("us"), series).await < 50_000.0);
        world.apply(NAME, scheduled(&["us", "eu"], Duration::ZERO, 0)).await;
        assert_eq!(count_marked(&eu, NAME, "log").await, 6);
        finish(world).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_repair_at_a_rate_does_not_delay_that_of_another_namespace() {
        let regions = [("us", 1), ("eu", 1)];
        let world = World::start_with(&regions, |it| it.replication.change_log_bytes = 1024).await;
        for (name, rate) in [(NAME, 1024), ("other", 0)] {
            world.create(name, pb::Rule::Lww, scheduled(&["us", "eu"], Duration::ZERO, rate)).await;
        }
        let (us, eu) = (world.client("us"), world.client("eu"));
        world.cut_off("eu");
        for name in [NAME, "other"] {
            for number in 0..3 {
                let value = random_bytes(number, 200_000);
                us.namespace(name).put(format!("log{{a}}{number}"), value).await.unwrap();
            }
        }
        world.cluster.command("us", "ctl compact").await.succeeds();
        world.heal();
        wait_until("the other has arrived", async || count_marked(&eu, "other", "log").await == 3)
            .await;
        assert_eq!(count_marked(&eu, NAME, "log").await, 0);
        finish(world).await;
    }

    /// At this rate, each repair takes twenty minutes, and one runs at a time. The writer is their source, or
    /// a third region.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_wait_for_regions_lifts_the_rate_of_the_repair_that_it_needs() {
        let world = World::start_with(&ONE_NODE_EACH, |config| {
            config.replication.change_log_bytes = 1024;
            config.replication.relay_after = Duration::from_secs(3600);
        })
        .await;
        let policy = |rate| scheduled(&["us", "eu", "ap"], Duration::ZERO, rate);
        let (us, eu, names) =
            (world.client("us"), world.client("eu"), [NAME, "queued", "unneeded"]);
        for name in names {
            world.create(name, pb::Rule::Lww, policy(0)).await;
        }
        world.cut("us", "eu");
        for name in names {
            for number in 0..3 {
                let value = random_bytes(number, 200_000);
                us.namespace(name).put(format!("log{{a}}{number}"), value).await.unwrap();
            }
            let ap = world.client("ap");
            wait_until("ap has all", async || count_marked(&ap, name, "log").await == 3).await;
            world.update(name, policy(1024)).await.unwrap();
        }
        // ap is enough for this write, and a wait counts for at most two seconds after its end.
        us.namespace("unneeded").put("log{a}3", "v").ack_regions(1).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        world.cluster.command("us", "ctl compact").await.succeeds();
        world.heal();
        for name in names {
            world.wait_finished(name).await;
        }
        for (region, name) in [("us", "queued"), ("ap", NAME)] {
            let put = world.client(region).namespace(name).put("log{a}3", "v");
            put.ack_regions(2).deadline(TIMEOUT).await.unwrap();
            assert_eq!(count_marked(&eu, name, "log").await, 4);
        }
        assert_eq!(count_marked(&eu, "unneeded", "log").await, 0);
        finish(world).await;
    }
}
