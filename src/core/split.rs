//! Splitting shards: two *children* inherit the state of their *parent*, each with half of its keys.
//!
//! Invariants:
//! * In a region, exactly one shard accepts writes of a key.
//! * A child equals its sealed parent, restricted to its keys.
//! * An id means the same keys in every region, and is never used again.
//!
//! Not here: when a shard splits (`tombolo-control`), and copying its data (`tombolo-storage`).

mod decision;
mod inherited;
mod map;
mod range;
mod seal;
mod tree;

pub use self::{
    decision::SplitDecision,
    inherited::{WriteRange, WriteSet},
    map::ShardMap,
    range::RangeShards,
    seal::{Seal, SealRefusal, Sealed},
    tree::{Position, SHARD_IDS_MAX, ShardTree, owns},
};
