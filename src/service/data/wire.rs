//! Records and feeds in the messages between the nodes of a region.

use bytes::Bytes;
use tombolo_core::codec::{Codec, Reader};
pub(crate) use tombolo_edge::ask::encode as pack;
use tombolo_edge::reason::Reason;
use tonic::Status;

/// Copies the bytes, so that the value does not keep the rest of its message in memory.
pub(crate) fn unpack<T: Codec>(bytes: &[u8]) -> Result<T, Status> {
    let mut reader = Reader::new("message of another node", Bytes::copy_from_slice(bytes));
    let value = T::decode(&mut reader).and_then(|value| reader.finish().map(|()| value));
    value.map_err(|error| Reason::Internal.status(error.to_string(), &[]))
}
