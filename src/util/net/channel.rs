//! Channels: the client side of a connection.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tonic::transport::{Channel, Endpoint};

use crate::{CONNECTION_WINDOW_BYTES, Motion, STREAM_WINDOW_BYTES, security::ChannelSecurity};

/// How long a ping may wait behind the data of a slow transfer.
pub const SLOW_PING_TIMEOUT: Duration = Duration::from_secs(120);

/// Transport settings of a channel. The defaults suit the nodes of one region.
#[derive(Clone, Copy, Debug)]
pub struct ChannelConfig {
    /// Time limit for one attempt to connect, to all addresses of a name together.
    pub connect_timeout: Duration,
    /// Time limit for calls without a deadline of their own.
    pub call_timeout: Option<Duration>,
    /// Flow control: limit of the unread data of one stream.
    pub stream_window_bytes: u32,
    /// Flow control: limit of the unread data of all streams of the connection.
    pub connection_window_bytes: u32,
    /// The connection is pinged after this time without a frame from the peer, even without calls.
    pub keep_alive_interval: Option<Duration>,
    /// The connection is closed if a ping gets no reply within this time.
    pub keep_alive_timeout: Duration,
    /// For slow networks: the connection is closed if it moves no bytes for this long.
    pub silence_max: Option<Duration>,
}

impl Default for ChannelConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            call_timeout: None,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            connection_window_bytes: CONNECTION_WINDOW_BYTES,
            keep_alive_interval: Some(Duration::from_secs(5)),
            keep_alive_timeout: Duration::from_secs(3),
            silence_max: None,
        }
    }
}

/// The reason a channel cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    #[error("invalid address `{0}`: expected HOST:PORT")]
    Address(String),
    #[error(transparent)]
    Connect(#[from] tonic::transport::Error),
}

impl ChannelConfig {
    /// For a connection on which a ping may wait long behind data. It ends if it moves no bytes for ten seconds.
    #[must_use]
    pub const fn for_slow_transfers(self) -> Self {
        Self {
            keep_alive_timeout: SLOW_PING_TIMEOUT,
            silence_max: Some(Duration::from_secs(10)),
            ..self
        }
    }

    /// Returns a channel to `address` that connects on first use. Must run in a Tokio runtime.
    pub fn open(&self, address: &str, security: &ChannelSecurity) -> Result<Channel, ChannelError> {
        self.open_counted(address, security, None).map(|(channel, _)| channel)
    }

    /// The same with the count of its bytes, which needs [`silence_max`](Self::silence_max).
    pub fn open_counted(
        &self,
        address: &str,
        security: &ChannelSecurity,
        detour: Option<Arc<dyn Detour>>,
    ) -> Result<(Channel, Motion), ChannelError> {
        let motion = Motion::default();
        let connector = security.connector(address, self, motion.clone(), detour);
        Ok((self.endpoint(address)?.connect_with_connector_lazy(connector), motion))
    }

    /// Connects to `address`.
    pub async fn connect(
        &self,
        address: &str,
        security: &ChannelSecurity,
    ) -> Result<Channel, ChannelError> {
        let connector = security.connector(address, self, Motion::default(), None);
        Ok(self.endpoint(address)?.connect_with_connector(connector).await?)
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, ChannelError> {
        let mut endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| ChannelError::Address(address.to_owned()))?
            // Replies to cancelled calls count as errors, and 1,024 of them would close the connection.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes);
        if let Some(timeout) = self.call_timeout {
            endpoint = endpoint.timeout(timeout);
        }
        if let Some(interval) = self.keep_alive_interval {
            endpoint = endpoint
                .http2_keep_alive_interval(interval)
                .keep_alive_timeout(self.keep_alive_timeout)
                .keep_alive_while_idle(true);
        }
        Ok(endpoint)
    }
}

/// Reaches servers that cannot be dialed.
pub trait Detour: Send + Sync {
    /// Opens a stream of bytes to the port at `address`; `None` if it is to be dialed.
    fn open(&self, address: &str) -> Option<BoxFuture<'static, std::io::Result<DuplexStream>>>;
}

impl std::fmt::Debug for dyn Detour {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Detour")
    }
}

/// The address of a server, and the name that its certificate must have.
type Server = (String, Option<String>);

/// One channel per address and expected server, opened on demand and shared by all callers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Channels {
    config: ChannelConfig,
    detour: Option<Arc<dyn Detour>>,
    by_server: Arc<Mutex<BTreeMap<Server, (Channel, Motion)>>>,
}

impl Channels {
    pub fn new(config: ChannelConfig) -> Self {
        Self { config, detour: None, by_server: Arc::default() }
    }

    /// Asks `detour` before each attempt to connect.
    #[must_use]
    pub fn with_detour(self, detour: Arc<dyn Detour>) -> Self {
        Self { detour: Some(detour), ..self }
    }

    /// The channel to `address`.
    pub fn get(&self, address: &str, security: &ChannelSecurity) -> Result<Channel, ChannelError> {
        self.with_motion(address, security).map(|(channel, _)| channel)
    }

    /// The same with the count of its bytes, which needs [`ChannelConfig::silence_max`].
    pub fn with_motion(
        &self,
        address: &str,
        security: &ChannelSecurity,
    ) -> Result<(Channel, Motion), ChannelError> {
        let server = (address.to_owned(), security.server_name(address).map(str::to_owned));
        let mut channels = self.by_server.lock();
        if let Some(channel) = channels.get(&server) {
            return Ok(channel.clone());
        }
        let channel = self.config.open_counted(address, security, self.detour.clone())?;
        channels.insert(server, channel.clone());
        Ok(channel)
    }
}
