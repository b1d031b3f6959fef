//! Erasures of keys: what they select, and their entries in the catalog.
//!
//! An erasure has a time. It removes what was written to its keys until then, in any region, and keeps later
//! writes. `progress` has the steps.
//!
//! Invariants:
//! * The region that begins an erasure deletes all values that it has, whatever their times are. A write that has seen
//!   the erasure gets a later time (`recent`). So clocks decide only about writes that are concurrent with it.
//! * An entry has only a hash of the key or prefix, because the catalog reaches all regions and their backups.
//! * Each actor numbers its erasures of a namespace in ascending order, and the catalog replicates them in that order.
//!   So a version vector names a set of erasures.
//! * Entries stay, so that a region which returns with old data, and a program with an old backup, can apply them.
//!
//! Not here: the erasure of a whole namespace ([`crate::policy`]).

mod copies;
mod log;
mod progress;
mod recent;

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

pub use self::{
    copies::{COPY_LABEL, copies_of, label_of},
    log::Erased,
    progress::{ErasureMarks, ErasureProgress, NodeReport, ReplicaReport},
    recent::RecentErasures,
};
use crate::{
    codec::{Codec, DecodeError, Reader, Writer, variants},
    element::user_key,
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId, RegionId, ShardId},
    key_hash::shard_of_hash,
    level,
    record::{Content, Record, Rule, Sibling},
    split::ShardTree,
    typed::share_in,
};

const VERSION: u8 = 1;
const PREFIX: &str = "{catalog}/erased/";
const HASH_BYTES: usize = 16;
const PLACE_SHIFT: u32 = u64::BITS - u16::BITS;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// What an erasure removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// The key with this hash.
    Key(Bytes),
    /// The keys that begin with a prefix of this length and hash.
    Prefix(usize, Bytes),
    /// The values of any key whose deadline has passed.
    Expired,
}

variants!(Selection { 0 = Key(hash), 1 = Prefix(length, hash), 2 = Expired });

impl Selection {
    pub fn key(namespace: NamespaceId, key: &[u8]) -> Self {
        Self::Key(Bytes::copy_from_slice(&hash(namespace, key)))
    }

    pub fn prefix(namespace: NamespaceId, prefix: &[u8]) -> Self {
        Self::Prefix(prefix.len(), Bytes::copy_from_slice(&hash(namespace, prefix)))
    }

    /// Whether it selects all values of a user's key.
    pub fn covers(&self, namespace: NamespaceId, key: &[u8]) -> bool {
        let (part, expected) = match self {
            Self::Key(expected) => (Some(key), expected),
            Self::Prefix(length, expected) => (key.get(..*length), expected),
            Self::Expired => return false,
        };
        part.is_some_and(|part| hash(namespace, part) == expected[..])
    }
}

fn hash(namespace: NamespaceId, key: &[u8]) -> [u8; HASH_BYTES] {
    let (mut hasher, mut hash) = (blake3::Hasher::new(), [0; HASH_BYTES]);
    hasher.update(b"tombolo erasure").update(&namespace.0.to_le_bytes()).update(key);
    hasher.finalize_xof().fill(&mut hash);
    hash
}

/// The entry of an erasure in the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyErasure {
    pub namespace: NamespaceId,
    /// The region that has made it, and its number there.
    pub id: Dot,
    pub time: HybridTime,
    pub selection: Selection,
    /// The first bits of the hash that assigns its keys to shards, if all have the same. Needs release level 6.
    pub place: Option<u16>,
}

impl Codec for KeyErasure {
    const BYTES_MIN: usize = 13;

    fn encode(&self, writer: &mut Writer) {
        self.namespace.encode(writer);
        self.id.encode(writer);
        self.time.encode(writer);
        self.selection.encode(writer);
        self.place.iter().for_each(|place| place.encode(writer));
    }

    /// Nothing may follow it.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let ((namespace, id), (time, selection)) = Codec::decode(reader)?;
        let place = (reader.remaining() > 0).then(|| Codec::decode(reader)).transpose()?;
        Ok(Self { namespace, id, time, selection, place })
    }
}

/// What a shard can have of the keys of an erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Nothing,
    /// What a split gives to both children: the change log, and prepared parts.
    Inherited,
    Owned,
}

impl KeyErasure {
    /// The [`place`](Self::place) of the keys with this hash.
    pub const fn place_of(hash: u64) -> u16 {
        (hash >> PLACE_SHIFT) as u16
    }

    pub fn reach_in(&self, tree: ShardTree, shard: ShardId) -> Reach {
        let Some(place) = self.place else { return Reach::Owned };
        let first = u64::from(place) << PLACE_SHIFT;
        let hashes = [first, first | u64::MAX >> u16::BITS];
        let owns = |shard| {
            tree.position(shard).is_none_or(|position| {
                hashes.iter().any(|&hash| shard_of_hash(hash, position.count).0 == position.index)
            })
        };
        match tree.lineage(shard).position(owns) {
            Some(0) => Reach::Owned,
            Some(_) => Reach::Inherited,
            None => Reach::Nothing,
        }
    }

    /// The erasure that a region makes once a day for a namespace with a maximum time to live. Its number is the day,
    /// under an incarnation that no region has. It includes those of earlier days, whose entries are removed.
    pub fn daily(namespace: NamespaceId, region: RegionId, time: HybridTime) -> Self {
        let id = Dot { actor: Actor { region, incarnation: 0 }, seq: time.physical_ms() / DAY_MS };
        Self { namespace, id, time, selection: Selection::Expired, place: None }
    }

    /// Whether the erasures of this actor are [daily](Self::daily) ones.
    pub const fn is_daily(actor: Actor) -> bool {
        actor.incarnation == 0
    }

    /// Keys are in the order of namespaces, actors and numbers.
    pub fn catalog_key(namespace: NamespaceId, Dot { actor, seq }: Dot) -> Bytes {
        let (namespace, region, incarnation) = (namespace.0, actor.region.0, actor.incarnation);
        format!("{PREFIX}{namespace:010}/{region:05}/{incarnation:010}/{seq:020}").into()
    }

    pub fn catalog_keys(namespace: NamespaceId) -> Range<Bytes> {
        keys_under(&format!("{PREFIX}{:010}/", namespace.0))
    }

    pub fn all_catalog_keys() -> Range<Bytes> {
        keys_under(PREFIX)
    }

    /// The namespace in the key of an erasure, or of a region's progress.
    pub fn namespace_in(key: &[u8]) -> Option<NamespaceId> {
        let rest = [PREFIX, progress::PREFIX].iter().find_map(|it| key.strip_prefix(it.as_bytes()));
        std::str::from_utf8(rest?.get(..10)?).ok()?.parse().ok().map(NamespaceId)
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::versioned(VERSION, self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("erasure of keys", VERSION, bytes, Self::decode)
    }
}

/// The keys that begin with a prefix, which ends with a slash.
fn keys_under(prefix: &str) -> Range<Bytes> {
    prefix.to_owned().into()..format!("{}0", prefix.trim_end_matches('/')).into()
}

/// Many erasures of one namespace. A lookup takes one hash, and one more for each length that a prefix has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasureSet {
    namespace: NamespaceId,
    /// By the length of the prefix, or `None` for whole keys, and then by the hash.
    times: BTreeMap<Option<usize>, BTreeMap<Bytes, HybridTime>>,
    expired: Option<HybridTime>,
}

impl ErasureSet {
    pub const fn new(namespace: NamespaceId) -> Self {
        Self { namespace, times: BTreeMap::new(), expired: None }
    }

    pub fn add(&mut self, selection: Selection, time: HybridTime) {
        let (length, hash) = match selection {
            Selection::Key(hash) => (None, hash),
            Selection::Prefix(length, hash) => (Some(length), hash),
            Selection::Expired => return self.expired = self.expired.max(Some(time)),
        };
        let latest = self.times.entry(length).or_default().entry(hash).or_default();
        *latest = time.max(*latest);
    }

    pub const fn namespace(&self) -> NamespaceId {
        self.namespace
    }

    /// Whether any erasure selects keys.
    pub fn has_keys(&self) -> bool {
        !self.times.is_empty()
    }

    /// The time of the last erasure of any kind.
    pub fn last_time(&self) -> Option<HybridTime> {
        self.key_times().max().max(self.expired)
    }

    fn key_times(&self) -> impl Iterator<Item = HybridTime> {
        self.times.values().flat_map(BTreeMap::values).copied()
    }

    /// The time of the last erasure of expired values.
    pub const fn expired_until(&self) -> Option<HybridTime> {
        self.expired
    }

    /// The time of the last erasure that covers a user's key.
    pub fn erased_until(&self, key: &[u8]) -> Option<HybridTime> {
        let time = |(length, times): (&Option<usize>, &BTreeMap<Bytes, HybridTime>)| {
            let part = key.get(..length.unwrap_or(key.len()))?;
            times.get(&hash(self.namespace, part)[..]).copied()
        };
        self.times.iter().filter_map(time).max()
    }

    /// The same for the key of a record.
    pub fn of_record(&self, rule: Rule, key: &Bytes) -> Option<HybridTime> {
        self.erased_until(&user_key(rule, key))
    }

    /// Whether the copy of a write must go: a conflict's loser, a late write, or a value for review. A deletion has no
    /// value, but it has the key.
    pub fn covers_copy(&self, rule: Rule, key: &Bytes, write: &Sibling) -> bool {
        let is_covered = |until| written_at(write) <= until || !write.content.is_present();
        self.of_record(rule, key).is_some_and(is_covered) || self.has_expired(write)
    }

    /// The deletion of an expired element has its name, or its total.
    fn has_expired(&self, Sibling { content, time, .. }: &Sibling) -> bool {
        self.expired.is_some_and(|until| {
            content.has_expired(until) || (content.is_expiry() && *time <= until)
        })
    }
}

/// A restated field is as old as its value.
pub fn written_at(held: &Sibling) -> HybridTime {
    if let Content::Restated { time, .. } = held.content { time } else { held.time }
}

impl Content {
    /// The deletion of a counter's share has its total.
    const fn has_value(&self) -> bool {
        self.is_present() || matches!(self, Self::CounterTombstone { .. })
    }
}

/// The siblings of a record with a value that an erasure at the time `until` deletes, at a release `level`.
///
/// A counter's share is a running total. If it continues a total that was deleted by then, it stays with that
/// deletion, so that the later additions still count. Below level 6, and in a bounded counter, all of it goes.
pub fn erased_siblings(record: &Record, rule: Rule, until: HybridTime, level: u32) -> Vec<Dot> {
    if record.is_dead() {
        return Vec::new();
    }
    let is_old = |held: &&Sibling| held.content.has_value() && written_at(held) <= until;
    let old = || record.siblings().iter().filter(is_old);
    let erased_share = share_in(record).filter(|share| {
        old().any(|held| match held.content {
            Content::Count { count, .. } | Content::CounterTombstone { count, .. } => {
                count.since == share.count.since
            }
            _ => false,
        })
    });
    let keeps_later_additions = level::ERASED_LOGS <= level && rule != Rule::Bounded;
    match erased_share {
        Some(share) if keeps_later_additions && old().all(|held| held.dot != share.dot) => {
            Vec::new()
        }
        Some(_) => record.superseded_by(None),
        None => old().map(|held| held.dot).collect(),
    }
}

#[cfg(test)]
mod tests;
