//! Unpacks the archive of a release, and runs this version on it.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::Instant;
use tombolo_testing::{
    Invocation, Outcome, Process, SMALL_FILES, TIMEOUT, port_after, server_ports, tombolo,
    wait_until,
};

/// The history that an archive has.
#[derive(Clone, Copy)]
struct History {
    /// Follows the release's name in that of the archive.
    suffix: &'static str,
    /// Each with the port after which its four ports follow.
    nodes: &'static [(&'static str, u16)],
}

const THREE_REGIONS: History = History {
    suffix: "",
    nodes: &[("us-1", 21010), ("us-2", 21020), ("us-3", 21030), ("eu-1", 21110), ("ap-1", 21210)],
};
const SPLIT_REGION: History = History {
    suffix: "-split",
    nodes: &[("us-1", 21410), ("us-2", 21420), ("us-3", 21430), ("us-4", 21440)],
};
/// The host in the archives. Their data also has addresses with it, which nodes try in vain until
/// they have told each other the new ones.
const RECORDED_HOST: &str = "127.77.0.1";

/// A row of `tests/releases.txt`.
#[derive(Clone, Copy)]
pub(super) struct Listed {
    pub(super) name: &'static str,
    pub(super) level: u32,
}

impl Listed {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let rows = include_str!("../releases.txt").lines().filter(|it| !it.starts_with('#'));
        rows.map(|row| match row.split_whitespace().collect::<Vec<_>>()[..] {
            [name, _commit, _format, level] => Self { name, level: level.parse().unwrap() },
            _ => panic!("a row needs a name, a commit, a format and a level: {row}"),
        })
    }

    pub(super) fn has_policies(self) -> bool {
        self.level >= 2
    }

    pub(super) fn has_level_3(self) -> bool {
        self.level >= 3
    }

    pub(super) fn has_level_4(self) -> bool {
        self.level >= 4
    }

    pub(super) fn has_level_5(self) -> bool {
        self.level >= 5
    }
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
    servers: BTreeMap<String, Process>,
    history: History,
    ports: BTreeMap<&'static str, SocketAddr>,
    dir: TempDir,
}

impl Release {
    pub(super) fn unpack(name: &str) -> Self {
        Self::unpack_history(name, THREE_REGIONS)
    }

    /// Unpacks what `scripts/lib/release-split-data` has recorded.
    pub(super) fn unpack_split(name: &str) -> Self {
        Self::unpack_history(name, SPLIT_REGION)
    }

    fn unpack_history(name: &str, history: History) -> Self {
        let release = Self {
            listed: Listed::all().find(|it| it.name == name).unwrap(),
            servers: BTreeMap::new(),
            history,
            ports: history.nodes.iter().map(|(node, _)| (*node, server_ports())).collect(),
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
        let archive = format!("tests/releases/{}{}.tar.gz", self.listed.name, self.history.suffix);
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(archive);
        Invocation::of("tar").arg("-xzf").arg(archive).dir(&self.dir).run().succeeds();

        for node in self.ports.keys() {
            let file = self.path(&format!("{node}.toml"));
            let mut text = fs::read_to_string(&file).unwrap();
            for (other, recorded) in self.history.nodes {
                for offset in 0..4 {
                    let old = format!("{RECORDED_HOST}:{}", recorded + 1 + offset);
                    text = text.replace(&old, &port_after(self.ports[other], offset));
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

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn answers(&self) -> Vec<Answer> {
        let answer = |line: &str| {
            let mut answer: Value = serde_json::from_str(line).unwrap();
            if self.listed.name == super::FIRST {
                decode_data(&mut answer);
            }
            self.adapt_to_level_5(&mut answer);
            Answer {
                region: answer["region"].as_str().unwrap().to_owned(),
                command: serde_json::from_value(answer["command"].clone()).unwrap(),
                output: answer["output"].clone(),
            }
        };
        fs::read_to_string(self.path("answers.jsonl")).unwrap().lines().map(answer).collect()
    }

    /// Adapts the three answers of old levels that differ at level 5 on purpose.
    fn adapt_to_level_5(&self, answer: &mut Value) {
        let command: Vec<String> = serde_json::from_value(answer["command"].clone()).unwrap();
        let command = command.join(" ");
        let is_split = self.history.suffix == SPLIT_REGION.suffix;
        if answer["output"][0]["reset"]["reason"] == "RESET_REASON_SPLIT" {
            // The watcher now continues across the split.
            answer["output"] = serde_json::json!([{ "change": { "key": "{watched}1" } }]);
        }
        let field = if command.starts_with("ctl conflict show") && command.ends_with("-n map") {
            // It was empty while a field of a map could not be restored.
            (!self.listed.has_level_3()).then_some("context")
        } else if command.starts_with("commit") && is_split {
            // The repeat now spans the shards that have its keys, and the token names them.
            (!self.listed.has_level_4()).then_some("sessionToken")
        } else {
            None
        };
        if let Some(field) = field {
            answer["output"][0].as_object_mut().unwrap().remove(field);
        }
    }

    /// Checks that the running nodes give all recorded answers.
    pub(super) async fn answers_as_before(&self) {
        for answer in self.answers() {
            answer.assert_in(&self.output(&self.endpoint(&answer.region), &answer.command).await);
        }
    }

    /// Starts a node with the configuration of the release, and a new log.
    pub(super) fn start(&mut self, node: &str, arguments: &[&str]) {
        let (_, port) = self.history.nodes.iter().find(|(name, _)| *name == node).unwrap();
        let moved = format!("--set=moved_from={RECORDED_HOST}:{}", port + 2);
        self.spawn(node, &[&["--config", &format!("{node}.toml"), &moved], arguments].concat());
    }

    /// Issues certificates into `certs`, and starts the node of eu with them.
    pub(super) async fn start_eu_with_tls(&mut self, arguments: &[&str]) {
        tombolo("cert create --cluster released --region eu:1").dir(&self.dir).await.succeeds();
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
        let address = server_ports().to_string();
        let own = ["--listen", &address, "--data-dir", name];
        self.spawn(name, &[&own[..], &SMALL_FILES, arguments].concat());
        address
    }

    fn spawn(&mut self, name: &str, arguments: &[&str]) {
        let server = tombolo("server").args(arguments).dir(&self.dir);
        let server = server.env("TOMBOLO_CLOCK_OFFSET_FILE", "clock-offset").spawn();
        self.servers.insert(name.to_owned(), server);
    }

    pub(super) async fn kill(&mut self, node: &str) {
        let _ = self.servers.remove(node).unwrap().end_with(Signal::KILL).await;
    }

    /// Waits until a node has ended by itself.
    pub(super) async fn end(&mut self, node: &str) -> Outcome {
        self.servers.remove(node).unwrap().end().await
    }

    pub(super) fn log(&self, node: &str) -> String {
        self.servers[node].output()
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
        self.ports[node.as_str()].to_string()
    }

    pub(super) async fn wait_until_serving(&self, region: &str) {
        let endpoint = self.endpoint(region);
        wait_until(&format!("{region} serves"), async || {
            self.run_at(&endpoint, &["scan", "--keys-only"]).await.is_success()
        })
        .await;
    }

    pub(super) fn run_at(&self, endpoint: &str, arguments: &[impl AsRef<str>]) -> Invocation {
        let command = tombolo("").args(arguments.iter().map(AsRef::<str>::as_ref));
        command.at(endpoint).words("-o json").dir(&self.dir)
    }

    pub(super) async fn succeeds_at(&self, endpoint: &str, arguments: &[&str]) {
        self.run_at(endpoint, arguments).await.succeeds();
    }

    pub(super) async fn succeeds(&self, region: &str, arguments: &[&str]) {
        self.succeeds_at(&self.endpoint(region), arguments).await;
    }

    pub(super) async fn refuses_at(&self, endpoint: &str, arguments: &[&str], reason: &str) {
        self.run_at(endpoint, arguments).await.refuses(reason);
    }

    pub(super) async fn refuses(&self, region: &str, arguments: &[&str], reason: &str) {
        self.refuses_at(&self.endpoint(region), arguments, reason).await;
    }

    /// The JSON documents that a command prints.
    pub(super) async fn output(&self, endpoint: &str, arguments: &[impl AsRef<str>]) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        let mut output = self.run_at(endpoint, arguments).await;
        // Lists of conflicts omit shards whose leader is changing.
        while output.err.contains("incomplete") {
            assert!(Instant::now() < deadline, "{output:?}");
            output = self.run_at(endpoint, arguments).await;
        }
        assert!(!output.out.is_empty(), "{output:?}");
        let documents = serde_json::Deserializer::from_str(&output.out).into_iter::<Value>();
        documents.map(Result::unwrap).collect()
    }
}
