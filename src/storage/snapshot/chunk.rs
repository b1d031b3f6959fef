//! The chunks of a snapshot: sorted pairs of one shard, about 1 MiB each, with checksums.
//!
//! A chunk is `version u8`, then pairs of `key length | key | value length | value` (varints). Keys
//! omit the shard's number; the receiver adds it.
//!
//! Source and receiver both compute [`SnapshotTotals`] over all chunks. The transfer is complete
//! when they are equal.

use bytes::Bytes;
use tombolo_core::{
    DecodeError,
    codec::{Reader, Writer},
};

/// Size at which a chunk takes no more pairs; the last pair may exceed it.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_VERSION: u8 = 1;

/// One chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// Counted from 0.
    pub number: u64,
    /// Sorted pairs.
    pub data: Bytes,
    /// CRC-32 of `data`.
    pub crc: u32,
}

/// Totals of a whole snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotTotals {
    /// Number of chunks.
    pub chunks: u64,
    /// Number of pairs.
    pub pairs: u64,
    /// Size of all chunks.
    pub bytes: u64,
    /// CRC-32 chained over the CRC-32 of each chunk.
    pub crc: u32,
}

impl SnapshotTotals {
    /// Adds a chunk.
    pub(crate) fn add(&mut self, pairs: u64, bytes: u64, crc: u32) {
        self.chunks += 1;
        self.pairs += pairs;
        self.bytes += bytes;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.crc.to_le_bytes());
        hasher.update(&crc.to_le_bytes());
        self.crc = hasher.finalize();
    }

    pub(crate) fn encode(&self, writer: &mut Writer) {
        writer.varint(self.chunks);
        writer.varint(self.pairs);
        writer.varint(self.bytes);
        writer.fixed32(self.crc);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            chunks: reader.varint()?,
            pairs: reader.varint()?,
            bytes: reader.varint()?,
            crc: reader.fixed32()?,
        })
    }
}

/// Builds a chunk.
pub(crate) struct ChunkWriter {
    writer: Writer,
    pub(crate) pairs: u64,
}

impl ChunkWriter {
    pub(crate) fn new() -> Self {
        let mut writer = Writer::with_capacity(CHUNK_BYTES + (64 << 10));
        writer.u8(CHUNK_VERSION);
        Self { writer, pairs: 0 }
    }

    pub(crate) fn is_full(&self) -> bool {
        CHUNK_BYTES <= self.writer.as_slice().len()
    }

    /// Appends a pair; `key` without the shard's number.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.writer.bytes(key);
        self.writer.bytes(value);
        self.pairs += 1;
    }

    pub(crate) fn finish(self) -> Bytes {
        self.writer.finish()
    }
}

/// Reads all pairs of a chunk.
///
/// # Errors
/// If the chunk has an unknown version, or ends in the middle of a pair.
pub fn read_chunk(chunk: Bytes) -> Result<Vec<(Bytes, Bytes)>, DecodeError> {
    let mut reader = Reader::new("snapshot chunk", chunk);
    reader.version(CHUNK_VERSION)?;
    let mut pairs = Vec::new();
    while reader.remaining() > 0 {
        pairs.push((reader.bytes()?, reader.bytes()?));
    }
    Ok(pairs)
}
