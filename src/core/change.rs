//! Changes: the entries of the change log, and the unit of replication.
//!
//! A change is an atomic group of writes by one actor, with consecutive dots. It carries the
//! frontier of its origin at the time of the commit, and a receiver applies it only when its own
//! frontier covers that one. So every frontier is a causally closed cut. A change also carries the
//! id of the client's request, so that every region recognizes a repetition ([`crate::request`]).

use bytes::Bytes;

use crate::{
    branch::Branch,
    codec::{Codec, DecodeError, Reader, Writer, enclosed},
    hlc::HybridTime,
    id::{Actor, Dot},
    ledger::Cause,
    migrate::format5,
    record::{Content, Delta, Eviction, Sibling, decode_epoch, encode_epoch},
    request::{RequestKey, Tags},
    stamp::Stamp,
    vector::{SEQ_MAX, VersionVector},
};

/// An atomic group of writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub actor: Actor,
    pub branch: Branch,
    /// The sequence number of the first delta. The others follow without gaps.
    pub first_seq: u64,
    /// All events that the origin had applied before, including its own.
    pub depends_on: VersionVector,
    /// The client's request, if it had an id. Its tags are in the siblings.
    pub request: Option<RequestKey>,
    /// If it is a part of a commit over several shards, the hashes of all keys that the commit writes. One for each
    /// part would not do, because a split can divide a part. Needs a request.
    pub commit: Vec<u64>,
    /// At least one.
    pub deltas: Vec<Delta>,
    /// Absent in the changes of release levels 1 to 4.
    pub stamp: Option<Stamp>,
}

const CHANGE_VERSION: u8 = 9;
/// The same format, with the request after the dependencies.
const CHANGE_REQUESTED_VERSION: u8 = 10;
/// The same format, with the commit's hashes after the request. One flipped bit would make 11 of the others.
const CHANGE_PART_VERSION: u8 = 12;
/// Added to each of these versions if a stamp follows the deltas.
const STAMPED: u8 = 0x60;

impl Change {
    /// The dot of the first delta.
    pub fn first(&self) -> Dot {
        Dot { actor: self.actor, seq: self.first_seq }
    }

    /// The dot of the last delta.
    pub fn last(&self) -> Dot {
        let seq = self.first_seq + self.deltas.len().saturating_sub(1) as u64;
        Dot { actor: self.actor, seq }
    }

    /// The latest time among the deltas.
    pub fn time(&self) -> HybridTime {
        self.deltas.iter().map(|delta| delta.sibling.time).max().unwrap_or(HybridTime::ZERO)
    }

    /// When the change was made. Without a stamp, it may have been made later.
    pub fn made(&self) -> HybridTime {
        self.stamp.as_ref().map_or_else(|| self.time(), |stamp| stamp.made)
    }

    /// The number of the client that has requested the change, if it is known.
    pub fn client(&self) -> Option<u64> {
        let stamped = self.stamp.as_ref().map(|stamp| stamp.client).filter(|&client| client != 0);
        stamped.or(self.request.map(|request| request.id.client))
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.write_to(writer))
    }

    fn write_to(&self, writer: &mut Writer) {
        let version = match self.request {
            None => CHANGE_VERSION,
            Some(_) if self.commit.is_empty() => CHANGE_REQUESTED_VERSION,
            Some(_) => CHANGE_PART_VERSION,
        };
        writer.u8(if self.stamp.is_some() { version + STAMPED } else { version });
        self.actor.encode(writer);
        self.branch.encode(writer);
        writer.varint(self.first_seq);
        self.depends_on.encode(writer);
        if let Some(request) = &self.request {
            request.encode(writer);
            if !self.commit.is_empty() {
                self.commit.encode(writer);
            }
        }
        writer.count(self.deltas.len());
        for delta in &self.deltas {
            delta.key.encode(writer);
            delta.sibling.time.encode(writer);
            encode_epoch(delta.sibling.epoch, writer);
            delta.sibling.content.encode(writer);
            delta.supersedes.encode(writer);
            delta.evicted.dots.encode(writer);
            if !delta.evicted.dots.is_empty() {
                delta.evicted.cause.encode(writer);
            }
        }
        if let Some(stamp) = &self.stamp {
            stamp.encode_beside(self.time(), writer);
        }
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, there is no delta, or a sequence number is zero or
    /// too large.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new("change", bytes);
        let version = reader.u8()?;
        let (is_requested, is_part) = match version.checked_sub(STAMPED).unwrap_or(version) {
            CHANGE_VERSION => (false, false),
            CHANGE_REQUESTED_VERSION => (true, false),
            CHANGE_PART_VERSION => (true, true),
            _ => return Err(DecodeError::Version { what: "change", version }),
        };
        let actor = Actor::decode(&mut reader)?;
        let branch = Branch::decode(&mut reader)?;
        let first_seq = reader.varint()?;
        if branch.since > first_seq {
            return Err(reader.invalid(branch.since));
        }
        let depends_on = VersionVector::decode(&mut reader)?;
        let request = if is_requested { Some(RequestKey::decode(&mut reader)?) } else { None };
        let commit = if is_part { Vec::decode(&mut reader)? } else { Vec::new() };
        if is_part && commit.is_empty() {
            return Err(reader.invalid(0));
        }
        let deltas = decode_deltas(&mut reader, actor, branch, first_seq, request)?;
        let mut change =
            Self { actor, branch, first_seq, depends_on, request, commit, deltas, stamp: None };
        if version >= STAMPED {
            change.stamp = Some(Stamp::decode_beside(change.time(), &mut reader)?);
        }
        reader.finish()?;
        Ok(change)
    }
}

/// Decodes the deltas of a change with these fields.
pub(crate) fn decode_deltas(
    reader: &mut Reader,
    actor: Actor,
    branch: Branch,
    first_seq: u64,
    request: Option<RequestKey>,
) -> Result<Vec<Delta>, DecodeError> {
    let count = reader.count(12)?;
    // The last number counts, too: records with greater ones cannot be decoded.
    let room = SEQ_MAX.checked_sub(first_seq).map_or(0, |later| later.saturating_add(1));
    if count == 0 || first_seq == 0 || room < count as u64 {
        return Err(reader.invalid(first_seq));
    }
    let mut tags = Tags::new(request, branch == format5::BRANCH);
    let mut deltas = Vec::with_capacity(count);
    for index in 0..count {
        let dot = Dot { actor, seq: first_seq + index as u64 };
        deltas.push(decode_delta(reader, dot, &mut tags)?);
    }
    Ok(deltas)
}

fn decode_delta(reader: &mut Reader, dot: Dot, tags: &mut Tags) -> Result<Delta, DecodeError> {
    let key = reader.bytes()?;
    let time = HybridTime::decode(reader)?;
    let epoch = decode_epoch(reader)?;
    let content = Content::decode(reader)?;
    let request = tags.next(&key, &content);
    let supersedes = Vec::decode(reader)?;
    let dots: Vec<Dot> = Vec::decode(reader)?;
    let evicted = if dots.is_empty() {
        Eviction::default()
    } else {
        Eviction { dots, cause: Cause::decode(reader)? }
    };
    Ok(Delta { key, sibling: Sibling { dot, time, epoch, request, content }, supersedes, evicted })
}

// Changes are longer, but lists of them have always been checked with this minimum, and all
// replicas must reject the same bytes.
enclosed!(Change, 2);

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        record::{Count, Reversal},
        request::{RequestTag, tests::any_request_key},
        stamp::Purpose,
        vector::tests::{any_actor, any_vector},
    };

    pub(crate) fn any_content() -> impl Strategy<Value = Content> {
        let data = || prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        prop_oneof![
            Just(Content::Tombstone),
            (any_actor(), 1u64..99, prop::option::of(any::<u64>())).prop_map(
                |(actor, seq, tag)| Content::Expired {
                    value: Dot { actor, seq },
                    request: tag.map(RequestTag)
                }
            ),
            data().prop_map(Content::value),
            (data(), any::<u64>()).prop_map(|(data, expire)| Content::Value {
                data,
                expire: Some(HybridTime::from_bits(expire))
            }),
            (any_count(), prop::collection::vec(any_reversal(), 0..3), any::<Option<u64>>())
                .prop_map(|(count, reversals, expire)| {
                    Content::Count { count, reversals, expire: expire.map(HybridTime::from_bits) }
                }),
            (any_count(), any::<u64>()).prop_map(|(count, upto)| Content::CounterTombstone {
                accounts: Vec::new(),
                count,
                upto,
                is_expiry: upto % 2 == 0
            }),
        ]
    }

    fn any_count() -> impl Strategy<Value = Count> {
        (any::<u64>(), any::<i64>()).prop_map(|(since, total)| Count { since, total })
    }

    fn any_reversal() -> impl Strategy<Value = Reversal> {
        (any::<u64>(), any::<u64>(), any::<i64>()).prop_map(|(added_seq, seq, amount)| Reversal {
            added_seq,
            seq,
            amount,
        })
    }

    pub(crate) fn any_change() -> impl Strategy<Value = Change> {
        let dot = || (any_actor(), 1u64..99).prop_map(|(actor, seq)| Dot { actor, seq });
        let delta = (
            prop::collection::vec(any::<u8>(), 1..20),
            any::<u64>(),
            any_content(),
            prop::collection::vec(dot(), 0..3),
            prop::collection::vec(dot(), 0..2),
        );
        let deltas = prop::collection::vec(delta, 1..5);
        let request = prop::option::of(any_request_key());
        let purpose = prop_oneof![Just(Purpose::Request), any::<u64>().prop_map(Purpose::Undo)];
        let stamp = (any::<u64>(), "[a-z]{0,2}", 0u64..2, purpose).prop_map(
            |(made, user, client, purpose)| Stamp {
                made: HybridTime::from_bits(made),
                user: user.into(),
                client,
                purpose,
                intents: (made % 3 != 0).then(|| {
                    let intent = crate::intent::Intent { count: made, ..Default::default() };
                    Vec::from_iter((made % 3 == 1).then_some(intent))
                }),
            },
        );
        (any_actor(), 1u64..1 << 40, any_vector(), request, deltas, prop::option::of(stamp))
            .prop_map(|(actor, first_seq, depends_on, request, deltas, stamp)| {
                let mut tags = Tags::new(request, false);
                let delta = |(index, (key, time, content, supersedes, evicted))| {
                    let (key, evicted): (Vec<u8>, Vec<Dot>) = (key, evicted);
                    let key = Bytes::from(key);
                    let dot = Dot { actor, seq: first_seq + index as u64 };
                    let time = HybridTime::from_bits(time);
                    let epoch = crate::policy::Epoch::from_bits(time.to_bits() % 3);
                    let request = tags.next(&key, &content);
                    let sibling = Sibling { dot, time, epoch, request, content };
                    let evicted = Eviction::new(evicted, Cause::Deadline);
                    Delta { key, sibling, supersedes, evicted }
                };
                let deltas = deltas.into_iter().enumerate().map(delta).collect();
                let branch = Branch { id: 5, since: first_seq, follows: 4 };
                let commit = Vec::from_iter(
                    request.iter().map(|it| it.fingerprint).filter(|it| it % 2 == 0),
                );
                Change { actor, branch, first_seq, depends_on, request, commit, deltas, stamp }
            })
    }

    proptest! {
        #[test]
        fn changes_round_trip(change in any_change()) {
            prop_assert_eq!(Change::from_bytes(change.to_bytes()), Ok(change));
        }

        #[test]
        fn the_usual_stamp_takes_one_byte(change in any_change()) {
            let stamp = Some(Stamp { made: change.time(), ..Stamp::default() });
            let without = Change { stamp: None, ..change.clone() }.to_bytes().len();
            prop_assert_eq!(Change { stamp, ..change }.to_bytes().len(), without + 1);
        }

        #[test]
        fn sequence_numbers_that_no_record_can_have_are_rejected(
            change in any_change(), beyond in 0u64..5,
        ) {
            let first_seq = SEQ_MAX - change.deltas.len() as u64 + 1 + beyond;
            let branch = Branch { since: 1, ..change.branch };
            let decoded = Change::from_bytes(Change { first_seq, branch, ..change }.to_bytes());
            prop_assert_eq!(decoded.is_ok(), beyond == 0);
        }

        #[test]
        fn truncated_changes_are_rejected_and_corrupted_ones_never_panic(
            change in any_change(), at in any::<prop::sample::Index>(), flip in 1u8..,
        ) {
            let bytes = change.to_bytes();
            let at = at.index(bytes.len());
            prop_assert!(Change::from_bytes(bytes.slice(..at)).is_err());
            let mut flipped = bytes.to_vec();
            flipped[at] ^= flip;
            let _ = Change::from_bytes(flipped.into());
        }
    }
}
