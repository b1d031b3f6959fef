//! `ListConflicts`: merges a page of each shard's ledger, newest first.

use std::cmp::Reverse;

use bytes::Bytes;
use prost_types::Timestamp;
use tokio::time::Instant;
use tombolo_core::{
    HybridTime, NamespaceId, Rule,
    catalog::Namespace,
    element,
    ledger::{LedgerHead, LedgerPosition},
};
use tombolo_edge::{
    ask::{Question, ask_all_shards, unreadable},
    convert::{
        decode_page_size, decode_region, decode_text_token, encode_text_token, hash_parts,
        timestamp, timestamp_ms,
    },
    gateway::{CallOptions, Gateway},
    pages::PageRoom,
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{
    ConflictApi, ENTRIES_READ_MAX, Page, Unreachable, encode_conflict, removed::removed_time,
    review,
};
use crate::values::ledger::prepare_list;

/// Reads the matching entries before a position.
#[derive(Clone, prost::Message)]
pub struct ListLedger {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key_prefix: Bytes,
    /// The region of the losing value.
    #[prost(uint32, optional, tag = "3")]
    origin: Option<u32>,
    #[prost(uint64, tag = "4")]
    since: u64,
    #[prost(bool, optional, tag = "5")]
    is_reviewed: Option<bool>,
    /// Empty for the first page.
    #[prost(bytes = "bytes", tag = "6")]
    before: Bytes,
    #[prost(uint64, tag = "7")]
    limit: u64,
}

#[derive(Clone, prost::Message)]
pub struct LedgerPage {
    #[prost(message, repeated, tag = "1")]
    rows: Vec<Row>,
    /// Empty at the end of the ledger.
    #[prost(bytes = "bytes", tag = "2")]
    stopped_at: Bytes,
    #[prost(uint64, optional, tag = "3")]
    removed_time: Option<u64>,
    #[prost(bool, tag = "4")]
    is_stale: bool,
}

#[derive(Clone, prost::Message)]
struct Row {
    #[prost(bytes = "bytes", tag = "1")]
    position: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    head: Bytes,
}

impl Question for ListLedger {
    const NAME: &'static str = "list ledger";
    type Answer = LedgerPage;
    type Context = Gateway;

    fn includes_catalog(&self) -> bool {
        NamespaceId(self.namespace).is_system()
    }

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<LedgerPage, Status> {
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        let is_stale = prepare_list(gateway, shard, namespace.id, deadline).await?;
        let (question, shard) = (self.clone(), shard.clone());
        let page = blocking(move || question.read(&shard, &namespace)).await;
        Ok(LedgerPage { is_stale, ..page.map_err(|error| gateway.status(error))? })
    }
}

impl ListLedger {
    fn read(&self, shard: &Shard, namespace: &Namespace) -> Result<LedgerPage, ShardError> {
        let (mut page, mut entries_read, mut last) = (LedgerPage::default(), 0, None);
        let (since, before) =
            (HybridTime::from_bits(self.since), LedgerPosition::from_bytes(&self.before));
        shard.store().each_conflict(namespace.id, since, before, |position, head| {
            if page.rows.len() as u64 == self.limit || entries_read == ENTRIES_READ_MAX {
                page.stopped_at = last.map(encode_position).unwrap_or_default();
                return false;
            }
            entries_read += 1;
            last = Some(position);
            if self.matches(namespace.rule, &head) {
                page.rows.push(Row { position: encode_position(position), head: head.to_bytes() });
            }
            true
        })?;
        page.removed_time = removed_time(shard, Some(namespace.id))?.map(HybridTime::to_bits);
        shard.policies().check_still_held(namespace.id).map(|()| page)
    }

    fn matches(&self, rule: Rule, head: &LedgerHead) -> bool {
        element::user_key(rule, &head.key).starts_with(&self.key_prefix)
            && self.origin.is_none_or(|origin| u32::from(head.loser.actor.region.0) == origin)
            && self.is_reviewed.is_none_or(|is_reviewed| head.review.is_some() == is_reviewed)
    }
}

fn encode_position(position: LedgerPosition) -> Bytes {
    Bytes::copy_from_slice(&position.to_bytes())
}

/// The rows have encoded heads.
fn decode_page(page: LedgerPage) -> Option<Page<(LedgerPosition, Bytes), Reverse<LedgerPosition>>> {
    let row = |row: Row| Some((LedgerPosition::from_bytes(&row.position)?, row.head));
    Some(Page {
        rows: page.rows.into_iter().map(row).collect::<Option<_>>()?,
        stopped_at: LedgerPosition::from_bytes(&page.stopped_at).map(Reverse),
    })
}

impl ConflictApi {
    pub(super) async fn list_ledger(
        &self,
        message: pb::ListConflictsRequest,
        call: &CallOptions,
    ) -> Result<pb::ListConflictsResponse, Status> {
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
        let question = ListLedger {
            namespace: namespace.id.0,
            key_prefix: message.key_prefix,
            origin: origin.map(|region| region.0.into()),
            since: since.to_bits(),
            is_reviewed,
            before: before.map(encode_position).unwrap_or_default(),
            limit: limit as u64,
        };
        let answers = ask_all_shards(&self.gateway, &question, call.deadline).await;
        let mut unreachable = Unreachable::default();
        let pages = unreachable.accept(answers, |it| it.is_stale)?;
        let removed_time = pages.iter().filter_map(|it| it.removed_time).max();
        let removed_time = removed_time.map(HybridTime::from_bits).filter(|it| since <= *it);
        let pages = pages
            .into_iter()
            .map(decode_page)
            .collect::<Option<Vec<_>>>()
            .ok_or_else(unreadable)?;
        let page = Page::merge(pages, limit, |(position, _)| Reverse(*position));
        let (mut conflicts, mut room) = (Vec::with_capacity(page.rows.len()), PageRoom::default());
        let (mut next, mut last) = (page.stopped_at.map(|Reverse(position)| position), None);
        for (position, head) in page.rows {
            let head = LedgerHead::from_bytes(head).map_err(|_| unreadable())?;
            let conflict = encode_conflict(self.gateway.topology(), &namespace, position, head);
            if !room.take(&conflict) {
                next = last;
                break;
            }
            conflicts.push(conflict);
            last = Some(position);
        }
        let next = next.map(|next| encode_text_token(token_key, hash, &next.to_bytes()));
        Ok(pb::ListConflictsResponse {
            removed_time: removed_time.map(timestamp),
            conflicts,
            next_page_token: next.unwrap_or_default(),
            unreachable: unreachable.names(),
        })
    }
}

fn decode_since(since: Option<Timestamp>) -> Result<HybridTime, Status> {
    let Some(since) = since else { return Ok(HybridTime::ZERO) };
    let time = timestamp_ms(since).and_then(|ms| HybridTime::new(ms, 0));
    let text = "since_time is invalid or before 1970";
    time.ok_or_else(|| Reason::RequestInvalid.status(text, &[]))
}

#[cfg(test)]
mod tests {
    use super::*;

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
