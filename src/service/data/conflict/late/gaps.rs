//! Counts the gaps of shards that a split has created. A child inherits the gaps of its parent, but finds
//! only the writes of its own keys in them, so it cannot tell alone how many are missing.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    ShardId,
    codec::{Codec, Reader, Writer},
    split::WriteSet,
};
use tombolo_edge::{
    ask::{Question, ask_leaves, unreadable},
    gateway::Gateway,
};
use tombolo_shard::Shard;
use tombolo_tasks::blocking;
use tonic::Status;

use super::Source;

/// Asks for the gaps of a shard, as an encoded [`WriteSet`].
#[derive(Clone, prost::Message)]
pub struct LateGaps {
    #[prost(uint32, tag = "1")]
    namespace: u32,
}

impl Question for LateGaps {
    const NAME: &'static str = "gaps of late writes";
    type Answer = Bytes;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        let (id, replica) = (namespace.id, shard.clone());
        let gaps = blocking(move || Source::new(&replica, &namespace).map(|it| it.gaps)).await;
        let gaps = gaps.map_err(|error| gateway.status(error))?;
        gateway.check_still_held(shard, id)?;
        let mut writes = WriteSet::default();
        for &(actor, after, last) in gaps.ranges() {
            writes.add(gateway.topology().tree(), &shard.write_range(id, actor, after, last));
        }
        Ok(Writer::exact(|writer| writes.encode(writer)))
    }
}

/// The number of distinct writes in the gaps of these shards.
pub(super) async fn count(
    gateway: &Gateway,
    namespace: u32,
    shards: Vec<ShardId>,
    deadline: Instant,
) -> Result<u64, Status> {
    let answers = ask_leaves(gateway, shards, &LateGaps { namespace }, deadline).await;
    let mut all = WriteSet::default();
    for bytes in answers.all()?.into_values() {
        all.join(WriteSet::decode(&mut Reader::new("gaps", bytes)).map_err(|_| unreadable())?);
    }
    Ok(all.count())
}
