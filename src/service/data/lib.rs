//! The services for applications: `kv`, `watch`, `conflict` and `history`.
//!
//! They share `values`, which has the path of a write, and what a namespace's policy means for it.

pub mod conflict;
pub mod history;
pub mod kv;
pub mod values;
pub mod watch;
mod wire;
