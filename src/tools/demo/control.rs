//! The control protocol of a running demo: JSON lines over a unix socket.
//!
//! Requests and replies are one line each, in order. Only the user who owns the socket can connect.
//!
//! Invariants:
//! * An invalid line, or one longer than [`MAX_LINE_BYTES`], gets an error reply.
//! * `stop` gets its reply immediately, but its connection stays open until the demo has ended, so
//!   that the caller can wait for the end.
//!
//! Not here: the execution of requests (`demo`), the location of the socket (`registry`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::latency::{LatencyError, parse_round_trip};
use crate::network::{DirectedLinkStatus, Partition};
use crate::rate::Rate;

/// Maximum size of a request or reply.
pub const MAX_LINE_BYTES: u64 = 1 << 20;

const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A request to a running demo. The comments are the help of `tombolo demo`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, clap::Subcommand)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Return the state of nodes and network.
    #[command(skip)]
    Status,
    /// Partition two regions from each other.
    Partition {
        /// One region, such as us.
        a: String,
        /// The other region, such as eu.
        b: String,
        #[serde(rename = "cut", default)]
        #[command(flatten)]
        partition: Partition,
    },
    /// Partition one region from all others.
    Isolate {
        /// The region, such as eu.
        region: String,
        #[serde(rename = "cut", default)]
        #[command(flatten)]
        partition: Partition,
    },
    /// End all partitions.
    Heal,
    /// Kill a node with SIGKILL.
    Kill {
        /// The node, by its name in `demo status`, such as us-1.
        node: String,
    },
    /// Restart a node, and wait until it is ready.
    Restart {
        /// The node, by its name in `demo status`, such as us-1.
        node: String,
    },
    /// Kill all nodes in a zone of a region with SIGKILL.
    KillZone {
        /// The region, such as us.
        region: String,
        /// The zone, one of those that the demo got with --zones.
        zone: String,
    },
    /// Restart all nodes in a zone of a region, and wait until they are ready.
    RestartZone {
        /// The region, such as us.
        region: String,
        /// The zone, one of those that the demo got with --zones.
        zone: String,
    },
    /// Freeze a node with SIGSTOP.
    Pause {
        /// The node, by its name in `demo status`, such as us-1.
        node: String,
    },
    /// Resume a frozen node.
    Resume {
        /// The node, by its name in `demo status`, such as us-1.
        node: String,
    },
    /// Set the round-trip time between two regions.
    Latency {
        /// One region, such as us.
        a: String,
        /// The other region, such as eu.
        b: String,
        /// For example 80ms.
        #[arg(id = "round_trip", value_name = "ROUND_TRIP", value_parser = parse_milliseconds)]
        round_trip_ms: u64,
    },
    /// Limit the rate of each direction between two regions.
    Rate {
        /// One region, such as us.
        a: String,
        /// The other region, such as eu.
        b: String,
        /// Bits per second, such as 500kbit or 4Mbit, or `off` for no limit.
        #[serde(rename = "bits_per_second")]
        rate: Rate,
    },
    /// Stop the demo.
    Stop,
}

fn parse_milliseconds(text: &str) -> Result<u64, LatencyError> {
    Ok(u64::try_from(parse_round_trip(text)?.as_millis()).unwrap_or(u64::MAX))
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub enum Reply {
    /// The request succeeded.
    Done { message: String },
    /// The reply to [`Request::Status`].
    Status(Status),
    /// The request failed. For an unknown name, `message` lists the valid ones.
    Error { message: String },
}

/// The state of a demo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub cluster_id: String,
    pub data_dir: String,
    /// Time since the start.
    pub up_seconds: u64,
    /// Ordered by region.
    pub nodes: Vec<NodeStatus>,
    /// Ordered by name.
    pub network: Vec<DirectedLinkStatus>,
}

/// The state of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// For example `us-2`.
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// `up`, `down`, `paused` or `crashed`.
    pub state: String,
    /// `None` if the process is not running.
    pub pid: Option<u32>,
    pub client: String,
}

/// Executes requests.
pub trait Handler: Send + Sync + 'static {
    /// Executes one request. Failures are returned as [`Reply::Error`].
    fn handle(&self, request: Request) -> impl Future<Output = Reply> + Send;
}

/// Binds the control socket, replacing the stale socket of an earlier demo.
///
/// # Errors
/// [`io::ErrorKind::AddrInUse`] if a demo is serving it, or any other I/O error.
pub async fn bind(path: &Path) -> io::Result<UnixListener> {
    match UnixStream::connect(path).await {
        Ok(_) => {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "a demo is already running here"));
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path)?;
        }
        // The socket does not exist, or `bind` will report the error.
        Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(path, owner_only)?;
    Ok(listener)
}

/// Serves connections until `stop` is cancelled; [`Request::Stop`] cancels it.
///
/// Open connections end when their peers close them, or when the caller cancels `stopped` after the
/// shutdown.
pub async fn serve(
    listener: UnixListener,
    handler: Arc<impl Handler>,
    stop: CancellationToken,
    stopped: CancellationToken,
) {
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, _)) => {
                let connection = handle_connection(stream, Arc::clone(&handler), stop.clone());
                let stopped = stopped.clone();
                tokio::spawn(async move { stopped.run_until_cancelled(connection).await });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a control connection, retrying");
                stop.run_until_cancelled(tokio::time::sleep(ACCEPT_RETRY)).await;
            }
        }
    }
}

async fn handle_connection(
    stream: UnixStream,
    handler: Arc<impl Handler>,
    stop: CancellationToken,
) {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    loop {
        let (reply, is_stop) = match read_line(&mut read).await {
            Ok(None) => return,
            Ok(Some(line)) => match serde_json::from_str(&line) {
                Ok(Request::Stop) => (Reply::Done { message: "the demo is stopping".into() }, true),
                Ok(request) => (handler.handle(request).await, false),
                Err(error) => {
                    (Reply::Error { message: format!("invalid request: {error}") }, false)
                }
            },
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let reply = Reply::Error { message: error.to_string() };
                // The start of the next request is unknown.
                write_line(&mut write, &reply).await.ok();
                return;
            }
            Err(_) => return,
        };
        if write_line(&mut write, &reply).await.is_err() && !is_stop {
            return;
        }
        if is_stop {
            stop.cancel();
            std::future::pending::<()>().await;
        }
    }
}

/// Sends one request to the demo at `path`; for `stop`, waits until the demo has ended.
///
/// # Errors
/// Any I/O error; [`io::ErrorKind::InvalidData`] for an invalid reply.
pub async fn call(path: &Path, request: &Request) -> io::Result<Reply> {
    let (read, mut write) = UnixStream::connect(path).await?.into_split();
    let mut read = BufReader::new(read);
    write_line(&mut write, request).await?;
    let line = read_line(&mut read).await?;
    let line = line.ok_or_else(|| {
        io::Error::new(io::ErrorKind::UnexpectedEof, "the demo ended before it replied")
    })?;
    let reply = serde_json::from_str(&line).map_err(invalid)?;
    if *request == Request::Stop {
        // A connection reset also means that the demo has ended.
        read.read_to_end(&mut Vec::new()).await.ok();
    }
    Ok(reply)
}

async fn write_line(
    write: &mut (impl AsyncWriteExt + Unpin),
    line: &impl Serialize,
) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    write.write_all(&bytes).await
}

/// Reads a line, without its newline. `None` at the end of the stream.
async fn read_line(read: &mut (impl AsyncBufReadExt + Unpin)) -> io::Result<Option<String>> {
    let mut bytes = Vec::new();
    read.take(MAX_LINE_BYTES).read_until(b'\n', &mut bytes).await?;
    match bytes.pop() {
        None => Ok(None),
        Some(b'\n') => String::from_utf8(bytes).map(Some).map_err(invalid),
        Some(_) => Err(invalid("the line is incomplete or longer than 1 MiB")),
    }
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    const TIMEOUT: Duration = Duration::from_secs(20);

    struct Echo;

    impl Handler for Echo {
        async fn handle(&self, request: Request) -> Reply {
            match request {
                Request::Kill { node } if node == "us-9" => {
                    Reply::Error { message: "no node `us-9`; the nodes are us-1".into() }
                }
                request => Reply::Done { message: format!("{request:?}") },
            }
        }
    }

    struct TestServer {
        directory: tempfile::TempDir,
        shutdown: CancellationToken,
        stopped: CancellationToken,
    }

    impl TestServer {
        fn path(&self) -> std::path::PathBuf {
            self.directory.path().join("control.sock")
        }
    }

    async fn server() -> TestServer {
        let server = TestServer {
            directory: tempfile::tempdir().unwrap(),
            shutdown: CancellationToken::new(),
            stopped: CancellationToken::new(),
        };
        let listener = bind(&server.path()).await.unwrap();
        tokio::spawn(serve(
            listener,
            Arc::new(Echo),
            server.shutdown.clone(),
            server.stopped.clone(),
        ));
        server
    }

    #[tokio::test]
    async fn a_request_reaches_the_handler_and_returns_its_reply() {
        let server = server().await;
        let request = Request::Partition {
            a: "us".into(),
            b: "eu".into(),
            partition: Partition { one_way: true, reset: false },
        };

        let reply = timeout(TIMEOUT, call(&server.path(), &request)).await.unwrap().unwrap();

        assert_eq!(reply, Reply::Done { message: format!("{request:?}") });
    }

    #[tokio::test]
    async fn errors_of_the_handler_are_returned() {
        let server = server().await;

        let request = Request::Kill { node: "us-9".into() };
        let reply = timeout(TIMEOUT, call(&server.path(), &request)).await.unwrap().unwrap();

        let Reply::Error { message } = reply else { panic!("{reply:?}") };
        assert!(message.contains("the nodes are us-1"));
    }

    #[tokio::test]
    async fn an_invalid_request_gets_an_error_and_keeps_the_connection() {
        let server = server().await;
        let (read, mut write) = UnixStream::connect(server.path()).await.unwrap().into_split();
        let mut lines = BufReader::new(read).lines();

        for (line, expected) in [
            ("hello", "invalid request"),
            (r#"{"verb":"explode"}"#, "unknown variant"),
            (r#"{"verb":"kill"}"#, "missing field `node`"),
            (r#"{"verb":"heal"}"#, "Heal"),
        ] {
            write.write_all(format!("{line}\n").as_bytes()).await.unwrap();
            let reply = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
            assert!(reply.contains(expected), "{line}: {reply}");
        }
    }

    #[tokio::test]
    async fn an_overlong_line_is_rejected() {
        let server = server().await;
        let (read, mut write) = UnixStream::connect(server.path()).await.unwrap().into_split();
        let mut lines = BufReader::new(read).lines();

        let too_long = vec![b'x'; usize::try_from(MAX_LINE_BYTES).unwrap() + 1];
        // The server may close the connection before it has read everything.
        write.write_all(&too_long).await.ok();

        let reply = timeout(TIMEOUT, lines.next_line()).await.unwrap();
        assert!(reply.is_err() || reply.unwrap().unwrap().contains("longer than"));
    }

    #[tokio::test]
    async fn the_connection_of_a_stop_request_is_closed_after_the_shutdown() {
        let server = server().await;
        let (read, mut write) = UnixStream::connect(server.path()).await.unwrap().into_split();
        let mut lines = BufReader::new(read).lines();

        write_line(&mut write, &Request::Stop).await.unwrap();

        let reply = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        assert!(reply.contains("stopping"), "{reply}");
        timeout(TIMEOUT, server.shutdown.cancelled()).await.unwrap();
        assert!(timeout(Duration::from_millis(50), lines.next_line()).await.is_err());

        server.stopped.cancel();
        assert_eq!(timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap(), None);
    }

    #[tokio::test]
    async fn a_stale_socket_is_replaced_but_not_one_in_use() {
        let server = server().await;
        let in_use = bind(&server.path()).await.unwrap_err();
        assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control.sock");
        drop(bind(&path).await.unwrap());
        bind(&path).await.unwrap();
    }

    #[test]
    fn the_encoding_of_requests_is_stable() {
        let json = |request: &Request| serde_json::to_string(request).unwrap();

        assert_eq!(json(&Request::Heal), r#"{"verb":"heal"}"#);
        assert_eq!(
            json(&Request::Latency { a: "us".into(), b: "eu".into(), round_trip_ms: 80 }),
            r#"{"verb":"latency","a":"us","b":"eu","round_trip_ms":80}"#
        );
        assert_eq!(
            json(&Request::Rate { a: "us".into(), b: "eu".into(), rate: "4Mbit".parse().unwrap() }),
            r#"{"verb":"rate","a":"us","b":"eu","bits_per_second":4000000}"#
        );
        assert_eq!(
            serde_json::from_str::<Request>(r#"{"verb":"isolate","region":"eu"}"#).unwrap(),
            Request::Isolate { region: "eu".into(), partition: Partition::default() }
        );
    }
}
