//! Tests of the ways to use and observe a cluster without the Rust library.

pub(crate) mod activity;
mod debug;
mod history;
pub(crate) mod http;
mod metrics;
mod monitoring;
mod overview;
mod tasks;
mod traces;
