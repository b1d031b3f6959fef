//! Version vectors: for each actor, the number of its events that are covered.
//!
//! Used as frontier (the events that a region has applied in one shard of a namespace), as causal
//! context (the events that a reader of one key has seen), and in tokens. Join is the pointwise
//! maximum, meet the pointwise minimum.
//!
//! Source: Parker et al., "Detection of Mutual Inconsistency in Distributed Systems" (1983).

use std::{cmp::Ordering, fmt};

use bytes::Bytes;
use smallvec::SmallVec;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer},
    id::{Actor, Dot},
};

/// Maximum number of actors in a frontier: regions times their incarnations. Checked where data of
/// other regions arrives, and not when decoding, so that stored vectors are always readable.
pub const ACTORS_MAX: usize = 1024;

/// Maximum sequence number. No actor reaches it, and arithmetic on smaller ones cannot overflow.
pub const SEQ_MAX: u64 = u64::MAX >> 1;

/// Vectors of up to three actors, which is the usual number of regions, need no allocation.
type Entries = SmallVec<[(Actor, u64); 3]>;

/// A set of events that includes, with each event, all earlier events of its actor.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub struct VersionVector {
    /// Sorted by actor; no zero counts.
    entries: Entries,
}

impl Clone for VersionVector {
    /// Copies the entries at once; `SmallVec::clone` pushes them one by one.
    fn clone(&self) -> Self {
        Self { entries: Entries::from_slice(&self.entries) }
    }
}

impl VersionVector {
    pub const fn new() -> Self {
        Self { entries: Entries::new_const() }
    }

    /// The number of events of `actor` that are covered.
    pub fn get(&self, actor: Actor) -> u64 {
        match self.position(actor) {
            Ok(index) => self.entries[index].1,
            Err(_) => 0,
        }
    }

    pub fn covers(&self, dot: Dot) -> bool {
        dot.seq <= self.get(dot.actor)
    }

    pub fn covers_all(&self, other: &Self) -> bool {
        other.entries.iter().all(|&(actor, seq)| seq <= self.get(actor))
    }

    /// Adds the events of `actor` up to `seq`.
    pub fn advance(&mut self, actor: Actor, seq: u64) {
        if seq == 0 {
            return;
        }
        match self.position(actor) {
            Ok(index) => self.entries[index].1 = self.entries[index].1.max(seq),
            Err(index) => self.entries.insert(index, (actor, seq)),
        }
    }

    /// Adds `dot` and all earlier events of its actor.
    pub fn add(&mut self, dot: Dot) {
        self.advance(dot.actor, dot.seq);
    }

    /// Pointwise maximum.
    pub fn join(&mut self, other: &Self) {
        for &(actor, seq) in &other.entries {
            self.advance(actor, seq);
        }
    }

    /// Pointwise minimum; an actor that only one vector has is left out.
    pub fn meet(&self, other: &Self) -> Self {
        let entries = self
            .entries
            .iter()
            .map(|&(actor, seq)| (actor, seq.min(other.get(actor))))
            .filter(|&(_, seq)| seq > 0)
            .collect();
        Self { entries }
    }

    /// The number of events that this covers and `other` does not.
    pub fn events_beyond(&self, other: &Self) -> u64 {
        let beyond = |&(actor, seq): &(Actor, u64)| seq.saturating_sub(other.get(actor));
        self.entries.iter().map(beyond).fold(0, u64::saturating_add)
    }

    /// The entries, in order of actors.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Actor, u64)> + '_ {
        self.entries.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a frontier may add events of `actor`.
    pub fn has_room_for(&self, actor: Actor) -> bool {
        self.entries.len() < ACTORS_MAX || self.position(actor).is_ok()
    }

    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.encode(writer))
    }

    /// Whether the encoding can be decoded.
    pub(crate) fn is_decodable(&self) -> bool {
        self.iter().all(|(actor, seq)| Dot { actor, seq }.is_decodable())
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new("version vector", bytes);
        let vector = Self::decode(&mut reader)?;
        reader.finish()?;
        Ok(vector)
    }

    fn position(&self, actor: Actor) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&actor, |&(actor, _)| actor)
    }
}

impl FromIterator<(Actor, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (Actor, u64)>>(entries: I) -> Self {
        let mut vector = Self::new();
        for (actor, seq) in entries {
            vector.advance(actor, seq);
        }
        vector
    }
}

/// The causal order; `None` for concurrent vectors.
impl PartialOrd for VersionVector {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        match (self.covers_all(other), other.covers_all(self)) {
            (true, true) => Some(Ordering::Equal),
            (true, false) => Some(Ordering::Greater),
            (false, true) => Some(Ordering::Less),
            (false, false) => None,
        }
    }
}

impl fmt::Display for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, (actor, seq)) in self.entries.iter().enumerate() {
            let separator = if index == 0 { "" } else { " " };
            write!(f, "{separator}{actor}:{seq}")?;
        }
        f.write_str("}")
    }
}

impl Codec for VersionVector {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.count(self.entries.len());
        self.entries.iter().for_each(|entry| entry.encode(writer));
    }

    /// Rejects actors that are out of order or repeated, and sequence numbers that [`Dot`] rejects.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.count(<(Actor, u64)>::BYTES_MIN)?;
        let mut entries = Entries::with_capacity(count);
        for _ in 0..count {
            let Dot { actor, seq } = Dot::decode(reader)?;
            if entries.last().is_some_and(|&(last, _)| actor <= last) {
                return Err(reader.invalid(seq));
            }
            entries.push((actor, seq));
        }
        Ok(Self { entries })
    }
}

impl Dot {
    /// Whether the encoding can be decoded: an actor may use this sequence number.
    pub(crate) fn is_decodable(self) -> bool {
        (1..=SEQ_MAX).contains(&self.seq)
    }
}

impl Codec for Dot {
    const BYTES_MIN: usize = 3;

    fn encode(&self, writer: &mut Writer) {
        self.actor.encode(writer);
        writer.varint(self.seq);
    }

    /// Rejects sequence numbers that no actor uses.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let dot = Self { actor: Actor::decode(reader)?, seq: reader.varint()? };
        if !dot.is_decodable() {
            return Err(reader.invalid(dot.seq));
        }
        Ok(dot)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::RegionId;

    pub(crate) fn any_actor() -> impl Strategy<Value = Actor> {
        (1u16..5, 1u32..3)
            .prop_map(|(region, incarnation)| Actor { region: RegionId(region), incarnation })
    }

    pub(crate) fn any_vector() -> impl Strategy<Value = VersionVector> {
        prop::collection::vec((any_actor(), 1u64..1000), 0..6)
            .prop_map(|entries| entries.into_iter().collect())
    }

    fn joined(left: &VersionVector, right: &VersionVector) -> VersionVector {
        let mut both = left.clone();
        both.join(right);
        both
    }

    proptest! {
        #[test]
        fn join_is_commutative_associative_and_idempotent(
            a in any_vector(), b in any_vector(), c in any_vector(),
        ) {
            prop_assert_eq!(joined(&a, &b), joined(&b, &a));
            prop_assert_eq!(joined(&a, &joined(&b, &c)), joined(&joined(&a, &b), &c));
            prop_assert_eq!(joined(&a, &a), a);
        }

        #[test]
        fn join_covers_both_and_meet_is_covered_by_both(a in any_vector(), b in any_vector()) {
            prop_assert!(joined(&a, &b).covers_all(&a) && joined(&a, &b).covers_all(&b));
            prop_assert!(a.covers_all(&a.meet(&b)) && b.covers_all(&a.meet(&b)));
            prop_assert_eq!(a.events_beyond(&b) == 0, b.covers_all(&a));
        }

        #[test]
        fn vectors_round_trip(vector in any_vector()) {
            prop_assert_eq!(VersionVector::from_bytes(vector.to_bytes()), Ok(vector));
        }

        #[test]
        fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = VersionVector::from_bytes(Bytes::from(bytes));
        }
    }

    #[test]
    fn vectors_of_regions_that_have_not_communicated_are_concurrent() {
        let actor = |region| Actor { region: RegionId(region), incarnation: 1 };
        let left: VersionVector = [(actor(1), 2)].into_iter().collect();
        let right: VersionVector = [(actor(2), 1)].into_iter().collect();
        assert_eq!(left.partial_cmp(&right), None);
        assert_eq!(left.partial_cmp(&joined(&left, &right)), Some(Ordering::Less));
        assert_eq!(joined(&left, &right).to_string(), "{1.1:2 2.1:1}");
    }

    #[test]
    fn repeated_and_unordered_actors_are_rejected() {
        for bytes in [&[2u8, 1, 1, 5, 1, 1, 6][..], &[2, 2, 1, 5, 1, 1, 6], &[1, 1, 1, 0]] {
            let vector = VersionVector::from_bytes(Bytes::copy_from_slice(bytes));
            assert!(matches!(vector, Err(DecodeError::Invalid { .. })), "{bytes:?}: {vector:?}");
        }
    }
}
