//! Clusters whose shards split.

mod commands;
mod nodes;
mod regions;
mod backups;
mod nodes;
mod watchers;
