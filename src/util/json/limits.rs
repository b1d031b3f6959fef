//! The limit on the *parts* of a request: the entries of its lists, and its nested messages.
//!
//! A decoded part takes a hundred times the two bytes that it needs on the wire, so the size of a request does not
//! bound its memory. The reader of JSON and the edge of the gRPC service both count parts while they read. Handlers
//! then check the lower limits of single lists.

use prost_reflect::{FieldDescriptor, MessageDescriptor};

/// The largest valid commit has about 24,000 parts.
pub const PARTS_MAX: usize = 1 << 15;
/// For a page of small records of a backup, and for a cursor in each namespace.
const BACKUP_PARTS_MAX: usize = 1 << 18;

/// The most parts that a request of this type may have.
pub fn parts_max(request: &MessageDescriptor) -> usize {
    match request.name() {
        "ImportShardRequest" | "ExportChangesRequest" => BACKUP_PARTS_MAX,
        _ => PARTS_MAX,
    }
}

/// Whether each value of a field is a part.
pub fn has_parts(field: &FieldDescriptor) -> bool {
    field.is_list() || field.kind().as_message().is_some()
}

/// The message of the refusal.
pub fn too_many_parts(parts_max: usize) -> String {
    format!("the request has more than {parts_max} list entries and nested messages; split it")
}
