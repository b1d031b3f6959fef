//! Mirrors of the Rust client.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_client::{Keyspace, Mirror};
use tombolo_testing::{Cluster, in_time};

async fn stored(keys: &Keyspace) -> BTreeMap<Bytes, Bytes> {
    let entries = keys.scan().prefix("app/").collect().await.unwrap();
    entries.iter().map(|it| (it.key.clone(), it.value().unwrap().clone())).collect()
}

async fn catch_up(mirror: &mut Mirror, keys: &Keyspace) {
    let expected = stored(keys).await;
    in_time("the mirror has caught up", async {
        while mirror.entries() != expected {
            mirror.changed().await.unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_and_a_saved_mirror_follow_their_prefix_across_a_split() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let keys = cluster.client("us").await.namespace("default");
    for key in ["app/a", "app/b", "app/c", "app/d", "other"] {
        keys.put(key, "1").await.unwrap();
    }
    let mut running = keys.mirror().prefix("app/").await.unwrap();
    assert_eq!(running.entries(), stored(&keys).await);
    let saved = running.save();

    keys.delete("app/a").await.unwrap();
    cluster.split(2).await;
    keys.delete("app/b").await.unwrap();
    keys.put("app/c", "2").await.unwrap();
    catch_up(&mut running, &keys).await;
    catch_up(&mut keys.mirror().prefix("app/").resume(&saved).await.unwrap(), &keys).await;
    assert_eq!(keys.mirror().prefix("app/").await.unwrap().entries(), running.entries());

    let other = keys.mirror().prefix("other").resume(saved).await.unwrap();
    assert_eq!(other.entries(), BTreeMap::from([("other".into(), "1".into())]));
    cluster.stop().await;
}
