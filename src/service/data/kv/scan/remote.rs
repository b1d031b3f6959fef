//! Pinned snapshots on another node.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{ShardId, VersionVector, index::Gap};
use tombolo_edge::{
    gateway::{Gateway, Histories},
    hosts::is_for_another_host,
    reason::Reason,
};
use tombolo_net::{Ping, ping};
use tombolo_proto::internal::v1::{self as pb, pin_service_client::PinServiceClient};
use tombolo_shard::catalog::Node;
use tombolo_storage::{ScanPage, ScanRange};
use tonic::{Request, Status, transport::Channel};

use super::local::{PageLimits, Records};
use crate::wire::{pack, unpack};

/// A host whose pages are late is pinged. If it is silent, the client has time left to continue elsewhere.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// What a host does besides pinning, so that a short scan needs one call.
#[derive(Clone)]
pub(super) struct FirstRead {
    /// An encoded [`super::start::PrepareScan`].
    pub(super) prepare: Bytes,
    pub(super) range: ScanRange,
    pub(super) limits: PageLimits,
}

/// The snapshots of some replicas of one host. Dropping it releases them.
pub(super) struct RemotePins {
    channel: Channel,
    identity: Option<pb::Identity>,
    id: u64,
    pub(super) frontiers: BTreeMap<ShardId, VersionVector>,
    pub(super) histories: Histories,
    pub(super) gap: Option<Gap>,
    pub(super) first_pages: Mutex<BTreeMap<ShardId, ScanPage>>,
    /// Owns the stream that keeps the pins, and has its last status.
    end: Shared<BoxFuture<'static, Status>>,
}

impl RemotePins {
    /// See [`super::local::LocalPins::open`].
    pub(super) async fn open(
        gateway: &Gateway,
        host: &Node,
        records: &Records,
        indexes: Vec<(ShardId, u64)>,
        first_read: Option<(&FirstRead, Instant)>,
    ) -> Result<Self, Status> {
        let channel = gateway.routing.channels().for_questions(&host.raft)?;
        let identity = Some(gateway.routing.identity_to(host.id));
        let mut request = Request::new(pb::PinShardsRequest {
            identity: identity.clone(),
            namespace: records.namespace.0,
            index: records.index.as_ref().map(pack).unwrap_or_default(),
            indexes: indexes.iter().map(|&(id, index)| (id.0.into(), index)).collect(),
            ..Default::default()
        });
        if let Some((FirstRead { prepare, range, limits }, deadline)) = first_read {
            let ranges = indexes.iter().map(|&(id, _)| (id, range.clone())).collect();
            request.get_mut().first_pages = Some(read_request(ranges, *limits));
            request.get_mut().prepare = prepare.clone();
            // It ends only the wait for the first message.
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        let closed = || Status::unavailable("the host has closed the stream");
        let mut stream = client(&channel).pin_shards(request).await?.into_inner();
        let pinned = stream.message().await?.ok_or_else(closed)?;
        let (mut frontiers, mut first_pages) = (BTreeMap::new(), BTreeMap::new());
        let mut histories = Histories::new();
        for (id, _) in indexes {
            if let Some(history) = pinned.histories.get(&id.0.into()) {
                histories.insert(id, unpack(history)?);
            }
            if let Some(frontier) = pinned.frontiers.get(&id.0.into()) {
                frontiers.insert(id, unpack(frontier)?);
            }
            if let Some(page) = pinned.first_pages.get(&id.0.into()) {
                first_pages.insert(id, decode_page(page)?);
            }
        }
        let end = async move { stream.message().await.err().unwrap_or_else(closed) };
        let (first_pages, end) = (Mutex::new(first_pages), end.boxed().shared());
        let gap = (!pinned.gap.is_empty()).then(|| unpack(&pinned.gap)).transpose()?;
        Ok(Self { channel, identity, id: pinned.pins, frontiers, histories, gap, first_pages, end })
    }

    /// The first page of each range.
    pub(super) async fn read(
        &self,
        gateway: &Gateway,
        ranges: Vec<(ShardId, ScanRange)>,
        limits: PageLimits,
    ) -> Result<Vec<ScanPage>, Status> {
        let (identity, mut client) = (self.identity.clone(), client(&self.channel));
        let request =
            pb::ReadPinnedRequest { identity, pins: self.id, ..read_request(ranges, limits) };
        // Safe to drop: both branches only read.
        let response = tokio::select! {
            response = client.read_pinned(request) => response,
            silence = self.silence() => Err(silence),
        };
        match response {
            Ok(response) => {
                response.get_ref().pages.iter().map(|bytes| decode_page(bytes)).collect()
            }
            // The stream says why the pins have ended.
            Err(status) if Reason::of(&status) == Some(Reason::ReplicaFailed) => {
                let end = tokio::time::timeout(PING_INTERVAL, self.end.clone()).await;
                Err(self.for_client(gateway, end.unwrap_or(status)))
            }
            Err(status) => Err(self.for_client(gateway, status)),
        }
    }

    /// Waits until the host has released the pins, or is gone.
    pub(super) async fn ended(&self, gateway: &Gateway) -> Status {
        self.for_client(gateway, self.end.clone().await)
    }

    async fn silence(&self) -> Status {
        loop {
            tokio::time::sleep(PING_INTERVAL).await;
            if ping(self.channel.clone(), PING_TIMEOUT).await == Ping::Silent {
                return Status::unavailable("the host does not respond");
            }
        }
    }

    /// A client would take the failure of a host for one of its own node.
    fn for_client(&self, gateway: &Gateway, status: Status) -> Status {
        if !is_for_another_host(&status) {
            return status;
        }
        gateway.routing.no_host(&self.frontiers.keys().copied().collect::<Vec<_>>())
    }
}

fn client(channel: &Channel) -> PinServiceClient<Channel> {
    // Each page may have a record of the largest size.
    PinServiceClient::new(channel.clone()).max_decoding_message_size(usize::MAX)
}

fn read_request(ranges: Vec<(ShardId, ScanRange)>, limits: PageLimits) -> pb::ReadPinnedRequest {
    let range = |(id, ScanRange { start, end, reverse }): (ShardId, ScanRange)| pb::PinnedRange {
        shard: id.0.into(),
        start,
        end,
        reverse,
    };
    pb::ReadPinnedRequest {
        ranges: ranges.into_iter().map(range).collect(),
        keys_max: u32::try_from(limits.keys_max).unwrap_or(u32::MAX),
        bytes_max: u32::try_from(limits.bytes_max).unwrap_or(u32::MAX),
        omit_values: limits.omits_values,
        ..Default::default()
    }
}

fn decode_page(bytes: &[u8]) -> Result<ScanPage, Status> {
    unpack(bytes).map(|(records, next)| ScanPage { records, next })
}
