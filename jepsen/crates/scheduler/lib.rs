//! Runs unchanged programs one thread at a time, in virtual time, and draws every choice from a seed.
//!
//! A [`World`] traces its programs, the *guests*, with ptrace. A seccomp filter stops a thread at each
//! system call that can wait, or that could differ between two runs. The world answers such a call
//! itself, or lets the kernel execute it once it cannot block. When no thread can run, the clock jumps
//! to the next deadline.
//!
//! ```no_run
//! # use std::{process::Command, time::Duration};
//! # fn main() -> tombolo_scheduler::Result<()> {
//! let mut world = tombolo_scheduler::World::new(7)?;
//! let host = world.add_host();
//! let mut command = Command::new("sleep");
//! command.arg("3600");
//! let process = world.spawn(host, command)?;
//! assert!(world.wait(process, Duration::from_secs(3601))?.success());
//! # Ok(())
//! # }
//! ```
//!
//! Invariants:
//! * At most one guest thread runs, and none while the world's owner does.
//! * No decision depends on the real time, a real process id, or the order of a hash map.
//! * A guest opens no real network connection.
//! * A call that is neither handled nor known to be harmless ends the run with its name.
//!
//! Not here: workloads and checkers, and the faults that a guest asks for (`tombolo-guest`).
//! `docs/internals/virtual-time.md` has the model and its limits.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

mod calls;
mod clock;
mod disk;
mod entropy;
mod error;
mod filter;
mod network;
mod processor;
mod program;
mod run;
mod threads;
mod trace;
mod tracee;
mod watchdog;
mod world;

pub use error::{Error, Result};
pub use nix::sys::signal::Signal;
pub use threads::Process;
pub use tombolo_guest::{Bottleneck, DiskFaults, FileOperation, Host, Link, Traffic};
pub use trace::Trace;
pub use world::World;
