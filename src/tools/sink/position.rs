//! What a sink stores under its name: its position, its lease and its last report, as JSON.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};
use tombolo_client::{Dot, proto::GetClusterResponse};

use crate::{Error, Result, now_ms, seal::Sealed, status::Report};

/// The version of [`Record`]. Readers ignore unknown fields, and refuse other versions.
pub(crate) const FORMAT: u32 = 1;

/// The value of a sink's key. Bytes are in base64.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) format: u32,
    pub(crate) namespace: String,
    pub(crate) prefix: String,
    /// `None` after a clean stop.
    pub(crate) owner: Option<Owner>,
    #[serde(flatten)]
    pub(crate) stored: Stored,
    pub(crate) report: Report,
    /// Of the region that the report names. Releases before 0.7 omit it.
    pub(crate) life: Option<RegionLife>,
    /// The region of the first start from which this position descends. Releases before 0.7 omit it.
    pub(crate) first_region: Option<String>,
}

/// Changes when a region is recovered, restored or created again. Its stored positions may then have gone back with its
/// data, and do not tell what the receiver has. A number is 0 if it is unknown.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RegionLife {
    founding_id: u64,
    incarnation: u64,
}

impl RegionLife {
    pub(crate) fn of(cluster: &GetClusterResponse) -> Self {
        Self { founding_id: cluster.founding_id, incarnation: cluster.incarnation.into() }
    }

    pub(crate) fn differs_from(self, other: Self) -> bool {
        let differ = |one: u64, other: u64| one != 0 && other != 0 && one != other;
        differ(self.founding_id, other.founding_id) || differ(self.incarnation, other.incarnation)
    }
}

/// A position as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    /// With `sealed`, the start of a new snapshot, for processes that cannot open that.
    #[serde(deserialize_with = "from_json")]
    pub(crate) position: Position,
    pub(crate) sealed: Option<Sealed>,
    /// The state namespaces in which the sink has ever stored keys unsealed. Release 0.3 omits it.
    pub(crate) plain_in: Option<BTreeSet<String>>,
}

impl Stored {
    /// Whether the history of `namespace`, from which this was read, may have keys.
    pub(crate) fn has_plain_keys(&self, namespace: &str) -> bool {
        self.plain_in.as_ref().is_none_or(|it| it.contains(namespace))
    }

    pub(crate) fn shards_in_snapshot(&self) -> u64 {
        self.sealed.as_ref().map_or(self.position.shards_in_snapshot(), |it| it.shards_in_snapshot)
    }
}

/// In a flattened struct, serde cannot read the numbers of shards from the names of members.
fn from_json<'de, D: Deserializer<'de>>(input: D) -> Result<Position, D::Error> {
    serde_json::from_value(Deserialize::deserialize(input)?).map_err(serde::de::Error::custom)
}

/// The process that has the lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    /// Random for each process.
    pub(crate) id: String,
    pub(crate) process: String,
    pub(crate) instance: Option<String>,
    pub(crate) lease_ms: u64,
}

/// Where a sink continues.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The resume token of the watch; empty before the first one.
    pub(crate) token: String,
    pub(crate) shards: BTreeMap<u32, Shard>,
    /// The refused events that were skipped since the last accepted one. Otherwise each restart by a supervisor
    /// would skip as many again.
    #[serde(default)]
    pub(crate) skipped: u64,
    /// The generation with which a snapshot of all shards has begun, until it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) first_generation: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) topic: Option<Topic>,
    /// Why this position does not follow what the receiver has, until the operator has accepted that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gap: Option<String>,
}

/// What a sink has written to its topic of changes in Kafka.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Topic {
    pub(crate) name: String,
    /// For each partition that the sink uses, the offset after the last acknowledged record.
    pub(crate) ends: Vec<i64>,
    /// Where the sink's records begin in each partition; at 0 in those that are not listed.
    pub(crate) starts: Vec<i64>,
    /// Whether records were lost, so that the offsets no longer hold.
    pub(crate) is_lost: bool,
    pub(crate) has_schemas: bool,
    /// Whether some record has only one element of its key.
    pub(crate) has_elements: bool,
    /// Why a replay may not end with the namespace's contents, whatever the topic's settings are.
    pub(crate) flaws: BTreeSet<String>,
}

impl Topic {
    pub(crate) const MISSED_DELETIONS: &str = "a new snapshot may have missed deletions";
    pub(crate) const MISSED_CHANGES: &str =
        "some changes were skipped, stored as dead letters, or sent without their values";
}

/// What a token does not tell about a shard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Shard {
    /// Grows with every snapshot of the shard.
    pub(crate) generation: u64,
    pub(crate) in_snapshot: bool,
    /// For each region and incarnation, the highest sequence number that was delivered.
    seen: Vec<(u32, u32, u64)>,
    /// Keys of the snapshot that the receiver may have, although the token does not cover them. The
    /// watch does not report their deletion, so a resumed snapshot deletes those that are absent,
    /// and replaces sets and maps.
    pub(crate) ahead: BTreeSet<String>,
    /// The typed value with which the last page of the snapshot has ended.
    pub(crate) split: Option<String>,
}

impl Record {
    /// Decodes the value of the sink `name`.
    pub(crate) fn decode(name: &str, value: &[u8]) -> Result<Self> {
        let record = serde_json::from_slice::<Self>(value).ok().filter(|it| it.format == FORMAT);
        record.ok_or_else(|| {
            Error::Options(format!(
                "the key `{name}` of the state namespace is not the position of a sink of this \
                 release; choose another name"
            ))
        })
    }
}

impl Position {
    /// The position before the first snapshot.
    pub(crate) fn start(shard_count: u32, now_ms: u64) -> Self {
        Self::before_snapshots(0..shard_count, now_ms)
    }

    fn before_snapshots(shards: impl Iterator<Item = u32>, generation: u64) -> Self {
        let shard = Shard { generation, in_snapshot: true, ..Shard::default() };
        let shards = shards.map(|id| (id, shard.clone())).collect();
        Self { shards, first_generation: Some(generation), ..Self::default() }
    }

    /// The start of a snapshot that replaces everything up to this position.
    pub(crate) fn start_over(&self) -> Self {
        self.start_over_from(0)
    }

    /// As [`Self::start_over`], for a receiver that may have more than this position covers.
    pub(crate) fn after_gap(&self, cause: &str) -> Self {
        let mut start = self.start_over_from(now_ms());
        start.gap = Some(cause.to_owned());
        if let Some(topic) = &mut start.topic {
            topic.flaws.insert(Topic::MISSED_DELETIONS.to_owned());
        }
        start
    }

    fn start_over_from(&self, generation_min: u64) -> Self {
        let generation = self.shards.values().map(|it| it.generation).max().unwrap_or(0);
        let generation = generation.saturating_add(1).max(generation_min);
        let start = Self::before_snapshots(self.shards.keys().copied(), generation);
        Self { topic: self.topic.clone(), ..start }
    }

    /// A token has a key of each unfinished snapshot.
    pub(crate) fn has_keys(&self) -> bool {
        self.shards.values().any(|it| {
            (it.in_snapshot && !self.token.is_empty()) || !it.ahead.is_empty() || it.split.is_some()
        })
    }

    pub(crate) fn shard(&mut self, shard: u32) -> &mut Shard {
        self.shards.entry(shard).or_default()
    }

    /// The watch has no snapshot left. Returns the shards of a snapshot of all that it has never mentioned: the
    /// region does not have them. Any other may only have lost its reset with a connection.
    pub(crate) fn end_snapshots(&mut self) -> Vec<u32> {
        let (first, mut unknown) = (self.first_generation.take(), Vec::new());
        for (&id, shard) in &mut self.shards {
            if std::mem::take(&mut shard.in_snapshot) && first == Some(shard.generation) {
                unknown.push(id);
            }
        }
        unknown
    }

    pub(crate) fn shards_in_snapshot(&self) -> u64 {
        self.shards.values().map(|it| u64::from(it.in_snapshot)).sum()
    }
}

impl Shard {
    /// Begins another snapshot.
    pub(crate) fn reset(&mut self, now_ms: u64) {
        self.generation = now_ms.max(self.generation.saturating_add(1));
        self.in_snapshot = true;
        self.split = None;
        self.seen.clear();
    }

    /// What a child with these keys, in base64, continues from.
    pub(crate) fn take_part(&mut self, owns: impl Fn(&str) -> bool) -> Self {
        let (ahead, rest) = std::mem::take(&mut self.ahead).into_iter().partition(|it| owns(it));
        self.ahead = rest;
        Self { ahead, split: self.split.clone(), seen: self.seen.clone(), ..*self }
    }

    /// Takes over a part of the parent. An interrupted run may have stored keys under this shard.
    pub(crate) fn continue_from(&mut self, mut part: Self) {
        if part.in_snapshot || self.in_snapshot {
            part.ahead.append(&mut self.ahead);
        }
        *self = Self { generation: part.generation.max(self.generation), ..part };
    }

    pub(crate) fn see(&mut self, dot: Dot) {
        match self.seen.iter_mut().find(|it| is_actor_of(it, dot)) {
            Some((_, _, seq)) => *seq = dot.seq.max(*seq),
            None => self.seen.push((dot.region, dot.incarnation, dot.seq)),
        }
    }

    /// Whether the watch has passed this write. It sends the writes of each region in order.
    pub(crate) fn has_seen(&self, dot: Dot) -> bool {
        self.seen.iter().any(|it| is_actor_of(it, dot) && dot.seq <= it.2)
    }

    /// Whether anything was delivered since the last snapshot began.
    pub(crate) const fn has_seen_any(&self) -> bool {
        !self.seen.is_empty()
    }

    /// Whether any write of another region or incarnation was delivered.
    pub(crate) fn has_seen_others(&self, dot: Dot) -> bool {
        self.seen.iter().any(|it| !is_actor_of(it, dot))
    }
}

const fn is_actor_of(&(region, incarnation, _): &(u32, u32, u64), dot: Dot) -> bool {
    region == dot.region && incarnation == dot.incarnation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_that_was_reset_is_not_taken_for_one_that_the_region_lacks() {
        let mut position = Position::start(3, 7);
        position.shard(0).in_snapshot = false;
        position.shard(1).reset(7);
        assert_eq!(position.end_snapshots(), [2]);
        assert_eq!((position.shards_in_snapshot(), position.first_generation), (0, None));
    }
}
