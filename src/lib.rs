//! The program `tombolo`: its command line, which runs the server or one of the other commands.
//!
//! This crate consists of the three files in `src/`. Each folder there is a crate of its own. The
//! library `tombolo` is `src/server`.

pub mod cli;

pub use tombolo::{config, node};
