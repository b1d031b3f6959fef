//! Records: the causal context and the siblings of one key, and how they merge.
//!
//! A [`Record`] is a dotted version vector set: a sibling survives a merge if both sides hold it,
//! or if the side without it has not seen its dot ([`crate::repair::merge`]). A [`Delta`] is the
//! effect of one write. Applying deltas in causal order gives the same record as merging whole
//! records.
//!
//! Invariants:
//! * Merging is commutative, associative and idempotent over reachable records.
//! * The context covers the dot of every sibling.
//! * Under `lww` there is exactly one sibling, a value or a tombstone: the one with the highest
//!   (epoch, time, dot) of all events that the context covers. A write has a later time and no lower
//!   epoch than the siblings that it replaces, so that this order extends the causal one ([`crate::execute()`]).
//! * An expiry affects exactly one value. Under `lww` it has the value's precedence: it wins
//!   against the writes that the value won against, and loses to those that would have replaced the
//!   value.
//! * Under `siblings` every sibling is a value; a record without siblings is a tombstone.
//! * Elements of typed values ([`crate::element`]) merge as under `siblings`, and [`crate::typed`]
//!   determines what readers see of them. A record that holds nothing but counter tombstones is a
//!   tombstone, too.
//! * Duplicates, which two regions create by executing the same request, are merged like different
//!   values, but readers see only the one with the lowest dot ([`crate::request`]).
//!
//! Source: Preguiça et al., "Dotted Version Vectors" (2010), arXiv:1011.5808.

use bytes::Bytes;
use smallvec::SmallVec;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, each_varint_byte, fields, scalar},
    hlc::HybridTime,
    id::Dot,
    ledger::Cause,
    policy::Epoch,
    request::RequestTag,
    vector::VersionVector,
};

/// How concurrent values of a key are merged. Fixed when a namespace is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The highest hybrid time wins, then the highest dot; the ledger records the losers.
    Lww,
    /// All concurrent values are kept and returned.
    Siblings,
    /// Every addition of every region counts exactly once.
    Counter,
    /// An entry stays unless a removal has seen all of its additions.
    Set,
    /// Fields of any kind, by path. Each merges separately.
    Map,
    /// On unless a disable has seen every enable.
    Flag,
    /// The largest value, in byte order.
    Max,
    /// The smallest value, in byte order.
    Min,
    /// A counter that never falls below zero ([`crate::bounded`]).
    Bounded,
    /// JSON documents, which merge field by field ([`crate::document`]).
    Json,
}

impl Rule {
    pub const ALL: [Self; 10] = [
        Self::Lww,
        Self::Siblings,
        Self::Counter,
        Self::Set,
        Self::Map,
        Self::Flag,
        Self::Max,
        Self::Min,
        Self::Bounded,
        Self::Json,
    ];

    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Lww => 1,
            Self::Siblings => 2,
            Self::Counter => 3,
            Self::Set => 4,
            Self::Map => 5,
            Self::Flag => 6,
            Self::Max => 7,
            Self::Min => 8,
            Self::Bounded => 9,
            Self::Json => 10,
        }
    }

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|rule| rule.to_byte() == byte)
    }

    /// The name in configuration, output and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lww => "lww",
            Self::Siblings => "siblings",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::Map => "map",
            Self::Flag => "flag",
            Self::Max => "max",
            Self::Min => "min",
            Self::Bounded => "bounded",
            Self::Json => "json",
        }
    }

    /// Whether values are changed by typed operations and stored as elements ([`crate::element`]);
    /// otherwise they are written whole, under the user's key.
    pub const fn is_typed(self) -> bool {
        match self {
            Self::Lww | Self::Siblings => false,
            Self::Counter
            | Self::Set
            | Self::Map
            | Self::Flag
            | Self::Max
            | Self::Min
            | Self::Bounded
            | Self::Json => true,
        }
    }
}

scalar!(Rule, 1, |writer, it| writer.u8(it.to_byte()), |reader| {
    let byte = reader.u8()?;
    Self::from_byte(byte).ok_or_else(|| reader.invalid(u64::from(byte)))
});

/// The content of a sibling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// A value. From `expire` on, readers no longer see it.
    Value { data: Bytes, expire: Option<HybridTime> },
    /// A deletion.
    Tombstone,
    /// The expiry of a value. Below release level 3, rules other than `lww` use a tombstone.
    Expired {
        value: Dot,
        /// The request tag of the value.
        request: Option<RequestTag>,
    },
    /// A region's share of a counter.
    Count {
        count: Count,
        /// Additions that the region has reversed, the earliest first. A deletion that had seen an
        /// addition, but not its reversal, must not subtract it again. A bounded counter
        /// has its accounts here instead ([`crate::bounded`]).
        reversals: Vec<Reversal>,
        /// From then on, the share no longer counts.
        expire: Option<HybridTime>,
    },
    /// The deadline that a touch has given to the count that begins at `since`. Of concurrent ones, the
    /// latest deadline counts.
    CounterDeadline { since: u64, expire: HybridTime },
    /// The deletion of a region's share, up to the last addition that the deletion had seen.
    CounterTombstone {
        count: Count,
        /// The sequence number of that addition.
        upto: u64,
        /// Whether the share has expired. Always false below release level 3.
        is_expiry: bool,
        /// For a bounded counter, the accounts of the deleted share.
        accounts: Vec<Reversal>,
    },
    /// The value of the root of a document that expires ([`crate::document`]).
    Root {
        data: Bytes,
        expire: HybridTime,
        /// Whether the document once had a later deadline, or none.
        is_shortened: bool,
    },
    /// A copy of a node of a document, which the write with this time and dot has assigned.
    Restated { data: Bytes, time: HybridTime, dot: Dot },
    /// The removal of a node from a document that still exists. It hides concurrent copies.
    Removed,
}

/// The sum of a region's additions to a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// The sequence number of the first addition. A new count begins after a deletion that had seen
    /// all additions.
    pub since: u64,
    pub total: i64,
}

/// The reversal of an addition to a counter. Another region has executed the same request, and its
/// addition counts instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reversal {
    /// The sequence number of the addition, or an earlier one of the same change.
    pub added_seq: u64,
    /// The sequence number of the write that reversed it.
    pub seq: u64,
    pub amount: i64,
}

impl Content {
    /// A value without expiry.
    pub fn value(data: impl Into<Bytes>) -> Self {
        Self::Value { data: data.into(), expire: None }
    }

    /// The bytes of a value, even if it has expired or is only restated.
    pub const fn data(&self) -> Option<&Bytes> {
        match self {
            Self::Value { data, .. } | Self::Root { data, .. } | Self::Restated { data, .. } => {
                Some(data)
            }
            Self::Tombstone
            | Self::Expired { .. }
            | Self::Count { .. }
            | Self::CounterDeadline { .. }
            | Self::CounterTombstone { .. }
            | Self::Removed => None,
        }
    }

    /// Whether this only repeats a value, so that it is no change by a client.
    pub const fn is_restated(&self) -> bool {
        matches!(self, Self::Restated { .. })
    }

    /// The value, unless restated, deleted or expired at `now`.
    pub fn live_at(&self, now: HybridTime) -> Option<&Bytes> {
        match self {
            Self::Value { data, expire } if expire.is_none_or(|expire| now < expire) => Some(data),
            Self::Root { data, expire, .. } => (now < *expire).then_some(data),
            Self::Value { .. }
            | Self::Restated { .. }
            | Self::Removed
            | Self::Tombstone
            | Self::Expired { .. }
            | Self::Count { .. }
            | Self::CounterDeadline { .. }
            | Self::CounterTombstone { .. } => None,
        }
    }

    /// The deadline of a value, or of a share of a counter.
    pub const fn expire(&self) -> Option<HybridTime> {
        match self {
            Self::Value { expire, .. } | Self::Count { expire, .. } => *expire,
            Self::Root { expire, .. } => Some(*expire),
            Self::Restated { .. }
            | Self::Removed
            | Self::Tombstone
            | Self::Expired { .. }
            | Self::CounterDeadline { .. }
            | Self::CounterTombstone { .. } => None,
        }
    }

    /// Whether this has a deadline that has passed at `now`.
    pub fn has_expired(&self, now: HybridTime) -> bool {
        self.expire().is_some_and(|expire| expire <= now)
    }

    /// Whether this is a value, expired or not, or a share of a counter.
    pub const fn is_present(&self) -> bool {
        match self {
            Self::Value { .. } | Self::Count { .. } | Self::Root { .. } | Self::Restated { .. } => {
                true
            }
            Self::Removed
            | Self::Tombstone
            | Self::Expired { .. }
            | Self::CounterDeadline { .. }
            | Self::CounterTombstone { .. } => false,
        }
    }

    /// Whether this only marks a deleted value. A counter tombstone also has an amount.
    pub const fn is_deletion(&self) -> bool {
        matches!(self, Self::Tombstone | Self::Expired { .. } | Self::Removed)
    }

    /// Whether this deletes what has expired, so that it is no change by a client.
    pub const fn is_expiry(&self) -> bool {
        matches!(self, Self::Expired { .. } | Self::CounterTombstone { is_expiry: true, .. })
    }

    /// The XXH3 hash of the encoding. Does not copy a value.
    pub(crate) fn hash(&self) -> u64 {
        let Self::Value { data, expire } = self else {
            return xxh3_64(&Writer::exact(|writer| self.encode(writer)));
        };
        let mut hash = Xxh3Default::new();
        match expire {
            None => hash.update(&[1]),
            Some(expire) => {
                hash.update(&[2]);
                hash.update(&expire.to_bits().to_le_bytes());
            }
        }
        each_varint_byte(data.len() as u64, |byte| hash.update(&[byte]));
        hash.update(data);
        hash.digest()
    }

    /// Whether the encoding can be decoded.
    pub(crate) fn is_decodable(&self) -> bool {
        match self {
            Self::Expired { value: dot, .. } | Self::Restated { dot, .. } => dot.is_decodable(),
            Self::Value { .. }
            | Self::Root { .. }
            | Self::Removed
            | Self::Tombstone
            | Self::Count { .. }
            | Self::CounterDeadline { .. }
            | Self::CounterTombstone { .. } => true,
        }
    }

    /// Approximate length of the encoding.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Value { data, .. } | Self::Root { data, .. } | Self::Restated { data, .. } => {
                data.len() + 48
            }
            Self::Count { reversals: list, .. } | Self::CounterTombstone { accounts: list, .. } => {
                48 + list.len() * 20
            }
            Self::Tombstone
            | Self::Expired { .. }
            | Self::CounterDeadline { .. }
            | Self::Removed => 48,
        }
    }
}

/// The tag determines the variant and its optional fields.
impl Codec for Content {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Tombstone => writer.u8(0),
            Self::Value { data, expire: None } => {
                writer.u8(1);
                data.encode(writer);
            }
            Self::Value { data, expire: Some(expire) } => {
                writer.u8(2);
                expire.encode(writer);
                data.encode(writer);
            }
            Self::Count { count, reversals, expire: Some(expire) } => {
                writer.u8(8);
                expire.encode(writer);
                count.encode(writer);
                reversals.encode(writer);
            }
            Self::Count { count, reversals, expire: None } if reversals.is_empty() => {
                writer.u8(3);
                count.encode(writer);
            }
            Self::Count { count, reversals, expire: None } => {
                writer.u8(5);
                count.encode(writer);
                reversals.encode(writer);
            }
            Self::CounterTombstone { count, upto, accounts, .. } if !accounts.is_empty() => {
                writer.u8(31);
                (*count, *upto).encode(writer);
                accounts.encode(writer);
            }
            Self::CounterTombstone { count, upto, is_expiry, .. } => {
                writer.u8(if *is_expiry { 30 } else { 4 });
                count.encode(writer);
                upto.encode(writer);
            }
            Self::CounterDeadline { since, expire } => {
                writer.u8(9);
                (*since, *expire).encode(writer);
            }
            Self::Expired { value, request: None } => {
                writer.u8(6);
                value.encode(writer);
            }
            Self::Expired { value, request: Some(tag) } => {
                writer.u8(7);
                value.encode(writer);
                tag.encode(writer);
            }
            Self::Restated { data, time, dot } => {
                writer.u8(20);
                (*time, *dot).encode(writer);
                data.encode(writer);
            }
            Self::Removed => writer.u8(21),
            Self::Root { data, expire, is_shortened } => {
                writer.u8(if *is_shortened { 23 } else { 22 });
                expire.encode(writer);
                data.encode(writer);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Tombstone,
            1 => Self::Value { data: reader.bytes()?, expire: None },
            2 => {
                let expire = Some(HybridTime::decode(reader)?);
                Self::Value { data: reader.bytes()?, expire }
            }
            3 => Self::Count { count: Count::decode(reader)?, reversals: Vec::new(), expire: None },
            tag @ (4 | 30) => {
                let (count, upto) = (Count::decode(reader)?, reader.varint()?);
                Self::CounterTombstone { count, upto, is_expiry: tag == 30, accounts: Vec::new() }
            }
            31 => {
                let ((count, upto), accounts): (_, Vec<Reversal>) = Codec::decode(reader)?;
                if accounts.is_empty() {
                    return Err(reader.invalid(0));
                }
                Self::CounterTombstone { count, upto, is_expiry: false, accounts }
            }
            5 => {
                let (count, reversals): (Count, Vec<Reversal>) = Codec::decode(reader)?;
                if reversals.is_empty() {
                    // Must be encoded with tag 3, so that equal contents have equal bytes.
                    return Err(reader.invalid(0));
                }
                Self::Count { count, reversals, expire: None }
            }
            6 => Self::Expired { value: Dot::decode(reader)?, request: None },
            7 => {
                let value = Dot::decode(reader)?;
                Self::Expired { value, request: Some(RequestTag::decode(reader)?) }
            }
            8 => {
                let expire = Some(HybridTime::decode(reader)?);
                let (count, reversals) = Codec::decode(reader)?;
                Self::Count { count, reversals, expire }
            }
            9 => {
                let (since, expire) = Codec::decode(reader)?;
                Self::CounterDeadline { since, expire }
            }
            20 => {
                let (time, dot) = Codec::decode(reader)?;
                Self::Restated { data: reader.bytes()?, time, dot }
            }
            21 => Self::Removed,
            tag @ (22 | 23) => {
                let expire = HybridTime::decode(reader)?;
                Self::Root { data: reader.bytes()?, expire, is_shortened: tag == 23 }
            }
            tag => return Err(reader.invalid(u64::from(tag))),
        })
    }
}

fields!(Reversal { added_seq, seq, amount });
fields!(Count { since, total });

/// One of the concurrent contents of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The write that created it.
    pub dot: Dot,
    /// By the hybrid clock of the region that executed the write.
    pub time: HybridTime,
    /// The epoch of the namespace's homes; never lower than that of a sibling which the write has seen.
    pub epoch: Epoch,
    /// The tag of the request, if it had an id.
    pub request: Option<RequestTag>,
    pub content: Content,
}

/// Marks a request tag before the content. No content begins with this byte.
const TAGGED: u8 = 0xff;
/// Marks an epoch after the time, unless it is zero.
const IN_EPOCH: u8 = 0xfe;

pub(crate) fn encode_epoch(epoch: Epoch, writer: &mut Writer) {
    if epoch != Epoch::ZERO {
        writer.u8(IN_EPOCH);
        epoch.encode(writer);
    }
}

pub(crate) fn decode_epoch(reader: &mut Reader) -> Result<Epoch, DecodeError> {
    if !reader.skip_if(IN_EPOCH) {
        return Ok(Epoch::ZERO);
    }
    // Equal siblings must have equal bytes.
    Some(Epoch::decode(reader)?).filter(|&it| it != Epoch::ZERO).ok_or_else(|| reader.invalid(0))
}

impl Codec for Sibling {
    const BYTES_MIN: usize = 12;

    fn encode(&self, writer: &mut Writer) {
        self.dot.encode(writer);
        self.time.encode(writer);
        encode_epoch(self.epoch, writer);
        if let Some(tag) = self.request {
            writer.u8(TAGGED);
            tag.encode(writer);
        }
        self.content.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (dot, time) = Codec::decode(reader)?;
        let epoch = decode_epoch(reader)?;
        let request = if reader.skip_if(TAGGED) { Some(RequestTag::decode(reader)?) } else { None };
        Ok(Self { dot, time, epoch, request, content: Content::decode(reader)? })
    }
}

impl Sibling {
    /// The order in which concurrent values win: a write of a later epoch beats any clock.
    pub const fn order(&self) -> (Epoch, HybridTime, Dot) {
        (self.epoch, self.time, self.dot)
    }

    /// The reason this sibling is dropped in favor of one with a higher [`order`](Self::order).
    pub(crate) fn loses_to(&self, winner: Epoch) -> Cause {
        if self.epoch < winner { Cause::Epoch } else { Cause::Rule }
    }

    /// Whether two regions created these siblings by executing the same write of one request.
    pub fn is_duplicate_of(&self, other: &Self) -> bool {
        self.request.is_some() && self.request == other.request && self.dot != other.dot
    }

    fn live_at(&self, now: HybridTime) -> Option<&Bytes> {
        self.content.live_at(now)
    }

    /// Whether this is the expiry of a duplicate of `other`.
    fn is_expired_duplicate_of(&self, other: &Self) -> bool {
        match self.content {
            Content::Expired { value, request } => {
                request.is_some() && request == other.request && value != other.dot
            }
            Content::Value { .. }
            | Content::Tombstone
            | Content::Count { .. }
            | Content::CounterDeadline { .. }
            | Content::CounterTombstone { .. }
            | Content::Root { .. }
            | Content::Restated { .. }
            | Content::Removed => false,
        }
    }

    /// The order of siblings under `lww`, of which the highest is kept. An expiry directly follows
    /// its value.
    fn precedence(&self) -> (Epoch, HybridTime, Dot, Option<Dot>) {
        match self.content {
            Content::Expired { value, .. } => (self.epoch, self.time, value, Some(self.dot)),
            Content::Value { .. }
            | Content::Tombstone
            | Content::Count { .. }
            | Content::CounterDeadline { .. }
            | Content::CounterTombstone { .. }
            | Content::Root { .. }
            | Content::Restated { .. }
            | Content::Removed => (self.epoch, self.time, self.dot, None),
        }
    }
}

/// The effect of one write on one key, as it is replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    pub key: Bytes,
    /// Its dot and request tag are not encoded, because they follow from the change.
    pub sibling: Sibling,
    /// Exactly the siblings that the write replaces. Never a range, because siblings that the
    /// writer had not seen must be kept.
    pub supersedes: Vec<Dot>,
    /// Siblings that the write removes without replacing them.
    pub evicted: Eviction,
}

/// Siblings that a write removes without replacing them. Every region that held them records them
/// in its ledger. Those of [`Cause::Blind`] are also superseded, so that watchers see them replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eviction {
    pub dots: Vec<Dot>,
    /// Meaningless without dots.
    pub cause: Cause,
}

impl Eviction {
    /// Without dots this is the default, so that equal changes have equal bytes.
    pub fn new(dots: Vec<Dot>, cause: Cause) -> Self {
        if dots.is_empty() { Self::default() } else { Self { dots, cause } }
    }
}

impl Default for Eviction {
    fn default() -> Self {
        Self { dots: Vec::new(), cause: Cause::Bound }
    }
}

/// A sibling that was dropped, and the write that it lost to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedSibling {
    pub loser: Sibling,
    pub winner: Dot,
    pub winner_time: HybridTime,
    pub cause: Cause,
}

/// The state of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    context: VersionVector,
    /// Sorted by dot. Most records have one.
    siblings: SmallVec<[Sibling; 1]>,
}

const RECORD_VERSION: u8 = 1;

impl Record {
    /// All writes of this key that were applied, including replaced and dropped ones.
    pub fn context(&self) -> &VersionVector {
        &self.context
    }

    /// The siblings, in order of their dots. Under `lww` the only one may be a tombstone.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// The siblings that a reader sees at `now`, with their values. Of duplicates, only the first.
    pub fn live_at(&self, now: HybridTime) -> impl Iterator<Item = (&Sibling, &Bytes)> {
        let live = move || {
            let live = move |held| Some((held, Sibling::live_at(held, now)?));
            self.siblings.iter().filter_map(live)
        };
        let is_shown = move |held: &Sibling| {
            !live().any(|(other, _)| other.dot < held.dot && other.is_duplicate_of(held))
        };
        live().filter(move |(held, _)| is_shown(held))
    }

    /// The siblings that a reader sees at `now`, in the [order](Sibling::order) in which a merge
    /// function gets them.
    pub fn merge_inputs(&self, now: HybridTime) -> Vec<(&Sibling, &Bytes)> {
        let mut inputs: Vec<_> = self.live_at(now).collect();
        inputs.sort_by_key(|(held, _)| held.order());
        inputs
    }

    /// Whether this write created a value that is live at `now`, even if a duplicate is shown
    /// instead.
    pub fn is_live_by(&self, dot: Dot, now: HybridTime) -> bool {
        self.siblings.iter().any(|held| held.dot == dot && held.live_at(now).is_some())
    }

    /// The number of concurrent contents. Duplicates count once.
    pub fn versions(&self) -> usize {
        let is_first = |held: &&Sibling| {
            let is_earlier = |other: &Sibling| other.dot < held.dot && other.is_duplicate_of(held);
            !self.siblings.iter().any(is_earlier)
        };
        self.concurrent().filter(is_first).count()
    }

    /// The siblings, without the copies and marks in a document, and the deadlines beside a share.
    pub fn concurrent(&self) -> impl Iterator<Item = &Sibling> {
        let is_aside = |it: &Content| {
            matches!(
                it,
                Content::Restated { .. } | Content::Removed | Content::CounterDeadline { .. }
            )
        };
        self.siblings.iter().filter(move |held| !is_aside(&held.content))
    }

    /// When a sibling is to be deleted. Those of a document's root go together, with the document.
    pub fn expiry_of(&self, held: &Sibling) -> Option<HybridTime> {
        match held.content {
            Content::Root { .. } => crate::document::deadline(self),
            Content::Count { count, expire, .. } => {
                let touches = self.siblings.iter();
                touches.filter_map(|it| crate::typed::touched(it, count)).max().or(expire)
            }
            _ => held.content.expire(),
        }
    }

    /// The latest deadline of a sibling that has passed at `now`; zero if none has.
    pub fn last_expiry(&self, now: HybridTime) -> HybridTime {
        let deadlines = self.siblings.iter().filter_map(|held| held.content.expire());
        deadlines.filter(|it| *it <= now).max().unwrap_or(HybridTime::ZERO)
    }

    /// The latest time of the siblings.
    pub fn latest_time(&self) -> HybridTime {
        self.siblings.iter().map(|held| held.time).max().unwrap_or(HybridTime::ZERO)
    }

    /// The highest epoch of the siblings.
    pub fn latest_epoch(&self) -> Epoch {
        self.siblings.iter().map(|held| held.epoch).max().unwrap_or(Epoch::ZERO)
    }

    /// The dots that a write with this context replaces; all for `None`. A context that has seen a
    /// sibling has seen its duplicates, too.
    pub fn superseded_by(&self, context: Option<&VersionVector>) -> Vec<Dot> {
        let seen = |held: &&Sibling| context.is_none_or(|context| self.is_seen(held, context));
        self.siblings.iter().filter(seen).map(|held| held.dot).collect()
    }

    /// Whether `context` has seen every write of this key.
    pub fn is_current(&self, context: &VersionVector) -> bool {
        let mut seen = context.clone();
        let held = self.siblings.iter().filter(|held| self.is_seen(held, context));
        held.for_each(|held| seen.add(held.dot));
        seen.covers_all(&self.context)
    }

    fn is_seen(&self, held: &Sibling, context: &VersionVector) -> bool {
        let is_seen_duplicate =
            |other: &Sibling| other.is_duplicate_of(held) && context.covers(other.dot);
        context.covers(held.dot) || self.siblings.iter().any(is_seen_duplicate)
    }

    /// Whether no sibling holds a value, so that only a deletion is left.
    pub fn is_dead(&self) -> bool {
        !self.siblings.iter().any(|held| held.content.is_present())
    }

    /// Applies one write, and returns the siblings that were evicted or dropped by the rule. Has no
    /// effect if the write was applied before.
    ///
    /// Writes must be applied in causal order, after all events that their origin had `seen`. A
    /// tombstone that the origin had seen loses to the write even if it has a later time, because
    /// the origin may have collected it before it assigned the time.
    pub fn apply(
        &mut self,
        delta: &Delta,
        seen: &VersionVector,
        rule: Rule,
    ) -> Vec<DroppedSibling> {
        let incoming = &delta.sibling;
        if self.context.covers(incoming.dot) {
            return Vec::new();
        }
        self.context.add(incoming.dot);
        let Eviction { dots, cause } = &delta.evicted;
        let evicted = self.remove_if(|held| dots.contains(&held.dot));
        self.siblings.retain(|held| !delta.supersedes.contains(&held.dot));
        let outlived = self.remove_if(|held| seen.covers(held.dot) && outlives(incoming, held));
        let index = self.siblings.partition_point(|held| held.dot < incoming.dot);
        self.siblings.insert(index, incoming.clone());
        if evicted.is_empty() && outlived.is_empty() {
            return self.resolve(rule);
        }
        let (winner, winner_time) = (incoming.dot, incoming.time);
        let lost = |cause: Cause| {
            move |loser: Sibling| DroppedSibling { loser, winner, winner_time, cause }
        };
        let evicted = evicted.into_iter().map(lost(*cause));
        // A counter tombstone is removed with its count. That is not a loss.
        let outlived = outlived
            .into_iter()
            .filter(|held| held.content == Content::Tombstone && !held.is_duplicate_of(incoming));
        let outlived = outlived.map(lost(Cause::Rule));
        evicted.chain(outlived).chain(self.resolve(rule)).collect()
    }

    /// Removes and returns the siblings that satisfy a condition.
    fn remove_if(&mut self, condition: impl Fn(&Sibling) -> bool) -> Vec<Sibling> {
        if !self.siblings.iter().any(&condition) {
            return Vec::new();
        }
        let removed = self.siblings.iter().filter(|held| condition(held)).cloned().collect();
        self.siblings.retain(|held| !condition(held));
        removed
    }

    /// Creates a record with the siblings that the rule allows. Also returns the others.
    pub(crate) fn resolved(
        context: VersionVector,
        mut siblings: Vec<Sibling>,
        rule: Rule,
    ) -> (Self, Vec<DroppedSibling>) {
        siblings.sort_by_key(|held| held.dot);
        let mut record = Self { context, siblings: siblings.into() };
        let dropped = record.resolve(rule);
        (record, dropped)
    }

    /// Keeps only the siblings that the rule allows, and returns the others.
    fn resolve(&mut self, rule: Rule) -> Vec<DroppedSibling> {
        match rule {
            Rule::Lww if self.siblings.len() <= 1 => Vec::new(),
            Rule::Lww => self.keep_latest(),
            Rule::Siblings
            | Rule::Counter
            | Rule::Set
            | Rule::Map
            | Rule::Flag
            | Rule::Max
            | Rule::Min
            | Rule::Bounded
            | Rule::Json => {
                // The context alone represents a deletion.
                let is_kept = |it: &Content| !it.is_deletion() || *it == Content::Removed;
                self.siblings.retain(|held| is_kept(&held.content));
                Vec::new()
            }
        }
    }

    fn keep_latest(&mut self) -> Vec<DroppedSibling> {
        let Some(highest) = self.siblings.iter().map(Sibling::precedence).max() else {
            return Vec::new();
        };
        let lost = self.remove_if(|held| held.precedence() != highest);
        // If the winner is an expiry, this is the dot of the expired value.
        let (epoch, winner_time, winner, _) = highest;
        // A duplicate of the winner is not a loss, nor is an expiry, which no client requested.
        let is_loss = |loser: &Sibling| {
            let is_expiry = matches!(loser.content, Content::Expired { .. });
            let is_same = |winner: &Sibling| {
                loser.is_duplicate_of(winner) || winner.is_expired_duplicate_of(loser)
            };
            !is_expiry && !self.siblings.iter().any(is_same)
        };
        lost.into_iter()
            .filter(is_loss)
            .map(|loser| DroppedSibling {
                cause: loser.loses_to(epoch),
                loser,
                winner,
                winner_time,
            })
            .collect()
    }

    /// Empties the plain values, for a reader that only lists keys and versions.
    pub fn omit_values(&mut self) {
        for held in &mut self.siblings {
            if let Content::Value { data, .. } = &mut held.content {
                *data = Bytes::new();
            }
        }
    }

    /// Subtracts from the total of a counter's share, for a reader.
    pub(crate) fn lower_count(&mut self, amount: u64) {
        for held in &mut self.siblings {
            if let Content::Count { count, .. } = &mut held.content {
                count.total = count.total.saturating_sub_unsigned(amount);
            }
        }
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.write_to(writer))
    }

    fn write_to(&self, writer: &mut Writer) {
        writer.u8(RECORD_VERSION);
        self.context.encode(writer);
        writer.count(self.siblings.len());
        self.siblings.iter().for_each(|held| held.encode(writer));
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or a sibling is out of order or not covered by the
    /// context.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("record", RECORD_VERSION, bytes, |reader| {
            let context = VersionVector::decode(reader)?;
            let siblings =
                decode_siblings(reader, &context, Sibling::BYTES_MIN, |held: &Sibling| held.dot)?;
            Ok(Self { context, siblings })
        })
    }
}

crate::codec::enclosed!(Record, 4);

/// Decodes the siblings of a record or a diff. Rejects siblings that are out of order or not
/// covered by the context.
pub(crate) fn decode_siblings<T: Codec>(
    reader: &mut Reader,
    context: &VersionVector,
    bytes_min: usize,
    dot_of: fn(&T) -> Dot,
) -> Result<SmallVec<[T; 1]>, DecodeError> {
    let count = reader.count(bytes_min)?;
    let mut siblings = SmallVec::<[T; 1]>::with_capacity(count);
    for _ in 0..count {
        let sibling = T::decode(reader)?;
        let dot = dot_of(&sibling);
        let in_order = siblings.last().is_none_or(|last| dot_of(last) < dot);
        if !in_order || !context.covers(dot) {
            return Err(reader.invalid(dot.seq));
        }
        siblings.push(sibling);
    }
    Ok(siblings)
}

/// Whether a write removes a deletion that its origin had seen. The write does not list it as
/// superseded if the origin had collected it. A counter tombstone is kept as long as its count.
fn outlives(incoming: &Sibling, held: &Sibling) -> bool {
    match (&held.content, &incoming.content) {
        (Content::Tombstone | Content::Expired { .. } | Content::Removed, _) => true,
        (Content::CounterTombstone { count: deleted, .. }, Content::Count { count, .. }) => {
            deleted.since != count.since
        }
        (Content::CounterDeadline { since, .. }, Content::Count { count, .. }) => {
            *since != count.since
        }
        (
            Content::CounterTombstone { .. }
            | Content::CounterDeadline { .. }
            | Content::Value { .. }
            | Content::Count { .. }
            | Content::Root { .. }
            | Content::Restated { .. },
            _,
        ) => false,
    }
}

#[cfg(test)]
mod tests;
