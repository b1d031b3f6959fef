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

use crate::{SMALL_FILES, TIMEOUT, reserve_ports, wait_within};

/// The nodes of an archive, each with the port after which its four ports follow.
const NODES: [(&str, u16); 5] =
    [("us-1", 21010), ("us-2", 21020), ("us-3", 21030), ("eu-1", 21110), ("ap-1", 21210)];
/// The host in the archives. Their data also has addresses with it, which nodes try in vain until
/// they have told each other the new ones.
const RECORDED_HOST: &str = "127.77.0.1";
const HOST: &str = "127.0.0.1";

/// A row of `tests/releases.txt`.
#[derive(Clone, Copy)]
pub(super) struct Listed {
    pub(super) name: &'static str,
    pub(super) format: u32,
    pub(super) level: u32,
}

impl Listed {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let rows = include_str!("../../releases.txt").lines().filter(|it| !it.starts_with('#'));
        rows.map(|row| match row.split_whitespace().collect::<Vec<_>>()[..] {
            [name, _commit, format, level] => {
                Self { name, format: format.parse().unwrap(), level: level.parse().unwrap() }
            }
            _ => panic!("a row needs a name, a commit, a format and a level: {row}"),
        })
    }

    pub(super) fn has_policies(self) -> bool {
        self.level >= 2
    }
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
    pub(super) listed: Listed,
    servers: BTreeMap<String, Child>,
    /// Each node has four ports from this one on, in the order of [`NODES`].
    first_port: u16,
    /// The number of servers that are not from the archive. Their ports follow.
    added: usize,
    dir: TempDir,
}

impl Release {
    pub(super) fn unpack(name: &str) -> Self {
        let release = Self {
            listed: Listed::all().find(|it| it.name == name).unwrap(),
            servers: BTreeMap::new(),
            first_port: reserve_ports(),
            added: 0,
            dir: TempDir::new().unwrap(),
        };
        release.extract();
        release
    }

    /// Returns to the state of the archive, with the same ports.
    pub(super) fn reset(&mut self) {
        assert!(self.servers.is_empty(), "servers are running");
        self.dir = TempDir::new().unwrap();
        self.extract();
    }

    fn extract(&self) {
        let archive = format!("tests/releases/{}.tar.gz", self.listed.name);
        let mut tar = std::process::Command::new("tar");
        tar.arg("-xzf").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(archive));
        assert!(tar.current_dir(&self.dir).status().unwrap().success());

        for (node, _) in NODES {
            let file = self.path(&format!("{node}.toml"));
            let mut text = fs::read_to_string(&file).unwrap();
            for (index, (_, recorded)) in NODES.iter().enumerate() {
                for offset in 0..4 {
                    let old = format!("{RECORDED_HOST}:{}", recorded + 1 + offset);
                    text = text.replace(&old, &self.address(index, offset));
                }
            }
            fs::write(file, text).unwrap();
        }

        // The servers' clocks continue from the stop, so that nothing has expired.
        let stopped_at = fs::read_to_string(self.path("stopped-at")).unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let offset_s = stopped_at.trim().parse::<i64>().unwrap() + 10 - now.cast_signed();
        fs::write(self.path("clock-offset"), (offset_s * 1000).to_string()).unwrap();
    }

    /// One of the four addresses of a server.
    fn address(&self, server: usize, offset: u16) -> String {
        format!("{HOST}:{}", self.first_port + 4 * u16::try_from(server).unwrap() + offset)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn answers(&self) -> Vec<Answer> {
        let answer = |line: &str| {
            let mut answer: Value = serde_json::from_str(line).unwrap();
            if self.listed.name == super::FIRST {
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

    /// Issues certificates into `certs`, and starts the node of eu with them.
    pub(super) async fn start_eu_with_tls(&mut self, arguments: &[&str]) {
        let mut create = tombolo(self.dir.path());
        create.args(["cert", "create", "--cluster", "released", "--region", "eu:1"]);
        assert!(create.output().await.unwrap().status.success());
        let tls = [
            "--set=tls.ca=certs/ca.crt",
            "--set=tls.cert=certs/node-1.eu.crt",
            "--set=tls.key=certs/node-1.eu.key",
        ];
        self.start("eu-1", &[&tls, arguments].concat());
        self.wait_for_line("eu-1", "node started").await;
    }

    /// Starts a server with an empty directory and no configuration file, and returns its address.
    pub(super) fn add_server(&mut self, name: &str, arguments: &[&str]) -> String {
        let address = self.address(NODES.len() + self.added, 0);
        self.added += 1;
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
        self.address(NODES.iter().position(|(name, _)| *name == node).unwrap(), 0)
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

    pub(super) async fn refuses_at(&self, endpoint: &str, arguments: &[&str], reason: &str) {
        let output = self.run_at(endpoint, arguments).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(reason), "{arguments:?}: {error}");
    }

    pub(super) async fn refuses(&self, region: &str, arguments: &[&str], reason: &str) {
        self.refuses_at(&self.endpoint(region), arguments, reason).await;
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
                eprintln!("{node} of {}:\n{}", self.listed.name, last.join("\n"));
            }
        }
    }
}
