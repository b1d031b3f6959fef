//! A backup restores a cluster, and clients learn which of their writes it lacks.

use std::path::Path;

use futures::StreamExt as _;
use tempfile::TempDir;
use tombolo_client::{Session, WatchEvent};
use tombolo_testing::{
    Cluster, Server, TIMEOUT, copy_dir, in_time, put_all, random_bytes, sample::check, values,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_from_after_the_backup_are_refused_or_reset_in_the_restored_cluster() {
    let data = TempDir::new().unwrap();
    let place = data.path().join("backups");
    let old = Cluster::start(&[("us", 1)], 2).await;
    let us = old.client("us").await;
    let keys = us.namespace("default");
    keys.put("kept", "1").await.unwrap();
    old.command("us", "backup create").arg(&place).await.succeeds();
    let session = us.session();
    let mut watch = keys.watch().stream();
    // The watch begins with a checkpoint.
    tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap();
    for number in 0..20 {
        keys.put(format!("lost-{number}"), "2").session(&session).await.unwrap();
    }
    let mut seen = 0;
    in_time("the watch has all writes", async {
        while seen < 20 {
            let item = watch.next().await.unwrap().unwrap();
            let is_lost = |change: &tombolo_client::Change| change.key.starts_with(b"lost-");
            seen += u32::from(matches!(&item.event, WatchEvent::Change(change) if is_lost(change)));
        }
    })
    .await;
    let (session, resume) = (session.token(), watch.token().clone());
    drop(watch);
    old.stop().await;

    let new = Cluster::start(&[("us", 1)], 2).await;
    new.command("us", "backup restore").arg(&place).await.succeeds();
    let us = new.client("us").await;
    let keys = us.namespace("default");
    let session = Session::from_token(session);
    let lost = keys.get("kept").session(&session).await.unwrap_err();
    assert_eq!(lost.reason(), Some("SEEN_WRITES_LOST"), "{lost}");
    let mut watch = keys.watch().resume(resume).stream();
    let (mut resets, mut found) = (0, Vec::new());
    in_time("the snapshot is complete", async {
        loop {
            let item = watch.next().await.unwrap().unwrap();
            match item.event {
                WatchEvent::Reset { .. } => resets += 1,
                WatchEvent::Entry { entry, .. } => found.push(entry.key),
                WatchEvent::SnapshotDone { shards_left: 0, .. } => break,
                _ => {}
            }
        }
    })
    .await;
    assert_eq!((resets, found), (2, vec!["kept".into()]));
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_by_nodes_whose_log_entries_are_smaller_than_its_messages() {
    let (old, place) = (Cluster::start(&[("us", 1)], 1).await, TempDir::new().unwrap());
    let us = old.client("us").await;
    put_all(&us.namespace("default"), (0..40).map(|it| (it.to_string(), random_bytes(it, 30_000))))
        .await;
    old.command("us", "backup create").arg(place.path()).await.succeeds();
    let expected = values(&us, "default").await;
    old.stop().await;

    let new = Cluster::start_configured(&[("us", 1)], 1, |config| {
        config.raft_log.segment_bytes = 2 << 20;
        (config.limits.max_value_bytes, config.replication.max_batch_bytes) = (64 << 10, 256 << 10);
        config.limits.max_message_bytes = 256 << 10;
    })
    .await;
    new.command("us", "backup restore").arg(place.path()).await.succeeds();
    assert!(values(&new.client("us").await, "default").await == expected);
    new.stop().await;
}

/// `tests/data/backups` has backups that earlier versions wrote, with the data that [`check`] expects.
/// Never change them; add one when the format changes.
#[tokio::test]
async fn backups_of_earlier_versions_can_be_restored() {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/backups");
    for place in std::fs::read_dir(formats).expect("a directory") {
        let data = TempDir::new().expect("a directory");
        // A restore adds a file.
        let copy = data.path().join("backups").display().to_string();
        copy_dir(&place.expect("an entry").path(), Path::new(&copy));
        let server = Server::start(data.path().join("new"), None);
        let client = server.client().await;
        server.command("backup restore").arg(&copy).await.succeeds();
        check(&client).await;
    }
}
