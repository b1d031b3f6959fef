//! The metrics that nodes serve, and their use in the documentation, dashboards and alerts.

mod packaging;

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, future::join_all};
use tombolo_client::proto::{self, CompleteBackup, record_backup_request::Report};
use tombolo_demo::http;
use tombolo_net::TlsMode;
use tombolo_testing::{Certificates, Cluster, TestNode, metrics, wait_until};

const REGIONS: [(&str, usize); 2] = [("us", 3), ("eu", 1)];

/// Returns the metrics of each node of a region.
async fn scrape(cluster: &Cluster, region: &str) -> Vec<String> {
    let nodes = cluster.nodes.iter().filter(|node| node.config.region == region);
    join_all(nodes.map(metrics)).await
}

/// Returns the row of the documentation for a metric, given its text after `# HELP `. `None` if it
/// has no series.
fn row(metric: &str) -> Option<String> {
    let mut lines = metric.lines();
    let (name, help) = lines.next()?.split_once(' ')?;
    let (_, kind) = lines.next()?.rsplit_once(' ')?;
    let series = lines.next().filter(|line| !line.starts_with('#'))?;
    // The page has the types of OpenMetrics.
    let kind = if name.ends_with("_info") { "info" } else { kind };
    let labels = series.split_once('{').map_or("", |(_, rest)| rest);
    let labels = labels.split(',').filter_map(|label| label.split_once('='));
    let labels: Vec<_> = labels.map(|(label, _)| format!("`{label}`")).collect();
    Some(format!("| `{name}` | {kind} | {} | {help} |", labels.join(", ")))
}

/// Checks a response as `promtool check metrics` does: the syntax of the text format 0.0.4, and the
/// conventions for names.
async fn assert_promtool_accepts(node: &TestNode) {
    const OTHER_UNITS: &str = "s ms us ns sec b kb mb gb tb pb m h d minutes hours days weeks bits \
                               milliseconds microseconds nanoseconds kilobytes megabytes gigabytes";
    let response = http::get(&node.config.listen.http, &Default::default(), "/metrics").await;
    let (head, text) = response.expect("a response").into_parts();
    let content_type = head.headers["content-type"].to_str().expect("text");
    assert!(content_type.starts_with("text/plain; version=0.0.4"), "{content_type}");
    assert!(text.starts_with("# HELP ") && text.ends_with('\n'), "{text}");
    let mut names = BTreeSet::new();
    for metric in text.split("# HELP ").skip(1) {
        let mut lines = metric.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("help");
        assert!(names.insert(name), "{name} is declared twice");
        assert!(!help.is_empty() && !help.contains('\\'), "{name}");
        let kind = lines.next().and_then(|line| line.strip_prefix(&format!("# TYPE {name} ")));
        let suffixes: &[&str] = match kind {
            Some("counter" | "gauge") => &[""],
            Some("histogram") => &["_bucket", "_sum", "_count"],
            _ => panic!("{name} has the type {kind:?}"),
        };
        assert_eq!(name.ends_with("_total"), kind == Some("counter"), "{name}");
        assert!(!["_bucket", "_sum", "_count"].iter().any(|it| name.ends_with(it)), "{name}");
        for word in name.split('_').skip(1) {
            assert!(
                word.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit()),
                "{name}"
            );
            assert!(!OTHER_UNITS.split(' ').any(|unit| unit == word), "{name}");
            assert!(!["counter", "gauge", "histogram", "summary"].contains(&word), "{name}");
        }
        for series in lines {
            let suffix = series.split(['{', ' ']).next().and_then(|it| it.strip_prefix(name));
            assert!(suffix.is_some_and(|suffix| suffixes.contains(&suffix)), "{name}: {series}");
            assert!(
                series.rsplit(' ').next().is_some_and(|it| it.parse::<f64>().is_ok()),
                "{series}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_reports_whether_a_link_is_up() {
    let cluster = Cluster::start(&REGIONS, 1).await;
    wait_until("the leader's link is up, and no other node has one", async || {
        scrape(&cluster, "us").await.iter().all(|text| {
            let up = text.lines().find(|line| line.starts_with("tombolo_link_up{"));
            let leads = text.contains("tombolo_raft_is_leader{shard=\"0\"} 1");
            up == leads.then_some("tombolo_link_up{peer_region=\"eu\"} 1")
        })
    })
    .await;
    cluster.stop().await;
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn documentation_dashboards_and_alerts_match_the_metrics_that_nodes_serve() {
        let certificates = Certificates::new();
        let cluster = Cluster::start_prepared(&REGIONS, 1, async |nodes: &mut [TestNode]| {
            for node in nodes {
                certificates.secure(&mut node.config);
                // The test's requests are not encrypted.
                node.config.tls.mode = TlsMode::Accept;
                node.config.replication.repair_interval = Duration::from_secs(1);
            }
        })
        .await;
        let us = cluster.client("us").await;
        let mut watch = us.namespace("default").watch().stream();
        watch.next().await.unwrap().unwrap();
        drop(watch);
        let backup = Report::Complete(CompleteBackup::default());
        us.admin().record_backup(backup).await.unwrap();
        let followed = proto::ContinuousBackup { place: "/mnt".to_owned(), ..Default::default() };
        us.admin().record_backup(Report::Continuous(followed)).await.unwrap();
        let names = Vec::from_iter(REGIONS.iter().map(|(name, _)| (*name).to_owned()));
        let policy = proto::NamespacePolicy {
            regions: Some(proto::Holders { names, ..Default::default() }),
            quota: Some(proto::Quota { bytes: 0, keys: 10 }),
            ..Default::default()
        };
        let (name, rule) = ("limited".into(), proto::Rule::Lww.into());
        let namespace = proto::Namespace { name, rule, policy: Some(policy), ..Default::default() };
        let create =
            proto::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
        wait_until("the levels are known", async || {
            us.admin().create_with(create.clone()).await.is_ok()
        })
        .await;
        // These have no series at first.
        let late = [
            "tombolo_quota_used_ratio{",
            "tombolo_watch_ends_total{",
            "tombolo_clock_outside{",
            "tombolo_link_up{",
            "tombolo_last_comparison_timestamp_seconds{",
            "\ntombolo_backup_age_seconds ",
            "\ntombolo_backup_follow_lag_seconds ",
            "tombolo_backup_namespace_age_seconds{",
        ];
        let mut nodes = Vec::new();
        wait_until("every metric has a series", async || {
            nodes = scrape(&cluster, "us").await;
            let text = nodes.concat();
            late.iter().all(|series| text.contains(series))
        })
        .await;

        join_all(cluster.nodes.iter().map(assert_promtool_accepts)).await;
        // During an election, this scrape alone would lack the series of the leader.
        nodes.extend(scrape(&cluster, "us").await);
        let served: BTreeSet<_> =
            nodes.iter().flat_map(|text| text.split("# HELP ").skip(1).filter_map(row)).collect();

        let page = include_str!("../../docs/reference/metrics.md");
        let documented: BTreeSet<_> =
            page.lines().filter(|line| line.starts_with("| `")).map(str::to_owned).collect();
        let missing: Vec<_> = served.difference(&documented).collect();
        let wrong: Vec<_> = documented.difference(&served).collect();
        assert!(missing.is_empty() && wrong.is_empty(), "missing: {missing:#?}\nwrong: {wrong:#?}");
        packaging::assert_queries_fit(&nodes.concat());
        cluster.stop().await;
    }
}
