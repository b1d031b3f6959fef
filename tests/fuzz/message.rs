//! Messages of other nodes and regions, which are protobuf messages with encoded parts. The first
//! byte of an input selects the type of the message.

use bytes::Bytes;
use prost::Message;
use tombolo_consensus::testing::{check_append, check_snapshot_meta};
use tombolo_proto::internal::v1 as pb;
use tombolo_replication::testing::{
    check_pull_request, check_pull_response, check_repair_request, check_repair_response,
};
use tombolo_storage::read_chunk;

use crate::{data, split_selector};

/// A message of another region, with the changes, records and ledger entries in it.
pub(crate) fn link(input: Bytes) -> bool {
    match split_selector(input) {
        Some((b'p', message)) => check(message, check_pull_request),
        Some((b'P', message)) => check(message, check_pull_response),
        Some((b'r', message)) => check(message, check_repair_request),
        Some((b'R', message)) => check(message, check_repair_response),
        _ => false,
    }
}

/// A message of a Raft leader: log entries with their commands, or a part of a snapshot.
pub(crate) fn raft(input: Bytes) -> bool {
    match split_selector(input) {
        Some((b'a', message)) => check(message, |append| check_append(append, data::command)),
        Some((b'm', message)) => check(message, |meta| check_snapshot_meta(&meta)),
        Some((b'c', message)) => {
            check(message, |chunk: pb::SnapshotChunk| read_chunk(chunk.block).is_ok())
        }
        _ => false,
    }
}

fn check<M: Message + Default>(message: Bytes, is_valid: fn(M) -> bool) -> bool {
    M::decode(message).is_ok_and(is_valid)
}
