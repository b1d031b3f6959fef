//! The reported status of links under network faults.

use std::time::Duration;

use tombolo_client::{Client, proto};
use tombolo_demo::network::Partition;
use tombolo_testing::{Cluster, US_AND_EU, wait_until, with_links_paused};

/// The link of the default namespace.
async fn link(client: &Client) -> proto::Link {
    let links = client.admin().list_links(None).await.expect("links").links;
    links.into_iter().find(|link| link.namespace == "default").expect("a link")
}

async fn wait_for_phase(client: &Client, phase: proto::LinkPhase) -> proto::Link {
    let description = format!("the link is {}", phase.as_str_name());
    let mut seen = proto::Link::default();
    wait_until(&description, async || {
        seen = link(client).await;
        seen.phase() == phase
    })
    .await;
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_that_is_deleted_during_a_pause_leaves_no_link() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let has_link = async || {
        let links = us.admin().list_links(None).await.expect("links").links;
        links
            .iter()
            .any(|link| link.namespace != "default" && link.phase() == proto::LinkPhase::Paused)
    };
    us.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    us.namespace("carts").put("k", "v").ack_regions(1).await.unwrap();
    with_links_paused(&us, &eu, async || {
        assert!(has_link().await);
        us.namespace("carts").put("k", "unreplicated").await.unwrap();
        us.admin().delete_namespace("carts", None).await.unwrap();
    })
    .await;
    wait_until("no link is paused", async || !has_link().await).await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_link_status_is_correct_on_a_stalled_reset_slow_and_flapping_network() {
        let (cluster, network) = Cluster::start_with_network(&US_AND_EU, 1, |nodes| {
            nodes.iter_mut().for_each(|it| it.config.replication.watchdog = Duration::from_secs(2));
        })
        .await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        let keys = us.namespace("default");
        keys.put("k", "0").ack_regions(1).await.unwrap();
        // The lag is updated after the acknowledgement.
        wait_until("eu does not lag", async || link(&eu).await.lag_events == 0).await;
        let streaming = wait_for_phase(&eu, proto::LinkPhase::Streaming).await;
        assert_eq!((streaming.last_error.as_str(), streaming.lag_events), ("", 0), "{streaming:?}");
        assert!(streaming.received_events > 0);

        // Stalled: data is dropped silently. The lag grows in us, and eu gives up the connection.
        network.partition("us", "eu", Partition::default()).unwrap();
        for number in 0..10 {
            keys.put(format!("stalled{number}"), "v").await.unwrap();
        }
        wait_until("the lag is a second", async || link(&us).await.lag_seconds >= 1.0).await;
        let before = link(&us).await;
        assert_eq!(before.unacknowledged_events, 10, "{before:?}");
        assert!(before.unacknowledged_bytes > 10);
        wait_until("the lag grows", async || {
            link(&us).await.lag_seconds >= before.lag_seconds + 1.0
        })
        .await;
        let blocked = wait_for_phase(&eu, proto::LinkPhase::Blocked).await;
        assert!(!blocked.last_error.is_empty(), "{blocked:?}");
        assert!(blocked.next_retry_time.is_some(), "{blocked:?}");

        // Connections are reset.
        network.partition("us", "eu", Partition { reset: true, one_way: false }).unwrap();
        keys.put("reset", "v").await.unwrap();
        assert_eq!(link(&us).await.unacknowledged_events, 11);
        wait_for_phase(&eu, proto::LinkPhase::Blocked).await;

        // Healed, but slow.
        network.set_latency("us", "eu", Duration::from_millis(600)).unwrap();
        network.heal();
        let slow = wait_for_phase(&eu, proto::LinkPhase::Streaming).await;
        assert_eq!(slow.last_error, "", "{slow:?}");
        wait_until("no region lags", async || {
            let (us, eu) = (link(&us).await, link(&eu).await);
            us.unacknowledged_events == 0 && us.lag_seconds == 0.0 && eu.lag_events == 0
        })
        .await;

        // Flapping.
        network.set_latency("us", "eu", Duration::from_millis(10)).unwrap();
        for round in 0..5 {
            network
                .partition("us", "eu", Partition { reset: round % 2 == 0, one_way: false })
                .unwrap();
            keys.put(format!("flapping{round}"), "v").await.unwrap();
            tokio::time::sleep(Duration::from_millis(300)).await;
            network.heal();
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        wait_until("eu has all writes", async || {
            eu.namespace("default").get("flapping4").await.unwrap().value().is_some()
        })
        .await;
        let after = wait_for_phase(&eu, proto::LinkPhase::Streaming).await;
        assert_eq!(after.last_error, "", "{after:?}");
        wait_until("no region lags", async || {
            let link = link(&us).await;
            link.unacknowledged_events == 0 && link.unacknowledged_bytes == 0
        })
        .await;
        cluster.stop().await;
        network.close().await;
    }
}
