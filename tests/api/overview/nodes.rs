//! A region whose nodes freeze, restart and lose their quorum.

use std::time::{Duration, SystemTime};

use tokio::net::TcpListener;
use tombolo_proto::v1::{self as pb, overview_service_client::OverviewServiceClient};
use tombolo_testing::{Cluster, TestNode, channel, wait_until};

use super::{Overview, codes, everything, is_current, region, report, wait_for, wait_healthy};

/// Stops a node, and returns listeners at its addresses, whose connections get no response.
async fn freeze(node: &mut TestNode) -> Vec<TcpListener> {
    node.stop().await;
    let (listen, mut listeners) = (&node.config.listen, Vec::new());
    for address in [&listen.client, &listen.raft, &listen.link] {
        listeners.push(TcpListener::bind(address).await.unwrap());
    }
    listeners
}

async fn ask(node: &TestNode) -> Overview {
    let mut client = OverviewServiceClient::new(channel(node).await);
    client.get_overview(everything()).await.unwrap().into_inner()
}

fn problem<'a>(overview: &'a Overview, code: &str) -> Option<&'a pb::Problem> {
    overview.problems.iter().find(|it| it.code == code)
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn frozen_nodes_are_reported_and_a_restarted_node_knows_the_past() {
        let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 2).await;
        let eu = cluster.client("eu").await;
        let started_at = SystemTime::now();
        let healthy = wait_healthy(&eu).await;
        assert_eq!(healthy.summary, "Both regions and all 4 nodes are healthy.");
        wait_for(&eu, "all nodes of us have figures", |it| {
            let nodes = report(it, "us").nodes;
            nodes.iter().all(|node| node.disk_free_bytes.is_some() && node.start_time.is_some())
                && nodes.iter().map(|node| node.shards_led).sum::<u32>() == 2
        })
        .await;

        // The node that eu has called so far.
        let frozen_at = SystemTime::now();
        let first = freeze(&mut cluster.nodes[0]).await;
        let seen = wait_for(&eu, "another node reports for us", |it| {
            problem(it, "NODE_UNREACHABLE").is_some()
                && problem(it, "REGION_UNREACHABLE").is_none()
                && is_current(region(it, "us"))
                && report(it, "us").history.iter().any(|sample| {
                    SystemTime::try_from(sample.time.unwrap()).unwrap() > frozen_at
                        && sample.incomplete
                })
        })
        .await;
        let unreachable = problem(&seen, "NODE_UNREACHABLE").unwrap();
        assert_eq!(unreachable.text, "in region us, node 1 is unreachable");
        assert_eq!(unreachable.subject.as_ref().unwrap().node_id, 1);
        let onset = SystemTime::try_from(unreachable.since_time.unwrap()).unwrap();
        assert!(started_at <= onset + Duration::from_millis(1));
        assert_eq!(report(&seen, "us").nodes[0].disk_free_bytes, None);

        let second = freeze(&mut cluster.nodes[1]).await;
        let mut alone = Overview::default();
        wait_until("the last node reports that it has no quorum", async || {
            alone = ask(&cluster.nodes[2]).await;
            alone.summary.starts_with("Region us has no leader for 2 shards")
                && is_current(region(&alone, "eu"))
                && !report(&alone, "us").history.is_empty()
        })
        .await;
        assert_eq!(report(&alone, "us").shards_with_leader, 0);
        assert!(!codes(&alone).contains(&("REGION_UNREACHABLE", "eu")), "eu answers");

        drop(second);
        cluster.nodes[1].start().await;
        let since = |overview: &Overview| {
            let of_first = |it: &&pb::Problem| it.subject.as_ref().unwrap().node_id == 1;
            overview
                .problems
                .iter()
                .find(of_first)
                .and_then(|it| it.since_time)
                .map(|it| it.seconds)
        };
        let oldest =
            |overview: &Overview| report(overview, "us").history.first().and_then(|it| it.time);
        wait_until("the restarted node has the history and the onset", async || {
            let restarted = ask(&cluster.nodes[1]).await;
            oldest(&restarted) == oldest(&alone) && since(&restarted) == since(&alone)
        })
        .await;

        drop(first);
        cluster.nodes[0].start().await;
        wait_healthy(&eu).await;
        cluster.stop().await;
    }
}
