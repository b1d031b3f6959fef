//! Runs the README's quick start, the tutorial and the Python pages as a reader would: in this order, and on
//! one demo, but on ports of the test's own.
//!
//! Every line of a `sh` block is a command. In a `console` block, commands begin with `$ `, and the
//! other lines must appear in the output, with `...` for any text. Commands that set up a project
//! are skipped. The `python` blocks of a page are one program, which must print the comments after its calls of `print`.
//!
//! A reader's machine has nothing else to do, so the test replaces the pages' time limits with [`PATIENCE`].

use std::{path::Path, sync::LazyLock, time::Duration};

use tombolo_demo::{layout::FIRST_PORT, ports::MAX_COUNT};
use tombolo_testing::{
    Home, Invocation, Process, demo_ports,
    markdown::{Page, read, root},
    program,
};

/// The data directory on the pages, which the test replaces with one of its own.
const DATA_DIR: &str = "/tmp/tombolo";
/// Takes the place of [`FIRST_PORT`].
static BASE_PORT: LazyLock<u16> = LazyLock::new(demo_ports);
/// The limit of one request or wait.
const PATIENCE: Duration = Duration::from_secs(240);

/// Precedes a page's Python program, and overrides its limits with the program's argument.
const PATIENT_PYTHON: &str = "
import sys, tombolo
PATIENCE = int(sys.argv[1])
def patient(init):
    return lambda *args, **options: init(*args, **options | {'timeout': PATIENCE, 'connect_timeout': 30})
for kind in tombolo.Client, tombolo.asyncio.Client:
    kind.__init__ = patient(kind.__init__)
";

/// Gives a command the test's limit, and makes `curl` fail on an error of the node.
fn patient(command: &str) -> String {
    let mut words: Vec<_> = command.split(' ').collect();
    let limit = format!("{}s", PATIENCE.as_secs());
    match (words.as_slice(), words.iter().position(|it| *it == "--timeout")) {
        (_, Some(at)) => words[at + 1] = &limit,
        (["tombolo", verb, ..], None) if *verb != "demo" => words.extend(["--timeout", &limit]),
        (["curl", ..], None) => words.push("--fail --retry 7"),
        _ => {}
    }
    words.join(" ")
}

/// Replaces the ports of a reader's demo in the addresses of a text.
fn with_own_ports(text: &str) -> String {
    (0..MAX_COUNT).fold(text.to_owned(), |text, offset| {
        text.replace(&format!(":{}", FIRST_PORT + offset), &format!(":{}", *BASE_PORT + offset))
    })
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

struct Reader {
    /// The demo in the first terminal, with its command. It stops before its files are deleted.
    demo: Option<(String, Process)>,
    home: Home,
}

impl Reader {
    /// A shell that finds the binary under test, and whose default endpoint is the test's.
    fn shell(&self, command: &str) -> Invocation {
        let binaries = program().with_file_name("");
        let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap());
        let command = command.replace(DATA_DIR, "\"$HOME/demo\"");
        let shell = self.home.command_of("sh").args(["-c", &command]).env("PATH", path);
        shell.env("TOMBOLO_ENDPOINTS", format!("127.0.0.1:{}", *BASE_PORT))
    }

    /// Starts the demo, unless an earlier page has.
    fn start(&mut self, command: &str) {
        if let Some((running, _)) = &self.demo {
            assert_eq!(running, command, "the pages start different servers");
            return;
        }
        // No page depends on the number of shards, and each keeps nine nodes busier.
        let line = format!("exec {command} --shards 2 --base-port {}", *BASE_PORT);
        let mut demo = self.shell(&line).spawn_demo();
        demo.run_until("the demo is ready", |it| it.output().contains("Ctrl-C stops"));
        // A reader is slower than the load, which writes after it has created its namespaces.
        let scan = || self.shell("tombolo scan -n demo-orders").run().text();
        demo.run_until("the load runs", |_| scan().contains("order-"));
        self.demo = Some((command.to_owned(), demo));
    }

    /// Skips the example of TLS, as its page says. The client's own tests run that, and install the package.
    fn run_python(&self, text: &str) {
        let blocks = Page::parse(text).blocks.into_iter().filter(|it| it.language == "python");
        let blocks = blocks.map(|it| it.lines.join("\n") + "\n");
        let program: String = blocks.filter(|it| !it.contains("tombolo.TLS(")).collect();
        let program =
            program.replace("wait(60)", "wait(PATIENCE)").replace("wait=5)", "wait=PATIENCE)");
        self.home.write("page.py", [PATIENT_PYTHON, &with_own_ports(&program)].concat());
        let python =
            Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/pytest/bin/python");
        assert!(python.exists(), "run `scripts/lib/tools python pytest` first");
        let python =
            self.home.command_of(python).env("PYTHONPATH", root().join("clients/python/src"));
        let python = python.words(&format!("-B page.py {}", PATIENCE.as_secs()));
        let printed = python.run_without_limit().succeeds();
        assert!(!printed.is_empty(), "the page has no examples");
        let mut lines = printed.lines();
        for call in program.lines().filter(|it| it.contains("print(")) {
            if let Some((_, shown)) = call.split_once(")  # ") {
                assert!(lines.any(|it| it == shown), "`{call}` prints something else:\n{printed}");
            }
        }
    }

    fn run(&self, command: &str, shown: &[&str]) {
        let outcome = self.shell(&patient(command)).run_without_limit();
        let printed = outcome.succeeds() + &outcome.err;
        let mut rest = &*printed;
        for part in shown.iter().flat_map(|line| line.split("...")).map(str::trim) {
            let Some((_, after)) = rest.split_once(part) else {
                panic!("`{command}` does not print `{part}`:\n{printed}");
            };
            rest = after;
        }
    }

    fn follow(&mut self, text: &str) {
        for step in steps(&with_own_ports(text)) {
            // The script builds the binary, and passes its arguments on.
            let command = step.command.replace("scripts/demo", "tombolo demo");
            let command = command.split(" #").next().unwrap_or_default().trim();
            if command == "tombolo server" || command.starts_with("tombolo demo --") {
                self.start(command);
            } else if command.ends_with("python first.py") {
                self.run_python(text);
            } else if !["cargo ", "cd ", "python3 -m venv", ".venv/bin/pip "]
                .iter()
                .any(|it| command.starts_with(it))
            {
                self.run(command, &step.shown);
            }
        }
    }
}

mod slow {
    use super::*;

    mod real_time {
        use super::*;

        #[test]
        fn the_tutorial_and_the_python_page_work_after_the_quick_start() {
            let readme = read("README.md");
            let quick_start =
                readme.split("\n## ").find(|section| section.starts_with("Quick start\n"));
            let mut reader = Reader { demo: None, home: Home::new() };
            reader.follow(quick_start.unwrap());
            reader.run_python(&readme);
            reader.follow(&read("docs/start.md"));
            reader.run_python(&read("docs/develop/python.md"));
            reader.run_python(&read("docs/reference/python.md"));
        }
    }
}
