//! Starts a scan: checks its caller, waits for its consistency level, and admits it.
//!
//! A short scan lets other hosts wait for that level in the call that also pins and reads their shards.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _, future};
use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    NamespaceId, ShardId, access::Verb, catalog::Namespace, split::RangeShards, token::SessionToken,
};
use tombolo_edge::{
    ask::{Question, ask_leaves},
    config::SCANS_MAX,
    convert::key_range,
    gateway::{CallOptions, Gateway},
    memory::{Reserved, reserve_until},
    reason::Reason,
};
use tombolo_peers::regions::home::ReadKeys;
use tombolo_proto::v1::{self as pb, read_consistency::Level};
use tombolo_shard::Shard;
use tombolo_trace::Stage;
use tonic::Status;

use super::{
    BUFFER_BYTES_MAX, RESPONSE_BYTES_MAX, RESPONSE_KEYS_MAX, Scan,
    local::Records,
    pages::PageSizes,
    query::Query,
    record_range,
    remote::FirstRead,
    snapshots::{ScanSnapshots, Wanted},
};
use crate::{kv::KvApi, values::Values};

/// A short scan that takes longer for that, as during an election, gives up its admission and waits like other scans.
const FIRST_READ_TIME: Duration = Duration::from_millis(250);

impl KvApi {
    /// The first response of a scan, which then ends.
    pub(in crate::kv) async fn first_response(
        &self,
        message: pb::ScanRequest,
        call: &CallOptions,
    ) -> Result<pb::ScanResponse, Status> {
        let mut responses = std::pin::pin!(self.open_scan(message, None, call).await?);
        let first = timeout_at(call.deadline, responses.next()).await.ok().flatten();
        first.unwrap_or_else(|| {
            Err(Reason::Deadline.status("the scan has found no key in time", &[]))
        })
    }

    pub(in crate::kv) async fn open_scan(
        &self,
        mut message: pb::ScanRequest,
        query: Option<Box<Query>>,
        call: &CallOptions,
    ) -> Result<impl Stream<Item = Result<pb::ScanResponse, Status>> + Send + use<>, Status> {
        let (gateway, deadline) = (&self.gateway, call.deadline);
        message.keys_only |= message.count_only;
        let session = gateway.session(&message.session_token)?;
        let namespace = gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        tombolo_trace::set_target(&namespace.name, None);
        let (start, end) = key_range(&message.prefix, &message.start_key, &message.end_key)?;
        let shards = RangeShards::of(&start, end.as_deref());
        gateway.require_all_held(namespace.id, &shards, deadline).await?;
        namespace.check_range(Verb::Read, &start, end.as_deref())?;
        let awaited_index =
            query.as_ref().filter(|query| !query.allows_gaps).map(|query| query.part.id);
        let question = PrepareScan { namespace: namespace.id.0, scan: message, awaited_index };
        let leaves = || shards.leaves(&gateway.topology().splits.map());
        let mut first_read =
            question.first_read(gateway, &namespace, query.as_deref(), &leaves())?;
        let records = Records {
            namespace: namespace.id,
            are_all: start.is_empty() && end.is_none(),
            index: query.as_ref().map(|query| query.part.clone()),
        };
        let (snapshots, permits, memory) = loop {
            let mut prepared = leaves();
            prepared.retain(|&id| first_read.is_none() || gateway.routing.local(id).is_some());
            let indexes = match question
                .in_shards(&self.values, prepared, &namespace, &session, deadline)
                .await
            {
                Ok(indexes) => indexes,
                Err(status) => {
                    return Err(gateway.with_valid_token(status, &session, deadline).await);
                }
            };
            let (permits, memory) = self.admit_scan(call).await?;
            let is_last = first_read.is_none();
            let until =
                if is_last { deadline } else { deadline.min(Instant::now() + FIRST_READ_TIME) };
            let wanted = Wanted {
                records: records.clone(),
                shards: shards.clone(),
                indexes,
                first_read: first_read.take(),
            };
            match ScanSnapshots::open(gateway, wanted, until).await {
                // The hosts have hardly waited for the index.
                Ok(snapshots)
                    if !is_last && awaited_index.is_some() && snapshots.gap().is_some() => {}
                Ok(snapshots) => break (snapshots, permits, memory),
                Err(status) if is_last => return Err(status),
                Err(_) => {}
            }
        };
        let scan = Scan::new(self, namespace, (question.scan, query), session, memory, snapshots)?;
        Ok(scan.start(permits))
    }

    /// Returns the permits of a scan, and its memory.
    async fn admit_scan(&self, call: &CallOptions) -> Result<Reserved<impl Send + use<>>, Status> {
        let deadline = call.deadline;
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
        let memory =
            reserve_until(&self.gateway.memory().replies, BUFFER_BYTES_MAX, deadline).await?;
        Ok(((permit, own_permit), memory))
    }
}

/// Asks for a log index from which on a replica is recent enough for a scan.
#[derive(Clone, prost::Message)]
pub struct PrepareScan {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(message, required, tag = "2")]
    scan: pb::ScanRequest,
    /// The id of an index that should be complete.
    #[prost(fixed64, optional, tag = "3")]
    awaited_index: Option<u64>,
}

impl PrepareScan {
    /// For a short scan with shards on other nodes. A wait for its session would be long, and must not keep its admission.
    fn first_read(
        &self,
        gateway: &Gateway,
        namespace: &Namespace,
        query: Option<&Query>,
        shards: &[ShardId],
    ) -> Result<Option<FirstRead>, Status> {
        let scan = &self.scan;
        let is_global = matches!(scan.consistency.and_then(|it| it.level), Some(Level::Global(_)));
        if shards.iter().all(|&id| gateway.routing.local(id).is_some())
            || !(1..=RESPONSE_KEYS_MAX as u64).contains(&scan.limit)
            || !scan.session_token.is_empty()
            || is_global
        {
            return Ok(None);
        }
        let mut sizes = PageSizes::new(scan, namespace.rule, query, shards.len());
        let range = record_range(gateway.token_key(), scan, query, namespace.rule)?;
        Ok(range.map(|range| FirstRead {
            prepare: self.encode_to_vec().into(),
            range,
            limits: sizes.next(scan.limit, 4 * RESPONSE_BYTES_MAX),
        }))
    }

    async fn in_shards(
        &self,
        values: &Values,
        shards: Vec<ShardId>,
        namespace: &Namespace,
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<BTreeMap<ShardId, u64>, Status> {
        let (gateway, mut local, mut remote) = (values.gateway(), Vec::new(), Vec::new());
        for id in shards {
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
        if let Some(id) = self.awaited_index {
            Box::pin(shard.wait_for_index(namespace.id, id, deadline)).await;
        }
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
