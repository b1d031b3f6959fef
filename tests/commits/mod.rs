//! Commits over several shards, on real nodes. `tests/sim` has the interleavings of their steps.

mod features;
mod load;
mod repeats;
pub(crate) mod steps;
mod torn;
mod transactions;
mod turns;

use std::ops::Range;

use tombolo_client::Keyspace;
use tombolo_core::ShardId;
use tombolo_testing::Cluster;

/// A key in each of the shards 0 and 1.
fn two_keys(cluster: &Cluster, prefix: &str) -> [String; 2] {
    [0, 1].map(|it| cluster.keys_in(ShardId(it), prefix, 1).remove(0))
}

/// The result of a linearizable read, or an empty text.
pub(crate) async fn text(keys: &Keyspace, key: &str) -> String {
    let found = keys.get(key.to_owned()).await.unwrap();
    String::from_utf8(found.value().map(|it| it.to_vec()).unwrap_or_default()).unwrap()
}

pub(crate) fn count_parts(cluster: &Cluster) -> usize {
    let nodes = cluster.nodes.iter().filter_map(|it| it.node.as_ref());
    let replicas = nodes.flat_map(|it| it.shards().local_replicas());
    replicas.map(|it| it.store().parts().iter().count()).sum()
}

/// Moves the two data shards of `us` to these ranges of its nodes, among which the catalog's hosts come first.
async fn separate(cluster: &Cluster, ranges: [Range<usize>; 2]) -> [(ShardId, Vec<usize>); 2] {
    cluster.wait_for_placement("us").await;
    cluster.pause_placement("us").await;
    let mut nodes = Vec::from_iter(0..cluster.addresses("us").len());
    nodes.sort_by_key(|it| !cluster.hosts("us", cluster.catalog_shard()).contains(it));
    let places = [0, 1].map(|it| (cluster.data_shards()[it], nodes[ranges[it].clone()].to_vec()));
    for (shard, wanted) in &places {
        let present = cluster.hosts("us", *shard);
        let leaving = present.iter().filter(|it| !wanted.contains(it));
        for (&from, &to) in leaving.zip(wanted.iter().filter(|it| !present.contains(it))) {
            cluster.move_replica(*shard, from, to).await;
        }
    }
    places
}
