//! Commits over several shards, on real nodes. `tests/sim` has the interleavings of their steps.

mod features;
mod load;
mod steps;

use tombolo_client::Keyspace;
use tombolo_core::ShardId;
use tombolo_testing::Cluster;

/// A key in each of the shards 0 and 1.
fn two_keys(cluster: &Cluster, prefix: &str) -> [String; 2] {
    [0, 1].map(|it| cluster.keys_in(ShardId(it), prefix, 1).remove(0))
}

/// The result of a linearizable read, or an empty text.
async fn text(keys: &Keyspace, key: &str) -> String {
    let found = keys.get(key.to_owned()).await.unwrap();
    String::from_utf8(found.value().map(|it| it.to_vec()).unwrap_or_default()).unwrap()
}

fn count_parts(cluster: &Cluster) -> usize {
    let nodes = cluster.nodes.iter().filter_map(|it| it.node.as_ref());
    let replicas = nodes.flat_map(|it| it.shards().local_replicas());
    replicas.map(|it| it.store().parts().iter().count()).sum()
}
