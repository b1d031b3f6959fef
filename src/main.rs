//! Entry point: parse the command line, run it, turn the result into an exit code.

use std::process::ExitCode;

/// Shared with RocksDB. It returns unused pages early, which matters because nodes share machines.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    tombolo_cli::cli::main()
}
