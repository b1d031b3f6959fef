//! `ListHotKeys`, from the samples of `tombolo_edge::key_samples`.

use std::collections::BTreeMap;

use prost::Message as _;
use tombolo_core::{NamespaceId, access::Verb};
use tombolo_edge::{access::Caller, gateway::Gateway, reply_limit::REPLY_BYTES_MAX};
use tombolo_proto::v1 as pb;

use super::ROWS_MAX;

/// Ignores the request's limit, because a key can be hot in the region without being so on any node.
pub(super) fn part(
    gateway: &Gateway,
    caller: &Caller,
    only: Option<NamespaceId>,
) -> pb::ListHotKeysResponse {
    let (mut namespaces, mut keys) = (BTreeMap::new(), BTreeMap::new());
    gateway.key_samples().each(|sample, rate| {
        let id = sample.namespace;
        let namespace = namespaces.entry(id).or_insert_with(|| {
            gateway
                .sampled_namespace(id, Verb::Read, caller)
                .filter(|_| only.is_none_or(|it| it == id))
        });
        let Some(namespace) = namespace.as_ref().filter(|it| it.allows(Verb::Read, &sample.key))
        else {
            return;
        };
        let row = keys.entry((id, sample.key.clone())).or_insert_with(|| pb::HotKey {
            namespace: namespace.name.clone(),
            key: sample.key.clone(),
            shard: gateway.topology().shard_of(&sample.key).0.into(),
            ..Default::default()
        });
        row.samples += 1;
        match sample.is_write {
            true => row.writes_per_second += rate,
            false => row.reads_per_second += rate,
        }
    });
    pb::ListHotKeysResponse {
        region: gateway.topology().local_name(),
        total_per_second: keys.values().fold(0.0, |sum, it| sum + rate_of(it)),
        keys: hottest(keys.into_values().collect(), ROWS_MAX),
        missing_nodes: Vec::new(),
    }
}

pub(super) fn merge(
    gateway: &Gateway,
    caller: &Caller,
    own: pb::ListHotKeysResponse,
    others: Vec<pb::ListHotKeysResponse>,
    limit: usize,
) -> pb::ListHotKeysResponse {
    let total_per_second =
        others.iter().fold(own.total_per_second, |sum, it| sum + it.total_per_second);
    let mut keys = BTreeMap::new();
    for row in own.keys.into_iter().chain(others.into_iter().flat_map(|it| it.keys)) {
        let add = |sum: &mut pb::HotKey| {
            sum.reads_per_second += row.reads_per_second;
            sum.writes_per_second += row.writes_per_second;
            sum.samples += row.samples;
        };
        keys.entry((row.namespace.clone(), row.key.clone())).and_modify(add).or_insert(row);
    }
    // Another node may lag behind a policy or a grant, or not have access control yet.
    let catalog = gateway.shards().catalog().current();
    keys.retain(|(name, key), _| {
        let allowed =
            catalog.named(name).and_then(|it| gateway.sampled_namespace(it.id, Verb::Read, caller));
        allowed.is_some_and(|it| it.allows(Verb::Read, key))
    });
    pb::ListHotKeysResponse {
        keys: hottest(keys.into_values().collect(), limit),
        total_per_second,
        ..own
    }
}

fn hottest(mut keys: Vec<pb::HotKey>, limit: usize) -> Vec<pb::HotKey> {
    keys.sort_by(|a, b| rate_of(b).total_cmp(&rate_of(a)));
    let mut bytes = 0;
    let fits = |key: &pb::HotKey| {
        bytes += key.encoded_len();
        bytes <= REPLY_BYTES_MAX
    };
    keys.into_iter().take(limit).take_while(fits).collect()
}

fn rate_of(key: &pb::HotKey) -> f64 {
    key.reads_per_second + key.writes_per_second
}
