//! A hub with spokes, and a site that can only dial out. No address is open that they are not meant to use.

use std::time::Duration;

use tombolo::config::Config;
use tombolo_testing::{Certificates, Cluster, free_address, wait_until};

use super::Wan;

/// Makes the regions `a` and `b` spokes of `hub`, and puts `b` behind NAT.
fn around_hub(config: &mut Config) {
    let is_spoke = config.region != "hub";
    config.replication.learn_addresses = false;
    config.replication.neighbors = Vec::from_iter(is_spoke.then(|| "hub".to_owned()));
    config.replication.dial_only = config.region == "b";
    for region in config.regions.iter_mut().filter(|region| region.name != config.region) {
        if region.name == "b" || (is_spoke && region.name != "hub") {
            region.link.iter_mut().for_each(|address| *address = free_address());
        }
    }
}

#[tokio::test]
async fn spokes_and_a_site_behind_nat_are_healthy_and_get_each_change_once() {
    let mut wan = Wan::start(&["hub", "a", "b"], 2, around_hub).await;
    wan.run("hub", "ctl namespace create homed").await;
    wan.run("hub", "ctl namespace update homed --home b --wait --timeout 60s").await;
    wan.run("a", "put forwarded v -n homed --ack-regions 2").await;
    wan.run("a", "get forwarded -n homed --consistency global").await;

    let before = [wan.carried("b", "hub"), wan.carried("hub", "a")];
    wan.fill("b", 20, 50_000).await;
    wan.wait_for_count("a", 20).await;
    wan.run("b", "put last v --ack-regions 2 --timeout 300ms").await;
    for (carried, before) in
        [wan.carried("b", "hub"), wan.carried("hub", "a")].into_iter().zip(before)
    {
        assert!((1_000_000..1_100_000).contains(&(carried - before)), "{}", carried - before);
    }
    for region in ["hub", "a", "b"] {
        wan.run(region, "ctl status --fail").await;
    }

    for region in ["hub", "b"] {
        wan.cluster.node(region).stop().await;
        wan.cluster.start_region(region).await;
        wan.run("b", "put restarted v --ack-regions 2 --timeout 60s").await;
    }
    wan.run("hub", "ctl region fence b --yes").await;
    wan.run("hub", "ctl region add b --wait --timeout 2m").await;
    wan.run("b", "put returned v --ack-regions 2 --timeout 60s").await;
    assert_eq!(wan.count("b").await, 20);
    wan.stop().await;
}

/// As in `docs/operate/hub.md`.
#[tokio::test]
async fn new_sites_join_through_a_hub_and_from_behind_nat() {
    let mut cluster =
        Cluster::start_prepared(&[("hub", 1), ("a", 1), ("b", 1)], 2, async |nodes| {
            for node in nodes.iter_mut().skip(1) {
                node.config.replication.neighbors = vec!["hub".to_owned()];
                node.config.replication.dial_only = node.config.region == "b";
                (node.starts_later, node.config.join) = (true, true);
            }
            nodes[0].config.regions.truncate(1);
            nodes[0].config.replication.learn_addresses = false;
            nodes[1].config.regions.truncate(2);
        })
        .await;
    cluster.command("hub", "put first v").await.succeeds();
    let links = [cluster.nodes[1].config.regions[1].link[0].clone(), free_address()];
    for ((number, site), link) in (2..).zip(["a", "b"]).zip(links) {
        cluster.node(site).start().await;
        let add =
            format!("ctl region add {site} --number {number} --link {link} --wait --timeout 90s");
        cluster.command("hub", &add).await.succeeds();
        cluster.command(site, "get first").await.succeeds();
    }
    cluster.command("b", "put hello world --ack-regions 2 --timeout 30s").await.succeeds();
    wait_until("a is healthy", async || {
        cluster.command("a", "ctl status --fail").await.is_success()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn tunnels_carry_tls_to_the_leader_of_each_shard() {
    let certificates = Certificates::new();
    let mut cluster = Cluster::start_configured(&[("hub", 2), ("a", 1), ("b", 3)], 3, |config| {
        certificates.protect(config);
        around_hub(config);
    })
    .await;
    let write_everywhere = async |cluster: &Cluster| {
        for region in ["a", "b"] {
            let keys = certificates.client_of(cluster, region, "admin").await.namespace("default");
            for key in 0..9 {
                keys.put(format!("{region}{key}"), "v")
                    .ack_regions(2)
                    .deadline(Duration::from_secs(60))
                    .await
                    .unwrap();
            }
        }
    };
    write_everywhere(&cluster).await;
    cluster.node("b").stop().await;
    write_everywhere(&cluster).await;
    cluster.node("b").start().await;
    cluster.make_leader(3).await;
    write_everywhere(&cluster).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_neighbor_that_does_not_exist_is_named_in_the_links() {
    let cluster = Cluster::start_configured(&[("us", 1), ("eu", 1)], 1, |config| {
        config.replication.neighbors = vec!["mars".to_owned()];
    })
    .await;
    wait_until("the link has its error", async || {
        let links = cluster.command("us", "ctl link list").await.succeeds();
        links.contains("no region in replication.neighbors of region `us` leads to region `eu`")
    })
    .await;
    cluster.stop().await;
}
