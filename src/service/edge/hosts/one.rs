//! Forwards a whole request to the leader or another host of its shard, in the name of its caller.
//!
//! A node with a replica calls the leader that the replica knows. Other nodes search among the hosts.

use std::{future::pending, ops::ControlFlow};

use tokio::time::{Instant, sleep};
use tombolo_core::{NodeId, ShardId};
use tombolo_shard::Shard;
use tombolo_trace::Stage;
use tonic::{Status, metadata::MetadataMap};

use super::{
    CHECK_INTERVAL, Route, Search,
    attempts::{Attempts, Choice},
};
use crate::{
    backoff::{ReplicaBackoff, pause_for_hosts},
    forward::send_counted,
    gateway::{CallOptions, RetrySafety, forwarded_metadata, with_metadata},
    memory::{ReadMemory, Reserved, reserve_until},
    methods::{ForwardedRequest, Host, Leader},
    reason::Reason,
    routing::Routing,
};

impl Routing {
    /// Sends a request to the leader of a shard that this node does not serve.
    pub async fn forward_to_host<M: ForwardedRequest<Target = Leader>>(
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
    pub async fn read_from_host<M: ForwardedRequest<Target = Host>>(
        &self,
        (shard, route): (ShardId, Route),
        call: &CallOptions,
        message: &M,
    ) -> Result<Reserved<M::Reply>, Status> {
        let call = &CallOptions { retry_safety: RetrySafety::ReadOnly, ..call.clone() };
        let read = |memory: ReadMemory| {
            self.on_host(shard, route, call, move |address: String, metadata| {
                let (request, memory) = (with_metadata(message.clone(), metadata), memory.clone());
                async move { send_counted(self.channels.get(&address)?, request, memory).await }
            })
        };
        let (reply, _arrived) =
            ReadMemory::run(&self.memory.forwarded, call.deadline, read).await?;
        let bytes = tombolo_memory::COPIES * prost::Message::encoded_len(&reply);
        Ok((reply, reserve_until(&self.memory.replies, bytes, call.deadline).await?))
    }

    /// Runs `local` if this node leads the shard, and otherwise `remote` with the address of the
    /// leader. Retries until the deadline during elections, and after the leader was replaced.
    pub async fn on_leader<T, L, R>(
        &self,
        shard: &Shard,
        call: &CallOptions,
        mut local: impl FnMut() -> L,
        mut remote: impl FnMut(String, MetadataMap) -> R,
    ) -> Result<T, Status>
    where
        L: Future<Output = Result<T, Status>>,
        R: Future<Output = Result<T, Status>>,
    {
        let (mut attempts, mut backoff) = (Attempts::new(self, call), ReplicaBackoff::default());
        let result = loop {
            let status = match local().await {
                Err(status) => status,
                success => return success,
            };
            let reason = Reason::of(&status);
            let is_not_leader = matches!(reason, Some(Reason::NotLeader | Reason::NoLeader));
            if !is_not_leader || (call.no_forward && reason == Some(Reason::NotLeader)) {
                break Err(status);
            }
            if Instant::now() >= call.deadline {
                break Err(self.no_leader(shard));
            }
            if self.has_moved(shard) {
                break Box::pin(self.on_host(shard.id(), Route::Leader, call, remote)).await;
            }
            let leader = shard.leader().filter(|&leader| leader != self.topology().node);
            let node = leader.and_then(|leader| self.topology().node(leader));
            if let (Some(node), false) = (node, call.no_forward) {
                let (id, target) = (node.id, (shard.id(), node, Choice::ByReplica));
                let replaced = async move {
                    shard.wait_replaced(id).await;
                    Status::unavailable(format!("node {id} no longer leads"))
                };
                // On the heap, so that the future of a request to the leader stays small.
                let attempt = Box::pin(attempts.send(target, &mut remote, replaced));
                if let ControlFlow::Break(result) = attempt.await {
                    break result;
                }
            }
            backoff.pause(shard, call.deadline).await;
        };
        attempts.finish(result)
    }

    /// Runs `remote` with the client address of one host after the other, until one executes the request.
    pub async fn on_host<T, R>(
        &self,
        shard: ShardId,
        route: Route,
        call: &CallOptions,
        mut remote: impl FnMut(String, MetadataMap) -> R,
    ) -> Result<T, Status>
    where
        R: Future<Output = Result<T, Status>>,
    {
        let mut attempts = Attempts::new(self, call);
        // On the heap, so that the futures of requests to local shards stay small.
        let result = Box::pin(async {
            if call.no_forward {
                // A replica that is only ignored still answers, through the network.
                let is_ignored = self.ignores_replica(shard) && !call.is_from_node;
                let own = self.topology().node(self.topology().node).filter(|_| is_ignored);
                let own = own.ok_or_else(|| self.not_leader(shard))?;
                let stage = tombolo_trace::enter(Stage::Forward);
                return remote(own.client, forwarded_metadata(call, &stage)).await;
            }
            let mut search = Search::default();
            while Instant::now() < call.deadline {
                if self.topology().splits.is_retired(shard) {
                    return Err(self.split_status(shard));
                }
                let next = search.next(self.hosts(shard, route));
                let Some(node) = next.and_then(|id| self.topology().node(id)) else {
                    pause_for_hosts(search.waited(), call.deadline).await;
                    continue;
                };
                let (id, waited) = (node.id, search.waited());
                let given_up = async move {
                    tokio::select! {
                        biased;
                        status = self.wait_silent(id, waited) => status,
                        status = self.wait_replaced((shard, route), id) => status,
                    }
                };
                match attempts.send((shard, node, Choice::AmongHosts), &mut remote, given_up).await
                {
                    ControlFlow::Break(result) => return result,
                    ControlFlow::Continue(failure) => search.follow(&failure),
                }
            }
            Err(self.no_host(&[shard]))
        })
        .await;
        attempts.finish(result)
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
