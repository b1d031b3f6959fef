//! Connections to other regions: one HTTP/2 connection per address, shared by all shards.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tombolo_net::{ChannelConfig, ChannelError, Channels, Motion, SLOW_PING_TIMEOUT, Security};
use tombolo_proto::internal::v1::link_service_client::LinkServiceClient;
use tombolo_shard::Shards;
use tonic::{
    codec::CompressionEncoding,
    transport::{Channel, Server},
};

use crate::{
    config::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL, ReplicationConfig},
    server::MESSAGE_BYTES_MAX,
    tunnel::{Route, Tunnels},
};

/// Enough for 500 Mbit/s over a round trip of 250 ms.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 16 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;

/// The channels of all links of a node. Cheap to clone.
#[derive(Clone)]
pub struct LinkChannels(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    /// Regions behind NAT may have the same addresses.
    by_region: Mutex<BTreeMap<String, Channels>>,
    security: Security,
    pub(crate) tunnels: Tunnels,
}

impl LinkChannels {
    pub(crate) fn new(shards: Shards, config: &ReplicationConfig, security: Security) -> Self {
        let tunnels = Tunnels::new(shards, config.neighbors.clone());
        Self(Arc::new(Inner { by_region: Mutex::default(), security, tunnels }))
    }

    /// The channel to a node of a region.
    pub fn get(&self, region: &str, address: &str) -> Result<Channel, ChannelError> {
        self.with_motion(region, address).map(|(channel, _)| channel)
    }

    /// The same with the count of its bytes, for time limits that a slow link does not exceed.
    pub fn with_motion(
        &self,
        region: &str,
        address: &str,
    ) -> Result<(Channel, Motion), ChannelError> {
        let new = || {
            let config = ChannelConfig {
                connect_timeout: CONNECT_TIMEOUT,
                stream_window_bytes: STREAM_WINDOW_BYTES,
                connection_window_bytes: CONNECTION_WINDOW_BYTES,
                // A connection with heartbeats needs no pings.
                keep_alive_interval: Some(HEARTBEAT_INTERVAL + Duration::from_secs(1)),
                ..ChannelConfig::default().for_slow_transfers()
            };
            let route = Route { channels: Arc::downgrade(&self.0), region: region.to_owned() };
            Channels::new(config).with_detour(Arc::new(route))
        };
        let channels = self.0.by_region.lock().entry(region.to_owned()).or_insert_with(new).clone();
        channels.with_motion(address, &self.0.security.to_region(region))
    }
}

/// A server with the transport settings of the link port. It is the caller that must notice a dead connection soon.
pub fn link_server() -> Server {
    tombolo_net::server()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(SLOW_PING_TIMEOUT / 2))
        .http2_keepalive_timeout(Some(SLOW_PING_TIMEOUT))
}

pub(crate) fn link_client(channel: Channel) -> LinkServiceClient<Channel> {
    LinkServiceClient::new(channel)
        .accept_compressed(CompressionEncoding::Zstd)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}
