//! Tests of what a policy says about values, and of sinks. A number in the documentation of a test is that
//! of a history in the design of policies.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod http;
mod json;
mod merge;
mod retention;
mod schema;
mod sink;
#[path = "../it/support.rs"]
#[allow(dead_code, reason = "shared with tests/it")]
mod support;
#[path = "../policies/world.rs"]
#[allow(dead_code, reason = "shared with tests/policies")]
mod world;
