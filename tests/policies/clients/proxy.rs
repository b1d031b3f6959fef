//! A proxy in front of a node's client port, which records requests and can go silent.

use std::sync::{Arc, Mutex, OnceLock};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tombolo_testing::free_address;

pub(super) struct Proxy {
    pub(super) address: String,
    pub(super) target: OnceLock<String>,
    /// Everything that clients have sent.
    received: Mutex<Vec<u8>>,
    /// The proxy goes silent after it has passed these bytes to the node.
    trigger: Mutex<Option<String>>,
    is_silent: watch::Sender<bool>,
}

impl Proxy {
    pub(super) async fn start() -> Arc<Self> {
        let address = free_address();
        let listener = TcpListener::bind(&address).await.expect("a free port");
        let proxy = Arc::new(Self {
            address,
            target: OnceLock::new(),
            received: Mutex::default(),
            trigger: Mutex::default(),
            is_silent: watch::Sender::new(false),
        });
        let shared = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(shared.clone().serve(client));
            }
        });
        proxy
    }

    pub(super) fn has_seen(&self, marker: &str) -> bool {
        memchr::memmem::find(&self.received.lock().unwrap(), marker.as_bytes()).is_some()
    }

    /// Lets the request with this marker reach the node, and nothing pass afterwards.
    pub(super) fn lose_reply_to(&self, marker: &str) {
        *self.trigger.lock().unwrap() = Some(marker.to_owned());
    }

    /// Ends the silence, and the connections that it has affected.
    pub(super) fn restore(&self) {
        self.is_silent.send_replace(false);
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        let mut node = TcpStream::connect(self.target.get().map_or("", String::as_str)).await?;
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        let mut is_silent = self.is_silent.subscribe();
        let (mut request, mut reply) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        while !*is_silent.borrow_and_update() {
            tokio::select! {
                biased;
                _ = is_silent.changed() => {}
                read = client.read(&mut request) => match read? {
                    0 => return Ok(()),
                    bytes => {
                        self.record(&request[..bytes]);
                        node.write_all(&request[..bytes]).await?;
                    }
                },
                read = node.read(&mut reply) => match read? {
                    0 => return Ok(()),
                    bytes => client.write_all(&reply[..bytes]).await?,
                },
            }
        }
        is_silent.wait_for(|is_silent| !is_silent).await.ok();
        Ok(())
    }

    fn record(&self, bytes: &[u8]) {
        self.received.lock().unwrap().extend_from_slice(bytes);
        if self.trigger.lock().unwrap().take_if(|marker| self.has_seen(marker)).is_some() {
            self.is_silent.send_replace(true);
        }
    }
}
