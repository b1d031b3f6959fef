//! Runs the program in a temporary home directory.

use std::{
    ffi::OsStr,
    fs::{self, File},
    net::{Ipv4Addr, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU16, Ordering},
    time::{Duration, Instant},
};

use tempfile::TempDir;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_tombolo");
const TIMEOUT: Duration = Duration::from_secs(120);

/// The first of four free ports, on a loopback host that only this process uses.
pub(crate) fn free_address() -> String {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(30_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let port = NEXT_PORT.fetch_add(10, Ordering::Relaxed);
    format!("{}:{port}", Ipv4Addr::new(127, high + 1, middle, low))
}

/// A text in the ways in which editors save it.
pub(crate) fn variants(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        format!("\n \n{text}\n\n").into_bytes(),
    ]
}

#[track_caller]
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out until {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Killed when it is dropped.
pub(crate) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Outcome {
    /// Returns the output.
    #[track_caller]
    pub(crate) fn succeeds(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.out
    }

    /// Returns the error.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, problem: &str) -> String {
        assert!(self.code == Some(code) && self.err.contains(problem), "{problem}: {self:?}");
        self.err
    }
}

/// The home directory and the working directory of commands.
pub(crate) struct Home(TempDir);

impl Home {
    pub(crate) fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    pub(crate) fn command_of(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let home = self.0.path();
        command.current_dir(home).env_clear().env("HOME", home).env("XDG_RUNTIME_DIR", home);
        command.stdin(Stdio::null());
        command
    }

    /// The words of `line` are separated by blanks.
    fn command(&self, line: &str) -> Command {
        let mut command = self.command_of(PROGRAM);
        command.args(line.split(' '));
        command
    }

    pub(crate) fn run(&self, line: &str) -> Outcome {
        self.finish(&mut self.command(line))
    }

    pub(crate) fn run_with(&self, line: &str, name: &str, value: impl AsRef<OsStr>) -> Outcome {
        self.finish(self.command(line).env(name, value))
    }

    pub(crate) fn finish(&self, command: &mut Command) -> Outcome {
        let file = |name| File::create(self.path(name)).unwrap();
        let mut process = Process(command.stdout(file("out")).stderr(file("err")).spawn().unwrap());
        wait_until("the command ends", || process.0.try_wait().unwrap().is_some());
        let code = process.0.wait().unwrap().code();
        Outcome { code, out: self.read("out"), err: self.read("err") }
    }

    /// Starts a command that keeps running. It writes to the file `log`.
    pub(crate) fn spawn(&self, line: &str, log: &str) -> Process {
        let log = File::create(self.path(log)).unwrap();
        Process(self.command(line).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    /// Starts a server, which logs to the file with the name of its address.
    pub(crate) fn server(&self, address: &str, arguments: &str) -> Process {
        let small = "--set storage.ballast_bytes=0 --set raft_log.segment_bytes=18874368";
        let line = format!("server --listen {address} {small} {arguments}");
        let mut server = self.spawn(line.trim_end(), address);
        wait_until("the server has started", || {
            let has_ended = server.0.try_wait().unwrap().is_some();
            let log = self.read(address);
            assert!(!has_ended, "{log}");
            log.contains("node started") && TcpStream::connect(address).is_ok()
        });
        server
    }
}
