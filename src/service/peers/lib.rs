//! Calls among nodes and among regions, except those of Raft and replication.
//!
//! `node_api` answers other nodes. It uses `regions`, which uses `nodes`.

pub mod node_api;
pub mod nodes;
pub mod regions;
