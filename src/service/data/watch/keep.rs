//! `KeepChanges`: registers a watcher's stored position in each shard that it reads.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, RegionId, ShardId, VersionVector, access::Verb, feed::Progress, level,
    readers::ReadWrites,
};
use tombolo_edge::{
    ask::{Question, ask_leaves, decode, encode},
    gateway::{CallOptions, Gateway},
    hosts::Route,
    readers::{check_reader_name, register},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tonic::Status;

use super::request;

pub(super) async fn keep_changes(
    gateway: &Gateway,
    message: pb::KeepChangesRequest,
    call: &CallOptions,
) -> Result<(), Status> {
    let watch = message.watch.unwrap_or_default();
    let namespace = gateway.namespace(&watch.namespace, &[Verb::Read], call).await?;
    check_reader_name(&message.reader)?;
    let range = request::decode_range(&watch)?;
    let shards = request::shards_of(&range);
    let watch = request::decode(gateway, &namespace, range, watch)?;
    let topology = gateway.topology();
    if topology.levels.of(topology.region) < level::READERS {
        return Ok(());
    }
    let cursors = watch.start.into_iter().flat_map(|(cursors, _)| cursors);
    let begun = cursors.filter(|(_, cursor)| cursor.progress != Progress::Start);
    let delivered = Vec::from_iter(begun.map(|(shard, cursor)| (shard, cursor.delivered)));
    let mut skipped = BTreeSet::from_iter(topology.regions().iter().map(|region| region.id));
    skipped.retain(|&region| !watch.feed.filter.origins.includes(region));
    let question = KeepPosition {
        // A caller can release only the readers of keys that it may read itself.
        name: format!("{}/{:x}/{}", namespace.id, watch.feed.filter.fingerprint(), message.reader),
        namespace: namespace.id.0,
        position: encode(&(delivered, skipped)),
        release: message.release,
    };
    let leaves = shards.leaves(&topology.splits.map());
    ask_leaves(gateway, leaves, &question, call.deadline).await.all().map(drop)
}

#[derive(Clone, prost::Message)]
pub struct KeepPosition {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint32, tag = "2")]
    namespace: u32,
    /// What was delivered of each shard whose snapshot has begun, and the regions whose writes are not.
    #[prost(bytes = "bytes", tag = "3")]
    position: Bytes,
    #[prost(bool, tag = "4")]
    release: bool,
}

impl Question for KeepPosition {
    const NAME: &'static str = "keep position";
    const ROUTE: Route = Route::Leader;
    type Answer = ();
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<(), Status> {
        gateway.routing.require_leader(shard)?;
        let (delivered, skipped): (Vec<(ShardId, VersionVector)>, BTreeSet<RegionId>) =
            decode(&self.position)?;
        let namespace = NamespaceId(self.namespace);
        let tree = gateway.topology().tree();
        // The token may be from before a split, or from a region that has split first.
        let is_related = |id| tree.is_within(shard.id(), id) || tree.is_within(id, shard.id());
        let related = delivered.into_iter().filter(|(id, _)| is_related(*id));
        let position = related.map(|(_, writes)| writes).reduce(|all, next| all.meet(&next));
        let position = position.unwrap_or_else(|| shard.frontier(namespace));
        let read =
            ReadWrites { positions: [(namespace, position)].into(), reads_all: false, skipped };
        let read = (!self.release).then_some(read);
        register(gateway, shard, &self.name, read, Duration::ZERO, deadline).await
    }
}
