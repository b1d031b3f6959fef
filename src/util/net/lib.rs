//! The transport of all gRPC connections: addresses, channels, listeners and TLS.
//!
//! Invariants:
//! * Channels connect on first use and reconnect automatically, so a peer may start later or
//!   restart.
//! * Small messages wait for no timer (`TCP_NODELAY`), in both directions. Those that are ready together share a write.
//!
//! Not here: messages, retries, and the choice of a peer.

pub mod advice;
mod channel;
mod conditions;
mod connection;
mod dial;
mod endpoint;
mod limits;
mod listener;
mod motion;
mod multiplexer;
mod names;
mod outbox;
mod ping;
mod preface;
mod race;
mod security;
pub mod sites;

use std::net::IpAddr;
use std::time::Duration;

use hyper_util::{rt::TokioExecutor, server::conn::auto};
use tonic::Code;
use tonic::transport::Server;

pub use channel::{ChannelConfig, ChannelError, Channels, Detour, SLOW_PING_TIMEOUT};
pub use conditions::{Conditions, Tag, Tags};
pub use connection::{Activity, Busy, Caller, Connection, may_be_from};
pub use dial::requires_tls;
pub use endpoint::{address_of, check_scheme};
pub use limits::ConnectionLimit;
pub use listener::Listener;
pub use motion::{Allowance, Motion};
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
/// Calls of one connection that are cancelled before the server has begun them. One more closes the
/// connection. After a stall, a server finds all calls that the clients of a proxy have given up meanwhile.
const CANCELLED_CALLS_MAX: usize = 1 << 14;
/// Frames that the HTTP port answers with a reset, in the whole life of a connection. Not only floods have
/// them: the rest of an upload may arrive after its refusal. tonic does not limit them.
const STRAY_FRAMES_MAX: usize = 1 << 16;

/// Request metadata in the format of `grpc-timeout`. It limits only the wait before a stream's first response.
pub const START_TIMEOUT: &str = "x-tombolo-start-timeout";

/// A gRPC server with the transport settings that all ports of a node share.
pub fn server() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(SERVER_KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(SERVER_KEEP_ALIVE_TIMEOUT))
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MAX))
}

/// A server of HTTP/1 and HTTP/2 connections, which tolerates as many cancelled calls as [`server`].
pub fn http_server() -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http2()
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        .max_local_error_reset_streams(STRAY_FRAMES_MAX);
    server
}

/// Whether a status comes from a connection that has failed. A status that a server has sent has no source.
pub fn is_transport_error(status: &tonic::Status) -> bool {
    std::error::Error::source(status).is_some()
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
    use std::{convert::Infallible, future::ready};

    use futures::{StreamExt as _, stream};
    use hyper_util::{rt::TokioIo, service::TowerToHyperService};
    use tokio::io::{
        AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex,
    };
    use tonic::{
        body::Body,
        codegen::http::{Request, Response},
    };
    use tower::ServiceExt as _;

    use super::*;
    use crate::connection::PREFACE;

    // The types of frames.
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const CANCEL: &[u8] = &[0, 0, 0, 8];

    fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
        let length = u8::try_from(body.len()).unwrap();
        [&[0, 0, length, kind, flags][..], &stream.to_be_bytes(), body].concat()
    }

    /// Whether the peer answers the ping before it closes the connection.
    async fn answers_the_ping(mut peer: impl AsyncRead + Unpin) -> bool {
        let mut received = Vec::new();
        while !received.ends_with(b"the ping") {
            let Ok(byte) = peer.read_u8().await else { return false };
            received.push(byte);
        }
        true
    }

    /// Whether a server keeps a connection with this many calls that have timed out before it ran.
    async fn survives(calls: usize, serve: impl AsyncFnOnce(DuplexStream)) -> bool {
        let mut sent = [PREFACE, &frame(SETTINGS, 0, 0, &[])[..]].concat();
        for stream in (1..).step_by(2).take(calls) {
            // POST /
            sent.extend(frame(HEADERS, 4, stream, &[0x83, 0x86, 0x84]));
            sent.extend(frame(RESET, 0, stream, CANCEL));
        }
        sent.extend(frame(PING, 0, 0, b"the ping"));
        let (mut caller, connection) = duplex(sent.len());
        caller.write_all(&sent).await.unwrap();
        tokio::select! {
            () = serve(connection) => false,
            answered = answers_the_ping(caller) => answered,
        }
    }

    #[tokio::test]
    async fn only_a_flood_of_cancelled_calls_closes_a_connection() {
        let grpc = async |connection: DuplexStream| {
            let (_, health) = tonic_health::server::health_reporter();
            let incoming = stream::iter([Ok::<_, Infallible>(connection)]).chain(stream::pending());
            server().add_service(health).serve_with_incoming(incoming).await.unwrap();
        };
        let http = async |connection: DuplexStream| {
            let empty =
                tower::service_fn(|_| ready(Ok::<_, Infallible>(Response::new(Body::empty()))));
            let (server, empty) = (http_server(), TowerToHyperService::new(empty));
            server.serve_connection(TokioIo::new(connection), empty).await.ok();
        };
        for (calls, expected) in [(CANCELLED_CALLS_MAX, true), (CANCELLED_CALLS_MAX + 1, false)] {
            assert_eq!(survives(calls, grpc).await, expected, "gRPC, {calls} calls");
            assert_eq!(survives(calls, http).await, expected, "HTTP, {calls} calls");
        }
    }

    /// Some proxies send such frames. h2 tolerates only 100 others on a connection.
    #[tokio::test]
    async fn every_call_may_have_an_empty_frame_after_its_message() {
        const END_OF_STREAM: u8 = 1;
        let (caller, connection) = duplex(1 << 16);
        let (_reporter, health) = tonic_health::server::health_reporter();
        let incoming = stream::iter([Ok::<_, Infallible>(connection)]).chain(stream::pending());
        tokio::spawn(server().add_service(health).serve_with_incoming(incoming));
        let mut caller = BufReader::new(caller);
        caller.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
        // POST
        let headers = b"\x83\x86\x04\x1c/grpc.health.v1.Health/Check";
        for stream in (1..).step_by(2).take(300) {
            let call = [
                frame(HEADERS, 4, stream, headers),
                frame(DATA, 0, stream, &[0; 5]),
                frame(DATA, 0, stream, &[]),
                frame(DATA, END_OF_STREAM, stream, &[]),
            ];
            caller.write_all(&call.concat()).await.unwrap();
            let mut head = [u8::MAX; 9];
            while head[3] != DATA {
                caller.read_exact(&mut head).await.expect("the connection stays open");
                caller.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_channel_keeps_its_connection_when_replies_arrive_for_cancelled_calls() {
        // h2 remembers 8,192 cancelled calls, and by default tolerates replies to 1,024 others.
        const CALLS: usize = 9300;
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        let config = ChannelConfig { keep_alive_interval: None, ..ChannelConfig::default() };
        let channel = config.connect(&address, &ChannelSecurity::default()).await.unwrap();
        let mut server = BufReader::new(port.accept().await.unwrap().0);
        server.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        server.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        let mut receive = async |kind: u8| {
            let mut head = [u8::MAX; 9];
            while head[3] != kind {
                server.read_exact(&mut head).await.unwrap();
                server.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
            }
        };
        for _ in 0..CALLS {
            tokio::select! {
                reply = channel.clone().oneshot(Request::new(Body::empty())) => panic!("{reply:?}"),
                () = receive(HEADERS) => {}
            }
            receive(RESET).await;
        }

        let late = (1..).step_by(2).take(CALLS).flat_map(|stream| frame(DATA, 0, stream, b"late"));
        let sent: Vec<_> = late.chain(frame(PING, 0, 0, b"the ping")).collect();
        server.write_all(&sent).await.unwrap();
        assert!(answers_the_ping(server).await);
    }

    #[test]
    fn hosts_of_addresses() {
        assert_eq!(host_of("db.example:7101"), "db.example");
        assert_eq!(host_of("[::1]:7101"), "::1");
    }
}
