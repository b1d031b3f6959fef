//! The Tombolo server: configuration, telemetry, and the node that starts every part.
//!
//! The library is named `tombolo`, because module paths are log targets: operators name
//! `tombolo::node` in `log.filter` and in queries. Moving a module that logs changes its target.
//!
//! Not here: the command line (`src/cli.rs`).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests join their tasks"))]

pub mod assignment;
mod ballast;
mod clock_offset;
mod cluster_key;
pub mod config;
mod copies;
mod detach;
mod directory;
mod encryption;
mod migrate;
mod moves;
pub mod node;
mod original;
mod readiness;
pub mod recent;
mod reflection;
mod refusal;
mod roster_file;
pub mod stored;
mod task_metrics;
pub mod telemetry;
mod traces;

pub use cluster_key::InvalidKeyFile;
pub use encryption::KeyProblem;
pub use refusal::is_refusal;
