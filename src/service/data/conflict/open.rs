//! `ListOpenConflicts`: merges a page of each shard's index, and then reads the keys that are on the page.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{HybridTime, NamespaceId};
use tombolo_edge::{
    ask::{Question, ask_all_shards, ask_leaves, unreadable},
    convert::{decode_page_size, decode_text_token, encode_text_token, hash_parts, timestamp},
    gateway::{CallOptions, Gateway},
    pages::PageRoom,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{ConflictApi, ENTRIES_READ_MAX, Page, Unreachable};
use crate::values::{
    Scope, Values,
    ledger::{prepare_list, refresh_shard},
    merge::ReadMerger,
};

/// Reads the positions of open conflicts.
#[derive(Clone, prost::Message)]
pub struct ListOpen {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key_prefix: Bytes,
    /// Empty for the first page.
    #[prost(bytes = "bytes", tag = "3")]
    after: Bytes,
    #[prost(uint32, tag = "4")]
    limit: u32,
}

#[derive(Clone, prost::Message)]
pub struct OpenPage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    rows: Vec<Bytes>,
    /// Empty at the end of the index.
    #[prost(bytes = "bytes", tag = "2")]
    stopped_at: Bytes,
    #[prost(bool, tag = "3")]
    is_stale: bool,
}

impl Question for ListOpen {
    const NAME: &'static str = "list open conflicts";
    type Answer = OpenPage;
    type Context = Gateway;

    fn includes_catalog(&self) -> bool {
        NamespaceId(self.namespace).is_system()
    }

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<OpenPage, Status> {
        let (id, limit) = (NamespaceId(self.namespace), self.limit as usize);
        let is_stale = prepare_list(gateway, shard, id, deadline).await?;
        let (shard, prefix, after) =
            (shard.clone(), self.key_prefix.clone(), decode_position(&self.after));
        let page =
            blocking(move || read_open_conflicts(&shard, id, &prefix, after.as_ref(), limit));
        let Page { rows, stopped_at } = page.await.map_err(|error| gateway.status(error))?;
        Ok(OpenPage {
            rows: rows.iter().map(encode_position).collect(),
            stopped_at: stopped_at.as_ref().map(encode_position).unwrap_or_default(),
            is_stale,
        })
    }
}

/// Reads those of the listed conflicts that are in the shard, and still open.
#[derive(Clone, prost::Message)]
pub struct DescribeOpen {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    rows: Vec<Bytes>,
    /// The shards that need not wait for their leaders again.
    #[prost(uint32, repeated, tag = "3")]
    stale_shards: Vec<u32>,
}

impl Question for DescribeOpen {
    const NAME: &'static str = "describe open conflicts";
    type Answer = pb::ListOpenConflictsResponse;
    type Context = Values;

    fn includes_catalog(&self) -> bool {
        NamespaceId(self.namespace).is_system()
    }

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Self::Answer, Status> {
        let (gateway, mut answer) = (values.gateway(), Self::Answer::default());
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        // Another replica may have listed them.
        if !self.stale_shards.contains(&shard.id().0.into()) {
            answer.unreachable.extend(refresh_shard(gateway, shard, namespace.id, deadline).await);
        }
        let scope = Scope::new(gateway, namespace.id);
        let mut merger = ReadMerger::new(values, namespace.id, deadline);
        for row in &self.rows {
            let (since, key) = decode_position(row).ok_or_else(unreadable)?;
            if !shard.topology().tree().contains(shard.id(), &key) {
                continue;
            }
            let record = shard.record(namespace.id, &key).await;
            let record = record.map_err(|error| gateway.status(error))?;
            gateway.check_still_held(shard, namespace.id)?;
            let (versions, context) = scope.encode_versions(&key, record.as_ref(), true);
            // The conflict may have been settled meanwhile, or values may have expired.
            if versions.len() <= 1 {
                continue;
            }
            let settles_at = namespace.settles_at(since);
            // Only the node that settles knows of failures, so this one calls the function itself.
            let merge_error = match record.filter(|_| settles_at.is_some_and(|at| at <= scope.now))
            {
                Some(record) => merger.merge(shard, &key, &record).await.and_then(Result::err),
                None => None,
            };
            let (since_time, settle_time) = (Some(timestamp(since)), settles_at.map(timestamp));
            let conflict =
                pb::OpenConflict { key, versions, context, since_time, settle_time, merge_error };
            answer.conflicts.push(conflict);
        }
        Ok(answer)
    }
}

impl ConflictApi {
    pub(super) async fn list_open(
        &self,
        message: pb::ListOpenConflictsRequest,
        call: &CallOptions,
    ) -> Result<pb::ListOpenConflictsResponse, Status> {
        let limit = decode_page_size(message.page_size)?;
        let parts = [&b"open"[..], message.namespace.as_bytes(), &message.key_prefix];
        let hash = hash_parts(parts).finalize();
        let token_key = self.gateway.token_key();
        let after = decode_text_token(token_key, hash, &message.page_token, decode_position)?;
        let namespace = self.readable(&message.namespace, &message.key_prefix, call).await?;
        if namespace.rule.is_typed() {
            // Typed values merge, and registers show their latest assignment.
            return Ok(pb::ListOpenConflictsResponse::default());
        }
        let question = ListOpen {
            namespace: namespace.id.0,
            key_prefix: message.key_prefix,
            after: after.as_ref().map(encode_position).unwrap_or_default(),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
        };
        let answers = ask_all_shards(&self.gateway, &question, call.deadline).await;
        let mut unreachable = Unreachable::default();
        let pages = unreachable.accept(answers, |it| it.is_stale)?;
        let pages =
            pages.iter().map(decode_page).collect::<Option<Vec<_>>>().ok_or_else(unreadable)?;
        let page = Page::merge(pages, limit, Clone::clone);
        let mut found = self.describe(namespace.id, &page.rows, &mut unreachable, call).await?;
        let (mut conflicts, mut room) = (Vec::with_capacity(found.len()), PageRoom::default());
        let (mut next, mut last) = (page.stopped_at, None);
        for row in page.rows {
            let Some(conflict) = found.remove(&row.1) else { continue };
            if !room.take(&conflict) {
                next = last;
                break;
            }
            conflicts.push(conflict);
            last = Some(row);
        }
        let next = next.map(|next| encode_text_token(token_key, hash, &encode_position(&next)));
        Ok(pb::ListOpenConflictsResponse {
            conflicts,
            next_page_token: next.unwrap_or_default(),
            unreachable: unreachable.names(),
        })
    }

    /// The conflicts at these positions that are still open, by their keys.
    async fn describe(
        &self,
        namespace: NamespaceId,
        rows: &[OpenConflict],
        unreachable: &mut Unreachable,
        call: &CallOptions,
    ) -> Result<BTreeMap<Bytes, pb::OpenConflict>, Status> {
        let question = DescribeOpen {
            namespace: namespace.0,
            rows: rows.iter().map(encode_position).collect(),
            stale_shards: unreachable.0.iter().map(|id| id.0.into()).collect(),
        };
        let map = self.gateway.topology().splits.map();
        let shard_of = |(_, key): &OpenConflict| match namespace.is_system() {
            true => map.tree().catalog(),
            false => map.shard_of(key),
        };
        let shards: BTreeSet<_> = rows.iter().map(shard_of).collect();
        let answers = ask_leaves(&self.values, shards, &question, call.deadline).await;
        let answers = unreachable.accept(answers, |it| !it.unreachable.is_empty())?;
        Ok(answers.into_iter().flat_map(|it| it.conflicts).map(|it| (it.key.clone(), it)).collect())
    }
}

fn decode_page(page: &OpenPage) -> Option<Page<OpenConflict, OpenConflict>> {
    let rows = page.rows.iter().map(decode_position).collect::<Option<_>>()?;
    Some(Page { rows, stopped_at: decode_position(&page.stopped_at) })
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
    shard.policies().check_still_held(namespace)?;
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

fn encode_position((since, key): &OpenConflict) -> Bytes {
    [&since.to_bits().to_be_bytes()[..], key].concat().into()
}

fn decode_position(position: &Bytes) -> Option<OpenConflict> {
    let (since, key) = position.split_first_chunk::<8>()?;
    let since = HybridTime::from_bits(u64::from_be_bytes(*since));
    Some((since, Bytes::copy_from_slice(key)))
}

#[cfg(test)]
mod tests {
    use tombolo_core::token::TokenKey;

    use super::*;
    use tombolo_edge::reason::Reason;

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
        assert_eq!(decode_position(&encode_position(&open)), Some(open));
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
}
