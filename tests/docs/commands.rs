//! Runs the tutorial and the README's quick start as a reader would, on the ports that they name.
//!
//! Every line of a `sh` block is a command. In a `console` block, commands begin with `$ `, and the
//! other lines must appear in the output, with `...` for any text. Commands that set up a project
//! are skipped; `cargo run` runs the tutorial's program, which is compiled into this test.

use std::{
    fs::{self, File},
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use crate::{markdown::Page, read};

const TOMBOLO: &str = env!("CARGO_BIN_EXE_tombolo");
const TIMEOUT: Duration = Duration::from_secs(120);
/// The data directory on the pages, which the test replaces with one of its own.
const DATA_DIR: &str = "/tmp/tombolo";

mod program {
    include!("../../src/client/examples/first.rs");

    pub(super) fn run() {
        main().expect("the tutorial's program succeeds");
    }
}

/// A command of a page, and the output that the page shows.
struct Step<'a> {
    command: &'a str,
    shown: Vec<&'a str>,
}

fn steps(text: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for block in Page::parse(text).blocks {
        for line in block.lines {
            match (block.language, line.strip_prefix("$ ")) {
                ("sh", _) => steps.push(Step { command: line, shown: Vec::new() }),
                ("console", Some(command)) => steps.push(Step { command, shown: Vec::new() }),
                ("console", None) => steps.last_mut().expect("a command").shown.push(line),
                _ => {}
            }
        }
    }
    assert!(!steps.is_empty(), "the page has no commands");
    steps
}

/// A server or demo in the reader's first terminal. Dropping it stops it.
struct Server {
    command: String,
    child: Child,
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = Command::new("sh").arg("-c").arg(format!("kill {}", self.child.id())).status();
            let _ = self.child.wait();
        }
    }
}

struct Reader {
    // Before the directory, so that it stops before its files are deleted.
    server: Option<Server>,
    home: tempfile::TempDir,
}

impl Reader {
    /// A shell that finds the binary under test, and none of the developer's settings.
    fn shell(&self, command: &str) -> Command {
        let home = self.home.path();
        let binaries = Path::new(TOMBOLO).parent().expect("a directory").display();
        let path = format!("{binaries}:{}", std::env::var("PATH").unwrap_or_default());
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(command.replace(DATA_DIR, "\"$HOME/demo\""));
        shell.current_dir(home).stdin(Stdio::null());
        shell.env_clear().env("PATH", path).env("HOME", home).env("TMPDIR", home);
        shell
    }

    /// Replaces the running server, unless the same command has started it.
    fn start(&mut self, command: &str) {
        if self.server.as_ref().is_some_and(|server| server.command == command) {
            return;
        }
        self.server = None;
        // Otherwise the commands would write to a server that is not the test's.
        for port in 7101..=7136_u16 {
            assert!(TcpListener::bind(("127.0.0.1", port)).is_ok(), "port {port} is in use");
        }
        let (options, probe) = if command.starts_with("tombolo demo") {
            ("--base-port 7101 --ready-file ready", "test -e ready")
        } else {
            ("", "tombolo scan")
        };
        let log = self.home.path().join("log");
        let file = File::create(&log).expect("a log");
        let mut shell = self.shell(&format!("exec {command} {options} 2>&1"));
        let child = shell.stdout(file).spawn().expect("the shell starts");
        let mut server = Server { command: command.to_owned(), child };
        let deadline = Instant::now() + TIMEOUT;
        while !self.shell(probe).output().expect("the shell starts").status.success() {
            let running = server.child.try_wait().expect("a status").is_none();
            let log = fs::read_to_string(&log).unwrap_or_default();
            assert!(running && Instant::now() < deadline, "`{command}` is not ready:\n{log}");
            std::thread::sleep(Duration::from_millis(50));
        }
        self.server = Some(server);
    }

    fn run(&self, Step { command, shown }: &Step<'_>) {
        let output = self.shell(command).output().expect("the shell starts");
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert!(output.status.success(), "`{command}`: {}\n{printed}", output.status);
        let mut rest = &*printed;
        for part in shown.iter().flat_map(|line| line.split("...")).map(str::trim) {
            let Some((_, after)) = rest.split_once(part) else {
                panic!("`{command}` does not print `{part}`:\n{printed}");
            };
            rest = after;
        }
    }

    fn follow(&mut self, text: &str) {
        for step in steps(text) {
            // The script builds the binary, and passes its arguments on.
            let command = step.command.replace("scripts/demo", "tombolo demo");
            let command = command.split(" #").next().unwrap_or_default().trim();
            if command == "tombolo server" || command.starts_with("tombolo demo --") {
                self.start(command);
            } else if command == "cargo run" {
                program::run();
            } else if !command.starts_with("cargo ") && !command.starts_with("cd ") {
                self.run(&step);
            }
        }
    }
}

/// One test for both pages, because they need the same ports.
#[test]
fn the_tutorial_and_the_quick_start_work() {
    let readme = read("README.md");
    let quick_start = readme.split("\n## ").find(|section| section.starts_with("Quick start\n"));
    let mut reader = Reader { server: None, home: tempfile::tempdir().unwrap() };
    reader.follow(&read("docs/start.md"));
    reader.follow(quick_start.unwrap());
}

#[test]
fn the_tutorial_shows_the_example() {
    let (tutorial, example) = (read("docs/start.md"), read("src/client/examples/first.rs"));
    let shown = Page::parse(&tutorial).blocks.into_iter().find(|block| block.language == "rust");
    // Only this workspace forbids printing.
    let program: Vec<_> = example.lines().filter(|line| !line.starts_with("#[allow(")).collect();
    assert_eq!(shown.unwrap().lines, program);
}
