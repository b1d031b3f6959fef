//! Waits until nodes are ready, by polling `/readyz`.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tombolo_client::ChannelSecurity;

use crate::http;
use crate::layout::{Layout, NodePlan};
use crate::processes::{Fleet, State, log_tail};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes that did not become ready, each with the reason and the end of its log.
#[derive(Debug)]
pub struct NotReadyError {
    nodes: Vec<(String, String, String)>,
}

impl fmt::Display for NotReadyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.nodes.iter().map(|(name, ..)| &**name).collect();
        write!(f, "not ready: {}", names.join(", "))?;
        for (name, reason, tail) in &self.nodes {
            write!(f, "\n{name}: {reason}")?;
            for line in tail.lines() {
                write!(f, "\n  | {line}")?;
            }
        }
        Ok(())
    }
}

impl std::error::Error for NotReadyError {}

/// Waits until `/readyz` of every node returns 200. Cancel safe.
///
/// # Errors
/// [`NotReadyError`], after `timeout` or as soon as a node's process ends.
pub async fn wait_ready(
    fleet: &Fleet,
    layout: &Layout,
    nodes: &[&NodePlan],
    timeout: Duration,
) -> Result<(), NotReadyError> {
    let deadline = Instant::now() + timeout;
    loop {
        let reasons = join_all(nodes.iter().map(|node| probe(fleet, layout, node))).await;
        let mut is_final = false;
        let mut not_ready = Vec::new();
        for (node, reason) in nodes.iter().zip(reasons) {
            if let Some((reason, final_reason)) = reason {
                is_final |= final_reason;
                not_ready.push((*node, reason));
            }
        }
        if not_ready.is_empty() {
            return Ok(());
        }
        if is_final || Instant::now() >= deadline {
            let nodes = not_ready
                .into_iter()
                .map(|(node, reason)| (node.name.clone(), reason, log_tail(&node.log_path())));
            return Err(NotReadyError { nodes: nodes.collect() });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reason why a node is not ready, and whether that is final; `None` if it is ready.
async fn probe(fleet: &Fleet, layout: &Layout, node: &NodePlan) -> Option<(String, bool)> {
    match fleet.state(&node.name) {
        Ok(State::Up { .. }) => {}
        Ok(State::Crashed { exit_status }) => {
            return Some((format!("the process ended: {exit_status}"), true));
        }
        Ok(state @ (State::Down | State::Paused { .. })) => {
            return Some((format!("the process is {}", state.name()), true));
        }
        Err(error) => return Some((error.to_string(), true)),
    }
    match get(node.http, "/readyz?verbose", &layout.security(&node.region)).await {
        Ok((200, _)) => None,
        Ok((status, body)) => {
            let body = body.trim();
            let body = if body.is_empty() { "no reason given" } else { body };
            Some((format!("/readyz returned {status}: {body}"), false))
        }
        Err(error) => Some((format!("http://{}/readyz: {error}", node.http), false)),
    }
}

/// Sends an HTTP GET; returns the status code and the body.
///
/// # Errors
/// [`io::ErrorKind::TimedOut`] after 2 s, and those of [`http::send`].
pub async fn get(
    address: SocketAddr,
    path: &str,
    security: &ChannelSecurity,
) -> io::Result<(u16, String)> {
    let response = timeout(PROBE_TIMEOUT, http::get(&address.to_string(), security, path))
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no reply in time"))??;
    Ok((response.status().as_u16(), response.into_body()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Shape;
    use crate::processes::ProcessSpec;
    use std::path::Path;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn fleet_and_layout(directory: &Path, script: &str, http: SocketAddr) -> (Fleet, Layout) {
        let shape = Shape {
            cluster_id: "demo".into(),
            regions: vec!["us".into()],
            nodes: 1,
            peer_nodes: None,
            zones: Vec::new(),
            shards: 1,
            base_port: 7101,
            secure: false,
            encrypts_files: false,
        };
        let mut layout = Layout::plan(directory, shape);
        layout.nodes[0].http = http;
        let spec = ProcessSpec {
            name: "us-1".into(),
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), script.into()],
            log: layout.nodes[0].log_path(),
            worker_threads: None,
        };
        (Fleet::new(vec![spec]).unwrap(), layout)
    }

    /// Serves `replies` in order, the last one repeatedly.
    async fn serve_replies(replies: &'static [&'static str]) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut served = 0;
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                if !stream.read(&mut request).await.is_ok_and(|read| read > 0) {
                    continue;
                }
                let reply = replies[served.min(replies.len() - 1)];
                stream.write_all(reply.as_bytes()).await.ok();
                served += 1;
            }
        });
        address
    }

    #[tokio::test]
    async fn waiting_ends_when_readyz_returns_200() {
        let directory = tempfile::tempdir().unwrap();
        let http = serve_replies(&[
            "HTTP/1.1 503 Service Unavailable\r\n\r\n[-]raft no leader",
            "HTTP/1.1 200 OK\r\n\r\nok",
        ])
        .await;
        let (fleet, layout) = fleet_and_layout(directory.path(), "exec sleep 1000", http);
        fleet.start_all().await.unwrap();

        let nodes: Vec<_> = layout.nodes.iter().collect();
        wait_ready(&fleet, &layout, &nodes, Duration::from_secs(20)).await.unwrap();

        fleet.kill_all().await.unwrap();
    }

    #[tokio::test]
    async fn a_node_that_is_not_ready_in_time_is_reported_with_its_reply_and_log() {
        let directory = tempfile::tempdir().unwrap();
        let http =
            serve_replies(&["HTTP/1.1 503 Service Unavailable\r\n\r\n[-]raft no leader"]).await;
        let script = "echo waiting for a vote; exec sleep 1000";
        let (fleet, layout) = fleet_and_layout(directory.path(), script, http);
        fleet.start_all().await.unwrap();
        let logged = async {
            while !log_tail(&layout.nodes[0].log_path()).contains("vote") {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        timeout(Duration::from_secs(60), logged).await.unwrap();

        let nodes: Vec<_> = layout.nodes.iter().collect();
        let error =
            wait_ready(&fleet, &layout, &nodes, Duration::from_millis(300)).await.unwrap_err();

        let text = error.to_string();
        assert!(text.starts_with("not ready: us-1\n"), "{text}");
        assert!(text.contains("503: [-]raft no leader"), "{text}");
        assert!(text.contains("| waiting for a vote"), "{text}");
        fleet.kill_all().await.unwrap();
    }

    #[tokio::test]
    async fn waiting_ends_when_the_process_ends() {
        let directory = tempfile::tempdir().unwrap();
        let http = serve_replies(&["HTTP/1.1 503 Service Unavailable\r\n\r\n"]).await;
        let script = "echo bad config; exit 1";
        let (fleet, layout) = fleet_and_layout(directory.path(), script, http);
        fleet.start_all().await.unwrap();

        let nodes: Vec<_> = layout.nodes.iter().collect();
        let waiting = wait_ready(&fleet, &layout, &nodes, Duration::from_secs(3600));
        let error = timeout(Duration::from_secs(60), waiting).await.unwrap().unwrap_err();

        assert!(error.to_string().contains("| bad config"), "{error}");
    }

    #[tokio::test]
    async fn a_reply_that_is_not_http_is_rejected() {
        let ask = async |reply| get(serve_replies(reply).await, "/", &Default::default()).await;
        assert!(ask(&[""]).await.is_err());
        assert!(ask(&["SSH-2.0 200\r\n\r\n"]).await.is_err());
        assert!(ask(&["HTTP/1.1 abc\r\n\r\n"]).await.is_err());
        assert_eq!(ask(&["HTTP/1.0 204 x\r\n\r\n"]).await.unwrap(), (204, String::new()));
    }
}
