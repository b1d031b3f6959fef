//! Clusters whose shards split.

mod commands;
mod nodes;
mod regions;
