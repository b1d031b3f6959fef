//! Region membership: the rules by which regions join, leave, are fenced, return and are recovered.
//!
//! Decisions reach the regions, and the shards of one region, at different times. Each shard
//! therefore records the memberships in its own Raft log. A record only advances: first by
//! incarnation, then by state.
//!
//! * [`Cluster::decide`]: the decisions that an operator may take.
//! * [`Members::updates_from`]: the decisions in the catalog that a shard has not recorded.
//! * [`check_served`], [`Handshake`]: the checks when a region opens a link.
//! * [`Handshake::abandoned_write`]: whether a region that is recovered may keep its data.
//! * [`Member::beside`]: a regression of one shard is one of its whole region.
//! * [`Member::corrected`]: what a decision must know of a region that has lost data again.
//! * [`CopySources`]: when a joining region has copied enough data to accept writes.
//!
//! Invariants:
//! * A region accepts no data from a fenced or removed region, nor from an earlier incarnation of a
//!   region that returned. The other regions still exchange the writes of that region which they
//!   already have.
//! * A region ends its incarnation only on an operator's decision that is authenticated with the
//!   cluster's key, never on another region's claim.
//!
//! Not here: when a shard proposes membership updates (`tombolo-control`), and which regions must
//! report before data is dropped ([`crate::reports`]).

mod catalog;
mod copy_sources;
mod decision;
mod history;
mod link;
mod recovery;
mod trust;

use std::collections::BTreeMap;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, scalar},
    id::{Actor, RegionId},
};

pub use copy_sources::{CopySources, joins_beside};
pub use decision::{Cluster, Decision, DecisionError, following};
pub use history::RESTORED_INCARNATION_MIN;
pub use link::{Handshake, Histories, Mismatch, NextStep, NotServed, check_served};
pub use recovery::random_incarnation;

/// The state of a member. Within an incarnation, states only advance in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// Starts empty, and copies the data of the other regions.
    Joining,
    /// Keeps its own data, which may be outdated, and copies the data of the other regions.
    Recovering,
    /// Accepts writes. The other regions wait for its reports.
    Active,
    /// Has lost writes that other regions have, and must not write before it is recovered.
    Regressed,
    /// Excluded by the other regions; may return in another incarnation.
    Fenced,
    /// Excluded permanently.
    Removed,
}

impl MemberState {
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Joining => 1,
            Self::Recovering => 2,
            Self::Active => 3,
            Self::Regressed => 4,
            Self::Fenced => 5,
            Self::Removed => 6,
        }
    }

    /// The inverse of [`to_byte`](Self::to_byte).
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Joining),
            2 => Some(Self::Recovering),
            3 => Some(Self::Active),
            4 => Some(Self::Regressed),
            5 => Some(Self::Fenced),
            6 => Some(Self::Removed),
            _ => None,
        }
    }

    /// Whether it is fenced or removed.
    pub const fn is_excluded(self) -> bool {
        matches!(self, Self::Fenced | Self::Removed)
    }

    /// Whether the region is still copying data.
    pub const fn is_joining(self) -> bool {
        matches!(self, Self::Joining | Self::Recovering)
    }
}

/// A region's membership; the greater of two is the newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    /// Starts at 1, and increases whenever the region's sequence numbers may have regressed.
    pub incarnation: u32,
    pub state: MemberState,
}

impl Default for Member {
    /// The membership of a configured region before any decision on it.
    fn default() -> Self {
        Self { incarnation: 1, state: MemberState::Active }
    }
}

scalar!(Member, 2, |writer, member| Member::encode(member, writer), Member::decode);

impl Member {
    pub fn encode(self, writer: &mut Writer) {
        writer.varint(u64::from(self.incarnation));
        writer.u8(self.state.to_byte());
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let incarnation = reader.u32()?;
        let byte = reader.u8()?;
        let state = MemberState::from_byte(byte).ok_or_else(|| reader.invalid(u64::from(byte)))?;
        if incarnation == 0 {
            return Err(reader.invalid(0));
        }
        Ok(Self { incarnation, state })
    }
}

/// The recorded memberships. All other regions have the default one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members(BTreeMap<RegionId, Member>);

/// Maximum number of regions in a list: that of actors in a vector.
const MEMBERS_MAX: usize = crate::vector::ACTORS_MAX;

impl Members {
    pub const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub fn get(&self, region: RegionId) -> Member {
        self.0.get(&region).copied().unwrap_or_default()
    }

    /// The recorded membership of a region, if any.
    pub fn recorded(&self, region: RegionId) -> Option<Member> {
        self.0.get(&region).copied()
    }

    /// The actor of the region's current writes.
    pub fn actor(&self, region: RegionId) -> Actor {
        Actor { region, incarnation: self.get(region).incarnation }
    }

    /// Records a region's membership if it is newer than the recorded one. Returns whether it was.
    pub fn record(&mut self, region: RegionId, member: Member) -> bool {
        let is_newer = self.is_newer(region, member);
        if is_newer {
            self.0.insert(region, member);
        }
        is_newer
    }

    /// Whether a region's membership is newer than the recorded one.
    pub fn is_newer(&self, region: RegionId, member: Member) -> bool {
        self.recorded(region).is_none_or(|recorded| recorded < member)
    }

    /// Whether no membership in `other` is newer than the one recorded here.
    pub fn covers(&self, other: &Self) -> bool {
        other.iter().all(|(region, member)| !self.is_newer(region, member))
    }

    /// Whether data of `source` may be accepted: it is the region's current incarnation, and
    /// neither fenced nor removed.
    pub fn admits(&self, source: Actor) -> bool {
        let member = self.get(source.region);
        member.incarnation == source.incarnation && !member.state.is_excluded()
    }

    /// Whether the region of `actor` has not yet begun that incarnation.
    pub fn is_new_incarnation(&self, actor: Actor) -> bool {
        let joining = Member { incarnation: actor.incarnation, state: MemberState::Joining };
        self.is_newer(actor.region, joining)
    }

    /// The latest incarnation of a region that has ended, because the region was fenced or began
    /// the next one.
    pub fn last_ended(&self, region: RegionId) -> Option<Actor> {
        let Member { incarnation, state } = self.get(region);
        let incarnation = if state.is_excluded() { incarnation } else { incarnation - 1 };
        (incarnation > 0).then_some(Actor { region, incarnation })
    }

    /// The regions that are fenced or removed.
    pub fn excluded(&self) -> Self {
        self.iter().filter(|(_, member)| member.state.is_excluded()).collect()
    }

    /// The recorded memberships, in order of the regions.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (RegionId, Member)> + '_ {
        self.0.iter().map(|(&region, &member)| (region, member))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Codec for Members {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.count(self.0.len());
        for (&region, &member) in &self.0 {
            writer.varint(u64::from(region.0));
            member.encode(writer);
        }
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or the regions are out of order.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.count(3)?;
        if count > MEMBERS_MAX {
            let (what, actual, limit) = ("members", count as u64, MEMBERS_MAX as u64);
            return Err(DecodeError::TooLarge { what, actual, limit });
        }
        let mut members = BTreeMap::new();
        for _ in 0..count {
            let region = RegionId(reader.u16()?);
            if members.last_key_value().is_some_and(|(&last, _)| region <= last) {
                return Err(reader.invalid(u64::from(region.0)));
            }
            members.insert(region, Member::decode(reader)?);
        }
        Ok(Self(members))
    }
}

impl FromIterator<(RegionId, Member)> for Members {
    fn from_iter<I: IntoIterator<Item = (RegionId, Member)>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    const C: RegionId = RegionId(3);

    pub(crate) fn member(incarnation: u32, state: MemberState) -> Member {
        Member { incarnation, state }
    }

    pub(crate) fn any_member() -> impl Strategy<Value = Member> {
        (1u32..4, 1u8..7).prop_map(|(incarnation, byte)| Member {
            incarnation,
            state: MemberState::from_byte(byte).unwrap_or(MemberState::Active),
        })
    }

    pub(crate) fn any_members() -> impl Strategy<Value = Members> {
        prop::collection::btree_map((1u16..6).prop_map(RegionId), any_member(), 0..4)
            .prop_map(Members)
    }

    proptest! {
        #[test]
        fn members_round_trip(members in any_members()) {
            let mut writer = Writer::default();
            members.encode(&mut writer);
            let mut reader = Reader::new("members", writer.finish());
            prop_assert_eq!(Members::decode(&mut reader), Ok(members));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn recording_is_monotonic_and_commutative(
            records in prop::collection::vec(((1u16..4).prop_map(RegionId), any_member()), 0..8),
        ) {
            let record = |order: &mut dyn Iterator<Item = &(RegionId, Member)>| {
                let mut members = Members::new();
                order.for_each(|&(region, member)| {
                    let before = members.clone();
                    members.record(region, member);
                    assert!(members.covers(&before));
                });
                members
            };
            prop_assert_eq!(record(&mut records.iter()), record(&mut records.iter().rev()));
        }
    }

    #[test]
    fn a_later_incarnation_is_newer_than_any_state_of_an_earlier_one() {
        let mut members = Members::new();
        assert_eq!(members.get(C), member(1, MemberState::Active));
        assert!(members.record(C, member(1, MemberState::Joining)), "the region was not recorded");
        assert!(members.record(C, member(1, MemberState::Removed)));
        assert!(!members.record(C, member(1, MemberState::Active)));
        assert!(members.record(C, member(2, MemberState::Joining)));
        assert_eq!(members.actor(C), Actor { region: C, incarnation: 2 });
        assert!(!members.admits(Actor { region: C, incarnation: 1 }));
        assert!(members.admits(Actor { region: C, incarnation: 2 }));
        assert_eq!(members.last_ended(C), Some(Actor { region: C, incarnation: 1 }));
        assert!(members.record(C, member(2, MemberState::Fenced)));
        assert_eq!(members.last_ended(C), Some(Actor { region: C, incarnation: 2 }));
        assert_eq!(members.last_ended(RegionId(4)), None);
    }

    #[test]
    fn an_unrecorded_region_is_not_covered() {
        let more: Members = [(C, member(1, MemberState::Joining))].into_iter().collect();
        assert!(!Members::new().covers(&more), "although it is a member by default");
        assert!(more.covers(&Members::new()));
    }
}
