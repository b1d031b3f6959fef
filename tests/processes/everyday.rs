//! `lock`, `delete --prefix`, `count`, `touch` and `ctl namespace`, as a shell runs them.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::{path::Path, process::Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    process::{Child, Command},
    time::timeout,
};
use tombolo_client::Client;

use crate::{SMALL_FILES, TIMEOUT, connect, nodes::free_ports, wait_within};

const PROGRAM: &str = env!("CARGO_BIN_EXE_tombolo");

struct Server {
    _process: Child,
    client: Client,
    endpoint: String,
    _dir: TempDir,
}

impl Server {
    async fn start() -> Self {
        let (dir, (host, port)) = (TempDir::new().unwrap(), free_ports());
        let endpoint = format!("{host}:{port}");
        let mut server = Command::new(PROGRAM);
        server.args(["server", "--listen", &endpoint]).args(SMALL_FILES);
        server.arg("--data-dir").arg(dir.path().join("data"));
        let process = server.kill_on_drop(true).stderr(Stdio::null()).spawn().unwrap();
        let is_open = async || TcpStream::connect(&endpoint).await.is_ok();
        wait_within(TIMEOUT, "the port is open", is_open).await;
        let client = connect(vec![endpoint.clone()]).await;
        client.namespace("default").scan().count().await.unwrap();
        Self { _process: process, client, endpoint, _dir: dir }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("TOMBOLO_ENDPOINTS", &self.endpoint).kill_on_drop(true).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a command line whose words are separated by blanks, and `script` with `sh` if it is not
    /// empty.
    fn spawn(&self, line: &str, script: &str) -> Child {
        let (mut command, mut words) = (self.command(PROGRAM), line.split(' ').collect::<Vec<_>>());
        let end = words.iter().position(|word| *word == "--").unwrap_or(words.len());
        words.insert(end, "--timeout=60s");
        if !script.is_empty() {
            words.extend(["--", "sh", "-c", script]);
        }
        command.args(words).spawn().unwrap()
    }

    async fn run(&self, line: &str) -> (i32, String, String) {
        finish(self.spawn(line, "")).await
    }

    async fn out(&self, line: &str) -> String {
        let (code, out, err) = self.run(line).await;
        assert_eq!(code, 0, "{line}: {err}");
        out
    }

    /// Starts `lock`, and returns the first line that the script prints.
    async fn lock(&self, line: &str, script: &str) -> (Child, String) {
        let (mut process, mut first) = (self.spawn(line, script), String::new());
        let mut out = BufReader::new(process.stdout.as_mut().unwrap());
        timeout(TIMEOUT, out.read_line(&mut first)).await.unwrap().unwrap();
        (process, first.trim().to_owned())
    }
}

/// The exit code, and standard output and error.
async fn finish(process: Child) -> (i32, String, String) {
    let output = timeout(TIMEOUT, process.wait_with_output()).await.unwrap().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap_or(-1), text(output.stdout), text(output.stderr))
}

fn signal(process: &Child, signal: Signal) {
    kill_process(Pid::from_raw(process.id().unwrap().cast_signed()).unwrap(), signal).unwrap();
}

fn is_running(id: &str) -> bool {
    let stat = std::fs::read_to_string(Path::new("/proc").join(id).join("stat"));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_passes_on_a_growing_number_signals_and_exit_codes() {
    let server = Server::start().await;
    // Each of these fails unless the one before has released the lock.
    let now = "lock job --wait 0s --ttl 10m";
    let print = "echo $TOMBOLO_FENCING_NUMBER; exit 42";
    let (code, first, _) = finish(server.spawn(now, print)).await;
    let (_, second, _) = finish(server.spawn(now, print)).await;
    assert!(code == 42 && first.trim().parse::<u64>().unwrap() < second.trim().parse().unwrap());
    assert_eq!(server.run(&format!("{now} -- /no/such/program")).await.0, 127);
    assert_eq!(server.run(&format!("{now} -- /")).await.0, 126);
    assert_eq!(server.run("lock job --ttl 1ms -- true").await.0, 2);
    assert_eq!(finish(server.spawn(now, "kill -9 $$")).await.0, 137);

    for sent in [Signal::TERM, Signal::INT] {
        let script = "trap 'exit 9' TERM INT; sleep 300 & echo $!; wait";
        let (holder, sleeper) = server.lock(now, script).await;
        let (code, out, err) = finish(server.spawn(now, "echo ran")).await;
        let expected = format!("held by process {}", holder.id().unwrap());
        assert!(code == 124 && out.is_empty() && err.contains(&expected), "{code} {err}");
        let waiter = server.spawn("lock job", &format!("! test -e /proc/{sleeper}/cwd"));
        signal(&holder, sent);
        assert_eq!(finish(holder).await.0, 9);
        assert_eq!(finish(waiter).await.0, 0, "the sleeper has ended before the release");
    }

    let (holder, command) = server.lock(now, "echo $$; exec sleep 300").await;
    signal(&holder, Signal::KILL);
    wait_within(TIMEOUT, "the command dies with `lock`", async || !is_running(&command)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_lock_stops_the_command_and_its_orphans_even_if_they_ignore_sigterm() {
    let server = Server::start().await;
    let script = "trap '' TERM; (sleep 300 & echo $!); sleep 300";
    let (holder, orphan) = server.lock("lock job --ttl 12s -o json", script).await;
    assert!(is_running(&orphan));

    server.out("delete --prefix job@").await;

    let (code, _, err) = finish(holder).await;
    assert!(code == 125 && err.contains("\"reason\":\"LOCK_LOST\""), "{code} {err}");
    assert!(!is_running(&orphan));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_counted_touched_and_deleted_by_prefix() {
    let server = Server::start().await;
    for key in ["a1", "a2", "a3", "b"] {
        server.client.namespace("default").put(key, "v").await.unwrap();
    }
    for line in [
        "delete",
        "delete --prefix=",
        "delete --dry-run",
        "delete a1 --dry-run",
        "delete a1 --prefix a",
        "delete a1 --after a",
        "delete --all --prefix a",
        "delete --all --request-id 1-1",
        "delete --all --ack-regions 1",
        "touch a1",
        "touch a1 --ttl 0s",
    ] {
        let (code, _, err) = server.run(line).await;
        assert_eq!(code, 2, "{line}: {err}");
    }
    let (_, out, err) = server.run("delete --prefix a --dry-run -o raw").await;
    assert_eq!((&*out, &*err), ("a1\na2\na3\n", "dry run: 3 keys would be deleted\n"));
    for (prefix, count) in [("a", 3), ("c", 0)] {
        let out = server.out(&format!("delete --prefix {prefix} --dry-run -o json")).await;
        let document: serde_json::Value = serde_json::from_str(&out).unwrap();
        assert_eq!(document["keys"].as_array().unwrap().len(), count);
    }
    assert_eq!(server.out("count").await, "4\n");
    assert_eq!(server.out("count a --from a2 -o jsonl").await, "{\"count\":\"2\"}\n");
    let size = r#""size":{"keys":"4","bytes":"11","estimated":false}"#;
    let has_size = async || server.out("ctl namespace list").await.contains(size);
    wait_within(TIMEOUT, "the list has the size", has_size).await;
    assert!(server.out("ctl namespace list -o table").await.ends_with("4     11 B\n"));

    server.out("touch b --ttl 1h").await;
    assert!(server.out("get b -o json").await.contains("expireTime"));
    assert_eq!(server.run("touch c --ttl 1h").await.0, 3);

    let resumed = server.out("delete --prefix a --after a1").await;
    assert_eq!(resumed, "{\"deleted\":\"2\",\"kept\":\"0\"}\n");
    assert_eq!(server.out("scan -o raw").await, "a1\nb\n");
    assert_eq!(server.out("delete --all -o raw").await, "2\n");
    assert_eq!(server.out("count").await, "0\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_namespace_asks_only_on_a_terminal() {
    let server = Server::start().await;
    let exists = async || server.client.admin().get_namespace("carts").await.is_ok();
    // `script` runs a command on a new terminal.
    let on_terminal = async |flags: &str, answer: &str| {
        let line = format!("'{PROGRAM}' ctl namespace delete carts --timeout 60s {flags}");
        let mut script = server.command("script");
        script
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .env("SHELL", "/bin/sh");
        let mut process = script.stdin(Stdio::piped()).spawn().unwrap();
        let (mut keyboard, mut screen) = (process.stdin.take().unwrap(), String::new());
        keyboard.write_all(answer.as_bytes()).await.unwrap();
        let read = process.stdout.as_mut().unwrap().read_to_string(&mut screen);
        timeout(TIMEOUT, read).await.unwrap().unwrap();
        (finish(process).await.0, screen.contains("Type its name"))
    };

    server.out("ctl namespace create carts").await;
    assert_eq!((on_terminal("", "y\n").await, exists().await), ((1, true), true));
    assert_eq!((on_terminal("", "carts\n").await, exists().await), ((0, true), false));
    for flags in ["--yes", "< /dev/null"] {
        server.out("ctl namespace create carts").await;
        assert_eq!((on_terminal(flags, "").await, exists().await), ((0, false), false));
    }
}
