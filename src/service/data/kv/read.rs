//! `Get`: served by a replica as soon as it is recent enough for the requested consistency.

use std::{iter, slice};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Record, Rule, ShardId, VersionVector,
    access::Verb,
    catalog::Namespace,
    key::check_key,
    token::{SessionToken, encode_page},
};
use tombolo_edge::{
    access::Allowed,
    convert::encode_revision,
    gateway::CallOptions,
    hosts::Route,
    memory::{ReadMemory, Reserved, record_bytes},
    reply_limit::omit_value,
    status::key_error_status,
};
use tombolo_peers::regions::home::ReadKeys;
use tombolo_proto::v1::{self as pb, read_consistency::Level};
use tombolo_shard::Shard;
use tonic::Status;

use super::KvApi;
use crate::values::{
    Scope,
    merge::ReadMerger,
    typed::{ElementQuery, Page, check_overflow, hash_of, read, values_of},
};

/// Typed values in the order of the request, and the frontier of the snapshot.
pub(super) struct TypedRead {
    pub(super) pages: Vec<Page>,
    pub(super) frontier: VersionVector,
}

/// The field `outside_home` of a key's result. A home that is moving here may not have arrived yet.
pub(super) fn outside_home(
    shard: &Shard,
    namespace: &Namespace,
    key: &[u8],
    consistency: Option<pb::ReadConsistency>,
) -> Option<bool> {
    let is_global = matches!(consistency.and_then(|it| it.level), Some(Level::Global(_)));
    let policy = shard.policy(namespace.id).filter(|_| !is_global)?;
    policy.check_write([key]).is_err().then_some(true)
}

impl KvApi {
    pub(super) fn get_key<'a>(
        &'a self,
        message: &'a pb::GetRequest,
        call: &'a CallOptions,
    ) -> impl Future<Output = Result<Reserved<pb::GetResponse>, Status>> + 'a {
        let attempt = move |id, shard| self.get_in((id, shard), message, call);
        self.gateway.routing.on_shard_of(&message.key, call, attempt)
    }

    async fn get_in(
        &self,
        (id, shard): (ShardId, Option<Shard>),
        message: &pb::GetRequest,
        call: &CallOptions,
    ) -> Result<Reserved<pb::GetResponse>, Status> {
        check_key(&message.key).map_err(key_error_status)?;
        let session = self.gateway.session(&message.session_token)?;
        let namespace = self.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        tombolo_trace::set_target(&namespace.name, Some(id.0));
        if let Some(shard) = &shard {
            let status =
                match self.get_here(&namespace, shard, message, &session, call.deadline).await {
                    Ok(reply) => return Ok(reply),
                    Err(status) => status,
                };
            if !self.gateway.routing.has_moved(shard) {
                return Err(self.gateway.with_valid_token(status, &session, call.deadline).await);
            }
        }
        // On the heap, so that the future of a local read stays small.
        Box::pin(async {
            let granted = namespace.check_key(Verb::Read, &message.key);
            self.gateway.require_granted(namespace.id, granted, call).await?;
            self.gateway
                .routing
                .read_from_host((id, route_of(message.consistency)), call, message)
                .await
        })
        .await
    }

    async fn get_here(
        &self,
        namespace: &Allowed,
        shard: &Shard,
        message: &pb::GetRequest,
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<Reserved<pb::GetResponse>, Status> {
        self.gateway.require_held(shard, namespace.id, deadline).await?;
        namespace.check_key(Verb::Read, &message.key)?;
        let read = (message.consistency, ReadKeys::Listed(slice::from_ref(&message.key)));
        let revision = self.values.prepare_read(shard, namespace, read, session, deadline).await?;
        let read =
            |memory| self.read_key(namespace, shard, message, session.clone(), deadline, memory);
        let (reply, memory) =
            ReadMemory::run(&self.gateway.memory().replies, deadline, read).await?;
        let outside_home = outside_home(shard, namespace, &message.key, message.consistency);
        let revision = Some(encode_revision(revision));
        Ok((pb::GetResponse { revision, outside_home, ..reply }, memory))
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
        let keys_only = message.keys_only;
        let record = shard.read(move |store| {
            let record =
                if keys_only { store.record_or_outline(id, &key) } else { store.record(id, &key) };
            memory.collect(iter::once(record.map(with_size)))
        });
        let record = record.await.map_err(|error| self.gateway.status(error))?.pop().flatten();
        self.gateway.check_still_held(shard, namespace.id)?;
        let key = message.key.clone();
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
            outside_home: None,
        })
    }

    /// Reads typed values of one shard from one snapshot.
    pub(super) async fn read_typed(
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

pub(super) fn with_size(record: Option<Record>) -> (Option<Record>, usize) {
    let bytes = record.as_ref().map_or(0, record_bytes);
    (record, bytes)
}

/// The hosts that are best for a read at this level.
pub(super) fn route_of(consistency: Option<pb::ReadConsistency>) -> Route {
    match consistency.and_then(|it| it.level) {
        None | Some(Level::Linearizable(_) | Level::Global(_)) => Route::LeaderFirst,
        Some(Level::Causal(_) | Level::Local(_) | Level::MaxStaleness(_)) => Route::AnyHost,
    }
}
