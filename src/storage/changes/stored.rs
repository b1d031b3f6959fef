//! The values of a change log: single changes, and chunks of consecutive ones.
//!
//! A value begins with its version and its *log end*: the number of bytes that the log had received
//! up to and including its last change, counting [`HEADER_BYTES`] for each. So the size of any part
//! of a log is a difference.
//!
//! The key has the first sequence number of the value's *last* change. So deleting the keys up to a
//! sequence number deletes no later change, wherever chunks end. The first chunk may still contain
//! trimmed changes.
//!
//! A change from which an erasure has removed something begins with one more byte, and keeps its log end.

use bytes::Bytes;
use tombolo_core::{
    Change, DecodeError,
    codec::{Reader, Writer},
    erasure::Erased,
};

use crate::blobs;

/// The header is followed by the change.
const SINGLE_VERSION: u8 = 1;
/// The header is followed by the first sequence number, length and bytes of each change.
const CHUNK_VERSION: u8 = 2;
/// Precede an erased change. No change begins with them.
const WITHOUT_VALUES: u8 = 0xe0;
const WITHOUT_KEYS: u8 = 0xe3;
/// Length of the header: version and log end.
pub(crate) const HEADER_BYTES: usize = 9;
/// Upper bound of what a chunk adds to a change: two varints.
const FRAME_BYTES_MAX: usize = 12;
/// Chunks stay below the size of blobs: the space of a trimmed log is then freed with its tables.
const CHUNK_BYTES_MAX: usize = blobs::VALUE_BYTES_MIN - 1;

/// A change in a log.
#[derive(Clone, Debug)]
pub(crate) struct Logged {
    pub(crate) first_seq: u64,
    /// The log end after it.
    pub(crate) end: u64,
    pub(crate) encoded: Bytes,
}

impl Logged {
    pub(crate) fn erased(&self) -> Option<Erased> {
        match self.encoded.first() {
            Some(&WITHOUT_VALUES) => Some(Erased::Values),
            Some(&WITHOUT_KEYS) => Some(Erased::Keys),
            _ => None,
        }
    }

    /// Returns what it adds to the size of the log.
    pub(crate) fn size(&self) -> u64 {
        (HEADER_BYTES + self.encoded.len()) as u64
    }

    /// Returns the log end before it.
    pub(crate) fn start(&self) -> u64 {
        self.end.saturating_sub(self.size())
    }
}

pub(crate) fn encode_erased(change: &Change, erased: Erased) -> Bytes {
    let mark = match erased {
        Erased::Values => WITHOUT_VALUES,
        Erased::Keys => WITHOUT_KEYS,
    };
    [&[mark], &change.to_bytes()[..]].concat().into()
}

/// Encodes consecutive changes, in chunks if `is_packed`. Calls `put` with the sequence number for
/// each key, and the value.
pub(crate) fn encode(mut changes: &[Logged], is_packed: bool, mut put: impl FnMut(u64, Bytes)) {
    while !changes.is_empty() {
        let mut bytes = HEADER_BYTES;
        let fitting = changes.iter().take_while(|change| {
            let with_it = bytes + FRAME_BYTES_MAX + change.encoded.len();
            let fits = is_packed && with_it <= CHUNK_BYTES_MAX;
            bytes = if fits { with_it } else { bytes };
            fits
        });
        let count = fitting.count();
        let (chunk, rest) = changes.split_at(count.max(1));
        let last = &chunk[chunk.len() - 1];
        let mut writer = Writer::with_capacity(bytes.max(HEADER_BYTES + last.encoded.len()));
        writer.u8(if count == 0 { SINGLE_VERSION } else { CHUNK_VERSION });
        writer.raw(&last.end.to_le_bytes());
        if count == 0 {
            writer.raw(&last.encoded);
        }
        for change in &chunk[..count] {
            writer.varint(change.first_seq);
            writer.bytes(&change.encoded);
        }
        put(last.first_seq, writer.finish());
        changes = rest;
    }
}

/// Decodes a value, given the sequence number in its key. Returns at least one change.
pub(crate) fn decode(seq: u64, value: &[u8]) -> Result<Vec<Logged>, DecodeError> {
    let mut reader = Reader::new("change log", Bytes::copy_from_slice(value));
    let is_single = reader.skip_if(SINGLE_VERSION);
    if !is_single {
        reader.version(CHUNK_VERSION)?;
    }
    let mut end = reader.raw(8)?.iter().rfold(0, |end, &byte| end << 8 | u64::from(byte));
    if is_single {
        return Ok(vec![Logged { first_seq: seq, end, encoded: reader.raw(reader.remaining())? }]);
    }
    let mut changes: Vec<Logged> = Vec::new();
    while reader.remaining() > 0 {
        let first_seq = reader.varint()?;
        if changes.last().is_some_and(|last| first_seq <= last.first_seq) {
            return Err(reader.invalid(first_seq));
        }
        changes.push(Logged { first_seq, end, encoded: reader.bytes()? });
    }
    if changes.last().is_none_or(|last| last.first_seq != seq) {
        return Err(reader.invalid(seq));
    }
    for change in changes.iter_mut().rev() {
        change.end = end;
        end = change.start();
    }
    Ok(changes)
}

pub(crate) fn is_chunk(value: &[u8]) -> bool {
    value.first() == Some(&CHUNK_VERSION)
}

/// Appends the next value of a log to a chunk, if it is a chunk, too, and fits.
pub(crate) fn join_chunks(chunk: &mut Vec<u8>, next: &[u8]) -> bool {
    let Some((header, changes)) = next.split_at_checked(HEADER_BYTES) else { return false };
    let fits = is_chunk(next) && chunk.len() + changes.len() <= CHUNK_BYTES_MAX;
    if fits {
        chunk[..HEADER_BYTES].copy_from_slice(header);
        chunk.extend_from_slice(changes);
    }
    fits
}
