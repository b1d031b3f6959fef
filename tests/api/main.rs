//! Tests of the ways to use and observe a cluster without the Rust library.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod debug;
mod history;
mod http;
mod monitoring;
mod overview;
#[path = "../it/support.rs"]
#[allow(dead_code, reason = "shared with tests/it")]
mod support;
mod traces;
#[path = "../policies/world.rs"]
#[allow(dead_code, reason = "shared with tests/policies")]
mod world;
