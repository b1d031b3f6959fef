//! `ConflictService`: lists dropped values and open conflicts, and settles both.
//!
//! A node responds from its own replicas, after they have caught up with the shards' leaders. If a
//! leader does not respond within a second, the response names the shard and shows what this replica
//! has, because operators need these lists during incidents.
//!
//! Invariants:
//! * Pages follow the order of the index, over all shards. An entry that is added while a client
//!   pages appears before the first page, never between two.
//!
//! Not here: adding entries to the ledger (`tombolo_core::execute`), and removing them
//! (`tombolo_shard::Collector`).

mod late;
mod removed;
mod review;

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use prost_types::Timestamp;
use tombolo_core::{
    Content, Dot, HybridTime, NamespaceId, RegionId, Rule,
    access::Verb,
    catalog::Namespace,
    element::{self, Element},
    ledger::{Cause, LedgerHead, LedgerPosition},
};
use tombolo_proto::v1::{
    self as pb,
    conflict_service_server::{ConflictService, ConflictServiceServer},
};
use tombolo_shard::{Shard, ShardError, blocking, end_of_prefix};
use tonic::{Request, Response, Status};

use crate::{
    api::namespace::encode_rule,
    edge::{
        access::Allowed,
        convert::{
            decode_page_size, decode_region, decode_text_token, encode_dot, encode_text_token,
            encode_without_value, hash_parts, timestamp, timestamp_ms,
        },
        gateway::{CallOptions, Gateway},
        pages::PageRoom,
        reason::Reason,
        reply_limit::ReplyLimit,
    },
    values::{
        Scope, Values,
        ledger::{encode_review, refresh_shard},
        merge::ReadMerger,
    },
};

/// Most entries of one shard that are read for one page. The page is shorter if too few match.
const ENTRIES_READ_MAX: usize = 20_000;

/// Implements `ConflictService`.
#[derive(Clone)]
pub struct ConflictApi {
    gateway: Arc<Gateway>,
    values: Arc<Values>,
}

/// Selects entries of the ledger.
#[derive(Clone, Debug)]
struct Filter {
    rule: Rule,
    key_prefix: Bytes,
    origin: Option<RegionId>,
    since: HybridTime,
    is_reviewed: Option<bool>,
}

impl Filter {
    fn matches(&self, head: &LedgerHead) -> bool {
        element::user_key(self.rule, &head.key).starts_with(&self.key_prefix)
            && self.origin.is_none_or(|origin| head.loser.actor.region == origin)
            && self.is_reviewed.is_none_or(|is_reviewed| head.review.is_some() == is_reviewed)
    }
}

/// Rows of a list in order.
#[derive(Debug)]
struct Page<R, P> {
    rows: Vec<R>,
    /// The position where the next page continues; `None` at the end of the list.
    stopped_at: Option<P>,
}

impl<R, P: Clone + Ord> Page<R, P> {
    /// Merges the pages of all shards into one of `limit` rows, in the order of `position`. Rows
    /// after the position where a shard stopped are left for the next page, because that shard may
    /// have rows before them.
    fn merge(pages: Vec<Self>, limit: usize, position: impl Fn(&R) -> P) -> Self {
        let mut stopped_at = pages.iter().filter_map(|page| page.stopped_at.clone()).min();
        let mut rows: Vec<R> = pages.into_iter().flat_map(|page| page.rows).collect();
        rows.retain(|row| stopped_at.as_ref().is_none_or(|stopped| position(row) <= *stopped));
        rows.sort_by_key(&position);
        if limit < rows.len() {
            rows.truncate(limit);
            stopped_at = rows.last().map(position);
        }
        Self { rows, stopped_at }
    }
}

/// Totals of a group of ledger entries.
#[derive(Clone, Copy)]
struct Tally {
    count: u64,
    reviewed: u64,
    bytes: u64,
    oldest: HybridTime,
    newest: HybridTime,
}

impl ConflictApi {
    /// A service for the conflicts of `values`.
    pub fn new(values: Arc<Values>) -> Self {
        Self { gateway: Arc::clone(values.gateway()), values }
    }

    /// The tonic service, which refuses requests above `message_bytes_max`.
    pub fn into_service(self, message_bytes_max: usize) -> ConflictServiceServer<Self> {
        ConflictServiceServer::new(self).max_decoding_message_size(message_bytes_max)
    }

    /// The namespace of a list, if the caller may read all keys with the prefix.
    async fn readable(
        &self,
        name: &str,
        key_prefix: &[u8],
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        let namespace = self.gateway.namespace_or_system(name, &[Verb::Read], call).await?;
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        let end = end_of_prefix(key_prefix);
        namespace.check_range(Verb::Read, key_prefix, end.as_deref())?;
        Ok(namespace)
    }

    /// Calls `read` for every shard, on a thread that may block.
    async fn read_shards<T: Send + 'static>(
        &self,
        read: impl Fn(&Shard) -> Result<T, ShardError> + Send + 'static,
    ) -> Result<Vec<T>, Status> {
        let shards = self.gateway.all_replicas()?;
        let read = move || shards.iter().map(read).collect::<Result<Vec<T>, ShardError>>();
        blocking(read).await.map_err(|error| self.gateway.status(error))
    }

    fn encode_conflict(
        &self,
        namespace: &Namespace,
        position: LedgerPosition,
        head: LedgerHead,
    ) -> pb::Conflict {
        pb::Conflict {
            id: position.id.to_string(),
            namespace: namespace.name.clone(),
            winner: Some(self.encode_version(head.winner, head.winner_time, None)),
            loser: Some(self.encode_version(head.loser, head.loser_time, None)),
            resolve_time: Some(timestamp(position.recorded_at)),
            cause: encode_cause(head.cause).into(),
            loser_is_delete: head.is_delete,
            bytes: head.bytes,
            review: head.review.map(encode_review),
            field_path: field_path(namespace.rule, &head.key),
            key: element::user_key(namespace.rule, &head.key),
        }
    }

    /// Encodes a version as it was written, even if readers no longer see it.
    fn encode_version(&self, dot: Dot, time: HybridTime, content: Option<&Content>) -> pb::Version {
        let version = encode_without_value(self.gateway.topology(), dot, time);
        let Some(data) = content.and_then(Content::data) else { return version };
        let expire = content.and_then(Content::expire);
        let kind = Some(pb::value::Kind::Data(data.clone()));
        let value = Some(pb::Value { kind, ..Default::default() });
        pb::Version { value, expire_time: expire.map(timestamp), ..version }
    }
}

/// The names of the fields that lead to an element of a map.
fn field_path(rule: Rule, key: &[u8]) -> Vec<String> {
    let element = if rule.is_typed() { Element::from_key(key) } else { None };
    let path = element.map(|element| element.path).unwrap_or_default();
    path.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

pub(crate) fn encode_cause(cause: Cause) -> pb::ConflictCause {
    match cause {
        Cause::Rule => pb::ConflictCause::Rule,
        Cause::Bound => pb::ConflictCause::Bound,
        Cause::Deadline => pb::ConflictCause::Deadline,
        Cause::Epoch => pb::ConflictCause::Epoch,
        Cause::Merged => pb::ConflictCause::Merged,
    }
}

fn decode_since(since: Option<Timestamp>) -> Result<HybridTime, Status> {
    let Some(since) = since else { return Ok(HybridTime::ZERO) };
    let time = timestamp_ms(since).and_then(|ms| HybridTime::new(ms, 0));
    let text = "since_time is invalid or before 1970";
    time.ok_or_else(|| Reason::RequestInvalid.status(text, &[]))
}

/// Reads a page of one shard's ledger: the matching entries before a position, newest first.
fn read_ledger(
    shard: &Shard,
    namespace: NamespaceId,
    filter: &Filter,
    before: Option<LedgerPosition>,
    limit: usize,
) -> Result<Page<(LedgerPosition, LedgerHead), Reverse<LedgerPosition>>, ShardError> {
    let (mut rows, mut entries_read) = (Vec::new(), 0);
    let (mut last, mut stopped_at) = (None, None);
    shard.store().each_conflict(namespace, filter.since, before, |position, head| {
        if rows.len() == limit || entries_read == ENTRIES_READ_MAX {
            stopped_at = last;
            return false;
        }
        entries_read += 1;
        last = Some(Reverse(position));
        if filter.matches(&head) {
            rows.push((position, head));
        }
        true
    })?;
    shard.check_still_held(namespace)?;
    Ok(Page { rows, stopped_at })
}

/// An open conflict: the time of the latest value, and the key.
type OpenConflict = (HybridTime, Bytes);

/// Reads a page of one shard's open conflicts, oldest first.
fn read_open_conflicts(
    shard: &Shard,
    namespace: NamespaceId,
    key_prefix: &Bytes,
    after: Option<&OpenConflict>,
    limit: usize,
) -> Result<Page<OpenConflict, OpenConflict>, ShardError> {
    let after = after.map(|(since, key)| (*since, &key[..]));
    let mut rows = shard.store().open_conflicts(namespace, after, ENTRIES_READ_MAX)?;
    shard.check_still_held(namespace)?;
    let is_end = rows.len() < ENTRIES_READ_MAX;
    let last = rows.last().filter(|_| !is_end);
    let mut stopped_at = last.map(|last| without_foreign_key(last, key_prefix));
    rows.retain(|(_, key)| key.starts_with(key_prefix));
    if limit < rows.len() {
        rows.truncate(limit);
        stopped_at = rows.last().cloned();
    }
    Ok(Page { rows, stopped_at })
}

/// A position from which the next page misses no key with this prefix. Callers can read positions, so
/// they must not have other keys.
fn without_foreign_key((since, key): &OpenConflict, prefix: &Bytes) -> OpenConflict {
    if key.starts_with(prefix) {
        return (*since, key.clone());
    }
    if prefix < key {
        // Nothing of this time is left.
        return (since.next(), Bytes::new());
    }
    // A key just before the prefix.
    let mut before = prefix.to_vec();
    if let Some(last) = before.pop().filter(|last| *last > 0) {
        before.push(last - 1);
        before.resize(before.len() + 64, 0xff);
    }
    (*since, Bytes::from(before))
}

fn encode_position((since, key): &OpenConflict) -> Vec<u8> {
    [&since.to_bits().to_be_bytes()[..], key].concat()
}

fn decode_position(position: &Bytes) -> Option<OpenConflict> {
    let (since, key) = position.split_first_chunk::<8>()?;
    let since = HybridTime::from_bits(u64::from_be_bytes(*since));
    Some((since, Bytes::copy_from_slice(key)))
}

/// Totals by namespace, winning region, losing region and cause.
type Tallies = BTreeMap<(NamespaceId, RegionId, RegionId, i32), Tally>;

/// Counts the ledger entries of one shard, in all namespaces or in one.
fn tally(shard: &Shard, requested: Option<NamespaceId>) -> Result<Tallies, ShardError> {
    let mut tallies = Tallies::new();
    let namespaces = shard.store().ledger_sizes().into_keys().filter(|&id| shard.holds(id));
    for namespace in namespaces.filter(|id| requested.is_none_or(|requested| requested == *id)) {
        shard.store().each_conflict(namespace, HybridTime::ZERO, None, |position, head| {
            let (winner, loser) = (head.winner.actor.region, head.loser.actor.region);
            let cause = encode_cause(head.cause).into();
            let (bytes, time) = (head.bytes, position.recorded_at);
            let reviewed = u64::from(head.review.is_some());
            let entry = Tally { count: 1, reviewed, bytes, oldest: time, newest: time };
            let tally = tallies.entry((namespace, winner, loser, cause));
            tally.and_modify(|tally| tally.add(entry)).or_insert(entry);
            true
        })?;
    }
    requested.map_or(Ok(()), |id| shard.check_still_held(id)).map(|()| tallies)
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.reviewed += other.reviewed;
        self.bytes += other.bytes;
        self.oldest = self.oldest.min(other.oldest);
        self.newest = self.newest.max(other.newest);
    }
}

#[tonic::async_trait]
impl ConflictService for ConflictApi {
    async fn list_conflicts(
        &self,
        request: Request<pb::ListConflictsRequest>,
    ) -> Result<Response<pb::ListConflictsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.into_inner();
        let limit = decode_page_size(message.page_size)?;
        let origin = match message.origin_region.as_str() {
            "" => None,
            name => Some(decode_region(self.gateway.topology(), name)?),
        };
        let since = decode_since(message.since_time)?;
        let is_reviewed = review::decode_filter(message.review_filter)?;
        let list: &[u8] = match is_reviewed {
            None => b"conflicts",
            Some(true) => b"reviewed",
            Some(false) => b"unreviewed",
        };
        let hash = hash_parts([
            list,
            message.namespace.as_bytes(),
            &message.key_prefix,
            message.origin_region.as_bytes(),
            &since.to_bits().to_be_bytes(),
        ])
        .finalize();
        let token_key = self.gateway.token_key();
        let decode = |position: &Bytes| LedgerPosition::from_bytes(position);
        let before = decode_text_token(token_key, hash, &message.page_token, decode)?;
        let namespace = self.readable(&message.namespace, &message.key_prefix, call).await?;
        let unreachable = self.values.refresh_replicas(namespace.id, call.deadline).await;
        let (id, rule) = (namespace.id, namespace.rule);
        let filter = Filter { rule, key_prefix: message.key_prefix, origin, since, is_reviewed };
        let read = move |shard: &Shard| read_ledger(shard, id, &filter, before, limit);
        let pages = self.read_shards(read).await?;
        let page = Page::merge(pages, limit, |(position, _)| Reverse(*position));
        let removed_time = self.removed_time(Some(id)).await?.filter(|it| since <= *it);
        let (mut conflicts, mut room) = (Vec::with_capacity(page.rows.len()), PageRoom::default());
        let (mut next, mut last) = (page.stopped_at.map(|Reverse(position)| position), None);
        for (position, head) in page.rows {
            let conflict = self.encode_conflict(&namespace, position, head);
            if !room.take(&conflict) {
                next = last;
                break;
            }
            conflicts.push(conflict);
            last = Some(position);
        }
        let next = next.map(|next| encode_text_token(token_key, hash, &next.to_bytes()));
        Ok(Response::new(pb::ListConflictsResponse {
            removed_time: removed_time.map(timestamp),
            conflicts,
            next_page_token: next.unwrap_or_default(),
            unreachable,
        }))
    }

    async fn get_conflict(
        &self,
        request: Request<pb::GetConflictRequest>,
    ) -> Result<Response<pb::GetConflictResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let limit = ReplyLimit::of(&request);
        let message = request.into_inner();
        let namespace = &message.namespace;
        let namespace = self.gateway.namespace_or_system(namespace, &[Verb::Read], call).await?;
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        let (shard, entry) =
            self.values.find_conflict(&namespace, &message.id, call.deadline).await?;
        let unreachable = refresh_shard(&self.gateway, &shard, namespace.id, call.deadline).await;
        let record = shard.record(namespace.id, &entry.key).await;
        let record = record.map_err(|error| self.gateway.status(error))?;
        let position = entry.position(namespace.id);
        let review =
            self.values.ledger_head(&shard, namespace.id, position).await?.and_then(|it| it.review);
        self.gateway.check_still_held(&shard, namespace.id)?;
        let scope = Scope::new(&self.gateway, namespace.id);
        let key = element::user_key(namespace.rule, &entry.key);
        let (current, context) = scope.encode_versions(&key, record.as_ref(), false);
        let (current, context) = match namespace.rule {
            Rule::Json => self.values.read_field((&shard, namespace.id), &entry.key).await?,
            Rule::Lww | Rule::Siblings => (current, context),
            Rule::Map if scope.has_third_level() => (current, context),
            // Only typed operations can settle it.
            _ => (current, Bytes::new()),
        };

        let bytes = entry.to_bytes().len() as u64;
        let head = LedgerHead { review, ..LedgerHead::new(&entry, bytes) };
        let winner = current
            .iter()
            .find(|version| version.dot == Some(encode_dot(entry.winner)))
            .cloned()
            .unwrap_or_else(|| self.encode_version(entry.winner, entry.winner_time, None));
        let loser = &entry.loser;
        let conflict = pb::Conflict {
            winner: Some(winner),
            loser: Some(self.encode_version(loser.dot, loser.time, Some(&loser.content))),
            ..self.encode_conflict(&namespace, position, head)
        };
        Ok(Response::new(limit.apply(pb::GetConflictResponse {
            conflict: Some(conflict),
            current,
            context,
            rule: encode_rule(namespace.rule),
            unreachable: unreachable.into_iter().collect(),
        })))
    }

    async fn restore_conflict(
        &self,
        request: Request<pb::RestoreConflictRequest>,
    ) -> Result<Response<pb::RestoreConflictResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.values.restore_conflict(request.get_ref(), call).await.map(Response::new)
    }

    async fn review_conflict(
        &self,
        request: Request<pb::ReviewConflictRequest>,
    ) -> Result<Response<pb::ReviewConflictResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.review(request.get_ref(), call).await.map(Response::new)
    }

    async fn list_open_conflicts(
        &self,
        request: Request<pb::ListOpenConflictsRequest>,
    ) -> Result<Response<pb::ListOpenConflictsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.into_inner();
        let limit = decode_page_size(message.page_size)?;
        let parts = [&b"open"[..], message.namespace.as_bytes(), &message.key_prefix];
        let hash = hash_parts(parts).finalize();
        let token_key = self.gateway.token_key();
        let after = decode_text_token(token_key, hash, &message.page_token, decode_position)?;
        let namespace = self.readable(&message.namespace, &message.key_prefix, call).await?;
        let unreachable = self.values.refresh_replicas(namespace.id, call.deadline).await;
        let (id, prefix) = (namespace.id, message.key_prefix);
        if namespace.rule.is_typed() {
            // Typed values merge, and registers show their latest assignment.
            return Ok(Response::new(pb::ListOpenConflictsResponse::default()));
        }
        let read =
            move |shard: &Shard| read_open_conflicts(shard, id, &prefix, after.as_ref(), limit);
        let page = Page::merge(self.read_shards(read).await?, limit, Clone::clone);
        let scope = Scope::new(&self.gateway, namespace.id);
        let (mut conflicts, mut room) = (Vec::with_capacity(page.rows.len()), PageRoom::default());
        let (mut next, mut last) = (page.stopped_at, None);
        let mut merger = ReadMerger::new(&self.values, namespace.id, call.deadline);
        for (since, key) in page.rows {
            let shard = &self.gateway.replica_of_key(&key)?;
            let record = shard.record(namespace.id, &key).await;
            let record = record.map_err(|error| self.gateway.status(error))?;
            self.gateway.check_still_held(shard, namespace.id)?;
            let (versions, context) = scope.encode_versions(&key, record.as_ref(), true);
            // The conflict may have been settled meanwhile, or values may have expired.
            if versions.len() > 1 {
                let since_time = Some(timestamp(since));
                let settles_at = namespace.settles_at(since);
                // Only the node that settles knows of failures, so this one calls the function itself.
                let merge_error = match record
                    .filter(|_| settles_at.is_some_and(|at| at <= scope.now))
                {
                    Some(record) => merger.merge(shard, &key, &record).await.and_then(Result::err),
                    None => None,
                };
                let settle_time = settles_at.map(timestamp);
                let conflict = pb::OpenConflict {
                    key,
                    versions,
                    context,
                    since_time,
                    settle_time,
                    merge_error,
                };
                if !room.take(&conflict) {
                    next = last;
                    break;
                }
                last = Some((since, conflict.key.clone()));
                conflicts.push(conflict);
            }
        }
        let next = next.as_ref().map(encode_position);
        let next = next.map(|next| encode_text_token(token_key, hash, &next));
        Ok(Response::new(pb::ListOpenConflictsResponse {
            conflicts,
            next_page_token: next.unwrap_or_default(),
            unreachable,
        }))
    }

    async fn resolve_conflict(
        &self,
        request: Request<pb::ResolveConflictRequest>,
    ) -> Result<Response<pb::ResolveConflictResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.values.resolve_conflict(request.get_ref(), call).await.map(Response::new)
    }

    async fn list_late_writes(
        &self,
        request: Request<pb::ListLateWritesRequest>,
    ) -> Result<Response<pb::ListLateWritesResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.late_writes(request.get_ref(), call).await.map(Response::new)
    }

    async fn get_conflict_stats(
        &self,
        request: Request<pb::GetConflictStatsRequest>,
    ) -> Result<Response<pb::GetConflictStatsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let requested = match request.into_inner().namespace.as_str() {
            "" => {
                // Includes the namespaces of the system.
                call.caller.check(Verb::Admin)?;
                None
            }
            name => Some(self.gateway.whole_namespace(name, Verb::Read, call).await?.id),
        };
        let namespace = requested.unwrap_or(NamespaceId::CATALOG);
        self.gateway.require_all_held(namespace, call.deadline).await?;
        let unreachable = self.values.refresh_replicas(namespace, call.deadline).await;
        let shards = self.read_shards(move |shard| tally(shard, requested)).await?;
        let mut tallies = Tallies::new();
        for (group, tally) in shards.into_iter().flatten() {
            tallies.entry(group).and_modify(|total| total.add(tally)).or_insert(tally);
        }
        let region = |region| self.gateway.topology().region_name(region);
        let row = |((namespace, winner, loser, cause), tally): (_, Tally)| pb::ConflictStats {
            namespace: self.gateway.namespace_name(namespace),
            winner_region: region(winner),
            loser_region: region(loser),
            cause,
            count: tally.count,
            reviewed_count: tally.reviewed,
            bytes: tally.bytes,
            oldest_time: Some(timestamp(tally.oldest)),
            newest_time: Some(timestamp(tally.newest)),
        };
        let stats = tallies.into_iter().map(row).collect();
        let removed_time = self.removed_time(requested).await?.map(timestamp);
        Ok(Response::new(pb::GetConflictStatsResponse { stats, unreachable, removed_time }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tombolo_core::token::TokenKey;

    use super::*;

    /// One shard's page of at most `limit` rows after a position.
    fn shard_page(rows: &[u32], after: Option<u32>, limit: usize) -> Page<u32, u32> {
        let rest = rows.iter().copied().filter(|row| after.is_none_or(|after| after < *row));
        let mut rows: Vec<u32> = rest.collect();
        let stopped_at = (limit < rows.len()).then(|| rows[limit - 1]);
        rows.truncate(limit);
        Page { rows, stopped_at }
    }

    #[test]
    fn merged_pages_list_every_row_once_and_in_order() {
        // Every distribution of up to six rows over three shards; a row in shard 3 is missing.
        for distribution in 0..4u32.pow(6) {
            let shard_of = |row: u32| distribution / 4u32.pow(row) % 4;
            let rows_of = |shard: u32| (0..6).filter(|&row| shard_of(row) == shard).collect();
            let shards: Vec<Vec<u32>> = (0..3).map(rows_of).collect();
            let all: Vec<u32> = (0..6).filter(|&row| shard_of(row) < 3).collect();
            for (limit, shard_limit) in [(1, 1), (2, 1), (2, 2), (3, 2), (4, 4), (9, 9)] {
                let (mut listed, mut after) = (Vec::new(), None);
                loop {
                    let pages = shards.iter().map(|rows| shard_page(rows, after, shard_limit));
                    let page = Page::merge(pages.collect(), limit, |row| *row);
                    assert!(page.rows.len() <= limit);
                    listed.extend(page.rows);
                    after = page.stopped_at;
                    if after.is_none() {
                        break;
                    }
                }
                assert_eq!(listed, all, "{shards:?}, limits {limit} and {shard_limit}");
            }
        }
    }

    #[test]
    fn a_page_token_is_valid_only_for_its_request() {
        let key = TokenKey::without_secret("test");
        let hash_of = |parts: [&[u8]; 2]| hash_parts(parts).finalize();
        let hash = hash_of([b"a", b"bc"]);
        let token = encode_text_token(&key, hash, b"position");
        let decode = |hash, text: &str| decode_text_token(&key, hash, text, |it| Some(it.clone()));
        assert_eq!(decode(hash, &token).unwrap(), Some(Bytes::from_static(b"position")));
        let (other, invalid) = (hash_of([b"ab", b"c"]), Reason::PageTokenInvalid);
        for (hash, token, reason) in [
            (other, token.as_str(), Reason::PageTokenMismatch),
            (hash, "zz", invalid),
            (hash, "00", invalid),
        ] {
            let status = decode(hash, token).unwrap_err();
            assert_eq!(Reason::of(&status), Some(reason));
        }
        let open = (HybridTime::from_bits(7), Bytes::from_static(b"k"));
        assert_eq!(decode_position(&encode_position(&open).into()), Some(open));
        assert_eq!(decode_position(&Bytes::from_static(b"short")), None);
    }

    #[test]
    fn positions_have_no_foreign_keys_and_skip_no_requested_ones() {
        let bytes = [0, b'a', 0xff];
        let keys = |length: u32| {
            (0..3_usize.pow(length)).map(move |number| {
                let byte = |place| bytes[number / 3_usize.pow(place) % 3];
                (0..length).map(byte).collect::<Bytes>()
            })
        };
        let all: Vec<Bytes> = (1..=3).flat_map(keys).collect();
        let times = [7, 8].map(HybridTime::from_bits);
        for prefix in &all {
            let mut positions = BTreeSet::new();
            for last in all.iter().map(|key| (times[0], key.clone())) {
                let position = without_foreign_key(&last, prefix);
                for next in all.iter().filter(|key| key.starts_with(prefix)) {
                    for next in times.map(|time| (time, next.clone())) {
                        assert!(next <= last || position < next, "{prefix:?}: {last:?}, {next:?}");
                    }
                }
                if !last.1.starts_with(prefix) {
                    positions.insert(position);
                }
            }
            // They show only whether the foreign key is before or after the prefix.
            assert!(positions.len() <= 2, "{prefix:?}: {positions:?}");
        }
    }

    #[test]
    fn an_invalid_since_time_is_refused() {
        let decode = |seconds, nanos| decode_since(Some(Timestamp { seconds, nanos }));
        assert_eq!(decode_since(None).unwrap(), HybridTime::ZERO);
        assert_eq!(decode(2, 5_000_000).unwrap().physical_ms(), 2005);
        for status in [decode(-1, 0), decode(1, -1), decode(i64::MAX, 0)] {
            assert_eq!(Reason::of(&status.unwrap_err()), Some(Reason::RequestInvalid));
        }
    }
}
