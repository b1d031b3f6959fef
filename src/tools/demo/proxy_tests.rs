//! The fault proxy, over real sockets.

use super::*;
use tokio::net::TcpSocket;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(20);

struct TestLink {
    address: SocketAddr,
    outbound: DirectedLink,
    inbound: DirectedLink,
    shutdown: CancellationToken,
    _port: TcpSocket,
}

impl Drop for TestLink {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// A port that refuses connections, and that a listener gets only by asking for its number.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

async fn start_link(target: SocketAddr, outbound: Duration, inbound: Duration) -> TestLink {
    let port = reserve_port();
    let address = port.local_addr().unwrap();
    let listener = TcpListener::bind(address).await.unwrap();
    let (outbound, inbound) = (DirectedLink::new(outbound), DirectedLink::new(inbound));
    let shutdown = CancellationToken::new();
    tokio::spawn(serve(listener, target, outbound.clone(), inbound.clone(), shutdown.clone()));
    TestLink { address, outbound, inbound, shutdown, _port: port }
}

/// A server that returns everything it receives.
async fn echo_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut read, mut write) = stream.split();
                tokio::io::copy(&mut read, &mut write).await.ok();
                write.shutdown().await.ok();
            });
        }
    });
    address
}

async fn ping(stream: &mut TcpStream, text: &[u8]) -> io::Result<Duration> {
    let sent = Instant::now();
    stream.write_all(text).await?;
    let mut reply = vec![0; text.len()];
    stream.read_exact(&mut reply).await?;
    assert_eq!(reply, text);
    Ok(sent.elapsed())
}

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

#[tokio::test]
async fn a_round_trip_includes_the_delays_of_both_directions() {
    let link = start_link(echo_server().await, millis(30), millis(50)).await;
    let mut stream = TcpStream::connect(link.address).await.unwrap();

    let took = timeout(TIMEOUT, ping(&mut stream, b"hello")).await.unwrap().unwrap();

    assert!(took >= millis(80), "{took:?}");
}

#[tokio::test]
async fn delay_does_not_limit_bandwidth_and_keeps_order() {
    // With one chunk of 64 KiB for each delay, the transfer could not end within the timeout.
    let link = start_link(echo_server().await, millis(1000), millis(1000)).await;
    let mut stream = TcpStream::connect(link.address).await.unwrap();
    let sent: Vec<u8> = (0u32..500_000).flat_map(u32::to_le_bytes).collect();

    let (mut read, mut write) = stream.split();
    let mut received = Vec::new();
    let both = async {
        tokio::join!(
            async {
                write.write_all(&sent).await.unwrap();
                write.shutdown().await.unwrap();
            },
            async { read.read_to_end(&mut received).await.unwrap() }
        )
    };
    timeout(TIMEOUT, both).await.unwrap();

    assert!(received == sent, "data was corrupted or reordered");
}

#[tokio::test]
async fn order_is_kept_when_the_delay_shrinks() {
    let link = start_link(echo_server().await, millis(200), Duration::ZERO).await;
    let mut stream = TcpStream::connect(link.address).await.unwrap();

    stream.write_all(b"first ").await.unwrap();
    timeout(TIMEOUT, async {
        while link.outbound.queued_bytes() == 0 && link.outbound.delivered_bytes() == 0 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
    link.outbound.set_delay(Duration::ZERO);
    stream.write_all(b"second").await.unwrap();

    let mut answer = [0; 12];
    timeout(TIMEOUT, stream.read_exact(&mut answer)).await.unwrap().unwrap();
    assert_eq!(&answer, b"first second");
}

#[tokio::test]
async fn connections_share_the_rate_of_a_link() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    link.outbound.set_rate(NonZeroU64::new(800_000));
    let (start, sent) = (Instant::now(), Vec::from_iter((0u32..4000).flat_map(u32::to_le_bytes)));

    let send = async || ping(&mut TcpStream::connect(link.address).await?, &sent).await;
    timeout(TIMEOUT, async { tokio::try_join!(send(), send()) }).await.unwrap().unwrap();

    assert!(start.elapsed() >= millis(320), "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_backlog_waits_in_its_sender_until_the_limit_ends_and_other_connections_pass() {
    const BACKLOG_BYTES: u64 = 2 << 20;
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    // The backlog would take minutes.
    link.outbound.set_rate(NonZeroU64::new(128_000));
    let (mut read, mut write) = TcpStream::connect(link.address).await.unwrap().into_split();
    tokio::spawn(async move {
        tokio::io::copy(&mut tokio::io::repeat(7).take(BACKLOG_BYTES), &mut write).await
    });
    timeout(TIMEOUT, read.read_u8()).await.unwrap().unwrap();

    let mut other = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut other, b"urgent")).await.unwrap().unwrap();
    assert!(link.outbound.queued_bytes() < CHUNK_BYTES.into());

    link.outbound.set_rate(None);
    let rest = timeout(TIMEOUT, tokio::io::copy(&mut read, &mut tokio::io::sink())).await;
    assert_eq!(rest.unwrap().unwrap(), BACKLOG_BYTES - 1);
}

#[tokio::test]
async fn a_reset_ends_old_connections_and_lets_new_ones_pass() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    let mut old = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut old, b"before")).await.unwrap().unwrap();

    link.outbound.reset();

    let ended = timeout(TIMEOUT, old.read_u8()).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    assert_eq!(link.outbound.resets(), 1);
    let mut new = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut new, b"after")).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_blackhole_stalls_connections_until_healing_resets_them() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    let mut old = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut old, b"before")).await.unwrap().unwrap();

    link.outbound.set_mode(Mode::Blackhole);
    link.inbound.set_mode(Mode::Blackhole);
    let mut new = TcpStream::connect(link.address).await.unwrap();
    for stream in [&mut old, &mut new] {
        assert!(
            timeout(millis(150), ping(stream, b"lost")).await.is_err(),
            "data passed a partition"
        );
    }

    link.outbound.set_mode(Mode::Pass);
    link.inbound.set_mode(Mode::Pass);
    for stream in [&mut old, &mut new] {
        let mut byte = [0];
        let ended = timeout(TIMEOUT, stream.read(&mut byte)).await.unwrap();
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
    let mut fresh = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut fresh, b"after")).await.unwrap().unwrap();
    assert_eq!(link.outbound.queued_bytes(), 0);
}

#[tokio::test]
async fn blocking_one_direction_does_not_affect_the_other() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    let mut stream = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut stream, b"before")).await.unwrap().unwrap();
    let delivered_before = link.outbound.delivered_bytes();

    link.inbound.set_mode(Mode::Blackhole);
    stream.write_all(b"request").await.unwrap();

    timeout(TIMEOUT, async {
        while link.outbound.delivered_bytes() < delivered_before + 7 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
    let mut byte = [0];
    assert!(timeout(millis(150), stream.read(&mut byte)).await.is_err(), "a reply passed");
}

#[tokio::test]
async fn reset_mode_ends_old_connections_and_rejects_new_ones() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    let mut old = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut old, b"before")).await.unwrap().unwrap();

    link.outbound.set_mode(Mode::Reset);

    let mut byte = [0];
    let ended = timeout(TIMEOUT, old.read(&mut byte)).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    let refused = timeout(TIMEOUT, async {
        let mut new = TcpStream::connect(link.address).await?;
        ping(&mut new, b"lost").await
    });
    assert!(refused.await.unwrap().is_err());
}

#[tokio::test]
async fn memory_is_bounded_when_the_receiver_does_not_read() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    let mut stream = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut stream, b"before")).await.unwrap().unwrap();
    link.outbound.set_mode(Mode::Blackhole);

    // More than the queue and the socket buffers can hold.
    let flood = vec![7; 256 << 20];
    let stuck = timeout(Duration::from_secs(2), stream.write_all(&flood)).await;

    assert!(stuck.is_err(), "the proxy accepted {} bytes", flood.len());
    assert!(link.outbound.queued_bytes() > 0);
    assert!(link.outbound.queued_bytes() <= u64::from(QUEUE_BYTES));
}

#[tokio::test]
async fn an_unreachable_target_resets_the_connection() {
    let closed = reserve_port();
    let link = start_link(closed.local_addr().unwrap(), Duration::ZERO, Duration::ZERO).await;

    let mut stream = TcpStream::connect(link.address).await.unwrap();
    let mut byte = [0];
    let ended = timeout(TIMEOUT, stream.read(&mut byte)).await.unwrap();

    assert!(ended.is_err(), "{ended:?}");
}

#[tokio::test]
async fn shutdown_ends_connections_and_frees_the_port() {
    let link = start_link(echo_server().await, Duration::ZERO, Duration::ZERO).await;
    let mut stream = TcpStream::connect(link.address).await.unwrap();
    timeout(TIMEOUT, ping(&mut stream, b"before")).await.unwrap().unwrap();

    link.shutdown.cancel();

    let mut byte = [0];
    let ended = timeout(TIMEOUT, stream.read(&mut byte)).await.unwrap();
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    timeout(TIMEOUT, async {
        while TcpListener::bind(link.address).await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
}
