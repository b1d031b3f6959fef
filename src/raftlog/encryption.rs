//! The keys of an encrypted log.
//!
//! Each use of a segment file has its own random key, which a data key encrypts in the segment's header.
//! It encrypts the payload of each entry with AES-GCM (`frame`). Nonces are random, because offsets are
//! written again after a torn tail. The largest segment has fewer than 2²⁴ entries, and a key may have 2³².
//!
//! Checksums cover the ciphertext, so recovery decrypts no entry.

use std::path::Path;

use tombolo_encryption::{DataKeyId, FileKey, Keyring, RecordCipher, TRAILER_BYTES};

use crate::{
    LogError,
    frame::{self, HEADER_BYTES},
    segment::SegmentHeader,
};

/// The key of an open segment. The keyring keeps its data key for as long as this exists, which is until
/// the removal of the segment is durable.
#[derive(Debug)]
pub(crate) struct SegmentKey {
    file_key: FileKey,
    pub(crate) cipher: RecordCipher,
}

impl SegmentKey {
    pub(crate) fn generate(keyring: &Keyring) -> Self {
        Self::new(FileKey::generate(keyring))
    }

    /// Decrypts the key in the header of the segment at `path`, whose checksums match.
    pub(crate) fn open(
        stored: Option<&[u8]>,
        keyring: Option<&Keyring>,
        path: &Path,
    ) -> Result<Option<Self>, LogError> {
        match (stored, keyring) {
            (None, None) => Ok(None),
            (Some(_), None) => Err(LogError::Encrypted { file: path.to_owned() }),
            (None, Some(_)) => Err(LogError::NotEncrypted { file: path.to_owned() }),
            (Some(stored), Some(keyring)) => FileKey::from_header(keyring, stored)
                .map(|key| Some(Self::new(key)))
                .map_err(|_| LogError::WrongKeyring { file: path.to_owned() }),
        }
    }

    fn new(file_key: FileKey) -> Self {
        Self { cipher: file_key.record_cipher(), file_key }
    }

    /// The encrypted key, for the segment's header.
    pub(crate) fn stored(&self) -> &[u8] {
        self.file_key.header()
    }

    pub(crate) fn data_key(&self) -> DataKeyId {
        self.file_key.data_key()
    }
}

/// The size of an entry's frame, without the payload.
pub(crate) fn entry_overhead(keyring: Option<&Keyring>) -> usize {
    HEADER_BYTES + keyring.map_or(0, |_| TRAILER_BYTES)
}

/// Returns all that the keyring reveals of a segment or spare: the payloads of its entries, including
/// purged ones and those behind a torn batch. `None` if the file has no header that the keyring decrypts.
///
/// For searches that prove that data has left the disk.
pub fn decrypt_segment(keyring: &Keyring, file: &[u8]) -> Option<Vec<u8>> {
    let (header, stored) = SegmentHeader::decode(file, Path::new("")).ok()?;
    let cipher = FileKey::from_header(keyring, stored?).ok()?.record_cipher();
    let (mut payloads, frames) = (Vec::new(), frame::find_all(file, header.salt()));
    for (at, frame) in frames.iter().filter(|(_, frame)| frame.kind.is_entry()) {
        let mut bytes = file[*at..at + frame.len()].to_vec();
        payloads.extend_from_slice(frame::decrypt(&mut bytes, &cipher).unwrap_or_default());
    }
    Some(payloads)
}
