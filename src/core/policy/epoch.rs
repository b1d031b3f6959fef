//! Epochs: the periods in which the homes of a namespace stay the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
};

use bytes::Bytes;

use crate::{
    codec::{fields, scalar},
    command::KeyLimit,
    element::prefix_end,
    id::RegionId,
};

/// Maximum number of prefixes with a home.
pub const HOMES_MAX: usize = 64;

/// How an epoch began. Of two epochs with the same count, the later kind wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EpochKind {
    Planned,
    Automatic,
    Forced,
}

impl EpochKind {
    /// The name in output and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Planned => "planned",
            Self::Automatic => "automatic",
            Self::Forced => "forced",
        }
    }
}

/// Ordered by its count, then by its kind, then by the region that began it. Every sibling has one, so
/// it is a single number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(u64);

const KIND_SHIFT: u32 = 16;
const COUNT_SHIFT: u32 = 18;

impl Epoch {
    /// The epoch of a namespace that has never had a home.
    pub const ZERO: Self = Self(0);

    /// The epoch after this one.
    pub const fn next(self, kind: EpochKind, region: RegionId) -> Self {
        Self((self.count() + 1) << COUNT_SHIFT | (kind as u64) << KIND_SHIFT | region.0 as u64)
    }

    pub const fn count(self) -> u64 {
        self.0 >> COUNT_SHIFT
    }

    pub const fn kind(self) -> EpochKind {
        match self.0 >> KIND_SHIFT & 3 {
            0 => EpochKind::Planned,
            1 => EpochKind::Automatic,
            _ => EpochKind::Forced,
        }
    }

    /// The region that began it: the catalog's home, or the one that took over in a failover.
    pub const fn region(self) -> RegionId {
        let [low, high, ..] = self.0.to_le_bytes();
        RegionId(u16::from_le_bytes([low, high]))
    }

    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// The inverse of [`to_bits`](Self::to_bits).
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }
}

scalar!(Epoch, 1, |writer, it| writer.varint(it.0), |reader| reader.varint().map(Self));

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.count(), self.kind() as u8, self.region())
    }
}

/// The home of each prefix of keys. Empty if every holder may write; otherwise it has the empty prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Homes(pub BTreeMap<Bytes, RegionId>);

impl Homes {
    /// One home for all keys.
    pub fn one(region: RegionId) -> Self {
        Self([(Bytes::new(), region)].into())
    }

    /// Whether every holder may write.
    pub fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    /// The home of a key: that of its longest prefix.
    pub fn of(&self, key: &[u8]) -> Option<RegionId> {
        let mut before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).rev();
        before.find(|(prefix, _)| key.starts_with(prefix)).map(|(_, &region)| region)
    }

    /// The homes of the keys in a range. The home changes only where a prefix begins or ends.
    pub fn within<'a>(&'a self, range: &'a KeyLimit) -> impl Iterator<Item = RegionId> + 'a {
        let borders = self.0.keys().flat_map(|it| [Some(it.to_vec()), prefix_end(it)]).flatten();
        let keys = borders.chain([range.start.to_vec()]).filter(|key| range.contains(key));
        keys.filter_map(|key| self.of(&key))
    }

    /// The regions that are the home of some keys.
    pub fn regions(&self) -> BTreeSet<RegionId> {
        self.0.values().copied().collect()
    }

    /// Whether a holder may write some keys.
    pub fn include(&self, region: RegionId) -> bool {
        self.is_any() || self.0.values().any(|&home| home == region)
    }
}

/// The regions that write in one epoch, and what they must wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writers {
    pub epoch: Epoch,
    pub homes: Homes,
    /// The writers of the previous epoch, whose cuts a writer must cover before it opens.
    pub previous: BTreeSet<RegionId>,
    /// Whether it must instead cover the cuts of all holders, or those of a majority and then wait
    /// until every lease has ended. This is the rule under automatic failover.
    pub needs_majority: bool,
}

impl Writers {
    /// Whether a writer opens as soon as it records the epoch.
    pub fn open_at_once(&self) -> bool {
        self.previous.is_empty() && !self.needs_majority
    }
}

fields!(Homes { 0 });
fields!(Writers { epoch, homes, previous, needs_majority });
