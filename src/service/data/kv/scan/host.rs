//! `PinService`: serves the scans of other nodes from this node's replicas.
//!
//! A stream keeps the pins, so they end with their caller. Pages have calls of their own, because a stream
//! would keep the buffers of its largest message; only a short scan gets its first ones on the stream. The callers limit their scans. A host never waits for
//! memory, since the caller has some, and two nodes could wait for each other.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_edge::{
    ask::{decode_answer, serve, unreadable},
    gateway::Gateway,
    hosts::is_for_another_host,
    memory::{Reserved, reserved_response},
    reason::Reason,
};
use tombolo_proto::internal::v1::{
    self as pb,
    pin_service_server::{PinService, PinServiceServer},
};
use tombolo_storage::ScanRange;
use tonic::{Request, Response, Status};

use super::{
    PAGE_BYTES_MIN,
    local::{LocalPins, PageLimits, Records},
    start::PrepareScan,
};
use crate::{
    values::Values,
    wire::{pack, unpack},
};

/// Enough for the longest bounds in every shard.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Implements `PinService`, on the Raft port.
#[derive(Clone)]
pub struct PinApi {
    gateway: Arc<Gateway>,
    values: Arc<Values>,
    /// The ids are random, so that none returns after a restart.
    open: Arc<Mutex<BTreeMap<u64, LocalPins>>>,
    stop: CancellationToken,
}

impl PinApi {
    /// A service whose streams end when `stop` fires.
    pub fn service(values: Arc<Values>, stop: CancellationToken) -> PinServiceServer<Self> {
        let api =
            Self { gateway: Arc::clone(values.gateway()), values, open: Arc::default(), stop };
        PinServiceServer::new(api).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// Drops the shards that another host must serve. The others get the index that the scan needs.
    async fn prepare(
        &self,
        question: Bytes,
        indexes: &mut Vec<(ShardId, u64)>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let shards = indexes.iter().map(|(id, _)| id.0.into()).collect();
        let request = pb::AskShardsRequest { question, shards, ..Default::default() };
        let answers = serve::<PrepareScan>(&self.values, request, deadline).await?.answers;
        for ((shard, index), answer) in std::mem::take(indexes).into_iter().zip(answers) {
            match decode_answer(answer) {
                Ok(found) => {
                    indexes.push((shard, index.max(u64::decode(found).map_err(|_| unreadable())?)))
                }
                Err(status) if is_for_another_host(&status) => {}
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// The encoded pages, and their memory.
    async fn read(
        &self,
        pins: &LocalPins,
        message: pb::ReadPinnedRequest,
    ) -> Result<Reserved<Vec<Bytes>>, Status> {
        let mut memory = self.gateway.memory().replies.charge(0);
        let wanted = message.bytes_max as usize;
        let has_room = memory.try_grow_to(wanted.saturating_mul(message.ranges.len()));
        let limits = PageLimits {
            keys_max: message.keys_max as usize,
            bytes_max: if has_room { wanted } else { PAGE_BYTES_MIN },
            omits_values: message.omit_values,
        };
        let range = |pb::PinnedRange { shard, start, end, reverse }| {
            (shard_id(shard), ScanRange { start, end, reverse })
        };
        let ranges = message.ranges.into_iter().map(range).collect();
        let pages = pins.read(&self.gateway, ranges, limits).await?;
        let pages = Vec::from_iter(pages.into_iter().map(|page| pack(&(page.records, page.next))));
        memory.resize(pages.iter().map(Bytes::len).sum());
        Ok((pages, memory))
    }
}

/// Keeps pins readable until it is dropped.
struct Registration {
    api: PinApi,
    id: u64,
    pins: LocalPins,
}

impl Registration {
    async fn ended(self) -> Result<pb::PinShardsResponse, Status> {
        Err(match self.api.stop.run_until_cancelled(self.pins.ended()).await {
            Some(error) => self.api.gateway.status(error),
            None => Reason::Draining.status("this node is stopping", &[]),
        })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.api.open.lock().remove(&self.id);
    }
}

#[tombolo_proto::handlers]
impl PinService for PinApi {
    type PinShardsStream = BoxStream<'static, Result<pb::PinShardsResponse, Status>>;

    async fn pin_shards(
        &self,
        request: Request<pb::PinShardsRequest>,
    ) -> Result<Response<Self::PinShardsStream>, Status> {
        let deadline = self.gateway.call_options(&request).deadline;
        let (_, extensions, message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        if self.stop.is_cancelled() {
            return Err(Reason::Draining.status("this node is stopping", &[]));
        }
        let mut indexes = message.indexes.into_iter().map(|(id, at)| (shard_id(id), at)).collect();
        if !message.prepare.is_empty() {
            self.prepare(message.prepare, &mut indexes, deadline).await?;
        }
        // Only the first pages show the range.
        let is_whole = |range: &pb::PinnedRange| range.start.is_empty() && range.end.is_none();
        let are_all = message.first_pages.as_ref().is_none_or(|it| it.ranges.iter().all(is_whole));
        let index = (!message.index.is_empty()).then(|| unpack(&message.index)).transpose()?;
        let records = Records { namespace: NamespaceId(message.namespace), are_all, index };
        let pins = LocalPins::open(&self.gateway, records, indexes).await?;
        let frontiers = pins.frontiers().into_iter().map(|(id, it)| (id.0.into(), pack(&it)));
        let (id, frontiers) = (rand::random(), frontiers.collect());
        let mut pinned = pb::PinShardsResponse {
            pins: id,
            frontiers,
            histories: pins
                .histories()
                .map(|(id, history)| (id.0.into(), pack(&history)))
                .collect(),
            gap: pins.gap().map(pack).unwrap_or_default(),
            ..Default::default()
        };
        if let Some(mut first) = message.first_pages {
            first.ranges.retain(|range| pinned.frontiers.contains_key(&range.shard));
            let shards = Vec::from_iter(first.ranges.iter().map(|range| range.shard));
            pinned.first_pages = shards.into_iter().zip(self.read(&pins, first).await?.0).collect();
        }
        self.open.lock().insert(pinned.pins, pins.clone());
        let ended = Registration { api: self.clone(), id: pinned.pins, pins }.ended();
        Ok(Response::new(stream::iter([Ok(pinned)]).chain(stream::once(ended)).boxed()))
    }

    async fn read_pinned(
        &self,
        request: Request<pb::ReadPinnedRequest>,
    ) -> Result<Response<pb::ReadPinnedResponse>, Status> {
        let (_, extensions, mut message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity.take())?;
        let pins = self.open.lock().get(&message.pins).cloned();
        let pins = pins.ok_or_else(|| Reason::ReplicaFailed.status("the pins have ended", &[]))?;
        let (pages, memory) = self.read(&pins, message).await?;
        Ok(reserved_response(pb::ReadPinnedResponse { pages }, memory))
    }
}

/// A number that is too large names no shard.
fn shard_id(number: u32) -> ShardId {
    ShardId(u16::try_from(number).unwrap_or(u16::MAX))
}
