//! `BatchGet`: reads the keys of this node's shards, and sends one smaller batch to each other host that is
//! needed.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tombolo_core::{
    Rule, ShardId,
    access::Verb,
    catalog::Namespace,
    key::{BATCH_OPERATIONS_MAX, check_key},
    token::SessionToken,
};
use tombolo_edge::{
    access::Allowed,
    ask::unreadable,
    forward::send_counted,
    gateway::{CallOptions, forwarded_metadata, with_metadata},
    memory::{ReadMemory, Reserved},
    reason::Reason,
    status::{batch_too_large, key_error_status},
};
use tombolo_peers::regions::home::ReadKeys;
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, catalog::Node};
use tombolo_trace::Stage;
use tonic::Status;

use super::{
    KvApi,
    read::{TypedRead, outside_home, route_of, with_size},
};
use crate::values::{
    Scope,
    merge::ReadMerger,
    typed::{ElementQuery, Page},
};

/// Largest response to a BatchGet, in bytes.
const BATCH_RESPONSE_BYTES_MAX: usize = 128 << 20;

/// The keys of a batch that one shard has, and their positions in the request.
struct ShardKeys {
    shard: Shard,
    keys: Vec<Bytes>,
    indexes: Vec<usize>,
}

/// A validated request, divided by shards.
struct Batch<'a> {
    message: &'a pb::BatchGetRequest,
    namespace: &'a Allowed,
    session: &'a SessionToken,
    local: Vec<ShardKeys>,
    /// The positions of the keys in the shards that this node does not serve.
    remote: BTreeMap<ShardId, Vec<usize>>,
}

/// The response of a host, and the positions of its keys in the request.
type HostPart = (pb::BatchGetResponse, Vec<usize>);

impl KvApi {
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
        self.gateway.require_held_here(namespace.id, call).await?;
        message.keys.iter().try_for_each(|key| namespace.check_key(Verb::Read, key))?;
        call.caller.count_batch(message.keys.len());
        loop {
            let batch = self.divide(&message, &namespace, &session, call);
            let status = match self.run_batch(&batch, call).await {
                Err(status) if !call.is_from_node => status,
                reply => return reply,
            };
            let has_moved = batch.local.iter().any(|it| self.gateway.routing.has_moved(&it.shard));
            if !(has_moved || self.gateway.routing.learn_split(&status))
                || call.deadline <= Instant::now()
            {
                return Err(self.gateway.with_valid_token(status, &session, call.deadline).await);
            }
            tokio::task::yield_now().await;
        }
    }

    fn divide<'a>(
        &self,
        message: &'a pb::BatchGetRequest,
        namespace: &'a Allowed,
        session: &'a SessionToken,
        call: &CallOptions,
    ) -> Batch<'a> {
        let (mut local, mut remote) = (Vec::new(), BTreeMap::<ShardId, Vec<usize>>::new());
        let map = self.gateway.topology().splits.map();
        for (index, key) in message.keys.iter().enumerate() {
            remote.entry(map.shard_of(key)).or_default().push(index);
        }
        remote.retain(|&id, indexes| {
            let Some(shard) = self.gateway.routing.local_for(id, call) else { return true };
            let keys = keys_at(message, indexes);
            local.push(ShardKeys { shard, keys, indexes: std::mem::take(indexes) });
            false
        });
        Batch { message, namespace, session, local, remote }
    }

    async fn run_batch(
        &self,
        batch: &Batch<'_>,
        call: &CallOptions,
    ) -> Result<Reserved<pb::BatchGetResponse>, Status> {
        if let Some(&id) = batch.remote.keys().next().filter(|_| call.is_from_node) {
            return Err(self.gateway.routing.not_leader(id));
        }
        let ready = try_join_all(batch.local.iter().map(|ShardKeys { shard, keys, .. }| {
            let read = (batch.message.consistency, ReadKeys::Listed(keys));
            self.values.prepare_read(shard, batch.namespace, read, batch.session, call.deadline)
        }));
        let ask = |memory| self.ask_hosts(batch, call, memory);
        let asked = ReadMemory::run(&self.gateway.memory().forwarded, call.deadline, ask);
        let (_, (parts, _arrived)) = try_join(ready, asked).await?;
        let read = |memory| self.read_batch(batch, &parts, call.deadline, memory);
        ReadMemory::run(&self.gateway.memory().replies, call.deadline, read).await
    }

    /// Reads the keys of the shards that this node does not serve.
    async fn ask_hosts(
        &self,
        Batch { message, remote, .. }: &Batch<'_>,
        call: &CallOptions,
        memory: ReadMemory,
    ) -> Result<Vec<HostPart>, Status> {
        if remote.is_empty() {
            return Ok(Vec::new());
        }
        let (parts, memory) = (&Mutex::new(Vec::new()), &memory);
        let ask = |node: Node, shards: Vec<ShardId>| async move {
            let indexes: Vec<_> = shards.iter().flat_map(|id| &remote[id]).copied().collect();
            let part =
                pb::BatchGetRequest { keys: keys_at(message, &indexes), ..(*message).clone() };
            let stage = tombolo_trace::enter(Stage::Forward);
            let request = with_metadata(part, forwarded_metadata(call, &stage));
            let channel = self.gateway.routing.channels().get(&node.client)?;
            let response = send_counted(channel, request, memory.clone()).await?;
            if response.results.len() != indexes.len() {
                return Err(unreadable());
            }
            parts.lock().push((response, indexes));
            Ok(shards.into_iter().map(|id| (id, Ok(()))).collect())
        };
        let (shards, route) = (remote.keys().copied().collect(), route_of(message.consistency));
        self.gateway.routing.call_hosts(shards, route, call.deadline, ask).await.all()?;
        Ok(std::mem::take(&mut *parts.lock()))
    }

    /// Reads this node's shards, and joins their results and tokens with those of the hosts.
    async fn read_batch(
        &self,
        batch: &Batch<'_>,
        parts: &[HostPart],
        deadline: Instant,
        memory: ReadMemory,
    ) -> Result<pb::BatchGetResponse, Status> {
        let (message, namespace) = (batch.message, self.gateway.renew(batch.namespace)?);
        message.keys.iter().try_for_each(|key| namespace.check_key(Verb::Read, key))?;

        let mut results = vec![pb::KeyResult::default(); message.keys.len()];
        let (mut session, mut bytes) = (batch.session.clone(), 0);
        let mut merger = ReadMerger::new(&self.values, namespace.id, deadline);
        for (response, indexes) in parts {
            memory.count(response.encoded_len());
            session.join(&self.gateway.session(&response.session_token)?);
            for (result, &index) in response.results.iter().zip(indexes) {
                results[index] = check_size(merger.adopt(result.clone()), &mut bytes)?;
            }
        }
        for part in &batch.local {
            let keys_only = message.keys_only;
            let found = self
                .read_shard(&namespace, part, keys_only, &mut session, &mut merger, memory.clone())
                .await?;
            for (result, &index) in found.into_iter().zip(&part.indexes) {
                let outside_home =
                    outside_home(&part.shard, &namespace, &result.key, message.consistency);
                results[index] = check_size(pb::KeyResult { outside_home, ..result }, &mut bytes)?;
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
            memory.collect(store.records(id, &wanted, keys_only)?.map(|it| it.map(with_size)))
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
}

fn keys_at(message: &pb::BatchGetRequest, indexes: &[usize]) -> Vec<Bytes> {
    indexes.iter().map(|&index| message.keys[index].clone()).collect()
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
