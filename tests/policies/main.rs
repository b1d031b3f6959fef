//! Tests of namespace policies, on clusters that run in the test process. A number in the documentation
//! of a test is that of a history in the design of policies.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod backups;
mod bounded;
mod clients;
mod erasure;
mod homes;
mod isolation;
mod residency;
#[path = "../it/support.rs"]
#[allow(dead_code, reason = "shared with tests/it")]
mod support;
mod versions;
mod world;
