//! Stores lose records although all checksums are valid. No copy and no repair spreads the loss.

use std::time::Duration;

use tombolo::config::Config;
use tombolo_client::{
    Client, Consistency,
    proto::{GetOverviewRequest, Membership, Rule},
};
use tombolo_core::{NamespaceId, level};
use tombolo_testing::{
    Certificates, Cluster, Pair, TestNode, US_AND_EU, Writing, forget_table, lose, metric, put_all,
    small_log, tables, tombolo, values, wait_for_membership, wait_for_namespace, wait_until,
    wait_until_equal, wait_until_trimmed, with_links_paused,
};

use crate::api::activity::events;
use crate::regions::members::join_later;

const THREE_AND_ONE: [(&str, usize); 2] = [("us", 3), ("eu", 1)];

fn no_balancing(config: &mut Config) {
    config.raft.balance = false;
}

async fn restart_without(node: &mut TestNode, pairs: &[(Pair, &str)]) {
    node.stop().await;
    lose(&node.config.data_dir, NamespaceId::DEFAULT, pairs);
    node.start().await;
}

async fn get(client: &Client, key: &str) -> Option<String> {
    let got = client.namespace("default").get(key).await.unwrap();
    got.value().map(|it| String::from_utf8_lossy(it).into_owned())
}

/// Waits until each of these nodes has the key in its own store. Reads make it notice a loss.
async fn wait_until_stored(nodes: &[TestNode], key: &str) {
    for node in nodes {
        let keys = tombolo_testing::connect(vec![node.config.listen.client.clone()])
            .await
            .namespace("default");
        let shard = node.running().shards().catalog_shard();
        wait_until("the node has the key", async || {
            let _ = keys.get(key).consistency(Consistency::Local).await;
            let record = shard.store().record(NamespaceId::DEFAULT, key.as_bytes());
            record.is_ok_and(|it| it.is_some()) && node.running().is_ready()
        })
        .await;
    }
}

async fn wait_for_problem(client: &Client, code: &str) {
    wait_until(code, async || {
        let overview = client.admin().overview(GetOverviewRequest::default()).await;
        overview.is_ok_and(|it| it.problems.iter().any(|it| it.code == code))
    })
    .await;
}

/// Waits until the first node has stored that the last one's region has confirmed a write.
async fn wait_until_confirmed(cluster: &Cluster) {
    let eu = cluster.nodes.last().unwrap().running().shards().catalog_shard().actor();
    wait_until("the confirmation is stored", async || {
        let shard = cluster.nodes[0].running().shards().catalog_shard();
        shard.store().confirmed(NamespaceId::DEFAULT, eu).is_some_and(|it| !it.is_empty())
    })
    .await;
}

async fn wait_until_verified(cluster: &Cluster) {
    let regions = ["us", "eu"].map(|it| cluster.addresses(it).join(","));
    wait_until("the regions are equal", async || {
        tombolo("ctl verify").args(&regions).await.is_success()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seat_is_sold_once_although_the_leader_a_majority_or_all_nodes_lose_it() {
    let mut cluster = Cluster::start_configured(&THREE_AND_ONE, 1, no_balancing).await;
    cluster.wait_for_newest_level().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    for damaged in 1..=3 {
        let (keys, seat) = (us.namespace("default"), format!("seat {damaged}"));
        keys.put(seat.clone(), "ada").ack_regions(1).await.unwrap();
        wait_until_stored(&cluster.nodes, &seat).await;
        for node in &mut cluster.nodes[..damaged] {
            restart_without(node, &[(Pair::Record, &seat)]).await;
        }
        cluster.wait_ready().await;
        cluster.make_leader(0).await;
        let sale = keys.commit().check_absent(seat.clone()).put(seat.clone(), "bob").await;
        assert!(!sale.is_ok_and(|it| it.committed), "with {damaged} damaged nodes");
        wait_until_stored(&cluster.nodes, &seat).await;
        keys.put("later", seat.clone()).ack_regions(1).await.unwrap();
        assert_eq!(
            [get(&us, &seat).await.unwrap(), get(&eu, &seat).await.unwrap()],
            ["ada", "ada"]
        );
    }
    wait_until_verified(&cluster).await;
    cluster.stop().await;
}

/// Without the entry of the index, only a comparison finds the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_has_executed_a_write_differently_is_outvoted() {
    let mut cluster = Cluster::start_configured(&THREE_AND_ONE, 1, no_balancing).await;
    cluster.wait_for_newest_level().await;
    let us = cluster.client("us").await;
    us.namespace("default").put("seat", "ada").ack_regions(1).await.unwrap();
    wait_until_stored(&cluster.nodes, "seat").await;
    restart_without(&mut cluster.nodes[0], &[(Pair::Record, "seat"), (Pair::IndexEntry, "seat")])
        .await;
    cluster.wait_ready().await;
    cluster.make_leader(0).await;
    let sale = us.namespace("default").commit().check_absent("seat").put("seat", "bob");
    assert!(sale.await.unwrap().committed);
    // The other region may have a write whose dot the sound replicas would give out again.
    wait_for_membership(&us, "us", Membership::Regressed).await;
    cluster.command("eu", "ctl region recover us --wait").await.succeeds();
    wait_until_stored(&cluster.nodes, "seat").await;
    wait_until_verified(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrubs_heal_what_nobody_reads_and_report_it() {
    let configure = |config: &mut Config| {
        config.storage.scrub_interval = Duration::from_secs(5);
        tombolo_testing::no_cleanup(config);
    };
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, configure).await;
    let us = cluster.client("us").await;
    put_all(&us.namespace("default"), [("value", "v"), ("deleted", "v")]).await;
    us.namespace("default").delete("deleted").await.unwrap();
    // The trees omit tombstones, so only the other replicas show that one is missing.
    for (index, pair, key) in [(0, Pair::Record, "value"), (1, Pair::Tombstone, "deleted")] {
        let has_key = |node: &TestNode| {
            let shard = node.running().shards().catalog_shard();
            shard.store().record(NamespaceId::DEFAULT, key.as_bytes()).is_ok_and(|it| it.is_some())
        };
        wait_until_stored(&cluster.nodes, key).await;
        restart_without(&mut cluster.nodes[index], &[(pair, key)]).await;
        let node = &cluster.nodes[index];
        wait_until("it is found", async || metric(node, "tombolo_damage_reports").await > 0.0)
            .await;
        wait_until("it is healed", async || has_key(node)).await;
    }
    wait_for_problem(&us, "DATA_HEALED").await;
    events::wait_for(&us, "problem", "node 1 ").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restarts_more_often_than_it_scrubs_still_scrubs() {
    let interval = Duration::from_secs(30);
    let configure = |config: &mut Config| config.storage.scrub_interval = interval;
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, configure).await;
    let mut scrubs = 0;
    for _ in 0..6 {
        cluster.client("us").await.namespace("default").put("k", "v").await.unwrap();
        tokio::time::sleep(interval / 3).await;
        scrubs += u32::from(metric(&cluster.nodes[0], "tombolo_scrub_records_total").await > 0.0);
        cluster.nodes[0].stop().await;
        cluster.start_region("us").await;
    }
    assert!((2..6).contains(&scrubs), "{scrubs} of 6 processes have scrubbed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_a_damaged_leader_is_not_installed() {
    let configure = |config: &mut Config| {
        no_balancing(config);
        (config.raft_log.retain_bytes, config.storage.flush_log_bytes) = (1 << 16, 1 << 16);
    };
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, configure).await;
    let keys = cluster.client("us").await.namespace("default");
    let last = cluster.nodes[2].running().consensus().groups()[0].metrics().last_log;
    cluster.nodes[2].stop().await;
    keys.put("precious", "yes").await.unwrap();
    wait_until("the log is purged", async || {
        keys.put("filler", vec![0; 20_000]).await.unwrap();
        let purged = |it: &TestNode| it.running().consensus().groups()[0].metrics().purged;
        cluster.nodes[..2].iter().all(|it| purged(it) > last.map(|it| it + 10))
    })
    .await;
    restart_without(&mut cluster.nodes[0], &[(Pair::Record, "precious")]).await;
    cluster.wait_ready().await;
    cluster.make_leader(0).await;
    cluster.nodes[2].start().await;
    wait_until_stored(&cluster.nodes[2..], "precious").await;
    wait_for_problem(&cluster.client("us").await, "DATA_HEALED").await;
    wait_until_stored(&cluster.nodes, "precious").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_have_lost_different_records_mend_each_other() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    let (us, names) = (cluster.client("us").await, ["a", "b", "c"]);
    put_all(&us.namespace("default"), names.map(|it| (it, it))).await;
    let before = values(&us, "default").await;
    for key in names {
        wait_until_stored(&cluster.nodes, key).await;
    }
    for (node, key) in cluster.nodes.iter_mut().zip(names) {
        restart_without(node, &[(Pair::Record, key)]).await;
    }
    for key in names {
        wait_until_stored(&cluster.nodes, key).await;
    }
    assert_eq!(values(&us, "default").await, before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_of_one_node_regains_records_from_another_under_load() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    us.admin().create_namespace("carts", Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    let write = async |client: &Client, value| {
        drop(client.namespace("carts").put("cart", value).await.unwrap())
    };
    with_links_paused(&us, &eu, async || {
        write(&us, "us").await;
        write(&eu, "eu").await;
    })
    .await;
    wait_until_equal(&us, &eu, "carts").await;
    let carts = cluster.nodes[0].running().shards().catalog().current().named("carts").unwrap().id;
    us.namespace("default").put("precious", "yes").ack_regions(1).await.unwrap();
    for (namespace, key) in [(NamespaceId::DEFAULT, "precious"), (carts, "cart")] {
        cluster.nodes[0].stop().await;
        lose(&cluster.nodes[0].config.data_dir, namespace, &[(Pair::Record, key)]);
        cluster.start_region("us").await;
    }
    let mut loads = [&us, &eu].map(Writing::start);
    loads[0].wait_for_more().await;
    let regions = ["us", "eu"].map(|it| cluster.addresses(it).join(","));
    // Nothing has read the keys, so the command itself must find the loss.
    assert!(!tombolo("ctl verify --timeout 2s").args(&regions).await.is_success());
    wait_for_problem(&us, "DATA_HEALED").await;
    assert_eq!(get(&us, "precious").await.unwrap(), "yes");
    assert_eq!(us.namespace("carts").get("cart").await.unwrap().versions.len(), 2);
    // Both write the same keys.
    let [in_us, in_eu] = loads;
    let count = in_us.stop().await.max(in_eu.stop().await);
    wait_until_verified(&cluster).await;
    Writing::check(&us, count).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_after_a_trimmed_log_keeps_the_last_copy() {
    for loses_file in [false, true] {
        let mut cluster = Cluster::start_configured(&US_AND_EU, 1, small_log).await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        let (keys, dir) = (us.namespace("default"), cluster.nodes[0].config.data_dir.clone());
        cluster.command("us", "ctl compact").await.succeeds();
        keys.put("precious", "yes").ack_regions(1).await.unwrap();
        // Each stop writes a table.
        cluster.nodes[0].stop().await;
        let table = tables(&dir).pop().unwrap();
        cluster.start_region("us").await;
        keys.put("after", "yes").ack_regions(1).await.unwrap();
        cluster.nodes[1].stop().await;
        cluster.nodes[0].stop().await;
        match loses_file {
            true => forget_table(&table),
            false => lose(&dir, NamespaceId::DEFAULT, &[(Pair::Record, "precious")]),
        }
        cluster.nodes[0].start().await;
        if !loses_file {
            put_all(&keys, (0..300).map(|it| (format!("k{it}"), vec![0; 1000]))).await;
            wait_until_trimmed(&us).await;
        }
        cluster.start_region("eu").await;
        wait_until_verified(&cluster).await;
        assert_eq!(
            [get(&us, "precious").await.unwrap(), get(&eu, "precious").await.unwrap()],
            ["yes", "yes"]
        );
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_without_a_copy_fails_reads_dumps_and_backups_until_it_is_accepted() {
    let (mut cluster, place) =
        (Cluster::start(&[("us", 1)], 1).await, tempfile::tempdir().unwrap());
    put_all(&cluster.client("us").await.namespace("default"), [("kept", "v"), ("lost", "v")]).await;
    cluster.nodes[0].stop().await;
    let dir = cluster.nodes[0].config.data_dir.clone();
    lose(&dir, NamespaceId::DEFAULT, &[(Pair::Record, "lost")]);
    tombolo("dump - --data-dir").arg(&dir).await.fails(1, "the dump is incomplete");
    let us = cluster.start_region("us").await;
    let run = async |line: &str| cluster.command("us", line).dir(&place).await;
    assert!(!run("backup create . --timeout 3s").await.is_success());
    wait_for_problem(&us, "RECORDS_LOST").await;
    for line in ["get lost", "put lost new", "scan", "dump -", "backup create ."] {
        run(&format!("{line} --timeout 2s")).await.fails(6, "has lost records");
    }
    assert_eq!(get(&us, "kept").await.unwrap(), "v");
    run("ctl accept-loss default").await.succeeds();
    assert_eq!(get(&us, "lost").await, None);
    run("backup create .").await.succeeds();
    run("ctl status --fail").await.succeeds();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_checks_every_namespace() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    us.admin().create_namespace("carts", Rule::Lww).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    let regions = ["us", "eu"].map(|it| cluster.addresses(it).join(","));
    with_links_paused(&us, &eu, async || {
        us.namespace("carts").put("cart", "v").await.unwrap();
        tombolo("ctl verify --timeout 3s").args(&regions).await.fails(6, "namespace carts");
        tombolo("ctl verify -n default").args(&regions).await.succeeds();
    })
    .await;
    wait_until_verified(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_writes_are_not_at_risk_after_elections_and_restarts() {
    let mut cluster = Cluster::start(&THREE_AND_ONE, 1).await;
    cluster.wait_for_newest_level().await;
    let us = cluster.client("us").await;
    us.namespace("default").put("confirmed", "v").ack_regions(1).await.unwrap();
    wait_until_confirmed(&cluster).await;
    cluster.nodes[3].stop().await;
    us.namespace("default").put("alone", "v").await.unwrap();
    for index in 0..3 {
        cluster.nodes[index].stop().await;
        cluster.nodes[index].start().await;
        cluster.wait_ready().await;
        cluster.make_leader(index).await;
        let at_risk = async || us.admin().list_at_risk(Some("default"), 10).await.unwrap().shards;
        let shards =
            tombolo_testing::repeat_until("the leader answers", at_risk, |it| !it.is_empty()).await;
        assert_eq!(shards[0].count, 1, "{shards:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_has_restarted_still_recognizes_an_old_disk_image() {
    let (mut cluster, us, _) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    let image = cluster.nodes[1].stop_and_back_up().await;
    cluster.start_region("eu").await;
    us.namespace("default").put("confirmed", "v").ack_regions(1).await.unwrap();
    wait_until_confirmed(&cluster).await;
    cluster.nodes[0].stop().await;
    cluster.nodes[1].stop_and_restore(&image).await;
    cluster.nodes[0].start().await;
    cluster.nodes[1].start().await;
    wait_for_membership(&cluster.client("eu").await, "eu", Membership::Regressed).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_replicas_that_differ_the_one_that_contradicts_its_tree_gives_in() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, no_balancing).await;
    cluster.client("us").await.namespace("default").put("seat", "ada").await.unwrap();
    wait_until_stored(&cluster.nodes, "seat").await;
    restart_without(&mut cluster.nodes[1], &[(Pair::Record, "seat"), (Pair::IndexEntry, "seat")])
        .await;
    cluster.wait_ready().await;
    cluster.make_leader(0).await;
    cluster.nodes[2].stop().await;
    let us = cluster.client("us").await;
    let sale = us.namespace("default").commit().check_absent("seat").put("seat", "bob");
    assert!(!sale.await.unwrap().committed);
    wait_for_problem(&us, "DATA_HEALED").await;
    cluster.wait_ready().await;
    cluster.make_leader(1).await;
    assert_eq!(get(&us, "seat").await.unwrap(), "ada");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_children_of_a_damaged_replica_are_healed() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    let us = cluster.client("us").await;
    put_all(&us.namespace("default"), (0..20).map(|it| (format!("k{it}"), "v"))).await;
    let before = values(&us, "default").await;
    wait_until_stored(&cluster.nodes, "k7").await;
    restart_without(&mut cluster.nodes[1], &[(Pair::Record, "k7")]).await;
    cluster.wait_ready().await;
    cluster.split(2).await;
    wait_for_problem(&us, "DATA_HEALED").await;
    cluster.wait_ready().await;
    cluster.make_leader(1).await;
    assert_eq!(values(&us, "default").await, before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_confirmed_write_of_a_new_cluster_shows_the_newest_level_to_both_regions() {
    let (cluster, us, _) = Cluster::start_pair(1).await;
    us.namespace("default").put("first", "v").ack_regions(1).await.unwrap();
    for node in &cluster.nodes {
        assert_eq!(node.running().shards().topology().written_level(), level::NEWEST);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_that_a_damaged_leader_applies_to_a_lost_record_wins_everywhere() {
    let mut cluster = Cluster::start_configured(&THREE_AND_ONE, 1, no_balancing).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    eu.namespace("default").put("seat", "ada").ack_regions(1).await.unwrap();
    wait_until_stored(&cluster.nodes, "seat").await;
    restart_without(&mut cluster.nodes[0], &[(Pair::Record, "seat")]).await;
    cluster.wait_ready().await;
    cluster.make_leader(0).await;
    us.namespace("default").put("seat", "bob").ack_regions(1).await.unwrap();
    wait_for_problem(&us, "DATA_HEALED").await;
    wait_until_verified(&cluster).await;
    assert_eq!([get(&us, "seat").await.unwrap(), get(&eu, "seat").await.unwrap()], ["bob", "bob"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_region_gets_a_record_that_the_leader_of_its_source_has_lost() {
    let prepare = async |nodes: &mut [TestNode]| {
        join_later(nodes, "eu");
        nodes.iter_mut().for_each(|it| no_balancing(&mut it.config));
    };
    let mut cluster = Cluster::start_prepared(&THREE_AND_ONE, 1, prepare).await;
    let us = cluster.client("us").await;
    put_all(&us.namespace("default"), [("kept", "v"), ("lost", "v")]).await;
    wait_until_stored(&cluster.nodes[..3], "lost").await;
    restart_without(&mut cluster.nodes[0], &[(Pair::Record, "lost"), (Pair::IndexEntry, "lost")])
        .await;
    let eu = cluster.start_region("eu").await;
    cluster.make_leader(0).await;
    let link = cluster.node("eu").config.listen.link.clone();
    us.admin().add_region("eu", 2, vec![link]).await.unwrap();
    wait_for_membership(&eu, "eu", Membership::Active).await;
    assert_eq!(get(&eu, "lost").await.unwrap(), "v");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_joined_heals_with_tls_and_grants() {
    let certificates = Certificates::new();
    let protect = |config: &mut Config| certificates.protect(config);
    let mut cluster = Cluster::start_configured(&[("us", 2)], 1, protect).await;
    let keys = certificates.client_of(&cluster, "us", "admin").await.namespace("default");
    keys.put("seat", "ada").await.unwrap();
    let joined = cluster.join_configured("us", "", protect).await;
    let has_seat = async |node: &TestNode| {
        let store = node.running().shards().catalog_shard().store();
        store.record(NamespaceId::DEFAULT, b"seat").is_ok_and(|it| it.is_some())
    };
    wait_until("the node has the key", async || has_seat(&cluster.nodes[joined]).await).await;
    restart_without(&mut cluster.nodes[joined], &[(Pair::Record, "seat")]).await;
    assert!(!has_seat(&cluster.nodes[joined]).await);
    wait_until("the node is healed", async || has_seat(&cluster.nodes[joined]).await).await;
    cluster.wait_ready().await;
    cluster.stop().await;
}
