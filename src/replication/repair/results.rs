//! Passes on the results of requests in a repair ([`tombolo_core::command::Trail`]).

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, RequestId, VersionVector,
    codec::{Codec, DecodeError, Reader, Writer},
    command::RequestResult,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::Shard;
use tombolo_storage::StorageError;

use crate::{config::HEARTBEAT_INTERVAL, wire};

/// A page becomes one log entry of the receiver.
const PAGE_BYTES: usize = 64 << 10;

/// Calls `send`, until it returns `false`, with the results of the writes between two frontiers.
pub(super) fn each_page(
    (shard, namespace): (&Shard, NamespaceId),
    (known, frontier): (&VersionVector, &VersionVector),
    mut send: impl FnMut(pb::RepairRest) -> bool,
) -> Result<(), StorageError> {
    if known.covers_all(frontier) {
        return Ok(());
    }
    let mut send = |results: Vec<Bytes>| {
        send(pb::RepairRest { checksum: wire::checksum(&results), results, ..Default::default() })
    };
    let (mut page, mut bytes, mut sent_at) = (Vec::new(), 0, Instant::now());
    shard.store().each_request_result(|request, result| {
        if result.is_lacking(namespace, known, frontier) {
            let entry = (request, result);
            let encoded = Writer::exact(|writer| entry.encode(writer));
            bytes += encoded.len();
            page.push(encoded);
        }
        // The receiver gives up on a silent source.
        if bytes < PAGE_BYTES && sent_at.elapsed() < HEARTBEAT_INTERVAL {
            return true;
        }
        let is_open = send(std::mem::take(&mut page));
        (bytes, sent_at) = (0, Instant::now());
        is_open
    })?;
    if !page.is_empty() {
        send(page);
    }
    Ok(())
}

pub(super) fn decode(encoded: Bytes) -> Result<(RequestId, RequestResult), DecodeError> {
    let mut reader = Reader::new("result in a repair", encoded);
    let entry = Codec::decode(&mut reader)?;
    reader.finish().map(|()| entry)
}
