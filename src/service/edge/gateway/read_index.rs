//! The call for a read index. Those to one node share a stream, so a scan of many shards sends each node one message.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::{Shard, catalog::Node};
use tonic::{Response, Status, metadata::MetadataMap};

use super::{Gateway, with_metadata};
use crate::{
    ask::{Question, decode_answer, unreadable},
    reason::Reason,
};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Only the leader answers it.
#[derive(Clone, prost::Message)]
pub struct ReadIndex {}

impl ReadIndex {
    /// Also lets the followers apply that index at once.
    pub async fn of(
        gateway: &Gateway,
        shard: &Shard,
    ) -> Result<internal::ReadIndexResponse, Status> {
        let deadline = Instant::now() + TIMEOUT;
        let revision = gateway.read_latest(shard, NamespaceId::CATALOG, deadline).await?;
        shard.group().announce(revision.index);
        Ok(internal::ReadIndexResponse { term: revision.term, index: revision.index })
    }
}

impl Question for ReadIndex {
    const NAME: &'static str = "read index";
    const INCLUDES_CATALOG: bool = true;
    type Answer = internal::ReadIndexResponse;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        _: Instant,
    ) -> Result<Self::Answer, Status> {
        Self::of(gateway, shard).await
    }
}

impl Gateway {
    /// A call that is sent when it is first polled. Only a call of its own can carry metadata.
    pub(super) fn read_index_call(
        &self,
        leader: Node,
        shard: ShardId,
        metadata: MetadataMap,
    ) -> Result<impl Future<Output = Result<internal::ReadIndexResponse, Status>> + use<>, Status>
    {
        let channels = &self.routing.channels;
        let (channel, streams) = (channels.get(&leader.raft)?, channels.read_indexes.clone());
        let identity = Some(self.routing.identity_to(leader.id));
        Ok(async move {
            if metadata.is_empty() {
                let question = internal::AskShardsRequest {
                    identity: identity.clone(),
                    name: ReadIndex::NAME.to_owned(),
                    shards: vec![shard.0.into()],
                    ..Default::default()
                };
                let (channel, deadline) = (|| Ok(channel.clone()), Instant::now() + TIMEOUT);
                let answers = streams.send(&leader.raft, channel, question, deadline).await;
                match answers.ok().and_then(|mut answers| answers.pop()).map(decode_answer) {
                    Some(Ok(answer)) => return Message::decode(answer).map_err(|_| unreadable()),
                    Some(Err(status)) if Reason::of(&status) != Some(Reason::ShardSplit) => {
                        return Err(status);
                    }
                    // A sealed shard answers no question, and a node that drains closes the stream. Both may still lead.
                    Some(Err(_)) | None => {}
                }
            }
            let request = internal::ReadIndexRequest { identity, group: shard.0.into() };
            let mut client = NodeServiceClient::new(channel);
            client.read_index(with_metadata(request, metadata)).await.map(Response::into_inner)
        })
    }
}
