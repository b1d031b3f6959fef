//! The second tier of the tests of the whole product: `scripts/test cluster`. They are one program, so the server is
//! linked only once.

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
mod split;
mod values;
mod virtual_time;
