//! Runs the program under test, without the developer's settings and with a time limit.

use std::{
    ffi::OsStr,
    fmt,
    io::{Seek as _, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::{TIMEOUT, block_until, wait_until};

/// The path of `tombolo`. Cargo builds it for the tests of the root package.
pub fn program() -> PathBuf {
    let test = std::env::current_exe().expect("the path of this test");
    let profile = test.ancestors().nth(2).expect("tests are in target/PROFILE/deps");
    profile.join("tombolo")
}

/// Prepares to run `tombolo` with the words of `line`. Await it for its [`Outcome`].
pub fn tombolo(line: &str) -> Invocation {
    let remote = ("TOMBOLO__PLACEMENT__IGNORE_LOCAL_REPLICAS", "true");
    let variables = crate::ignores_local_replicas().then_some(remote);
    Invocation::of(program()).words(line).envs(variables.as_slice())
}

/// The state of a process as `ps` shows it; `None` if the process does not exist.
pub fn process_state(id: impl fmt::Display) -> Option<char> {
    // A small Linux may lack `ps`, and other systems lack `/proc`.
    let state = if cfg!(target_os = "linux") {
        std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?.rsplit_once(") ")?.1.to_owned()
    } else {
        Invocation::of("ps").words(&format!("-o stat= -p {id}")).run().out
    };
    state.trim().chars().next()
}

/// Whether a process exists and is not a zombie.
pub fn is_running(id: impl fmt::Display) -> bool {
    process_state(id).is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// A command that has not started. Of the environment, it gets only `PATH`.
#[must_use]
pub struct Invocation(Command);

impl Invocation {
    /// Another program, such as a shell that runs [`program`].
    pub fn of(program: impl AsRef<OsStr>) -> Self {
        let mut command = Command::new(program);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null());
        Self(command)
    }

    pub fn arg(self, argument: impl AsRef<OsStr>) -> Self {
        self.args([argument])
    }

    pub fn args(mut self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.0.args(arguments);
        self
    }

    /// Adds arguments that are separated by spaces.
    pub fn words(self, line: &str) -> Self {
        self.args(line.split(' ').filter(|word| !word.is_empty()))
    }

    /// Adds an endpoint. Unless the arguments so far have a `--timeout`, it adds a long one for `--wait`, and
    /// in real time.
    pub fn at(self, endpoint: &str) -> Self {
        let has = |flag| self.0.get_args().any(|it| it.to_string_lossy().starts_with(flag));
        let is_long = !has("--timeout") && (has("--wait") || !tombolo_guest::is_virtual());
        // Below the test's limit, so that the command can say what it has waited for.
        let timeout = format!("--timeout={}s", TIMEOUT.as_secs() * 3 / 4);
        self.args(["-e", endpoint]).args(is_long.then_some(timeout))
    }

    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.0.env(name, value);
        self
    }

    pub fn envs(mut self, variables: &[(&str, &str)]) -> Self {
        self.0.envs(variables.iter().copied());
        self
    }

    /// Sets the working directory.
    pub fn dir(mut self, dir: impl AsRef<Path>) -> Self {
        self.0.current_dir(dir);
        self
    }

    /// Sets the standard input.
    pub fn input(mut self, bytes: impl AsRef<[u8]>) -> Self {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(bytes.as_ref()).and_then(|()| file.rewind()).expect("written");
        self.0.stdin(file);
        self
    }

    /// Starts the command in a process group of its own, as a shell does.
    pub fn in_own_group(mut self) -> Self {
        self.0.process_group(0);
        self
    }

    /// Starts the command, with its output in files.
    pub fn spawn(mut self) -> Process {
        let [out, err] = [(); 2].map(|()| NamedTempFile::new().expect("a file"));
        let [stdout, stderr] = [&out, &err].map(|file| file.reopen().expect("opened"));
        let child = self.0.stdout(stdout).stderr(stderr).spawn().expect("the program starts");
        let words: Vec<_> = self.0.get_args().map(OsStr::to_string_lossy).collect();
        Process { child, line: words.join(" "), out, err, stops_gently: false }
    }

    /// Starts a demo. Dropping it sends SIGTERM first, so that it stops its nodes.
    pub fn spawn_demo(self) -> Process {
        let mut process = self.spawn();
        process.stops_gently = true;
        process
    }

    /// Runs a tour or a drill, which may take longer than [`TIMEOUT`]. The test runner limits it.
    pub fn run_without_limit(self) -> Outcome {
        self.spawn().outcome()
    }

    /// Runs the command in a test without a runtime.
    #[track_caller]
    pub fn run(self) -> Outcome {
        let mut process = self.spawn();
        block_until("the command ends", || process.has_ended());
        process.outcome()
    }

    /// For tests that need pipes. The process is killed when its handle is dropped.
    pub fn into_command(self) -> tokio::process::Command {
        let mut command = tokio::process::Command::from(self.0);
        command.kill_on_drop(true);
        command
    }
}

impl IntoFuture for Invocation {
    type Output = Outcome;
    type IntoFuture = BoxFuture<'static, Outcome>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async {
            let mut command = self.into_command();
            let words: Vec<_> = command.as_std().get_args().map(OsStr::to_string_lossy).collect();
            let line = words.join(" ");
            let Ok(output) = tokio::time::timeout(TIMEOUT, command.output()).await else {
                panic!("`{line}` does not end");
            };
            let output = output.expect("the program starts");
            Outcome::new(line, output.status.code(), output.stdout, &output.stderr)
        })
    }
}

/// A running command. Dropping it kills it, and prints its output if the test has failed.
pub struct Process {
    child: Child,
    line: String,
    out: NamedTempFile,
    err: NamedTempFile,
    stops_gently: bool,
}

impl Process {
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The standard output and then the standard error so far.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&self.printed().concat()).into_owned()
    }

    pub async fn wait_for_output(&self, text: &str) {
        let description = format!("the command prints `{text}`");
        wait_until(&description, async || self.output().contains(text)).await;
    }

    /// Waits for the first line of the standard output.
    pub async fn first_line(&self) -> String {
        let line = || Some(str::from_utf8(&self.printed()[0]).ok()?.split_once('\n')?.0.to_owned());
        wait_until("the command prints a line", async || line().is_some()).await;
        line().expect("a line")
    }

    /// Blocks until a condition holds. The process must not end before.
    #[track_caller]
    pub fn run_until(&mut self, description: &str, mut condition: impl FnMut(&Self) -> bool) {
        block_until(description, || {
            assert!(!self.has_ended(), "the command has ended before {description}");
            condition(self)
        });
    }

    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("a status").is_some()
    }

    /// Does nothing if the process has ended.
    pub fn signal(&mut self, signal: Signal) {
        if !self.has_ended() {
            kill_process(Pid::from_child(&self.child), signal).expect("the signal is sent");
        }
    }

    /// Waits until the process ends by itself.
    pub async fn end(&mut self) -> Outcome {
        wait_until("the command ends", async || self.has_ended()).await;
        self.outcome()
    }

    /// Sends a signal, and waits until the process has ended.
    pub async fn end_with(&mut self, signal: Signal) -> Outcome {
        self.signal(signal);
        self.end().await
    }

    fn printed(&self) -> [Vec<u8>; 2] {
        [&self.out, &self.err].map(|file| std::fs::read(file).expect("the command's output"))
    }

    fn outcome(&mut self) -> Outcome {
        let code = self.child.wait().expect("a status").code();
        let [out, err] = self.printed();
        Outcome::new(self.line.clone(), code, out, &err)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.stops_gently {
            self.signal(Signal::TERM);
            let start = Instant::now();
            while !self.has_ended() && start.elapsed() < TIMEOUT {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        let _ = (self.child.kill(), self.child.wait());
        if std::thread::panicking() {
            eprintln!("`{}` has printed:\n{}", self.line, self.output());
        }
    }
}

/// How a command has ended, and what it has printed.
#[must_use]
pub struct Outcome {
    /// `None` after a signal.
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
    /// The standard output, if it may not be text.
    pub bytes: Vec<u8>,
    line: String,
}

impl Outcome {
    fn new(line: String, code: Option<i32>, bytes: Vec<u8>, err: &[u8]) -> Self {
        let [out, err] = [&bytes, err].map(|it| String::from_utf8_lossy(it).into_owned());
        Self { code, out, err, bytes, line }
    }

    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    /// The standard output and then the standard error.
    pub fn text(&self) -> String {
        format!("{}{}", self.out, self.err)
    }

    /// Asserts success, and returns the standard output.
    #[track_caller]
    pub fn succeeds(&self) -> String {
        assert!(self.is_success(), "{self:?}");
        self.out.clone()
    }

    /// Asserts success, and returns the standard error.
    #[track_caller]
    pub fn reports(&self) -> String {
        assert!(self.is_success(), "{self:?}");
        self.err.clone()
    }

    /// Asserts success, and parses the standard output.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.succeeds()).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts success, and parses each line of the standard output.
    #[track_caller]
    pub fn rows(&self) -> Vec<serde_json::Value> {
        self.succeeds().lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    /// Asserts success and a part of the standard output.
    #[track_caller]
    pub fn shows(&self, expected: &str) {
        assert!(self.succeeds().contains(expected), "expected `{expected}`: {self:?}");
    }

    /// Asserts any error with a part of the standard error, and returns all of that.
    #[track_caller]
    pub fn refuses(&self, problem: &str) -> String {
        assert!(self.error().contains(problem), "expected `{problem}`: {self:?}");
        self.err.clone()
    }

    /// Asserts an exit code and a part of the standard error, and returns all of that.
    #[track_caller]
    pub fn fails(&self, code: i32, problem: &str) -> String {
        let is_expected = self.code == Some(code) && self.err.contains(problem);
        assert!(is_expected, "expected exit code {code} and `{problem}`: {self:?}");
        self.err.clone()
    }

    /// Asserts an exit code of an error, not of a panic, and returns the standard error.
    #[track_caller]
    pub fn error(&self) -> String {
        assert!(matches!(self.code, Some(1..101)), "expected an error: {self:?}");
        self.err.clone()
    }
}

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` ended with {:?}:\n{}", self.line, self.code, self.text())
    }
}
