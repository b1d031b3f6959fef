//! The transport of all gRPC connections: addresses, channels, listeners and TLS.
//!
//! Invariants:
//! * Channels connect on first use and reconnect automatically, so a peer may start later or
//!   restart.
//! * Small messages are sent at once (`TCP_NODELAY`), in both directions.
//!
//! Not here: messages, retries, and the choice of a peer.

mod channel;
mod conditions;
mod connection;
mod dial;
mod endpoint;
mod limits;
mod listener;
mod multiplexer;
mod names;
mod ping;
mod preface;
mod race;
mod security;

use std::net::IpAddr;
use std::time::Duration;

use tonic::Code;
use tonic::transport::Server;

pub use channel::{ChannelConfig, ChannelError, Channels};
pub use conditions::{Conditions, Tag, Tags};
pub use connection::{Activity, Busy, Caller, Connection, may_be_from};
pub use dial::requires_tls;
pub use endpoint::{address_of, check_scheme};
pub use limits::ConnectionLimit;
pub use listener::Listener;
pub use multiplexer::{Multiplexer, Protocol, ServeLimits, serve};
pub use names::{Principal, USER_LABEL, default_domain, region_dns_name};
pub use ping::{PING_HEADER, Ping, ping};
pub use security::{
    Callers, CertifiedNode, ChannelSecurity, Security, TlsConfig, TlsError, TlsFiles, TlsMode,
    TlsStatus,
};

/// Flow control: limits of the unread data of one stream, and of all streams of a connection.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// A connection that is idle for the interval is pinged, and closed if no reply arrives within the
/// timeout.
const SERVER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const SERVER_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Calls of one node that may be cancelled before the server has begun them: a few for each shard.
const CANCELLED_CALLS_MAX: usize = 4096;

/// A gRPC server with the transport settings that all ports of a node share.
pub fn server() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(SERVER_KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(SERVER_KEEP_ALIVE_TIMEOUT))
}

/// Like [`server`], for the ports that other nodes call.
///
/// By default, a server closes a connection on which it finds over 20 cancelled calls. A node that was
/// busy for a moment finds more, and would lose the heartbeats of all groups with the connection.
pub fn internal_server() -> Server {
    server().http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MAX))
}

/// The host of `HOST:PORT`, without the brackets of an IPv6 address.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Whether only processes on this machine can connect to an address.
pub fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The name of a gRPC code as in `google.rpc.Code`.
pub const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tonic::transport::server::TcpIncoming;

    use super::*;

    /// Whether a server still answers a ping after 100 calls that have timed out before it ran.
    async fn survives_cancelled_calls(mut server: Server) -> bool {
        let [headers, reset, settings, ping] = [1, 3, 4, 6];
        let frame = |kind: u8, flags: u8, stream: u8, body: &[u8]| {
            [&[0, 0, u8::try_from(body.len()).unwrap(), kind, flags, 0, 0, 0, stream][..], body]
                .concat()
        };
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        sent.extend(frame(settings, 0, 0, &[]));
        for stream in (1..200).step_by(2) {
            // POST /, and the error CANCEL.
            sent.extend(frame(headers, 4, stream, &[0x83, 0x86, 0x84]));
            sent.extend(frame(reset, 0, stream, &[0, 0, 0, 8]));
        }
        sent.extend(frame(ping, 0, 0, b"the ping"));
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut caller = tokio::net::TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
        caller.write_all(&sent).await.unwrap();

        let (_, health) = tonic_health::server::health_reporter();
        let answered = async {
            let mut received = Vec::new();
            while !received.ends_with(b"the ping") {
                let Ok(byte) = caller.read_u8().await else { return false };
                received.push(byte);
            }
            true
        };
        tokio::select! {
            _ = server.add_service(health).serve_with_incoming(TcpIncoming::from(port)) => false,
            answered = answered => answered,
        }
    }

    #[tokio::test]
    async fn only_internal_ports_keep_a_connection_with_many_cancelled_calls() {
        assert!(survives_cancelled_calls(internal_server()).await);
        assert!(!survives_cancelled_calls(server()).await);
    }

    #[test]
    fn hosts_of_addresses() {
        assert_eq!(host_of("db.example:7101"), "db.example");
        assert_eq!(host_of("[::1]:7101"), "::1");
    }
}
