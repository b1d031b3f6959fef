//! Lists late writes ([`tombolo_core::late`]), one shard after the other.
//!
//! The list has those in the annex, and those in the change log that are not there yet. If both lack some,
//! it searches the data for them, and counts the ones that it does not find.

use std::sync::Arc;

use bytes::Bytes;
use tombolo_core::{
    Dot, VersionVector,
    access::Verb,
    annex::AnnexKey,
    catalog::Namespace,
    codec::{Codec, Reader, Writer},
    element,
    late::{Gaps, LateIndex},
    ledger::{Cause, LedgerHead, LedgerId},
    record::Sibling,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{
    Shard, ShardError, blocking,
    late::{Place, STEP_BYTES_MAX, STEP_ENTRIES_MAX},
};
use tonic::Status;

use super::{ConflictApi, ENTRIES_READ_MAX};
use crate::api::watch::encode_element;
use crate::edge::{
    convert::{
        decode_page_size, decode_text_token, encode_text_token, encode_version,
        encode_without_value, hash_parts,
    },
    gateway::CallOptions,
    pages::PageRoom,
};

/// The parts of a shard, by their numbers in tokens. `None`: the annex and the change log.
const PARTS: [Option<Place>; 4] =
    [Some(Place::Ledger), Some(Place::Records), Some(Place::Tombstones), None];
/// Added to the number of the part if a count follows. Tokens of release 0.3 have none.
const COUNTED: u8 = 0x80;

/// Where the list continues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Position {
    shard: u16,
    part: Option<Place>,
    /// How many writes of the shard's gaps were listed.
    found: u64,
    /// The position in the place, or the next dot. Empty at the start of a part.
    from: Bytes,
}

impl Position {
    fn encode(&self) -> Vec<u8> {
        let part = (0..).zip(PARTS).find(|it| it.1 == self.part).map_or(0, |it| it.0);
        [&self.shard.to_be_bytes()[..], &[COUNTED | part], &self.found.to_be_bytes(), &self.from]
            .concat()
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let (&[high, low, part], rest) = bytes.split_first_chunk()?;
        let (found, from) =
            if part < COUNTED { (&[0; 8], rest) } else { rest.split_first_chunk()? };
        Some(Self {
            shard: u16::from_be_bytes([high, low]),
            part: *PARTS.get(usize::from(part & !COUNTED))?,
            found: u64::from_be_bytes(*found),
            from: Bytes::copy_from_slice(from),
        })
    }
}

/// Where a shard has its late writes at present.
struct Source<'a> {
    shard: &'a Shard,
    index: LateIndex,
    frontier: VersionVector,
    /// The writes up to here are read from the annex, and later ones from the change log.
    kept: VersionVector,
    gaps: Gaps,
}

impl<'a> Source<'a> {
    fn new(shard: &'a Shard, namespace: &Namespace) -> Result<Self, ShardError> {
        // Before the index, so that what was kept and then trimmed is no gap.
        let trimmed = shard.store().trimmed(namespace.id);
        let (frontier, index) = (shard.frontier(namespace.id), shard.late_index(namespace.id)?);
        let (mut kept, gaps) = (index.examined(&frontier), index.gaps(&frontier, &trimmed));
        kept.join(&trimmed);
        Ok(Self { shard, index, frontier, kept, gaps })
    }

    /// The first dot from `from` on that the annex or the log may have a late write for.
    fn next_dot(&self, from: Option<Dot>) -> Option<Dot> {
        let mut actors =
            self.frontier.iter().filter(|it| from.is_none_or(|from| from.actor <= it.0));
        actors.find_map(|(actor, count)| {
            let seq = from.filter(|from| from.actor == actor).map_or(1, |from| from.seq);
            let end = self.index.takeovers.values().map(|it| it.end(actor, count)).max()?;
            (seq <= end.max(self.kept.get(actor))).then_some(Dot { actor, seq })
        })
    }
}

/// A page that is being filled.
struct Listing {
    namespace: Arc<Namespace>,
    limit: usize,
    writes: Vec<pb::LateWrite>,
    /// How many writes were not found in the shards that have ended on this page.
    missing: u64,
    room: PageRoom,
    is_full: bool,
}

impl Listing {
    /// Reads from `at` until the page is full, or has taken enough work. Returns where the next page
    /// begins.
    fn fill(&mut self, shards: &[Shard], mut at: Position) -> Result<Option<Position>, ShardError> {
        let (mut steps, mut shard_start) = (0, 0);
        while let Some(shard) = shards.get(usize::from(at.shard)) {
            if self.is_full || steps == ENTRIES_READ_MAX / STEP_ENTRIES_MAX {
                return Ok(Some(at));
            }
            let source = Source::new(shard, &self.namespace)?;
            let next = match at.part {
                None => self.read_kept(&source, &mut at)?,
                Some(place) => self.read_place(&source, place, &mut at)?,
            };
            shard.check_still_held(self.namespace.id)?;
            steps += 1;
            // As in release 0.3, the dropped writes of a shard come first on a page.
            self.writes[shard_start..].sort_by_key(|it| it.conflict_id.is_empty());
            let missing = source.gaps.writes().saturating_sub(at.found);
            let start_of = |place| Position { part: Some(place), from: Bytes::new(), ..at };
            at = match (next, at.part) {
                (Some(from), _) => Position { from, ..at },
                // The ledger also has losers of failovers whose cuts are unknown, as after a restore.
                (None, None) => start_of(Place::Ledger),
                (None, Some(Place::Ledger)) if missing > 0 => start_of(Place::Records),
                (None, Some(Place::Records)) if missing > 0 => start_of(Place::Tombstones),
                (None, Some(_)) => {
                    self.missing = self.missing.saturating_add(missing);
                    shard_start = self.writes.len();
                    Position { shard: at.shard + 1, ..Position::default() }
                }
            };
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

    /// Reads a step of the annex or the change log. Returns where to continue, unless both have ended.
    fn read_kept(
        &mut self,
        source: &Source<'_>,
        at: &mut Position,
    ) -> Result<Option<Bytes>, ShardError> {
        let (id, store) = (self.namespace.id, source.shard.store());
        let from = Dot::decode(&mut Reader::new("dot", at.from.clone())).ok();
        let Some(from) = source.next_dot(from) else { return Ok(None) };
        let (mut writes, mut next) = (Vec::new(), from);
        if source.kept.covers(from) {
            next.seq = source.kept.get(from.actor) + 1;
            let mut bytes = 0;
            store.each_late_write(id, from, |write| {
                let dot = write.sibling.dot;
                if next <= dot || STEP_BYTES_MAX as u64 <= bytes {
                    next = next.min(dot);
                    return false;
                }
                bytes += write.bytes();
                writes.push((write.key, write.sibling));
                true
            })?;
        } else {
            // If the log has just been trimmed, the next step reads the annex.
            for write in store.logged_writes(id, from, STEP_BYTES_MAX)? {
                next.seq = write.sibling.dot.seq + 1;
                if source.index.is_late(&self.user_key(&write.key), &write.sibling) {
                    writes.push((write.key, write.sibling));
                }
            }
        }
        for (key, sibling) in writes {
            if !self.add(vec![self.encode(source.shard, &key, &sibling)?]) {
                next = sibling.dot;
                break;
            }
            at.found += u64::from(source.gaps.contains(sibling.dot));
        }
        Ok(source.next_dot(Some(next)).map(|next| Writer::exact(|writer| next.encode(writer))))
    }

    /// Like [`Self::read_kept`], for the writes in a place that it has not listed.
    fn read_place(
        &mut self,
        source: &Source<'_>,
        place: Place,
        at: &mut Position,
    ) -> Result<Option<Bytes>, ShardError> {
        let (id, Source { shard, index, kept, gaps, .. }) = (self.namespace.id, source);
        let wanted = |head: &LedgerHead| head.cause == Cause::Epoch;
        let (found, next) = shard.stored_writes(id, place, at.from.clone(), wanted)?;
        for stored in found {
            let (mut writes, mut in_gaps) = (Vec::new(), 0);
            for sibling in &stored.siblings {
                let (dot, is_late) =
                    (sibling.dot, index.is_late(&self.user_key(&stored.key), sibling));
                let is_wanted = if is_late { kept.covers(dot) } else { place == Place::Ledger };
                if !is_wanted || shard.store().annex(id, AnnexKey::LateWrite(dot))?.is_some() {
                    continue;
                }
                let write = self.encode(shard, &stored.key, sibling)?;
                // A register that has lost is both in the ledger and in its record.
                if place == Place::Ledger || write.conflict_id.is_empty() {
                    writes.push(write);
                    in_gaps += u64::from(gaps.contains(dot));
                }
            }
            if !self.add(writes) {
                return Ok(Some(stored.at));
            }
            at.found += in_gaps;
        }
        Ok(next)
    }

    fn user_key(&self, key: &Bytes) -> Bytes {
        element::user_key(self.namespace.rule, key)
    }

    fn encode(
        &self,
        shard: &Shard,
        key: &Bytes,
        write: &Sibling,
    ) -> Result<pb::LateWrite, ShardError> {
        let (id, store) = (self.namespace.id, shard.store());
        let record = store.record(id, key)?.unwrap_or_default();
        let (siblings, conflict) = (record.siblings(), LedgerId::of(id, key, write.dot));
        let has_lost = store.ledger_entry(id, conflict)?.is_some_and(|it| it.cause == Cause::Epoch);
        let is_current = siblings.iter().any(|it| it.dot == write.dot);
        let effect = if has_lost {
            pb::LateWriteEffect::Dropped
        } else if is_current && siblings.iter().any(|other| write.epoch < other.epoch) {
            pb::LateWriteEffect::Sibling
        } else if is_current || (write.content.is_deletion() && record.is_dead()) {
            pb::LateWriteEffect::Applied
        } else {
            pb::LateWriteEffect::Replaced
        };
        let deletion = || encode_without_value(shard.topology(), write.dot, write.time);
        Ok(pb::LateWrite {
            key: self.user_key(key),
            version: Some(encode_version(shard.topology(), write).unwrap_or_else(deletion)),
            effect: effect.into(),
            element: encode_element(shard.topology(), self.namespace.rule, key, &write.content),
            conflict_id: if has_lost { conflict.to_string() } else { String::new() },
        })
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
        let position = position.unwrap_or_default();
        let namespace = self.gateway.whole_namespace(&message.namespace, Verb::Read, call).await?;
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        // Without a leader, the list has what this replica has.
        let unreachable = self.values.refresh_replicas(namespace.id, call.deadline).await;
        let shards = self.gateway.all_replicas()?;
        let (namespace, room) = (Arc::clone(&namespace), PageRoom::default());
        let mut listing =
            Listing { namespace, limit, writes: Vec::new(), missing: 0, room, is_full: false };
        let read = blocking(move || listing.fill(&shards, position).map(|it| (listing, it)));
        let (Listing { writes, missing, .. }, next) =
            read.await.map_err(|error| self.gateway.status(error))?;
        let token = next.map(|next| encode_text_token(token_key, hash, &next.encode()));
        Ok(pb::ListLateWritesResponse {
            writes,
            next_page_token: token.unwrap_or_default(),
            missing,
            unreachable,
        })
    }
}
