//! The rules that decide what is wrong with a cluster, from the replies of one region.
//!
//! A cluster is healthy if all nodes and regions are up with correct clocks, valid certificates and
//! the same cluster key, all shards have a leader and no problem, no link is stalled, and every
//! namespace is served as its policy intends.
//!
//! `GetOverview` applies the rules on the server, and `ctl status` and the console show its list. If a
//! server lacks that RPC, `ctl status` applies the rules to the replies that it prints.

mod code;
mod commits;
mod encryption;
mod namespace;
mod placement;
mod rules;
pub mod show;
mod split;
mod stop;
#[cfg(test)]
mod tests;

pub use code::Code;
pub use commits::stuck_commits;
pub use encryption::is_encrypted;
pub use namespace::{NamespaceFacts, concerns, escalate};
pub use placement::PlacementFacts;
pub use rules::{Facts, differing_limits, is_warning, lacks_leader};
pub use split::stalled_split;
pub use stop::risks_of_stop;
