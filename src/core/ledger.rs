//! The ledger: the durable record of every value that was dropped, by a conflict rule, because a
//! key had too many siblings, because its review deadline passed, as an input of a merge function, or
//! because a put without a context replaced several siblings.
//!
//! An entry's id is derived from the namespace, the key and the loser's dot. So all regions derive
//! the same id for the same loss, and replaying a change writes the same entry again.
//!
//! Retention starts when a region records the loss, by its leader's clock, and not when the values
//! were written: a conflict that is detected after weeks without a link must still be reported. A
//! repair copies that time, so copying an entry does not extend its retention.
//!
//! Invariants:
//! * An entry is never replaced. Its [`Mark`] is only in its head, and regions exchange marks separately.
//! * Entries are ordered by the time at which they were recorded ([`LedgerPosition`]). Pagination
//!   and retention rely on it.
//!
//! Not here: when entries expire (`tombolo-upkeep`), and where they are stored (`tombolo-storage`).

mod mark;

use std::{fmt, str::FromStr};

use bytes::Bytes;

pub use self::mark::{Mark, MarkChange, Review, ReviewOutcome};
use crate::{
    codec::{Codec, DecodeError, Reader, Writer, enclosed, fields, variants},
    hlc::HybridTime,
    id::{Dot, NamespaceId},
    record::{DroppedSibling, Sibling},
};

/// Identifies a dropped value; the same in every region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LedgerId(pub [u8; 16]);

impl LedgerId {
    /// The id that the write with this dot has if it is dropped.
    pub fn of(namespace: NamespaceId, key: &[u8], loser: Dot) -> Self {
        let mut writer = Writer::with_capacity(32 + key.len());
        writer.fixed32(namespace.0);
        writer.bytes(key);
        loser.encode(&mut writer);
        let hash = blake3::hash(writer.as_slice());
        let mut id = [0; 16];
        id.copy_from_slice(&hash.as_bytes()[..16]);
        Self(id)
    }
}

impl fmt::Display for LedgerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The text is not 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a conflict's id is 32 hexadecimal digits")]
pub struct LedgerIdError;

impl FromStr for LedgerId {
    type Err = LedgerIdError;

    /// Parses the output of `Display`.
    fn from_str(text: &str) -> Result<Self, LedgerIdError> {
        let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if text.len() != 32 || !is_hex {
            return Err(LedgerIdError);
        }
        let bits = u128::from_str_radix(text, 16).map_err(|_| LedgerIdError)?;
        Ok(Self(bits.to_be_bytes()))
    }
}

/// The position of an entry in the ledger: the time at which it was recorded, then its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LedgerPosition {
    pub recorded_at: HybridTime,
    pub id: LedgerId,
}

// For commands. Stored positions have another encoding, which sorts by bytes.
fields!(LedgerPosition { recorded_at, id });

impl Codec for LedgerId {
    const BYTES_MIN: usize = 16;

    fn encode(&self, writer: &mut Writer) {
        writer.raw(&self.0);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut id = [0; 16];
        id.copy_from_slice(&reader.raw(16)?);
        Ok(Self(id))
    }
}

impl LedgerPosition {
    pub const BYTES: usize = 24;

    /// The stored encoding. Its byte order is the order of positions.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.recorded_at.to_bits().to_be_bytes());
        bytes[8..].copy_from_slice(&self.id.0);
        bytes
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes); `None` for any other length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (time, id) = bytes.split_first_chunk::<8>()?;
        let recorded_at = HybridTime::from_bits(u64::from_be_bytes(*time));
        Some(Self { recorded_at, id: LedgerId(id.try_into().ok()?) })
    }
}

/// The reason a value was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The namespace's rule keeps only one of several concurrent values.
    Rule,
    /// The key had too many siblings, and this was the oldest.
    Bound,
    /// The review deadline passed, and the latest live sibling won.
    Deadline,
    /// A former home wrote it too late: a write of a later epoch won.
    Epoch,
    /// A merge function combined it with the other siblings. Only namespaces with a policy have one.
    Merged,
    /// A put without a context replaced it together with the other siblings. Needs release level 6.
    Blind,
}

variants!(Cause { 0 = Rule, 1 = Bound, 2 = Deadline, 3 = Epoch, 4 = Merged, 5 = Blind });

/// A dropped value, which can be inspected and restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    pub key: Bytes,
    pub loser: Sibling,
    pub winner: Dot,
    pub winner_time: HybridTime,
    pub cause: Cause,
    /// When this region recorded the loss, by its leader's clock.
    pub recorded_at: HybridTime,
}

const LEDGER_VERSION: u8 = 2;

impl LedgerEntry {
    pub fn new(key: Bytes, dropped: DroppedSibling, recorded_at: HybridTime) -> Self {
        let DroppedSibling { loser, winner, winner_time, cause } = dropped;
        Self { key, loser, winner, winner_time, cause, recorded_at }
    }

    pub fn id(&self, namespace: NamespaceId) -> LedgerId {
        LedgerId::of(namespace, &self.key, self.loser.dot)
    }

    pub fn position(&self, namespace: NamespaceId) -> LedgerPosition {
        LedgerPosition { recorded_at: self.recorded_at, id: self.id(namespace) }
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.write_to(writer))
    }

    fn write_to(&self, writer: &mut Writer) {
        writer.u8(LEDGER_VERSION);
        self.key.encode(writer);
        self.winner.encode(writer);
        self.winner_time.encode(writer);
        self.cause.encode(writer);
        self.recorded_at.encode(writer);
        self.loser.encode(writer);
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("ledger entry", LEDGER_VERSION, bytes, |reader| {
            let key = Bytes::decode(reader)?;
            let (winner, winner_time) = Codec::decode(reader)?;
            let (cause, recorded_at) = Codec::decode(reader)?;
            let loser = Sibling::decode(reader)?;
            Ok(Self { key, loser, winner, winner_time, cause, recorded_at })
        })
    }
}

enclosed!(LedgerEntry, 4);

/// An entry without its value, for listing and counting. Stored beside the entries, in the order of
/// [`LedgerPosition`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerHead {
    pub key: Bytes,
    pub loser: Dot,
    pub loser_time: HybridTime,
    pub is_delete: bool,
    pub winner: Dot,
    pub winner_time: HybridTime,
    pub cause: Cause,
    /// The length of the encoded entry.
    pub bytes: u64,
    pub review: Option<Review>,
    /// See [`Mark`].
    pub reopenings: u32,
}

const HEAD_VERSION: u8 = 1;
/// The same format, followed by the review.
const HEAD_REVIEWED_VERSION: u8 = 2;
/// The first format, followed by the mark.
const HEAD_REOPENED_VERSION: u8 = 3;

impl LedgerHead {
    pub fn new(entry: &LedgerEntry, bytes: u64) -> Self {
        Self {
            key: entry.key.clone(),
            loser: entry.loser.dot,
            loser_time: entry.loser.time,
            is_delete: entry.loser.content.is_deletion(),
            winner: entry.winner,
            winner_time: entry.winner_time,
            cause: entry.cause,
            bytes,
            review: None,
            reopenings: 0,
        }
    }

    pub const fn mark(&self) -> Mark {
        Mark { reopenings: self.reopenings, review: self.review }
    }

    pub fn change_mark(&mut self, change: MarkChange) {
        Mark { reopenings: self.reopenings, review: self.review } = self.mark().after(change);
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::with_capacity(64 + self.key.len());
        writer.u8(match (self.reopenings, self.review) {
            (0, None) => HEAD_VERSION,
            (0, Some(_)) => HEAD_REVIEWED_VERSION,
            _ => HEAD_REOPENED_VERSION,
        });
        self.key.encode(&mut writer);
        (self.loser, self.loser_time).encode(&mut writer);
        self.is_delete.encode(&mut writer);
        (self.winner, self.winner_time).encode(&mut writer);
        (self.cause, self.bytes).encode(&mut writer);
        if self.reopenings > 0 {
            self.mark().encode(&mut writer);
        } else if let Some(review) = &self.review {
            review.encode(&mut writer);
        }
        writer.finish()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let version = match bytes.first() {
            Some(&version @ (HEAD_REVIEWED_VERSION | HEAD_REOPENED_VERSION)) => version,
            _ => HEAD_VERSION,
        };
        Reader::read_all("head of a ledger entry", version, bytes, |reader| {
            Ok(Self {
                key: Codec::decode(reader)?,
                loser: Codec::decode(reader)?,
                loser_time: Codec::decode(reader)?,
                is_delete: Codec::decode(reader)?,
                winner: Codec::decode(reader)?,
                winner_time: Codec::decode(reader)?,
                cause: Codec::decode(reader)?,
                bytes: Codec::decode(reader)?,
                reopenings: if version == HEAD_REOPENED_VERSION {
                    Codec::decode(reader)?
                } else {
                    0
                },
                review: match version {
                    HEAD_VERSION => None,
                    HEAD_REVIEWED_VERSION => Some(Review::decode(reader)?),
                    _ => Codec::decode(reader)?,
                },
            })
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::change::tests::any_change;

    pub(crate) fn any_entry() -> impl Strategy<Value = LedgerEntry> {
        let cause = prop_oneof![Just(Cause::Rule), Just(Cause::Bound), Just(Cause::Deadline)];
        (any_change(), cause, any::<u64>()).prop_map(|(change, cause, recorded_at)| LedgerEntry {
            winner: change.last(),
            winner_time: change.time(),
            key: change.deltas[0].key.clone(),
            loser: change.deltas[0].sibling.clone(),
            cause,
            recorded_at: HybridTime::from_bits(recorded_at),
        })
    }

    proptest! {
        #[test]
        fn entries_round_trip_and_their_ids_ignore_the_time(entry in any_entry(), time: u64) {
            let decoded = LedgerEntry::from_bytes(entry.to_bytes()).unwrap();
            prop_assert_eq!(decoded.id(NamespaceId(7)), entry.id(NamespaceId(7)));
            prop_assert_ne!(decoded.id(NamespaceId(7)), entry.id(NamespaceId(8)));
            let recorded_at = HybridTime::from_bits(time);
            let elsewhere = LedgerEntry { recorded_at, ..entry.clone() };
            prop_assert_eq!(decoded.id(NamespaceId(7)), elsewhere.id(NamespaceId(7)));
            prop_assert_eq!(decoded, entry);
        }

        #[test]
        fn heads_round_trip(
            entry in any_entry(), bytes: u64, reviewed_at: Option<u64>, reopenings in 0..3_u32,
        ) {
            let time = reviewed_at.map(HybridTime::from_bits);
            let review = time.map(|time| Review { outcome: ReviewOutcome::Merged, time });
            let head = LedgerHead { review, reopenings, ..LedgerHead::new(&entry, bytes) };
            prop_assert_eq!(LedgerHead::from_bytes(head.to_bytes()), Ok(head));
        }

        #[test]
        fn truncated_entries_and_heads_are_rejected(
            entry in any_entry(), at in any::<prop::sample::Index>(),
        ) {
            let bytes = entry.to_bytes();
            prop_assert!(LedgerEntry::from_bytes(bytes.slice(..at.index(bytes.len()))).is_err());
            let bytes = LedgerHead::new(&entry, 7).to_bytes();
            prop_assert!(LedgerHead::from_bytes(bytes.slice(..at.index(bytes.len()))).is_err());
        }

        #[test]
        fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = LedgerHead::from_bytes(Bytes::from(bytes.clone()));
            let _ = LedgerPosition::from_bytes(&bytes);
            let _ = LedgerEntry::from_bytes(Bytes::from(bytes));
        }

        #[test]
        fn only_the_text_of_an_id_is_parsed(id: [u8; 16], text in ".{0,40}") {
            let id = LedgerId(id);
            prop_assert_eq!(id.to_string().parse(), Ok(id));
            let is_id = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            prop_assert_eq!(text.parse::<LedgerId>().is_ok(), is_id);
        }

        #[test]
        fn positions_round_trip_and_sort_by_bytes(positions in any::<[(u64, [u8; 16]); 2]>()) {
            let position = |(time, id)| LedgerPosition {
                recorded_at: HybridTime::from_bits(time),
                id: LedgerId(id),
            };
            let [left, right] = positions.map(position);
            prop_assert_eq!(LedgerPosition::from_bytes(&left.to_bytes()), Some(left));
            prop_assert_eq!(left.to_bytes().cmp(&right.to_bytes()), left.cmp(&right));
        }
    }
}
