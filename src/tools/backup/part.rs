//! Parts: compressed sequences of messages, which may be encrypted.

use std::marker::PhantomData;

use bytes::{Bytes, BytesMut};
use prost::Message;
use tombolo_proto::v1::ExportShardResponse;

use crate::{BackupError, Identities, PartEntry, Recipients};

/// Size at which a part takes no more messages, before compression.
const FULL_BYTES: usize = 16 << 20;
/// Of a part, compressed or not. It ends with one message, which gRPC limits to 4 GiB.
pub(crate) const PART_BYTES_MAX: u64 = 5 << 30;
const COMPRESSION_LEVEL: i32 = 3;

/// Collects messages until they fill a part.
#[derive(Debug, Default)]
pub struct PartWriter {
    messages: BytesMut,
}

impl PartWriter {
    /// Adds a message. Returns whether the part is full.
    pub fn add(&mut self, message: &impl Message) -> bool {
        // A buffer that grows has room for every message.
        let _ = message.encode_length_delimited(&mut self.messages);
        self.messages.len() >= FULL_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Compresses and encrypts the messages, and begins the next part.
    ///
    /// # Errors
    /// If there is not enough memory.
    pub fn finish(
        &mut self,
        name: String,
        recipients: &Recipients,
    ) -> Result<(PartEntry, Bytes), BackupError> {
        let damaged = |error: std::io::Error| BackupError::Damaged {
            object: name.clone(),
            problem: error.to_string(),
        };
        let compressed =
            zstd::bulk::compress(&self.messages.split(), COMPRESSION_LEVEL).map_err(damaged)?;
        let stored = recipients.encrypt(&name, compressed)?;
        let checksum = blake3::hash(&stored).to_hex().to_string();
        let entry = PartEntry { name, bytes: stored.len() as u64, checksum };
        Ok((entry, stored.into()))
    }
}

/// The messages of a part.
#[derive(Debug)]
pub struct PartReader<M = ExportShardResponse> {
    name: String,
    messages: Bytes,
    message: PhantomData<M>,
}

impl PartReader {
    /// # Errors
    /// If the part is not the one that was written, or `identities` cannot decrypt it. They are `None` if
    /// it is not encrypted.
    pub fn open(
        entry: &PartEntry,
        stored: &[u8],
        identities: Option<&Identities>,
    ) -> Result<Self, BackupError> {
        if blake3::hash(stored).to_hex().as_str() != entry.checksum {
            let problem = "its checksum differs: it is damaged".to_owned();
            return Err(BackupError::Damaged { object: entry.name.clone(), problem });
        }
        Self::unpack(&entry.name, stored, identities)
    }
}

impl<M> PartReader<M> {
    /// The caller has compared the checksum.
    pub(crate) fn unpack(
        name: &str,
        stored: &[u8],
        identities: Option<&Identities>,
    ) -> Result<Self, BackupError> {
        let messages = match identities {
            _ if stored.is_empty() => Ok(Vec::new()),
            Some(keys) => decompress(&keys.decrypt(name, stored)?),
            None => decompress(stored),
        };
        let messages = messages
            .map_err(|problem| BackupError::Damaged { object: name.to_owned(), problem })?;
        Ok(Self { name: name.to_owned(), messages: messages.into(), message: PhantomData })
    }
}

/// Every release writes one frame that states its size, so too large a part is refused before it takes
/// memory.
fn decompress(compressed: &[u8]) -> Result<Vec<u8>, String> {
    let stated = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten();
    let size = stated.filter(|size| *size <= PART_BYTES_MAX).ok_or_else(|| {
        let limit = PART_BYTES_MAX >> 30;
        format!("its size after decompression is unknown, or above the limit of {limit} GiB")
    })?;
    let decoder = zstd::Decoder::with_buffer(compressed).map_err(|error| error.to_string())?;
    tombolo_text::read_from(decoder, size).map_err(|error| error.to_string())
}

impl<M: Message + Default> Iterator for PartReader<M> {
    type Item = Result<M, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.messages.is_empty() {
            return None;
        }
        let message = M::decode_length_delimited(&mut self.messages);
        Some(message.map_err(|error| {
            self.messages.clear();
            BackupError::Damaged { object: self.name.clone(), problem: error.to_string() }
        }))
    }
}

#[cfg(test)]
mod tests {
    use tombolo_proto::v1::{BackupItems, export_shard_response::Body};

    use super::*;

    #[test]
    fn a_part_returns_its_messages_unless_it_is_damaged() {
        let message = |key: &'static [u8]| {
            let items =
                BackupItems { records: vec![Bytes::from_static(key)], ..Default::default() };
            ExportShardResponse { body: Some(Body::Items(items)), ..Default::default() }
        };
        let mut writer = PartWriter::default();
        assert!(!writer.add(&message(b"a")) && !writer.add(&message(b"b")));
        let (entry, compressed) = writer.finish("part".to_owned(), &Recipients::default()).unwrap();
        assert!(writer.is_empty());
        let read = PartReader::open(&entry, &compressed, None).unwrap();
        let read: Vec<_> = read.map(Result::unwrap).collect();
        assert_eq!(read, [message(b"a"), message(b"b")]);

        let mut flipped = compressed.to_vec();
        flipped[3] ^= 1;
        let error = PartReader::open(&entry, &flipped, None).unwrap_err();
        assert_eq!(error.to_string(), "part: its checksum differs: it is damaged");
    }

    #[test]
    fn a_part_that_may_expand_beyond_the_limit_is_damaged() {
        let problem = |stored: &[u8]| {
            let checksum = blake3::hash(stored).to_hex().to_string();
            let entry = PartEntry { name: "part".to_owned(), bytes: stored.len() as u64, checksum };
            match PartReader::open(&entry, stored, None) {
                Err(BackupError::Damaged { problem, .. }) => problem,
                other => panic!("{other:?}"),
            }
        };
        // The magic number of zstd, and a header with a size of eight bytes.
        let header = [0x28, 0xb5, 0x2f, 0xfd, 0xc0, 0];
        let too_large = [&header[..], &(PART_BYTES_MAX + 1).to_le_bytes()].concat();
        let mut stream = zstd::Encoder::new(Vec::new(), 0).unwrap();
        std::io::Write::write_all(&mut stream, &[0; 100]).unwrap();
        let without_size = stream.finish().unwrap();
        for stored in [too_large, without_size] {
            assert!(problem(&stored).contains("the limit of 5 GiB"), "{}", problem(&stored));
        }
        let two_frames = zstd::bulk::compress(&[0; 100], 0).unwrap().repeat(2);
        assert!(problem(&two_frames).contains("larger than the limit"));
    }
}
