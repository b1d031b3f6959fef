//! Result types of the calls, and their conversion from protobuf messages.
//!
//! Not here: the messages themselves (`tombolo-proto`, re-exported as [`crate::proto`]).

use crate::error::{Error, Result};
use bytes::Bytes;
use std::ops::{Bound, RangeBounds};
use std::time::{Duration, SystemTime};
use tombolo_proto::v1;

/// Conversion into the bytes of a key or value.
pub trait IntoBytes {
    /// Moves owned data, copies borrowed data.
    fn into_bytes(self) -> Bytes;
}

macro_rules! into_bytes {
    ($($owned:ty),*; $($borrowed:ty),*) => {
        $(impl IntoBytes for $owned {
            fn into_bytes(self) -> Bytes {
                self.into()
            }
        })*
        $(impl IntoBytes for $borrowed {
            fn into_bytes(self) -> Bytes {
                Bytes::copy_from_slice(self.as_ref())
            }
        })*
    };
}
into_bytes!(Bytes, Vec<u8>, String; &str, &[u8], &Vec<u8>, &String);

impl IntoBytes for &Bytes {
    fn into_bytes(self) -> Bytes {
        self.clone()
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

/// The wire form of a key range: inclusive start, exclusive end, empty if unbounded.
pub(crate) fn key_bounds<K: IntoBytes + Clone>(range: impl RangeBounds<K>) -> (Bytes, Bytes) {
    // The smallest key above this one.
    let successor = |key: &K| {
        let mut key = key.clone().into_bytes().to_vec();
        key.push(0);
        Bytes::from(key)
    };
    let start = match range.start_bound() {
        Bound::Included(key) => key.clone().into_bytes(),
        Bound::Excluded(key) => successor(key),
        Bound::Unbounded => Bytes::new(),
    };
    let end = match range.end_bound() {
        Bound::Included(key) => successor(key),
        Bound::Excluded(key) => key.clone().into_bytes(),
        Bound::Unbounded => Bytes::new(),
    };
    (start, end)
}

/// The identity of one write, the same in every region. Formatted as `region.incarnation:seq`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The region's number in the cluster.
    pub region: u32,
    pub incarnation: u32,
    pub seq: u64,
}

impl std::fmt::Display for Dot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}:{}", self.region, self.incarnation, self.seq)
    }
}

/// The text is not a dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid dot: expected REGION.INCARNATION:SEQ")]
pub struct DotError;

impl std::str::FromStr for Dot {
    type Err = DotError;

    /// Accepts any punctuation between the numbers.
    fn from_str(text: &str) -> Result<Self, DotError> {
        let mut parts = text.split(|c: char| c.is_ascii_punctuation());
        let (Some(region), Some(incarnation), Some(seq), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(DotError);
        };
        Ok(Self {
            region: region.parse().map_err(|_| DotError)?,
            incarnation: incarnation.parse().map_err(|_| DotError)?,
            seq: seq.parse().map_err(|_| DotError)?,
        })
    }
}

impl From<v1::Dot> for Dot {
    fn from(dot: v1::Dot) -> Self {
        Self { region: dot.region, incarnation: dot.incarnation, seq: dot.seq }
    }
}

impl From<Dot> for v1::Dot {
    fn from(dot: Dot) -> Self {
        Self { region: dot.region, incarnation: dot.incarnation, seq: dot.seq }
    }
}

/// A hybrid time: milliseconds since the Unix epoch in the high 48 bits, a logical counter in the
/// low 16, so times compare as integers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HybridTime(pub u64);

impl HybridTime {
    /// Milliseconds since the Unix epoch.
    pub const fn physical_ms(self) -> u64 {
        self.0 >> 16
    }

    /// Orders events within the same millisecond.
    pub const fn logical(self) -> u16 {
        (self.0 & 0xffff) as u16
    }
}

/// A position in the Raft log of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    pub shard: u32,
    pub term: u64,
    pub index: u64,
}

impl From<v1::Revision> for Revision {
    fn from(revision: v1::Revision) -> Self {
        Self { shard: revision.shard, term: revision.term, index: revision.index }
    }
}

/// The outcome of a put or a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteOutcome {
    pub dot: Dot,
    /// The context of the key after this write.
    pub context: Bytes,
    /// Covers this write and everything that the session had seen.
    pub token: Bytes,
    /// Whether the write conflicts with concurrent versions, kept or dropped.
    pub conflict: bool,
    pub time: HybridTime,
    pub revision: Option<Revision>,
}

impl TryFrom<v1::PutResponse> for WriteOutcome {
    type Error = Error;

    fn try_from(reply: v1::PutResponse) -> Result<Self> {
        Ok(Self {
            dot: reply.dot.map(Dot::from).ok_or_else(|| Error::protocol("put without a dot"))?,
            context: reply.context,
            token: reply.session_token,
            conflict: reply.conflict,
            time: HybridTime(reply.hybrid_time),
            revision: reply.revision.map(Revision::from),
        })
    }
}

impl TryFrom<v1::DeleteResponse> for WriteOutcome {
    type Error = Error;

    fn try_from(reply: v1::DeleteResponse) -> Result<Self> {
        Ok(Self {
            dot: reply.dot.map(Dot::from).ok_or_else(|| Error::protocol("delete without a dot"))?,
            context: reply.context,
            token: reply.session_token,
            conflict: reply.conflict,
            time: HybridTime(reply.hybrid_time),
            revision: reply.revision.map(Revision::from),
        })
    }
}

/// A value of a typed namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// The sum of a counter.
    Counter(i64),
    /// A counter whose sum exceeds the range of `i64`, through concurrent additions in several
    /// regions: the nearest end of the range.
    Saturated(i64),
    /// The elements of a set, in byte order.
    Set(Vec<Bytes>),
    /// The state of a flag.
    Flag(bool),
    /// The value of a register in a map.
    Data(Bytes),
    /// The fields of a map, ordered by name. If regions concurrently gave one field different
    /// types, it occurs once per type.
    Map(Vec<(String, Value)>),
}

impl Value {
    fn from_proto(value: v1::Value) -> Result<Self> {
        use v1::value::Kind;
        Ok(match value.kind {
            Some(Kind::Counter(end)) if value.saturated => Self::Saturated(end),
            Some(Kind::Counter(sum)) => Self::Counter(sum),
            Some(Kind::Set(set)) => Self::Set(set.elements),
            Some(Kind::Flag(on)) => Self::Flag(on),
            Some(Kind::Data(data)) => Self::Data(data),
            Some(Kind::Map(map)) => {
                let field = |field: v1::MapField| {
                    Ok((field.name, Self::from_proto(field.value.unwrap_or_default())?))
                };
                Self::Map(map.fields.into_iter().map(field).collect::<Result<_>>()?)
            }
            None => return Err(Error::protocol("a value of an unsupported kind")),
        })
    }

    /// The value at a path in a map.
    pub fn field(&self, path: &[&str]) -> Option<&Self> {
        let Some((name, rest)) = path.split_first() else { return Some(self) };
        let Self::Map(fields) = self else { return None };
        fields.iter().filter(|(field, _)| field == name).find_map(|(_, value)| value.field(rest))
    }

    /// The sum of a counter, unless it exceeds the range of `i64`.
    pub fn as_counter(&self) -> Option<i64> {
        if let Self::Counter(sum) = self { Some(*sum) } else { None }
    }

    /// The elements of a set.
    pub fn as_set(&self) -> Option<&[Bytes]> {
        if let Self::Set(elements) = self { Some(elements) } else { None }
    }

    /// The bytes of a register, maximum or minimum.
    pub fn as_data(&self) -> Option<&Bytes> {
        if let Self::Data(data) = self { Some(data) } else { None }
    }
}

/// A live value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The value's bytes, also for a register, maximum or minimum. Empty for other types, and if
    /// only keys were requested.
    pub value: Bytes,
    /// The typed value, for types whose value is not plain bytes.
    pub typed: Option<Value>,
    pub dot: Dot,
    pub origin_region: String,
    pub time: HybridTime,
    /// When the value expires; `None` if never.
    pub expire_time: Option<SystemTime>,
}

impl TryFrom<v1::Version> for Version {
    type Error = Error;

    fn try_from(version: v1::Version) -> Result<Self> {
        let (value, typed) = match version.value.map(Value::from_proto).transpose()? {
            Some(Value::Data(data)) => (data, None),
            None => (Bytes::new(), None),
            typed => (Bytes::new(), typed),
        };
        Ok(Self {
            value,
            typed,
            dot: version.dot.map(Dot::from).ok_or_else(|| Error::protocol("no dot"))?,
            origin_region: version.origin_region,
            time: HybridTime(version.hybrid_time),
            expire_time: version.expire_time.and_then(system_time),
        })
    }
}

pub(crate) fn versions(versions: Vec<v1::Version>) -> Result<Vec<Version>> {
    versions.into_iter().map(Version::try_from).collect()
}

pub(crate) fn system_time(time: prost_types::Timestamp) -> Option<SystemTime> {
    let seconds = u64::try_from(time.seconds).ok()?;
    let nanos = u32::try_from(time.nanos).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
}

pub(crate) fn proto_duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or(0),
    }
}

/// The key stays out of the error, because a panic is logged.
fn only_value(versions: &[Version]) -> Result<Option<&Bytes>> {
    match versions {
        [] => Ok(None),
        [version] => Ok(Some(&version.value)),
        siblings => {
            let text =
                format!("the key has {} concurrent values; `versions` has all", siblings.len());
            Err(Error::refused("SIBLINGS", text))
        }
    }
}

#[track_caller]
fn expect_one(value: Result<Option<&Bytes>>) -> Option<&Bytes> {
    value.expect("call `try_value` in a namespace with the rule `siblings`")
}

/// The result of a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    pub key: Bytes,
    /// Empty if the key is absent. More than one if concurrent writes conflict.
    pub versions: Vec<Version>,
    /// Pass it to a put or a delete to replace exactly these versions.
    pub context: Bytes,
    /// Covers these versions and everything that the session had seen.
    pub token: Bytes,
    /// `None` in a batch.
    pub revision: Option<Revision>,
    /// Whether the value has more elements than were returned. A get continues at `next_elements`;
    /// a batch does not, so page through the value with gets.
    pub partial: bool,
    /// The continuation of a large set or map, for [`crate::Get::elements_from`]. Empty at the end,
    /// and in a batch.
    pub next_elements: Bytes,
    /// The deadline of an open conflict in a namespace with a hold. If nothing settles the conflict
    /// before it, the first version wins.
    pub settle_time: Option<SystemTime>,
}

impl GetResult {
    /// The typed value; `None` if the key is absent or its value is plain bytes.
    pub fn typed(&self) -> Option<&Value> {
        self.versions.first().and_then(|version| version.typed.as_ref())
    }

    /// The sum of a counter; 0 if it is absent. Saturates at the range of `i64`, which only occurs
    /// in a batch.
    pub fn counter(&self) -> i64 {
        match self.typed() {
            Some(&Value::Counter(sum) | &Value::Saturated(sum)) => sum,
            _ => 0,
        }
    }

    /// The elements of a set; empty if it is absent.
    pub fn elements(&self) -> &[Bytes] {
        self.typed().and_then(Value::as_set).unwrap_or_default()
    }

    /// The key's only value; `None` if the key is absent.
    ///
    /// # Panics
    /// If the key has several concurrent values, which only the rule `siblings` keeps. Under that rule, use
    /// [`try_value`](Self::try_value) or `versions`.
    #[track_caller]
    pub fn value(&self) -> Option<&Bytes> {
        expect_one(self.try_value())
    }

    /// Like [`value`](Self::value), without the panic.
    ///
    /// # Errors
    /// [`Error::Precondition`] with the reason `SIBLINGS` if the key has several concurrent values.
    pub fn try_value(&self) -> Result<Option<&Bytes>> {
        only_value(&self.versions)
    }

    /// Whether the key holds several concurrent versions.
    pub fn in_conflict(&self) -> bool {
        self.versions.len() > 1
    }
}

/// One key of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    /// At least one, unless the entry [is a common prefix](Self::is_prefix).
    pub versions: Vec<Version>,
    pub context: Bytes,
    /// Whether the value has more elements than were returned. Page through them with gets.
    pub partial: bool,
    /// Like [`GetResult::settle_time`].
    pub settle_time: Option<SystemTime>,
}

impl Entry {
    /// In a scan with a [delimiter](crate::Scan::delimiter): whether `key` is a common prefix, which stands
    /// for all keys that begin with it.
    pub fn is_prefix(&self) -> bool {
        self.versions.is_empty()
    }

    /// The key's only value; `None` if the entry is a common prefix.
    ///
    /// # Panics
    /// If the key has several concurrent values, which only the rule `siblings` keeps. Under that rule, use
    /// [`try_value`](Self::try_value) or `versions`.
    #[track_caller]
    pub fn value(&self) -> Option<&Bytes> {
        expect_one(self.try_value())
    }

    /// Like [`value`](Self::value), without the panic.
    ///
    /// # Errors
    /// [`Error::Precondition`] with the reason `SIBLINGS` if the key has several concurrent values.
    pub fn try_value(&self) -> Result<Option<&Bytes>> {
        only_value(&self.versions)
    }
}

impl TryFrom<v1::KeyResult> for Entry {
    type Error = Error;

    fn try_from(result: v1::KeyResult) -> Result<Self> {
        Ok(Self {
            key: result.key,
            versions: versions(result.versions)?,
            context: result.context,
            partial: result.partial,
            settle_time: result.settle_time.and_then(system_time),
        })
    }
}

/// How fresh a read must be. For reads across regions, see [`crate::Get::global`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Returns every write acknowledged in this region before the read began.
    #[default]
    Linearizable,
    /// Returns at least everything that the session has seen, in any region.
    Causal,
    /// Served by any replica that is at most this far behind.
    MaxStaleness(Duration),
    /// Returns the current state of the contacted replica, without any guarantee.
    Local,
}

/// A [`Consistency`], or the level `global`, which that released type cannot gain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadLevel {
    Regional(Consistency),
    Global,
}

impl ReadLevel {
    /// Whether the read is served by a leader.
    pub(crate) fn needs_leader(self) -> bool {
        matches!(self, Self::Global | Self::Regional(Consistency::Linearizable))
    }

    pub(crate) fn to_proto(self) -> v1::ReadConsistency {
        match self {
            Self::Regional(consistency) => consistency.into(),
            Self::Global => v1::ReadConsistency {
                level: Some(v1::read_consistency::Level::Global(v1::Global {})),
            },
        }
    }
}

impl From<Consistency> for v1::ReadConsistency {
    fn from(consistency: Consistency) -> Self {
        use v1::read_consistency::Level;
        let level = match consistency {
            Consistency::Linearizable => Level::Linearizable(v1::Linearizable {}),
            Consistency::Causal => Level::Causal(v1::Causal {}),
            Consistency::MaxStaleness(age) => Level::MaxStaleness(proto_duration(age)),
            Consistency::Local => Level::Local(v1::Local {}),
        };
        Self { level: Some(level) }
    }
}
