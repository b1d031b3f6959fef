//! An erasure of keys leaves the shards alone that cannot have them.

use std::time::Duration;

use tombolo_proto::v1::erase_request::Selection;
use tombolo_testing::{
    wait_within,
    world::{World, marker},
};

/// A purge empties its shard's Raft log, so the logs show which shards had one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_shard_of_an_erased_key_is_purged() {
    let world = World::start_with(&[("us", 1)], |config| config.shards = 4).await;
    world.cluster.wait_for_newest_level().await;
    let client = world.client("us");
    let values = Vec::from_iter((0..16).map(|_| marker()));
    for (number, value) in values.iter().enumerate() {
        client.namespace("default").put(format!("user/{number}"), value.clone()).await.unwrap();
    }

    let admin = client.admin();
    let begun = admin.erase("default", Selection::Key("user/0".into())).await.unwrap();
    let id = begun.erasure.unwrap().id;
    wait_within(Duration::from_secs(180), "the erasure has finished", async || {
        let status = admin.erasure_status("default", &id).await.unwrap_or_default();
        status.erasure.is_some_and(|erasure| erasure.finished)
    })
    .await;

    assert!(world.files_with("us", &values[0]).is_empty());
    let is_in_log = |value: &&String| {
        let files = world.files_with("us", value);
        files.iter().any(|path| path.extension().is_some_and(|extension| extension == "log"))
    };
    let logged = values.iter().filter(is_in_log).count();
    assert!(8 <= logged, "the Raft log has kept {logged} of 16 values");
    world.stop().await;
}
