//! Checks the conversion of messages from other nodes, for fuzzing: what can be decoded has the same
//! value after it was encoded and decoded again.

use bytes::Bytes;
use openraft::EntryPayload;
use tombolo_proto::internal::v1 as pb;

use crate::types::{
    encode_membership, entry_from_wire, entry_to_wire, log_id_from_wire, log_id_to_wire,
    meta_from_wire, vote_from_wire, vote_to_wire,
};

/// Checks the entries, positions and vote of an append request, and passes each batch of commands
/// to `check_commands`. Returns whether all entries are valid.
///
/// # Panics
/// If one of them has changed.
pub fn check_append(request: pb::AppendRequest, check_commands: fn(Bytes) -> bool) -> bool {
    for entry in request.entries {
        let Ok(entry) = entry_from_wire(entry) else { return false };
        let again = entry_from_wire(entry_to_wire(entry.clone()));
        assert_eq!(again.ok().as_ref(), Some(&entry));
        if let EntryPayload::Normal(commands) = entry.payload
            && !check_commands(commands.0)
        {
            return false;
        }
    }
    for id in [request.prev, request.commit, request.durable].into_iter().flatten() {
        assert_eq!(log_id_to_wire(&log_id_from_wire(id)), id);
    }
    if let Some(vote) = request.vote {
        assert_eq!(vote_to_wire(&vote_from_wire(vote)), vote);
    }
    true
}

/// Checks the metadata of a snapshot. Returns whether it is valid.
///
/// # Panics
/// If it has changed.
pub fn check_snapshot_meta(meta: &pb::SnapshotMeta) -> bool {
    let Ok(decoded) = meta_from_wire(meta) else { return false };
    let again = pb::SnapshotMeta {
        last: decoded.last_log_id.as_ref().map(log_id_to_wire),
        membership: encode_membership(decoded.last_membership.membership()),
        membership_at: decoded.last_membership.log_id().as_ref().map(log_id_to_wire),
        ..Default::default()
    };
    assert_eq!(meta_from_wire(&again).ok(), Some(decoded));
    true
}
