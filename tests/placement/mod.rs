//! Regions in which each shard is on some of the nodes.

mod killed_moves;
mod operations;
mod replicas;
