//! The Raft transport between the nodes of one region, over gRPC.
//!
//! There are three HTTP/2 connections per peer: for appends, for control messages (heartbeats,
//! votes, transfers) and for snapshots, so that a heartbeat never waits behind entries or snapshot
//! chunks. They are opened on first use, and reopened on demand.
//!
//! Invariants:
//! * No message is processed before its identity has been verified ([`identity`]).
//! * A failed pre-vote is an error, never a grant.
//! * Every wait has a timeout, because openraft enforces none for streams.
//!
//! Not here: encryption and authentication, discovery of addresses (configuration).

mod appends;
pub(crate) mod client;
pub(crate) mod faults;
mod heartbeats;
pub(crate) mod identity;
pub(crate) mod server;
pub(crate) mod snapshot;
mod votes;
