//! Converts the definitions of secondary indexes, and reports how far this region has built them, and which keys they leave out.

use std::collections::BTreeMap;

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId,
    catalog::Namespace,
    index::{Build, BuildFormats, Definition, Definitions, Field, Omission, OmissionCause},
};
use tombolo_edge::{
    ask::{Question, ask_all_shards},
    gateway::{CallOptions, Gateway},
    hosts::Route,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::Status;

/// A shard counts so many left-out keys for each cause and field, since it reads an entry for each.
const COUNTED_KEYS_MAX: u64 = 20_000;

fn encode_one(Definition { prefix, per_tag, fields }: &Definition) -> pb::Index {
    let field = |Field { path, descending, each }| pb::IndexField { path, descending, each };
    pb::Index {
        prefix: prefix.clone(),
        per_tag: *per_tag,
        fields: fields.iter().cloned().map(field).collect(),
    }
}

pub(super) fn encode(definitions: &Definitions) -> Option<pb::Indexes> {
    let by_name =
        definitions.iter().map(|(name, definition)| (name.clone(), encode_one(definition)));
    (!definitions.is_empty()).then(|| pb::Indexes { by_name: by_name.collect() })
}

pub(super) fn decode(indexes: Option<pb::Indexes>) -> Definitions {
    let field = |pb::IndexField { path, descending, each }| Field { path, descending, each };
    let index = |(name, pb::Index { prefix, per_tag, fields })| {
        (name, Definition { prefix, per_tag, fields: fields.into_iter().map(field).collect() })
    };
    indexes.unwrap_or_default().by_name.into_iter().map(index).collect()
}

fn encode_omission(definition: &Definition, omission: Omission, keys: u64) -> pb::LeftOutKeys {
    let cause = match omission.cause {
        OmissionCause::NoTag => pb::LeftOutCause::NoTag,
        OmissionCause::NotJson => pb::LeftOutCause::NotJson,
        OmissionCause::Missing => pb::LeftOutCause::Missing,
        OmissionCause::Object => pb::LeftOutCause::Object,
        OmissionCause::Array => pb::LeftOutCause::Array,
        OmissionCause::NoElements => pb::LeftOutCause::NoElements,
        OmissionCause::TooLarge => pb::LeftOutCause::TooLarge,
    };
    let is_in_field = !matches!(omission.cause, OmissionCause::NoTag | OmissionCause::NotJson);
    let field = definition.fields.get(usize::from(omission.field)).filter(|_| is_in_field);
    pb::LeftOutKeys {
        cause: cause.into(),
        field: field.map(|field| field.path.clone()),
        keys,
        at_least: COUNTED_KEYS_MAX <= keys,
    }
}

fn add_left_out(sums: &mut Vec<pb::LeftOutKeys>, part: &pb::LeftOutKeys) {
    match sums.iter_mut().find(|sum| sum.cause == part.cause && sum.field == part.field) {
        Some(sum) => {
            sum.keys += part.keys;
            sum.at_least |= part.at_least;
        }
        None => sums.push(part.clone()),
    }
}

/// Asks how far a shard has built the indexes with these ids.
#[derive(Clone, prost::Message)]
pub struct DescribeIndexes {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(fixed64, repeated, tag = "2")]
    ids: Vec<u64>,
}

impl Question for DescribeIndexes {
    const NAME: &'static str = "describe indexes";
    const ROUTE: Route = Route::Leader;
    /// With a status for each id.
    type Answer = pb::ListIndexesResponse;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Self::Answer, Status> {
        let id = NamespaceId(self.namespace);
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        gateway.require_held(shard, id, deadline).await?;
        let (store, ids) = (shard.store().clone(), self.ids.clone());
        let keys = gateway.shards().size_in(shard, &namespace).map_or(0, |size| size.keys);
        let describe = move |index: u64| -> Result<pb::IndexStatus, ShardError> {
            let build = store.indexes(id).and_then(|all| all.builds.get(&index).cloned());
            let is_built = build.as_ref().is_some_and(Build::is_ready);
            let counted =
                build.as_ref().filter(|build| is_built && build.formats == BuildFormats::Sixth);
            let mut left_out = Vec::new();
            if let Some(Build { definition, .. }) = counted {
                let counts = store.count_omissions(id, index, COUNTED_KEYS_MAX);
                for (omission, keys) in counts.map_err(ShardError::Storage)? {
                    left_out.push(encode_omission(definition, omission, keys));
                }
            }
            Ok(pb::IndexStatus {
                left_out,
                left_out_counted: counted.is_some(),
                built_shards: is_built.into(),
                shards: 1,
                passed_keys: if is_built {
                    keys
                } else {
                    build.map_or(0, |build| build.keys.min(keys))
                },
                keys,
                bytes: store.index_bytes(id, index),
                ..Default::default()
            })
        };
        let indexes: Result<Vec<_>, ShardError> =
            blocking(move || ids.into_iter().map(describe).collect()).await;
        Ok(pb::ListIndexesResponse { indexes: indexes.map_err(|error| gateway.status(error))? })
    }
}

pub(super) async fn list(
    gateway: &Gateway,
    namespace: &Namespace,
    call: &CallOptions,
) -> Result<pb::ListIndexesResponse, Status> {
    let definitions = gateway.topology().policies.in_force(namespace).version.settings.indexes;
    let question = DescribeIndexes {
        namespace: namespace.id.0,
        ids: definitions.values().map(Definition::id).collect(),
    };
    let shards = match definitions.is_empty() {
        true => BTreeMap::new(),
        false => ask_all_shards(gateway, &question, call.deadline).await.all()?,
    };
    let status = |(position, (name, definition)): (usize, (&String, &Definition))| {
        let mut sum = pb::IndexStatus {
            name: name.clone(),
            index: Some(encode_one(definition)),
            left_out_counted: true,
            ..Default::default()
        };
        for shard in shards.values().filter_map(|answer| answer.indexes.get(position)) {
            sum.built_shards += shard.built_shards;
            sum.shards += shard.shards;
            sum.passed_keys += shard.passed_keys;
            sum.keys += shard.keys;
            sum.bytes += shard.bytes;
            sum.left_out_counted &= shard.left_out_counted;
            shard.left_out.iter().for_each(|part| add_left_out(&mut sum.left_out, part));
        }
        sum.left_out.sort_by_key(|left_out| (left_out.cause, left_out.field.clone()));
        pb::IndexStatus { ready: sum.built_shards == sum.shards, ..sum }
    };
    Ok(pb::ListIndexesResponse { indexes: definitions.iter().enumerate().map(status).collect() })
}
