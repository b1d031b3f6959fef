//! Opens connections, with or without TLS.
//!
//! Of the addresses of a name, the first whose server answers is used. To accept the connection is
//! not enough, because the system does that also for a stopped process.

use std::{error::Error, io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::codegen::http::Uri;
use tower::util::{ServiceFn, service_fn};

use crate::{
    ChannelConfig, Detour,
    connection::{Connection, Socket},
    host_of,
    listener::USE_HTTPS,
    motion::{Motion, Silence},
    preface::Http2Connection,
    race,
    security::{ChannelSecurity, ServerNameRule, Tls, TlsRole, explain_io},
};

#[cfg(test)]
#[path = "dial_tests.rs"]
mod tests;

/// The future of a [`ChannelSecurity::connector`].
type Connecting = BoxFuture<'static, io::Result<TokioIo<Http2Connection>>>;

const CONNECT_FAILED: &str = "tcp connect error";

/// The step of connecting that failed, and the cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct StepError(&'static str, #[source] Box<dyn Error + Send + Sync>);

fn failed(step: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), StepError(step, error.into()))
}

impl ChannelSecurity {
    /// Opens the connections of a gRPC channel to `address`, each within its timeout. With tonic's own
    /// limit, the error would not say that nothing was sent.
    pub(crate) fn connector(
        &self,
        address: &str,
        config: &ChannelConfig,
        motion: Motion,
        detour: Option<Arc<dyn Detour>>,
    ) -> ServiceFn<impl FnMut(Uri) -> Connecting + Clone + use<>> {
        let ChannelConfig { connect_timeout: timeout, silence_max, .. } = *config;
        let (security, address) = (self.clone(), Arc::<str>::from(address));
        service_fn(move |_| {
            let (security, address, motion) = (security.clone(), address.clone(), motion.clone());
            let tunnel = detour.as_ref().and_then(|detour| detour.open(&address));
            let connect = async move {
                match tunnel {
                    Some(tunnel) => security.connect_over(&address, tunnel.await?).await,
                    None => {
                        security.connect_grpc(&address, resolve(&address).await?, timeout).await
                    }
                }
            };
            let timed_out = |_| failed(CONNECT_FAILED)(io::ErrorKind::TimedOut.into());
            async move {
                let connected = tokio::time::timeout(timeout, connect).await;
                let mut connection = connected.map_err(timed_out)??;
                if let Some(limit) = silence_max {
                    connection.end_after(Silence::new(motion, limit));
                }
                Ok(TokioIo::new(connection))
            }
            .boxed()
        })
    }

    /// Connects to one of the `resolved` addresses of `address`.
    async fn connect_grpc(
        &self,
        address: &str,
        resolved: Vec<SocketAddr>,
        timeout: Duration,
    ) -> io::Result<Http2Connection> {
        let has_choice = resolved.len() > 1;
        let connect = |peer| async move {
            match &self.0 {
                Some((tls, rule)) => {
                    connect_renewing(tls, rule.name(address), peer).await.map(Http2Connection::new)
                }
                None if has_choice => Http2Connection::answered(connect_plain(peer).await?).await,
                None => connect_plain(peer).await.map(Http2Connection::new),
            }
        };
        race::first(resolved, timeout, connect).await
    }

    /// Connects to `address` over a stream that leads there.
    async fn connect_over(
        &self,
        address: &str,
        stream: DuplexStream,
    ) -> io::Result<Http2Connection> {
        let (socket, peer) = (Socket::Right(stream), SocketAddr::from(([0; 4], 0)));
        let Some((tls, rule)) = &self.0 else {
            return Ok(Http2Connection::new(Connection::plain(socket, peer)));
        };
        let mut connection = begin_tls(tls, rule.name(address), (socket, peer), b"h2").await?;
        connection.wait_for_server().await.map_err(|error| explain(&error))?;
        Ok(Http2Connection::new(connection))
    }

    /// The name that the certificate of the server at `address` must have; `None` without TLS.
    pub(crate) fn server_name<'a>(&'a self, address: &'a str) -> Option<&'a str> {
        self.0.as_ref().map(|(_, rule)| rule.name(address))
    }

    /// Opens a connection for HTTP/1.1 requests.
    ///
    /// # Errors
    /// If the server does not respond, or has a certificate with another name.
    pub async fn connect_http(&self, address: &str) -> io::Result<Connection> {
        let connect = |peer| async move {
            match &self.0 {
                Some((tls, rule)) => connect_tls(tls, rule.name(address), peer, b"http/1.1").await,
                None => connect_plain(peer).await,
            }
        };
        race::first(resolve(address).await?, Duration::MAX, connect).await
    }
}

impl ServerNameRule {
    fn name<'a>(&'a self, address: &'a str) -> &'a str {
        match self {
            Self::Name(name) => name,
            Self::Host => host_of(address),
        }
    }
}

/// Whether the server at `address` says that it requires TLS. It says so only over HTTP/1.1, and
/// closes other connections without TLS. The caller limits the time.
pub async fn requires_tls(address: &str) -> bool {
    let ask = async {
        let mut connection = ChannelSecurity::default().connect_http(address).await?;
        let request = format!("HEAD / HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut reply = [0; USE_HTTPS.len()];
        connection.read_exact(&mut reply).await?;
        io::Result::Ok(reply == USE_HTTPS)
    };
    ask.await.unwrap_or(false)
}

async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host(address).await.map_err(failed("dns error"))?.collect())
}

/// Returns after the server has accepted this process's certificate. If one end refuses the other,
/// tries again with renewed files.
async fn connect_renewing(tls: &Arc<Tls>, name: &str, peer: SocketAddr) -> io::Result<Connection> {
    let used = tls.current();
    match connect_accepted(tls, name, peer).await {
        Err(error) if may_be_refusal(&error) && tls.replace(&used).await => {
            connect_accepted(tls, name, peer).await
        }
        result => result,
    }
}

async fn connect_accepted(tls: &Tls, name: &str, peer: SocketAddr) -> io::Result<Connection> {
    let mut connection = connect_tls(tls, name, peer, b"h2").await?;
    connection.wait_for_server().await.map_err(|error| explain(&error))?;
    Ok(connection)
}

/// Whether a certificate may have been refused. The alert that says so can get lost when the server
/// closes the connection.
fn may_be_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionReset, InvalidData, UnexpectedEof};
    matches!(error.kind(), InvalidData | ConnectionReset | UnexpectedEof)
}

async fn connect_tcp(peer: SocketAddr) -> io::Result<Socket> {
    let stream = TcpStream::connect(peer).await.map_err(failed(CONNECT_FAILED))?;
    // Small messages must not wait for more data.
    stream.set_nodelay(true)?;
    Ok(Socket::Left(stream))
}

async fn connect_plain(peer: SocketAddr) -> io::Result<Connection> {
    Ok(Connection::plain(connect_tcp(peer).await?, peer))
}

async fn connect_tls(
    tls: &Tls,
    name: &str,
    peer: SocketAddr,
    protocol: &[u8],
) -> io::Result<Connection> {
    begin_tls(tls, name, (connect_tcp(peer).await?, peer), protocol).await
}

async fn begin_tls(
    tls: &Tls,
    name: &str,
    (stream, peer): (Socket, SocketAddr),
    protocol: &[u8],
) -> io::Result<Connection> {
    let server = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let connector = TlsConnector::from(tls.current().client.clone());
    let connector = connector.with_alpn(vec![protocol.to_vec()]);
    let stream =
        connector.connect(server.clone(), stream).await.map_err(|error| explain(&error))?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let open = tls.track(peer, chain, TlsRole::Server(server));
    Ok(Connection::encrypted(TlsStream::Client(stream), peer, None, Some(open)))
}

fn explain(error: &io::Error) -> io::Error {
    let cause = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            "the server does not use TLS".to_owned()
        }
        Some(_) | None => explain_io(error),
    };
    io::Error::new(error.kind(), format!("the TLS handshake failed: {cause}"))
}
