//! Starts a scan: checks its caller, waits for its consistency level, and admits it.

use std::{collections::BTreeMap, sync::Arc};

use futures::{Stream, future};
use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    NamespaceId, ShardId, access::Verb, catalog::Namespace, split::RangeShards, token::SessionToken,
};
use tombolo_edge::{
    ask::{Question, ask_leaves},
    config::SCANS_MAX,
    convert::key_range,
    gateway::CallOptions,
    memory::reserve_until,
    reason::Reason,
};
use tombolo_peers::regions::home::ReadKeys;
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tombolo_trace::Stage;
use tonic::Status;

use super::{BUFFER_BYTES_MAX, Scan, local::Records, snapshots::ScanSnapshots};
use crate::{kv::KvApi, values::Values};

impl KvApi {
    pub(in crate::kv) async fn open_scan(
        &self,
        message: pb::ScanRequest,
        call: &CallOptions,
    ) -> Result<impl Stream<Item = Result<pb::ScanResponse, Status>> + Send + use<>, Status> {
        let (gateway, deadline) = (&self.gateway, call.deadline);
        let session = gateway.session(&message.session_token)?;
        let namespace = gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        tombolo_trace::set_target(&namespace.name, None);
        let (start, end) = key_range(&message.prefix, &message.start_key, &message.end_key)?;
        let shards = RangeShards::of(&start, end.as_deref());
        gateway.require_all_held(namespace.id, &shards, deadline).await?;
        namespace.check_range(Verb::Read, &start, end.as_deref())?;
        let question = PrepareScan { namespace: namespace.id.0, scan: message };
        let indexes =
            match question.in_shards(&self.values, &shards, &namespace, &session, deadline).await {
                Ok(indexes) => indexes,
                Err(status) => {
                    return Err(gateway.with_valid_token(status, &session, deadline).await);
                }
            };
        let admission = tombolo_trace::enter(Stage::Admission);
        let own_permit = match call.caller.usage() {
            Some(usage) => Some(usage.admit_scan(deadline).await?),
            None => None,
        };
        let permit = Arc::clone(&self.scans).acquire_owned();
        let Ok(Ok(permit)) = timeout_at(deadline, permit).await else {
            let text = format!("this node is running {SCANS_MAX} scans, the limit");
            return Err(Reason::Overloaded.status(text, &[]));
        };
        drop(admission);
        let memory = reserve_until(&gateway.memory().replies, BUFFER_BYTES_MAX, deadline).await?;
        let records =
            Records { namespace: namespace.id, are_all: start.is_empty() && end.is_none() };
        let snapshots = ScanSnapshots::open(gateway, records, shards, indexes, deadline).await?;
        let (gateway, metrics) = (Arc::clone(gateway), Arc::clone(self.admission.metrics()));
        let scan =
            Scan::new(gateway, metrics, namespace, question.scan, session, memory, snapshots)?;
        Ok(scan.start((permit, own_permit)))
    }
}

/// Asks for a log index from which on a replica is recent enough for a scan.
#[derive(Clone, prost::Message)]
pub struct PrepareScan {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(message, required, tag = "2")]
    scan: pb::ScanRequest,
}

impl PrepareScan {
    async fn in_shards(
        &self,
        values: &Values,
        shards: &RangeShards,
        namespace: &Namespace,
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<BTreeMap<ShardId, u64>, Status> {
        let (gateway, mut local, mut remote) = (values.gateway(), Vec::new(), Vec::new());
        for id in shards.leaves(&gateway.topology().splits.map()) {
            let Some(shard) = gateway.routing.local(id) else {
                remote.push(id);
                continue;
            };
            local.push(async move {
                let index = self.in_replica(values, &shard, namespace, session, deadline).await;
                if shard.check_open().is_err() || gateway.routing.has_split(id) {
                    return Box::pin(ask_leaves(values, [id], self, deadline)).await.all();
                }
                index.map(|index| BTreeMap::from([(id, index)]))
            });
        }
        let remote = Box::pin(async { ask_leaves(values, remote, self, deadline).await.all() });
        let (local, remote) = future::try_join(future::try_join_all(local), remote).await?;
        Ok(local.into_iter().flatten().chain(remote).collect())
    }

    async fn in_replica(
        &self,
        values: &Values,
        shard: &Shard,
        namespace: &Namespace,
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let pb::ScanRequest { prefix, start_key, end_key, consistency, .. } = &self.scan;
        let (start, end) = key_range(prefix, start_key, end_key)?;
        let read = (*consistency, ReadKeys::Range(&start, end.as_deref()));
        values.prepare_read(shard, namespace, read, session, deadline).await?;
        Ok(shard.stream_index())
    }
}

impl Question for PrepareScan {
    const NAME: &'static str = "prepare_scan";
    type Answer = u64;
    type Context = Values;

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let (gateway, id) = (values.gateway(), NamespaceId(self.namespace));
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        gateway.require_held(shard, id, deadline).await?;
        let session = gateway.session(&self.scan.session_token)?;
        self.in_replica(values, shard, &namespace, &session, deadline).await
    }
}
