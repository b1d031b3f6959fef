//! `ListNamespaceSizes`: each node reports its replicas, and the most recent one of each shard counts.

use std::collections::BTreeMap;

use tombolo_core::{ShardId, access::Verb, catalog::Namespace, split::ShardMap};
use tombolo_edge::{gateway::Gateway, reason::Reason};
use tombolo_proto::v1 as pb;
use tonic::{Request, Status};

use crate::region::PEER_TIMEOUT;

/// With the most shards, the response stays below 4 MiB.
const NAMES_MAX: usize = 64;

pub(super) async fn list(
    gateway: &Gateway,
    request: &Request<pb::ListNamespaceSizesRequest>,
) -> Result<pb::ListNamespaceSizesResponse, Status> {
    let (call, names) = (&gateway.call_options(request), &request.get_ref().names);
    if names.len() > NAMES_MAX {
        let text = format!("{} names; the limit is {NAMES_MAX}", names.len());
        return Err(Reason::BatchTooLarge.status(text, &[("max", NAMES_MAX.to_string())]));
    }
    let (catalog, mut sizes) = (gateway.shards().catalog().current(), Vec::new());
    let known = names.iter().filter_map(|name| catalog.named(name));
    // Filtered first, because a refusal would read the catalog again.
    for namespace in known.filter(|it| call.caller.has_in(&[Verb::Read], it.id)) {
        if let Ok(allowed) = gateway.whole_namespace(&namespace.name, Verb::Read, call).await {
            sizes.push(local_size(gateway, &allowed));
        }
    }
    let local = pb::ListNamespaceSizesResponse { sizes: sizes.clone() };
    let (responses, _) = gateway.routing.fan_out(request, PEER_TIMEOUT, local).await;
    let reported: Vec<_> = responses.into_iter().flat_map(|response| response.sizes).collect();
    for size in &mut sizes {
        if size.not_held {
            continue;
        }
        let replicas = reported.iter().filter(|it| it.id == size.id).flat_map(|it| &it.shards);
        size.shards = most_recent(replicas);
        // A replica that lags may still report a shard that has split.
        let id = |it: &pb::ShardSize| u16::try_from(it.shard).ok().map(ShardId);
        let map =
            ShardMap::with_shards(gateway.topology().tree(), size.shards.iter().filter_map(id));
        size.shards.retain(|it| id(it).is_some_and(|id| map.is_leaf(id)));
        let is_complete = size.shards.len() == map.count();
        size.total = is_complete.then(|| total(&size.shards));
    }
    Ok(pb::ListNamespaceSizesResponse { sizes })
}

fn local_size(gateway: &Gateway, namespace: &Namespace) -> pb::NamespaceSize {
    let topology = gateway.topology();
    let listed = topology.policies.of(namespace.id);
    let not_held = listed.is_some_and(|it| !it.policy.version.holds(topology.region));
    let holding = gateway
        .shards()
        .local_replicas()
        .filter(|shard| !not_held && !shard.is_sealed() && shard.policies().holds(namespace.id));
    let shards = holding.filter_map(|shard| {
        let applied_index = shard.store().applied().map_or(0, |applied| applied.index);
        let size = gateway.shards().size_in(&shard, namespace)?;
        let size = pb::DataSize { keys: size.keys, bytes: size.bytes, estimated: size.is_estimate };
        Some(pb::ShardSize { shard: shard.id().0.into(), size: Some(size), applied_index })
    });
    let (name, id) = (namespace.name.clone(), namespace.id.0);
    pb::NamespaceSize { name, id, total: None, shards: shards.collect(), not_held }
}

/// One replica of each shard, in the order of the shards.
fn most_recent<'a>(replicas: impl Iterator<Item = &'a pb::ShardSize>) -> Vec<pb::ShardSize> {
    let mut replicas: Vec<_> = replicas.collect();
    replicas.sort_by_key(|it| (it.applied_index, it.size.is_some_and(|size| !size.estimated)));
    let last: BTreeMap<_, _> = replicas.into_iter().map(|it| (it.shard, *it)).collect();
    last.into_values().collect()
}

fn total(shards: &[pb::ShardSize]) -> pb::DataSize {
    let add = |sum: pb::DataSize, size: pb::DataSize| pb::DataSize {
        keys: sum.keys.saturating_add(size.keys),
        bytes: sum.bytes.saturating_add(size.bytes),
        estimated: sum.estimated || size.estimated,
    };
    shards.iter().filter_map(|shard| shard.size).fold(pb::DataSize::default(), add)
}
