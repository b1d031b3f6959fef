//! Starts the tasks and threads of a node, notices their panics, and waits for their end.
//!
//! A bare `tokio::spawn` loses a panic: the task ends, and the node looks healthy without its links
//! or its cleanup. So each node has one [`Tasks`], and starts everything through it.
//!
//! | work | start it with | a panic |
//! |---|---|---|
//! | background work | [`Tasks::spawn`] | fails the node |
//! | a part of one request or stream | [`Tasks::spawn_for_request`] | ends only that task |
//! | tasks that end together, before the node does | [`Tasks::group`], then as above | as above |
//! | a thread for background work | [`Tasks::spawn_thread`] | fails the node |
//! | a call that blocks | [`blocking`] | continues in the caller |
//! | the same, for a caller that returns an error | [`try_blocking`] | is that error |
//! | a long read for one request | [`spawn_low_priority`] | ends only that thread |
//!
//! ```
//! # async fn example() {
//! let tasks = tombolo_tasks::Tasks::default();
//! tasks.spawn("cleanup", async { panic!("no such shard") });
//! assert_eq!(tasks.failed().await, "the task `cleanup` panicked: no such shard");
//! # }
//! ```
//!
//! A task ends by itself when its node stops, usually at a cancellation token. [`Tasks::abort`] is
//! for those that take too long.
//!
//! Every periodic task has a [`Worker`], which pauses between its passes, ends it, and records the
//! errors of its steps. A failing step is logged at first, and again if it keeps failing, which is shown in [`Tasks::reports`].
//! Tests wait for passes instead of sleeping.
//!
//! Invariants:
//! * There is no global state: several nodes can run in one process.
//! * Clippy refuses other ways to start a task in a crate whose `.clippy.toml` is a link to
//!   `node.clippy.toml` in this folder.
//!
//! Not here: the reaction to a failure (`src/server/node.rs`), and logging the place and backtrace of
//! a panic (`src/server/telemetry.rs`).

mod child;
mod failure;
mod panics;
mod priority;
mod rate;
mod rate_limiter;
mod record;
mod tasks;
mod thread_safe;
mod worker;

pub use child::signal_on_death;
pub use failure::Failure;
pub use panics::{Panic, blocking, try_blocking};
pub use priority::{
    Pace, lower_priority, run_at_lowest_priority, spawn_low_priority, start_maintenance_threads,
};
pub use rate::time_at_rate;
pub use rate_limiter::RateLimiter;
pub use record::TaskReport;
pub use tasks::Tasks;
pub use worker::{Pass, Worker};
