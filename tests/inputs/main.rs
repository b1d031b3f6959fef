//! The program with files, values and environments as people save and type them.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod files;
mod grpc;
mod keys;
mod starts;
mod support;
mod values;
