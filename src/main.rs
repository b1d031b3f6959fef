//! Entry point: parse the command line, run it, turn the result into an exit code.

use std::process::ExitCode;

/// Shared with RocksDB. It returns unused pages early, which matters because nodes share machines.
#[cfg(has_jemalloc)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// With its default of 10 s, jemalloc keeps so much freed memory after large reads that a node exceeds its budget.
#[cfg(has_jemalloc)]
#[allow(unsafe_code, reason = "jemalloc reads this C string")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 20] = b"dirty_decay_ms:1000\0";

fn main() -> ExitCode {
    tombolo_cli::cli::main()
}
