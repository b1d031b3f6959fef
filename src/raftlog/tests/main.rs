//! The log on a real disk.

#![allow(clippy::unwrap_used, reason = "a failed step of a test should stop it")]

mod common;
mod crash;
mod damage;
mod encryption;
mod erasure;
mod lifecycle;
mod model;
mod renewal;
