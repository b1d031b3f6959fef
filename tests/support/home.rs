//! Runs the program in a temporary home directory.

use std::{ffi::OsStr, fs, net::TcpStream, os::unix::fs::PermissionsExt as _, path::PathBuf};

use tempfile::TempDir;

use crate::{Invocation, Outcome, Process, SMALL_FILES, program};

/// The home directory and the working directory of commands. It also has the registry of their demos,
/// so they find no other demo, and nobody else finds theirs.
pub struct Home(TempDir);

impl Default for Home {
    fn default() -> Self {
        Self::new()
    }
}

impl Home {
    pub fn new() -> Self {
        Self(TempDir::new().expect("a directory"))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("a text file")
    }

    /// Writes a file that only its owner can read.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        fs::write(&path, content).expect("written");
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("changed");
    }

    pub fn command_of(&self, program: impl AsRef<OsStr>) -> Invocation {
        let home = self.0.path();
        Invocation::of(program).dir(home).env("HOME", home).env("XDG_RUNTIME_DIR", home)
    }

    pub fn command(&self, line: &str) -> Invocation {
        self.command_of(program()).words(line)
    }

    pub fn run(&self, line: &str) -> Outcome {
        self.command(line).run()
    }

    /// Runs a command with one more variable.
    pub fn run_with(&self, line: &str, name: &str, value: impl AsRef<OsStr>) -> Outcome {
        self.command(line).env(name, value).run()
    }

    /// Starts a server at an address from [`crate::server_ports`], and waits until it listens.
    pub fn server(&self, address: &str, arguments: &str) -> Process {
        let command = self.command("server --listen").arg(address).args(SMALL_FILES);
        let mut server = command.words(arguments).spawn();
        server.run_until("the server has started", |server| {
            server.output().contains("node started") && TcpStream::connect(address).is_ok()
        });
        server
    }
}
