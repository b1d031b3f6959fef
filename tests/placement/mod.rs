//! Regions in which each shard is on some of the nodes.

mod allocator;
pub(crate) mod any_node;
pub(crate) mod backups;
mod full_disks;
mod guards;
mod killed_moves;
mod operations;
mod recovery;
mod regions;
mod replicas;
mod requests;
mod routing;
mod space;
mod streams;
mod upgrade;
