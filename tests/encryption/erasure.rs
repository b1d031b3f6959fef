//! Erased data is gone for someone who has the key, too.

use tombolo_client::proto::Rule;
use tombolo_testing::{
    encrypted, values,
    world::{World, held_by_all},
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
