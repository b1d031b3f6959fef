//! Runs a file of cases, in a directory of its own and with two [`Node`]s.
//!
//! | line | meaning |
//! |---|---|
//! | `## TITLE` | begins a case; other lines with `#` are comments |
//! | `$ COMMAND` | records what the command prints, with `-o json` unless it has a format |
//! | `- COMMAND` | runs a command that must succeed |
//! | `& demo FLAGS` | starts a demo, and waits until it is ready |
//! | `http METHOD PATH [BODY]` | records the reply of the demo's first node |
//! | `> FILE TEXT` | appends a line to a file |
//! | `< FILE` | records the first document of a file |
//! | `~ NAMES` | until the next case, records only the forms of these fields |
//! | `? NAMES` | until the next case, records only that these fields exist |
//! | `@NAME TEXT` | makes `@NAME` stand for the text |
//! | `Method REPLY` | sets the reply of the first node; `other Method REPLY` that of the second |
//!
//! An indented line continues the one before. Arguments end at spaces. `@node` and `@other` are the
//! addresses of the nodes, and `@pid` is the process of the demo.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tombolo_client::ChannelSecurity;
use tombolo_demo::http;

use super::{commands, facts::Varying, node::Node};
use crate::listing::Listing;
use crate::source;

/// The limit for each call and each wait. Only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(120);
const READY_FILE: &str = "ready.json";

/// The command lines whose output a file records.
pub(super) fn recorded_commands(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.strip_prefix("$ "))
}

pub(super) fn run(program: &Path, file: &Path, listing: &mut Listing) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().expect("a runtime");
    let nodes = [Node::start(&runtime), Node::start(&runtime)];
    let names = ["node", "other"].into_iter().zip(&nodes);
    let names = names.map(|(name, node)| (name.to_owned(), node.address.clone())).collect();
    let mut script = Script {
        program,
        listing,
        demo: None,
        directory: TempDir::new().expect("a directory"),
        runtime,
        nodes,
        names,
        title: String::new(),
        varying: Varying::default(),
    };
    let text = source::read(file).replace("\n ", " ");
    text.lines().filter(|line| !line.is_empty()).for_each(|line| script.execute(line));
}

struct Script<'a> {
    program: &'a Path,
    listing: &'a mut Listing,
    /// Before the directory, so that it stops first.
    demo: Option<Demo>,
    directory: TempDir,
    runtime: Runtime,
    nodes: [Node; 2],
    names: BTreeMap<String, String>,
    title: String,
    varying: Varying,
}

/// Stops its nodes when it is dropped.
struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            kill_process(Pid::from_child(&self.0), Signal::TERM).ok();
            self.0.wait().ok();
        }
    }
}

impl Script<'_> {
    fn execute(&mut self, line: &str) {
        let (head, rest) = line.split_once(' ').unwrap_or((line, ""));
        if head == "#" {
            return;
        }
        let text = self.expand(rest);
        let (first, others) = text.split_once(' ').unwrap_or((&text, ""));
        let words = text.split(' ').map(str::to_owned);
        match head {
            "##" => (self.title, self.varying) = (text, Varying::default()),
            "$" => self.record(rest, self.output(&text)),
            "-" => {
                let output = self.command(&text).output().expect("the program runs");
                assert!(output.status.success(), "{line}: {output:?}");
            }
            "&" => self.start_demo(&text),
            "http" => self.record(line, self.http(first, others)),
            ">" => self.append(first, others),
            "<" => {
                let content = source::read(&self.directory.path().join(&text));
                self.record(line, self.varying.facts("", &documents(line, &content)[0]));
            }
            "~" => self.varying.values.extend(words),
            "?" => self.varying.forms.extend(words),
            "other" => self.nodes[1].set(first, others),
            _ if head.starts_with('@') => drop(self.names.insert(head[1..].to_owned(), text)),
            method => self.nodes[0].set(method, &text),
        }
    }

    fn expand(&self, text: &str) -> String {
        let mut parts = text.split('@');
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let end = part.find(|it| !source::is_in_identifier(it)).unwrap_or(part.len());
            let (name, rest) = part.split_at(end);
            expanded += self.names.get(name).unwrap_or_else(|| panic!("@{name} is not defined"));
            expanded += rest;
        }
        expanded
    }

    fn record(&mut self, line: &str, facts: Vec<String>) {
        let subject = format!("{line} # {}", self.title);
        assert!(!self.listing.0.contains_key(&subject), "{subject} occurs twice");
        for fact in facts {
            let [node, other] = self.nodes.each_ref().map(|node| &node.address);
            self.listing.add(&subject, fact.replace(node, "@node").replace(other, "@other"));
        }
    }

    fn append(&self, name: &str, line: &str) {
        let path = self.directory.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        let mut file = std::fs::File::options().create(true).append(true).open(path);
        writeln!(file.as_mut().expect("opened"), "{line}").expect("written");
    }

    fn command(&self, line: &str) -> Command {
        let (mut command, directory) = (Command::new(self.program), self.directory.path());
        command.args(line.split_whitespace()).current_dir(directory).stdin(Stdio::null());
        command.env_clear().env("HOME", directory).env("XDG_RUNTIME_DIR", directory);
        command.env("TOMBOLO_ENDPOINTS", &self.nodes[0].address);
        if commands::has_flag(line, "timeout") {
            command.arg(format!("--timeout={}s", TIMEOUT.as_secs()));
        }
        command
    }

    /// The exit code, the documents on standard output, and the error in JSON.
    fn output(&self, line: &str) -> Vec<String> {
        let mut command = self.command(line);
        if commands::has_flag(line, "output") && !line.contains(" -o ") {
            command.args(["-o", "json"]);
        }
        let output = command.output().expect("the program runs");
        let (out, err) = (str::from_utf8(&output.stdout), String::from_utf8_lossy(&output.stderr));
        let mut facts = self.facts(documents(line, out.expect("text")));
        for error in err.lines().filter(|it| it.starts_with('{')) {
            // The message is for people.
            let varying = Varying { values: vec!["message".to_owned()], ..Varying::default() };
            facts.extend(varying.facts("error", &documents(line, error)[0]));
        }
        assert!(!facts.is_empty(), "`{line}` of `{}` prints no JSON: {err}", self.title);
        facts.push(format!("exit = {}", output.status.code().expect("no signal")));
        facts
    }

    /// Several documents are described like a list.
    fn facts(&self, documents: Vec<Value>) -> Vec<String> {
        match &documents[..] {
            [] => Vec::new(),
            [only] => self.varying.facts("", only),
            _ => self.varying.facts("lines", &Value::Array(documents)),
        }
    }

    fn start_demo(&mut self, line: &str) {
        let ports = tombolo_demo::ports::reserve(tombolo_demo::ports::MAX_COUNT).expect("ports");
        let line = format!("{line} --base-port {} --ready-file {READY_FILE}", ports.start);
        let child = self.command(&line).stdout(Stdio::null()).spawn().expect("the program runs");
        self.names.insert("pid".to_owned(), child.id().to_string());
        let (demo, start) = (self.demo.insert(Demo(child)), Instant::now());
        while !self.directory.path().join(READY_FILE).exists() {
            assert_eq!(demo.0.try_wait().expect("a process"), None, "the demo has ended");
            assert!(start.elapsed() < TIMEOUT, "the demo is not ready");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn http(&self, method: &str, rest: &str) -> Vec<String> {
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        let ready = documents(READY_FILE, &source::read(&self.directory.path().join(READY_FILE)));
        let address = ready[0]["nodes"][0]["http"].as_str().expect("an address");
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header("accept", "application/json");
        let request = request.header("content-type", "application/json").body(body.to_owned());
        let response = self.runtime.block_on(async {
            let security = ChannelSecurity::default();
            let sent = http::send(address, &security, request.expect("a request"));
            tokio::time::timeout(TIMEOUT, sent).await.expect("in time").expect("a response")
        });
        self.facts(documents(path, response.body()))
    }
}

fn documents(origin: &str, text: &str) -> Vec<Value> {
    let documents = serde_json::Deserializer::from_str(text).into_iter().collect::<Result<_, _>>();
    documents.unwrap_or_else(|error| panic!("{origin}: {error} in:\n{text}"))
}
