//! `ConflictService`: lists dropped values and open conflicts, and settles both.
//!
//! One replica of each shard answers, after it has caught up with its leader. If a leader does not respond
//! within a second, the response names the shard and shows what the replica has, because operators need
//! these lists during incidents. It also names a shard of which no host responds.
//!
//! Invariants:
//! * Pages follow the order of the index, over all shards. An entry that is added while a client
//!   pages appears before the first page, never between two.
//!
//! Not here: adding entries to the ledger (`tombolo_core::execute`), and removing them
//! (`tombolo_upkeep::Collector`).

mod late;
mod ledger;
mod open;
mod removed;
mod review;
mod stats;

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    Rule, ShardId,
    access::Verb,
    catalog::Namespace,
    element::{self, Element},
    ledger::{Cause, LedgerHead, LedgerPosition},
};
use tombolo_edge::{
    access::Allowed,
    ask::Answers,
    convert::{encode_data, encode_dot, encode_rule, encode_without_value, timestamp},
    gateway::{CallOptions, Gateway},
    hosts::Route,
    memory::reserved_response,
    reply_limit::ReplyLimit,
};
use tombolo_proto::v1::{
    self as pb,
    conflict_service_server::{ConflictService, ConflictServiceServer},
};
use tombolo_shard::{catalog::Topology, end_of_prefix};
use tonic::{Request, Response, Status};

pub use self::{
    late::{IsStale, LateGaps, ListLate},
    ledger::ListLedger,
    open::{DescribeOpen, ListOpen},
    stats::CountLedger,
};
use crate::values::{
    Scope, Values,
    ledger::{Found, encode_review, refresh_shard, shard_name},
};

/// Most entries of one shard that are read for one page. The page is shorter if too few match.
const ENTRIES_READ_MAX: usize = 20_000;

/// Implements `ConflictService`.
#[derive(Clone)]
pub struct ConflictApi {
    gateway: Arc<Gateway>,
    values: Arc<Values>,
}

/// The shards whose rows may be outdated or missing in a response.
#[derive(Default)]
struct Unreachable(BTreeSet<ShardId>);

impl Unreachable {
    /// Returns the answers, and adds the shards that have none or a stale one.
    fn accept<A>(
        &mut self,
        answers: Answers<A>,
        is_stale: fn(&A) -> bool,
    ) -> Result<Vec<A>, Status> {
        let (answered, missing) = answers.available()?;
        self.0.extend(
            answered.iter().filter(|(_, it)| is_stale(it)).map(|(&id, _)| id).chain(missing),
        );
        Ok(answered.into_values().collect())
    }

    fn names(self) -> Vec<String> {
        self.0.into_iter().map(shard_name).collect()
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

impl ConflictApi {
    /// A service for the conflicts of `values`, which refuses requests above `message_bytes_max`.
    pub fn service(values: Arc<Values>, message_bytes_max: usize) -> ConflictServiceServer<Self> {
        let api = Self { gateway: Arc::clone(values.gateway()), values };
        ConflictServiceServer::new(api).max_decoding_message_size(message_bytes_max)
    }

    async fn read_conflict(
        &self,
        message: &pb::GetConflictRequest,
        limit: ReplyLimit,
        call: &CallOptions,
    ) -> Result<Response<pb::GetConflictResponse>, Status> {
        let namespace = &message.namespace;
        let namespace = self.gateway.namespace_or_system(namespace, &[Verb::Read], call).await?;
        self.gateway.require_held_here(namespace.id, call).await?;
        let (shard, entry) = match self.values.find_conflict(&namespace, &message.id, call).await? {
            Found::Here(shard, entry) => (shard, entry),
            Found::Elsewhere(shard, _) => {
                let target = (shard, Route::LeaderFirst);
                let (reply, memory) =
                    self.gateway.routing.read_from_host(target, call, message).await?;
                return Ok(reserved_response(limit.apply(reply), memory));
            }
        };
        let unreachable = refresh_shard(&self.gateway, &shard, namespace.id, call.deadline).await;
        let record = shard.record(namespace.id, &entry.key).await;
        let record = record.map_err(|error| self.gateway.status(error))?;
        let position = entry.position(namespace.id);
        let review =
            self.values.ledger_head(&shard, namespace.id, position).await?.and_then(|it| it.review);
        let has_expired = {
            let id = namespace.id;
            let rule = namespace.rule;
            let entry = entry.clone();
            let now = shard.clock().now();
            shard.read(move |store| store.has_loser_expired(id, rule, &entry, now)).await
        };
        let has_expired = has_expired.map_err(|error| self.gateway.status(error))?;
        self.gateway.check_still_held(&shard, namespace.id)?;
        let scope = Scope::new(&self.gateway, namespace.id);
        let key = element::user_key(namespace.rule, &entry.key);
        let (current, context) = scope.encode_versions(&key, record.as_ref(), false);
        let (current, context) = match namespace.rule {
            Rule::Json => self.values.read_field((&shard, namespace.id), &entry.key).await?,
            Rule::Lww | Rule::Siblings | Rule::Map => (current, context),
            // Only typed operations can settle it.
            _ => (current, Bytes::new()),
        };

        let (topology, bytes) = (shard.topology(), entry.to_bytes().len() as u64);
        let head = LedgerHead { review, ..LedgerHead::new(&entry, bytes) };
        let winner = current
            .iter()
            .find(|version| version.dot == Some(encode_dot(entry.winner)))
            .cloned()
            .unwrap_or_else(|| encode_without_value(topology, entry.winner, entry.winner_time));
        let mut loser = encode_without_value(topology, entry.loser.dot, entry.loser.time);
        if let Some(data) = entry.loser.content.data() {
            loser.value = (!has_expired).then(|| encode_data(data.clone()));
            loser.expire_time = entry.loser.content.expire().map(timestamp);
        }
        let conflict = pb::Conflict {
            winner: Some(winner),
            loser: Some(loser),
            ..encode_conflict(topology, &namespace, position, head)
        };
        Ok(Response::new(limit.apply(pb::GetConflictResponse {
            conflict: Some(conflict),
            current,
            context,
            rule: encode_rule(namespace.rule),
            unreachable: unreachable.into_iter().collect(),
        })))
    }

    /// The namespace of a list, if the caller may read all keys with the prefix.
    async fn readable(
        &self,
        name: &str,
        key_prefix: &[u8],
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        let namespace = self.gateway.namespace_or_system(name, &[Verb::Read], call).await?;
        self.gateway.require_held_here(namespace.id, call).await?;
        let end = end_of_prefix(key_prefix);
        namespace.check_range(Verb::Read, key_prefix, end.as_deref())?;
        Ok(namespace)
    }
}

fn encode_conflict(
    topology: &Topology,
    namespace: &Namespace,
    position: LedgerPosition,
    head: LedgerHead,
) -> pb::Conflict {
    pb::Conflict {
        id: position.id.to_string(),
        namespace: namespace.name.clone(),
        winner: Some(encode_without_value(topology, head.winner, head.winner_time)),
        loser: Some(encode_without_value(topology, head.loser, head.loser_time)),
        resolve_time: Some(timestamp(position.recorded_at)),
        cause: encode_cause(head.cause).into(),
        loser_is_delete: head.is_delete,
        bytes: head.bytes,
        review: head.review.map(encode_review),
        field_path: field_path(namespace.rule, &head.key),
        key: element::user_key(namespace.rule, &head.key),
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
        Cause::Blind => pb::ConflictCause::Blind,
    }
}

#[tombolo_proto::handlers]
impl ConflictService for ConflictApi {
    async fn list_conflicts(
        &self,
        request: Request<pb::ListConflictsRequest>,
    ) -> Result<Response<pb::ListConflictsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.list_ledger(request.into_inner(), call).await.map(Response::new)
    }

    async fn get_conflict(
        &self,
        request: Request<pb::GetConflictRequest>,
    ) -> Result<Response<pb::GetConflictResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let limit = ReplyLimit::of(&request);
        let read = || self.read_conflict(request.get_ref(), limit, call);
        self.gateway.routing.across_splits(read).await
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
        let review = || self.review(request.get_ref(), call);
        self.gateway.routing.across_splits(review).await.map(Response::new)
    }

    async fn list_open_conflicts(
        &self,
        request: Request<pb::ListOpenConflictsRequest>,
    ) -> Result<Response<pb::ListOpenConflictsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.list_open(request.into_inner(), call).await.map(Response::new)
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
        let list = || self.late_writes(request.get_ref(), call);
        self.gateway.routing.across_splits(list).await.map(Response::new)
    }

    async fn get_conflict_stats(
        &self,
        request: Request<pb::GetConflictStatsRequest>,
    ) -> Result<Response<pb::GetConflictStatsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.stats(&request.get_ref().namespace, call).await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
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
}
