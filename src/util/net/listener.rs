//! Accepts connections.
//!
//! TLS handshakes run concurrently, with limits on their number and duration, so that silent or slow
//! callers do not delay others. Callers that send no request are disconnected.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::{AbortHandle, Abortable, BoxFuture},
    stream::{self, FuturesUnordered},
};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsStream};
use tokio_util::sync::CancellationToken;

use crate::{
    connection::{Connection, Patience, Socket},
    limits::{ConnectionLimit, Slot, Spares, first_of_busiest},
    security::{Callers, Security, Tls, TlsRole, explain_io},
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKES_MAX: usize = 256;
/// Pause after the system refused a connection, usually because this process has too many files
/// open.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;
/// The first bytes of an HTTP/2 connection without TLS.
const HTTP2_PREFACE: &[u8] = b"PRI";
/// For people who open the port with a browser or curl, and for [`crate::requires_tls`], which
/// compares it with the reply of servers of any release.
pub(crate) const USE_HTTPS: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n\
    Connection: close\r\n\r\nthis port requires TLS: use https\n";

/// Accepts the connections of a port.
pub struct Listener {
    tcp: Arc<TcpListener>,
    security: Security,
    callers: Callers,
    limit: Option<ConnectionLimit>,
    cut: Option<CancellationToken>,
    spares: Spares,
    patience: Patience,
    /// Each returns its number, and the connection if it succeeded.
    handshakes: FuturesUnordered<BoxFuture<'static, (u64, Option<Connection>)>>,
    /// The handshakes in progress, by number, so that the first is the oldest.
    pending: BTreeMap<u64, (IpAddr, AbortHandle)>,
    next_number: u64,
    refusals: Arc<Refusals>,
}

impl Listener {
    /// A port that only `callers` may use if connections are encrypted.
    pub fn new(tcp: impl Into<Arc<TcpListener>>, security: &Security, callers: Callers) -> Self {
        Self {
            tcp: tcp.into(),
            security: security.clone(),
            callers,
            limit: None,
            cut: None,
            spares: Spares::default(),
            patience: Patience::ForPreface,
            handshakes: FuturesUnordered::new(),
            pending: BTreeMap::new(),
            next_number: 0,
            refusals: Arc::default(),
        }
    }

    /// Connections beyond this limit count as refused. A few stay open for a short time, on which the
    /// server must answer only probes ([`Caller::spare`](crate::Caller::spare)).
    #[must_use]
    pub fn limited_by(mut self, limit: &ConnectionLimit) -> Self {
        self.limit = Some(limit.clone());
        self
    }

    /// Closes connections that are silent for this time. By default, only those that send nothing at
    /// first are closed, because HTTP/2 pings others.
    #[must_use]
    pub fn closing_idle(mut self, after: Duration) -> Self {
        self.patience = Patience::Always(after);
        self
    }

    /// Makes all connections fail when `cut` fires. That ends their tasks, to which servers give no
    /// handles, and which a caller can keep running by not reading.
    #[must_use]
    pub fn cut_by(mut self, cut: CancellationToken) -> Self {
        self.cut = Some(cut);
        self
    }

    /// Also reports refused connections to `report`: the caller's address and the reason.
    pub fn on_refusal(mut self, report: impl Fn(SocketAddr, &str) + Send + Sync + 'static) -> Self {
        self.refusals =
            Arc::new(Refusals { report: Some(Box::new(report)), ..Refusals::default() });
        self
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Waits for the next connection. Cancellation safe.
    pub async fn accept(&mut self) -> Connection {
        let connection = self.next_connection().await;
        // A token of its own, so that connections do not contend for one lock.
        connection.cut_by(self.cut.as_ref().map(CancellationToken::child_token))
    }

    async fn next_connection(&mut self) -> Connection {
        loop {
            let (stream, address) = tokio::select! {
                Some((number, connection)) = self.handshakes.next() => {
                    self.pending.remove(&number);
                    match connection {
                        Some(connection) => return connection,
                        None => continue,
                    }
                }
                accepted = self.tcp.accept() => match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        pause_after(&error).await;
                        continue;
                    }
                },
            };
            // Small messages must not wait for more data. Fails only if the peer is already gone.
            stream.set_nodelay(true).ok();
            let slot = self.limit.as_ref().map(|limit| match limit.open(address.ip()) {
                Ok(permit) => Slot::Counted { _permit: permit },
                Err(reason) => {
                    self.refusals.report(address, reason);
                    Slot::Spare(self.spares.open(address.ip()))
                }
            });
            match self.security.tls() {
                None => {
                    let connection = Connection::plain(Socket::Left(stream), address);
                    return connection.accepted(slot, self.patience);
                }
                Some(tls) => self.start_handshake(tls.clone(), stream, address, slot),
            }
        }
    }

    fn start_handshake(
        &mut self,
        tls: Arc<Tls>,
        stream: TcpStream,
        address: SocketAddr,
        slot: Option<Slot>,
    ) {
        if self.pending.len() >= HANDSHAKES_MAX {
            self.abort_one_handshake();
        }
        let (callers, patience) = (self.callers, self.patience);
        let refusals = self.refusals.clone();
        let handshake = async move {
            let handshake = establish(&tls, callers, stream, address);
            let problem = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
                Ok(Ok(connection)) => return Some(connection.accepted(slot, patience)),
                // For example a probe of a load balancer, which only connects.
                Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return None,
                Ok(Err(error)) => explain_io(&error),
                Err(_) => "no TLS handshake within 10 seconds".to_owned(),
            };
            refusals.report(address, &problem);
            None
        };
        let number = self.next_number;
        self.next_number += 1;
        let (abort, registration) = AbortHandle::new_pair();
        self.pending.insert(number, (address.ip(), abort));
        let handshake = Abortable::new(handshake, registration);
        let finished = handshake.map(move |connection| (number, connection.ok().flatten()));
        self.handshakes.push(finished.boxed());
    }

    /// Aborts the oldest handshake of the address that has the most.
    fn abort_one_handshake(&mut self) {
        let index = first_of_busiest(self.pending.values().map(|(address, _)| *address));
        let number = index.and_then(|index| self.pending.keys().nth(index).copied());
        if let Some((_, handshake)) = number.and_then(|number| self.pending.remove(&number)) {
            handshake.abort();
        }
    }

    /// The connections, for a gRPC server.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> + Send {
        stream::unfold(self, |mut listener| async {
            let connection = listener.accept().await;
            Some((Ok(connection), listener))
        })
    }
}

async fn pause_after(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    if matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) {
        return;
    }
    tracing::error!(%error, "cannot accept connections");
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

async fn establish(
    tls: &Tls,
    callers: Callers,
    stream: TcpStream,
    address: SocketAddr,
) -> io::Result<Connection> {
    let mut first = [0; 3];
    let length = stream.peek(&mut first).await?;
    if length == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != TLS_HANDSHAKE {
        if tls.allows_plaintext() {
            if matches!(callers, Callers::Anyone) {
                tls.report_plaintext(address);
            }
            return Ok(Connection::plain(Socket::Left(stream), address));
        }
        if first != HTTP2_PREFACE {
            // Only a courtesy: the buffer of a new connection has room.
            stream.try_write(USE_HTTPS).ok();
        }
        return Err(io::Error::other("the caller does not use TLS, which this port requires"));
    }
    let config = tls.server_config(callers)?;
    let stream = TlsAcceptor::from(config).accept(Socket::Left(stream)).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let principal = tls.principal_of(&chain);
    let open = (!chain.is_empty()).then(|| tls.track(address, chain, TlsRole::Caller(callers)));
    Ok(Connection::encrypted(TlsStream::Server(stream), address, principal, open))
}

/// Receives refused connections.
type Report = Box<dyn Fn(SocketAddr, &str) + Send + Sync>;

/// Logs refused connections, at most one per second, because anyone can cause them.
#[derive(Default)]
struct Refusals {
    last: Mutex<Option<(Instant, u64)>>,
    report: Option<Report>,
}

impl Refusals {
    fn report(&self, peer: SocketAddr, reason: &str) {
        if let Some(report) = &self.report {
            report(peer, reason);
        }
        let mut last = self.last.lock();
        match &mut *last {
            Some((at, skipped)) if at.elapsed() < Duration::from_secs(1) => *skipped += 1,
            _ => {
                let skipped = last.map_or(0, |(_, skipped)| skipped);
                tracing::warn!(%peer, reason, skipped, "refused a connection");
                *last = Some((Instant::now(), 0));
            }
        }
    }
}
