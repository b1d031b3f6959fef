//! The tests of the whole product. They are one program, so the server is linked only once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod api;
mod cli;
mod commits;
mod compiler;
mod config;
mod docs;
mod encryption;
mod errors;
mod inputs;
mod it;
mod placement;
mod policies;
mod processes;
mod released;
mod split;
mod values;
mod virtual_time;
