//! The last report of a region that is lost while nobody asks for an overview.

use tombolo_testing::{Cluster, TestNode, US_AND_EU, connect, wait_until};

use super::{region, report, wait_for};

async fn wait_for_file(node: &TestNode) {
    let file = node.config.data_dir.join("last-reports");
    wait_until("the node has stored reports", async || file.exists()).await;
}

async fn assert_knows_eu(node: &TestNode) {
    let client = connect(vec![node.config.listen.client.clone()]).await;
    let overview =
        wait_for(&client, "eu has a report", |it| region(it, "eu").report_outdated).await;
    let (eu, last) = (region(&overview, "eu"), report(&overview, "eu"));
    assert_eq!((last.node_count, last.nodes.len(), &*eu.via_region), (1, 1, ""));
    assert!((5.0..600.0).contains(&eu.report_age_seconds), "{eu:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_report_is_kept_unasked_and_survives_a_restart() {
    let mut cluster = Cluster::start(&US_AND_EU, 1).await;
    wait_for_file(cluster.node("us")).await;
    cluster.node("eu").stop().await;
    assert_knows_eu(cluster.node("us")).await;
    cluster.node("us").stop().await;
    cluster.node("us").start().await;
    assert_knows_eu(cluster.node("us")).await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_the_last_report_gets_it_from_another_node_or_region() {
        for regions in [&[("us", 2), ("eu", 1)][..], &[("us", 1), ("ap", 1), ("eu", 1)]] {
            let mut cluster = Cluster::start(regions, 1).await;
            let second = connect(vec![cluster.nodes[1].config.listen.client.clone()]).await;
            wait_for(&second, "eu has reported", |it| region(it, "eu").report.is_some()).await;
            cluster.node("eu").stop().await;
            let first = cluster.node("us");
            first.stop().await;
            std::fs::write(first.config.data_dir.join("last-reports"), "damaged").unwrap();
            first.start().await;
            assert_knows_eu(first).await;
            cluster.stop().await;
        }
    }
}
