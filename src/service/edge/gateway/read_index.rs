//! The calls for a read index. Most travel between the Raft groups (`consensus/reads.rs`).

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{NamespaceId, NodeId};
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::{ReadError, Revision, Shard};
use tombolo_trace::Stage;
use tonic::{Status, metadata::MetadataMap};

use super::{Gateway, with_metadata};
use crate::{ask::Question, reason::Reason, routing::leader_is_late};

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

/// Nodes of release 0.6 ask it.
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
    /// Asks the leader for a read index, once.
    pub async fn read_index_from(
        &self,
        leader: NodeId,
        shard: &Shard,
        metadata: MetadataMap,
        deadline: Instant,
    ) -> Result<Revision, Status> {
        let _stage = tombolo_trace::enter(Stage::ReadIndex);
        let call = async {
            if metadata.is_empty() {
                match shard.group().read_index().await {
                    Ok(barrier) => return Ok((barrier.term, barrier.index)),
                    // The other call gets the reason, such as a split.
                    Err(ReadError::NotLeader { leader: Some(_) }) => {}
                    Err(_) => return Err(self.routing.no_leader(shard)),
                }
            }
            let response = Box::pin(self.call_for_read_index(leader, shard, metadata)).await?;
            Ok((response.term, response.index))
        };
        // Cancellation safe: the call only reads. A slow leader is awaited, because the next attempt
        // would take as long.
        tokio::select! {
            biased;
            answer = call => answer.map(|(term, index)| Revision { shard: shard.id(), term, index }),
            _ = tokio::time::timeout_at(deadline, shard.wait_silent(leader)) => Err(leader_is_late()),
        }
    }

    async fn call_for_read_index(
        &self,
        leader: NodeId,
        shard: &Shard,
        metadata: MetadataMap,
    ) -> Result<internal::ReadIndexResponse, Status> {
        let unknown = || Reason::NodeNotFound.status(format!("node {leader} is unknown"), &[]);
        let node = self.topology().node(leader).ok_or_else(unknown)?;
        let identity = Some(self.routing.identity_to(leader));
        let request = internal::ReadIndexRequest { identity, group: shard.id().0.into() };
        let mut client = NodeServiceClient::new(self.routing.channels.get(&node.raft)?);
        Ok(client.read_index(with_metadata(request, metadata)).await?.into_inner())
    }
}
