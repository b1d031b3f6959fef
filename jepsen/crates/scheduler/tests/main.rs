//! The scheduler with small guests. A guest is the same test again, which finds a role in its environment.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]
#![allow(clippy::print_stdout, reason = "guests report through their output")]

mod bottlenecks;
mod disks;
mod network;
mod processes;
mod replay;
mod requests;
mod runner;
mod time;

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use tempfile::TempDir;
use tombolo_scheduler::{Host, Process, World};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// In a guest, plays its role and exits. In the test, does nothing.
fn as_guest(play: impl FnOnce(&str)) {
    if let Ok(role) = env::var("ROLE") {
        play(&role);
        std::process::exit(0);
    }
}

/// A world with two hosts, whose guests work in one directory: the disk of the first.
struct Stage {
    world: World,
    hosts: [Host; 2],
    directory: TempDir,
}

impl Stage {
    fn new(seed: u64) -> Self {
        let (mut world, directory) = (World::new(seed).unwrap(), TempDir::new().unwrap());
        let hosts = [world.add_host(), world.add_host()];
        let disk = directory.path().join("disk");
        fs::create_dir(&disk).unwrap();
        world.mount(hosts[0], &disk).unwrap();
        world.keep_events();
        Self { world, hosts, directory }
    }

    fn on_disk(&self, name: &str) -> PathBuf {
        self.directory.path().join("disk").join(name)
    }

    /// Starts a guest on the first or second host.
    fn start(&mut self, host: usize, role: &str) -> Process {
        let log = self.directory.path().join(role);
        let log = File::options().create(true).append(true).open(log).unwrap();
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", thread::current().name().unwrap(), "--nocapture", "--quiet"]);
        command.arg("--test-threads=1");
        command.env_clear().env("ROLE", role).current_dir(self.on_disk(""));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.world.spawn(self.hosts[host], command).unwrap()
    }

    /// Runs a guest to its end, and returns its output.
    fn play(&mut self, host: usize, role: &str) -> String {
        let guest = self.start(host, role);
        self.finish(guest, role)
    }

    fn finish(&mut self, guest: Process, role: &str) -> String {
        let status = self.world.wait(guest, 2 * HOUR);
        let output = self.output(role);
        assert!(status.as_ref().is_ok_and(|it| it.success()), "{role}: {status:?}\n{output}");
        output
    }

    /// What the guests with a role have printed.
    fn output(&self, role: &str) -> String {
        let output = fs::read_to_string(self.directory.path().join(role)).unwrap();
        output.replace("\nrunning 1 test\n", "")
    }
}
