//! Regions and links while the network between regions fails.

use std::time::Duration;

use tombolo_demo::network::Partition;
use tombolo_proto::v1::{self as pb, LinkState};
use tombolo_testing::{
    Cluster, wait_for_namespace, wait_until,
    world::{World, held_by, marker},
};

use super::{Overview, codes, everything, link, region, report, wait_for, wait_healthy};

/// Connections stay open, and nothing arrives.
const SILENT: Partition = Partition { one_way: false, reset: false };

fn at_risk(overview: &Overview, region: &str) -> pb::WritesAtRisk {
    report(overview, region).at_risk.unwrap_or_default()
}

fn is_down(overview: &Overview, a: &str, b: &str) -> bool {
    [link(overview, a, b), link(overview, b, a)].iter().all(|it| it.state() == LinkState::Down)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_pairs_are_reported_and_a_third_region_passes_reports_on() {
    // Otherwise ap would soon relay the write of eu, and its acknowledgement.
    let world = World::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], |config| {
        config.replication.relay_after = Duration::from_secs(3600);
    })
    .await;
    let us = world.client("us");
    let healthy = wait_healthy(&us).await;
    assert_eq!(healthy.summary, "All 3 regions and 3 nodes are healthy.");
    assert_eq!((healthy.healthy, &*healthy.region, healthy.links.len()), (true, "us", 6));
    let plain = report(&us.admin().overview(Default::default()).await.unwrap(), "eu");
    assert!(plain.nodes.is_empty() && plain.traffic.is_empty() && plain.history.is_empty());

    world.network.partition("eu", "ap", SILENT).unwrap();
    let cut = wait_for(&us, "eu and ap are apart", |it| {
        codes(it) == [("LINK_DOWN", "ap")] && is_down(it, "eu", "ap")
    })
    .await;
    assert_eq!(cut.summary, "The link between regions ap and eu is down.");
    assert!(!cut.healthy && link(&cut, "eu", "ap").since_time.is_some());
    assert_eq!(link(&cut, "us", "eu").state(), LinkState::Streaming);
    world.heal();
    wait_healthy(&us).await;

    world.cut("us", "eu");
    world.client("eu").namespace("default").put("k", "v").ack_regions(1).await.unwrap();
    let relayed = wait_for(&us, "ap passes on what eu sees", |it| {
        region(it, "eu").via_region == "ap"
            && codes(it) == [("REGION_UNREACHABLE", "eu")]
            && link(it, "eu", "us").unacknowledged_events > Some(0)
    })
    .await;
    assert!(is_down(&relayed, "us", "eu") && !region(&relayed, "eu").report_error.is_empty());
    assert_eq!(link(&relayed, "ap", "eu").state(), LinkState::Streaming);
    assert_eq!(report(&relayed, "eu").nodes.len(), 1);
    world.heal();
    wait_healthy(&us).await;

    world.client("eu").admin().pause_link("ap").await.unwrap();
    for region in ["us", "eu", "ap"] {
        let paused = wait_for(&world.client(region), "the link is paused", |it| {
            link(it, "ap", "eu").state() == LinkState::Paused
                && codes(it) == [("LINK_PAUSED", "ap")]
        })
        .await;
        let text = "replication from ap to eu is paused; run `tombolo ctl link resume ap` in eu";
        assert!(paused.problems.iter().any(|it| it.text == text), "{:?}", paused.problems);
        wait_until("the command shows the same list", async || {
            let status = world.cluster.command(region, "ctl status --fail -o json").await;
            let is_success = status.is_success();
            let status: serde_json::Value = serde_json::from_str(&status.out).unwrap();
            // The link does not concern the third region.
            let is_concerned = region != "us";
            status[if is_concerned { "problems" } else { "warnings" }] == serde_json::json!([text])
                && is_success != is_concerned
                && !status["regions"].to_string().contains("UNREACHABLE")
        })
        .await;
    }

    us.admin().fence_region("ap").await.unwrap();
    wait_for(&us, "ap is fenced", |it| {
        codes(it) == [("REGION_FENCED", "ap")] && it.links.len() == 2
    })
    .await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespaces_with_one_holder_and_deleted_ones_do_not_count_as_at_risk() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let us = world.client("us");
    world.create("private", pb::Rule::Lww, held_by(&["us"])).await;
    us.admin().create_namespace("gone", pb::Rule::Lww).await.unwrap();
    wait_healthy(&us).await;

    world.cut_off("eu");
    for number in 0..40 {
        us.namespace("private").put(format!("k{number}"), "v").await.unwrap();
    }
    for name in ["default", "gone"] {
        us.namespace(name).put("k", "v").await.unwrap();
    }
    let has =
        |it: &Overview, name| at_risk(it, "us").namespaces.iter().any(|it| it.namespace == name);
    wait_for(&us, "the writes are at risk", |it| has(it, "gone")).await;
    us.admin().delete_namespace("gone", None).await.unwrap();
    let overview = wait_for(&us, "a sample has the same total", |it| {
        let sampled = report(it, "us").latest.map(|sample| sample.writes_at_risk);
        !has(it, "gone") && sampled == Some(at_risk(it, "us").writes)
    })
    .await;

    let risk = at_risk(&overview, "us");
    let (own, shared): (Vec<_>, Vec<_>) = risk.namespaces.iter().partition(|it| it.only_holder);
    assert_eq!(Vec::from_iter(own.iter().map(|it| (&*it.namespace, it.writes))), [("private", 40)]);
    assert_eq!(risk.writes, shared.iter().map(|it| it.writes).sum::<u64>());
    assert!(has(&overview, "default"));
    assert!(!shared.iter().any(|it| it.namespace.starts_with('#')), "{shared:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_region_is_the_only_holder_of_everything() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.namespace("default").put("k", "v").await.unwrap();
    let overview =
        wait_for(&client, "the write is seen", |it| !at_risk(it, "us").namespaces.is_empty()).await;
    let risk = at_risk(&overview, "us");
    assert_eq!((risk.writes, risk.namespaces.len(), risk.namespaces[0].only_holder), (0, 1, true));
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_isolated_region_shows_its_writes_at_risk_and_the_history_keeps_them() {
        let world = World::start().await;
        let (us, eu, secret) = (world.client("us"), world.client("eu"), marker());
        us.admin().create_namespace("carts", pb::Rule::Siblings).await.unwrap();
        wait_for_namespace(&eu, "carts").await;
        wait_healthy(&eu).await;
        wait_for(&us, "eu has a sample", |it| report(it, "eu").latest.is_some()).await;

        world.network.isolate("eu", SILENT).unwrap();
        for client in [&us, &eu] {
            for number in 0..5 {
                client.namespace("default").put(format!("{secret}{number}"), "v").await.unwrap();
            }
            client
                .namespace("carts")
                .put(secret.clone(), secret.clone() + &marker())
                .await
                .unwrap();
        }
        // At first, the links have not timed out yet.
        wait_for(&us, "eu is unreachable", |it| codes(it).contains(&("REGION_UNREACHABLE", "eu")))
            .await;
        let outside = wait_for(&us, "the report of eu is outdated", |it| {
            assert!(!codes(it).contains(&("REGION_UNREACHABLE", "ap")), "{:?}", it.problems);
            region(it, "eu").report_outdated && is_down(it, "us", "eu") && is_down(it, "ap", "eu")
        })
        .await;
        assert!(outside.summary.starts_with("Region eu is unreachable"), "{}", outside.summary);
        assert_eq!(outside.problems[0].runbook, "docs/operate/runbooks/link-down.md");
        assert!(link(&outside, "us", "eu").lag_seconds > Some(0.0));
        assert_eq!(link(&outside, "eu", "us").lag_seconds, None);

        let mut inside = Overview::default();
        wait_until("the counts are those of ListAtRisk", async || {
            let listed = eu.admin().list_at_risk(None, 1).await.unwrap().shards;
            inside = eu.admin().overview(everything()).await.unwrap();
            let sampled = report(&inside, "eu").latest.unwrap().writes_at_risk;
            [at_risk(&inside, "eu").writes, sampled]
                == [listed.iter().map(|it| it.count).sum::<u64>(); 2]
        })
        .await;
        let risk = at_risk(&inside, "eu");
        let count = |name| risk.namespaces.iter().find(|it| it.namespace == name).unwrap().writes;
        assert_eq!((count("default"), count("carts")), (5, 1));
        assert!(risk.oldest_seconds > 0.0);

        world.heal();
        let healed = wait_for(&us, "the history has the conflicts", |it| {
            let eu = report(it, "eu");
            it.healthy
                && (at_risk(it, "eu").writes, eu.ledger_entries, eu.open_conflicts) == (0, 5, 1)
                && eu.history.iter().any(|sample| sample.conflicts_per_second > 0.0)
        })
        .await;
        let pb::RegionReport { history, traffic, .. } = report(&healed, "eu");
        assert!(history.iter().any(|it| it.writes_at_risk >= 6 && it.lag_seconds["us"] > 0.0));
        assert!(history.iter().any(|it| it.writes_per_second > 0.0));
        assert!(
            traffic.iter().any(|it| it.namespace == "carts" && it.change_bytes > 0),
            "{traffic:?}"
        );
        assert!(!format!("{inside:?}{healed:?}").contains(&secret));

        let history_after_time = history[history.len() - 2].time;
        let later = us
            .admin()
            .overview(pb::GetOverviewRequest { history_after_time, ..everything() })
            .await;
        assert_eq!(report(&later.unwrap(), "eu").history[0].time, history.last().unwrap().time);
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ten_regions_report_all_their_links() {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
        let mut cluster = Cluster::start(&names.map(|name| (name, 1)), 1).await;
        let client = cluster.client("a").await;
        assert_eq!(wait_healthy(&client).await.links.len(), 90);

        cluster.node("e").stop().await;
        wait_for(&client, "all see that e is gone", |it| {
            let down = it.links.iter().filter(|link| link.state() == LinkState::Down);
            codes(it) == [("REGION_UNREACHABLE", "e")] && down.count() == 18
        })
        .await;
        cluster.stop().await;
    }
}
