//! The second tier of the tests of the whole product: `scripts/test cluster`. They are one program, so the server is
//! linked only once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod api;
mod commits;
mod compiler;
mod encryption;
mod feeds;
mod guides;
mod inputs;
mod kv;
mod limits;
mod links;
mod nodes;
mod placement;
mod policies;
mod processes;
mod recoveries;
mod regions;
mod restores;
mod security;
mod split;
mod values;
mod virtual_time;
