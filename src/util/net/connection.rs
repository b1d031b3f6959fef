//! An open connection, with or without TLS.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, DuplexStream, ReadBuf},
    net::TcpStream,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep},
};
use tokio_rustls::TlsStream;
use tokio_util::{
    either::Either,
    sync::{CancellationToken, WaitForCancellationFutureOwned},
};
use tonic::{Extensions, transport::server::Connected};

use crate::{Motion, limits::Slot, names::Principal, outbox::Outbox, security::Open};

/// Size of the first read. An HTTP/2 server begins with a frame of its settings, which is smaller.
const FIRST_READ_BYTES: usize = 256;
/// The first bytes of every HTTP/2 client, and the time limit for them.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent calls of a connection that need no credentials. Each uses memory for as long as its
/// caller withholds the request, or does not read the response.
const ANONYMOUS_CALLS_MAX: usize = 16;
/// While the runtime has this many tasks that no thread has taken, clients' connections pause between two reads. Each
/// call gets a task even if it is refused, and Raft's tasks would wait behind them.
const QUEUED_TASKS_MAX: usize = 256;
const READ_PAUSE: Duration = Duration::from_millis(1);
/// After reading this much at once, they let other tasks run. HTTP/2 starts no call until a read has to wait.
const BURST_BYTES_MAX: usize = 64 << 10;

/// The other end of an accepted connection. Requests have it in their extensions.
#[derive(Clone, Debug)]
pub struct Caller {
    pub address: SocketAddr,
    /// The owner of its certificate; `None` without one.
    pub principal: Option<Arc<Principal>>,
    pub is_encrypted: bool,
    pub(crate) motion: Motion,
    anonymous_calls: Arc<Semaphore>,
    is_urgent: Arc<AtomicBool>,
    spare: Option<CancellationToken>,
}

impl Caller {
    /// The caller of a new connection.
    pub fn new(address: SocketAddr, principal: Option<Principal>, is_encrypted: bool) -> Self {
        let anonymous_calls = Arc::new(Semaphore::new(ANONYMOUS_CALLS_MAX));
        Self {
            address,
            principal: principal.map(Arc::new),
            is_encrypted,
            motion: Motion::default(),
            anonymous_calls,
            is_urgent: Arc::default(),
            spare: None,
        }
    }

    /// If the connection is beyond the limit of its port, and only for a probe: what closes it.
    pub fn spare(&self) -> Option<&CancellationToken> {
        self.spare.as_ref()
    }

    /// Exempts the connection from the pauses of a busy node, because another node forwards calls on it.
    pub fn read_without_pauses(&self) {
        self.is_urgent.store(true, Ordering::Relaxed);
    }

    /// Admits a call that needs no credentials, until the permit is dropped. `None` if the
    /// connection has too many of them.
    pub fn admit_anonymous_call(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.anonymous_calls).try_acquire_owned().ok()
    }
}

/// Whether a request may come from this node, or from any node of the region if `id` is `None`.
///
/// The certificate of the connection decides. Without TLS, nothing proves who a caller is, and every
/// caller is believed.
pub fn may_be_from(extensions: &Extensions, region: &str, id: Option<u64>) -> bool {
    match extensions.get::<Caller>() {
        Some(Caller { is_encrypted: true, principal, .. }) => matches!(
            principal.as_deref(),
            Some(Principal::Node { region: proven, id: proven_id })
                if proven == region && id.is_none_or(|id| id == *proven_id)
        ),
        Some(_) | None => true,
    }
}

/// How long a caller may be silent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Patience {
    /// Until it has sent the preface of HTTP/2, which pings it from then on.
    ForPreface,
    /// This time after the last byte in either direction, unless the connection is [`Busy`].
    Always(Duration),
}

/// The time at which a silent connection ends.
struct Deadline {
    sleep: Pin<Box<Sleep>>,
    patience: Patience,
    /// Counts down the first bytes, which may be a preface.
    missing: usize,
    /// Shared with each [`Busy`].
    busy: Arc<()>,
}

/// Lets a server tell a connection that its caller is silent because it waits.
#[derive(Clone, Debug, Default)]
pub struct Activity(Weak<()>);

impl Activity {
    /// Keeps the connection from being closed as idle, until the result is dropped.
    pub fn busy(&self) -> Busy {
        Busy { _count: self.0.upgrade() }
    }
}

/// See [`Activity::busy`].
#[derive(Debug)]
pub struct Busy {
    _count: Option<Arc<()>>,
}

/// A stream of bytes to another process.
pub struct Connection {
    io: Io,
    caller: Caller,
    /// Bytes that were read ahead.
    early: Vec<u8>,
    /// Only for HTTP/2.
    pub(crate) outbox: Option<Outbox>,
    /// Ends the connection when its peer's certificate is no longer valid.
    end: Option<(Arc<Open>, Pin<Box<WaitForCancellationFutureOwned>>)>,
    /// Ends the connection when its server has stopped.
    cut: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    deadline: Option<Deadline>,
    /// Only clients' connections have one.
    slot: Option<Slot>,
    read_pause: Option<Pin<Box<Sleep>>>,
    /// Since a read has had to wait.
    burst_bytes: usize,
}

/// TCP, or a [`Detour`](crate::Detour).
pub(crate) type Socket = Either<TcpStream, DuplexStream>;
type Io = Either<Socket, Box<TlsStream<Socket>>>;

impl Connection {
    pub(crate) fn plain(io: Socket, address: SocketAddr) -> Self {
        Self::new(Either::Left(io), Caller::new(address, None, false))
    }

    /// `open` is `None` if the peer has no certificate.
    pub(crate) fn encrypted(
        io: TlsStream<Socket>,
        address: SocketAddr,
        principal: Option<Principal>,
        open: Option<Arc<Open>>,
    ) -> Self {
        let caller = Caller::new(address, principal, true);
        let end = open.map(|open| {
            let end = Box::pin(open.end.clone().cancelled_owned());
            (open, end)
        });
        Self { end, ..Self::new(Either::Right(Box::new(io)), caller) }
    }

    fn new(io: Io, caller: Caller) -> Self {
        Self {
            io,
            caller,
            early: Vec::new(),
            outbox: None,
            end: None,
            cut: None,
            deadline: None,
            slot: None,
            read_pause: None,
            burst_bytes: 0,
        }
    }

    /// A connection that this process has accepted.
    pub(crate) fn accepted(mut self, slot: Option<Slot>, patience: Patience) -> Self {
        if let Some(Slot::Spare(spare)) = &slot {
            self.caller.spare = Some(spare.end.clone());
        }
        let time = match patience {
            Patience::ForPreface => PREFACE_TIMEOUT,
            Patience::Always(time) => time,
        };
        let sleep = Box::pin(tokio::time::sleep(time));
        let deadline =
            Some(Deadline { sleep, patience, missing: PREFACE.len(), busy: Arc::default() });
        Self { deadline, slot, ..self }
    }

    pub(crate) fn cut_by(self, cut: Option<CancellationToken>) -> Self {
        Self { cut: cut.map(|cut| Box::pin(cut.cancelled_owned())), ..self }
    }

    /// Makes writes wait for the network instead of filling the system's buffer. That is only an optimization.
    pub(crate) fn keep_send_queue_short(&mut self) {
        self.outbox = None;
        #[cfg(target_os = "linux")]
        if let Socket::Left(tcp) = match &self.io {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_ref().0,
        } {
            socket2::SockRef::from(tcp).set_tcp_notsent_lowat(16 << 10).ok();
        }
    }

    /// The other end.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// For a port that closes idle connections.
    pub fn activity(&self) -> Activity {
        Activity(self.deadline.as_ref().map(|it| Arc::downgrade(&it.busy)).unwrap_or_default())
    }

    /// Waits for the first bytes of the server. Until then, it may still refuse this process's
    /// certificate, and a request that was already sent would have an unknown outcome.
    pub(crate) async fn wait_for_server(&mut self) -> io::Result<()> {
        let mut early = vec![0; FIRST_READ_BYTES];
        let length = self.read(&mut early).await?;
        if length == 0 {
            let text = "the server closed the connection";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        }
        early.truncate(length);
        self.early = early;
        Ok(())
    }

    fn check_cut(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.cut.as_mut().is_some_and(|cut| cut.as_mut().poll(context).is_ready()) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server has stopped"));
        }
        Ok(())
    }

    /// Fails if the connection was cut, or is a spare one that must be closed.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.check_cut(context)?;
        if let Some(Slot::Spare(spare)) = &mut self.slot
            && spare.poll_end(context).is_ready()
        {
            let text = "there are too many connections";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, text));
        }
        Ok(())
    }

    /// See [`QUEUED_TASKS_MAX`].
    fn poll_read_pause(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.slot.is_none() || self.caller.is_urgent.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }
        if BURST_BYTES_MAX <= self.burst_bytes {
            self.burst_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let is_busy = || QUEUED_TASKS_MAX < Handle::current().metrics().global_queue_depth();
        if self.read_pause.is_none() && is_busy() {
            self.read_pause = Some(Box::pin(tokio::time::sleep(READ_PAUSE)));
        }
        if let Some(pause) = &mut self.read_pause {
            ready!(pause.as_mut().poll(context));
            self.read_pause = None;
        }
        Poll::Ready(())
    }

    /// Ready when the peer's certificate is no longer valid.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match &mut self.end {
            Some((open, _)) if open.end.is_cancelled() => Poll::Ready(()),
            Some((_, end)) => end.as_mut().poll(context),
            None => Poll::Pending,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.early.is_empty() {
            let length = this.early.len().min(buffer.remaining());
            buffer.put_slice(&this.early[..length]);
            this.early.drain(..length);
            return Poll::Ready(Ok(()));
        }
        this.check_open(context)?;
        if this.poll_end(context).is_ready() {
            let text = "the certificate of the other end is no longer valid";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, text)));
        }
        let read = this.poll_read_socket(context, buffer);
        if let (Poll::Pending, Some(outbox)) = (&read, &mut this.outbox) {
            outbox.begin_turn(&mut this.io, context)?;
        }
        read
    }
}

impl Connection {
    fn poll_read_socket(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_read_pause(context));
        let filled = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(context, buffer);
        let bytes = &buffer.filled()[filled..];
        self.caller.motion.count(bytes.len());
        self.burst_bytes =
            if read.is_ready() { self.burst_bytes.saturating_add(bytes.len()) } else { 0 };
        let Some(deadline) = &mut self.deadline else { return read };
        if read.is_pending() {
            ready!(deadline.poll_end(context));
            let text = "the caller sent no request";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, text)));
        }
        if deadline.missing == PREFACE.len() && bytes.starts_with(PREFACE) {
            self.outbox = Some(Outbox::default());
        }
        if deadline.is_met(bytes.len()) {
            self.deadline = None;
        }
        read
    }
}

impl Deadline {
    /// Ready when the connection has been idle for too long.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.sleep.as_mut().poll(context));
        if Arc::strong_count(&self.busy) > 1 {
            self.extend();
        }
        self.sleep.as_mut().poll(context)
    }

    /// Starts the time of an idle connection again.
    fn extend(&mut self) {
        if let Patience::Always(time) = self.patience {
            self.sleep.as_mut().reset(Instant::now() + time);
        }
    }

    /// Whether the connection needs no deadline any more, after it received `bytes`.
    fn is_met(&mut self, bytes: usize) -> bool {
        self.missing = self.missing.saturating_sub(bytes);
        match self.patience {
            Patience::ForPreface => self.missing == 0,
            Patience::Always(_) => {
                self.extend();
                false
            }
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_cut(context)?;
        match &mut this.outbox {
            Some(outbox) => outbox.poll_flush(&mut this.io, context),
            None => Pin::new(&mut this.io).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_cut(context)?;
        if let Some(outbox) = &mut this.outbox {
            ready!(outbox.poll_send(&mut this.io, context))?;
        }
        Pin::new(&mut this.io).poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_open(context)?;
        let written = ready!(match &mut this.outbox {
            Some(outbox) => outbox.poll_write(&mut this.io, context, buffers),
            None => Pin::new(&mut this.io).poll_write_vectored(context, buffers),
        })?;
        this.caller.motion.count(written);
        if let Some(deadline) = &mut this.deadline {
            deadline.extend();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
