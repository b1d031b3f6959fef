//! Erased data is gone for someone who has the key, too.

use std::fs;

use tombolo_client::proto::Rule;
use tombolo_testing::{
    encrypted, values, wait_until,
    world::{SHARDS, World, held_by_all},
};

use super::support::Markers;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_proof_no_decrypted_file_has_the_data() {
    let mut world = World::start_with(&[("us", 1)], encrypted).await;
    world.create("orders", Rule::Lww, held_by_all()).await;
    let (client, mut erased, mut kept) =
        (world.client("us"), Markers::default(), Markers::default());
    erased.write(&client, "orders").await;
    kept.write(&client, "default").await;
    // Stopping flushes the store.
    world.cluster.node("us").stop().await;
    let files = format!("{:?}", world.files_with_any("us", &erased.texts()));
    for kind in [".sst", ".blob", "raft/"] {
        assert!(files.contains(kind), "no {kind} among {files}");
    }
    world.cluster.start_region("us").await;

    client.admin().delete_namespace("orders", None).await.unwrap();
    world.wait_finished("orders").await;

    let files = world.files_with_any("us", &erased.texts());
    assert!(files.is_empty(), "{files:?}");
    world.cluster.node("us").stop().await;
    assert!(!world.files_with_any("us", &kept.texts()).is_empty());
    assert_eq!(values(&world.cluster.start_region("us").await, "default").await.len(), 2);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proof_that_has_waited_for_a_kept_copy_covers_its_renewal() {
    let mut world = World::start_with(&[("us", 1)], encrypted).await;
    world.create("orders", Rule::Lww, held_by_all()).await;
    let data = world.cluster.node("us").config.data_dir.join("data");
    let (copy, rewritten) = (data.join("before-incarnation-1"), data.join("rewritten.tmp"));
    fs::create_dir(&copy).unwrap();
    world.client("us").admin().delete_namespace("orders", None).await.unwrap();
    let store = world.cluster.node("us").running().shards().catalog_shard().store().store();
    wait_until("all shards are purged", async || {
        store.purged().unwrap().values().any(|it| it.shards.len() == usize::from(SHARDS))
    })
    .await;
    drop(store);

    fs::write(&rewritten, "a file of the copy").unwrap();
    fs::remove_dir(copy).unwrap();
    world.wait_finished("orders").await;

    assert!(!rewritten.exists());
    world.stop().await;
}
