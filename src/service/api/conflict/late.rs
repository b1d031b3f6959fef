//! Lists late writes: those of a former home that the new one did not have when it took over.
//!
//! A late write that has lost is in the ledger, with the cause `epoch`. The others are still in their
//! records, where only the cut of the failover tells them from earlier writes. There is no index, so the
//! list reads the ledger, the records and the tombstones of one shard after the other.

use std::sync::Arc;

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, Record, RegionId, VersionVector,
    access::Verb,
    catalog::Namespace,
    element,
    ledger::{Cause, LedgerPosition},
    policy::{Epoch, Homes},
    record::Sibling,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, ShardError, blocking};
use tombolo_storage::ScanRange;
use tonic::Status;

use super::{ConflictApi, ENTRIES_READ_MAX};
use crate::edge::{
    convert::{
        decode_page_size, decode_text_token, encode_text_token, encode_version,
        encode_without_value, hash_parts,
    },
    gateway::CallOptions,
    pages::PageRoom,
};

/// Most entries of one read from the store.
const STEP_ENTRIES_MAX: usize = 1000;
/// Most bytes of one read of records.
const STEP_BYTES_MAX: usize = 1 << 20;

/// The parts of a shard, in the order of the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Ledger = 0,
    Records = 1,
    Tombstones = 2,
}

/// Where the list continues.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Position {
    shard: u16,
    part: Part,
    /// The next key, or the last position that was read in the ledger. Empty at the start of a part.
    from: Bytes,
}

impl Position {
    const fn start_of(shard: u16, part: Part) -> Self {
        Self { shard, part, from: Bytes::new() }
    }

    const fn next_part(&self) -> Self {
        match self.part {
            Part::Ledger => Self::start_of(self.shard, Part::Records),
            Part::Records => Self::start_of(self.shard, Part::Tombstones),
            Part::Tombstones => Self::start_of(self.shard + 1, Part::Ledger),
        }
    }

    fn encode(&self) -> Vec<u8> {
        [&self.shard.to_be_bytes()[..], &[self.part as u8], &self.from].concat()
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let (&[high, low, part], from) = bytes.split_first_chunk()?;
        let part = *[Part::Ledger, Part::Records, Part::Tombstones].get(usize::from(part))?;
        let from = Bytes::copy_from_slice(from);
        Some(Self { shard: u16::from_be_bytes([high, low]), part, from })
    }
}

/// One region's failover in one shard.
struct Takeover {
    region: RegionId,
    epoch: Epoch,
    cut: VersionVector,
    /// The homes of that epoch, if it is the present one.
    homes: Option<Homes>,
}

impl Takeover {
    /// The last failover of each region.
    fn all(shard: &Shard, namespace: &Namespace) -> Vec<Self> {
        let Some(recorded) = shard.store().policy(namespace.id) else { return Vec::new() };
        let writers = &recorded.policy.writers;
        let takeover = |(epoch, cut): (Epoch, VersionVector)| Self {
            region: epoch.region(),
            epoch,
            cut,
            homes: (epoch == writers.epoch).then(|| writers.homes.clone()),
        };
        shard.takeovers(namespace.id).into_iter().map(takeover).collect()
    }

    fn is_late(&self, key: &[u8], sibling: &Sibling) -> bool {
        // The homes of other prefixes go on writing, and every holder expires values.
        sibling.epoch < self.epoch
            && !self.cut.covers(sibling.dot)
            && !matches!(sibling.content, Content::Expired { .. })
            && self.homes.as_ref().is_none_or(|homes| homes.of(key) == Some(self.region))
    }
}

/// A page that is being filled.
struct Listing {
    namespace: Arc<Namespace>,
    limit: usize,
    writes: Vec<pb::LateWrite>,
    room: PageRoom,
    is_full: bool,
}

impl Listing {
    /// Reads from `position` until the page is full, or has taken enough work. Returns where the next
    /// page begins.
    fn fill(
        &mut self,
        shards: &[Shard],
        mut position: Position,
    ) -> Result<Option<Position>, ShardError> {
        let mut steps = 0;
        while let Some(shard) = shards.get(usize::from(position.shard)) {
            if self.is_full || steps == ENTRIES_READ_MAX / STEP_ENTRIES_MAX {
                return Ok(Some(position));
            }
            let next = match position.part {
                Part::Ledger => self.read_ledger(shard, &position.from)?,
                Part::Records | Part::Tombstones => self.read_records(shard, &position)?,
            };
            shard.check_still_held(self.namespace.id)?;
            steps += 1;
            position = next.map_or(position.next_part(), |from| Position { from, ..position });
        }
        Ok(None)
    }

    /// Adds the late writes of one key, all or none.
    fn add(&mut self, writes: Vec<pb::LateWrite>) -> bool {
        if writes.is_empty() {
            return true;
        }
        let fits = writes.iter().filter(|write| !self.room.take(*write)).count() == 0
            && self.writes.len() + writes.len() <= self.limit;
        self.is_full = !fits && !self.writes.is_empty();
        if !self.is_full {
            self.writes.extend(writes);
        }
        !self.is_full
    }

    /// Reads a step of the ledger, newest first. Returns where to continue, unless it has ended.
    fn read_ledger(&mut self, shard: &Shard, from: &Bytes) -> Result<Option<Bytes>, ShardError> {
        let (id, store) = (self.namespace.id, shard.store());
        let mut entries = Vec::new();
        store.each_conflict(
            id,
            HybridTime::ZERO,
            LedgerPosition::from_bytes(from),
            |at, head| {
                entries.push((at, head.cause));
                entries.len() < STEP_ENTRIES_MAX
            },
        )?;
        let mut last = from.clone();
        for &(at, cause) in &entries {
            if cause == Cause::Epoch
                && let Some(entry) = store.ledger_entry(id, at.id)?
            {
                let effect = pb::LateWriteEffect::Dropped;
                let write = self.encode(shard, &entry.key, &entry.loser, effect);
                if !self.add(vec![pb::LateWrite { conflict_id: at.id.to_string(), ..write }]) {
                    return Ok(Some(last));
                }
            }
            last = Bytes::copy_from_slice(&at.to_bytes());
        }
        Ok((entries.len() == STEP_ENTRIES_MAX).then_some(last))
    }

    /// Like [`Self::read_ledger`], for records or tombstones.
    fn read_records(&mut self, shard: &Shard, at: &Position) -> Result<Option<Bytes>, ShardError> {
        let (id, takeovers) = (self.namespace.id, Takeover::all(shard, &self.namespace));
        if takeovers.is_empty() {
            return Ok(None);
        }
        let (records, next) = if at.part == Part::Records {
            let range = ScanRange { start: at.from.clone(), ..ScanRange::default() };
            let page = shard.scan(id, &range, STEP_ENTRIES_MAX, STEP_BYTES_MAX)?;
            (page.records, page.next)
        } else {
            let mut found = shard.store().tombstones(id, &at.from, STEP_ENTRIES_MAX + 1)?;
            let next = found.get(STEP_ENTRIES_MAX).map(|(key, _)| key.clone());
            found.truncate(STEP_ENTRIES_MAX);
            (found, next)
        };
        for (key, record) in records {
            if !self.add(self.late_in(shard, &takeovers, &key, &record)) {
                return Ok(Some(key));
            }
        }
        Ok(next)
    }

    fn late_in(
        &self,
        shard: &Shard,
        takeovers: &[Takeover],
        key: &Bytes,
        record: &Record,
    ) -> Vec<pb::LateWrite> {
        let (user_key, siblings) = (element::user_key(self.namespace.rule, key), record.siblings());
        let is_late =
            |sibling: &&Sibling| takeovers.iter().any(|it| it.is_late(&user_key, sibling));
        let encode = |late: &Sibling| {
            let effect = match siblings.iter().any(|other| late.epoch < other.epoch) {
                true => pb::LateWriteEffect::Sibling,
                false => pb::LateWriteEffect::Applied,
            };
            self.encode(shard, key, late, effect)
        };
        siblings.iter().filter(is_late).map(encode).collect()
    }

    fn encode(
        &self,
        shard: &Shard,
        key: &Bytes,
        write: &Sibling,
        effect: pb::LateWriteEffect,
    ) -> pb::LateWrite {
        let deletion = || encode_without_value(shard.topology(), write.dot, write.time);
        pb::LateWrite {
            key: element::user_key(self.namespace.rule, key),
            version: Some(encode_version(shard.topology(), write).unwrap_or_else(deletion)),
            effect: effect.into(),
            conflict_id: String::new(),
        }
    }
}

impl ConflictApi {
    pub(super) async fn late_writes(
        &self,
        message: &pb::ListLateWritesRequest,
        call: &CallOptions,
    ) -> Result<pb::ListLateWritesResponse, Status> {
        let limit = decode_page_size(message.page_size)?;
        let hash = hash_parts([&b"late"[..], message.namespace.as_bytes()]).finalize();
        let token_key = self.gateway.token_key();
        let position = decode_text_token(token_key, hash, &message.page_token, Position::decode)?;
        let position = position.unwrap_or(Position::start_of(0, Part::Ledger));
        let namespace = self.gateway.whole_namespace(&message.namespace, Verb::Read, call).await?;
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        // Without a leader, the list has what this replica has.
        self.values.refresh_replicas(namespace.id, call.deadline).await;
        let shards = self.gateway.all_replicas()?.to_vec();
        let (namespace, room) = (Arc::clone(&namespace), PageRoom::default());
        let mut listing = Listing { namespace, limit, writes: Vec::new(), room, is_full: false };
        let read = blocking(move || listing.fill(&shards, position).map(|it| (listing.writes, it)));
        let (writes, next) = read.await.map_err(|error| self.gateway.status(error))?;
        let token = next.map(|next| encode_text_token(token_key, hash, &next.encode()));
        Ok(pb::ListLateWritesResponse { writes, next_page_token: token.unwrap_or_default() })
    }
}
