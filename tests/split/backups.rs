//! Backups from before, during and after a split.

use std::{collections::BTreeMap, future::poll_fn, path::Path, task::Poll};

use serde_json::{Value, json};
use tempfile::TempDir;
use tombolo_client::{
    Client, ConflictFilter, Operations,
    proto::{self as pb, Rule},
};
use tombolo_commands::Exit;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_proto::v1::{
    backup_service_client::BackupServiceClient, namespace_service_client::NamespaceServiceClient,
};
use tombolo_testing::{
    Cluster, US_AND_EU, channel, copy_dir, frequent_cleanup, in_time, random_bytes, tombolo,
    values, wait_for_keys, wait_for_membership, wait_for_namespace, wait_until,
    wait_until_no_tombstones, with_links_paused, world::held_by,
};

use crate::placement::backups::{create_backup, has_begun_export};

const TOO_OLD: &str = "the cluster has split its shards";

async fn start(shards: u16) -> Cluster {
    let cluster = Cluster::start(&[("us", 1)], shards).await;
    cluster.wait_for_placement("us").await;
    cluster
}

async fn fill(client: &Client, namespace: &str) {
    for number in 0..24 {
        client.namespace(namespace).put(format!("k{number}"), number.to_string()).await.unwrap();
    }
}

/// Returns the place and the manifest.
async fn back_up(cluster: &Cluster) -> (TempDir, Value) {
    let place = TempDir::new().unwrap();
    let manifest = cluster.command("us", "backup create -o json").arg(place.path()).await.json();
    (place, manifest)
}

/// The Merkle roots of users' namespaces in each shard of the first node.
fn roots(cluster: &Cluster) -> BTreeMap<(u16, NamespaceId), u64> {
    let (shards, mut roots) = (cluster.nodes[0].running().shards(), BTreeMap::new());
    for shard in shards.data_ids().map(|id| shards.replica(id).unwrap()) {
        for id in shard.store().frontiers().into_keys().filter(|id| !id.is_system()) {
            roots.insert((shard.id().0, id), shard.store().namespace_snapshot(id).tree().root());
        }
    }
    roots
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_from_the_middle_of_a_split_is_restored_with_equal_roots() {
    let old = start(1).await;
    let us = old.client("us").await;
    let (name, policy) = ("carts".into(), Some(held_by(&["us"])));
    let carts = pb::Namespace { name, rule: Rule::Lww.into(), policy, ..Default::default() };
    let create = pb::CreateNamespaceRequest { namespace: Some(carts), ..Default::default() };
    let mut namespaces = NamespaceServiceClient::new(channel(&old.nodes[0]).await);
    namespaces.create_namespace(create).await.unwrap();
    fill(&us, "carts").await;
    us.admin().create_namespace("tags", Rule::Set).await.unwrap();
    for number in 0..12 {
        let members = Operations::new().insert("a").insert("b");
        us.namespace("tags").mutate(format!("k{number}"), members).await.unwrap();
    }
    old.split(2).await;
    // The seal waits for this lock.
    let second = old.nodes[0].running().shards().replica(ShardId(2)).unwrap();
    let lock = second.restore().lock_imports().await;
    old.begin_split(4).await;
    wait_until("one shard has split", async || old.shard_ids("us").len() == 3).await;
    let (place, manifest) = back_up(&old).await;
    let listed = ["format", "shards", "shardIds"].map(|field| &manifest[field]);
    assert_eq!(json!(listed), json!([4, 1, [2, 3, 4]]));
    drop(lock);
    drop(second);
    old.wait_for_split("us", 4).await;
    old.command("us", "backup verify").arg(place.path()).await.shows("carts: 24 records");
    let (expected, carts) = (roots(&old), values(&us, "carts").await);
    old.stop().await;

    let new = start(1).await;
    let restore = async || new.command("us", "backup restore").arg(place.path()).await.reports();
    restore().await;
    new.wait_ready().await;
    assert_eq!(roots(&new), expected);
    assert!(restore().await.contains("nothing was restored"));
    let us = new.client("us").await;
    assert_eq!(values(&us, "carts").await, carts);
    fill(&us, "carts").await;
    new.stop().await;
}

/// Until it is recovered, its catalog has none of the restored namespaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_splits_between_its_restore_and_its_recovery_keeps_each_value_whole() {
    let (mut cluster, us, _) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    for (name, rule) in [("tags", Rule::Set), ("binary", Rule::Lww)] {
        us.admin().create_namespace(name, rule).await.unwrap();
    }
    for number in 0..24 {
        us.namespace("tags")
            .mutate(format!("k{number}"), Operations::new().insert_all(["a", "b"]))
            .await
            .unwrap();
        // It looks like the key of an entry in a set.
        us.namespace("binary").put(vec![number + 1, 0, 1, 0x30, number], "v").await.unwrap();
    }
    let (place, _) = back_up(&cluster).await;
    let node = cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.config.join = true;
    node.start().await;
    cluster.command("eu", "backup restore").arg(place.path()).await.succeeds();
    cluster.node("eu").stop().await;
    cluster.node("eu").start().await;
    cluster.split(2).await;
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", pb::Membership::Active).await;
    let regions = ["us", "eu"].map(|it| cluster.addresses(it).remove(0));
    for name in ["tags", "binary"] {
        tombolo("ctl verify").args(&regions).args(["-n", name]).await.succeeds();
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_splits_only_after_its_restore() {
    let cluster = start(1).await;
    let (admin, node) = (cluster.client("us").await.admin(), cluster.nodes[0].running());
    let request =
        || pb::ImportShardRequest { incarnation: 2, knows_splits: true, ..Default::default() };
    admin.import_part(pb::ImportShardRequest { await_finish: true, ..request() }).await.unwrap();
    cluster.begin_split(2).await;
    wait_until("the split waits for the restore", async || {
        let mut causes =
            node.control().splits.progress().shards.into_values().filter_map(|it| it.waits_for);
        causes.any(|it| it.contains("restor"))
    })
    .await;
    assert!(!node.shards().catalog_shard().is_sealed());
    admin.import_part(pb::ImportShardRequest { finish: true, ..request() }).await.unwrap();
    cluster.wait_for_split("us", 2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_the_children_of_a_shard_that_splits_during_the_export() {
    let (cluster, files) = (start(2).await, TempDir::new().unwrap());
    let (shard, keys) = (cluster.data_shards()[0], cluster.client("us").await.namespace("default"));
    // More than the buffers on the way take.
    for (seed, key) in (0..).zip(cluster.keys_in(shard, "k", 30)) {
        keys.put(key, random_bytes(seed, 600 << 10)).await.unwrap();
    }
    let (place, log) = (files.path().join("backups"), files.path().join("log"));
    let mut backup = Box::pin(create_backup(&cluster.nodes[0], &place, &log));
    let begun = poll_fn(|context| match has_begun_export(&cluster.nodes[0]) {
        true => Poll::Ready(()),
        false => backup.as_mut().poll(context).map(|exit| panic!("ended with {exit:?}")),
    });
    in_time("the export has begun", begun).await;

    cluster.split(4).await;

    let (exit, log) = (backup.await, std::fs::read_to_string(&log).unwrap());
    assert_eq!(exit, Exit::Ok, "{log}");
    let manifest = cluster.command("us", "backup list -o jsonl").arg(&place).await.json();
    assert_eq!(manifest["shardIds"], json!([2, 3, 4, 5]), "{log}");
    cluster.command("us", "backup verify").arg(&place).await.shows("default: 30 records");
    cluster.stop().await;
}

/// The id of each conflict in `documents`, and whether it is reviewed.
async fn ledger(client: &Client) -> Vec<(String, bool)> {
    let list = client.conflicts("documents").list(&ConflictFilter::default(), 100).await.unwrap();
    let mut rows: Vec<_> = list.rows.into_iter().map(|it| (it.id, it.review.is_some())).collect();
    rows.sort();
    rows
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_finer_backup_splits_no_cluster_that_is_in_use_but_its_namespaces_can_be_restored() {
        let old = start(1).await;
        fill(&old.client("us").await, "default").await;
        let (place, _) = back_up(&old).await;
        old.split(2).await;
        old.command("us", "backup create --keep 1").arg(place.path()).await.succeeds();
        let list = old.command("us", "backup list -o jsonl").arg(place.path()).await.json();
        assert_eq!(list["shardIds"], json!([1, 2]));
        let mut service = BackupServiceClient::new(channel(&old.nodes[0]).await);
        let export =
            pb::ExportShardRequest { shard: 1, keeps_policies: true, ..Default::default() };
        assert!(service.export_shard(export).await.unwrap_err().message().contains(TOO_OLD));
        let import = pb::ImportShardRequest::default();
        assert!(service.import_shard(import).await.unwrap_err().message().contains(TOO_OLD));
        old.stop().await;

        let used = start(1).await;
        let us = used.client("us").await;
        used.command("us", "backup restore -n default --as default")
            .arg(place.path())
            .await
            .succeeds();
        assert_eq!(values(&us, "default").await.len(), 24);
        used.command("us", "backup restore").arg(place.path()).await.refuses("has data");
        assert_eq!(us.cluster().await.unwrap().shard_count, 1);
        used.stop().await;

        let (pair, us, _) = Cluster::start_pair(1).await;
        pair.command("us", "backup restore").arg(place.path()).await.fails(2, "knows only of 1");
        assert_eq!(us.cluster().await.unwrap().shard_count, 1);
        let (file, mut manifest) = (place.path().join(list["name"].as_str().unwrap()), list);
        for ids in [json!([]), json!([1]), json!([0, 1, 2]), json!([1, 2, 70_000])] {
            manifest["shardIds"] = ids;
            std::fs::write(file.join("backup.json"), manifest.to_string()).unwrap();
            pair.command("us", "backup verify").arg(place.path()).await.fails(1, "every key once");
        }
        pair.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_of_the_first_format_gives_the_same_shards_before_and_after_a_split() {
        let (place, mut found) = (TempDir::new().unwrap(), Vec::new());
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/backups/1");
        copy_dir(&stored, place.path());
        for splits_first in [false, true] {
            let cluster = start(3).await;
            if splits_first {
                cluster.split(6).await;
            }
            cluster.command("us", "backup restore").arg(place.path()).await.succeeds();
            cluster.split(6).await;
            found.push(roots(&cluster));
            cluster.stop().await;
        }
        assert!(found[0].values().any(|&root| root != 0));
        assert_eq!(found[0], found[1]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_divides_conflicts_and_their_marks_among_the_children() {
        let (old, us, eu) = Cluster::start_pair(1).await;
        old.wait_for_newest_level().await;
        us.admin().create_namespace("documents", Rule::Json).await.unwrap();
        wait_for_namespace(&eu, "documents").await;
        with_links_paused(&us, &eu, async || {
            for number in 0..12 {
                for (client, value) in [(&us, r#"{"a":1}"#), (&eu, r#"{"a":2}"#)] {
                    client.namespace("documents").put(format!("k{number}"), value).await.unwrap();
                }
            }
        })
        .await;
        wait_until("us has all conflicts", async || ledger(&us).await.len() == 12).await;
        for (id, _) in ledger(&us).await.into_iter().skip(2) {
            us.conflicts("documents").review(id).await.unwrap();
        }
        let (expected, (place, _)) = (ledger(&us).await, back_up(&old).await);
        old.stop().await;

        let new = start(1).await;
        new.split(4).await;
        new.command("us", "backup restore").arg(place.path()).await.succeeds();
        new.wait_ready().await;
        assert_eq!(ledger(&new.client("us").await).await, expected);
        new.stop().await;
    }

    /// Recovers eu from a backup from before a split, and then from one after it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deletions_stay_deleted_in_a_region_that_is_restored_in_a_split_cluster() {
        let mut cluster = Cluster::start_configured(&US_AND_EU, 3, frequent_cleanup).await;
        cluster.wait_for_newest_level().await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        fill(&eu, "default").await;
        let before = TempDir::new().unwrap();
        cluster.command("eu", "backup create").arg(before.path()).await.succeeds();
        cluster.split(6).await;
        wait_for_keys(&us, "default", 24).await;
        let (after, _) = back_up(&cluster).await;
        for number in 0..12 {
            us.namespace("default").delete(format!("k{number}")).await.unwrap();
        }
        wait_until_no_tombstones(&[&us, &eu]).await;
        let expected = values(&us, "default").await;

        for place in [&before, &after] {
            let node = cluster.node("eu");
            node.stop().await;
            std::fs::remove_dir_all(&node.config.data_dir).unwrap();
            node.config.join = true;
            node.start().await;
            cluster.command("eu", "backup restore").arg(place.path()).await.succeeds();
            us.admin().recover_region("eu").await.unwrap();
            wait_for_membership(&us, "eu", pb::Membership::Active).await;
            cluster.wait_for_split("eu", 6).await;
            for region in ["eu", "us"] {
                assert_eq!(values(&cluster.client(region).await, "default").await, expected);
            }
        }
        cluster.stop().await;
    }
}
