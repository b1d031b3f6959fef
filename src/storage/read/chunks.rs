//! Copies many small byte strings into few allocations.

use bytes::{Bytes, BytesMut};

const CHUNK_BYTES_MIN: usize = 256;
/// A copy keeps its whole chunk in memory.
const CHUNK_BYTES_MAX: usize = 8 << 10;

#[derive(Default)]
pub(crate) struct Chunks {
    free: BytesMut,
    /// The size of the last chunk. Each is twice as large, so a short read allocates little.
    chunk_bytes: usize,
}

impl Chunks {
    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if CHUNK_BYTES_MAX / 4 < bytes.len() {
            return Bytes::copy_from_slice(bytes);
        }
        if self.free.capacity() < bytes.len() {
            let wanted = 2 * self.chunk_bytes.max(bytes.len());
            self.chunk_bytes = wanted.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
            self.free = BytesMut::with_capacity(self.chunk_bytes);
        }
        self.free.extend_from_slice(bytes);
        self.free.split().freeze()
    }
}
