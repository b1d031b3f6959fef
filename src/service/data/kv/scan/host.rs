//! `PinService`: serves the scans of other nodes from this node's replicas.
//!
//! A stream keeps the pins, so they end with their caller. Pages have calls of their own, because a stream
//! would keep the buffers of its largest message. The callers limit their scans. A host never waits for
//! memory, since the caller has some, and two nodes could wait for each other.

use std::{collections::BTreeMap, sync::Arc};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio_util::sync::CancellationToken;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_edge::{gateway::Gateway, memory::reserved_response, reason::Reason};
use tombolo_proto::internal::v1::{
    self as pb,
    pin_service_server::{PinService, PinServiceServer},
};
use tombolo_storage::ScanRange;
use tonic::{Request, Response, Status};

use super::{
    PAGE_BYTES_MIN,
    local::{LocalPins, PageLimits, Records},
};
use crate::wire::pack;

/// Enough for the longest bounds in every shard.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Implements `PinService`, on the Raft port.
#[derive(Clone)]
pub struct PinApi {
    gateway: Arc<Gateway>,
    /// The ids are random, so that none returns after a restart.
    open: Arc<Mutex<BTreeMap<u64, LocalPins>>>,
    stop: CancellationToken,
}

impl PinApi {
    /// A service whose streams end when `stop` fires.
    pub fn service(gateway: Arc<Gateway>, stop: CancellationToken) -> PinServiceServer<Self> {
        let api = Self { gateway, open: Arc::default(), stop };
        PinServiceServer::new(api).max_decoding_message_size(REQUEST_BYTES_MAX)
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

#[tonic::async_trait]
impl PinService for PinApi {
    type PinShardsStream = BoxStream<'static, Result<pb::PinShardsResponse, Status>>;

    async fn pin_shards(
        &self,
        request: Request<pb::PinShardsRequest>,
    ) -> Result<Response<Self::PinShardsStream>, Status> {
        let (_, extensions, message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        if self.stop.is_cancelled() {
            return Err(Reason::Draining.status("this node is stopping", &[]));
        }
        let indexes = message.indexes.into_iter().map(|(id, at)| (shard_id(id), at)).collect();
        // The request does not name the range.
        let records = Records { namespace: NamespaceId(message.namespace), are_all: true };
        let pins = LocalPins::open(&self.gateway, records, indexes).await?;
        let frontiers = pins.frontiers().into_iter().map(|(id, it)| (id.0.into(), pack(&it)));
        let pinned = pb::PinShardsResponse { pins: rand::random(), frontiers: frontiers.collect() };
        self.open.lock().insert(pinned.pins, pins.clone());
        let ended = Registration { api: self.clone(), id: pinned.pins, pins }.ended();
        Ok(Response::new(stream::iter([Ok(pinned)]).chain(stream::once(ended)).boxed()))
    }

    async fn read_pinned(
        &self,
        request: Request<pb::ReadPinnedRequest>,
    ) -> Result<Response<pb::ReadPinnedResponse>, Status> {
        let (_, extensions, message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        let pins = self.open.lock().get(&message.pins).cloned();
        let pins = pins.ok_or_else(|| Reason::ReplicaFailed.status("the pins have ended", &[]))?;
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
        let mut pages = pins.read(&self.gateway, ranges, limits).await?;
        if limits.omits_values {
            pages.iter_mut().flat_map(|it| &mut it.records).for_each(|(_, it)| it.omit_values());
        }
        let pages = pages.into_iter().map(|page| pack(&(page.records, page.next))).collect();
        let response = pb::ReadPinnedResponse { pages };
        memory.resize(response.encoded_len());
        Ok(reserved_response(response, memory))
    }
}

/// A number that is too large names no shard.
fn shard_id(number: u32) -> ShardId {
    ShardId(u16::try_from(number).unwrap_or(u16::MAX))
}
