//! The rules that decide what is wrong with a cluster, from the replies of one region.
//!
//! A cluster is healthy if all nodes and regions are up with correct clocks, valid certificates and
//! the same cluster key, all shards have a leader and no problem, and no link is stalled.
//!
//! `GetOverview` applies the rules on the server. `ctl status` applies them to the replies that it
//! prints, so it also works with servers that lack that RPC.

mod code;
mod rules;
pub mod show;
#[cfg(test)]
mod tests;

pub use code::Code;
pub use rules::{Facts, is_warning};
