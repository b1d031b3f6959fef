//! Reads of `KvService`: served by this node's replicas as soon as they are recent enough for the
//! requested consistency.

use std::{collections::BTreeMap, iter, slice, sync::Arc};

use bytes::Bytes;
use futures::{Stream, future::try_join_all};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    Record, Rule, ShardId, VersionVector,
    access::Verb,
    catalog::Namespace,
    key::{BATCH_OPERATIONS_MAX, check_key},
    token::{SessionToken, encode_page},
};
use tombolo_proto::v1::{self as pb, read_consistency::Level};
use tombolo_shard::{Consistency, Revision, Shard};
use tombolo_trace::Stage;
use tonic::Status;

use super::KvApi;
use crate::{
    api::kv::scan::{BUFFER_BYTES_MAX, Scan},
    config::SCANS_MAX,
    edge::{
        access::Allowed,
        convert::{decode_duration, encode_revision, key_range},
        gateway::CallOptions,
        memory::{ReadMemory, Reserved, record_bytes, reserve_until},
        reason::Reason,
        reply_limit::omit_value,
        status::{batch_too_large, key_error_status},
    },
    holders::home::ReadKeys,
    values::{
        Scope,
        merge::ReadMerger,
        typed::{ElementQuery, Page, check_overflow, hash_of, read, values_of},
    },
};

/// Largest response to a BatchGet, in bytes.
const BATCH_RESPONSE_BYTES_MAX: usize = 128 << 20;

/// The keys of a batch that one shard has, and their positions in the request.
struct ShardKeys {
    shard: Shard,
    keys: Vec<Bytes>,
    indexes: Vec<usize>,
}

/// Typed values in the order of the request, and the frontier of the snapshot.
struct TypedRead {
    pages: Vec<Page>,
    frontier: VersionVector,
}

impl KvApi {
    pub(super) async fn get_key(
        &self,
        message: &pb::GetRequest,
        call: &CallOptions,
    ) -> Result<Reserved<pb::GetResponse>, Status> {
        check_key(&message.key).map_err(key_error_status)?;
        let session = self.gateway.session(&message.session_token)?;
        let namespace = self.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        let shard = &self.gateway.replica_of_key(&message.key)?;
        tombolo_trace::set_target(&namespace.name, Some(shard.id().0));
        self.gateway.require_held(shard, namespace.id, call.deadline).await?;
        namespace.check_key(Verb::Read, &message.key)?;
        let read = (message.consistency, ReadKeys::Listed(slice::from_ref(&message.key)));
        let revision = self.prepare_read(shard, &namespace, read, &session, call.deadline).await?;
        let read = |memory| {
            self.read_key(&namespace, shard, message, session.clone(), call.deadline, memory)
        };
        let (reply, memory) =
            ReadMemory::run(&self.gateway.memory().replies, call.deadline, read).await?;
        Ok((pb::GetResponse { revision: Some(encode_revision(revision)), ..reply }, memory))
    }

    /// The response to a Get, without its revision.
    async fn read_key(
        &self,
        namespace: &Allowed,
        shard: &Shard,
        message: &pb::GetRequest,
        session: SessionToken,
        deadline: Instant,
        memory: ReadMemory,
    ) -> Result<pb::GetResponse, Status> {
        // The waits may have been long.
        self.gateway.renew(namespace)?.check_key(Verb::Read, &message.key)?;

        let scope = Scope::new(&self.gateway, namespace.id);
        if namespace.rule == Rule::Json {
            let read = self.values.get_document((shard, namespace.id), message, session, memory);
            return Box::pin(read).await;
        }
        if namespace.rule.is_typed() {
            let token_key = self.gateway.token_key();
            let query = ElementQuery::decode(token_key, namespace.rule, message)?;
            let TypedRead { mut pages, frontier } =
                self.read_typed(namespace, shard, vec![query], memory).await?;
            let mut page = pages.pop().unwrap_or_default();
            let deadlines = page.assembly.take_deadlines();
            let latest = page.assembly.latest();
            let values = values_of(namespace.rule, page.assembly);
            if !message.keys_only {
                check_overflow(&message.key, &values)?;
            }
            let next = page.next.map(|next| encode_page(token_key, hash_of(message), &next));
            return Ok(pb::GetResponse {
                versions: scope.encode_typed_versions(
                    latest,
                    (values, deadlines),
                    message.keys_only,
                ),
                context: scope.encode_context(&message.key, &frontier),
                session_token: self.gateway.token(session, namespace, shard.id(), &frontier),
                next_element_token: next.unwrap_or_default(),
                ..Default::default()
            });
        }
        ElementQuery::check_untyped(namespace.rule, message)?;
        let (id, key) = (namespace.id, message.key.clone());
        let record = shard
            .read(move |store| memory.collect(iter::once(store.record(id, &key).map(with_size))));
        let record = record.await.map_err(|error| self.gateway.status(error))?.pop().flatten();
        self.gateway.check_still_held(shard, namespace.id)?;
        let (key, keys_only) = (message.key.clone(), message.keys_only);
        let mut result = scope.encode_key_result(namespace, key, record.as_ref(), keys_only);
        if let Some(dot) = message.value_of {
            result.versions.iter_mut().filter(|it| it.dot != Some(dot)).for_each(omit_value);
        } else if !keys_only {
            let mut merger = ReadMerger::new(&self.values, namespace.id, deadline);
            merger.add_to(&mut result, shard, record.as_ref()).await;
        }
        let context = record.map(|record| record.context().clone()).unwrap_or_default();
        Ok(pb::GetResponse {
            versions: result.versions,
            context: result.context,
            session_token: self.gateway.token(session, namespace, shard.id(), &context),
            revision: None,
            next_element_token: Bytes::new(),
            settle_time: result.settle_time,
            merged: result.merged,
            merge_error: result.merge_error,
        })
    }

    pub(super) async fn get_keys(
        &self,
        message: pb::BatchGetRequest,
        call: &CallOptions,
    ) -> Result<Reserved<pb::BatchGetResponse>, Status> {
        if message.keys.len() > BATCH_OPERATIONS_MAX {
            return Err(batch_too_large("keys", message.keys.len()));
        }
        for key in &message.keys {
            check_key(key).map_err(key_error_status)?;
        }
        let session = self.gateway.session(&message.session_token)?;
        let namespace = self.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        tombolo_trace::set_target(&namespace.name, None);
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        message.keys.iter().try_for_each(|key| namespace.check_key(Verb::Read, key))?;
        call.caller.count_batch(message.keys.len());
        let mut shards: BTreeMap<ShardId, ShardKeys> = BTreeMap::new();
        for (index, key) in message.keys.iter().enumerate() {
            let shard = self.gateway.replica_of_key(key)?;
            let id = shard.id();
            let empty = ShardKeys { shard, keys: Vec::new(), indexes: Vec::new() };
            let part = shards.entry(id).or_insert(empty);
            part.keys.push(key.clone());
            part.indexes.push(index);
        }
        try_join_all(shards.values().map(|ShardKeys { shard, keys, .. }| {
            let read = (message.consistency, ReadKeys::Listed(keys));
            self.prepare_read(shard, &namespace, read, &session, call.deadline)
        }))
        .await?;
        let read = |memory| {
            self.read_batch(&namespace, &shards, &message, session.clone(), call.deadline, memory)
        };
        ReadMemory::run(&self.gateway.memory().replies, call.deadline, read).await
    }

    async fn read_batch(
        &self,
        namespace: &Allowed,
        shards: &BTreeMap<ShardId, ShardKeys>,
        message: &pb::BatchGetRequest,
        mut session: SessionToken,
        deadline: Instant,
        memory: ReadMemory,
    ) -> Result<pb::BatchGetResponse, Status> {
        let namespace = self.gateway.renew(namespace)?;
        message.keys.iter().try_for_each(|key| namespace.check_key(Verb::Read, key))?;

        let mut results = vec![pb::KeyResult::default(); message.keys.len()];
        let mut bytes = 0;
        let mut merger = ReadMerger::new(&self.values, namespace.id, deadline);
        for part in shards.values() {
            let keys_only = message.keys_only;
            let found = self
                .read_shard(&namespace, part, keys_only, &mut session, &mut merger, memory.clone())
                .await?;
            for (result, &index) in found.into_iter().zip(&part.indexes) {
                results[index] = check_size(result, &mut bytes)?;
            }
        }
        let session_token = self.gateway.session_token(session);
        Ok(pb::BatchGetResponse { results, session_token })
    }

    /// Reads keys of one shard from one snapshot, so that commits are visible atomically.
    async fn read_shard(
        &self,
        namespace: &Namespace,
        part: &ShardKeys,
        keys_only: bool,
        session: &mut SessionToken,
        merger: &mut ReadMerger<'_>,
        memory: ReadMemory,
    ) -> Result<Vec<pb::KeyResult>, Status> {
        let (shard, keys) = (&part.shard, part.keys.clone());
        let scope = Scope::new(&self.gateway, namespace.id);
        if namespace.rule == Rule::Json {
            return self
                .values
                .read_documents((shard, namespace.id), keys, keys_only, session, memory)
                .await;
        }
        if namespace.rule.is_typed() {
            let queries = keys.iter().cloned().map(ElementQuery::all).collect();
            let TypedRead { pages, frontier } =
                self.read_typed(namespace, shard, queries, memory).await?;
            session.observe(namespace.id, shard.id(), &frontier);
            let encode = |(key, Page { assembly, next, .. }): (Bytes, Page)| pb::KeyResult {
                partial: next.is_some(),
                ..scope.encode_typed_result(namespace.rule, key, assembly, &frontier, keys_only)
            };
            return Ok(keys.into_iter().zip(pages).map(encode).collect());
        }
        let (id, wanted) = (namespace.id, keys.clone());
        let records = shard.read(move |store| {
            memory.collect(store.records(id, &wanted)?.map(|it| it.map(with_size)))
        });
        let records = records.await.map_err(|error| self.gateway.status(error))?;
        self.gateway.check_still_held(shard, namespace.id)?;
        for record in records.iter().flatten() {
            session.observe(namespace.id, shard.id(), record.context());
        }
        let mut results = Vec::with_capacity(keys.len());
        for (key, record) in keys.into_iter().zip(&records) {
            let mut result = scope.encode_key_result(namespace, key, record.as_ref(), keys_only);
            merger.add_to(&mut result, shard, record.as_ref().filter(|_| !keys_only)).await;
            results.push(result);
        }
        Ok(results)
    }

    pub(super) async fn open_scan(
        &self,
        message: pb::ScanRequest,
        call: &CallOptions,
    ) -> Result<impl Stream<Item = Result<pb::ScanResponse, Status>> + Send + use<>, Status> {
        let session = self.gateway.session(&message.session_token)?;
        let namespace = self.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        tombolo_trace::set_target(&namespace.name, None);
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        let (start, end) = key_range(&message.prefix, &message.start_key, &message.end_key)?;
        namespace.check_range(Verb::Read, &start, end.as_deref())?;
        let read = (message.consistency, ReadKeys::Range(&start, end.as_deref()));
        let prepare = |shard| self.prepare_read(shard, &namespace, read, &session, call.deadline);
        try_join_all(self.gateway.all_replicas()?.iter().map(prepare)).await?;
        let admission = tombolo_trace::enter(Stage::Admission);
        let own_permit = match call.caller.usage() {
            Some(usage) => Some(usage.admit_scan(call.deadline).await?),
            None => None,
        };
        let permit = Arc::clone(&self.scans).acquire_owned();
        let Ok(Ok(permit)) = timeout_at(call.deadline, permit).await else {
            let text = format!("this node is running {SCANS_MAX} scans, the limit");
            return Err(Reason::Overloaded.status(text, &[]));
        };
        drop(admission);
        let gateway = Arc::clone(&self.gateway);
        let memory =
            reserve_until(&gateway.memory().replies, BUFFER_BYTES_MAX, call.deadline).await?;
        Scan::open(gateway, namespace, message, session, memory, (permit, own_permit)).await
    }

    /// Waits until the shard's replica is recent enough for the consistency level and the session.
    async fn prepare_read(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        (consistency, keys): (Option<pb::ReadConsistency>, ReadKeys<'_>),
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<Revision, Status> {
        // A region that has stopped holding the namespace never catches up.
        let to_status = |status| match self.gateway.check_still_held(shard, namespace.id) {
            Ok(()) => self.gateway.with_valid_token(status, session),
            Err(refusal) => refusal,
        };
        if let Some(Level::Global(_)) = consistency.and_then(|it| it.level) {
            let homes =
                self.values.regions().catch_up_with_homes(shard, namespace.id, keys, deadline);
            // On the heap, so that the futures of other reads stay small.
            Box::pin(homes).await.map_err(to_status)?;
        }
        let seen = session.seen(namespace.id, shard.id());
        let consistency = decode_consistency(consistency, seen)?;
        if let Some(seen) = seen.filter(|_| consistency != Consistency::Local) {
            self.gateway.request_commit_index(shard, namespace.id, seen);
        }
        if let (Some(seen), Consistency::Linearizable | Consistency::MaxStaleness(_)) =
            (seen, &consistency)
        {
            // These levels cover only this region, but the session may have seen writes of others.
            let caught_up = shard.wait_applied(namespace.id, seen, deadline).await;
            caught_up.map_err(|error| to_status(self.gateway.status(error)))?;
        }
        let ready = self.gateway.prepare_read(shard, namespace.id, &consistency, deadline).await;
        ready.map_err(to_status)
    }

    /// Reads typed values of one shard from one snapshot.
    async fn read_typed(
        &self,
        namespace: &Namespace,
        shard: &Shard,
        queries: Vec<ElementQuery>,
        memory: ReadMemory,
    ) -> Result<TypedRead, Status> {
        let namespace = namespace.id;
        let now = shard.clock().now();
        let typed = shard.read(move |store| {
            let snapshot = store.pin_records(namespace)?;
            let pages = queries.iter().map(|query| read(&snapshot, query, now));
            let pages = memory
                .collect(pages.map(|page| page.map(|page @ Page { bytes, .. }| (page, bytes))))?;
            Ok(TypedRead { pages, frontier: snapshot.frontier().clone() })
        });
        let typed = typed.await.map_err(|error| self.gateway.status(error))?;
        self.gateway.check_still_held(shard, namespace).map(|()| typed)
    }
}

fn with_size(record: Option<Record>) -> (Option<Record>, usize) {
    let bytes = record.as_ref().map_or(0, record_bytes);
    (record, bytes)
}

fn decode_consistency(
    consistency: Option<pb::ReadConsistency>,
    seen: Option<&VersionVector>,
) -> Result<Consistency, Status> {
    Ok(match consistency.and_then(|consistency| consistency.level) {
        None | Some(Level::Linearizable(_)) => Consistency::Linearizable,
        // A global read has already waited for the homes.
        Some(Level::Causal(_) | Level::Global(_)) => {
            Consistency::Causal(seen.cloned().unwrap_or_default())
        }
        Some(Level::Local(_)) => Consistency::Local,
        Some(Level::MaxStaleness(age)) => {
            let age = decode_duration(age).ok_or_else(|| {
                Reason::RequestInvalid.status("max_staleness is negative or invalid", &[])
            })?;
            Consistency::MaxStaleness(age)
        }
    })
}

/// Adds a result's size to `bytes`, and refuses more than [`BATCH_RESPONSE_BYTES_MAX`]. Merged values
/// have a limit of their own, so that a function cannot make a request fail.
fn check_size(result: pb::KeyResult, bytes: &mut usize) -> Result<pb::KeyResult, Status> {
    *bytes += result.encoded_len() - result.merged.as_ref().map_or(0, Message::encoded_len);
    if *bytes <= BATCH_RESPONSE_BYTES_MAX {
        return Ok(result);
    }
    Err(Reason::BatchTooLarge.status(
        format!("the values exceed {BATCH_RESPONSE_BYTES_MAX} bytes; request fewer keys, or scan"),
        &[("max_bytes", BATCH_RESPONSE_BYTES_MAX.to_string())],
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_limit_counts_all_elements_of_typed_values() {
        let set = pb::SetValue { elements: vec![vec![0; 100].into(); 10], ..Default::default() };
        let kind = Some(pb::value::Kind::Set(set));
        let value = Some(pb::Value { kind, ..Default::default() });
        let versions = vec![pb::Version { value, ..Default::default() }];
        let result = pb::KeyResult { versions, ..Default::default() };

        let mut bytes = BATCH_RESPONSE_BYTES_MAX - 1500;
        let result = check_size(result, &mut bytes).unwrap();
        let refused = check_size(result, &mut bytes).unwrap_err();
        assert_eq!(Reason::of(&refused), Some(Reason::BatchTooLarge));
    }
}
