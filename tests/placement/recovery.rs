//! Shards that have lost their majority for good continue with a surviving replica.

mod half_finished;
mod incarnations;
mod repeated;

use std::time::Duration;

use tombolo::{config::Config, node::Node};
use tombolo_client::{
    Client, Consistency, Dot,
    proto::{Membership, RecoverShardsRequest},
};
use tombolo_core::ShardId;
use tombolo_testing::{
    Certificates, Cluster, TestNode, in_time, put_all, tombolo, values, wait_for_membership,
    wait_for_voters, wait_until,
    world::{SHARDS, key_in},
};

const US: &str = "us";

async fn fill(client: &Client) {
    put_all(&client.namespace("default"), (0..20).map(|it| (format!("k{it}"), "v"))).await;
}

async fn write_in_each_shard(client: &Client, namespace: &str, prefix: &str) -> Vec<Dot> {
    let mut dots = Vec::new();
    for key in (0..SHARDS).map(|shard| key_in(ShardId(shard), prefix)) {
        dots.push(client.namespace(namespace).put(key, "v").await.unwrap().dot);
    }
    dots
}

async fn incarnation(client: &Client, region: &str) -> u32 {
    client.admin().get_region(region).await.unwrap().incarnation
}

/// Stops nodes, once the others have all that these have.
async fn lose(cluster: &mut Cluster, indexes: &[usize]) {
    wait_until("all replicas are up to date", async || {
        let groups =
            cluster.nodes.iter().flat_map(|it| &it.node).flat_map(|it| it.consensus().groups());
        groups.map(|it| it.metrics()).all(|it| it.matched.values().all(|last| *last == it.last_log))
    })
    .await;
    for &index in indexes {
        cluster.nodes[index].stop().await;
    }
}

fn request(lost: &[u64]) -> RecoverShardsRequest {
    RecoverShardsRequest { lost_node_ids: lost.into(), ..Default::default() }
}

/// Starts lost nodes, and checks that they stop for good.
async fn assert_retire(nodes: &mut [TestNode]) {
    for node in nodes.iter_mut() {
        node.start().await;
    }
    for node in nodes {
        let failure = in_time("the lost node fails", node.running().failed()).await;
        assert!(failure.contains("an empty data directory"), "{failure}");
        node.stop().await;
        let again = Node::start(&node.config, Box::new(|_| Ok(()))).await.err().expect("refused");
        assert!(format!("{again:#}").contains("retired"), "{again:#}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_of_the_only_region_is_backed_up_serves_again_and_grows() {
    let (mut cluster, place) =
        (Cluster::start_in_zones(&[""; 3], 2, |_| {}).await, tempfile::tempdir().unwrap());
    let us = cluster.nodes[0].client().await;
    fill(&us).await;
    let before = values(&us, "default").await;
    lose(&mut cluster, &[2]).await;
    let address = cluster.addresses(US).remove(0);
    let run = async |line: &str| tombolo(line).at(&address).dir(&place).await;
    run("ctl shards recover --yes --lost 3").await.fails(4, "no shard has lost its majority");
    run("ctl shards recover --yes --lost 2,3").await.fails(4, "node 2 must be off");
    cluster.nodes[1].stop().await;
    run("ctl shards recover --yes --lost 3").await.fails(4, "node 2 does not take part");
    run("ctl shards recover --yes --lost 2,3,9").await.fails(1, "no node 9");
    run("ctl shards recover --lost 2,3").await.fails(2, "confirm with --yes");
    let plan = run("ctl shards recover --lost 2,3 --dry-run").await.json();
    assert!(
        plan["shards"][1]["nodeId"] == "1" && plan["shards"][1]["lastWriteTime"].is_string(),
        "{plan}"
    );
    assert!(cluster.nodes[0].running().consensus().fence().current().lost_directories.is_empty());
    assert_eq!(run("backup create . --from-survivors").await.json()["fromSurvivors"], true);
    assert!(
        run("backup verify . --timeout 1s")
            .await
            .reports()
            .contains("may lack acknowledged writes")
    );

    let recovered = run("ctl shards recover --lost 2,3 --yes --lock-ttl 1h").await;
    assert_eq!(recovered.json()["nextNodeId"], "104");
    cluster.wait_ready().await;
    assert_eq!(values(&us, "default").await, before);
    fill(&us).await;
    tombolo(&format!("lock job --wait 0s --timeout 1s -e {address} -- true"))
        .await
        .fails(6, "after a forced recovery");
    assert_retire(&mut cluster.nodes[1..]).await;
    let joined = [cluster.join(US, "").await, cluster.join(US, "").await];
    cluster.wait_for_placement(US).await;
    wait_for_voters(&us, &[1, 104, 105]).await;
    cluster.nodes[0].stop().await;
    assert_eq!(
        values(&cluster.nodes[joined[0]].client().await, "default").await.len(),
        before.len()
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_region_returns_what_the_survivor_lacks_and_stops_the_lost_nodes() {
    let mut cluster = Cluster::start(&[(US, 3), ("eu", 1)], 2).await;
    cluster.wait_for_placement(US).await;
    let (us, eu) = (cluster.client(US).await, cluster.client("eu").await);
    fill(&us).await;
    lose(&mut cluster, &[0]).await;
    us.namespace("default").put("missed", "v").ack_regions(1).await.unwrap();
    cluster.nodes[1].stop().await;
    cluster.nodes[2].stop().await;
    cluster.nodes[0].start().await;
    let us = cluster.nodes[0].client().await;
    assert_eq!(us.admin().recover_shards(request(&[2, 3])).await.unwrap().other_regions, ["eu"]);
    assert_eq!(
        us.namespace("default").put("early", "v").await.unwrap_err().reason(),
        Some("COUNTERS_WENT_BACK")
    );
    cluster.command("eu", "ctl region recover us --wait").await.succeeds();
    wait_for_membership(&us, US, Membership::Active).await;
    us.namespace("default").put("later", "v").ack_regions(1).await.unwrap();
    assert_eq!(values(&us, "default").await, values(&eu, "default").await);
    assert!(us.namespace("default").get("missed").await.unwrap().value().is_some());
    // They are a majority of their own, and reach only the other region.
    cluster.nodes[0].stop().await;
    assert_retire(&mut cluster.nodes[1..3]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_with_tls_and_grants_ends_although_its_node_restarts_after_each_round() {
    let certificates = Certificates::new();
    let protect = |config: &mut Config| certificates.protect(config);
    let mut cluster = Cluster::start_configured(&[(US, 3)], 2, protect).await;
    fill(&certificates.client_of(&cluster, US, "admin").await).await;
    lose(&mut cluster, &[1, 2]).await;
    let mut interruptions = 0;
    loop {
        let admin = certificates.client_of(&cluster, US, "admin").await.admin();
        let limit = Duration::from_millis(50 + 100 * interruptions);
        match tokio::time::timeout(limit, admin.recover_shards(request(&[2, 3]))).await {
            Ok(result) => break drop(result.unwrap()),
            Err(_) => interruptions += 1,
        }
        assert!(interruptions < 30, "the recovery does not end");
        cluster.nodes[0].stop().await;
        cluster.nodes[0].start().await;
    }
    assert!(3 <= interruptions);
    cluster.wait_ready().await;
    let us = certificates.client_of(&cluster, US, "admin").await;
    assert_eq!(values(&us, "default").await.len(), 20);
    fill(&us).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_five_nodes_with_split_shards_only_a_shard_without_survivors_loses_its_data() {
    let three = |config: &mut Config| config.placement.replicas = Some(3);
    let mut cluster = Cluster::start_in_zones(&[""; 5], 2, three).await;
    fill(&cluster.client(US).await).await;
    cluster.split(4).await;
    cluster.wait_for_placement(US).await;
    let map = cluster.nodes[0].running().shards().topology().splits.map();
    let gone = map.leaves()[0];
    let lost = cluster.hosts(US, gone);
    let is_kept = |key: &String| {
        let shard =
            map.leaves().iter().find(|it| map.tree().contains(**it, key.as_bytes())).copied();
        cluster.hosts(US, shard.unwrap()) != lost
    };
    let kept = (0..20).map(|it| format!("k{it}")).filter(is_kept).count();
    assert!((1..20).contains(&kept));
    lose(&mut cluster, &lost).await;
    let request = request(&Vec::from_iter(lost.iter().map(|&it| cluster.nodes[it].id().0)));
    let us = cluster.client(US).await;
    let refused = us.admin().recover_shards(request.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("--allow-empty"), "{refused}");
    us.admin().recover_shards(RecoverShardsRequest { allow_empty: true, ..request }).await.unwrap();
    cluster.wait_for_placement(US).await;
    cluster.wait_ready().await;
    assert_eq!(values(&us, "default").await.len(), kept);
    fill(&us).await;
    for node in cluster.nodes.iter().filter(|it| it.node.is_some()) {
        let keys = node.client().await.namespace("default");
        let count =
            async || keys.scan().consistency(Consistency::Local).collect().await.map(|it| it.len());
        wait_until("every replica has the new writes", async || count().await.ok() == Some(20))
            .await;
    }
    cluster.split(8).await;
    assert_eq!(values(&us, "default").await.len(), 20);
    let place = tempfile::tempdir().unwrap();
    for line in ["backup create .", "backup verify ."] {
        assert!(cluster.command(US, line).dir(&place).await.is_success());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_loses_two_of_its_first_hosts_is_recovered() {
    let three = |config: &mut Config| config.placement.replicas = Some(3);
    let mut cluster = Cluster::start_in_zones(&[""; 6], 2, three).await;
    let roster = cluster.roster(US);
    let with_first_hosts = |id| Some((id, roster.first_hosts(id)?));
    let (shard, first) = (0..2).map(ShardId).find_map(with_first_hosts).unwrap();
    let hosts = cluster.hosts(US, shard);
    let (survivor, lost) = (&cluster.nodes[hosts[0]], &hosts[1..]);
    let us = survivor.client().await;
    fill(&us).await;
    let before = values(&us, "default").await;
    // Such a log stays on a first host that was down until its shard had split.
    survivor.running().consensus().begin_log(ShardId(99), first).unwrap();

    lose(&mut cluster, lost).await;
    let request = request(&Vec::from_iter(lost.iter().map(|&it| cluster.nodes[it].id().0)));
    us.admin().recover_shards(request).await.unwrap();
    cluster.wait_for_placement(US).await;
    cluster.wait_ready().await;
    assert_eq!(values(&us, "default").await, before);
    assert_eq!(cluster.hosts(US, shard).len(), 3);
    fill(&us).await;
    cluster.stop().await;
}
