//! Pipes that nobody reads or writes stop neither a node nor the reaction to a signal.

use std::{
    io::{PipeReader, PipeWriter, Read as _, Write as _, pipe},
    process::Stdio,
};

use rustix::{
    fs::{OFlags, fcntl_setfl},
    process::{Pid, Signal, kill_process},
};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tombolo_client::Client;
use tombolo_testing::{
    SMALL_FILES, connect, demo_ports, in_time, metric_at, port_after, server_ports, tombolo,
    wait_until,
};

const INTERRUPTED: Option<i32> = Some(130);

/// A command whose streams the test can replace by pipes.
fn silent(arguments: &[&str]) -> Command {
    let mut command = tombolo("").args(arguments).into_command();
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// A pipe in which the next write waits, for as long as the reader exists.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

async fn exit_code(process: &mut Child) -> Option<i32> {
    in_time("the process exits", process.wait()).await.unwrap().code()
}

async fn exit_code_after(signal: Signal, process: &mut Child) -> Option<i32> {
    let id = Pid::from_raw(process.id().expect("it runs").cast_signed()).unwrap();
    kill_process(id, signal).unwrap();
    exit_code(process).await
}

/// A server whose log goes to a given stream.
struct PipedServer {
    process: Child,
    client: Client,
    endpoint: String,
    http: String,
    dir: TempDir,
}

impl PipedServer {
    async fn start(stderr: impl Into<Stdio>) -> Self {
        let (dir, ports) = (TempDir::new().unwrap(), server_ports());
        let (endpoint, http) = (ports.to_string(), port_after(ports, 3));
        let mut server = silent(&["server", "--listen", &endpoint, "--shards", "1"]);
        server.args(SMALL_FILES).arg("--data-dir").arg(dir.path().join("data"));
        let process = server.stderr(stderr).spawn().unwrap();
        let client = connect(vec![endpoint.clone()]).await;
        Self { process, client, endpoint, http, dir }
    }

    /// Makes the node log a line of 4 KB.
    async fn log_a_long_line(&self) {
        let filter = format!("info,{}=info", "a".repeat(4000));
        let request = tombolo_demo::http::Request::put("/admin/log-filter").body(filter).unwrap();
        let security = Default::default();
        let response = tombolo_demo::http::send(&self.http, &security, request);
        let response = in_time("the node responds", response).await.unwrap();
        assert_eq!(response.status(), 200, "{}", response.body());
    }
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_whose_log_is_not_read_drops_lines_and_serves_and_stops() {
        let (_unread, stderr) = pipe().unwrap();
        let mut server = PipedServer::start(stderr).await;
        // More than the pipe and the node buffer.
        for _ in 0..300 {
            server.log_a_long_line().await;
        }
        assert!(metric_at(&server.http, "tombolo_log_lines_dropped_total").await > 0.0);
        server.client.namespace("default").put("k", "v").await.unwrap();
        assert_eq!(exit_code_after(Signal::TERM, &mut server.process).await, Some(0));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_cannot_start_exits_although_its_log_is_not_read() {
        let dir = TempDir::new().unwrap();
        let taken = std::net::TcpListener::bind(server_ports()).unwrap();
        let address = taken.local_addr().unwrap().to_string();
        for (arguments, code) in [(["--listen", &address], 1), (["--set", "unknown=1"], 78)] {
            let (_unread, stderr) = full_pipe();
            let mut server = silent(&["server", "--data-dir"]);
            let mut server = server.arg(dir.path()).args(arguments).stderr(stderr).spawn().unwrap();
            assert_eq!(exit_code(&mut server).await, Some(code), "{arguments:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_command_whose_output_is_not_read_reacts_to_signals() {
        let server = PipedServer::start(Stdio::null()).await;
        // More than a pipe buffers.
        server.client.namespace("default").put("k", vec![b'v'; 500_000]).await.unwrap();
        let position = server.dir.path().join("position");
        let position = position.to_str().unwrap();
        let watch = ["watch", "--snapshot", "--accept=loss", "--position-file", position];
        for (arguments, signal) in [
            (&["scan"][..], Signal::INT),
            (&["get", "k"], Signal::INT),
            (&["dump"], Signal::INT),
            (&watch, Signal::INT),
            (&watch, Signal::TERM),
        ] {
            let ((mut reader, stdout), (_unread, stderr)) = (pipe().unwrap(), full_pipe());
            let mut command = silent(arguments);
            command.args(["-e", &server.endpoint]).stdout(stdout).stderr(stderr);
            let mut process = command.spawn().unwrap();
            drop(command);
            reader.read_exact(&mut [0; 10_000]).unwrap();
            assert_eq!(exit_code_after(signal, &mut process).await, INTERRUPTED, "{arguments:?}");
        }
        // The saved position does not cover the value, which was not written completely.
        let resumed = tombolo("").args(watch).words("--limit 1 -o raw").at(&server.endpoint);
        assert_eq!(resumed.await.succeeds(), "k\n");

        let named = server.dir.path().join("pipe");
        assert!(Command::new("mkfifo").arg(&named).status().await.unwrap().success());
        let mut dump = silent(&["dump", "-e", &server.endpoint]).arg(&named).spawn().unwrap();
        let mut reader = std::fs::File::open(&named).unwrap();
        reader.read_exact(&mut [0; 10_000]).unwrap();
        assert_eq!(exit_code_after(Signal::INT, &mut dump).await, INTERRUPTED);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_load_that_waits_for_its_input_reacts_to_a_signal() {
        let server = PipedServer::start(Stdio::null()).await;
        let (stdin, mut input) = pipe().unwrap();
        let mut load = silent(&["load", "-", "--format", "tsv", "-e", &server.endpoint]);
        let mut load = load.stdin(stdin).spawn().unwrap();
        input.write_all(b"k1\tvalue\n").unwrap();
        let keys = server.client.namespace("default");
        let is_loaded = async || keys.get("k1").await.unwrap().value().is_some();
        wait_until("the record is loaded", is_loaded).await;
        assert_eq!(exit_code_after(Signal::INT, &mut load).await, INTERRUPTED);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_demo_whose_output_is_not_read_reacts_to_a_signal() {
        let (dir, runtime_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let (_unread, stdout) = full_pipe();
        let mut demo = silent(&["demo", "--regions", "us", "--nodes", "1", "--data-dir"]);
        demo.arg(dir.path()).args(["--base-port", &demo_ports().to_string()]);
        demo.env("XDG_RUNTIME_DIR", runtime_dir.path()).stdout(stdout);
        let mut demo = demo.spawn().unwrap();
        // The demo prints its first line before the node has got this far.
        let has_started = async || {
            let mut nodes = std::fs::read_dir(dir.path()).unwrap().flatten();
            nodes.any(|node| node.path().join("data/audit").exists())
        };
        wait_until("the node has started", has_started).await;
        assert_eq!(exit_code_after(Signal::TERM, &mut demo).await, INTERRUPTED);
    }
}
