//! Copies of a shard's data at one moment.
//!
//! * `export` and `install`: send and receive a whole shard, as a snapshot of its Raft log.
//! * `chunk`: the format of that stream.
//! * `progress`: lets an interrupted transfer continue.
//! * `namespace`: one namespace, for repairs.

pub(crate) mod chunk;
pub(crate) mod export;
pub(crate) mod install;
pub(crate) mod namespace;
pub(crate) mod progress;
