//! Passes on the export of a shard from another node. No other one can continue it, because each has its own snapshot.

use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::timeout_at;
use tombolo_core::{NodeId, ShardId};
use tombolo_edge::{
    gateway::{CallOptions, Gateway, RetrySafety, forwarded_metadata, halfway_to, with_metadata},
    hosts::Route,
    reason::Reason,
    reply_limit::ReplyLimit,
};
use tombolo_proto::v1::{self as pb, backup_service_client::BackupServiceClient};
use tombolo_trace::Stage;
use tonic::{Status, metadata::MetadataMap};

use super::ExportStream;

/// A request for an export.
pub(super) struct Relay<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) shard: ShardId,
    pub(super) message: &'a pb::ExportShardRequest,
    pub(super) limit: ReplyLimit,
    pub(super) call: &'a CallOptions,
}

impl Relay<'_> {
    /// Begins the export at the other node that its pin names. `None` if that fails: any host can then say why, or
    /// replace the pin.
    pub(super) async fn to_pin(&self) -> Option<ExportStream> {
        let pin = self.message.pin.filter(|it| it.shard == self.message.shard)?;
        let (id, topology) = (NodeId(pin.node_id), self.gateway.topology());
        let node = topology.node(id).filter(|_| id != topology.node && !self.call.no_forward)?;
        let stage = tombolo_trace::enter(Stage::Forward);
        let open = self.open(node.client, forwarded_metadata(self.call, &stage));
        timeout_at(halfway_to(self.call.deadline), open).await.ok()?.ok()
    }

    pub(super) async fn to_any_host(&self) -> Result<ExportStream, Status> {
        let call = &CallOptions { retry_safety: RetrySafety::ReadOnly, ..self.call.clone() };
        let open = |address, metadata| self.open(address, metadata);
        self.gateway.routing.on_host(self.shard, Route::AnyHost, call, open).await
    }

    async fn open(&self, address: String, metadata: MetadataMap) -> Result<ExportStream, Status> {
        let (shard, mut request) = (self.shard, with_metadata(*self.message, metadata));
        self.limit.pass_on(&mut request);
        let client = BackupServiceClient::new(self.gateway.routing.channels().exclusive(&address)?);
        // A record with many concurrent values can have any size.
        let messages = client.max_decoding_message_size(usize::MAX).export_shard(request).await?;
        let with_reason = move |status: Status| {
            if Reason::of(&status).is_some() {
                return status;
            }
            let text = format!(
                "the host of shard {shard} has failed during the export: {}",
                status.message()
            );
            Reason::NoLeader.in_shard(text, shard)
        };
        Ok(messages.into_inner().map_err(with_reason).boxed())
    }
}
