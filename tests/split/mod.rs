//! Clusters whose shards split.

mod backups;
mod commands;
mod nodes;
mod nodes;
mod regions;
mod stored;
mod watchers;
mod policies;
