//! Regions that split at different times. They begin with two shards, one of which has the catalog.

mod members;

use std::{collections::BTreeSet, time::Duration};

use tombolo_client::{Client, Consistency, Session, proto as pb};
use tombolo_core::{NamespaceId, ShardId};
use tombolo_proto::v1::region_service_client::RegionServiceClient;
use tombolo_testing::{
    Certificates, Cluster, Invocation, SplitStep, US_AND_EU, assert_reason, random_bytes, tombolo,
    values, wait_for_keys, wait_for_namespace, wait_until, wait_until_equal,
    wait_until_no_tombstones, with_links_paused,
    world::{SHARDS, World},
};

const CHILDREN: [ShardId; 4] = [ShardId(2), ShardId(3), ShardId(4), ShardId(5)];

/// One key in each child.
fn keys(cluster: &Cluster, prefix: &str) -> Vec<String> {
    CHILDREN.iter().flat_map(|&id| cluster.keys_in(id, prefix, 1)).collect()
}

/// Writes [`keys`], and waits until `regions` others have them.
async fn put_keys(cluster: &Cluster, client: &Client, prefix: &str, regions: u32) {
    for key in keys(cluster, prefix) {
        client.namespace("default").put(key, "v").ack_regions(regions).await.unwrap();
    }
}

fn verify(cluster: &Cluster) -> Invocation {
    tombolo(&format!("ctl verify {} {}", cluster.addresses("us")[0], cluster.addresses("eu")[0]))
}

/// Decides on four shards, and suspends both regions when us knows that eu has prepared them.
async fn prepare_both(cluster: &Cluster) {
    for region in ["us", "eu"] {
        cluster.suspend_splits_before(region, Some(SplitStep::Seal));
    }
    cluster.begin_split(4).await;
    let shards = cluster.nodes[0].running().shards();
    wait_until("eu has prepared", async || {
        shards.local_replicas().all(|it| it.peer_regions().unprepared().is_empty())
    })
    .await;
}

async fn finish_split(cluster: &Cluster, region: &str) {
    cluster.suspend_splits_before(region, None);
    cluster.wait_for_split(region, 4).await;
}

async fn wait_until_links_wait_for_eu(client: &Client, shards: usize) {
    wait_until("the links name the region that must split", async || {
        let mut links = client.admin().list_links(None).await.unwrap().links;
        links.retain(|it| it.namespace == "default");
        let waits = |it: &pb::Link| {
            it.phase() == pb::LinkPhase::Splitting
                && it.last_error.contains("region `eu` must split shard")
        };
        links.len() == shards && links.iter().all(waits)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_that_write_delete_and_trim_while_only_one_has_split_end_equal() {
    let world = World::start_with(&US_AND_EU, |it| it.replication.change_log_bytes = 1024).await;
    let (cluster, us, eu) = (&world.cluster, world.client("us"), world.client("eu"));
    for prefix in ["both-", "us-", "eu-", "kept-"] {
        put_keys(cluster, &us, prefix, 1).await;
    }
    prepare_both(cluster).await;
    world.cut_off("eu");
    finish_split(cluster, "us").await;

    for (node, (client, own)) in cluster.nodes.iter().zip([(&us, "us-"), (&eu, "eu-")]) {
        let (data, shards) = (client.namespace("default"), node.running().shards());
        put_keys(cluster, client, "both-", 0).await;
        for key in [keys(cluster, "both-"), keys(cluster, own)].concat() {
            data.delete(key).await.unwrap();
        }
        let replicas = shards.data_ids().map(|id| shards.replica(id).unwrap());
        let deleted = Vec::from_iter(
            replicas.map(|it| (it.frontier(NamespaceId::DEFAULT).get(it.actor()), it)),
        );
        wait_until("the logs no longer have the deletions", async || {
            for key in keys(cluster, "shared-") {
                data.put(key, random_bytes(1, 8 << 10)).await.unwrap();
            }
            node.running().control().upkeep.cleanup.collect_now().await;
            deleted
                .iter()
                .all(|(seq, it)| *seq <= it.store().trimmed(NamespaceId::DEFAULT).get(it.actor()))
        })
        .await;
        let tombstones = client.admin().list_tombstones(Some("default")).await.unwrap().tombstones;
        assert_eq!(tombstones.iter().map(|it| it.count).sum::<u64>(), 8, "{tombstones:?}");
    }

    world.heal();
    wait_until_links_wait_for_eu(&eu, 2).await;
    finish_split(cluster, "eu").await;
    verify(cluster).await.succeeds();
    wait_until_no_tombstones(&[&us, &eu]).await;
    let expected = BTreeSet::from_iter([keys(cluster, "kept-"), keys(cluster, "shared-")].concat());
    for client in [&us, &eu] {
        let found =
            values(client, "default").await.into_iter().map(|it| String::from_utf8(it.0).unwrap());
        assert_eq!(BTreeSet::from_iter(found), expected);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_catalog_replicates_and_nothing_is_compared_until_both_regions_have_split() {
    let (mut cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    put_keys(&cluster, &us, "us-", 1).await;
    put_keys(&cluster, &eu, "eu-", 1).await;
    prepare_both(&cluster).await;
    verify(&cluster).await.succeeds();
    finish_split(&cluster, "us").await;
    wait_until_links_wait_for_eu(&eu, 2).await;
    // In the next handshake, the catalog's shard of us lacks writes that it has made and acknowledged.
    cluster.node("us").stop().await;
    let us = cluster.start_region("us").await;
    us.admin().create_namespace("carts", pb::Rule::Lww).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    put_keys(&cluster, &us, "late-", 0).await;

    for (client, peer, shards) in [(&us, "eu", 4), (&eu, "us", 2)] {
        wait_until_links_wait_for_eu(client, shards).await;
        let found = client.admin().list_differences(peer, "default", 10).await.unwrap();
        let named = found.unreachable.iter().filter(|it| it.contains("region `eu` must split"));
        assert_eq!((found.shards.len(), named.count()), (0, shards), "{found:?}");
    }
    verify(&cluster).words("--timeout 2s").await.fails(6, "region `eu` must split it first");
    // Released commands count the rows that they have compared.
    let request =
        pb::SummarizeNamespaceRequest { namespace: "default".into(), ..Default::default() };
    let mut service = RegionServiceClient::new(tombolo_testing::channel(&cluster.nodes[1]).await);
    let summary = service.summarize_namespace(request).await.unwrap().into_inner();
    assert_eq!((summary.shards.len(), summary.unreachable.len()), (0, 2), "{summary:?}");

    let mut repair = cluster.command("eu", "ctl repair us --wait").spawn();
    wait_until("the repair has begun with the catalog", async || {
        eu.admin().list_links(None).await.unwrap().links.iter().any(|it| it.repairs_done > 0)
    })
    .await;
    assert_eq!(values(&eu, "default").await.len(), 8);
    finish_split(&cluster, "eu").await;
    repair.end().await.succeeds();
    assert_eq!(values(&eu, "default").await.len(), 12);
    verify(&cluster).await.succeeds();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_waits_in_a_region_that_has_not_split_and_earlier_tokens_and_contexts_stay_valid()
{
    let (cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    us.admin().create_namespace("carts", pb::Rule::Siblings).await.unwrap();
    let (in_us, in_eu, keys) =
        (us.namespace("carts"), eu.namespace("carts"), keys(&cluster, "cart-"));
    let (earlier, mut contexts) = (Session::new(), Vec::new());
    for key in &keys {
        in_us.put(key.clone(), "old").session(&earlier).ack_regions(1).await.unwrap();
        contexts.push(in_us.get(key.clone()).await.unwrap().context.clone());
    }
    prepare_both(&cluster).await;
    finish_split(&cluster, "us").await;

    let session = Session::from_token(earlier.token());
    let read =
        |key: &String| in_eu.get(key.clone()).session(&session).consistency(Consistency::Causal);
    for (key, context) in keys.iter().zip(contexts) {
        let old = in_us.get(key.clone()).session(&earlier).await.unwrap();
        assert_eq!(old.value().unwrap().as_ref(), b"old");
        in_us.put(key.clone(), "new").context(context).session(&session).await.unwrap();
        let refusal = read(key).deadline(Duration::from_millis(300)).await.unwrap_err();
        assert_reason(&refusal, "SESSION_NOT_CAUGHT_UP");
    }
    let reads = async {
        for key in &keys {
            assert_eq!(read(key).await.unwrap().value().unwrap().as_ref(), b"new");
        }
    };
    tokio::join!(reads, finish_split(&cluster, "eu"));
    assert!(values(&eu, "carts").await.iter().all(|(_, values)| *values == [b"new"]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_split_while_their_links_are_paused_and_list_each_write_at_risk_once() {
    let (cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    with_links_paused(&us, &eu, async || {
        put_keys(&cluster, &us, "risk-", 0).await;
        cluster.split(4).await;
        let rows = us.admin().list_at_risk(Some("default"), 10).await.unwrap().shards;
        assert_eq!(Vec::from_iter(rows.iter().map(|it| it.count)), [1; 4], "{rows:?}");
        let listed = rows.iter().flat_map(|it| &it.writes).map(|it| it.key.clone());
        assert_eq!(Vec::from_iter(listed), keys(&cluster, "risk-"));
        wait_until("each unacknowledged write counts once", async || {
            let mut links = us.admin().list_links(None).await.unwrap().links;
            links.retain(|it| it.namespace == "default");
            links.iter().map(|it| it.unacknowledged_events).eq([1; 4])
        })
        .await;
        assert!(values(&eu, "default").await.is_empty());
    })
    .await;
    wait_for_keys(&eu, "default", 4).await;
    wait_until("both regions are up", async || {
        let regions = us.admin().list_regions().await.unwrap().regions;
        regions.iter().all(|it| it.state() == pb::RegionState::Up) && regions[0].shards_active == 4
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_regions_of_several_nodes_split_twice() {
    let certificates = Certificates::new();
    let cluster =
        Cluster::start_configured(&[("us", 1), ("eu", 3)], 1, |it| certificates.protect(it)).await;
    let us = certificates.client_of(&cluster, "us", "admin").await;
    let eu = certificates.client_of(&cluster, "eu", "admin").await;
    put_keys(&cluster, &us, "old-", 1).await;
    let split = |user| {
        certificates.command_of(&cluster, "eu", user, "ctl shards split 4 --yes --wait -o table")
    };
    split("stranger").await.fails(7, "");
    split("admin").await.shows("every region has 4 shards");
    for region in ["us", "eu"] {
        cluster.wait_for_split(region, 4).await;
    }
    put_keys(&cluster, &us, "us-", 1).await;
    put_keys(&cluster, &eu, "eu-", 1).await;
    wait_until_equal(&us, &eu, "default").await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_third_region_relays_the_decision_the_preparation_and_the_changes_of_children() {
        let regions = [("us", 1), ("eu", 1), ("ap", 1)];
        let world = World::start_with(&regions, |it| {
            it.replication.relay_after = Duration::from_millis(100)
        })
        .await;
        let (cluster, us, eu) = (&world.cluster, world.client("us"), world.client("eu"));
        world.cut("us", "eu");
        cluster.suspend_splits_before("ap", Some(SplitStep::Seal));
        prepare_both(cluster).await;
        for region in ["us", "eu"] {
            finish_split(cluster, region).await;
        }
        put_keys(cluster, &us, "us-", 0).await;
        finish_split(cluster, "ap").await;
        wait_until_equal(&us, &eu, "default").await;
        world.stop().await;
    }
}
