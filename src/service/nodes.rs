//! Calls among the nodes of a region, except those of Raft: probes, addresses and cluster keys.
//!
//! The log targets are those under `edge`, which operators name in filters and queries.

pub(crate) mod api;
mod keys;
pub(crate) mod peer_monitor;
pub(crate) mod protection;
mod roster;
