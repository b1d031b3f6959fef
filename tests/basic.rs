//! The first tier of the tests of the whole product: `scripts/test`. `tests/cluster.rs` has the second.
//!
//! These tests need only compilers. They must also pass as plain `cargo test` runs them: in real time, and side by side
//! in one process.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod assertions;
mod cli;
mod config;
mod docs;
mod errors;
mod promises;
mod released;
mod releases;
mod stores;
mod warnings;
