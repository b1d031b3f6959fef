//! Unpacks the archive of a release, and runs this version on it.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::Instant,
};

use crate::{SMALL_FILES, TIMEOUT, nodes::free_ports, wait_within};

/// The nodes of an archive, each with the port after which its four ports follow.
const NODES: [(&str, u16); 5] =
    [("us-1", 21010), ("us-2", 21020), ("us-3", 21030), ("eu-1", 21110), ("ap-1", 21210)];
const HOST: &str = "127.77.0.1";

fn archives() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

/// This version's program, run in `dir`.
pub(super) fn tombolo(dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
    command.current_dir(dir).stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// A command that changes nothing, and what the release printed.
pub(super) struct Answer {
    pub(super) region: String,
    pub(super) command: Vec<String>,
    /// A list of JSON documents.
    pub(super) output: Value,
}

impl Answer {
    /// Checks that `found` equals the output, except for additional fields.
    pub(super) fn assert_in(&self, found: &Value) {
        assert_part(
            &self.output,
            found,
            &format!("{} in {}: ", self.command.join(" "), self.region),
        );
    }
}

fn assert_part(part: &Value, whole: &Value, path: &str) {
    match (part, whole) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                assert_part(value, &whole[name], &format!("{path}.{name}"));
            }
        }
        (Value::Array(items), Value::Array(found)) if items.len() == found.len() => {
            for (index, (item, found)) in items.iter().zip(found).enumerate() {
                assert_part(item, found, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(whole, part, "{path}"),
    }
}

/// Converts values to text. The first release printed all of them in base64.
fn decode_data(output: &mut Value) {
    let decode = |data: &mut Value| {
        *data = String::from_utf8(STANDARD.decode(data.as_str().unwrap()).unwrap()).unwrap().into();
    };
    if let Some(data) = output.pointer_mut("/value/data") {
        decode(data);
    }
    if let Some(Value::Array(elements)) = output.pointer_mut("/value/set/elements") {
        elements.iter_mut().for_each(decode);
    }
    match output {
        Value::Object(fields) => fields.values_mut().for_each(decode_data),
        Value::Array(items) => items.iter_mut().for_each(decode_data),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// The unpacked archive of a release, with free addresses, and the servers that run on it.
pub(super) struct Release {
    commit: String,
    servers: BTreeMap<String, Child>,
    /// The client address of each node.
    addresses: BTreeMap<&'static str, String>,
    dir: TempDir,
}

impl Release {
    /// The commits that have an archive.
    pub(super) fn all() -> Vec<String> {
        let names = fs::read_dir(archives()).unwrap().map(|entry| entry.unwrap().file_name());
        let commit =
            |name: std::ffi::OsString| Some(name.to_str()?.strip_suffix(".tar.gz")?.into());
        let commits: Vec<String> = names.filter_map(commit).collect();
        assert!(commits.len() >= 2, "archives are missing: {commits:?}");
        commits
    }

    pub(super) fn unpack(commit: &str) -> Self {
        eprintln!("release {commit}");
        let dir = TempDir::new().unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.arg("-xzf").arg(archives().join(format!("{commit}.tar.gz")));
        assert!(tar.current_dir(&dir).status().unwrap().success());

        let ports = NODES.map(|_| free_ports());
        let mut addresses = BTreeMap::new();
        for (&(node, _), (host, port)) in NODES.iter().zip(&ports) {
            addresses.insert(node, format!("{host}:{port}"));
            let file = dir.path().join(format!("{node}.toml"));
            let mut text = fs::read_to_string(&file).unwrap();
            for ((_, old), (host, new)) in NODES.iter().zip(&ports) {
                for offset in 0..4 {
                    let old = format!("{HOST}:{}", old + 1 + offset);
                    text = text.replace(&old, &format!("{host}:{}", new + offset));
                }
            }
            fs::write(file, text).unwrap();
        }

        // The servers' clocks continue from the stop, so that nothing has expired.
        let stopped_at = fs::read_to_string(dir.path().join("stopped-at")).unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let offset_s = stopped_at.trim().parse::<i64>().unwrap() + 10 - now.cast_signed();
        fs::write(dir.path().join("clock-offset"), (offset_s * 1000).to_string()).unwrap();
        Self { commit: commit.to_owned(), servers: BTreeMap::new(), addresses, dir }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn answers(&self) -> Vec<Answer> {
        let answer = |line: &str| {
            let mut answer: Value = serde_json::from_str(line).unwrap();
            if self.commit == super::FIRST {
                decode_data(&mut answer);
            }
            Answer {
                region: answer["region"].as_str().unwrap().to_owned(),
                command: serde_json::from_value(answer["command"].clone()).unwrap(),
                output: answer["output"].clone(),
            }
        };
        fs::read_to_string(self.path("answers.jsonl")).unwrap().lines().map(answer).collect()
    }

    /// Starts a node with the configuration of the release, and a new log.
    pub(super) fn start(&mut self, node: &str, arguments: &[&str]) {
        self.spawn(node, &[&["--config", &format!("{node}.toml")], arguments].concat());
    }

    /// Starts a server with an empty directory and no configuration file, and returns its address.
    pub(super) fn add_server(&mut self, name: &str, arguments: &[&str]) -> String {
        let (host, port) = free_ports();
        let address = format!("{host}:{port}");
        let own = ["--listen", &address, "--data-dir", name];
        self.spawn(name, &[&own[..], &SMALL_FILES, arguments].concat());
        address
    }

    fn spawn(&mut self, name: &str, arguments: &[&str]) {
        let log = fs::File::create(self.path(&format!("{name}.log"))).unwrap();
        let mut server = tombolo(self.dir.path());
        server.arg("server").args(arguments).env("TOMBOLO_CLOCK_OFFSET_FILE", "clock-offset");
        self.servers.insert(name.to_owned(), server.stderr(log).spawn().unwrap());
    }

    pub(super) async fn kill(&mut self, node: &str) {
        self.servers.remove(node).unwrap().kill().await.unwrap();
    }

    pub(super) fn log(&self, node: &str) -> String {
        fs::read_to_string(self.path(&format!("{node}.log"))).unwrap()
    }

    /// Waits until the log of a node has a line with `text`, and returns at once.
    pub(super) async fn wait_for_line(&self, node: &str, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.log(node).contains(text) {
            assert!(Instant::now() < deadline, "{node} has not logged `{text}`");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The client address of a node of a region. In us, it is a node that was killed.
    pub(super) fn endpoint(&self, region: &str) -> String {
        let node = if region == "us" { "us-2".to_owned() } else { format!("{region}-1") };
        self.addresses[&*node].clone()
    }

    pub(super) async fn wait_until_serving(&self, region: &str) {
        let endpoint = self.endpoint(region);
        wait_within(TIMEOUT, &format!("{region} serves"), async || {
            self.run_at(&endpoint, &["scan", "--keys-only"]).await.status.success()
        })
        .await;
    }

    pub(super) async fn run_at(&self, endpoint: &str, arguments: &[impl AsRef<str>]) -> Output {
        let mut command = tombolo(self.dir.path());
        command.args(arguments.iter().map(AsRef::as_ref));
        command.args(["-e", endpoint, "--timeout", "60s", "-o", "json"]);
        tokio::time::timeout(TIMEOUT, command.output()).await.expect("the command ends").unwrap()
    }

    pub(super) async fn succeeds_at(&self, endpoint: &str, arguments: &[&str]) {
        let output = self.run_at(endpoint, arguments).await;
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    pub(super) async fn succeeds(&self, region: &str, arguments: &[&str]) {
        self.succeeds_at(&self.endpoint(region), arguments).await;
    }

    /// The JSON documents that a command prints.
    pub(super) async fn output(&self, endpoint: &str, arguments: &[impl AsRef<str>]) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        let mut output = self.run_at(endpoint, arguments).await;
        // Lists of conflicts omit shards whose leader is changing.
        while String::from_utf8_lossy(&output.stderr).contains("incomplete")
            && Instant::now() < deadline
        {
            output = self.run_at(endpoint, arguments).await;
        }
        assert!(!output.stdout.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
        let documents = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        documents.map(Result::unwrap).collect()
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in self.servers.keys() {
                let log = fs::read_to_string(self.path(&format!("{node}.log"))).unwrap_or_default();
                let problems: Vec<&str> =
                    log.lines().filter(|it| !it.contains("\"INFO\"")).collect();
                let last = &problems[problems.len().saturating_sub(10)..];
                eprintln!("{node} of {}:\n{}", self.commit, last.join("\n"));
            }
        }
    }
}
