//! The interface to the database under test, and the transport settings.
//!
//! Not here: its implementations (`tombolo`, `library`, `http`, `etcd`).

use std::collections::BTreeMap;
use std::future::{Future, ready};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use tombolo_net::{ChannelConfig, ChannelSecurity, address_of};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use crate::workload::{Pairs, ScanRange};

pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Transport settings of all targets. No keep-alive, because etcd closes connections that send
/// pings while idle.
pub(crate) const CHANNEL: ChannelConfig = ChannelConfig {
    connect_timeout: Duration::from_secs(2),
    call_timeout: Some(CALL_TIMEOUT),
    stream_window_bytes: 4 << 20,
    connection_window_bytes: 4 << 20,
    keep_alive_interval: None,
    keep_alive_timeout: Duration::ZERO,
    silence_max: None,
};

/// A connected database.
pub(crate) trait Target: Send + Sync {
    type Client: TargetClient;

    fn client(&self, number: usize) -> Self::Client;

    /// The number of HTTP/2 connections.
    fn connections(&self) -> usize;

    /// The number of shards over which a commit can spread.
    fn shard_count(&self) -> u16 {
        1
    }
}

/// Sends one call at a time.
pub(crate) trait TargetClient: Send + 'static {
    /// Stores a value durably on a majority.
    fn put(&mut self, key: Bytes, value: Bytes)
    -> impl Future<Output = Result<(), Failure>> + Send;

    /// Reads a key linearizably. An absent key is a failure.
    fn get(&mut self, key: Bytes) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Reads keys and values linearizably, in the order of the keys. Returns their number.
    fn scan(&mut self, range: ScanRange) -> impl Future<Output = Result<usize, Failure>> + Send;

    /// Stores two values atomically.
    fn commit(&mut self, _pairs: Pairs) -> impl Future<Output = Result<(), Failure>> + Send {
        ready(Err(Failure::new(Code::Unimplemented, None)))
    }

    /// Moves 1 from the first key to the second, and repeats that after conflicts.
    fn transfer(&mut self, _keys: [Bytes; 2]) -> impl Future<Output = Result<(), Failure>> + Send {
        ready(Err(Failure::new(Code::Unimplemented, None)))
    }
}

/// Why a call failed. Contains no addresses, so that equal failures are counted together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Failure(pub(crate) String);

impl Failure {
    pub(crate) fn new(code: Code, reason: Option<&str>) -> Self {
        Self(match reason {
            Some(reason) => format!("{code:?}: {reason}"),
            None => format!("{code:?}"),
        })
    }

    pub(crate) fn absent() -> Self {
        Self("key not found".to_owned())
    }

    pub(crate) fn incomplete() -> Self {
        Self("wrong number of keys in a scan".to_owned())
    }

    /// All clients were busy for so long that the call was not sent.
    pub(crate) fn late() -> Self {
        Self("no free client in time".to_owned())
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let info = status.get_details_error_info();
        // etcd's messages are constants; others may contain addresses.
        let message = status.message().strip_prefix("etcdserver: ");
        Self::new(status.code(), info.as_ref().map(|info| &*info.reason).or(message))
    }
}

/// The number of failures by reason.
pub(crate) type Failures = BTreeMap<Failure, u64>;

/// A request that tells the server its deadline, so that the server can drop it when nobody waits any longer.
pub(crate) fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Opens `count` connections.
pub(crate) async fn open(
    address: &str,
    count: usize,
    security: &ChannelSecurity,
) -> anyhow::Result<Vec<Channel>> {
    let mut channels = Vec::with_capacity(count);
    for _ in 0..count {
        let opened = CHANNEL.connect(address_of(address), security).await;
        channels.push(opened.with_context(|| format!("cannot connect to {address}"))?);
    }
    Ok(channels)
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn a_failure_has_a_code_and_a_reason_but_no_address() {
        let details = ErrorDetails::with_error_info("NOT_LEADER", "tombolo", []);
        let error = Status::with_error_details(Code::Unavailable, "ask 10.0.0.1:7101", details);
        assert_eq!(Failure::from(error).0, "Unavailable: NOT_LEADER");
        let etcd = Status::new(Code::Unavailable, "etcdserver: leader changed");
        assert_eq!(Failure::from(etcd).0, "Unavailable: leader changed");
        let refused = Status::new(Code::Unavailable, "connection to 10.0.0.1:7101 refused");
        assert_eq!(Failure::from(refused).0, "Unavailable");
    }
}
