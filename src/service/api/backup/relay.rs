//! Passes on the export of a shard that this node does not serve.

use futures::{StreamExt as _, TryStreamExt as _};
use tombolo_core::ShardId;
use tombolo_proto::v1::{self as pb, backup_service_client::BackupServiceClient};
use tonic::Status;

use super::ExportStream;
use crate::edge::{
    gateway::{CallOptions, Gateway, RetrySafety, with_metadata},
    hosts::Route,
    reason::Reason,
    reply_limit::ReplyLimit,
};

/// Begins the export at a host. No other one can continue it, because each has its own snapshot.
pub(super) async fn export(
    gateway: &Gateway,
    (shard, message): (ShardId, &pb::ExportShardRequest),
    limit: ReplyLimit,
    call: &CallOptions,
) -> Result<ExportStream, Status> {
    let open = |address: String, metadata| async move {
        let mut request = with_metadata(*message, metadata);
        limit.pass_on(&mut request);
        let client = BackupServiceClient::new(gateway.channels().exclusive(&address)?);
        // A record with many concurrent values can have any size.
        client.max_decoding_message_size(usize::MAX).export_shard(request).await
    };
    let call = &CallOptions { retry_safety: RetrySafety::ReadOnly, ..call.clone() };
    let messages = gateway.on_host(shard, Route::AnyHost, call, open).await?.into_inner();
    let with_reason = move |status: Status| {
        if Reason::of(&status).is_some() {
            return status;
        }
        let text =
            format!("the host of shard {shard} has failed during the export: {}", status.message());
        Reason::NoLeader.status(text, &[("shard", shard.to_string())])
    };
    Ok(messages.map_err(with_reason).boxed())
}
