//! Links under policies: data reaches only the holders, also while these change.

mod holders;
mod regions;
mod schedules;
mod stranger;
mod tap;

use std::time::Duration;

use tombolo_client::Client;
use tombolo_core::{ShardId, catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    Values, metric, try_values, values, wait_until,
    world::{SHARDS, World, held_by, key_in, marker, wait_until_no_differences},
};

use self::tap::Tap;

const NAME: &str = "orders";
const ONE_NODE_EACH: [(&str, usize); 3] = [("us", 1), ("eu", 1), ("ap", 1)];
const REFUSALS: &str = "tombolo_residency_refusals_total";

/// Starts us, eu and ap with a tap on every link, and with early relays.
async fn start_tapped() -> (World, Tap) {
    let tap = Tap::default();
    let world = World::start_with(&ONE_NODE_EACH, |config| {
        config.replication.relay_after = Duration::from_millis(500);
        config.replication.repair_interval = Duration::from_secs(2);
        tap.insert(config);
    })
    .await;
    (world, tap)
}

fn catalog_shard() -> ShardId {
    shard_of_key(NEXT_ID_KEY, SHARDS)
}

/// Writes one key in each shard. Key and value begin with `marker`.
async fn put_marker(client: &Client, namespace: &str, marker: &str) {
    for shard in (0..SHARDS).map(ShardId) {
        client.namespace(namespace).put(key_in(shard, marker), marker.to_owned()).await.unwrap();
    }
}

async fn count_marked(client: &Client, namespace: &str, marker: &str) -> usize {
    marked(&values(client, namespace).await, marker)
}

fn marked(entries: &Values, marker: &str) -> usize {
    entries.iter().filter(|(key, _)| key.starts_with(marker.as_bytes())).count()
}

async fn wait_for_marker(client: &Client, namespace: &str, marker: &str) {
    wait_until(&format!("`{marker}` has arrived in `{namespace}`"), async || {
        let entries = try_values(client, namespace).await;
        entries.is_ok_and(|entries| marked(&entries, marker) == usize::from(SHARDS))
    })
    .await;
}

async fn wait_until_verified(client: &Client, peer: &str) {
    wait_until_no_differences(client, peer, NAME).await;
}

/// The links of a region for the namespace.
async fn links(client: &Client) -> Vec<pb::Link> {
    let mut links = client.admin().list_links(None).await.unwrap().links;
    links.retain(|link| link.namespace == NAME);
    links
}

/// Checks that no region has refused a message or found damage, and stops the cluster.
async fn finish(world: World) {
    for node in world.cluster.nodes.iter().filter(|it| it.node.is_some()) {
        let region = &node.config.region;
        assert!(metric(node, REFUSALS).await < 1.0, "{region} has refused a message");
        for (peer, _) in ONE_NODE_EACH {
            let damage = format!("tombolo_repairs_total{{peer_region=\"{peer}\",result=\"damage\"");
            assert!(metric(node, &damage).await < 1.0, "{region} differs from {peer}");
        }
    }
    world.stop().await;
}

fn assert_never_reached(world: &World, tap: &Tap, region: &str, marker: &str) {
    assert!(!tap.has_delivered(region, marker), "a link has carried the marker to {region}");
    assert_eq!(world.files_with(region, marker), [] as [std::path::PathBuf; 0]);
}

/// No key or value of a namespace of eu is in the traffic or the files of another region.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_of_one_region_stays_there() {
    let (world, tap) = start_tapped().await;
    world.create(NAME, pb::Rule::Siblings, held_by(&["eu"])).await;
    let (eu, secret, public) = (world.client("eu"), marker(), marker());
    // Long runs make the link compress the messages.
    let value = |text: &str| format!("{}{text}{}", "a".repeat(500), "b".repeat(500));
    for (namespace, text) in [(NAME, &secret), ("default", &public)] {
        put_marker(&eu, namespace, text).await;
        let (keys, key) = (eu.namespace(namespace), format!("conflict/{text}"));
        keys.put(key.clone(), value(text)).await.unwrap();
        keys.put(key, value(text)).await.unwrap();
        keys.put(format!("deleted/{text}"), "v").await.unwrap();
        keys.delete(format!("deleted/{text}")).await.unwrap();
    }
    for (region, peer) in [("us", "eu"), ("ap", "eu"), ("eu", "us"), ("eu", "ap")] {
        let client = world.client(region);
        wait_for_marker(&client, "default", &public).await;
        client.admin().start_repair(peer, None).await.unwrap();
        wait_until("the repairs are done", async || {
            let links = client.admin().list_links(Some(peer)).await.unwrap().links;
            !links.is_empty() && links.iter().all(|link| link.repairs_done > 0)
        })
        .await;
        let compared = client.admin().list_differences(peer, NAME, 10).await;
        assert!(!compared.is_ok_and(|it| !it.shards.is_empty()), "{region} compared with {peer}");
        assert_eq!(links(&client).await, [], "only holders have links");
    }

    assert!(!world.files_with("eu", &secret).is_empty());
    for region in ["us", "ap"] {
        assert!(
            tap.has_delivered(region, &public) && !world.files_with(region, &public).is_empty()
        );
        assert_never_reached(&world, &tap, region, &secret);
    }
    let series = format!("namespace=\"{NAME}\"");
    for node in &world.cluster.nodes {
        let metrics = tombolo_testing::metrics(node).await;
        let mut egress = metrics.lines().filter(|it| it.starts_with("tombolo_egress_bytes_total"));
        assert_eq!(egress.find(|line| line.contains(&series)), None);
    }
    finish(world).await;
}

/// A region that holds nothing relays other namespaces, but not this one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_holders_relay_a_namespace() {
    let (world, tap) = start_tapped().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu", "ap"])).await;
    let (eu, ap, secret) = (world.client("eu"), world.client("ap"), marker());
    let (of_eu, of_ap) = (format!("{secret}/eu"), format!("{secret}/ap"));
    world.cut("eu", "ap");
    put_marker(&eu, NAME, &of_eu).await;
    put_marker(&ap, NAME, &of_ap).await;
    put_marker(&eu, "default", "relayed").await;
    wait_for_marker(&ap, "default", "relayed").await;
    assert_eq!(count_marked(&ap, NAME, &of_eu).await, 0);

    world.heal();
    wait_for_marker(&ap, NAME, &of_eu).await;
    wait_for_marker(&eu, NAME, &of_ap).await;
    wait_until_verified(&eu, "ap").await;
    assert!(tap.has_delivered("ap", &of_eu));
    assert_never_reached(&world, &tap, "us", &secret);
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_that_share_no_namespace_keep_working_links() {
    let (world, _tap) = start_tapped().await;
    let us = world.client("us");
    put_marker(&us, "default", "before").await;
    world.apply("default", held_by(&["us"])).await;
    for (region, peer) in [("us", "eu"), ("eu", "us"), ("eu", "ap")] {
        wait_until(&format!("{region} sees that {peer} is up"), async || {
            let seen = world.client(region).admin().get_region(peer).await.unwrap();
            seen.state() == pb::RegionState::Up
        })
        .await;
    }
    wait_for_marker(&us, "default", "before").await;
    finish(world).await;
}
