//! `KvService`: reads and writes of keys, and sessions.

mod batch;
mod delete_prefix;
mod multiplex;
mod read;
pub mod scan;

use std::sync::Arc;

use futures::{FutureExt as _, TryStreamExt as _};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tombolo_core::{access::Verb, token::SessionToken};
use tombolo_edge::{
    access::KEYS,
    admission::Admission,
    audit::{Auditor, Origin},
    config::SCANS_MAX,
    gateway::Gateway,
    memory::{Placeholder, admit_write, reserved_response, reserved_stream},
    replicated::encode_coverage,
    reply_limit::ReplyLimit,
    trace::{is_decided, may_be_node},
};
use tombolo_net::Conditions;
use tombolo_proto::v1::{
    self as pb,
    kv_service_server::{KvService, KvServiceServer},
};
use tonic::{Request, Response, Status, Streaming};

use crate::values::Values;

/// Implements `KvService`.
#[derive(Clone)]
pub struct KvApi {
    gateway: Arc<Gateway>,
    values: Arc<Values>,
    /// Limits concurrent scans.
    scans: Arc<Semaphore>,
    /// Admits the requests of multiplexed streams.
    admission: Arc<Admission>,
    /// Records them.
    auditor: Arc<Auditor>,
    /// Ends multiplexed streams, which clients keep open.
    stop: CancellationToken,
}

tombolo_tasks::thread_safe!(KvApi { gateway, values, scans, admission, auditor, stop });

impl KvApi {
    /// A service for the keys of `values`, which refuses requests above `message_bytes_max`.
    pub fn service(
        values: Arc<Values>,
        admission: Arc<Admission>,
        auditor: Arc<Auditor>,
        stop: CancellationToken,
        message_bytes_max: usize,
    ) -> KvServiceServer<Self> {
        let scans = Arc::new(Semaphore::new(SCANS_MAX));
        let api =
            Self { gateway: Arc::clone(values.gateway()), values, scans, admission, auditor, stop };
        KvServiceServer::new(api).max_decoding_message_size(message_bytes_max)
    }
}

#[tombolo_proto::handlers]
impl KvService for KvApi {
    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        let limit = ReplyLimit::of(&request);
        let (reply, memory) = self.get_key(&request.into_inner(), call).await?;
        Ok(reserved_response(limit.apply(reply), memory))
    }

    async fn batch_get(
        &self,
        request: Request<pb::BatchGetRequest>,
    ) -> Result<Response<pb::BatchGetResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        let limit = ReplyLimit::of(&request);
        let (reply, memory) = self.get_keys(request.into_inner(), call).await?;
        Ok(reserved_response(limit.apply(reply), memory))
    }

    type ScanStream = Placeholder<pb::ScanResponse>;

    async fn scan(
        &self,
        request: Request<pb::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let call = &self.gateway.call_options(&request);
        let limit = ReplyLimit::of(&request);
        let stream = self.open_scan(request.into_inner(), None, call).await?;
        let stream = stream.map_ok(move |response| limit.apply(response));
        Ok(reserved_stream(self.gateway.memory(), stream))
    }

    type QueryStream = Placeholder<pb::ScanResponse>;

    async fn query(
        &self,
        request: Request<pb::QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        let call = &self.gateway.call_options(&request);
        let limit = ReplyLimit::of(&request);
        let stream = Box::pin(self.open_query(request.into_inner(), call)).await?;
        let stream = stream.map_ok(move |response| limit.apply(response));
        Ok(reserved_stream(self.gateway.memory(), stream))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let _memory = admit_write(self.gateway.memory(), request.get_ref())?;
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        if let Some(conditions) = request.extensions().get::<Conditions>().cloned() {
            let write = Box::pin(self.values.put_if(request.into_inner(), conditions, call));
            return write.await.map(Response::new);
        }
        self.values.put_value(&request.into_inner(), call).await.map(Response::new)
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::DeleteResponse>, Status> {
        let _memory = admit_write(self.gateway.memory(), request.get_ref())?;
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        if let Some(conditions) = request.extensions().get::<Conditions>().cloned() {
            let write = Box::pin(self.values.delete_if(request.into_inner(), conditions, call));
            return write.await.map(Response::new);
        }
        self.values.delete_key(&request.into_inner(), call).await.map(Response::new)
    }

    async fn mutate(
        &self,
        request: Request<pb::MutateRequest>,
    ) -> Result<Response<pb::MutateResponse>, Status> {
        let _memory = admit_write(self.gateway.memory(), request.get_ref())?;
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        if let Some(conditions) = request.extensions().get::<Conditions>().cloned() {
            let write = Box::pin(self.values.mutate_if(request.into_inner(), conditions, call));
            return write.await.map(Response::new);
        }
        self.values.mutate_value(&request.into_inner(), call).await.map(Response::new)
    }

    async fn commit(
        &self,
        request: Request<pb::CommitRequest>,
    ) -> Result<Response<pb::CommitResponse>, Status> {
        let _memory = admit_write(self.gateway.memory(), request.get_ref())?;
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        let limit = ReplyLimit::of(&request);
        Ok(Response::new(limit.apply(self.values.commit_batch(&request.into_inner(), call).await?)))
    }

    async fn touch(
        &self,
        request: Request<pb::TouchRequest>,
    ) -> Result<Response<pb::TouchResponse>, Status> {
        let _memory = admit_write(self.gateway.memory(), request.get_ref())?;
        let call = &self.gateway.call_options(&request);
        self.gateway.sample_keys(request.get_ref(), call);
        let read = move |get: pb::GetRequest| async move { self.get_key(&get, call).await }.boxed();
        Box::pin(self.values.touch(request.into_inner(), call, read)).await.map(Response::new)
    }

    async fn delete_prefix(
        &self,
        request: Request<pb::DeletePrefixRequest>,
    ) -> Result<Response<pb::DeletePrefixResponse>, Status> {
        let _memory = admit_write(self.gateway.memory(), request.get_ref())?;
        let call = self.gateway.call_options(&request);
        Box::pin(self.take_deletion_step(&request.into_inner(), call)).await.map(Response::new)
    }

    async fn await_replication(
        &self,
        request: Request<pb::AwaitReplicationRequest>,
    ) -> Result<Response<pb::AwaitReplicationResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.into_inner();
        self.gateway.check_regions("regions", message.regions)?;
        let session = self.gateway.session(&message.session_token)?;
        // The catalog is allowed, because nodes wait until new namespaces are replicated.
        let namespace = &message.namespace;
        // Clients ask this before their first key, and an administrator may read a namespace that is closed to writes.
        let verbs = if call.caller.check(Verb::Admin).is_ok() { &[Verb::Read] } else { KEYS };
        let namespace = self.gateway.namespace_or_system(namespace, verbs, call).await?;
        self.gateway.require_held_here(namespace.id, call).await?;
        let any_shard = self.gateway.shards().catalog_shard();
        self.gateway.check_holders((any_shard, namespace.id), "regions", message.regions)?;
        let witnesses = session.witnesses_in(namespace.id);
        let witnesses = Vec::from_iter(witnesses.map(|(id, witnesses)| (id, witnesses.clone())));
        let awaited = async {
            self.gateway.check_witnesses(namespace.id, &witnesses, call.deadline).await?;
            self.gateway.await_all(&namespace, &session, message.regions as usize, call).await
        };
        match awaited.await {
            Ok(coverage) => Ok(Response::new(encode_coverage(self.gateway.topology(), &coverage))),
            Err(status) => {
                Err(self.gateway.with_valid_token(status, &session, call.deadline).await)
            }
        }
    }

    async fn join_sessions(
        &self,
        request: Request<pb::JoinSessionsRequest>,
    ) -> Result<Response<pb::JoinSessionsResponse>, Status> {
        let deadline = self.gateway.call_options(&request).deadline;
        let mut merged = SessionToken::default();
        let pb::JoinSessionsRequest { session_tokens, mut forget_namespace_ids } =
            request.into_inner();
        for token in session_tokens {
            merged.join(&self.gateway.session(&token)?);
        }
        forget_namespace_ids.sort_unstable();
        merged.remove_namespaces(|id| forget_namespace_ids.binary_search(&id.0).is_ok());
        let remaining = self.gateway.without_lost_writes(&merged, deadline).await;
        let session_token = self.gateway.session_token(remaining);
        Ok(Response::new(pb::JoinSessionsResponse { session_token }))
    }

    type MultiplexStream = Placeholder<pb::MultiplexResponse>;

    async fn multiplex(
        &self,
        request: Request<Streaming<pb::MultiplexRequest>>,
    ) -> Result<Response<Self::MultiplexStream>, Status> {
        let origin = Origin::of(request.extensions());
        let mut call = self.gateway.call_options(&request);
        call.is_from_node &= may_be_node(request.extensions());
        let limit = ReplyLimit::of(&request);
        let tracer = request.extensions().get().cloned().unwrap_or_default();
        let traces = (tracer, call.is_from_node && is_decided(request.metadata()));
        let replies = self.serve_calls(request.into_inner(), origin, call, limit, traces);
        Ok(reserved_stream(self.gateway.memory(), replies))
    }
}
