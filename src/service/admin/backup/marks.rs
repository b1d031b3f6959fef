//! The marks of reviewed conflicts in a backup. They follow the ledger.

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId,
    codec::{Codec, Reader, Writer},
    ledger::Mark,
};
use tombolo_edge::gateway::Gateway;
use tombolo_proto::v1::{self as pb, export_shard_response::Body};
use tombolo_shard::Shard;
use tonic::Status;

/// Less than 1 MiB.
const MARKS_PER_MESSAGE: usize = 16_384;

/// Returns false if the caller has gone.
pub(super) fn export(
    gateway: &Gateway,
    shard: &Shard,
    namespace: NamespaceId,
    send: &mut impl FnMut(Body) -> bool,
) -> Result<bool, Status> {
    let size = shard.store().ledger_sizes().remove(&namespace).unwrap_or_default();
    if size.marks_digest == 0 {
        return Ok(true);
    }
    let mut marks = Vec::new();
    let read = shard.store().each_conflict(namespace, HybridTime::ZERO, None, |entry, head| {
        if head.mark() != Mark::default() {
            marks.push(Writer::exact(|writer| (entry.id, head.mark()).encode(writer)));
        }
        true
    });
    read.map_err(|error| gateway.status(error.into()))?;
    let items = |marks: &[Bytes]| pb::BackupItems { marks: marks.to_vec(), ..Default::default() };
    Ok(marks.chunks(MARKS_PER_MESSAGE).map(items).map(Body::Items).all(send))
}

pub(super) async fn import(
    gateway: &Gateway,
    shard: &Shard,
    namespace: NamespaceId,
    marks: Vec<Bytes>,
) -> Result<(), Status> {
    if marks.is_empty() {
        return Ok(());
    }
    let marks = super::decode(marks, |bytes| Codec::decode(&mut Reader::new("mark", bytes)))?;
    let merged = shard.merge_marks(namespace, marks.into_iter().collect()).await;
    merged.map(drop).map_err(|error| gateway.status(error))
}
