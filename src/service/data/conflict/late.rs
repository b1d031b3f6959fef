//! Lists late writes ([`tombolo_core::late`]), one shard after the other.
//!
//! The list has those in the annex, and those in the change log that are not there yet. If both lack some,
//! it searches the data for them, and counts the ones that it does not find.

mod cursor;
mod gaps;

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Dot, NamespaceId, ShardId, VersionVector,
    access::Verb,
    annex::AnnexKey,
    catalog::Namespace,
    codec::{Codec, Reader, Writer},
    element,
    late::{Gaps, LateIndex},
    ledger::{Cause, LedgerHead, LedgerId},
    record::Sibling,
    split::ShardMap,
};
use tombolo_edge::{
    ask::{Question, ask_all_shards, ask_shard, unreadable},
    convert::{
        decode_page_size, decode_text_token, encode_text_token, encode_version,
        encode_without_value, hash_parts,
    },
    gateway::{CallOptions, Gateway},
    pages::PageRoom,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{
    Shard, ShardError,
    late::{Place, STEP_BYTES_MAX, STEP_ENTRIES_MAX},
};
use tombolo_tasks::blocking;
use tonic::Status;

use self::cursor::{Cursor, Position};
pub use self::gaps::LateGaps;
use super::{ConflictApi, ENTRIES_READ_MAX, Unreachable};
use crate::values::ledger::prepare_list;
use crate::watch::encode_element;

/// The work for one page.
const STEPS_MAX: usize = ENTRIES_READ_MAX / STEP_ENTRIES_MAX;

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
        // Before the index, so that what was kept and then trimmed does not count as a gap.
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

/// Whether a replica cannot catch up with its leader.
#[derive(Clone, prost::Message)]
pub struct IsStale {
    #[prost(uint32, tag = "1")]
    namespace: u32,
}

impl Question for IsStale {
    const NAME: &'static str = "is stale";
    type Answer = bool;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<bool, Status> {
        prepare_list(gateway, shard, NamespaceId(self.namespace), deadline).await
    }
}

/// Continues a page in the shard of its position.
#[derive(Clone, prost::Message)]
pub struct ListLate {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(bytes = "bytes", tag = "2")]
    position: Bytes,
    /// How many more writes the page takes.
    #[prost(uint32, tag = "3")]
    limit: u32,
    /// The bytes that it has.
    #[prost(uint32, tag = "4")]
    bytes: u32,
    /// The steps that it has taken.
    #[prost(uint32, tag = "5")]
    steps: u32,
    /// Whether the shard need not wait for its leader again.
    #[prost(bool, tag = "6")]
    is_stale: bool,
}

/// What one shard adds to a page.
#[derive(Clone, prost::Message)]
pub struct LatePart {
    #[prost(message, repeated, tag = "1")]
    writes: Vec<pb::LateWrite>,
    /// How many writes were not found, if the shard has ended.
    #[prost(uint64, tag = "2")]
    missing: u64,
    /// In the same shard if the page has ended, and otherwise in another one.
    #[prost(bytes = "bytes", tag = "3")]
    position: Bytes,
    /// Including those of earlier shards.
    #[prost(uint32, tag = "4")]
    steps: u32,
    #[prost(bool, tag = "5")]
    is_stale: bool,
    /// How many writes of its gaps the shard has listed, if it has ended.
    #[prost(uint64, tag = "6")]
    found: u64,
}

impl Question for ListLate {
    const NAME: &'static str = "list late writes";
    type Answer = LatePart;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<LatePart, Status> {
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        let is_stale =
            self.is_stale || prepare_list(gateway, shard, namespace.id, deadline).await?;
        let at = Position::decode(&self.position).ok_or_else(unreadable)?;
        let (limit, room) = (self.limit as usize, PageRoom { used: self.bytes as usize });
        let listing = Listing { namespace, limit, writes: Vec::new(), room, is_full: false };
        let (shard, steps) = (shard.clone(), self.steps);
        let part = blocking(move || listing.fill(&shard, at, steps)).await;
        Ok(LatePart { is_stale, ..part.map_err(|error| gateway.status(error))? })
    }
}

/// A shard's part of a page that is being filled.
struct Listing {
    namespace: Arc<Namespace>,
    limit: usize,
    writes: Vec<pb::LateWrite>,
    room: PageRoom,
    is_full: bool,
}

impl Listing {
    /// Reads from `at` until the shard has ended, or the page is full or has taken enough work.
    fn fill(
        mut self,
        shard: &Shard,
        mut at: Position,
        mut steps: u32,
    ) -> Result<LatePart, ShardError> {
        let (mut found, mut not_found) = (0, 0);
        while at.shard == shard.id().0 && !self.is_full && (steps as usize) < STEPS_MAX {
            let source = Source::new(shard, &self.namespace)?;
            let next = match at.part {
                None => self.read_kept(&source, &mut at)?,
                Some(place) => self.read_place(&source, place, &mut at)?,
            };
            shard.policies().check_still_held(self.namespace.id)?;
            steps += 1;
            // The dropped writes of a shard come first on a page.
            self.writes.sort_by_key(|it| it.conflict_id.is_empty());
            let missing = source.gaps.writes().saturating_sub(at.found);
            let start_of = |place| Position { part: Some(place), from: Bytes::new(), ..at };
            at = match (next, at.part) {
                (Some(from), _) => Position { from, ..at },
                // The ledger also has losers of failovers whose cuts are unknown, as after a restore.
                (None, None) => start_of(Place::Ledger),
                (None, Some(Place::Ledger)) if missing > 0 => start_of(Place::Records),
                (None, Some(Place::Records)) if missing > 0 => start_of(Place::Tombstones),
                (None, Some(_)) => {
                    (found, not_found) = (at.found, missing);
                    Position { shard: at.shard + 1, ..Position::default() }
                }
            };
        }
        let (writes, position) = (self.writes, at.encode().into());
        Ok(LatePart { writes, missing: not_found, position, steps, is_stale: false, found })
    }

    /// Adds the late writes of one key, all or none.
    fn add(&mut self, writes: Vec<pb::LateWrite>) -> bool {
        if writes.is_empty() {
            return true;
        }
        let is_first = self.room.used == 0;
        let fits = writes.iter().filter(|write| !self.room.take(*write)).count() == 0
            && self.writes.len() + writes.len() <= self.limit;
        self.is_full = !fits && !is_first;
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
                if write.is_erased() {
                    continue;
                }
                // The log of a child also has the keys of its sibling.
                let key = self.user_key(&write.key);
                let is_own = source.shard.topology().tree().contains(source.shard.id(), &key);
                if is_own && source.index.is_late(&key, &write.sibling) {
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
        let cursor = decode_text_token(token_key, hash, &message.page_token, Cursor::decode)?;
        let mut cursor = cursor.unwrap_or_default();
        let namespace = self.gateway.whole_namespace(&message.namespace, Verb::Read, call).await?;
        let (namespace, mut unreachable) = (namespace.id.0, Unreachable::default());
        // All at once, so that the waits for silent leaders do not add up.
        let answers = ask_all_shards(&self.gateway, &IsStale { namespace }, call.deadline).await;
        let is_stale = answers.answered.clone();
        let asked = answers.answered.keys().chain(answers.failed.keys()).copied();
        let map = ShardMap::with_shards(self.gateway.topology().tree(), asked);
        unreachable.accept(answers, |&it| it)?;
        let mut page = pb::ListLateWritesResponse::default();
        let (mut room, mut steps) = (PageRoom::default(), 0);
        let is_child = |id: &ShardId| map.tree().parent(*id).is_some();
        while let Some(at) = cursor.current(&map) {
            let shard = ShardId(at.shard);
            let Some(&is_stale) = is_stale.get(&shard) else {
                cursor.advance(&map);
                continue;
            };
            let [limit, bytes] = [limit.saturating_sub(page.writes.len()), room.used]
                .map(|it| u32::try_from(it).unwrap_or(u32::MAX));
            let position = at.encode().into();
            let question = ListLate { namespace, position, limit, bytes, steps, is_stale };
            let part = ask_shard(&self.gateway, shard, &question, call.deadline).await?;
            unreachable.0.extend(part.is_stale.then_some(shard));
            let next = Position::decode(&part.position).ok_or_else(unreadable)?;
            steps = part.steps;
            for write in part.writes {
                room.take(&write);
                page.writes.push(write);
            }
            if next.shard == shard.0 {
                *at = next;
                page.next_page_token = encode_text_token(token_key, hash, &cursor.encode());
                break;
            }
            if is_child(&shard) {
                cursor.found += part.found;
            } else {
                page.missing = page.missing.saturating_add(part.missing);
            }
            cursor.advance(&map);
        }
        let children: Vec<_> = is_stale.into_keys().filter(is_child).collect();
        if page.next_page_token.is_empty() && !children.is_empty() {
            let in_gaps = gaps::count(&self.gateway, namespace, children, call.deadline).await?;
            page.missing = page.missing.saturating_add(in_gaps.saturating_sub(cursor.found));
        }
        Ok(pb::ListLateWritesResponse { unreachable: unreachable.names(), ..page })
    }
}
