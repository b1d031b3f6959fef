//! The encoding of records in a segment.
//!
//! ```text
//! len u32 | crc32 u32 | kind u8 | version u8 | flags u16 | group u64 | index u64 | term u64
//!     | node u64 | payload
//! ```
//!
//! Little-endian; a header of 44 bytes, then the payload of `len` bytes. The CRC covers everything
//! after itself and starts from `salt ^ len`. The salt differs for each use of a segment file, and
//! a CRC is injective in its start value, so a frame left over from an earlier use is never valid.
//!
//! In an encrypted segment, the payload of an entry is `ciphertext | tag 16 | nonce 12`. The tag also
//! covers the header from `kind` on. Other frames have no user data, and stay readable.
//!
//! Frames are grouped in *batches*, the unit of writing and syncing: a batch starts with a `Batch`
//! frame, which contains its own offset and the batch's length, and is zero-padded to a multiple of
//! 8 bytes.
//!
//! The second frame of a batch has its *summary*: `group u64 | term u64 | node u64 | index u64` for each
//! group whose log gets another end, with an upper bound of it. That is the payload of a `Committed` frame
//! which changes nothing, because earlier releases ignore such a payload.
//!
//! Not here: the valid order of frames (`replay`), the placement of batches (`writer`).

use std::collections::BTreeMap;

use tombolo_encryption::{Damaged, RecordCipher, TRAILER_BYTES};

use crate::types::{LogId, Vote};

/// Size of a frame without its payload.
pub(crate) const HEADER_BYTES: usize = 44;
/// Batches start at multiples of this offset.
pub(crate) const BATCH_ALIGN: usize = 8;
/// Flag of a `Batch` frame: it contains the state of every group.
pub(crate) const FLAG_CHECKPOINT: u16 = 1;
/// Payload size of a `State` frame.
pub(crate) const STATE_BYTES: usize = 97;

const VERSION: u8 = 1;
/// Flag of `Truncate` and `Committed`: the frame has an entry id. Flag of `Vote`: the vote is
/// committed.
const FLAG_SET: u16 = 1;
/// Flag of `Committed`: the payload is a summary.
const FLAG_SUMMARY: u16 = 2;
/// The size of a group's number with an entry id.
const GROUP_ID_BYTES: usize = 32;

/// In a summary: any of the group's entries may have changed.
pub(crate) const ANY_ENTRY: LogId = LogId { term: u64::MAX, node: u64::MAX, index: u64::MAX };

/// An entry id for each of some groups.
pub(crate) type Summary = BTreeMap<u64, LogId>;

pub(crate) fn encode_summary(buf: &mut Vec<u8>, ids: impl IntoIterator<Item = (u64, LogId)>) {
    for (group, LogId { term, node, index }) in ids {
        for number in [group, term, node, index] {
            buf.extend_from_slice(&number.to_le_bytes());
        }
    }
}

pub(crate) fn decode_summary(bytes: &[u8]) -> Summary {
    bytes.chunks_exact(GROUP_ID_BYTES).map(|it| (u64_at(it, 0), get_id(&it[8..]))).collect()
}

/// The type of a record. The numbers are stored on disk: never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Starts a batch.
    Batch = 1,
    /// Appends an entry to its group's log.
    Entry = 2,
    /// Saves a vote.
    Vote = 3,
    /// Removes all entries after the given one.
    Truncate = 4,
    /// Removes all entries up to and including the given one.
    Purge = 5,
    /// Saves the commit position.
    Committed = 6,
    /// A checkpoint: the state of a group, without its entries, at the start of this segment.
    State = 7,
    /// A copy of a live entry, from an old segment that is to be recycled, or from another node.
    Moved = 8,
}

impl Kind {
    pub(crate) fn is_entry(self) -> bool {
        matches!(self, Self::Entry | Self::Moved)
    }

    fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Batch),
            2 => Some(Self::Entry),
            3 => Some(Self::Vote),
            4 => Some(Self::Truncate),
            5 => Some(Self::Purge),
            6 => Some(Self::Committed),
            7 => Some(Self::State),
            8 => Some(Self::Moved),
            _ => None,
        }
    }
}

/// A decoded record, or one to be encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: Kind,
    pub(crate) flags: u16,
    pub(crate) group: u64,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) payload: &'a [u8],
}

/// The reason bytes are not a valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameError {
    /// The frame is incomplete.
    Short,
    /// The checksum does not match: the frame is damaged, torn, or left over from an earlier use of
    /// the file.
    Checksum,
    /// The checksum matches, but the format is that of a newer release.
    Unknown { kind: u8, version: u8 },
}

impl<'a> Frame<'a> {
    pub(crate) fn plain(kind: Kind, group: u64, id: LogId) -> Self {
        let LogId { term, node, index } = id;
        Self { kind, flags: FLAG_SET, group, index, term, node, payload: &[] }
    }

    pub(crate) fn optional(kind: Kind, group: u64, id: Option<LogId>) -> Self {
        match id {
            Some(id) => Self::plain(kind, group, id),
            None => Self { kind, flags: 0, group, index: 0, term: 0, node: 0, payload: &[] },
        }
    }

    pub(crate) fn vote(group: u64, vote: Vote) -> Self {
        let flags = if vote.committed { FLAG_SET } else { 0 };
        let id = LogId { term: vote.term, node: vote.node, index: 0 };
        Self { flags, ..Self::plain(Kind::Vote, group, id) }
    }

    /// `committed` is the present commit position of any group.
    pub(crate) fn summary(group: u64, committed: Option<LogId>, payload: &'a [u8]) -> Self {
        let frame = Self::optional(Kind::Committed, group, committed);
        Self { flags: frame.flags | FLAG_SUMMARY, payload, ..frame }
    }

    pub(crate) fn as_summary(&self) -> Option<Summary> {
        let is_summary = self.kind == Kind::Committed && self.flags & FLAG_SUMMARY != 0;
        is_summary.then(|| decode_summary(self.payload))
    }

    /// The size of a decoded frame on disk.
    pub(crate) fn len(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }

    pub(crate) fn id(&self) -> LogId {
        LogId { term: self.term, node: self.node, index: self.index }
    }

    pub(crate) fn optional_id(&self) -> Option<LogId> {
        (self.flags & FLAG_SET != 0).then(|| self.id())
    }

    pub(crate) fn as_vote(&self) -> Vote {
        Vote { term: self.term, node: self.node, committed: self.flags & FLAG_SET != 0 }
    }
}

/// Appends the frame to `buf`. The payload is shorter than 4 GiB, which the limit on entries
/// ensures.
pub(crate) fn encode(buf: &mut Vec<u8>, salt: u32, frame: &Frame<'_>) {
    encode_with(buf, salt, frame, None);
}

/// Like [`encode`], but encrypts the payload of an entry if there is a cipher.
pub(crate) fn encode_with(
    buf: &mut Vec<u8>,
    salt: u32,
    frame: &Frame<'_>,
    cipher: Option<&RecordCipher>,
) {
    let (start, size) = (buf.len(), encoded_len(frame, cipher));
    let len = u32::try_from(size - HEADER_BYTES).unwrap_or(u32::MAX);
    let mut header = [0; HEADER_BYTES];
    header[0..4].copy_from_slice(&len.to_le_bytes());
    header[8] = frame.kind as u8;
    header[9] = VERSION;
    header[10..12].copy_from_slice(&frame.flags.to_le_bytes());
    header[12..20].copy_from_slice(&frame.group.to_le_bytes());
    header[20..28].copy_from_slice(&frame.index.to_le_bytes());
    header[28..36].copy_from_slice(&frame.term.to_le_bytes());
    header[36..44].copy_from_slice(&frame.node.to_le_bytes());
    buf.reserve(size);
    buf.extend_from_slice(&header);
    buf.extend_from_slice(frame.payload);
    if let Some(cipher) = cipher.filter(|_| frame.kind.is_entry()) {
        let trailer = cipher.encrypt(&header[8..], &mut buf[start + HEADER_BYTES..]);
        buf.extend_from_slice(&trailer);
    }
    let crc = checksum(salt ^ len, &buf[start + 8..]);
    buf[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
}

/// The number of bytes that [`encode_with`] appends.
pub(crate) fn encoded_len(frame: &Frame<'_>, cipher: Option<&RecordCipher>) -> usize {
    let trailer = if cipher.is_some() && frame.kind.is_entry() { TRAILER_BYTES } else { 0 };
    HEADER_BYTES + frame.payload.len() + trailer
}

/// Decrypts the payload of the entry whose frame is `bytes`, in place, and returns it.
pub(crate) fn decrypt<'a>(bytes: &'a mut [u8], cipher: &RecordCipher) -> Result<&'a [u8], Damaged> {
    let (header, record) = bytes.split_at_mut_checked(HEADER_BYTES).ok_or(Damaged)?;
    cipher.decrypt(&header[8..], record)
}

/// Finds the valid frames at any offsets, and returns them with these.
pub(crate) fn find_all(bytes: &[u8], salt: u32) -> Vec<(usize, Frame<'_>)> {
    // A value can imitate the headers of long frames. Those are checked only until this is used up.
    let mut budget = bytes.len().saturating_mul(16);
    let (mut found, mut end) = (Vec::new(), 0);
    for at in memchr::memchr_iter(VERSION, bytes.get(9..).unwrap_or_default()) {
        let rest = &bytes[at..];
        if at < end || Kind::from_code(rest[8]).is_none() {
            continue;
        }
        let len = usize::try_from(u32_at(rest, 0)).unwrap_or(usize::MAX);
        if len > budget.max(STATE_BYTES) {
            continue;
        }
        match decode(rest, salt) {
            Ok(frame) => {
                end = at + frame.len();
                found.push((at, frame));
            }
            Err(FrameError::Short) => {}
            Err(_) => budget = budget.saturating_sub(len),
        }
    }
    found
}

/// Decodes the frame at the start of `bytes`. Never panics on invalid input.
pub(crate) fn decode(bytes: &[u8], salt: u32) -> Result<Frame<'_>, FrameError> {
    if bytes.len() < HEADER_BYTES {
        return Err(FrameError::Short);
    }
    let len = u32_at(bytes, 0);
    let end = HEADER_BYTES + usize::try_from(len).unwrap_or(usize::MAX - HEADER_BYTES);
    let Some(body) = bytes.get(8..end) else { return Err(FrameError::Short) };
    if checksum(salt ^ len, body) != u32_at(bytes, 4) {
        return Err(FrameError::Checksum);
    }
    let (Some(kind), VERSION) = (Kind::from_code(bytes[8]), bytes[9]) else {
        return Err(FrameError::Unknown { kind: bytes[8], version: bytes[9] });
    };
    Ok(Frame {
        kind,
        flags: u16::from_le_bytes([bytes[10], bytes[11]]),
        group: u64_at(bytes, 12),
        index: u64_at(bytes, 20),
        term: u64_at(bytes, 28),
        node: u64_at(bytes, 36),
        payload: &bytes[HEADER_BYTES..end],
    })
}

/// Pads the batch in `buf`, and writes its header over the first bytes.
pub(crate) fn finish_batch(
    buf: &mut Vec<u8>,
    salt: u32,
    offset: u64,
    frames: u64,
    checkpoint: bool,
) {
    buf.resize(buf.len().next_multiple_of(BATCH_ALIGN), 0);
    let id = LogId { term: frames, node: 0, index: buf.len() as u64 };
    let flags = if checkpoint { FLAG_CHECKPOINT } else { 0 };
    let mut header = Vec::with_capacity(HEADER_BYTES);
    encode(&mut header, salt, &Frame { flags, ..Frame::plain(Kind::Batch, offset, id) });
    buf[..HEADER_BYTES].copy_from_slice(&header);
}

/// Decodes the batch header at the start of `bytes`, if it is valid and belongs at `offset`.
pub(crate) fn decode_batch(bytes: &[u8], salt: u32, offset: u64) -> Option<Frame<'_>> {
    // Cheap tests first: the search after a damaged tail runs this at every 8th byte.
    if bytes.len() < HEADER_BYTES || bytes[8] != Kind::Batch as u8 || u64_at(bytes, 12) != offset {
        return None;
    }
    let frame = decode(bytes, salt).ok()?;
    (frame.index >= HEADER_BYTES as u64 && frame.payload.is_empty()).then_some(frame)
}

/// The state of a group, without its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateRecord {
    /// Index of the oldest entry, or of the next one if the log is empty.
    pub(crate) first: u64,
    pub(crate) purged: Option<LogId>,
    /// The newest entry; `None` if the log is empty.
    pub(crate) last: Option<LogId>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
}

impl StateRecord {
    pub(crate) fn encode(&self) -> [u8; STATE_BYTES] {
        let mut out = [0; STATE_BYTES];
        out[1..9].copy_from_slice(&self.first.to_le_bytes());
        for (slot, id) in [self.purged, self.last, self.committed].into_iter().enumerate() {
            if let Some(id) = id {
                out[0] |= 1 << slot;
                put_id(&mut out[9 + slot * 24..33 + slot * 24], id);
            }
        }
        if let Some(vote) = self.vote {
            out[0] |= 8 | if vote.committed { 16 } else { 0 };
            out[81..89].copy_from_slice(&vote.term.to_le_bytes());
            out[89..97].copy_from_slice(&vote.node.to_le_bytes());
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != STATE_BYTES {
            return None;
        }
        let id =
            |slot: usize| (bytes[0] & (1 << slot) != 0).then(|| get_id(&bytes[9 + slot * 24..]));
        let vote = (bytes[0] & 8 != 0).then(|| Vote {
            term: u64_at(bytes, 81),
            node: u64_at(bytes, 89),
            committed: bytes[0] & 16 != 0,
        });
        Some(Self { first: u64_at(bytes, 1), purged: id(0), last: id(1), vote, committed: id(2) })
    }
}

fn put_id(out: &mut [u8], id: LogId) {
    out[0..8].copy_from_slice(&id.term.to_le_bytes());
    out[8..16].copy_from_slice(&id.node.to_le_bytes());
    out[16..24].copy_from_slice(&id.index.to_le_bytes());
}

fn get_id(bytes: &[u8]) -> LogId {
    LogId { term: u64_at(bytes, 0), node: u64_at(bytes, 8), index: u64_at(bytes, 16) }
}

pub(crate) fn checksum(start: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(start);
    hasher.update(bytes);
    hasher.finalize()
}

/// Panics if `bytes` is too short.
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let mut out = [0; 4];
    out.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_le_bytes(out)
}

/// Panics if `bytes` is too short.
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let mut out = [0; 8];
    out.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample(payload: &[u8]) -> Frame<'_> {
        Frame { kind: Kind::Entry, flags: 1, group: 2, index: 3, term: 4, node: 5, payload }
    }

    #[test]
    fn a_frame_with_another_salt_is_invalid() {
        let mut buf = Vec::new();
        encode(&mut buf, 7, &sample(b"hello"));
        assert_eq!(decode(&buf, 7), Ok(sample(b"hello")));
        for salt in (0..100_000).filter(|salt| *salt != 7) {
            assert_eq!(decode(&buf, salt), Err(FrameError::Checksum));
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let mut buf = Vec::new();
        encode(&mut buf, 7, &sample(b"hello"));
        for bit in 0..buf.len() * 8 {
            buf[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&buf, 7).is_err(), "bit {bit}");
            buf[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn a_frame_with_an_unknown_version_is_not_reported_as_damaged() {
        let mut buf = Vec::new();
        encode(&mut buf, 7, &sample(b""));
        buf[9] = 2;
        let crc = checksum(7, &buf[8..]);
        buf[4..8].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(decode(&buf, 7), Err(FrameError::Unknown { kind: 2, version: 2 }));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
            salt: u32,
        ) {
            let _ = decode(&bytes, salt);
            let _ = decode_batch(&bytes, salt, 0);
            let _ = find_all(&bytes, salt);
            let _ = decode_summary(&bytes);
            let _ = StateRecord::decode(&bytes);
        }

        #[test]
        fn state_records_round_trip(
            first: u64,
            ids: [Option<(u64, u64, u64)>; 3],
            vote: Option<(u64, u64, bool)>,
        ) {
            let [purged, last, committed] =
                ids.map(|id| id.map(|(term, node, index)| LogId { term, node, index }));
            let vote = vote.map(|(term, node, committed)| Vote { term, node, committed });
            let record = StateRecord { first, purged, last, vote, committed };
            prop_assert_eq!(StateRecord::decode(&record.encode()), Some(record));
        }
    }
}
