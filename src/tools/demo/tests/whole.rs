//! Complete demos, with a fake server.
//!
//! The fake server is this test executable, started by a shell script. It reads the node's
//! configuration and serves only `/readyz` and an echo service on the link port.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use clap::Parser;
use tombolo_demo::control::{Reply, Request, call};
use tombolo_demo::registry::{Registry, RunningDemo};
use tombolo_demo::{DemoArgs, Environment, run_in};
use tombolo_testing::{TIMEOUT, demo_ports, is_running, wait_until};

/// Environment variable: the configuration file of the fake server.
const FAKE_SERVER: &str = "DEMO_TEST_FAKE_SERVER";
/// Environment variable: first port and directory of a demo in a separate process.
const OWN_PROCESS: &str = "DEMO_TEST_OWN_PROCESS";

#[derive(Debug, Parser)]
struct Cli {
    #[command(flatten)]
    demo: DemoArgs,
}

/// A temporary directory with everything that a demo needs.
struct Fixture {
    root: PathBuf,
    base_port: u16,
}

impl Fixture {
    fn new(root: &Path, base_port: u16) -> Self {
        let this = std::env::current_exe().unwrap();
        // The demo runs `PROGRAM server --config FILE`.
        let script = format!(
            "#!/bin/sh\n{FAKE_SERVER}=\"$3\" exec '{}' fake_server --exact --nocapture\n",
            this.display()
        );
        let fixture = Self { root: root.to_owned(), base_port };
        std::fs::write(fixture.program(), script).unwrap();
        std::fs::set_permissions(fixture.program(), std::fs::Permissions::from_mode(0o755))
            .unwrap();
        fixture
    }

    fn program(&self) -> PathBuf {
        self.root.join("server.sh")
    }

    fn data_dir(&self) -> PathBuf {
        self.root.join("data")
    }

    fn ready_file(&self) -> PathBuf {
        self.root.join("ready.json")
    }

    fn environment(&self) -> Environment {
        let registry = Registry::at(self.root.join("runtime")).unwrap();
        Environment { program: self.program(), registry }
    }

    fn args(&self, more: &str) -> DemoArgs {
        let command = format!("demo --data-dir {} {more}", self.data_dir().display());
        Cli::try_parse_from(command.split_whitespace()).unwrap().demo
    }

    fn start_args(&self) -> DemoArgs {
        self.args(&format!(
            "--regions us,eu --nodes 2 --latency 2ms --base-port {} --ready-file {}",
            self.base_port,
            self.ready_file().display()
        ))
    }

    /// Runs a demo while `user` uses it and finally stops it. Returns the demo's output and the
    /// result of `user`.
    async fn run_while<T>(&self, user: impl Future<Output = T>) -> (String, T) {
        let mut out = Vec::new();
        let run = async {
            match run_in(self.environment(), self.start_args(), &mut out).await {
                Ok(code) => assert!(code == ExitCode::SUCCESS, "{code:?}"),
                Err(error) => panic!("{error:#}"),
            }
        };
        let both = async { tokio::join!(run, user) };
        let ((), result) = tokio::time::timeout(TIMEOUT, both).await.unwrap();
        (String::from_utf8(out).unwrap(), result)
    }

    async fn ready(&self) -> RunningDemo {
        wait_until("the demo is ready", async || self.ready_file().exists()).await;
        serde_json::from_slice(&std::fs::read(self.ready_file()).unwrap()).unwrap()
    }
}

fn have_all_ended(running: &RunningDemo) -> bool {
    running.nodes.iter().all(|node| !is_running(node.pid.unwrap()))
}

async fn send(running: &RunningDemo, request: Request) -> Reply {
    tokio::time::timeout(TIMEOUT, call(&running.control_socket, &request)).await.unwrap().unwrap()
}

/// The fake server. Does nothing when run as a test.
#[test]
fn fake_server() {
    let Some(path) = std::env::var_os(FAKE_SERVER) else { return };
    let config: toml::Table = toml::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let address: SocketAddr = config["listen"]["http"].as_str().unwrap().parse().unwrap();
    let link: SocketAddr = config["listen"]["link"].as_str().unwrap().parse().unwrap();
    let echo = TcpListener::bind(link).unwrap();
    std::thread::spawn(move || {
        for stream in echo.incoming().flatten() {
            std::thread::spawn(move || {
                std::io::copy(&mut &stream, &mut &stream).ok();
            });
        }
    });
    for stream in TcpListener::bind(address).unwrap().incoming() {
        let mut stream = stream.unwrap();
        if !stream.read(&mut [0; 1024]).is_ok_and(|read| read > 0) {
            continue;
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nok\n").ok();
    }
}

/// A demo in a separate process. Does nothing when run as a test.
#[test]
fn demo_in_its_own_process() {
    let Ok(own) = std::env::var(OWN_PROCESS) else { return };
    let (base_port, root) = own.split_once(':').unwrap();
    let fixture = Fixture::new(Path::new(root), base_port.parse().unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mut out = std::io::sink();
    let run = run_in(fixture.environment(), fixture.start_args(), &mut out);
    match runtime.block_on(run) {
        Ok(code) => assert!(code == ExitCode::from(130), "{code:?}"),
        Err(error) => panic!("{error:#}"),
    }
}

fn spawn_own_process(fixture: &Fixture) -> std::process::Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["demo_in_its_own_process", "--exact", "--nocapture"])
        .env(OWN_PROCESS, format!("{}:{}", fixture.base_port, fixture.root.display()))
        .stdin(Stdio::null())
        .spawn()
        .unwrap()
}

fn signal(pid: u32, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_demo_starts_executes_requests_and_removes_its_files() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());

    let user = async {
        let running = fixture.ready().await;
        assert_eq!(running.nodes.len(), 4);
        assert_eq!(running.regions[1].endpoints.len(), 2);
        assert!(running.nodes.iter().all(|node| is_running(node.pid.unwrap())));

        let mut status = Vec::new();
        let args = Cli::try_parse_from(["demo", "status", "--json"]).unwrap().demo;
        run_in(fixture.environment(), args, &mut status).await.unwrap();
        assert!(String::from_utf8(status).unwrap().contains(&running.cluster_id));

        let partition =
            Request::Partition { a: "us".into(), b: "mars".into(), partition: Default::default() };
        let Reply::Error { message } = send(&running, partition).await else { panic!("no error") };
        assert!(message.contains("the regions are us, eu"), "{message}");

        let kill = send(&running, Request::Kill { node: "us-2".into() }).await;
        assert_eq!(kill, Reply::Done { message: "us-2 has been killed".into() });
        let restart = send(&running, Request::Restart { node: "us-2".into() }).await;
        assert_eq!(restart, Reply::Done { message: "us-2 is ready".into() });
        let pause = send(&running, Request::Pause { node: "eu-1".into() }).await;
        assert!(matches!(pause, Reply::Done { .. }), "{pause:?}");

        let Reply::Status(status) = send(&running, Request::Status).await else { panic!("status") };
        let states: Vec<_> = status.nodes.iter().map(|node| &*node.state).collect();
        assert_eq!(states, ["up", "up", "paused", "up"]);
        let pids: Vec<u32> = status.nodes.iter().map(|node| node.pid.unwrap()).collect();

        send(&running, Request::Stop).await;
        pids
    };
    let (text, pids) = fixture.run_while(user).await;

    assert!(pids.into_iter().all(|pid| !is_running(pid)));
    assert!(!fixture.ready_file().exists());
    assert!(fixture.environment().registry.find(Some(&fixture.data_dir())).is_err());
    assert!(fixture.data_dir().join("us-1/tombolo.toml").exists(), "a given directory is kept");
    assert!(text.contains("tombolo demo partition us eu"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_affect_links() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());

    let user = async {
        let running = fixture.ready().await;
        let config = std::fs::read_to_string(fixture.data_dir().join("us-1/tombolo.toml")).unwrap();
        let config: toml::Table = toml::from_str(&config).unwrap();
        let proxy: SocketAddr = config["regions"][1]["link"][0].as_str().unwrap().parse().unwrap();
        assert!(running.nodes.iter().all(|node| node.link != proxy.to_string()));
        let ping = move || {
            let mut stream = TcpStream::connect(proxy)?;
            stream.set_read_timeout(Some(Duration::from_millis(300)))?;
            stream.write_all(b"ping")?;
            stream.read_exact(&mut [0; 4])
        };

        wait_until("a ping passes", async || ping().is_ok()).await;
        let partition =
            Request::Partition { a: "eu".into(), b: "us".into(), partition: Default::default() };
        send(&running, partition).await;
        assert!(ping().is_err(), "a ping passed the partition");
        send(&running, Request::Heal).await;
        wait_until("a ping passes again", async || ping().is_ok()).await;
        send(&running, Request::Stop).await;
    };
    fixture.run_while(user).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_demo_in_the_same_directory_reuses_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());
    let mut clusters = Vec::new();

    for _ in 0..2 {
        let user = async {
            let running = fixture.ready().await;
            let mut second_out = Vec::new();
            let args = fixture.args("");
            let second = run_in(fixture.environment(), args, &mut second_out).await;
            let error = format!("{:#}", second.unwrap_err());
            assert!(error.contains("already running here"), "{error}");
            send(&running, Request::Stop).await;
            running.cluster_id
        };
        clusters.push(fixture.run_while(user).await.1);
    }

    assert_eq!(clusters[0], clusters[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigkill_of_the_demo_kills_all_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());
    let mut demo = spawn_own_process(&fixture);
    let running = fixture.ready().await;
    assert_eq!(running.pid, demo.id());
    send(&running, Request::Pause { node: "us-1".into() }).await;

    demo.kill().unwrap();
    demo.wait().unwrap();

    wait_until("all nodes have ended", async || have_all_ended(&running)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_stops_the_demo_with_exit_code_130() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());
    let mut demo = spawn_own_process(&fixture);
    let running = fixture.ready().await;

    signal(demo.id(), rustix::process::Signal::INT);
    let status = demo.wait().unwrap();

    assert!(status.success(), "{status}");
    assert!(have_all_ended(&running));
    assert!(!running.control_socket.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_start_is_reported_with_its_log() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());
    std::fs::write(fixture.program(), "#!/bin/sh\necho cannot open the data; exit 7\n").unwrap();
    let mut out = Vec::new();

    let ended = run_in(fixture.environment(), fixture.start_args(), &mut out);
    let error = tokio::time::timeout(TIMEOUT, ended).await.unwrap().unwrap_err().to_string();

    assert!(error.starts_with("not ready: "), "{error}");
    assert!(error.contains("| cannot open the data"), "{error}");
    assert!(!fixture.ready_file().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_without_a_running_demo_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());
    let heal = Cli::try_parse_from(["demo", "heal"]).unwrap().demo;

    let error = run_in(fixture.environment(), heal, &mut Vec::new()).await.unwrap_err();

    assert!(error.to_string().contains("start one with `tombolo demo`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tour_of_a_demo_that_is_too_small_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(directory.path(), demo_ports());
    let args = fixture.args("--regions us --nodes 1 --tour");
    let mut out = Vec::new();

    let error = run_in(fixture.environment(), args, &mut out).await.unwrap_err();

    assert!(error.to_string().contains("two regions"), "{error}");
}
