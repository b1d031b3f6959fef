//! Witnesses tell whether a token belongs to the history that a replica has.
//!
//! A region that starts from an old copy of its disks gives the dots of lost writes to new writes. A version vector
//! cannot tell the two apart. So sessions, contexts and positions also name the [branch](crate::branch) of the last
//! writes that they have seen.
//!
//! Invariants:
//! * A witness is made only from a history that has applied its write.
//! * A witness is refuted only by proof: the replica has applied a write with the same dot on another branch. A token
//!   without witnesses, or one that is older than the kept branches, is believed.

use crate::{
    branch::{Branch, Branches},
    codec::{Codec, DecodeError, Reader, Writer, fields},
    id::{Actor, Dot, RegionId},
    vector::{SEQ_MAX, VersionVector},
};

/// How much of a branch's random id a witness keeps. One lost history in a million goes unnoticed.
const ID_BITS: u32 = 20;
const ID_MASK: u64 = (1 << ID_BITS) - 1;
/// Precedes encoded witnesses. Release 0.6 has none, and no byte that follows in their place has this value.
const WITNESSED: u8 = 0xe2;

/// The writes that a replica has applied in a namespace, and their branches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub frontier: VersionVector,
    pub branches: Branches,
}

fields!(History { frontier, branches });

/// A [`History`] in the place where it is kept.
#[derive(Clone, Copy, Debug)]
pub struct HistoryRef<'a> {
    pub frontier: &'a VersionVector,
    pub branches: &'a Branches,
}

impl History {
    pub const fn borrowed(&self) -> HistoryRef<'_> {
        HistoryRef { frontier: &self.frontier, branches: &self.branches }
    }
}

impl HistoryRef<'_> {
    pub fn cloned(self) -> History {
        History { frontier: self.frontier.clone(), branches: self.branches.clone() }
    }

    fn branch_of(self, dot: Dot) -> Option<Branch> {
        self.branches.at(dot).filter(|_| self.frontier.covers(dot))
    }

    /// The witnesses of the writes whose branch this history knows.
    pub fn witnesses(self, writes: impl IntoIterator<Item = (Actor, u64)>) -> Witnesses {
        let pack = |(actor, seq): (Actor, u64)| {
            let id = u64::from(self.branch_of(Dot { actor, seq })?.id) & ID_MASK;
            (seq <= SEQ_MAX >> ID_BITS).then_some((actor, seq << ID_BITS | id))
        };
        Witnesses(writes.into_iter().filter_map(pack).collect())
    }

    /// If a witness belongs to another history: its write, and the last number that both histories may share.
    pub fn refutation(self, witnesses: &Witnesses) -> Option<(Dot, u64)> {
        witnesses.0.iter().find_map(|(actor, packed)| {
            let dot = Dot { actor, seq: packed >> ID_BITS };
            if dot.seq == 0 {
                return Some((dot, 0));
            }
            let branch = self.branch_of(dot)?;
            let is_other = u64::from(branch.id) & ID_MASK != packed & ID_MASK;
            is_other.then_some((dot, branch.since.saturating_sub(1)))
        })
    }

    /// Whether this history has applied all witnessed writes, and refutes none.
    pub fn confirms(self, witnesses: &Witnesses) -> bool {
        witnesses.writes().all(|dot| self.frontier.covers(dot))
            && self.refutation(witnesses).is_none()
    }
}

/// At most one write of each actor, with the branch on which it was made.
///
/// Each is packed into one number that grows with the write. So witnesses join and compare like a version vector, and
/// clients merge them as a part of a session without knowing them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Witnesses(pub(crate) VersionVector);

impl Witnesses {
    pub const NONE: Self = Self(VersionVector::new());

    /// A witness that every history refutes, for a token whose write of `actor` is known to be lost.
    pub fn of_lost(actor: Actor) -> Self {
        Self([(actor, 1)].into_iter().collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn writes(&self) -> impl Iterator<Item = Dot> + '_ {
        self.0.iter().map(|(actor, packed)| Dot { actor, seq: packed >> ID_BITS })
    }

    /// A witnessed write that a region has made in the incarnation of `own` or in a later one, and that `frontier`
    /// lacks. No link brings such a write. So it is lost if `frontier` has all that the region has acknowledged.
    pub fn own_write_beyond(&self, own: Actor, frontier: &VersionVector) -> Option<Dot> {
        let is_own =
            |actor: Actor| actor.region == own.region && own.incarnation <= actor.incarnation;
        self.writes().find(|&dot| is_own(dot.actor) && !frontier.covers(dot))
    }

    /// Keeps the later write of each actor.
    pub fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
    }

    /// Only the witnesses of the writes in `writes`.
    pub(crate) fn within(&self, writes: &VersionVector) -> Self {
        let is_within = |&(actor, packed): &(Actor, u64)| packed >> ID_BITS <= writes.get(actor);
        Self(self.0.iter().filter(is_within).collect())
    }
}

/// The last write of a region in `writes`. Sessions and positions have a witness only for that of the region that
/// serves them: writes that it has received are in two regions, which notice if one of them loses its past.
pub fn last_write_of(region: RegionId, writes: &VersionVector) -> Option<(Actor, u64)> {
    writes.iter().filter(|(actor, _)| actor.region == region).last()
}

/// No witnesses take no bytes.
impl Codec for Witnesses {
    const BYTES_MIN: usize = 0;

    fn encode(&self, writer: &mut Writer) {
        if !self.is_empty() {
            writer.u8(WITNESSED);
            self.0.encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        if !reader.skip_if(WITNESSED) {
            return Ok(Self::NONE);
        }
        let packed = VersionVector::decode(reader)?;
        if packed.is_empty() { Err(reader.invalid(0)) } else { Ok(Self(packed)) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const US: Actor = Actor { region: RegionId(1), incarnation: 1 };

    /// A history of `US` with this many writes, on branches that are given by their id and their first write.
    pub(crate) fn history(writes: u64, branches: &[(u32, u64)]) -> History {
        let mut history =
            History { frontier: [(US, writes)].into_iter().collect(), ..History::default() };
        for &(id, since) in branches {
            history.branches.add(US, Branch { id, since, follows: 0 });
        }
        history
    }

    #[test]
    fn only_a_write_that_was_replaced_on_another_branch_is_refuted() {
        let lost = history(9, &[(7, 1), (8, 4)]);
        // The image was taken in the middle of branch 8.
        let new = history(7, &[(7, 1), (8, 4), (9, 6)]);
        let judge = |seq| {
            let witnesses = lost.borrowed().witnesses([(US, seq)]);
            assert!(!witnesses.is_empty() && lost.borrowed().confirms(&witnesses));
            let shared = new.borrowed().refutation(&witnesses).map(|(_, shared)| shared);
            (new.borrowed().confirms(&witnesses), shared)
        };
        assert_eq!([judge(3), judge(5)], [(true, None); 2]);
        assert_eq!([judge(6), judge(7)], [(false, Some(5)); 2]);
        assert_eq!(judge(8), (false, None), "the replica may only lag");
    }

    #[test]
    fn what_is_older_than_the_kept_branches_is_believed() {
        let witnesses = history(9, &[(7, 1)]).borrowed().witnesses([(US, 3)]);
        assert!(history(90, &[(8, 50)]).borrowed().confirms(&witnesses));
        assert!(history(90, &[(8, 1)]).borrowed().confirms(&Witnesses::NONE));
    }

    #[test]
    fn a_history_witnesses_no_write_that_it_lacks() {
        let history = history(9, &[(7, 1), (8, 4)]);
        assert_eq!(history.borrowed().witnesses([(US, 10)]), Witnesses::NONE);
    }

    #[test]
    fn only_writes_that_no_link_can_bring_count_as_own() {
        let history = history(9, &[(7, 1)]);
        let witnesses = history.borrowed().witnesses([(US, 9)]);
        let beyond = |own| witnesses.own_write_beyond(own, &VersionVector::new());
        assert_eq!(beyond(US), Some(Dot { actor: US, seq: 9 }));
        assert_eq!(beyond(Actor { incarnation: 2, ..US }), None);
        assert_eq!(beyond(Actor { region: RegionId(2), ..US }), None);
        assert_eq!(witnesses.own_write_beyond(US, &history.frontier), None);
        assert!(history.borrowed().refutation(&Witnesses::of_lost(US)).is_some());
    }
}
