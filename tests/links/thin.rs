//! Backlogs on links with a rate.

use std::time::Duration;

use tombolo_client::proto::LinkPhase;
use tombolo_demo::{latency::Latencies, network::Network};
use tombolo_testing::{
    Cluster, put_all, random_bytes, small_log, wait_until, wait_until_paused, wait_until_trimmed,
    wait_within,
};

use super::Wan;

/// The share of the bytes from `us` to `eu` that were values, while `count` values of `bytes` arrive.
async fn useful_share(wan: &Wan, count: usize, bytes: usize, reset_every: Option<Duration>) -> f64 {
    let before = wan.carried("us", "eu");
    let resets = async {
        while let Some(pause) = reset_every {
            tokio::time::sleep(pause).await;
            wan.network.reset("us", "eu").unwrap();
        }
        std::future::pending().await
    };
    tokio::select! {
        () = wan.wait_for_count("eu", count) => {}
        () = resets => {}
    }
    (count * bytes) as f64 / (wan.carried("us", "eu") - before) as f64
}

#[tokio::test]
async fn values_that_outlast_every_connection_arrive() {
    let wan = Wan::start(&["us", "eu"], 3, |_| {}).await;
    wan.begin_backlog(2, 300_000, 64_000).await;
    let share = useful_share(&wan, 2, 300_000, Some(Duration::from_secs(20))).await;
    assert!(share > 0.8, "{share}");
    wan.stop().await;
}

#[tokio::test]
async fn a_repair_whose_trees_outlast_every_connection_ends_while_the_source_takes_writes() {
    let wan = Wan::start(&["us", "eu"], 1, small_log).await;
    let (keys, eu) = (wan.client("us").await.namespace("default"), wan.client("eu").await);
    let records = |prefix| (0..2000).map(move |number| (format!("{prefix}{number}"), "v"));
    put_all(&keys, records("a")).await;
    keys.put("b", "v").ack_regions(1).await.unwrap();
    eu.admin().pause_link("us").await.unwrap();
    wait_until_paused(&eu).await;
    put_all(&keys, records("k")).await;
    wait_until_trimmed(&wan.client("us").await).await;
    // The source's tree has 40 kB, and a connection carries 32 kB.
    wan.limit("us", "eu", 32_000);
    eu.admin().resume_link("us").await.unwrap();
    let write = async {
        for number in 0..700 {
            keys.put("b", number.to_string()).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        _ = useful_share(&wan, 2000, 1, Some(Duration::from_secs(8))) => {}
        () = write => panic!("the repair does not end"),
    }
    wan.stop().await;
}

#[tokio::test]
async fn a_forwarded_write_that_outlasts_pings_and_attempts_is_sent_once() {
    let wan = Wan::start(&["us", "eu"], 1, |_| {}).await;
    wan.run("us", "ctl namespace update default --home us --wait").await;
    wan.limit("us", "eu", 128_000);
    // The client repeats the put several times meanwhile.
    let (keys, value) = (wan.client("eu").await.namespace("default"), random_bytes(1, 500_000));
    keys.put("k", value).deadline(Duration::from_secs(200)).await.unwrap();
    assert!(wan.carried("eu", "us") < 600_000, "{}", wan.carried("eu", "us"));
    let transaction = keys.transaction(|tx| async move {
        tx.put("t", random_bytes(2, 500_000));
        Ok::<_, tombolo_client::Error>(())
    });
    transaction.deadline(Duration::from_secs(200)).await.unwrap();
    assert!(wan.carried("eu", "us") < 1_200_000, "{}", wan.carried("eu", "us"));
    wan.stop().await;
}

#[tokio::test]
async fn a_repair_needs_few_bytes_more_for_each_record_than_the_log() {
    let mut costs = Vec::new();
    for is_trimmed in [false, true] {
        let wan = Wan::start(&["us", "eu"], 1, |config| {
            if is_trimmed {
                small_log(config);
                config.replication.repair_interval = Duration::from_secs(3600);
            }
        })
        .await;
        let (us, eu) = (wan.client("us").await, wan.client("eu").await);
        eu.admin().pause_link("us").await.unwrap();
        wait_until_paused(&eu).await;
        put_all(
            &us.namespace("default"),
            (0..2000).map(|number| (format!("k{number:08}"), super::traffic::order(number))),
        )
        .await;
        if is_trimmed {
            wait_until_trimmed(&us).await;
        }
        let before = wan.carried_in_all();
        eu.admin().resume_link("us").await.unwrap();
        wan.wait_for_count("eu", 2000).await;
        costs.push((wan.carried_in_all() - before) as f64);
        wait_until("the links stream", async || {
            let links = eu.admin().list_links(None).await.unwrap().links;
            links.iter().all(|link| link.phase() == LinkPhase::Streaming)
                && links.iter().any(|link| link.repairs_done > 0) == is_trimmed
        })
        .await;
        wan.stop().await;
    }
    // A record needs 90 bytes in the log. In the order of their hashes, keys, dots and times compress less.
    assert!(costs[1] < costs[0] + 2000.0 * 45.0, "{costs:?}");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_backlog_avoids_a_slow_link_but_not_for_a_slower_one() {
        // The rates of the links from us and eu to ap, and the bytes that a region must send. Shards may share equal links.
        for (direct, detour, sender, least) in [
            (256_000, 0, "eu", 4_000_000),
            (2_000_000, 128_000, "us", 4_000_000),
            (2_000_000, 2_000_000, "us", 2_500_000),
        ] {
            let wan = Wan::start(&["us", "eu", "ap"], 2, |_| {}).await;
            wan.limit("us", "ap", direct);
            wan.limit("eu", "ap", detour);
            wan.fill("us", 100, 50_000).await;
            wan.wait_for_count("eu", 100).await;
            // It depends on the backlog.
            wan.run("eu", "put k v").await;
            wan.wait_for_count("ap", 101).await;
            let (most, all) =
                (wan.carried(sender, "ap"), wan.carried("us", "ap") + wan.carried("eu", "ap"));
            assert!(most > least && all < 6_500_000, "{most} of {all} bytes from {sender}");
            wan.stop().await;
        }
    }

    #[tokio::test]
    async fn a_backlog_of_many_shards_crosses_the_thinnest_link_and_is_no_problem() {
        let wan = Wan::start(&["us", "eu"], 12, |_| {}).await;
        wan.begin_backlog(14, 50_000, 64_000).await;
        let look = async {
            tokio::time::sleep(Duration::from_secs(45)).await;
            for region in ["us", "eu"] {
                wan.run(region, "ctl status --fail").await;
            }
            let links = wan.client("us").await.admin().list_links(None).await.unwrap().links;
            let link = links.iter().find(|link| link.unacknowledged_bytes > 0).unwrap();
            let unsent: u64 = links.iter().map(|link| link.unacknowledged_bytes).sum();
            assert!((7000.0..10_000.0).contains(&link.bytes_per_second), "{link:?}");
            assert!(
                (0.7..1.3).contains(&(link.catch_up_seconds * 8000.0 / unsent as f64)),
                "{link:?}"
            );
            assert!(
                link.round_trip_seconds >= 0.08
                    && links.iter().any(|link| link.sent_bytes > 50_000),
                "{link:?}"
            );
            let table = wan.run("us", "ctl link list -o table").await;
            assert!(table.contains(" Mbit/s") && table.contains("CATCH UP"), "{table}");
        };
        let (share, ()) = tokio::join!(useful_share(&wan, 14, 50_000, None), look);
        assert!(share > 0.9, "{share}");
        wan.stop().await;
    }

    #[tokio::test]
    async fn a_node_gets_a_snapshot_whose_chunks_outlast_their_time_limit() {
        let network = Network::new(
            &["others", "slow"].map(str::to_owned),
            &Latencies::uniform(Duration::ZERO),
        );
        let mut cluster = Cluster::start_prepared(&[("us", 3)], 1, async |nodes| {
            let target = nodes[2].config.listen.raft.parse().unwrap();
            let proxy = network.open("others", "slow", target).await.unwrap();
            for config in nodes.iter_mut().map(|node| &mut node.config) {
                config.nodes[2].raft = proxy.to_string();
                (config.raft_log.retain_bytes, config.storage.flush_log_bytes) = (1 << 16, 1 << 16);
            }
        })
        .await;
        let metrics = |cluster: &Cluster, index: usize| {
            cluster.nodes[index].running().consensus().groups()[0].metrics()
        };
        let last_log = metrics(&cluster, 2).last_log;
        cluster.nodes[2].stop().await;
        let keys = cluster.client("us").await.namespace("default");
        for number in 0..20 {
            keys.put(format!("k{number}"), random_bytes(number, 100_000)).await.unwrap();
            // The leader keeps its log for ten seconds after the node's last response.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(
            (0..2).all(|index| metrics(&cluster, index).purged > last_log.map(|last| last + 10))
        );
        // A chunk of 1 MiB needs 42 s.
        network.set_rate("others", "slow", std::num::NonZeroU64::new(200_000)).unwrap();
        let applied = metrics(&cluster, 0).applied;
        cluster.nodes[2].start().await;
        wait_within(Duration::from_secs(600), "the node has caught up", async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            applied <= metrics(&cluster, 2).applied
        })
        .await;
        // The snapshot has each value as a record and as a change.
        let carried: u64 = network.status().iter().map(|link| link.delivered_bytes).sum();
        assert!(carried < 5_000_000, "{carried}");
        cluster.stop().await;
        network.close().await;
    }

    #[tokio::test]
    async fn a_repair_continues_on_each_new_connection() {
        let wan = Wan::start(&["us", "eu"], 2, small_log).await;
        let eu = wan.client("eu").await;
        eu.admin().pause_link("us").await.unwrap();
        wait_until_paused(&eu).await;
        wan.fill("us", 100, 5000).await;
        wait_until_trimmed(&wan.client("us").await).await;
        wan.limit("us", "eu", 64_000);
        eu.admin().resume_link("us").await.unwrap();
        let share = useful_share(&wan, 100, 5000, Some(Duration::from_secs(20))).await;
        assert!(share > 0.7, "{share}");
        wan.stop().await;
    }

    #[tokio::test]
    async fn small_writes_and_grants_pass_a_backlog_on_a_thin_link_and_under_a_limit() {
        for is_limited in [false, true] {
            let wan = Wan::start(&["us", "eu"], 3, |_| {}).await;
            wan.create("small").await;
            if is_limited {
                wan.run("eu", "ctl link limit us 500kB").await;
            }
            wan.begin_backlog(40, 250_000, if is_limited { 0 } else { 4_000_000 }).await;
            wan.wait_for_count("eu", 4).await;
            let (us, eu) = (wan.client("us").await, wan.client("eu").await);
            for key in 0..10 {
                let before = wan.count("eu").await;
                us.namespace("small").put(key.to_string(), "v").ack_regions(1).await.unwrap();
                assert!(
                    wan.count("eu").await <= before + 1,
                    "a put has waited for more than one value"
                );
            }
            let before = wan.count("eu").await;
            wan.run("us", "ctl access user create app").await;
            wait_until("eu has the user", async || {
                !eu.admin().list_users().await.unwrap().is_empty()
            })
            .await;
            let after = wan.count("eu").await;
            assert!(after <= before + 2 && after < 40, "{before} and then {after} values");
            wan.wait_for_count("eu", 40).await;
            wan.stop().await;
        }
    }
}
