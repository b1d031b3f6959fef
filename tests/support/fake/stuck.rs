//! Nodes of the fake region that neither reply nor refuse, or are behind a slow link.

use super::Region;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

/// Stops a node as SIGSTOP does: its connections stay open, and new ones are accepted.
pub struct Switch(watch::Sender<Passage>, Arc<AtomicUsize>);

/// Which connections carry data.
#[derive(Default)]
struct Passage {
    is_stopped: bool,
    /// Connections from an earlier era are dead.
    era: u32,
}

impl Switch {
    /// The bytes that have passed, in both directions.
    pub fn bytes(&self) -> usize {
        self.1.load(Ordering::Relaxed)
    }

    pub fn stop(&self) {
        self.0.send_modify(|it| it.is_stopped = true);
    }

    pub fn resume(&self) {
        self.0.send_modify(|it| it.is_stopped = false);
    }

    /// Silences the open connections forever, as a NAT does. New ones work.
    pub fn forget_connections(&self) {
        self.0.send_modify(|it| it.era += 1);
    }
}

/// An address that drops the packets of new connections: a listener with a full backlog.
pub struct BlackHole {
    pub address: String,
    _listener: TcpListener,
    _backlog: Vec<TcpStream>,
}

impl BlackHole {
    pub async fn new() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bound");
        let listener = socket.listen(1).expect("listening");
        let address = listener.local_addr().expect("bound").to_string();
        let mut backlog = Vec::new();
        for _ in 0..4 {
            let connect = TcpStream::connect(&address);
            let connected = tokio::time::timeout(Duration::from_millis(50), connect).await;
            backlog.extend(connected.ok().and_then(Result::ok));
        }
        Self { address, _listener: listener, _backlog: backlog }
    }
}

impl Region {
    /// Changes the address that the topology has for a node.
    pub fn advertise(&self, node: usize, address: &str) {
        address.clone_into(&mut self.state.lock().addresses[node - 1]);
    }

    /// Moves a node behind a proxy that can be stopped.
    pub async fn add_switch(&mut self, node: usize) -> Switch {
        self.add_proxy(node, Duration::ZERO).await
    }

    /// Like [`Self::add_switch`], with a limit for each direction of each connection.
    pub async fn add_slow_switch(&mut self, node: usize, bytes_per_second: u32) -> Switch {
        self.add_proxy(node, Duration::from_secs(1) / bytes_per_second).await
    }

    async fn add_proxy(&mut self, node: usize, per_byte: Duration) -> Switch {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("bound").to_string();
        self.advertise(node, &address);
        let target = std::mem::replace(&mut self.addresses[node - 1], address);
        let (switch, passage) = watch::channel(Passage::default());
        let switch = Switch(switch, Arc::default());
        let bytes = switch.1.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(&target).await.expect("connected");
                let (client, server) = (client.into_split(), server.into_split());
                tokio::spawn(copy(client.0, server.1, passage.clone(), per_byte, bytes.clone()));
                tokio::spawn(copy(server.0, client.1, passage.clone(), per_byte, bytes.clone()));
            }
        });
        switch
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut passage: watch::Receiver<Passage>,
    per_byte: Duration,
    bytes: Arc<AtomicUsize>,
) {
    let era = passage.borrow().era;
    let mut buffer = vec![0; 1 << 14];
    while let Ok(length @ 1..) = from.read(&mut buffer).await
        && passage.wait_for(|it| !it.is_stopped && it.era == era).await.is_ok()
        && to.write_all(&buffer[..length]).await.is_ok()
    {
        bytes.fetch_add(length, Ordering::Relaxed);
        if !per_byte.is_zero() {
            tokio::time::sleep(per_byte * u32::try_from(length).expect("small")).await;
        }
    }
}
