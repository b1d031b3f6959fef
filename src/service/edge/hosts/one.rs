//! Forwards a whole request to a host of its shard, in the name of its caller.

use std::future::pending;

use tokio::time::{Instant, sleep};
use tombolo_core::{NodeId, ShardId};
use tombolo_trace::Stage;
use tonic::{Status, metadata::MetadataMap};

use super::{CHECK_INTERVAL, Route, Search, is_for_another_host};
use crate::edge::{
    backoff::pause_for_hosts,
    forward::send_counted,
    gateway::{
        CallOptions, Gateway, RetrySafety, final_status, forwarded_metadata, is_not_executed,
        with_metadata,
    },
    memory::{ReadMemory, Reserved, reserve_until},
    methods::{ForwardedRequest, Host, Leader},
    reason::Reason,
};

impl Gateway {
    /// Sends a request to the leader of a shard that this node does not serve.
    pub(crate) async fn forward_to_host<M: ForwardedRequest<Target = Leader>>(
        &self,
        shard: ShardId,
        call: &CallOptions,
        message: &M,
    ) -> Result<M::Reply, Status> {
        let call = &CallOptions { retry_safety: message.retry_safety(), ..call.clone() };
        let remote = |address, metadata| self.send_to_leader(shard, address, message, metadata);
        self.on_host(shard, Route::Leader, call, remote).await
    }

    /// Sends a read to a host of a shard that this node does not serve.
    pub(crate) async fn read_from_host<M: ForwardedRequest<Target = Host>>(
        &self,
        (shard, route): (ShardId, Route),
        call: &CallOptions,
        message: &M,
    ) -> Result<Reserved<M::Reply>, Status> {
        let call = &CallOptions { retry_safety: RetrySafety::ReadOnly, ..call.clone() };
        let read = |memory: ReadMemory| {
            self.on_host(shard, route, call, move |address: String, metadata| {
                let (request, memory) = (with_metadata(message.clone(), metadata), memory.clone());
                async move { send_counted(self.channels().get(&address)?, request, memory).await }
            })
        };
        let (reply, _arrived) =
            ReadMemory::run(&self.memory().forwarded, call.deadline, read).await?;
        let bytes = tombolo_memory::COPIES * prost::Message::encoded_len(&reply);
        Ok((reply, reserve_until(&self.memory().replies, bytes, call.deadline).await?))
    }

    /// Runs `remote` with the client address of one host after the other, until one executes the request.
    pub(crate) async fn on_host<T, R>(
        &self,
        shard: ShardId,
        route: Route,
        call: &CallOptions,
        remote: impl FnMut(String, MetadataMap) -> R,
    ) -> Result<T, Status>
    where
        R: Future<Output = Result<T, Status>>,
    {
        let mut maybe_applied = false;
        // On the heap, so that the futures of requests to local shards stay small.
        let search = Box::pin(self.follow_hosts((shard, route), call, remote, &mut maybe_applied));
        search.await.map_err(|status| final_status(status, maybe_applied))
    }

    /// See [`Self::on_host`]. Sets `maybe_applied` if a node that failed may have executed a write.
    pub(in crate::edge) async fn follow_hosts<T, R>(
        &self,
        (shard, route): (ShardId, Route),
        call: &CallOptions,
        mut remote: impl FnMut(String, MetadataMap) -> R,
        maybe_applied: &mut bool,
    ) -> Result<T, Status>
    where
        R: Future<Output = Result<T, Status>>,
    {
        if call.no_forward {
            // A replica that is only ignored still answers, through the network.
            let is_ignored = self.ignores_replica(shard) && !call.is_from_node;
            let own = self.topology().node(self.topology().node).filter(|_| is_ignored);
            let own = own.ok_or_else(|| self.not_leader(shard))?;
            let stage = tombolo_trace::enter(Stage::Forward);
            return remote(own.client, forwarded_metadata(call, &stage)).await;
        }
        let (may_retry, mut search) = (call.retry_safety != RetrySafety::Unsafe, Search::default());
        while Instant::now() < call.deadline {
            if self.topology().splits.is_retired(shard) {
                return Err(self.split_status(shard));
            }
            let next = search.next(self.hosts(shard, route));
            let Some(node) = next.and_then(|id| self.topology().node(id)) else {
                pause_for_hosts(search.waited(), call.deadline).await;
                continue;
            };
            let (id, stage) = (node.id, tombolo_trace::enter(Stage::Forward));
            let result = tokio::select! {
                biased;
                result = remote(node.client, forwarded_metadata(call, &stage)) => result,
                // A request that must not be retried can only wait for this node's response.
                status = self.wait_silent(id, search.waited()), if may_retry => Err(status),
                status = self.wait_replaced((shard, route), id), if may_retry => Err(status),
            };
            let Err(status) = result else { return result };
            let status = self.noting_split(shard, status);
            if !is_not_executed(&status) && Reason::of(&status) != Some(Reason::ShardRebuilding) {
                if !may_retry || !is_for_another_host(&status) {
                    return Err(status);
                }
                *maybe_applied |= call.retry_safety == RetrySafety::Idempotent;
            }
            search.follow(&status);
        }
        Err(self.no_host(&[shard]))
    }

    /// Resolves when another node than `called` has been elected, which `called` may not know.
    async fn wait_replaced(&self, (shard, route): (ShardId, Route), called: NodeId) -> Status {
        if route == Route::AnyHost {
            return pending().await;
        }
        let before = self.shards().leadership_of(shard);
        loop {
            let now @ (_, leader) = self.shards().leadership_of(shard);
            // Also lets a former leader send its last responses.
            sleep(CHECK_INTERVAL).await;
            if before < now && leader.is_some_and(|it| it != called) {
                return Status::unavailable(format!("node {called} does not lead"));
            }
        }
    }
}
