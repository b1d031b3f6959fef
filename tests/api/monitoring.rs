//! Metrics follow what happens in a cluster, and sums over a region's nodes count it once.
//!
//! Not here: their documentation, dashboards and alerts (`tests/api/metrics.rs`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tombolo_client::{Consistency, Resolution, Session, TouchOutcome, proto};
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, metric, metrics, wait_for_namespace, wait_until,
    wait_until_paused, with_links_paused,
    world::{World, held_by},
};

/// The sum over the running nodes of a region of the series that begin with `series`.
async fn sum(cluster: &Cluster, region: &str, series: &str) -> f64 {
    let mut sum = 0.0;
    for node in cluster.nodes.iter().filter(|it| it.config.region == region && it.node.is_some()) {
        sum += metric(node, series).await;
    }
    sum
}

async fn wait_for(cluster: &Cluster, region: &str, series: &str, holds: impl Fn(f64) -> bool) {
    let description = format!("{series} has the expected value in {region}");
    wait_until(&description, async || holds(sum(cluster, region, series).await)).await;
}

fn is(expected: u32) -> impl Fn(f64) -> bool {
    move |value| (value - f64::from(expected)).abs() < 0.5
}

fn is_positive(value: f64) -> bool {
    value > 0.0
}

fn is_zero(value: f64) -> bool {
    value <= 0.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_region_counts_a_conflict_once() {
    const EU_WINS: &str = r#"tombolo_conflicts_total{winner_region="eu",loser_region="us"}"#;
    const OPEN: &str = r#"tombolo_open_conflicts{namespace="carts"}"#;
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 2).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    assert!(metrics(&cluster.nodes[0]).await.contains(&format!("{EU_WINS} 0\n")));

    with_links_paused(&us, &eu, async || {
        for (name, client) in [("us", &us), ("eu", &eu)] {
            for key in ["a", "b", "c"] {
                client.namespace("default").put(key, name).await.unwrap();
                client.namespace("carts").put(key, name).await.unwrap();
            }
        }
    })
    .await;
    for region in ["us", "eu"] {
        wait_for(&cluster, region, "tombolo_ledger_entries", is(3)).await;
        wait_for(&cluster, region, OPEN, is(3)).await;
        wait_for(&cluster, region, EU_WINS, is(3)).await;
    }

    let open = eu.conflicts("carts").list_open("a", 1).await.unwrap().rows;
    eu.conflicts("carts").resolve("a", &open[0].context, Resolution::Delete).await.unwrap();
    wait_for(&cluster, "us", OPEN, is(2)).await;
    // Followers have had time to apply the conflicts, and do not count them.
    assert!(is(3)(sum(&cluster, "us", "tombolo_conflicts_total").await));

    // A new process counts the open conflicts again, but no conflict that it has not recorded.
    cluster.node("eu").stop().await;
    cluster.start_region("eu").await;
    wait_for(&cluster, "eu", OPEN, is(2)).await;
    assert!(is_zero(sum(&cluster, "eu", "tombolo_conflicts_total").await));

    wait_for(&cluster, "us", "tombolo_raft_has_quorum", is(6)).await;
    for node in &mut cluster.nodes[1..3] {
        node.stop().await;
    }
    wait_for(&cluster, "us", "tombolo_raft_has_quorum", is_zero).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_syncs_and_comparisons_are_timed() {
    const CAUGHT_UP: &str = r#"tombolo_session_wait_seconds_count{result="caught_up"}"#;
    const FAILED: &str = r#"tombolo_session_wait_seconds_count{result="failed"}"#;
    const VISIBLE: &str = r#"tombolo_replication_visibility_seconds_count{peer_region="us"}"#;
    const COMPARED: &str = r#"tombolo_last_comparison_timestamp_seconds{peer_region="us"}"#;
    let cluster = Cluster::start(&US_AND_EU, 1).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let (in_us, in_eu, session) =
        (us.namespace("default"), eu.namespace("default"), Session::new());
    let read = || in_eu.get("k").session(&session).consistency(Consistency::Causal);

    let syncs = sum(&cluster, "us", "tombolo_raft_log_sync_duration_seconds_count").await;
    in_us.put("k", "first").session(&session).ack_regions(1).await.unwrap();
    assert!(syncs < sum(&cluster, "us", "tombolo_raft_log_sync_duration_seconds_count").await);
    assert!(is_positive(sum(&cluster, "us", "tombolo_raft_log_sync_duration_seconds_sum").await));
    read().await.unwrap();
    assert!(is_zero(sum(&cluster, "eu", "tombolo_session_wait_seconds_count").await), "no wait");

    // A write in place has the time of an old write, which says nothing about the link.
    wait_for(&cluster, "eu", VISIBLE, is_positive).await;
    let visible = sum(&cluster, "eu", VISIBLE).await;
    for hours in 1..=20 {
        let touched = in_us.touch("k", Duration::from_secs(hours * 3600)).await.unwrap();
        assert_ne!(touched, TouchOutcome::Absent);
    }
    in_us.put("k", "second").ack_regions(1).await.unwrap();
    wait_for(&cluster, "eu", VISIBLE, |count| visible < count).await;
    assert!(sum(&cluster, "eu", VISIBLE).await < visible + 20.0);

    eu.admin().pause_link("us").await.unwrap();
    wait_until_paused(&eu).await;
    in_us.put("k", "third").session(&session).await.unwrap();
    wait_until("a wait has failed", async || {
        read().deadline(Duration::from_millis(200)).await.unwrap_err();
        is_positive(sum(&cluster, "eu", FAILED).await)
    })
    .await;
    assert!(is_zero(sum(&cluster, "eu", CAUGHT_UP).await));
    // Repeated if the write arrives before the read has begun to wait.
    wait_until("a wait has ended with the write", async || {
        eu.admin().pause_link("us").await.unwrap();
        wait_until_paused(&eu).await;
        in_us.put("k", "fourth").session(&session).await.unwrap();
        let (got, resumed) = tokio::join!(read().deadline(TIMEOUT).into_future(), async {
            eu.admin().resume_link("us").await
        });
        resumed.unwrap();
        assert_eq!(got.unwrap().value().unwrap().as_ref(), b"fourth");
        is_positive(sum(&cluster, "eu", CAUGHT_UP).await)
    })
    .await;

    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    let before = now();
    eu.admin().start_repair("us", Some("default")).await.unwrap();
    wait_for(&cluster, "eu", COMPARED, |time| (before..now()).contains(&time)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_region_counts_the_writes_that_only_it_has() {
    const AT_RISK: &str = r#"tombolo_at_risk_writes{namespace="default"}"#;
    const UNHEARD: &str = r#"tombolo_at_risk_unheard_regions{namespace="default"}"#;
    const FENCED: &str = r#"tombolo_region_membership{member="eu",state="fenced"}"#;
    const ACTIVE: &str = r#"tombolo_region_membership{member="eu",state="active"}"#;
    let mut world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.create("held", proto::Rule::Lww, held_by(&["us", "eu"])).await;
    for name in ["default", "held"] {
        eu.namespace(name).put("k", "replicated").ack_regions(1).await.unwrap();
    }
    world.cut_off("eu");
    for name in ["default", "held"] {
        eu.namespace(name).put("k", "only in eu").await.unwrap();
    }
    us.admin().fence_region("eu").await.unwrap();
    wait_for(&world.cluster, "us", FENCED, is(1)).await;
    // With the catalog, and the users.
    wait_for(&world.cluster, "us", "tombolo_single_copy_namespaces", is(4)).await;
    assert!(
        world
            .cluster
            .command("us", "ctl status")
            .await
            .text()
            .contains("the only copy of new writes")
    );
    world.heal();
    wait_for(&world.cluster, "eu", FENCED, is(1)).await;
    for name in ["default", "held"] {
        let series = format!("tombolo_at_risk_writes{{namespace=\"{name}\"}}");
        wait_for(&world.cluster, "eu", &series, is(1)).await;
        let mut rows = eu.admin().list_at_risk(None, 10).await.unwrap().shards;
        rows.retain(|it| it.namespace == name);
        assert_eq!(rows.iter().map(|it| (it.count, it.writes.len())).collect::<Vec<_>>(), [(1, 1)]);
    }
    assert!(is_zero(sum(&world.cluster, "eu", UNHEARD).await));

    // A new leader does not know what us has, and says so.
    world.cut_off("eu");
    world.cluster.node("eu").stop().await;
    world.cluster.start_region("eu").await;
    wait_for(&world.cluster, "eu", UNHEARD, is(1)).await;
    world.heal();

    us.admin().add_region("eu", 0, Vec::new()).await.unwrap();
    for region in ["us", "eu"] {
        wait_for(&world.cluster, region, ACTIVE, is(1)).await;
    }
    wait_for(&world.cluster, "eu", AT_RISK, is_zero).await;
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn metrics_show_what_waits_for_a_region_that_is_cut_off() {
        const AT_RISK: &str = r#"tombolo_at_risk_writes{namespace="default"}"#;
        const LOG_USED: &str = r#"tombolo_change_log_used_ratio{namespace="default"}"#;
        const BLOCKED_BY_EU: &str = r#"tombolo_tombstones_blocked{peer_region="eu"}"#;
        const BLOCKED_BY_AP: &str = r#"tombolo_tombstones_blocked{peer_region="ap"}"#;
        const STREAMING: &str = r#"tombolo_links{peer_region="eu",phase="streaming"}"#;
        let world = World::start_with(&[("us", 3), ("eu", 1), ("ap", 1)], |config| {
            config.replication.change_log_bytes = 100_000;
        })
        .await;
        let (cluster, us) = (&world.cluster, world.client("us"));
        let keys = us.namespace("default");
        wait_until("all links stream", async || {
            let links = us.admin().list_links(Some("eu")).await.unwrap().links.len();
            let links = u32::try_from(links).unwrap();
            links >= 2 && is(links)(sum(cluster, "us", STREAMING).await)
        })
        .await;

        world.cut_off("us");
        wait_for(cluster, "us", STREAMING, is_zero).await;
        wait_for(cluster, "us", r#"tombolo_links{peer_region="eu",phase="blocked"}"#, is_positive)
            .await;
        for number in 0..10 {
            keys.put(format!("{{a}}{number}"), vec![0; 4000]).await.unwrap();
        }
        for number in 0..3 {
            keys.delete(format!("{{a}}{number}")).await.unwrap();
        }
        wait_for(cluster, "us", AT_RISK, is(13)).await;
        let listed = us.admin().list_at_risk(Some("default"), 1).await.unwrap().shards;
        assert_eq!(listed.iter().map(|it| it.count).sum::<u64>(), 13);
        let bytes = r#"tombolo_at_risk_bytes{namespace="default"}"#;
        wait_for(cluster, "us", bytes, |bytes| (40_000.0..50_000.0).contains(&bytes)).await;
        let age = r#"tombolo_at_risk_age_seconds{namespace="default"}"#;
        wait_for(cluster, "us", age, |age| (0.5..3600.0).contains(&age)).await;
        wait_for(cluster, "us", LOG_USED, |share| (0.4..0.5).contains(&share)).await;
        wait_for(cluster, "us", BLOCKED_BY_EU, is(3)).await;
        wait_for(cluster, "us", BLOCKED_BY_AP, is(3)).await;

        // One other region takes the risk away, but us still keeps everything for the third.
        world.client("eu").admin().pause_link("us").await.unwrap();
        world.client("eu").admin().pause_link("ap").await.unwrap();
        wait_until_paused(&world.client("eu")).await;
        let paused = r#"tombolo_links{peer_region="us",phase="paused"}"#;
        wait_for(cluster, "eu", paused, is_positive).await;
        world.heal();
        for series in [AT_RISK, bytes, age, BLOCKED_BY_AP] {
            wait_for(cluster, "us", series, is_zero).await;
        }
        wait_for(cluster, "us", BLOCKED_BY_EU, is(3)).await;
        wait_for(cluster, "us", LOG_USED, |share| (0.4..0.5).contains(&share)).await;
        let visible =
            |kind| format!("tombolo_replication_visibility_seconds_{kind}{{peer_region=\"us\"");
        wait_for(cluster, "ap", &visible("count"), |count| count >= 13.0).await;
        wait_for(cluster, "ap", &visible("sum"), |seconds| seconds >= 0.5).await;

        world.client("eu").admin().resume_link("us").await.unwrap();
        world.client("eu").admin().resume_link("ap").await.unwrap();
        for series in [BLOCKED_BY_EU, LOG_USED] {
            wait_for(cluster, "us", series, is_zero).await;
        }

        // No other region will ever have these writes.
        world.create("local", proto::Rule::Lww, held_by(&["us"])).await;
        for node in cluster.nodes.iter().filter(|node| node.config.region == "us") {
            wait_until("a namespace with one holder has no writes at risk", async || {
                let text = metrics(node).await;
                text.contains(r#"tombolo_open_conflicts{namespace="local"}"#)
                    && !text.contains(r#"tombolo_at_risk_writes{namespace="local"}"#)
            })
            .await;
        }
        world.stop().await;
    }
}
