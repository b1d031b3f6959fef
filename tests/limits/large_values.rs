//! The highest `limits.max_value_bytes` holds in every layer.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tempfile::TempDir;
use tombolo::config::Config;
use tombolo_client::{
    Keyspace, WatchEvent,
    proto::{
        self, Membership, Rule, kv_service_client::KvServiceClient, multiplexed_call,
        multiplexed_reply,
    },
};
use tombolo_core::{key::KEY_BYTES_MAX, limits::VALUE_BYTES_MAX};
use tombolo_testing::{
    Cluster, TestNode, US_AND_EU, channel, metric, put_request, random_bytes, sized, small_log,
    wait_for_membership, wait_for_namespace, wait_until, wait_until_trimmed, with_links_paused,
};

use crate::{
    nodes::cleanup::{run, succeeds},
    regions::members::join_later,
};

/// Sets what an operator has to set.
fn allow_largest(config: &mut Config) {
    config.limits.max_value_bytes = VALUE_BYTES_MAX;
    // The default, which other tests lower.
    config.raft_log.segment_bytes = 64 << 20;
}

/// Cannot be compressed.
fn largest_value() -> Bytes {
    random_bytes(1, VALUE_BYTES_MAX).into()
}

async fn holds(keys: &Keyspace, key: &str, value: &Bytes) -> bool {
    keys.get(key).await.is_ok_and(|got| got.value() == Some(value))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_value_is_forwarded_multiplexed_logged_scanned_and_watched() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, allow_largest).await;
    let (us, value) = (cluster.client("us").await, largest_value());
    let keys = us.namespace("default");
    let mut changes = keys.watch().stream();
    changes.next().await.unwrap().unwrap();

    // A node that does not lead gets the put in a shared stream.
    wait_until("the put is applied", async || {
        let leader = us.cluster().await.unwrap().leaders[0].leader_node_id;
        let follower = cluster.nodes.iter().find(|node| node.config.node_id != leader).unwrap();
        let request = Some(multiplexed_call::Request::Put(put_request("k", value.clone())));
        let calls = vec![proto::MultiplexedCall { request, ..Default::default() }];
        let mut kv = KvServiceClient::new(channel(follower).await);
        let replies = kv.multiplex(stream::iter([proto::MultiplexRequest { calls }])).await;
        let reply = replies.unwrap().into_inner().message().await.unwrap().unwrap();
        match &reply.replies[0].response {
            Some(multiplexed_reply::Response::Put(_)) => true,
            Some(multiplexed_reply::Response::Failed(failed))
                if failed.code == tonic::Code::Unavailable as i32 =>
            {
                false
            }
            other => panic!("{other:?}"),
        }
    })
    .await;
    assert!(holds(&keys, "k", &value).await);
    assert!(keys.scan().collect().await.unwrap()[0].value() == Some(&value));
    wait_until("the change arrives", async || {
        let event = changes.next().await.unwrap().unwrap().event;
        matches!(event, WatchEvent::Change(change) if change.value() == Some(&value))
    })
    .await;
    let mut snapshot = keys.watch().snapshot().stream();
    wait_until("the snapshot has it", async || {
        let event = snapshot.next().await.unwrap().unwrap().event;
        matches!(event, WatchEvent::Entry { entry, .. } if entry.value() == Some(&value))
    })
    .await;
    drop((changes, snapshot));

    // The two followers have it, too.
    let mut leader = 0;
    wait_until("the leader is known", async || {
        leader = us.cluster().await.unwrap().leaders[0].leader_node_id;
        leader != 0
    })
    .await;
    cluster.nodes.iter_mut().find(|node| node.config.node_id == leader).unwrap().stop().await;
    wait_until("another node serves it", async || holds(&keys, "k", &value).await).await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_largest_value_passes_the_command_line_and_backups() {
        let cluster = Cluster::start_configured(&[("us", 1)], 1, allow_largest).await;
        let (dir, value) = (TempDir::new().unwrap(), largest_value());
        let path = |name: &str| dir.path().join(name).display().to_string();
        let key = "k".repeat(KEY_BYTES_MAX);
        std::fs::write(path("value"), &value).unwrap();
        succeeds(&cluster, &["put", &key, &format!("@{}", path("value"))]).await;
        assert!(run(&cluster, &["get", &key]).await.bytes == value);

        succeeds(&cluster, &["backup", "create", &path("backups")]).await;
        succeeds(&cluster, &["backup", "verify", &path("backups")]).await;

        let write = format!(r#"{{"key":"committed","valueBase64":"{}"}}"#, STANDARD.encode(&value));
        cluster
            .command("us", "commit -")
            .input(format!(r#"{{"writes":[{write}]}}"#))
            .await
            .succeeds();
        let keys = cluster.client("us").await.namespace("default");
        assert!(holds(&keys, "committed", &value).await);
        let refused = keys.put("k", vec![0; VALUE_BYTES_MAX + 1]).await.unwrap_err();
        assert_eq!(refused.reason(), Some("VALUE_TOO_LARGE"));
        cluster.stop().await;

        let cluster = Cluster::start_configured(&[("us", 1)], 1, allow_largest).await;
        succeeds(&cluster, &["backup", "restore", &path("backups")]).await;
        let us = cluster.client("us").await;
        us.admin().create_namespace("copy", Rule::Lww).await.unwrap();
        let restore_as = ["backup", "restore", &path("backups"), "-n", "default", "--as", "copy"];
        succeeds(&cluster, &restore_as).await;
        for namespace in ["default", "copy"] {
            assert!(holds(&us.namespace(namespace), &key, &value).await, "{namespace}");
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_values_that_exceed_a_log_entry_are_seeded_dumped_loaded_and_deleted() {
        // Each value nearly fills an entry, which is a quarter of a segment.
        let entry_bytes: usize = sized(4 << 20, 16 << 20);
        let value_bytes = entry_bytes - (128 << 10);
        let regions = [("us", 1), ("eu", 1), ("ap", 1)];
        let mut cluster = Cluster::start_prepared(&regions, 1, async |nodes: &mut [TestNode]| {
            join_later(nodes, "ap");
            for TestNode { config, .. } in nodes {
                allow_largest(config);
                config.raft_log.segment_bytes = 4 * entry_bytes as u64;
                config.limits.max_message_bytes = entry_bytes - (64 << 10);
                config.limits.max_value_bytes = value_bytes;
            }
        })
        .await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        let (files, value) = (us.namespace("files"), largest_value().slice(..value_bytes));
        us.admin().create_namespace("files", Rule::Siblings).await.unwrap();
        wait_for_namespace(&eu, "files").await;
        cluster.wait_for_newest_level().await;
        with_links_paused(&us, &eu, async || {
            for client in [&us, &eu] {
                client.namespace("files").put("k", &value).await.unwrap();
            }
        })
        .await;
        for client in [&us, &eu] {
            let get = client.namespace("files").get("k").keys_only();
            wait_until("both values arrive", async || get.clone().await.unwrap().in_conflict())
                .await;
        }

        cluster.start_region("ap").await;
        let address = cluster.node("ap").config.listen.link.clone();
        us.admin().add_region("ap", 3, vec![address]).await.unwrap();
        wait_for_membership(&us, "ap", Membership::Active).await;
        let has_both = async |keys: &Keyspace| {
            let Ok(got) = keys.get("k").await else { return false };
            got.versions.iter().map(|it| &it.value).eq([&value; 2])
        };
        let ap = cluster.client("ap").await.namespace("files");
        wait_until("ap has both values", async || has_both(&ap).await).await;

        let dir = TempDir::new().unwrap();
        let dump = dir.path().join("dump.jsonl").display().to_string();
        succeeds(&cluster, &["dump", &dump, "-n", "files", "--siblings"]).await;
        files.delete("k").ack_regions(2).await.unwrap();
        assert!(ap.get("k").await.unwrap().versions.is_empty());
        succeeds(&cluster, &["load", &dump, "-n", "files"]).await;
        assert!(has_both(&files).await);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_largest_value_is_replicated_and_repaired() {
        let mut cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
            allow_largest(config);
            config.replication.repair_interval = Duration::from_secs(3600);
        })
        .await;
        let (us, value) = (cluster.client("us").await, largest_value());
        let keys = us.namespace("default");
        let [streamed, repaired] = ["s", "r"].map(|letter| letter.repeat(KEY_BYTES_MAX));
        keys.put(&streamed, &value).ack_regions(1).await.unwrap();
        assert!(holds(&cluster.client("eu").await.namespace("default"), &streamed, &value).await);
        let repairs = "tombolo_repair_records_total";
        assert_eq!(metric(cluster.node("eu"), repairs).await, 0.0);

        cluster.node("eu").stop().await;
        cluster.node("us").stop().await;
        small_log(&mut cluster.node("us").config);
        cluster.start_region("us").await;
        keys.put(&repaired, &value).await.unwrap();
        keys.put("last", "v").await.unwrap();
        wait_until_trimmed(&us).await;
        cluster.start_region("eu").await;
        let eu = cluster.client("eu").await.namespace("default");
        wait_until("eu has the value", async || holds(&eu, &repaired, &value).await).await;
        let node = &cluster.nodes[1];
        wait_until("eu counts the repair", async || metric(node, repairs).await > 0.0).await;
        cluster.stop().await;
    }
}
