//! `scheduler [--twice] [--events FILE] PROGRAM [ARGUMENT...]` runs a program and its children on one host in
//! virtual time, with the seed in `TOMBOLO_SEED`. `TMPDIR` is that host's disk. Cargo can use it as the runner
//! of tests.
//!
//! The output appears when the program has ended. With `--twice`, a second run must have the same events.
//! `--events` writes them to a file, one on each line.

use std::process::ExitCode;

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod runner;

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_arch = "x86_64"))]
    let result = runner::main();
    #[cfg(not(all(target_os = "linux", target_arch = "x86_64")))]
    let result = Err("it needs Linux on x86-64");
    result.unwrap_or_else(|error| {
        eprintln!("scheduler: {error}");
        ExitCode::FAILURE
    })
}
