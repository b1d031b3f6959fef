//! The only region starts from an old image of its disks, and gives the dots of lost writes to new writes.

use std::path::PathBuf;

use bytes::Bytes;
use futures::StreamExt as _;
use tombolo_client::{Client, Keyspace, Session, WatchEvent};
use tombolo_proto::v1::{JoinSessionsRequest, kv_service_client::KvServiceClient};
use tombolo_testing::{Cluster, channel, in_time};

const US: &str = "us";

async fn start_all(cluster: &mut Cluster) -> Client {
    for node in &mut cluster.nodes {
        node.start().await;
    }
    cluster.wait_ready().await;
    cluster.wait_for_newest_level().await;
    cluster.client(US).await
}

async fn take_images(cluster: &mut Cluster) -> Vec<PathBuf> {
    let mut images = Vec::new();
    for node in &mut cluster.nodes {
        images.push(node.stop_and_back_up().await);
    }
    images
}

async fn restore(cluster: &mut Cluster, images: &[PathBuf]) -> Client {
    for (node, image) in cluster.nodes.iter_mut().zip(images) {
        node.stop_and_restore(image).await;
    }
    start_all(cluster).await
}

/// A position after all present writes.
async fn position(keys: &Keyspace) -> Bytes {
    let mut watcher = keys.watch().stream();
    in_time("a checkpoint", watcher.next()).await.unwrap().unwrap().token.unwrap()
}

/// Whether a watcher's first event from this position tells it to start over.
async fn is_reset(keys: &Keyspace, position: &Bytes) -> bool {
    let mut watcher = keys.watch().resume(position.clone()).stream();
    let mut events = watcher.by_ref().map(|item| item.unwrap().event);
    in_time("an event", async {
        loop {
            match events.next().await.unwrap() {
                WatchEvent::Checkpoint { .. } => {}
                event => break matches!(event, WatchEvent::Reset { .. }),
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_contexts_and_positions_of_the_lost_history_are_refused() {
    let mut cluster = Cluster::start(&[(US, 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let client = cluster.client(US).await;
    let kept_session = client.session();
    let kept = client.namespace("default").put("kept", "1").session(&kept_session).await.unwrap();
    let kept_position = position(&client.namespace("default")).await;
    let images = take_images(&mut cluster).await;

    let client = start_all(&mut cluster).await;
    let keys = client.namespace("default");
    let lost_session = client.session();
    keys.put("lost", "x").await.unwrap();
    let lost = keys.put("balance", "100").session(&lost_session).await.unwrap();
    let lost_token = lost_session.token();
    let lost_position = position(&keys).await;

    let client = restore(&mut cluster, &images).await;
    let keys = client.namespace("default");
    // The new history is first shorter than the lost history, then as long, and then longer.
    for key in ["new", "balance", "later"] {
        let written = keys.put(key, "5").await.unwrap();
        assert_eq!(written.dot == lost.dot, key == "balance");
        let session = || Session::from_token(lost_token.clone());
        let read = keys.get("lost").session(&session()).await.map(drop);
        let write = keys.put("other", "x").session(&session()).await.map(drop);
        let swap = keys.put("balance", "90").if_unchanged(lost.context.clone()).await.map(drop);
        let replacement = keys.put("balance", "90").context(lost.context.clone()).await.map(drop);
        for result in [read, write, swap, replacement] {
            assert_eq!(result.unwrap_err().reason(), Some("SEEN_WRITES_LOST"), "after {key}");
        }
        assert!(is_reset(&keys, &lost_position).await, "after {key}");
    }

    // After the refusal, the session continues without the lost writes. What both histories share stays valid.
    let session = Session::from_token(lost_token);
    keys.get("lost").session(&session).await.unwrap_err();
    keys.get("balance").session(&session).await.unwrap();
    keys.put("kept", "2").if_unchanged(kept.context).session(&kept_session).await.unwrap();
    assert!(!is_reset(&keys, &kept_position).await);
    cluster.stop().await;
}

/// No node has all shards, so tokens are made and checked with the histories of other nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_of_commits_and_scans_over_several_nodes_are_refused_too() {
    let mut cluster =
        Cluster::start_configured(&[(US, 3)], 3, |config| config.placement.replicas = Some(1))
            .await;
    cluster.wait_for_placement(US).await;
    cluster.wait_for_newest_level().await;
    let names = [0, 1, 2].map(|id| cluster.keys_in(tombolo_core::ShardId(id), "key", 1).remove(0));
    let commit = |keys: &Keyspace, value: &'static str| {
        names.iter().fold(keys.commit(), |commit, name| commit.put(name.clone(), value))
    };
    let images = take_images(&mut cluster).await;

    let client = start_all(&mut cluster).await;
    let keys = client.namespace("default");
    let sessions = [client.session(), client.session()];
    commit(&keys, "lost").session(&sessions[0]).await.unwrap();
    let scanned = keys.scan().session(&sessions[1]).collect().await.unwrap();
    assert_eq!(scanned.len(), names.len());

    let client = restore(&mut cluster, &images).await;
    let keys = client.namespace("default");
    commit(&keys, "new").await.unwrap();
    for entry in scanned {
        for session in &sessions {
            let session = Session::from_token(session.token());
            let refusal = keys.get(entry.key.clone()).session(&session).await.unwrap_err();
            assert_eq!(refusal.reason(), Some("SEEN_WRITES_LOST"));
        }
        let swap = commit(&keys, "swapped").check_context(entry.key, entry.context).await;
        assert_eq!(swap.unwrap_err().reason(), Some("SEEN_WRITES_LOST"));
    }
    cluster.stop().await;
}

/// The children of a shard give equal dots to different writes, each on a branch of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_children_of_a_shard_do_not_take_each_others_writes_for_lost() {
    let cluster = Cluster::start(&[(US, 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let session = Session::new();
    let keys = cluster.client(US).await.namespace("default").with_session(&session);
    keys.put("before", "x").await.unwrap();
    cluster.split(2).await;
    for (id, count) in [(1, 2), (2, 3)] {
        for key in cluster.keys_in(tombolo_core::ShardId(id), "key", count) {
            keys.put(key, "x").await.unwrap();
        }
    }
    let request =
        JoinSessionsRequest { session_tokens: vec![session.token()], ..Default::default() };
    let mut service = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let joined = service.join_sessions(request).await.unwrap().into_inner();
    assert_eq!(joined.session_token, session.token());
    keys.await_replication(0).await.unwrap();
    cluster.stop().await;
}
