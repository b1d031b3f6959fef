//! The log on a real disk.

#![allow(clippy::unwrap_used, reason = "a failed step of a test should stop it")]

mod common;
mod crash;
mod lifecycle;
mod model;
