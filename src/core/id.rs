//! Identities: regions, nodes, shards, namespaces, actors and the dots they create.
//!
//! All are small numbers with an order that is the same on every machine. Names (`eu`, `carts`)
//! belong to configuration and catalog; stored bytes and vectors carry numbers only.

use std::fmt;

use crate::codec::{Codec, DecodeError, Reader, Writer, fields};

/// A region's number in the topology; never reused, because dots contain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionId(pub u16);

/// A node's number inside its region; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// A shard's number, from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// A namespace's number, assigned by the catalog and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    /// The catalog's own namespace.
    pub const CATALOG: Self = Self(0);
    /// Exists in every cluster from the start.
    pub const DEFAULT: Self = Self(1);
    /// Users, roles and tokens.
    pub const ACCESS: Self = Self(2);
    /// The first number that the catalog assigns.
    pub const FIRST_ASSIGNED: Self = Self(16);

    /// Whether this is a namespace of the system, which has no data of clients.
    pub const fn is_system(self) -> bool {
        matches!(self, Self::CATALOG | Self::ACCESS)
    }
}

/// A region in one incarnation: the unit that numbers writes.
///
/// Raft serializes a region's writes to a shard, so a region is one actor, and vectors have one
/// entry for each region. A region begins a new incarnation whenever its sequence numbers may have
/// regressed, so that no dot is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor {
    pub region: RegionId,
    /// Starts at 1.
    pub incarnation: u32,
}

impl Actor {
    /// Whether this is the same incarnation of a region as `other`, or a later one.
    pub fn is_or_follows(self, other: Self) -> bool {
        self.region == other.region && self.incarnation >= other.incarnation
    }
}

/// The identity of one write: the `seq`-th event of an actor in one shard of a namespace.
///
/// `seq` is contiguous and starts at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    pub actor: Actor,
    pub seq: u64,
}

/// Identifies a client's write, so that it can safely be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// Random, chosen once by a client instance; never zero.
    pub client: u64,
    /// Increases with every new write of that instance.
    pub number: u64,
}

impl RequestId {
    /// No counter gets this far. A number that is the hash of a text is lower once in eight million times.
    pub const FIRST_OF_KEYS: u64 = 1 << 40;

    /// How long after its generation an id may be sent. Regions keep its result for a little longer.
    pub const REPEATABLE_SECONDS: u64 = 600;
    /// The numbers from here on are generated, and carry their time. The number of a text is always lower.
    const FIRST_GENERATED: u64 = 1 << 63;
    /// The beginning of 2026. A number with an earlier time is one that a program has chosen at random.
    const FIRST_SECOND: u64 = 1_767_225_600;
    /// The bits of a generated number that count the requests of one second.
    const COUNTER_BITS: u32 = 24;

    /// Whether it stands for an idempotency key, whose result is kept for longer.
    pub const fn is_of_key(self) -> bool {
        Self::FIRST_OF_KEYS <= self.number && self.number < Self::FIRST_GENERATED
    }

    /// The number that a client generates after `previous`, which is 0 at first.
    pub fn number_after(previous: u64, unix_seconds: u64) -> u64 {
        previous.saturating_add(1).max(Self::FIRST_GENERATED | unix_seconds << Self::COUNTER_BITS)
    }

    /// Whether it was generated so long ago that its result may be gone, and a repeat could execute again.
    pub fn is_too_old(self, unix_seconds: u64) -> bool {
        let seconds = self.number.saturating_sub(Self::FIRST_GENERATED) >> Self::COUNTER_BITS;
        (Self::FIRST_SECOND..unix_seconds.saturating_sub(Self::REPEATABLE_SECONDS))
            .contains(&seconds)
    }
}

fields!(RegionId { 0 });
fields!(NodeId { 0 });
fields!(ShardId { 0 });
fields!(NamespaceId { 0 });
fields!(Actor { region, incarnation });

impl Codec for RequestId {
    const BYTES_MIN: usize = 9;

    fn encode(&self, writer: &mut Writer) {
        writer.fixed64(self.client);
        writer.varint(self.number);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { client: reader.fixed64()?, number: reader.varint()? })
    }
}

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.region, self.incarnation)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.seq)
    }
}
