//! Regions in which each shard is on some of the nodes.

mod any_node;
mod backups;
mod allocator;
mod killed_moves;
mod operations;
mod regions;
mod replicas;
mod requests;
mod upgrade;
mod routing;
mod streams;
mod space;
