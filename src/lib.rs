//! The Tombolo server: configuration, telemetry, and the node that starts every part.
//!
//! This crate consists of the files in `src/`. Each folder there is a crate of its own, and only
//! this crate depends on all of them.

mod arguments;
mod assignment;
mod ballast;
pub mod cli;
mod clock_offset;
mod cluster_key;
pub mod config;
mod copies;
mod directory;
pub mod node;
mod plaintext;
mod readiness;
mod reflection;
mod roster_file;
mod stored;
pub mod telemetry;
