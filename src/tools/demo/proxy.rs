//! The fault proxy: forwards TCP connections between regions, with delays, rates and partitions.
//!
//! A connection uses two [`DirectedLink`]s, one for requests and one for replies. Each has its own
//! delay and [`Mode`], which may change while the connection is open, so one-way partitions and
//! asymmetric latencies need no special case.
//!
//! Each chunk is queued until it is due. So latency does not limit bandwidth: many chunks are in
//! transit at once, as on a real network. A link may have a rate, which all its connections share. It then queues
//! at most [`QUEUE_TIME`] of data, and the rest waits in the senders.
//!
//! Invariants:
//! * The data of a connection arrives in order, even if the delay shrinks while some is queued.
//! * A connection queues at most [`QUEUE_BYTES`] in each direction, including overhead. Beyond
//!   that, the proxy stops reading, which applies backpressure to the sender.
//! * When a partition ends, all connections that it affected are reset, so that both ends reconnect
//!   at once. A partition never leaves a gap in a byte stream.
//!
//! The TCP handshake is not delayed, only data is. Not here: the set of links (`network`).

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum amount of data queued by a connection in one direction, including overhead. At a one-way
/// delay of 40 ms, this allows 100 MB/s.
pub const QUEUE_BYTES: u32 = 4 << 20;

/// How much data a link with a rate queues, as the time that it needs to send it.
pub const QUEUE_TIME: Duration = Duration::from_millis(100);

const CHUNK_BYTES: u32 = 64 << 10;
/// A link with a rate carries chunks of a hundredth of a second, and of at least one packet.
const PACKET_BYTES: usize = 1448;
/// Overhead charged per chunk, so that many tiny chunks are bounded, too.
const CHUNK_OVERHEAD: u32 = 256;
/// Maximum amount of data read from a blocked connection.
const BLOCKED_BYTES_MAX: usize = 64 << 10;
/// Pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// How a link treats data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Delivers it after the delay.
    Pass,
    /// Drops it silently, like an unplugged cable.
    Blackhole,
    /// Resets all connections, old and new, like a firewall.
    Reset,
}

#[derive(Clone, Copy, Debug)]
struct Settings {
    delay: Duration,
    bits_per_second: Option<NonZeroU64>,
    mode: Mode,
    /// Incremented when all open connections must end.
    epoch: u64,
}

/// The simulated link from one region to another. Clones share state.
#[derive(Clone, Debug)]
pub struct DirectedLink(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: watch::Sender<Settings>,
    /// When a link with a rate has sent all that it has queued. Connections take turns at this lock.
    free_at: Mutex<Instant>,
    delivered: AtomicU64,
    queued: AtomicU64,
    connections: AtomicU64,
    resets: AtomicU64,
}

impl DirectedLink {
    /// Creates a link with this one-way delay.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self(Arc::new(Shared {
            settings: watch::Sender::new(Settings {
                delay,
                bits_per_second: None,
                mode: Mode::Pass,
                epoch: 0,
            }),
            free_at: Mutex::new(Instant::now()),
            delivered: AtomicU64::new(0),
            queued: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            resets: AtomicU64::new(0),
        }))
    }

    /// Changes the delay of data sent from now on.
    pub fn set_delay(&self, delay: Duration) {
        self.0.settings.send_modify(|settings| settings.delay = delay);
    }

    /// Changes the rate of data sent from now on; `None` for no limit.
    pub fn set_rate(&self, bits_per_second: Option<NonZeroU64>) {
        self.0.settings.send_modify(|settings| settings.bits_per_second = bits_per_second);
    }

    /// Resets all open connections. New ones pass.
    pub fn reset(&self) {
        self.0.resets.fetch_add(self.connections(), Ordering::Relaxed);
        self.0.settings.send_modify(|settings| settings.epoch += 1);
    }

    /// The current rate, in bits per second.
    #[must_use]
    pub fn rate(&self) -> Option<NonZeroU64> {
        self.0.settings.borrow().bits_per_second
    }

    /// Waits for room in the queue. Returns when the last of `bytes` leaves it.
    async fn enqueue(&self, bytes: u64) -> Instant {
        let Some(rate) = self.rate() else { return Instant::now() };
        let mut free_at = self.0.free_at.lock().await;
        tokio::time::sleep(free_at.duration_since(Instant::now() + QUEUE_TIME)).await;
        let sending = Duration::from_nanos(bytes * 8_000_000_000 / rate);
        *free_at = Instant::now().max(*free_at) + sending;
        *free_at
    }

    /// Changes the mode. [`Mode::Blackhole`] stalls open connections, the other modes end them.
    pub fn set_mode(&self, mode: Mode) {
        self.0.settings.send_if_modified(|settings| {
            if settings.mode == mode {
                return false;
            }
            settings.mode = mode;
            if mode != Mode::Blackhole {
                settings.epoch += 1;
            }
            true
        });
    }

    /// The current one-way delay.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.0.settings.borrow().delay
    }

    /// The current mode.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.0.settings.borrow().mode
    }

    /// Bytes delivered since the start.
    #[must_use]
    pub fn delivered_bytes(&self) -> u64 {
        self.0.delivered.load(Ordering::Relaxed)
    }

    /// Bytes in transit.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.0.queued.load(Ordering::Relaxed)
    }

    /// Open connections that were opened from the sending region.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.0.connections.load(Ordering::Relaxed)
    }

    /// The connections from the sending region that [`reset`](Self::reset) has ended.
    #[must_use]
    pub fn resets(&self) -> u64 {
        self.0.resets.load(Ordering::Relaxed)
    }

    fn watch(&self) -> Watch {
        let mut changes = self.0.settings.subscribe();
        let epoch = changes.borrow_and_update().epoch;
        Watch { changes, epoch }
    }
}

/// A connection's subscription to the settings of a link.
#[derive(Clone)]
struct Watch {
    changes: watch::Receiver<Settings>,
    /// The epoch at the start of the connection.
    epoch: u64,
}

impl Watch {
    /// Waits until data may pass.
    async fn wait_until_open(&mut self) {
        if self.changes.wait_for(|settings| settings.mode == Mode::Pass).await.is_err() {
            // Unreachable: the connection keeps its link alive.
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this connection must be reset.
    async fn wait_until_reset(&mut self) {
        let initial = self.epoch;
        if self.changes.wait_for(|settings| settings.epoch != initial).await.is_err() {
            // Unreachable: the connection keeps its link alive.
            std::future::pending::<()>().await;
        }
    }
}

/// Forwards all connections from `listener` to `target`, until `shutdown` is cancelled.
///
/// On shutdown, the listener is closed and all connections are reset. Memory is bounded per
/// connection; the number of connections is not bounded.
pub async fn serve(
    listener: TcpListener,
    target: SocketAddr,
    outbound: DirectedLink,
    inbound: DirectedLink,
    shutdown: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((client, _)) => {
                let (outbound, inbound, shutdown) =
                    (outbound.clone(), inbound.clone(), shutdown.clone());
                connections.spawn(async move {
                    outbound.0.connections.fetch_add(1, Ordering::Relaxed);
                    let forwarding = forward(client, target, &outbound, &inbound);
                    shutdown.run_until_cancelled(forwarding).await;
                    outbound.0.connections.fetch_sub(1, Ordering::Relaxed);
                });
            }
            Err(error) => {
                tracing::warn!(%error, %target, "cannot accept a connection, retrying");
                shutdown.run_until_cancelled(tokio::time::sleep(ACCEPT_RETRY)).await;
            }
        }
    }
    connections.close();
    connections.wait().await;
}

/// Forwards one connection until either side closes it or a partition ends it.
async fn forward(
    mut client: TcpStream,
    target: SocketAddr,
    outbound: &DirectedLink,
    inbound: &DirectedLink,
) {
    // Subscribed before reading a mode, so that no change is missed.
    let (mut outbound_watch, mut inbound_watch) = (outbound.watch(), inbound.watch());
    let modes = [outbound.mode(), inbound.mode()];
    let mut server = None;
    let is_clean = tokio::select! {
        () = outbound_watch.wait_until_reset() => false,
        () = inbound_watch.wait_until_reset() => false,
        is_clean = async {
            if modes.contains(&Mode::Reset) {
                return false;
            }
            if modes.contains(&Mode::Blackhole) {
                return hold_open(&mut client).await;
            }
            let Ok(connected) = TcpStream::connect(target).await else { return false };
            forward_both(&mut client, server.insert(connected), outbound, inbound).await.is_ok()
        } => is_clean,
    };
    if !is_clean {
        // Fails only if the socket is already closed.
        client.set_zero_linger().ok();
        if let Some(server) = server {
            server.set_zero_linger().ok();
        }
    }
}

/// Keeps a connection open without a reply until the client closes it.
async fn hold_open(client: &mut TcpStream) -> bool {
    let mut buffer = vec![0; 4096];
    let mut discarded = 0;
    while discarded < BLOCKED_BYTES_MAX {
        match client.read(&mut buffer).await {
            Ok(0) => return true,
            Ok(read) => discarded += read,
            Err(_) => return false,
        }
    }
    std::future::pending().await
}

async fn forward_both(
    client: &mut TcpStream,
    server: &mut TcpStream,
    outbound: &DirectedLink,
    inbound: &DirectedLink,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (client_read, client_write) = client.split();
    let (server_read, server_write) = server.split();
    tokio::try_join!(
        forward_direction(client_read, server_write, outbound),
        forward_direction(server_read, client_write, inbound)
    )?;
    Ok(())
}

/// Data in transit. The last chunk is empty: the sender has closed its side.
struct Chunk {
    due: Instant,
    bytes: Bytes,
    reservation: Reservation,
}

/// A chunk's reservation in the queue, released on drop.
struct Reservation {
    _permit: OwnedSemaphorePermit,
    link: DirectedLink,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.link.0.queued.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Forwards data in one direction until the sender closes its side.
async fn forward_direction(
    from: ReadHalf<'_>,
    to: WriteHalf<'_>,
    link: &DirectedLink,
) -> io::Result<()> {
    // The chunks' permits bound the channel by bytes.
    let (sender, receiver) = mpsc::unbounded_channel();
    tokio::try_join!(read_into_queue(from, sender, link), write_from_queue(to, receiver, link))?;
    Ok(())
}

async fn read_into_queue(
    from: ReadHalf<'_>,
    queue: mpsc::UnboundedSender<Chunk>,
    link: &DirectedLink,
) -> io::Result<()> {
    let budget = Arc::new(Semaphore::new(QUEUE_BYTES as usize));
    let mut buffer = vec![0; CHUNK_BYTES as usize];
    loop {
        // Reserves a full chunk before reading, so that everything read fits into the queue.
        let Ok(mut permit) =
            Arc::clone(&budget).acquire_many_owned(CHUNK_BYTES + CHUNK_OVERHEAD).await
        else {
            return Ok(());
        };
        from.readable().await?;
        let hundredth = link.rate().and_then(|rate| usize::try_from(rate.get() / 800).ok());
        let length = hundredth.unwrap_or(usize::MAX).clamp(PACKET_BYTES, buffer.len());
        let read = match from.try_read(&mut buffer[..length]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            read => read?,
        };
        drop(permit.split(buffer.len() - read));
        let bytes = read as u64;
        link.0.queued.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation { _permit: permit, link: link.clone(), bytes };
        let chunk = Chunk {
            due: link.enqueue(bytes).await + link.delay(),
            bytes: Bytes::copy_from_slice(&buffer[..read]),
            reservation,
        };
        if queue.send(chunk).is_err() || read == 0 {
            return Ok(());
        }
    }
}

async fn write_from_queue(
    mut to: WriteHalf<'_>,
    mut queue: mpsc::UnboundedReceiver<Chunk>,
    link: &DirectedLink,
) -> io::Result<()> {
    let mut watch = link.watch();
    while let Some(Chunk { due, bytes, reservation }) = queue.recv().await {
        tokio::time::sleep_until(due).await;
        watch.wait_until_open().await;
        if bytes.is_empty() {
            return to.shutdown().await;
        }
        to.write_all(&bytes).await?;
        link.0.delivered.fetch_add(reservation.bytes, Ordering::Relaxed);
    }
    Ok(())
}

#[cfg(test)]
#[path = "proxy_tests.rs"]
mod tests;
