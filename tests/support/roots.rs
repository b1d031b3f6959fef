//! Shows by their Merkle roots that the replicas of the region `us` keep their data.

use tombolo_core::{NamespaceId, ShardId};

use crate::{Cluster, TestNode};

pub const US: &str = "us";

const KEYS: usize = 40;

/// Writes the keys that [`equal_roots`] expects.
pub async fn fill(cluster: &Cluster) {
    let keys = cluster.client(US).await.namespace("default");
    for number in 0..KEYS {
        keys.put(format!("first-{number}"), "value").await.expect("written");
    }
}

fn root(node: &TestNode, shard: ShardId) -> Option<u64> {
    let replica = node.running().shards().serving(shard)?;
    let root = replica.store().namespace_snapshot(NamespaceId::DEFAULT).tree().root();
    Some(root)
}

/// Waits until the hosts of each shard have equal data, and returns the XOR of the shards' roots.
pub async fn equal_roots(cluster: &Cluster) -> u64 {
    let mut all = 0;
    for shard in cluster.shard_ids(US) {
        let mut roots = Vec::new();
        cluster
            .wait_in(US, &format!("the replicas of shard {shard} are equal"), async || {
                let hosts = cluster.hosts(US, shard).into_iter();
                roots = hosts.map(|index| root(&cluster.nodes[index], shard)).collect();
                roots.iter().all(|it| it.is_some() && *it == roots[0])
            })
            .await;
        all ^= roots[0].expect("a root");
    }
    let keys = cluster.client(US).await.namespace("default");
    assert_eq!(keys.scan().prefix("first-").collect().await.expect("scanned").len(), KEYS);
    all
}
